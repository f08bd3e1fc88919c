"""Hundreds of threads on one client cost what a few do."""

from __future__ import annotations

import shutil
import subprocess
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pyarrow as pa
import pytest
from machine import machine_lacks
from server.cluster import WAIT_S, Cluster, eventually, rows
from server.test_calls import connect
from server.test_small_reads import by_call

from marble import Database, Table
from marble.client.small_reads import ELSEWHERE_MAX

THREADS = 200

READS: dict[str, Callable[[Database, Table], object]] = {
    "get": lambda db, table: table.get(0),
    "scan": lambda db, table: table.scan(between=(0, 5)).to_table(),
    "table": lambda db, table: db.table(table.name).info,
    "tables": lambda db, table: table.info in db.tables(),
}


def test_one_of_them_looks_for_the_leader(shared: Cluster, table: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with connect(shared) as db:
        read = db.table(table)
        read.write(rows(0, 1))
        row = by_call(lambda: read.get(0))
        reads = read._router.cluster._small_reads
        leader, searches, callers = reads._tracker.leader, [], []

        def locate(_: float) -> None:
            searches.append(threading.get_ident())
            eventually(lambda: len(callers) == THREADS, "all callers")
            reads._tracker.leader = leader

        def get(_: int) -> object:
            callers.append(threading.get_ident())
            return read.get(0)

        monkeypatch.setattr(reads, "_locate", locate)
        monkeypatch.setattr(reads, "_brief_s", WAIT_S)
        reads._tracker.leader = None
        with ThreadPoolExecutor(THREADS) as threads:
            assert list(threads.map(get, range(THREADS))) == [row] * THREADS
        assert len(searches) == 1


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("read", READS.values(), ids=READS)
def test_few_of_them_ask_by_flight_while_nobody_leads(
    shared: Cluster, table: str, monkeypatch: pytest.MonkeyPatch, read: Callable[[Database, Table], object]
) -> None:
    with connect(shared) as db:
        found, backend = db.table(table), db._router.cluster
        found.write(rows(0, 1))
        expected = by_call(lambda: read(db, found))
        reads, elected, refused, by_flight = backend._small_reads, threading.Event(), set(), []
        to_leader, call = reads._to_leader, backend._call

        def refuse(seek_s: float | None) -> object:
            refused.add(threading.get_ident())
            return to_leader(seek_s) if elected.is_set() else None

        def call_slowly(*args: object, **options: object) -> object:
            by_flight.append(threading.get_ident())
            assert elected.wait(WAIT_S)
            return call(*args, **options)

        monkeypatch.setattr(reads, "_to_leader", refuse)
        monkeypatch.setattr(backend, "_call", call_slowly)
        with ThreadPoolExecutor(THREADS) as threads:
            answers = [threads.submit(read, db, found) for _ in range(THREADS)]
            eventually(lambda: len(refused) == THREADS and len(by_flight) >= ELSEWHERE_MAX, "all callers")
            at_once = len(by_flight)
            elected.set()
        assert [answer.result() for answer in answers] == [expected] * THREADS
        assert at_once == ELSEWHERE_MAX
        assert len(by_flight) < THREADS


def test_who_waits_for_a_leader_holds_up_no_local_read_and_others_for_half_of_their_time(
    shared: Cluster, table: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with connect(shared) as db:
        found, reads, waits = db.table(table), db._router.cluster._small_reads, []
        found.write(rows(0, 1))
        eventually(lambda: found.get(0, consistency="local"), "the row")
        taken = SimpleNamespace(acquire=lambda blocking, timeout: bool(waits.append(timeout)))
        monkeypatch.setattr(reads, "_elsewhere", taken)
        monkeypatch.setattr(reads, "_to_leader", lambda seek_s: None)
        monkeypatch.setattr(reads, "_to_replica", lambda seek_s: None)
        assert found.scan(consistency="local").to_table().to_pylist() == [found.get(0, consistency="local")]
        assert not waits
        assert found.get(0) is not None
        assert 0 < max(waits) <= db._router.timeout_s / 2


@pytest.mark.slow
def test_a_crowd_is_not_woken_all_at_once(tmp_path: Path) -> None:
    if (compiler := shutil.which("g++")) is None:
        machine_lacks("there is no g++")
    source, program = Path(__file__).with_name("crowd.cc"), tmp_path / "crowd"
    core = source.parents[2] / "marble" / "_core"
    subprocess.run([compiler, "-std=c++20", "-fno-access-control", f"-I{core}", source, "-o", program], check=True)
    assert subprocess.check_output([program], text=True).split() == ["3", "128", "0", "1000"]


def test_their_messages_take_no_pages_of_arrows_that_each_would_keep(shared: Cluster) -> None:
    batches = [pa.record_batch({"id": [key], "value": [bytes(1024)]}) for key in range(10 * THREADS)]
    with connect(shared) as db, ThreadPoolExecutor(THREADS) as threads:
        table = db.create_table("many_threads", batches[0].schema, ["id"])
        before = pa.system_memory_pool().total_bytes_allocated()
        assert all(threads.map(table.write, batches))
        assert pa.system_memory_pool().total_bytes_allocated() - before >= 1024 * len(batches)
        assert table.count_rows() == len(batches)
