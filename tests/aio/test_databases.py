"""What a database does for tasks of a loop, through each of the three ways to one."""

from __future__ import annotations

import asyncio
import inspect
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from aio.conftest import Connect
from aio.running import own_threads, run
from server.cluster import SCHEMA, rows

import marble.aio
from marble import database
from marble.errors import ConditionError, UsageError


def test_tables_are_written_and_read(connect: Connect) -> None:
    async def main() -> None:
        async with connect() as db:
            table = await db.create_table("written", SCHEMA, ["id"])
            index = await table.write(rows(0, 4))
            assert await table.write(pa.Table.from_batches([rows(4, 6), rows(6, 8)])) > index
            assert await table.get(3) == {"id": 3, "name": "x3"}
            assert await table.get(99) is None
            assert (await table.get(3, with_index=True))[1] >= index
            assert (await table.get_many([7, 99]))["id"].to_pylist() == [7, None]
            assert await table.delete(0) < await table.delete([1, 2])
            await table.delete_range(between=(6, None))
            found = [batch async for batch in table.scan(["id"], reverse=True)]
            assert pa.Table.from_batches(found)["id"].to_pylist() == [5, 4, 3]
            scan = table.scan(limit=2)
            assert (await scan.to_table()).num_rows == await scan.count_rows() == 2
            assert scan.index is not None
            assert await (await db.table("written")).count_rows() == 3
            assert "written" in [info.name for info in await db.tables()]
            answer = await db.sql("select count(*) as n from written")
            assert answer["n"].to_pylist() == [3]
            await table.alter(add={"note": pa.string()}, default={"note": "-"})
            assert await table.get(3) == {"id": 3, "name": "x3", "note": "-"}
            await db.drop_table("written")
            with pytest.raises(UsageError, match="there is no table 'written'"):
                await db.table("written")

    run(main)


def test_writes_of_many_tasks_share_entries(connect: Connect) -> None:
    async def main() -> None:
        async with connect() as db:
            table = await db.create_table("shared", SCHEMA, ["id"])
            batches = [rows(number, number + 1) for number in range(1000)]
            indexes = await asyncio.gather(*map(table.write, batches))
            # As many as let other threads run in between, and not one for each.
            assert len(set(indexes)) < 300
            assert await table.count_rows() == 1000
            await db.drop_table("shared")

    run(main)


def test_mistakes_are_the_errors_of_marble(connect: Connect) -> None:
    async def main() -> None:
        async with connect() as db:
            table = await db.create_table("mistaken", SCHEMA, ["id"])
            with pytest.raises(UsageError):
                await table.write(pa.record_batch({"id": ["a"], "name": ["b"]}))
            assert await table.write(rows(0, 0)) == await table.delete([]) == 0
            with pytest.raises(UsageError, match="no column"):
                table.scan(["nme"])
            await table.write(rows(0, 2))
            with pytest.raises(ConditionError):
                await table.write(rows(1, 3), if_absent=True)
            assert await table.count_rows() == 2
            await db.drop_table("mistaken")
        with pytest.raises(UsageError, match="closed"):
            await table.write(rows(0, 1))
        with pytest.raises(UsageError, match="closed"):
            await table.count_rows()
        with pytest.raises(UsageError, match="closed"):
            table.changes()
        assert not own_threads()

    run(main)


def test_transactions_have_conditions_and_leases(connect: Connect) -> None:
    async def main() -> None:
        async with connect() as db:
            table = await db.create_table("moved", SCHEMA, ["id"])
            row = {"id": 0, "name": "x0"}
            async with db.lease("mover", ttl_s=5) as lease:
                assert lease.is_held
                async with db.transaction() as t:
                    t.require(lease)
                    t.write("moved", rows(0, 2))
                assert t.index is not None
                async with db.transaction() as t:
                    t.require(table, 0, equals=row)
                    row["name"] = "later"  # What was required is what it was then.
                    t.delete(table, 1)
            assert not lease.is_held
            with pytest.raises(ConditionError, match="moved"):  # noqa: PT012
                async with db.transaction() as t:
                    t.require("moved", 1)
                    t.write(table, rows(5, 6))
            with pytest.raises(ConditionError):  # noqa: PT012
                async with db.transaction() as t:
                    t.require(lease)
                    t.write(table, rows(5, 6))
            with pytest.raises(ZeroDivisionError):  # noqa: PT012
                async with db.transaction() as t:
                    t.write(table, rows(5, 6))
                    raise ZeroDivisionError
            with pytest.raises(UsageError, match=r"no table 'movd'.*moved"):
                async with db.transaction() as t:
                    t.write("movd", rows(5, 6))
            assert await table.count_rows() == 1
            await db.drop_table("moved")

    run(main)


def test_only_the_task_of_a_block_belongs_to_it(connect: Connect) -> None:
    async def main() -> None:
        async with connect() as db:
            table = await db.create_table("beside", SCHEMA, ["id"])

            async def other() -> None:
                await entered.wait()
                await table.write(rows(1, 2))  # Another task has nothing to do with it.
                done.set()

            entered, done = asyncio.Event(), asyncio.Event()
            task = asyncio.create_task(other())
            async with db.transaction() as t:
                t.write(table, rows(0, 1))
                entered.set()
                await done.wait()
                await table.write(rows(2, 3))
                assert await asyncio.create_task(table.count_rows()) == 1
                assert await asyncio.gather(t.get(table, 0), t.get(table, 2)) == [*rows(0, 3).to_pylist()[::2]]
            await task
            assert await table.count_rows() == 3
            await db.drop_table("beside")

    run(main)


def test_changes_are_followed_live_and_resumed(connect: Connect) -> None:
    async def main() -> None:
        async with connect() as db:
            table = await db.create_table("followed", SCHEMA, ["id"])
            async with table.changes() as live:
                first = await table.write(rows(0, 1))
                assert (await anext(live))["id"].to_pylist() == [0]
                assert live.index == first
                last = await table.write(rows(1, 2))
                assert (await anext(live))["id"].to_pylist() == [1]
            assert [each async for each in live] == []
            again = [batch["id"].to_pylist() async for batch in table.changes(since=first, until=last)]
            assert again == [[1]]
            both = [step async for step in db.changes([table, "followed"], since=first, timeout_s=0)]
            assert [step["followed"]["id"].to_pylist() for step in both] == [[1]]
            with pytest.raises(UsageError, match="list of at least one table"):
                await anext(db.changes(table))  # type: ignore[arg-type]
            with pytest.raises(UsageError, match="there is no entry"):
                await anext(table.changes(since=10**9))
            await db.drop_table("followed")

    run(main)


def test_help_says_what_a_method_does() -> None:
    for ours in (marble.aio.Database, marble.aio.Table, marble.aio.Scan, marble.aio.Transaction):
        for name, method in inspect.getmembers(ours, inspect.isfunction):
            if not name.startswith("_"):
                assert "; see `marble.database." not in (method.__doc__ or ""), f"{ours.__name__}.{name}"
    said = inspect.getdoc(marble.aio.Table.write) or ""
    assert "Parameters" in said
    assert said.endswith("need no thread, and share syncs.")


PAIRS = [
    (marble.aio.open, marble.open),
    (marble.aio.connect, marble.connect),
    *(
        (getattr(ours, name), getattr(theirs, name))
        for ours, theirs, left_out in (
            (marble.aio.Database, database.Database, ()),
            # A task that does not wait is another task, and nothing on a loop reads a blocking stream.
            (marble.aio.Table, database.Table, ("write_async",)),
            (marble.aio.Scan, database.Scan, ("to_reader",)),
            (marble.aio.Transaction, database.Transaction, ()),
            (marble.aio.Lease, database.Lease, ()),
            (marble.aio.Changes, database.Changes, ()),
        )
        for name, member in inspect.getmembers(theirs, inspect.isfunction)
        if not name.startswith("_") and name not in left_out
    ),
]


@pytest.mark.parametrize(("ours", "theirs"), PAIRS, ids=lambda function: function.__qualname__)
def test_names_and_arguments_are_those_of_the_plain_classes(ours: Any, theirs: Any) -> None:
    def arguments(function: Any) -> list[tuple[str, Any, Any]]:
        return [(each.name, each.kind, each.default) for each in inspect.signature(function).parameters.values()]

    assert arguments(ours) == arguments(theirs)


def test_wrong_arguments_are_told_as_without_a_loop(connect: Connect) -> None:
    async def main() -> None:
        async with connect() as db:
            table = await db.create_table("wrong", pa.schema([("id", pa.int64())]), ["id"])
            with pytest.raises(UsageError, match="consistency"):
                await table.get_many([1], consistency=np.array(["local", "local"]))
            with pytest.raises(UsageError, match="name"):
                async with db.transaction() as t:
                    t.require(5, 1)
            await db.drop_table("wrong")

    run(main)
