"""A callback of a write may write, also while others wait for room; and whatever it does, its thread goes on for the others."""

from __future__ import annotations

import gc
import queue
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path

import pyarrow as pa
import pytest
from server.cluster import WAIT_S, Cluster, eventually

import marble
from marble.errors import MarbleError, UsageError

SUMS = pa.schema([("id", pa.int64()), ("sum", pa.int64())])
FLOOD = 6000


@pytest.mark.slow
@pytest.mark.parametrize("partitions", [None, 2])
@pytest.mark.parametrize("writer", ["client", "follower"])
def test_a_callback_writes_while_there_is_no_room(shared: Cluster, writer: str, partitions: int | None) -> None:
    url = "grpc://" + ",".join(shared.config.endpoints.values())
    with marble.connect(url) if writer == "client" else shared.servers[shared.follower()].database as db:
        table = db.create_table(
            f"sums_{writer}_{partitions}", SUMS, ["id"], merge={"sum": "sum"}, partitions=partitions
        )
        one = pa.record_batch([[1], [1]], schema=SUMS)
        table.write(one)
        caller, full = threading.current_thread(), threading.Event()
        later: queue.SimpleQueue[Future[int] | Exception] = queue.SimpleQueue()

        def write_more(_: Future[int]) -> None:
            if threading.current_thread() is not caller:
                full.wait(0.5)  # No answer is told meanwhile.
            try:
                for _ in range(100):
                    sent = table.write_async(one)
                later.put(sent)
            except Exception as error:
                later.put(error)

        table.write_async(one).add_done_callback(write_more)
        flood = [table.write_async(one) for _ in range(FLOOD)]
        last = later.get(timeout=WAIT_S)
        assert isinstance(last, Future), last
        assert all(each.result(WAIT_S) for each in (*flood, last))
        assert table.get(1) == {"id": 1, "sum": FLOOD + 102}


def in_a_callback(table: marble.Table, act: Callable[[], object], *, alone: bool = False) -> object:
    """What `act` gives or raises on marble's thread, while other writes are under way unless it is to be `alone`."""
    caller = threading.current_thread()
    came: queue.SimpleQueue[object] = queue.SimpleQueue()

    def call(_: Future[int]) -> None:
        try:
            came.put(caller if threading.current_thread() is caller else act())
        except BaseException as error:
            came.put(error)
            raise

    while True:
        writes = [table.write_async({"id": key, "sum": 0}) for key in range(1 if alone else 8)]
        writes[0].add_done_callback(call)
        if (found := came.get(timeout=WAIT_S)) is not caller:
            return found


@pytest.mark.parametrize("way", ["remote"])
def test_a_callback_writes_into_several_partitions(db: marble.Database) -> None:
    table = db.create_table("spread", SUMS, ["id"], partitions=4)
    table.write([{"id": key, "sum": 0} for key in range(100)])
    assert isinstance(in_a_callback(table, lambda: table.write([{"id": k, "sum": 1} for k in range(50, 100)])), int)
    assert sum(table.scan().to_table()["sum"].to_pylist()) == 50


def test_a_callback_waits_for_a_write_and_follows_changes(db: marble.Database, way: str) -> None:
    table = db.create_table(f"awaited_{way}", SUMS, ["id"])

    def write_and_follow() -> list[int]:
        index = table.write_async({"id": 9, "sum": 1}).result()
        return [key for batch in table.changes(index - 1, until=index) for key in batch["id"].to_pylist()]

    assert 9 in in_a_callback(table, write_and_follow)


@pytest.mark.parametrize("partitions", [None, 2])
def test_a_callback_that_exits_ends_no_thread(db: marble.Database, way: str, partitions: int | None) -> None:
    table = db.create_table(f"exits_{way}_{partitions}", SUMS, ["id"], partitions=partitions)
    assert isinstance(in_a_callback(table, sys.exit), SystemExit)
    assert table.write_async({"id": 0, "sum": 0}).result(WAIT_S)


def wait_for_end_of(name: str) -> None:
    eventually(lambda: name not in [thread.name for thread in threading.enumerate()], f"{name} has ended")


def is_closed(table: marble.Table) -> bool:
    try:
        table.get(0)
    except MarbleError as error:
        return isinstance(error, UsageError)
    return False


@pytest.mark.parametrize("way", ["embedded", "remote"])
def test_a_callback_closes_its_database(db: marble.Database, way: str, tmp_path: Path) -> None:
    table = db.create_table("closed", SUMS, ["id"])
    assert in_a_callback(table, db.close, alone=True) is None
    eventually(lambda: is_closed(table), "it is closed")
    wait_for_end_of("marble-close")
    if way == "embedded":
        marble.open(tmp_path / "db").close()


def test_a_callback_stops_its_server(make_cluster: Callable[..., Cluster]) -> None:
    server = make_cluster(1).servers[1]
    table = server.database.create_table("t", SUMS, ["id"], replicated=False)
    assert in_a_callback(table, server.stop, alone=True) is None
    wait_for_end_of("marble-stop")
    assert not server.is_running()


def test_a_database_that_is_collected_in_a_callback_gives_its_directory_back(tmp_path: Path) -> None:
    held, caller = [marble.open(tmp_path)], threading.current_thread()
    held.append(held[0].create_table("t", SUMS, ["id"]))
    sent, gone = threading.Event(), threading.Event()
    held[0]._router.host.catalog.node._engine._inbox.put(lambda: sent.wait(WAIT_S))

    def forget(_: Future[int]) -> None:
        assert threading.current_thread() is not caller
        held.clear()
        gc.collect()
        gone.set()

    held[1].write_async({"id": 0, "sum": 0}).add_done_callback(forget)
    sent.set()
    assert gone.wait(WAIT_S)
    wait_for_end_of("marble-close")
    marble.open(tmp_path).close()
