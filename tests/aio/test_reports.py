"""Reads that take long, or for ever: they end when nobody waits for them, and nobody else waits for them either."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterator
from typing import Any

import pyarrow as pa
import pytest
from aio.conftest import Connect
from aio.running import cancelled_at, run, wait_until
from server.cluster import SCHEMA, rows

import marble.aio
from marble import database
from marble.aio.calls import THREADS
from marble.errors import UnavailableError, UsageError
from marble.model.batches import Batches
from marble.sql import calls as sql_calls

ENDLESS = "select count(*) as id, 'x' as name from range(3000000) a(k), range(3000000) b(k) where a.k % 7 < b.k % 11"


def queries() -> int:
    """How many queries are under way in this process."""
    return sum(call.own is not None for call in list(sql_calls._calls))


async def cancel(tasks: list[asyncio.Task[Any]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    assert all(task.cancelled() for task in tasks)


def test_queries_hold_up_no_other_call_and_end_when_they_are_cancelled(connect: Connect) -> None:
    async def main() -> None:
        async with connect() as db:
            table = await db.create_table("busy", SCHEMA, ["id"])
            reports = [asyncio.create_task(db.sql(ENDLESS)) for _ in range(THREADS + 1)]
            await wait_until(lambda: queries() == len(reports), "the queries")
            assert await table.write(rows(0, 2)) > 0
            assert (await table.scan().to_table()).num_rows == 2
            await cancel(reports)
            assert await table.write(rows(2, 3)) > 0
            assert (await db.sql("select count(*) as n from busy"))["n"].to_pylist() == [3]
            await wait_until(lambda: queries() == 0, "the end of the queries")
            await db.drop_table("busy")

    run(main)


def test_a_change_that_is_cancelled_while_it_reads_is_not_made(connect: Connect) -> None:
    async def main() -> None:
        async with connect() as db:
            table = await db.create_table("unmade", SCHEMA, ["id"])
            change = asyncio.create_task(db.sql(f"insert into unmade {ENDLESS}"))
            await wait_until(lambda: queries() == 1, "the query")
            await cancel([change])
            await table.write(rows(0, 1))
            await wait_until(lambda: queries() == 0, "the end of the query")
            assert await table.count_rows() == 1
            await db.drop_table("unmade")

    run(main)


def test_closing_ends_queries(connect: Connect) -> None:
    async def main() -> None:
        async with connect() as db:
            report = asyncio.create_task(db.sql(ENDLESS))
            await wait_until(lambda: queries() == 1, "the query")
        with pytest.raises(UsageError, match="the database is closed"):
            await report

    run(main)


def test_a_change_that_has_begun_goes_on() -> None:
    stop = sql_calls.Stop()

    def change() -> str:
        sql_calls.begin_change()
        assert not stop.stop()
        return "made"

    assert stop.run(change) == "made"
    early = sql_calls.Stop()
    assert early.stop()
    with pytest.raises(UnavailableError, match="its caller has cancelled"):
        early.run(sql_calls.begin_change)


def test_a_scan_ends_when_it_is_cancelled(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        async with connect() as db:
            table = await db.create_table("endless", SCHEMA, ["id"])
            read: list[bool] = []

            def endless() -> Iterator[pa.RecordBatch]:
                while True:
                    yield rows(0, 1)
                    read.append(True)

            monkeypatch.setattr(database.Scan, "_batches", lambda *_: Batches(SCHEMA, endless()))
            uses: list[Coroutine[Any, Any, Any]] = [table.scan().to_table(), table.scan().count_rows()]
            for use in uses:
                task = asyncio.create_task(use)
                await wait_until(lambda: len(read) > 2, "some rows")
                await cancel([task])
                await wait_until(lambda: not db._calls._endings, "the end of the scan")
                read.clear()
            monkeypatch.undo()
            await db.drop_table("endless")

    run(main)


def test_a_database_is_used_on_one_loop_after_the_other(connect: Connect) -> None:
    async def first() -> tuple[marble.aio.Database, marble.aio.Table]:
        db = await connect().__aenter__()
        table = await db.create_table("moved", SCHEMA, ["id"], exist_ok=True)
        await asyncio.gather(*(table.write(rows(id_, id_ + 1)) for id_ in range(10)))
        assert await cancelled_at(0, table.write(rows(0, 1)))  # The next loop waits until it has ended.
        return db, table

    async def second(db: marble.aio.Database, table: marble.aio.Table) -> None:
        async with db.lease("moved", ttl_s=5), db.transaction() as t:
            t.delete(table, 0)
        assert await table.get(0) is None
        assert (await db.sql("select count(*) as n from moved"))["n"].to_pylist() == [9]
        async with table.changes(timeout_s=0) as changes:
            assert [batch async for batch in changes] == []

    db, table = asyncio.run(first())
    asyncio.run(second(db, table))
    asyncio.run(second(db, table))

    async def last() -> None:
        await db.drop_table("moved")
        await db.close()

    run(last)


def test_two_loops_use_a_database_at_once(connect: Connect) -> None:
    async def main() -> None:
        async with connect() as db:
            table = await db.create_table("shared", SCHEMA, ["id"])

            async def write(first: int) -> None:
                for id_ in range(first, first + 50):
                    await table.write(rows(id_, id_ + 1))
                    assert await table.get(id_) is not None

            other = asyncio.create_task(asyncio.to_thread(asyncio.run, write(0)))
            await asyncio.gather(write(100), other)
            assert await table.count_rows() == 100
            await db.drop_table("shared")

    run(main)
