"""Tasks that wait for their turn: for as long as calls are answered, and else for their ``timeout_s``."""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from pathlib import Path

import pyarrow as pa
import pytest
from aio.running import run
from server.cluster import SCHEMA, Cluster, rows

import marble.aio
from marble.aio import calls
from marble.aio.patience import Patience
from marble.errors import OutcomeUnknownError, UnavailableError, UsageError
from marble.runtime.deadlines import CalledOff, left_s

TIMEOUT_S = 2.0
DEADLINE_S = 60.0
TASKS = 200
"""One after the other they take far longer than that."""


def test_time_counts_only_for_those_who_waited_behind_a_call_without_an_answer() -> None:
    patience, long_ago, lately = Patience(), time.monotonic() - 2000, time.monotonic() - 400
    patience.timeout_s = 1000

    def time_of(came: float) -> float:
        return patience.take_turn(came, lambda: left_s(math.inf))

    for harmless in (None, UsageError("no such table"), CalledOff("cancelled")):
        patience.note(harmless)
        assert time_of(long_ago) == math.inf
    failed: Future[int] = Future()
    failed.set_exception(OutcomeUnknownError("no answer"))
    assert patience.observe(lambda: failed) is failed
    assert 0 < time_of(lately) <= 600
    assert time_of(time.monotonic() - 1) == math.inf, "it has hardly waited"
    with pytest.raises(UnavailableError, match="nothing was done"):
        time_of(long_ago)


@pytest.mark.parametrize("answered", [True, False])
def test_a_change_is_made_after_its_time_only_behind_answers(monkeypatch: pytest.MonkeyPatch, answered: bool) -> None:
    monkeypatch.setattr(calls, "THREADS", 1)

    async def main() -> None:
        own, go_on, made = calls.Calls(), threading.Event(), []
        own.patience.timeout_s = 0

        def first() -> None:
            assert go_on.wait(DEADLINE_S)
            if not answered:
                raise UnavailableError("no node answers")

        both = asyncio.gather(own.change(first), own.change(made.append, 1), return_exceptions=True)
        asyncio.get_running_loop().call_soon(go_on.set)
        assert [isinstance(each, UnavailableError) for each in await both] == [not answered] * 2
        assert made == [1] * answered
        await own.close(lambda: None)

    run(main)


async def transact(db: marble.aio.Database, table: marble.aio.Table) -> None:
    async with db.transaction() as t:
        t.write(table, rows(0, 1))


CALLS: dict[str, Callable[[marble.aio.Database, marble.aio.Table], Awaitable[object]]] = {
    "write": lambda db, table: table.write(rows(0, 1)),
    "if absent": lambda db, table: table.write(rows(0, 1), if_absent=True),
    "stream": lambda db, table: table.write(pa.Table.from_batches([rows(0, 1)] * 2)),
    "delete": lambda db, table: table.delete(0),
    "transaction": transact,
    "table": lambda db, table: db.table(table.name),
    "get": lambda db, table: table.get(0),
    "count": lambda db, table: table.count_rows(),
    "scan": lambda db, table: table.scan().to_table(),
    "batches": lambda db, table: anext(aiter(table.scan())),
    "sql": lambda db, table: db.sql(f"SELECT * FROM {table.name}"),
}


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("partitions", [None, 2])
def test_all_calls_end_when_the_cluster_is_gone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, partitions: int | None
) -> None:
    for limit in ("THREADS", "LONG_THREADS", "COMMITS_MAX"):
        monkeypatch.setattr(calls, limit, 1)
    cluster = Cluster(tmp_path, nodes=1)
    url = f"grpc://{cluster.config.endpoints[1]}"

    async def main() -> None:
        # A client for each kind, so that it learns nothing from the others.
        clients = [await marble.aio.connect(url, timeout_s=TIMEOUT_S) for _ in CALLS]
        try:
            tables = [await db.table("t") for db in clients]
            cluster.stop()
            tasks = {
                asyncio.ensure_future(CALLS[name](db, table)): name
                for name, db, table in zip(CALLS, clients, tables, strict=True)
                for _ in range(TASKS)
            }
            ended, waiting = await asyncio.wait(tasks, timeout=DEADLINE_S)
            assert not {tasks[task] for task in waiting}
            assert {type(task.exception()) for task in ended} == {UnavailableError}
        finally:
            await asyncio.gather(*(db.close() for db in clients))

    try:
        with marble.connect(url) as patient:
            patient.create_table("t", SCHEMA, ["id"], partitions=partitions)
        run(main)
    finally:
        cluster.stop()
