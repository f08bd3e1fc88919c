"""A client's machine that vanishes closes nothing. Its node gives up what it kept for it, and nothing of a client that is only silent."""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from machine import machine_lacks
from process.netns import NamespacesForbidden, cut, network
from process.observed import PORT, Cluster
from process.test_kill import wait_for

pytestmark = pytest.mark.timeout(200)

CLIENT = """
import sys
import marble, pyarrow as pa, pyarrow.flight as fl

def rows(number):
    return pa.record_batch({"id": [number]})

table = marble.connect(sys.argv[1]).create_table(sys.argv[2], rows(0).schema, ["id"])
foreign = fl.connect(sys.argv[1])
writer, acks = foreign.do_put(fl.FlightDescriptor.for_path(table.name), rows(0).schema)
for number, line in enumerate(sys.stdin):
    if "foreign" in line:
        writer.write_batch(rows(-number - 1))
        acks.read()
    table.write(rows(number))
    assert table.get(number)
    print(table.count_rows(), flush=True)
"""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    try:
        with network(["1", "gone", "silent"]) as net:
            found = Cluster(net, tmp_path, {1: f"{net.hosts['1'].address}:{PORT}"})
            with found.nodes:
                found.nodes.start()
                yield found
    except NamespacesForbidden as error:
        machine_lacks(error)


@contextlib.contextmanager
def client_on(cluster: Cluster, host: str) -> Iterator[subprocess.Popen[str]]:
    command = cluster.command(host, sys.executable, "-P", "-c", CLIENT, cluster.url, host)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as client:
        try:
            yield client
        finally:
            client.kill()


def write(client: subprocess.Popen[str], how: str = "") -> int:
    """Have it write a row, and another as a ``foreign`` client; how many there are then."""
    print(how, file=client.stdin, flush=True)
    return int(client.stdout.readline())


def sockets_to(cluster: Cluster, host: str) -> list[list[str]]:
    """The node's connections with `host`: bytes that wait to be read, bytes without an acknowledgement, and the two ends."""
    said = cluster.net.hosts["1"].run("ss", "-Htn", "state", "established", "dst", cluster.net.hosts[host].address)
    return [line.split() for line in said.splitlines()]


def connections(cluster: Cluster, host: str) -> set[tuple[str, str]]:
    return {(own, other) for _, _, own, other in sockets_to(cluster, host)}


def socket_threads(cluster: Cluster) -> int:
    names = []
    for task in Path(f"/proc/{cluster.pid(1)}/task").iterdir():
        with contextlib.suppress(OSError):
            names.append((task / "comm").read_text().strip())
    return names.count("marble-socket")


def test_a_node_lets_go_of_a_client_whose_machine_is_gone_and_of_no_other(cluster: Cluster) -> None:
    with client_on(cluster, "silent") as silent, client_on(cluster, "gone") as gone:
        assert write(silent, "foreign") == 2
        silent.send_signal(signal.SIGSTOP)
        kept, threads = connections(cluster, "silent"), socket_threads(cluster)
        assert write(gone, "foreign") == 2
        assert {own.endswith(f":{PORT}") for own, _ in connections(cluster, "gone")} == {True, False}
        assert socket_threads(cluster) > threads

        # What has no acknowledgement TCP repeats, and it gives up by itself, but only after a quarter of an hour.
        wait_for(lambda: all(unacknowledged == "0" for _, unacknowledged, *_ in sockets_to(cluster, "gone")))
        cluster.net.drop(*cut(["1"], ["gone"]))
        wait_for(lambda: not connections(cluster, "gone"))
        wait_for(lambda: socket_threads(cluster) <= threads)

        assert connections(cluster, "silent") == kept
        silent.send_signal(signal.SIGCONT)
        assert write(silent, "foreign") == 4
        # It was only cut off, and knows nothing of what has happened to its connections.
        cluster.net.drop()
        assert write(gone) == 3
