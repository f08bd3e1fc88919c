"""A node whose process may have few descriptors: neither clients nor the program around it stop it by taking them all."""

from __future__ import annotations

import resource
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pyarrow as pa
from process.test_kill import DEADLINE_S, wait_for

import marble
from marble.commands.demo.processes import NodeProcess, Nodes, running_on_free_ports, serve_command
from marble.commands.doctor import examine
from marble.config import parse_endpoint
from marble.runtime import descriptors

LIMIT = 256
CLIENTS = 240
"""Each has a connection to its leader, and the first ones a plain socket besides."""

SCHEMA = pa.schema([("id", pa.int64()), ("value", pa.binary())])

CONFIG = """
[node]
id = {node}
data_dir = "{directory}"
[cluster]
cluster_id = "few"
node_endpoints = {endpoints}
snapshot_distance = 50
"""

PROGRAM = """
import os, resource, sys, threading
import marble, pyarrow as pa
from marble.runtime import descriptors

def take_all():
    taken = []
    try:
        while True:
            taken.append(os.open(os.devnull, os.O_RDONLY))
    except OSError:
        return taken

def rows(number):
    return pa.table({"id": [number], "value": [bytes(100_000)]})

resource.setrlimit(resource.RLIMIT_NOFILE, (128, 128))
with marble.open(sys.argv[1], snapshot_distance=2) as db:
    table = db.create_table("t", rows(0).schema, ["id"])
    table.write(rows(0))
    asked = threading.Event()
    descriptors.relievers.append(asked.set)
    taken = take_all()
    written = [table.write_async(rows(number)) for number in range(1, 10)]
    assert asked.wait(60), "no file was wanted"
    taken += take_all()
    for each in taken:
        os.close(each)
    for each in written:
        each.result(60)
    table.write(rows(10))
with marble.open(sys.argv[1]) as db:
    print(db.table("t").count_rows())
"""

CLIENT = """
import resource, sys
import marble

def refused(call):
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
    try:
        call()
    except marble.UnavailableError as error:
        print(error)
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)

endpoint = sys.argv[1].removeprefix("grpc://")
with marble.connect(sys.argv[1], timeout_s=1) as db:
    refused(db.status)
    db._router.cluster._clients.pool.get(endpoint)
    db._router.cluster._clients.renew(endpoint)  # As after a break: gRPC would end with its only channel.
    refused(db.status)
with marble.connect(sys.argv[1]) as db:
    print(db.tables())
"""


@contextmanager
def limited(directory: Path, count: int, limits: str) -> Iterator[tuple[Nodes, str]]:
    """Nodes with these soft and hard `limits`, and their URL."""
    descriptors.raise_limit()  # for their clients

    def make(ports: Sequence[int]) -> Nodes:
        endpoints, processes = [f"127.0.0.1:{port}" for port in ports], {}
        for node in range(1, count + 1):
            config = directory / f"{node}.toml"
            config.write_text(CONFIG.format(node=node, directory=directory / str(node), endpoints=endpoints))
            command = ["prlimit", f"--nofile={limits}", *serve_command(config)]
            processes[node] = NodeProcess(f"node {node}", command, directory / f"{node}.log")
        return Nodes(processes)

    with running_on_free_ports(count, make) as (nodes, ports):
        yield nodes, "grpc://" + ",".join(f"127.0.0.1:{port}" for port in ports)


def write_much(table: marble.Table) -> None:
    """Enough for snapshots, which need new files."""
    for number in range(120):
        table.write({"id": number, "value": bytes(50_000)})


def test_a_node_raises_its_limit_as_far_as_it_may(tmp_path: Path) -> None:
    with limited(tmp_path, 1, "128:1000") as (nodes, _):
        assert resource.prlimit(nodes.processes[1].pid, resource.RLIMIT_NOFILE) == (1000, 1000)


def test_all_clients_are_served_and_a_peer_comes_back_among_them(tmp_path: Path) -> None:
    with limited(tmp_path, 3, str(LIMIT)) as (nodes, url), ExitStack() as stack:
        db = stack.enter_context(marble.connect(url, timeout_s=DEADLINE_S))
        first = db.create_table("t", SCHEMA, ["id"])
        tables = []
        for number in range(CLIENTS):
            tables.append(stack.enter_context(marble.connect(url, timeout_s=DEADLINE_S)).table("t"))
            tables[-1].write({"id": number, "value": b""})
        write_much(first)
        leader = wait_for(lambda: db.status()["leader_id"])
        back, away = (nodes.processes[node] for node in {1, 2, 3} - {leader})
        back.kill()
        back.start()
        away.kill()
        for number, table in enumerate(tables):
            table.write({"id": number, "value": b"again"})
            assert table.get(number) == {"id": number, "value": b"again"}
        assert None not in (back.pid, nodes.processes[leader].pid)
    assert any("connections were dropped, those idle" in log.read_text() for log in tmp_path.glob("*.log"))


def test_connections_that_come_all_at_once_leave_room_for_files(tmp_path: Path) -> None:
    with limited(tmp_path, 1, str(LIMIT)) as (_, url), ExitStack() as stack:
        table = stack.enter_context(marble.connect(url, timeout_s=DEADLINE_S)).create_table("t", SCHEMA, ["id"])
        endpoint = url.removeprefix("grpc://")

        def connect(count: int) -> None:
            for _ in range(count):
                stack.enter_context(socket.create_connection(parse_endpoint(endpoint), DEADLINE_S))

        def doctor_warns() -> bool:
            connect(8)  # Many may just have been dropped.
            return any("ulimit -n" in (finding.advice or "") for finding in examine([endpoint]).findings)

        connect(2 * LIMIT)
        write_much(table)
        assert table.count_rows() == 120
        wait_for(doctor_warns)


def test_plain_sockets_leave_room_beside_what_else_is_open(tmp_path: Path) -> None:
    """They are never dropped, and half of the limit would be all that the node's own files and gRPC leave."""
    with limited(tmp_path, 1, "100") as (nodes, url), ExitStack() as stack:
        first = stack.enter_context(marble.connect(url, timeout_s=DEADLINE_S)).create_table("t", SCHEMA, ["id"])
        for number in range(60):
            table = stack.enter_context(marble.connect(url, timeout_s=DEADLINE_S)).table("t")
            table.write({"id": number, "value": b""})
        write_much(first)
        assert nodes.processes[1].pid is not None
    assert not any("must stop" in log.read_text() for log in tmp_path.glob("*.log"))


def test_a_database_outlasts_a_program_that_takes_all_descriptors(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-P", "-c", PROGRAM, str(tmp_path)], capture_output=True, text=True, timeout=3 * DEADLINE_S
    )
    assert (done.returncode, done.stdout) == (0, "11\n"), done.stderr
    assert "a file waits to be opened: this process may have 128 open files" in done.stderr


def test_a_client_without_descriptors_says_so_and_its_program_lives_on(tmp_path: Path) -> None:
    with limited(tmp_path, 1, str(LIMIT)) as (_, url):
        done = subprocess.run(
            [sys.executable, "-P", "-c", CLIENT, url], capture_output=True, text=True, timeout=DEADLINE_S
        )
    assert done.returncode == 0, done.stderr
    first, later, tables = done.stdout.splitlines()
    assert "too many files are open to make a connection: this process may have 3 open files" in first
    assert "no connection can be opened: this process may have 3 open files" in later
    assert tables == "[]"
