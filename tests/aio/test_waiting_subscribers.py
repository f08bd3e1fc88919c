"""A task uses no thread while it waits for changes, and gets what a thread would."""

from __future__ import annotations

import asyncio
import threading
import uuid
from collections.abc import AsyncIterator, Callable
from typing import Any

import pyarrow as pa
import pytest
from aio.conftest import Connect
from aio.running import next_turn, run, wait_until

import marble.aio
from marble.errors import UnavailableError
from marble.model.changes import ChangeStep
from marble.node.changes import ChangeCursor

SCHEMA = pa.schema([("id", pa.int64()), ("name", pa.string())])
FOLLOWERS = 60

Follow = Callable[[marble.aio.Database, marble.aio.Table], Any]

KINDS: dict[str, tuple[dict[str, Any], Follow]] = {
    "partitions": ({"partitions": 3}, lambda db, table: table.changes()),
    "timeout": ({}, lambda db, table: table.changes(timeout_s=3600)),
    "before": ({"keep_before": True}, lambda db, table: table.changes(before=True)),
    "tables": ({}, lambda db, table: db.changes([table])),
}


async def made(db: marble.aio.Database, **options: Any) -> marble.aio.Table:
    return await db.create_table(f"t{uuid.uuid4().hex}", SCHEMA, ["id"], **options)


async def write(table: marble.aio.Table, ids: range) -> None:
    for id_ in ids:
        await table.write({"id": id_, "name": "a"})


async def take(changes: AsyncIterator[Any], count: int) -> list[int]:
    found: list[int] = []
    while len(found) < count:
        item = await anext(changes)
        for batch in item.values() if isinstance(item, dict) else [item]:
            found += batch["id"].to_pylist()
    return sorted(found)


def following_threads() -> int:
    names = "marble-changes-again", "marble-partition-changes"
    return sum(thread.name in names for thread in threading.enumerate())


@pytest.mark.slow(sample=1)
def test_many_tables_need_no_thread_each(connect: Connect) -> None:
    async def main() -> None:
        async with connect() as db:
            tables = [await made(db) for _ in range(100)]
            before = threading.active_count()
            followers = await asyncio.gather(*(table.changes().__aenter__() for table in tables))
            taking = asyncio.gather(*(take(each, 1) for each in followers))
            await next_turn()
            await wait_until(lambda: threading.active_count() < before + 50, "the end of the tables' threads")
            for number, table in enumerate(tables):
                await write(table, range(number, number + 1))
            assert await taking == [[number] for number in range(len(tables))]

    run(main)


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("kind", KINDS)
def test_who_waits_has_no_thread_and_misses_nothing(connect: Connect, kind: str) -> None:
    options, follow = KINDS[kind]

    async def main() -> None:
        async with connect() as db:
            table = await made(db, **options)
            followers = await asyncio.gather(*(follow(db, table).__aenter__() for _ in range(FOLLOWERS)))
            for ids in (range(5), range(5, 10)):
                taking = asyncio.gather(*(take(each, len(ids)) for each in followers))
                await next_turn()
                await wait_until(lambda: following_threads() < FOLLOWERS // 10, "the end of the followers' threads")
                await write(table, ids)
                assert await taking == [[*ids]] * FOLLOWERS
            ending = asyncio.gather(*(anext(each, None) for each in followers))
            await next_turn()
            await followers[0].close()
        assert await ending == [None] * FOLLOWERS

    run(main)


@pytest.mark.slow(sample=2)
@pytest.mark.parametrize("partitions", [None, 3])
def test_the_end_of_its_time_wakes_who_waits(connect: Connect, partitions: int | None) -> None:
    async def main() -> None:
        async with connect() as db:
            table = await made(db, partitions=partitions)
            async with table.changes(timeout_s=0) as begun:
                since = begun.index
            await write(table, range(3))
            changes = table.changes(since, timeout_s=0.3)
            assert sorted([id_ async for batch in changes for id_ in batch["id"].to_pylist()]) == [0, 1, 2]

    run(main)


def fail_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """The next step that is read out of a log."""
    read, errors = ChangeCursor._read, [UnavailableError("nobody answers")]

    def failing(self: ChangeCursor, first: int, end: int) -> ChangeStep | None:
        if errors:
            raise errors.pop()
        return read(self, first, end)

    monkeypatch.setattr(ChangeCursor, "_read", failing)


@pytest.mark.parametrize("kind", KINDS)
def test_who_waits_hears_of_an_outage_and_goes_on_after_it(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    options, follow = KINDS[kind]

    async def main() -> None:
        async with marble.aio.connect(":memory:") as db:
            table = await made(db, **options)
            async with follow(db, table) as changes:
                waiting = asyncio.ensure_future(anext(changes))
                await wait_until(lambda: changes._stream._waiter is not None, "the task to wait")
                fail_once(monkeypatch)
                await write(table, range(3))
                with pytest.raises(UnavailableError, match="nobody answers"):
                    await waiting
                assert await take(changes, 3) == [0, 1, 2]
                await wait_until(lambda: not following_threads(), "the end of the follower's threads")

    run(main)


@pytest.mark.slow(sample=3)
@pytest.mark.parametrize("kind", ["timeout", "before", "tables"])
def test_it_gives_what_a_thread_gets_up_to_the_drop(connect: Connect, kind: str) -> None:
    options, follow = KINDS[kind]

    def rows_in(items: list[Any]) -> list[dict[str, Any]]:
        batches = (batch for item in items for batch in (item.values() if isinstance(item, dict) else [item]))
        return [row for batch in batches for row in batch.to_pylist()]

    async def gather(changes: AsyncIterator[Any]) -> list[Any]:
        return [item async for item in changes]

    async def main() -> None:
        async with connect() as db:
            table = await made(db, **options)
            with follow(db._plain, table._plain) as by_thread:
                expected = asyncio.ensure_future(asyncio.to_thread(list, by_thread))
                quick, slow = [await follow(db, table).__aenter__() for _ in range(2)]
                found = asyncio.ensure_future(gather(quick))
                await write(table, range(5))
                async with db.transaction() as t:
                    t.require(table, 1)
                    t.write(table, {"id": 1, "name": "b"})
                await table.alter(add={"more": pa.int64()})
                await table.write({"id": 2, "name": "c", "more": 1})
                await table.delete_range(between=(3, 4))
                await db.drop_table(table.name)
                assert rows_in(await found) == rows_in(await expected) == rows_in(await gather(slow))
            operations = [row["_marble_operation"] for row in rows_in(found.result())]
            assert (operations.count("write"), operations.count("alter"), operations[-1]) == (7, 1, "drop")

    run(main)
