"""Hundreds of threads on one client cost what a few do."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pytest
from server.cluster import WAIT_S, Cluster, eventually, rows
from server.test_calls import connect
from server.test_small_reads import by_call

THREADS = 200


def test_one_of_them_looks_for_the_leader(shared: Cluster, table: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with connect(shared) as db:
        read = db.table(table)
        read.write(rows(0, 1))
        row = by_call(lambda: read.get(0))
        reads = read._backend._small_reads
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


def test_their_messages_take_no_pages_of_arrows_that_each_would_keep(shared: Cluster) -> None:
    batches = [pa.record_batch({"id": [key], "value": [bytes(1024)]}) for key in range(10 * THREADS)]
    with connect(shared) as db, ThreadPoolExecutor(THREADS) as threads:
        table = db.create_table("many_threads", batches[0].schema, ["id"])
        before = pa.system_memory_pool().total_bytes_allocated()
        assert all(threads.map(table.write, batches))
        assert pa.system_memory_pool().total_bytes_allocated() - before >= 1024 * len(batches)
        assert table.count_rows() == len(batches)
