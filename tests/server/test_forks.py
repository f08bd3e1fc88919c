"""A process that forks workers and dies: what it held is free, however long they live."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from server.cluster import Cluster, free_endpoints

from marble.replica.identity import LOCK_FILE
from marble.runtime.env import SystemFiles

DEADLINE_S = 60.0

PARENT = """
import os, signal, sys, warnings
import marble
from marble.config import RaftClusterConfig
warnings.simplefilter("ignore", DeprecationWarning)
db = marble.open(sys.argv[1] + "/db")
server = marble.create_raft_server(
    marble.create_arrow_flight_transport(sys.argv[2]), data_dir=sys.argv[1] + "/node", node_id=1, http=sys.argv[3]
)
server.initialize(RaftClusterConfig("c", ["127.0.0.1:1"]))
server.start()
client = marble.connect("grpc://" + server._running.flight.endpoint)
assert client.tables() == []
port, name = server._running.flight._listener._server.server_limits.sockets
idle = set(os.listdir("/proc/self/fd"))
if os.fork() == 0:
    # Here, where what was inherited has been given back by now.
    print(len(set(os.listdir("/proc/self/fd")) - idle), port, name.decode(), flush=True)
    sys.stdin.read()
    os._exit(0)
signal.pause()
"""


CONNECTED = """
import os, sys, warnings
import marble
import pyarrow as pa
from marble.errors import UsageError
warnings.simplefilter("ignore", DeprecationWarning)
db = marble.connect(sys.argv[1])
table = db.create_table("t", pa.schema([("id", pa.int64())]), ["id"])
table.write(pa.table({"id": [1]}))
parts = db.create_table("p", table.schema, ["id"], partitions=3)
parts.scan().to_table()
child = os.fork()
if child == 0:
    uses = lambda: marble.connect(sys.argv[1]), lambda: table.get(1), lambda: table.write(pa.table({"id": [2]}))
    for use in (*uses, parts.count_rows, parts.scan().to_table):
        try:
            use()
        except UsageError as error:
            assert "spawn" in str(error)
        else:
            os._exit(3)
    db.close()
    with marble.open(sys.argv[2]) as own:
        assert own.tables() == []
    del db, table
    sys.exit(7)
print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), table.count_rows())
db.close()
"""


WORKERS = """
import os, sys, warnings
import marble
import pyarrow as pa
from marble.errors import UsageError
warnings.simplefilter("ignore", DeprecationWarning)
schema = pa.schema([("id", pa.int64())])
own = marble.open(sys.argv[2], http="127.0.0.1:0")
children = []
for number in range(3):
    child = os.fork()
    if child == 0:
        with marble.connect(sys.argv[1]) as db:
            table = db.create_table("t", schema, ["id"], exist_ok=True)
            table.write(pa.table({"id": [number]}))
            assert table.get(number) == {"id": number}
            grandchild = os.fork()
            if grandchild == 0:
                try:
                    table.get(number)
                except UsageError:
                    sys.exit(5)
                os._exit(1)
            assert os.waitstatus_to_exitcode(os.waitpid(grandchild, 0)[1]) == 5
            table.write(pa.table({"id": [10 + number]}))
        sys.exit(7)
    children.append(child)
ends = [os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children]
own.create_table("t", schema, ["id"]).write(pa.table({"id": [1]}))
own.close()
with marble.connect(sys.argv[1]) as db:
    print(ends, db.table("t").count_rows())
"""


@pytest.mark.long
def test_children_may_connect_for_the_first_time_themselves(
    make_cluster: Callable[..., Cluster], tmp_path: Path
) -> None:
    """As workers do whose server has loaded the application before it forks them, with a database of its own open."""
    endpoint = make_cluster(1).config.endpoints[1]
    done = subprocess.run(
        [sys.executable, "-P", "-c", WORKERS, f"grpc://{endpoint}", str(tmp_path / "own")],
        capture_output=True, text=True, timeout=DEADLINE_S, check=False, env=os.environ | {"GRPC_VERBOSITY": "NONE"},
    )  # fmt: skip
    assert (done.stdout, done.stderr) == ("[7, 7, 7] 6\n", "")


@pytest.mark.slow
def test_a_child_of_a_connected_process_is_told_and_ends(make_cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    endpoint = make_cluster(1).config.endpoints[1]
    done = subprocess.run(
        [sys.executable, "-P", "-c", CONNECTED, f"grpc://{endpoint}", str(tmp_path / "own")],
        capture_output=True, text=True, timeout=DEADLINE_S, check=False, env=os.environ | {"GRPC_VERBOSITY": "NONE"},
    )  # fmt: skip
    assert (done.stdout, done.stderr) == ("7 1\n", "")


FOLLOWING = """
import asyncio, os, signal, sys, warnings
import marble, marble.aio
import pyarrow as pa
from marble.errors import UsageError
warnings.simplefilter("ignore", DeprecationWarning)
db = marble.connect(sys.argv[1])
schema = pa.schema([("id", pa.int64())])
tables = [db.create_table("t", schema, ["id"]), db.create_table("p", schema, ["id"], partitions=2)]
followed = [table.changes() for table in tables]
loop = asyncio.new_event_loop()

async def follow():
    other = await marble.aio.connect(sys.argv[1])
    return other, [await (await other.table(table.name)).changes().__aenter__() for table in tables]

other, awaited = loop.run_until_complete(follow())

def write_and_hear():
    for table, changes, tasks in zip(tables, followed, awaited):
        for _ in range(3):
            table.write({"id": 1})
            assert next(changes).num_rows == loop.run_until_complete(anext(tasks)).num_rows == 1

def use():
    assert not lease.is_held
    while followed:
        with followed.pop() as changes:
            try:
                next(changes)
            except UsageError as error:
                assert "before a fork" in str(error)
            else:
                os._exit(3)

write_and_hear()
with db.lease("l") as lease:
    for does in (list, use):
        child = os.fork()
        if child == 0:
            signal.alarm(20)
            does()
            sys.exit(7)
        print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), lease.is_held, flush=True)
write_and_hear()
loop.run_until_complete(other.close())
db.close()
"""


@pytest.mark.slow
def test_a_child_of_who_follows_changes_ends_and_leaves_them_to_him(make_cluster: Callable[..., Cluster]) -> None:
    endpoint = make_cluster(1).config.endpoints[1]
    done = subprocess.run(
        [sys.executable, "-P", "-c", FOLLOWING, f"grpc://{endpoint}"],
        capture_output=True, text=True, timeout=DEADLINE_S, check=False, env=os.environ | {"GRPC_VERBOSITY": "NONE"},
    )  # fmt: skip
    assert (done.stdout, done.stderr, done.returncode) == ("7 True\n" * 2, "", 0)


@pytest.mark.slow
def test_workers_of_a_dead_process_hold_neither_its_directories_nor_its_ports(tmp_path: Path) -> None:
    endpoints = free_endpoints(2)
    parent = subprocess.Popen(
        [sys.executable, "-P", "-c", PARENT, str(tmp_path), *endpoints],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=os.environ | {"GRPC_VERBOSITY": "NONE"},
    )  # fmt: skip
    assert parent.stdout is not None
    assert parent.stdin is not None
    with parent.stdin, parent.stdout:
        new, port, plain = parent.stdout.readline().split()
        assert int(new) < 5  # Some may be another thread's, just before the fork.
        assert f"@{plain}\n" in Path("/proc/net/unix").read_text()
        parent.kill()
        parent.wait(DEADLINE_S)
        assert f"@{plain}\n" not in Path("/proc/net/unix").read_text()
        for name in ("db", "node"):
            with SystemFiles(tmp_path / name).lock(LOCK_FILE):
                pass
        for endpoint in (*endpoints, f"127.0.0.1:{port}"):
            with socket.socket() as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(("127.0.0.1", int(endpoint.rpartition(":")[2])))
                probe.listen()
        # The worker lives until now.
        parent.stdin.close()
        assert parent.stdout.read() == ""


HELD = """
import os, signal, sys, warnings
import marble
import pyarrow as pa
from marble.errors import UsageError
warnings.simplefilter("ignore", DeprecationWarning)
db = marble.open(sys.argv[1])
table = db.create_table("t", pa.schema([("id", pa.int64())]), ["id"])
changes = table.changes()
table.write(pa.record_batch({"id": [0]}))
with db._router.host._lock, db._router.host.catalog.machine.outcomes._news:  # as other threads may have them
    child = os.fork()
    if child == 0:
        signal.alarm(20)
        for use in (lambda: table.write(pa.record_batch({"id": [1]})), lambda: next(changes)):
            try:
                use()
            except UsageError as error:
                assert "before a fork" in str(error)
            else:
                os._exit(3)
        changes.close()
        os._exit(7)
print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


@pytest.mark.slow
def test_a_child_waits_for_no_thread_of_its_parent(tmp_path: Path) -> None:
    child = subprocess.run(
        [sys.executable, "-P", "-c", HELD, str(tmp_path)],
        stdout=subprocess.PIPE,
        text=True,
        timeout=DEADLINE_S,
        check=True,
    )
    assert child.stdout == "7\n"
