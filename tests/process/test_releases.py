"""Nodes and clients of an earlier release beside today's, as real processes, while one node after the other is upgraded.

``.ci/released COMMIT`` builds that release and runs this; ``MARBLE_TEST_RELEASED`` is the Python that has it.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

import pyarrow as pa
import pytest
from process.test_kill import CONFIG, DEADLINE_S, SCHEMA, Cluster, Load, check_replicas, under_load, wait_for

import marble
from marble.client.admin import ClusterAdmin
from marble.commands.demo.processes import NodeProcess, Nodes, running_on_free_ports, serve_command

RELEASED = os.environ["MARBLE_TEST_RELEASED"]
COUNTS = pa.schema([("id", pa.int64()), ("count", pa.int64())])

COUNTER = """
import select, sys
import pyarrow as pa, marble
with marble.connect(sys.argv[1], timeout_s=120) as db:
    table, key, count = db.table("counts"), int(sys.argv[2]), 0
    while not select.select([sys.stdin], [], [], 0)[0]:
        table.write(pa.table({"id": [key], "count": [1]}))
        count += 1
        assert (row := table.get(key))["count"] == count, (row, count)
        print(count, flush=True)
"""
"""Adds 1 to a sum and reads it: a write that is lost or doubled, and a read of what is past, give another number."""


class Counter:
    """`COUNTER`, run by some Python."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process
        self._count = 0
        self._reader = threading.Thread(target=self._read, name="test-counter")
        self._reader.start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            self._count = int(line)

    def wait_for_more(self, count: int) -> None:
        goal = self._count + count
        wait_for(lambda: self._count >= goal or self._process.poll() is not None)
        assert self._process.poll() is None

    def end(self) -> int:
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._reader.join(DEADLINE_S)
        return self._process.wait(DEADLINE_S)


@contextlib.contextmanager
def counting(python: str, url: str, key: int) -> Iterator[Counter]:
    command = [python, "-P", "-c", COUNTER, url, str(key)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            counter = Counter(process)
            yield counter
            assert counter.end() == 0
        finally:
            process.kill()


@pytest.mark.timeout(600)
@pytest.mark.parametrize("killed", [False, True], ids=["stopped", "killed"])
def test_nothing_is_lost_or_doubled_whoever_leads_and_streams_then_leave_grpc(tmp_path: Path, killed: bool) -> None:
    directories = {node: tmp_path / f"node-{node}" for node in (1, 2, 3)}

    def node_of(python: str, node: int) -> NodeProcess:
        _, *words = serve_command(tmp_path / f"node-{node}.toml")
        program = [str(Path(python).with_name("marble")), *words[words.index("serve") :]]
        return NodeProcess(f"node {node}", program, tmp_path / f"node-{node}.log")

    def make(ports: Sequence[int]) -> Nodes:
        for node, directory in directories.items():
            config = CONFIG.format(node=node, directory=directory, endpoints=[f"127.0.0.1:{port}" for port in ports])
            (tmp_path / f"node-{node}.toml").write_text(config)
        return Nodes({node: node_of(RELEASED, node) for node in directories})

    with running_on_free_ports(3, make) as (nodes, ports):
        cluster = Cluster(nodes, [f"127.0.0.1:{port}" for port in ports], directories)
        with marble.connect(cluster.url, timeout_s=DEADLINE_S) as db:
            db.create_table("t", SCHEMA, key=["id"])
            db.create_table("counts", COUNTS, key=["id"], merge={"count": "sum"})
        with (
            under_load(cluster.url, 2) as loads,
            counting(RELEASED, cluster.url, 1) as earlier,
            counting(sys.executable, cluster.url, 2) as later,
            ClusterAdmin(cluster.url, timeout_s=DEADLINE_S) as admin,
        ):
            callers: list[Load | Counter] = [*loads, earlier, later]
            for upgraded in (None, *directories):
                if upgraded is not None:
                    if not killed:
                        nodes.processes[upgraded].request_stop()
                        assert nodes.processes[upgraded].wait_stopped() == 0
                    nodes.processes[upgraded].kill()
                    nodes.processes[upgraded] = node_of(sys.executable, upgraded)
                    nodes.processes[upgraded].start()
                    nodes.processes[upgraded].wait_ready()
                for leader in directories:
                    wait_for(lambda leader=leader: leads(admin, leader))
                    for caller in callers:
                        caller.wait_for_more(50)
            wait_for(lambda: "nodes: Unix socket" in status(cluster.url))
        check_replicas(cluster, loads)


def leads(admin: ClusterAdmin, node: int) -> bool:
    """False: it has not caught up yet."""
    with contextlib.suppress(marble.UnavailableError):
        admin.transfer_leadership(node)
        return True
    return False


def status(url: str) -> str:
    command = [str(Path(sys.executable).with_name("marble")), "status", url]
    return subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False).stdout
