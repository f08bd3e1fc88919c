"""Programs whose threads gevent has replaced. What would stand still for ever there says so, and what it advises works."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pytest
from process.test_kill import DEADLINE_S

import marble
from marble.commands.demo.processes import find_free_ports

ALL = "gevent.monkey.patch_all()"
ADVISED = "gevent.monkey.patch_all(thread=False, queue=False)"
SCHEMA = pa.schema([("id", pa.int64())])

PROGRAM = """
import sys, gevent.monkey
{patch}
import marble, pyarrow as pa

place, directory = sys.argv[1:]
try:
    with {opened} as db:
        table = db.create_table("t", pa.schema([("id", pa.int64())]), ["id"], exist_ok=True)
        print(table.get(1), table.scan().to_table().num_rows)
        gevent.joinall([gevent.spawn(table.get, number) for number in range(8)], raise_error=True)
        with db.lease("mine"):
            table.write({{"id": 2}})
        print(table.get(2))
except marble.UsageError as error:
    print(error)
"""


def run(patch: str, opened: str, place: str, directory: Path) -> list[str]:
    command = [sys.executable, "-P", "-c", PROGRAM.format(patch=patch, opened=opened), place, str(directory)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()


def advice_in(message: str) -> str:
    return re.search(r"call (\S+\(.*\))", message)[1]


@pytest.fixture
def endpoint() -> str:
    return f"127.0.0.1:{find_free_ports(1)[0]}"


@pytest.fixture
def url(endpoint: str, tmp_path: Path) -> Iterator[str]:
    with marble.serve(marble.RaftClusterConfig("green", [endpoint]), tmp_path) as db:
        db.create_table("t", SCHEMA, ["id"]).write({"id": 1})
        yield f"grpc://{endpoint}"


def test_a_client_reads_and_is_told_how_it_can_write(url: str, tmp_path: Path) -> None:
    read, refused = run(ALL, "marble.connect(place)", url, tmp_path)
    assert read == "{'id': 1} 1"
    assert refused.startswith("a client that writes needs real threads")
    assert run(advice_in(refused), "marble.connect(place)", url, tmp_path) == ["{'id': 1} 1", "{'id': 2}"]


def test_a_node_is_told_how_it_can_run(endpoint: str, tmp_path: Path) -> None:
    opened = "marble.serve(marble.RaftClusterConfig('green', [place]), directory)"
    [refused] = run(ALL, opened, endpoint, tmp_path)
    assert refused.startswith("a node with a port needs real threads")
    assert run(advice_in(refused), opened, endpoint, tmp_path) == ["None 0", "{'id': 2}"]


@pytest.mark.parametrize("patch", [ALL, ADVISED])
def test_a_database_without_a_port_works_either_way(patch: str, tmp_path: Path) -> None:
    assert run(patch, "marble.open(directory)", "", tmp_path) == ["None 0", "{'id': 2}"]


@pytest.mark.parametrize("patch", [ALL, ADVISED])
def test_the_http_port_answers(patch: str) -> None:
    program = f"""
import gevent.monkey
{patch}
import http.client, marble

with marble.open(":memory:", http="127.0.0.1:0") as db:
    connection = http.client.HTTPConnection(db.status()["page"].split("/")[2])
    connection.request("GET", "/healthz")
    print(connection.getresponse().status)
"""
    done = subprocess.run([sys.executable, "-P", "-c", program], capture_output=True, text=True, timeout=DEADLINE_S)
    assert (done.returncode, done.stdout, done.stderr) == (0, "200\n", "")
