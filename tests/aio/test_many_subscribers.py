"""Many tasks subscribe to one table. They share fetches, and each gets what it would get alone."""

from __future__ import annotations

import asyncio
import random
import threading
import weakref
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from aio.conftest import Connect
from aio.running import run, wait_until

import marble
from marble.errors import UsageError
from marble.model.changes import INDEX, ChangeStep
from marble.node.changes import ChangeCursor

SCHEMA = pa.schema([("id", pa.int64()), ("name", pa.string())])


def row(number: int) -> dict[str, Any]:
    return {"id": number, "name": f"n{number}"}


async def take(changes: marble.aio.Changes, count: int) -> list[int]:
    """The ids of the next `count` changes."""
    found: list[int] = []
    while len(found) < count:
        found += (await anext(changes))["id"].to_pylist()
    return found


@pytest.mark.slow(sample=2)
def test_a_thousand_listeners_share_their_fetches(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        async with connect() as db:
            table = await db.create_table("followed", SCHEMA, ["id"])
            await table.write(row(0))
            listeners = [table.changes() for _ in range(1000)]
            await asyncio.gather(*(each.__aenter__() for each in listeners))
            reads, read = [], ChangeCursor._read
            monkeypatch.setattr(ChangeCursor, "_read", lambda *given: reads.append(None) or read(*given))
            for number in range(1, 6):
                await table.write(row(number))
            assert await asyncio.gather(*(take(each, 5) for each in listeners)) == [[1, 2, 3, 4, 5]] * 1000
            assert len(reads) < 50
            index = listeners[0].index
            await table.write(row(6))
            assert await take(table.changes(since=index), 1) == [6]
            for each in listeners:
                await each.close()
            await db.drop_table("followed")

    run(main)


@pytest.mark.slow(sample=1)
def test_each_gets_all_after_its_position_once(tmp_path: Path) -> None:
    """Also if it is slow or cancelled, or begins with a snapshot."""
    pause = threading.Event()

    async def listen(table: marble.aio.Table, chance: random.Random, since: int, last: int) -> None:
        found: list[int] = []
        changes = table.changes(since=since)
        while changes.index != last:
            try:
                batch = await asyncio.wait_for(anext(changes), chance.choice([0.0001, 0.01, 5]))
            except TimeoutError:
                continue
            found += batch[INDEX].to_pylist()
            if chance.random() < 0.1:
                await asyncio.to_thread(pause.wait, 0.02)
        assert found == list(range(since + 1, last + 1))
        await changes.close()

    async def main() -> None:
        async with marble.aio.open(tmp_path) as db:
            table = await db.create_table("followed", SCHEMA, ["id"])
            first, *_ = [await table.write(row(number)) for number in range(20)]
            last = first + 119
            chance = random.Random(7)
            async with asyncio.TaskGroup() as tasks:
                for _ in range(30):
                    tasks.create_task(listen(table, chance, first + chance.randrange(20), last))
                for number in range(20, 120):
                    await table.write(row(number))
            async with table.changes(snapshot=True) as whole, table.changes(since=last) as rest:
                assert sorted(filter(None, await take(whole, 121))) == list(range(1, 120))
                await table.write(row(200))
                assert await take(whole, 1) == await take(rest, 1) == [200]

    run(main)


def waits(changes: marble.aio.Changes) -> bool:
    return changes._stream._waiter is not None  # type: ignore[attr-defined]


def test_who_waits_hears_of_the_end(tmp_path: Path) -> None:
    async def main() -> None:
        async with marble.aio.open(tmp_path) as db:
            table = await db.create_table("followed", SCHEMA, ["id"])
            with pytest.raises(UsageError, match="there is no entry 1000 yet"):
                await anext(table.changes(since=1000))
            one, other = table.changes(), table.changes()
            waiting = [asyncio.create_task(anext(each, None)) for each in (one, other)]
            await wait_until(lambda: waits(one) and waits(other), "two who wait")
            await one.close()
            assert await waiting[0] is None
            await table.write(row(1))
            assert (await waiting[1])["id"].to_pylist() == [1]
            late = asyncio.create_task(anext(other, None))
            await wait_until(lambda: waits(other), "one who waits")
        assert await late is None

    run(main)


def test_partitions_and_tables_with_the_same_id_share_nothing(tmp_path: Path) -> None:
    """Each group counts ids from 1."""

    async def main() -> None:
        async with marble.aio.open(tmp_path / "db") as db:
            plain = await db.create_table("plain", SCHEMA, ["id"])
            spread = await db.create_table("spread", SCHEMA, ["id"], partitions=2)
            keys = [next(key for key in range(100) if spread.partition_of(key) == number) for number in range(2)]
            tables = [await spread.partition(0), await spread.partition(1), plain]
            followed = [table.changes(0) for table in tables]
            await spread.write([row(key) for key in keys])
            await plain.write(row(100))
            assert [await take(changes, 1) for changes in followed] == [[keys[0]], [keys[1]], [100]]

    run(main)


def test_a_listener_that_is_collected_ends_its_fetch() -> None:
    async def main() -> None:
        async with marble.aio.connect(":memory:") as db:
            held = [await (await db.create_table("t", SCHEMA, ["id"])).changes().__aenter__()]
            fetch = weakref.ref(held[0]._stream.changes._stream._fetch)
            held.clear()
            await wait_until(lambda: fetch() is None, "the end of the fetch")

    run(main)


def test_a_slow_listener_gets_what_has_gathered_in_one_batch_for_each_set_of_columns() -> None:
    async def main() -> None:
        async with marble.aio.connect(":memory:") as db:
            table = await db.create_table("t", SCHEMA, ["id"])
            async with table.changes() as slow, table.changes() as quick:
                for number in range(10):
                    if number == 6:
                        await (await db.table("t")).alter(add={"more": pa.int8()})
                    await table.write(row(number))
                    await take(quick, 2 if number == 6 else 1)  # The alteration is a change, too.
                found = [(await anext(slow))["id"].drop_null().to_pylist() for _ in range(4)]
                # The first was fetched ahead, and the third is the alteration.
                assert found == [[0], [*range(1, 6)], [], [*range(6, 10)]]

    run(main)


def test_an_old_position_gets_its_snapshot_beside_a_subscriber_that_has_caught_up(tmp_path: Path) -> None:
    async def main() -> None:
        async with marble.aio.open(tmp_path, changes_bytes_max=0) as db:
            table = await db.create_table("t", SCHEMA, ["id"])
            async with table.changes() as other:
                indexes = [await table.write(row(number)) for number in range(5)]
                await take(other, 5)
                await asyncio.wrap_future(db._plain._router.host.catalog.node.snapshot(0))
                with pytest.raises(UsageError, match="not kept"):
                    table._plain.changes(indexes[0])
                async with table.changes(indexes[0], snapshot=True) as late:
                    assert await take(late, 6) == [None, *range(5)]

    run(main)


@pytest.mark.parametrize("alone", [True, False])
def test_a_first_step_that_is_cancelled_keeps_its_place(connect: Connect, alone: bool) -> None:
    async def main() -> None:
        async with connect() as db:
            table = await db.create_table("cancelled", SCHEMA, ["id"])
            other, changes = table.changes(), table.changes()
            if not alone:
                await other.__aenter__()
            first = asyncio.ensure_future(anext(changes))
            asyncio.get_running_loop().call_soon(first.cancel)  # When it has begun to wait.
            await asyncio.wait([first])
            await wait_until(lambda: changes._stream.changes is not None, "its place")
            for number in 1, 2:
                await table.write(row(number))
            assert await take(changes, 2) == [1, 2]
            await other.close()
            await db.drop_table("cancelled")

    run(main)


@pytest.mark.parametrize("who", ["waits", "idle", "behind"])
def test_the_step_after_an_outage_goes_on(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, who: str) -> None:
    away, read = threading.Event(), ChangeCursor._read

    def step(stream: ChangeCursor, first: int, end: int) -> ChangeStep | None:
        if away.is_set():
            raise marble.UnavailableError("away")
        return read(stream, first, end)

    monkeypatch.setattr(ChangeCursor, "_read", step)

    async def main() -> None:
        async with marble.aio.open(tmp_path) as db:
            table = await db.create_table("t", SCHEMA, ["id"])
            first, _ = [await table.write(row(number)) for number in range(2)]
            away.set()
            async with table.changes(first if who == "behind" else None) as changes:
                fetch = changes._stream.changes._stream._fetch
                asked = None if who == "idle" else asyncio.ensure_future(anext(changes))
                await wait_until(lambda: who != "waits" or waits(changes), "one who waits")
                await table.write(row(2))
                await wait_until(lambda: fetch.done, "the fetch has failed")
                if asked is not None:
                    with pytest.raises(marble.UnavailableError, match="away"):
                        await asked
                away.clear()
                missed = [1, 2] if who == "behind" else [2]
                assert await take(changes, len(missed)) == missed
                await table.write(row(3))
                assert await take(changes, 1) == [3]

    run(main)


def test_who_goes_on_after_the_drop_gets_the_rest(connect: Connect) -> None:
    async def main() -> None:
        async with connect() as db:
            table = await db.create_table("gone", SCHEMA, ["id"])
            since = await table.write(row(0))
            await table.write(row(1))
            await db.drop_table("gone")
            async with table.changes(since=since) as changes:
                assert changes.index == since
                told = [change async for batch in changes for change in batch.to_pylist()]
            assert [(each["_marble_operation"], each["id"]) for each in told] == [("write", 1), ("drop", None)]
            assert [batch async for batch in table.changes(since=changes.index)] == []
            with pytest.raises(UsageError, match="dropped"):
                await anext(table.changes())

    run(main)
