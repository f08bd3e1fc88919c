"""A call that Ctrl-C or a time limit interrupts, at whatever place, has an unknown outcome and no other effect."""

from __future__ import annotations

import gc
import inspect
import itertools
import os
import random
import signal
import threading
import traceback
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pyarrow.compute as pc
import pytest
from interrupting import Interruptions
from server.cluster import SCHEMA, WAIT_S, Cluster, eventually, rows

import marble
from marble.database import Database, Table
from marble.lsm.machine import TableMachine
from marble.node.engine import Engine
from marble.node.node import Node
from marble.node.options import NodeOptions
from marble.runtime.deadlines import left_s
from marble.runtime.env import SystemFiles
from marble.runtime.main_thread import beside
from marble.runtime.threads import Event
from marble.runtime.waiting_lines import WaitingLines
from marble.sql import engine

FRESH_SEED = int(os.environ.get("MARBLE_TEST_SEED", "0")) or int.from_bytes(os.urandom(4), "big")

ONE, MANY = rows(1, 2), rows(0, 12)
NUMBERS = itertools.count()


def transact(db: Database, table: Table) -> None:
    with db.transaction() as transaction:
        transaction.require(table, 1, equals={"name": "x1"})
        transaction.write(table, ONE)


def lease(db: Database, _: Table) -> None:
    with db.lease(f"lease{next(NUMBERS)}", ttl_s=WAIT_S):
        pass


def follow(_: Database, table: Table) -> None:
    with table.changes() as changes:
        table.write(ONE)
        next(changes)


CALLS: dict[str, Callable[[Database, Table], object]] = {
    "get": lambda _, table: table.get(7),
    "get_many": lambda _, table: table.get_many([*range(12)]),
    "write": lambda _, table: table.write(ONE),
    "write_async": lambda _, table: table.write_async(MANY).result(WAIT_S),
    "delete": lambda _, table: table.delete([100, 101, 102]),
    "transaction": transact,
    "lease": lease,
    "scan": lambda _, table: list(table.scan()),
    "changes": follow,
}


def filled(db: Database, partitions: int | None = None) -> Table:
    table = db.create_table(f"table{next(NUMBERS)}", SCHEMA, ["id"], partitions=partitions)
    table.write(MANY)
    return table


def elsewhere(work: Callable[[], object]) -> None:
    """Do `work` on a thread that may hang for ever, and that has none of the locks of this one."""
    done: Future[object] = Future()
    beside(work, "elsewhere", done)
    done.result(WAIT_S)


def interrupt(call: Callable[[], object], check: Callable[[], object], share: float = 1.0) -> None:
    """Make `call` again and again, interrupted at that `share` of its places, and `check` after each."""
    print(f"MARBLE_TEST_SEED={FRESH_SEED}")
    chance = random.Random(FRESH_SEED)
    interruptions = Interruptions(lambda: not interruptions.count or chance.random() < share)
    while where := interruptions.next(call):
        try:
            assert left_s(1e6) == 1e6, "the thread has kept the deadline of its call"
            check()
        except BaseException as error:
            error.add_note("".join(traceback.format_exception(where)))
            raise
    assert interruptions.count


def try_call(db: Database, table: Table, name: str, share: float = 1.0) -> None:
    def call() -> None:
        CALLS[name](db, table)

    def check() -> None:
        elsewhere(lambda: (call(), table.write(MANY)))
        assert table.delete([100])  # Refused on a thread that seems to be in a transaction.

    call()
    interrupt(call, check, share)
    assert table.get_many([*range(12)]).to_pylist() == MANY.to_pylist()


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("name", ["get", "write", "transaction"])
@pytest.mark.parametrize("way", ["embedded", "remote"])
def test_a_call_leaves_its_database_working(db: Database, name: str) -> None:
    try_call(db, filled(db), name)


@pytest.mark.long(sample=2)
@pytest.mark.parametrize("name", CALLS)
@pytest.mark.parametrize("partitions", [3, None])
@pytest.mark.parametrize("way", ["embedded", "remote", "serving", "follower"])
def test_so_does_each_kind_in_each_way(db: Database, partitions: int | None, name: str) -> None:
    table = filled(db, partitions)
    try_call(db, table, name, share=0.1)
    db.drop_table(table.name)


@pytest.mark.parametrize("way", ["embedded", "serving"])
def test_a_write_that_somebody_follows_does_not_stop_the_node(db: Database) -> None:
    table = filled(db)
    followed: Future[object] = Future()
    with table.changes() as changes:
        beside(lambda: next(batch for batch in changes if "last" in str(batch)), "following", followed)
        try_call(db, table, "write")
        table.write({"id": 1, "name": "last"})
        assert followed.result(WAIT_S)


def test_nor_does_one_that_begins_a_segment(make_cluster: Callable[..., Cluster]) -> None:
    cluster, large = make_cluster(1, segment_bytes_max=4096), rows(0, 1, "x" * 3000)
    table = filled(cluster.servers[1].database)
    table.write(large)
    interrupt(lambda: table.write(large), lambda: elsewhere(lambda: table.write(large)))
    cluster.stop_node(1)
    assert cluster.start_node(1).database.table(table.name).get(0) == large.to_pylist()[0]


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("way", ["embedded", "remote"])
def test_who_waits_for_a_lease_leaves_it_to_others(db: Database) -> None:
    def wait() -> None:
        with pytest.raises(marble.UnavailableError), db.lease("held", timeout_s=0.02):
            pass

    with db.lease("held", ttl_s=WAIT_S) as held:
        interrupt(wait, lambda: elsewhere(wait), share=0.2)
        assert held.is_held
    with db.lease("held", timeout_s=WAIT_S) as later:
        assert later.token > held.token


@pytest.mark.slow
@pytest.mark.parametrize("way", ["embedded", "remote"])
def test_a_lease_is_given_back_or_runs_out(db: Database) -> None:
    names = []

    def call() -> None:
        names.append(f"lease{next(NUMBERS)}")
        with db.lease(names[-1], ttl_s=1):
            pass

    interrupt(call, int)
    for name in names:
        with db.lease(name, timeout_s=WAIT_S) as mine:
            assert mine.token


def clients() -> set[threading.Thread]:
    return {thread for thread in threading.enumerate() if thread.name.startswith(("marble-calls", "marble-put"))}


@pytest.mark.long(sample=1)
@pytest.mark.parametrize("name", ["get", "write"])
def test_a_first_call_leaves_nothing_behind_close(shared: Cluster, name: str) -> None:
    table = filled(shared.servers[shared.leader()].database).name
    url = "grpc://" + shared.config.endpoints[shared.leader()]
    before = clients()
    db = marble.connect(url)
    mine = db.table(table)

    def renew() -> None:
        nonlocal db, mine
        elsewhere(lambda: CALLS[name](db, mine))
        db.close()
        eventually(lambda: not clients() - before, "the end of a client's threads")
        db = marble.connect(url)
        mine = db.table(table)

    interrupt(lambda: CALLS[name](db, mine), renew, share=0.3)
    db.close()


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("snapshot", [False, True])
@pytest.mark.parametrize(
    "by", [{}, {"partitions": 2}, {"partitions": 2, "partition_by": marble.ranges}], ids=["whole", "hash", "ranges"]
)
@pytest.mark.parametrize("way", ["embedded", "remote"])
def test_who_goes_on_with_changes_gets_each_once(db: Database, by: dict[str, Any], snapshot: bool) -> None:
    table, given = db.create_table(f"table{next(NUMBERS)}", SCHEMA, ["id"], **by), []
    written = 0

    def seen() -> list[int]:
        found = [row["id"] for batch in given for row in batch.to_pylist() if row["_marble_operation"] == "write"]
        return sorted(set(found)) if snapshot else found  # A snapshot may begin anew.

    def step() -> None:
        for batch in changes:
            given[len(given) :] = [batch]  # No call: nothing comes between getting and keeping it.
            return

    def go_on() -> None:
        nonlocal written
        while written and written - 1 not in seen():
            step()
        table.write(rows(written, written + 1))
        written += 1

    with table.changes(snapshot=snapshot, timeout_s=WAIT_S) as changes:
        go_on()
        interrupt(step, go_on, share=0.3)
        go_on()
    assert seen() == [*range(written - 1)]


@pytest.mark.parametrize("way", ["embedded"])
def test_a_scan_that_broke_off_does_not_seem_to_be_whole(db: Database) -> None:
    table = filled(db)
    scan = table.scan(filter=pc.field("id") / pc.field("id") > 0)
    for batches in iter(scan), scan.to_reader(), table.dataset().scanner(filter=scan._request.filter).to_batches():
        with pytest.raises(Exception, match="divide by zero"):
            list(batches)
        with pytest.raises(marble.UsageError, match="lacks rows"):
            list(batches)


@pytest.mark.parametrize("partitions", [2, None])
@pytest.mark.parametrize("way", ["embedded"])
def test_changes_that_begin_again_do_so_once_and_can_be_closed_meanwhile(db: Database, partitions: int | None) -> None:
    entered, release = threading.Semaphore(0), threading.Event()
    changes = filled(db, partitions).changes()
    begin_again = changes._begin_again
    changes._broken, changes._begin_again = True, lambda: (entered.release(), release.wait(WAIT_S), begin_again())
    assert Interruptions(lambda: changes._mending is not None).next(lambda: next(changes))
    assert entered.acquire(timeout=WAIT_S)
    ended: Future[object] = Future()
    beside(lambda: next(changes, None), "following", ended)
    changes.close()
    assert ended.result(WAIT_S / 2) is None
    release.set()
    eventually(lambda: "marble-changes-again" not in {each.name for each in threading.enumerate()}, "its end")
    assert not entered.acquire(blocking=False)


def test_nobody_stays_in_a_waiting_line() -> None:
    lines = WaitingLines()

    def stand() -> None:
        with lines.join(Event()):
            pass

    interrupt(stand, lambda: None)
    gc.collect()
    assert lines.first("") is None


@pytest.mark.parametrize("way", ["embedded"])
def test_duckdb_asks_nothing_of_a_table_on_the_main_thread(db: Database) -> None:
    """It makes an error of its own of what is raised meanwhile, and Arrow drops what a file's methods raise."""
    table, called = filled(db), set()

    class Rows:
        def __arrow_c_stream__(self, requested_schema: object = None) -> object:
            called.add(threading.current_thread().name)
            return MANY.__arrow_c_stream__()

    assert engine.query("select * from t", None, {"t": Rows()}).num_rows == MANY.num_rows
    assert threading.main_thread().name not in called
    interrupt(table.dataset, lambda: None)


def test_a_stop_gives_back_port_and_directory(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = make_cluster(1)
    monkeypatch.setattr(cluster.servers[1].backend.node, "hand_over", lambda _: signal.raise_signal(signal.SIGINT))
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            cluster.stop_node(1)
        assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    finally:
        signal.signal(signal.SIGINT, before)
    assert cluster.start_node(1).is_running()


def test_a_start_leaves_no_thread_of_the_engine_behind(tmp_path: Path) -> None:
    interruptions = Interruptions(within=inspect.getfile(Engine))
    threads = set(threading.enumerate())
    while True:
        node = Node(NodeOptions("c", 1, {1: "here"}), SystemFiles(tmp_path), TableMachine())
        interrupted = interruptions.next(node.start)
        node.stop()
        assert not {thread for thread in threading.enumerate() if thread.name.startswith("marble-")} - threads
        if interrupted is None:
            break
    assert interruptions.count > 3
