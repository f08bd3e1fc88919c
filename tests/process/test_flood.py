"""A thousand writes are on their way while leaders are killed, paused and cut off, over each link, and while links change: none that
was acknowledged is lost, or done again.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from machine import machine_lacks, need_recent_ucx, need_ucx
from process.links import LINKS, Link
from process.netns import Drop, NamespacesForbidden
from process.observed import CLIENTS, DEADLINE_S, PORT, Cluster, running_cluster

pytestmark = pytest.mark.timeout(400)


class Flood:
    """The program `flood.py`, on the clients' host."""

    def __init__(self, cluster: Cluster, log: Path) -> None:
        self.cluster = cluster
        self._log = log
        program = str(Path(__file__).with_name("flood.py"))
        # Nodes that begin anew need the processors, too.
        command = cluster.command(CLIENTS, "nice", "-n5", sys.executable, "-P", program, cluster.url, "flood")
        with log.open("w") as errors:
            self._process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, text=True
            )

    def kill(self) -> None:
        self._process.kill()
        self._process.communicate(timeout=DEADLINE_S)

    def go_on(self) -> int:
        """Return when writes that begin now have been acknowledged; who leads then."""
        self._process.stdin.write("\n")
        self._process.stdin.flush()
        return int(self._process.stdout.readline())

    def until_carried(self, link: Link, shown: str) -> None:
        """Return when `marble status` says that streams between nodes go so. Nodes look once a second, and where one was too busy to say in
        time what it has, streams stay on gRPC until they are opened anew: so one node after the other begins anew, until some go so.
        """
        end = time.monotonic() + DEADLINE_S
        for node in itertools.cycle(self.cluster.endpoints):
            for _ in range(4):
                if f"nodes: {shown}" in (said := self.cluster.status()):
                    return
            assert time.monotonic() < end, f"not by {shown}: {said}"
            self.restart(node, link)

    def restart(self, node: int, link: Link) -> None:
        process = self.cluster.nodes.processes[node]
        process.request_stop()
        assert process.wait_stopped() == 0
        self.cluster.configure(node, link)
        process.start()
        process.wait_ready()
        self.go_on()

    def finish(self) -> dict[str, Any]:
        """Let it end, and hold what it found to what it was told."""
        output, _ = self._process.communicate(timeout=2 * DEADLINE_S)
        said = self._log.read_text()
        found: dict[str, Any] = json.loads(output.splitlines()[-1])
        print(found)
        assert found["lost"] == {}, said[-2000:]
        assert [line for line in said.splitlines() if not line.startswith("waits for the cluster")] == []
        return found


@contextlib.contextmanager
def flooded(link: Link, directory: Path) -> Iterator[Flood]:
    if link.ucx:
        need_ucx()
    if link.ucx == "posix":
        need_recent_ucx()
    try:
        with running_cluster(directory, link=link) as (cluster, _):
            flood = Flood(cluster, directory / "flood.log")
            try:
                yield flood
            except BaseException:
                flood.kill()
                raise
    except NamespacesForbidden as error:
        machine_lacks(error)


@pytest.mark.parametrize("link", LINKS.values(), ids=LINKS)
def test_what_was_acknowledged_is_there_once(link: Link, tmp_path: Path) -> None:
    with flooded(link, tmp_path) as flood:
        cluster, leader = flood.cluster, flood.go_on()
        flood.until_carried(link, link.shown)

        process = cluster.nodes.processes[leader]
        process.kill()
        flood.go_on()
        process.start()
        process.wait_ready()

        leader = flood.go_on()
        cluster.signal(leader, signal.SIGSTOP)
        flood.go_on()
        cluster.signal(leader, signal.SIGCONT)

        with cluster.cut_off(flood.go_on()):
            flood.go_on()
        flood.go_on()
        assert link.carrier in dict(flood.finish()["ways"])


def test_links_change_under_load(tmp_path: Path) -> None:
    """From plain sockets to gRPC, where a firewall lets nothing else pass, and then to UCX, with which a node begins anew."""
    over_ucx = LINKS["ucx-tcp"]
    plain = replace(over_ucx, settings="")
    with flooded(plain, tmp_path) as flood:
        cluster = flood.cluster
        flood.go_on()
        flood.until_carried(plain, "TCP sockets")
        hosts = [*cluster.net.hosts]
        cluster.net.drop(*(Drop(one, other, but_port=PORT) for one in hosts for other in hosts if one != other))
        flood.go_on()
        flood.until_carried(plain, "gRPC: its port")
        cluster.net.drop()
        flood.restart(1, over_ucx)
        flood.until_carried(over_ucx, over_ucx.shown)
        flood.finish()
