"""A process lacks threads for longer than a start waits. What is refused is not done, and all goes on afterwards."""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from server.cluster import SCHEMA, WAIT_S, Cluster, eventually, rows

import marble
from marble.errors import UnavailableError
from marble.runtime import threads
from marble.runtime.errands import Errands

MakeCluster = Callable[..., Cluster]

PROGRAM = """
import ctypes, sys
import marble
from marble.commands.demo.processes import find_free_ports
from marble.runtime import threads

libc, usual, huge = ctypes.CDLL(None), ctypes.create_string_buffer(128), ctypes.create_string_buffer(128)
assert libc.pthread_getattr_default_np(usual) == libc.pthread_attr_init(huge) == 0
assert libc.pthread_attr_setstacksize(huge, ctypes.c_size_t(2**60)) == 0
threads.WAIT_S = 0.1

def without_threads(call):
    assert libc.pthread_setattr_default_np(huge) == 0
    try:
        call()
    except RuntimeError as error:
        print(error)
    assert libc.pthread_setattr_default_np(usual) == 0

place = f"127.0.0.1:{find_free_ports(1)[0]}"

def make():
    server = marble.create_raft_server(data_dir=sys.argv[1])
    server.initialize(marble.RaftClusterConfig("c", [place]))
    return server

with marble.connect(f"grpc://{place}") as db:
    without_threads(db.status)
    without_threads(make().start)
    for _ in range(2):
        server = make()
        server.start()
        assert db.tables() == []
        without_threads(server.stop)
"""


@contextlib.contextmanager
def lacking(name: str) -> Iterator[threading.Event]:
    """No thread begins whose name begins so. Gives what is set when one was wanted."""
    start, wanted = threading.Thread.start, threading.Event()

    def refuse(thread: threading.Thread) -> None:
        if thread.name.startswith(name):
            wanted.set()
            raise RuntimeError(threads.LACKING)
        start(thread)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        patch.setattr(threads, "WAIT_S", 0.0)
        yield wanted


@pytest.mark.slow
def test_grpc_is_not_begun_and_a_node_stops_whole(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-P", "-c", PROGRAM, str(tmp_path)], capture_output=True, text=True, timeout=WAIT_S
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines() == 2 * [f"{threads.LACKING} for 0.1 s: {threads.ADVICE}"]


def test_a_task_whose_call_is_refused_has_done_nothing(tmp_path: Path) -> None:
    async def work() -> None:
        async with marble.aio.open(tmp_path) as db:
            with lacking("marble-aio"):
                calls = [db.create_table(f"t{number}", SCHEMA, ["id"]) for number in range(8)]
                ends = await asyncio.gather(*calls, return_exceptions=True)
            refused = [each for each in ends if isinstance(each, UnavailableError)]
            assert refused
            made = {each.name for each in ends if each not in refused}
            await db.create_table("last", SCHEMA, ["id"])
            assert {each.name for each in await db.tables()} == made | {"last"}

    asyncio.run(work())


def test_a_holder_hears_that_nobody_has_renewed_his_lease(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("marble.database.lease._errands", Errands("marble-lease"))  # None stands by for other leases.
    told = threading.Event()
    with marble.open(tmp_path) as db, lacking("marble-lease"), db.lease("l", ttl_s=1, on_lost=told.set) as lease:
        assert told.wait(WAIT_S)
        assert lease.lost.is_set()


def test_no_partition_is_left_out_of_changes(tmp_path: Path) -> None:
    with marble.open(tmp_path) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=2)
        # They wait without a thread, and need one at their end.
        with table.changes(timeout_s=3) as changes, lacking("marble-feed"):
            with pytest.raises(RuntimeError, match=threads.LACKING) as first:
                list(changes)
            with pytest.raises(RuntimeError) as again:
                next(changes)
            assert again.value is first.value


def test_a_write_whose_stream_breaks_is_sent_again_when_there_is_a_thread(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(3)
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()), timeout_s=WAIT_S) as db:
        table = db.create_table("t", SCHEMA, ["id"])
        leader = cluster.leader()
        followers = sorted(cluster.servers.keys() - {leader})
        table.write(rows(0, 1))
        for node in followers:
            cluster.stop_node(node)
        eventually(lambda: not [each for each in threading.enumerate() if "marble-connect" in each.name], "its rest")
        with lacking("marble-connect") as wanted:
            written = table.write_async(rows(1, 2))
            cluster.stop_node(leader)
            assert wanted.wait(WAIT_S)
        for node in [*followers, leader]:
            cluster.start_node(node)
        assert written.result(WAIT_S) > 0
