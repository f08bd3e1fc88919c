"""What belongs to a transaction block: its reads, the calls on tables and SQL in it, and the block after it."""

from __future__ import annotations

import random
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pyarrow.compute as pc
import pytest

import marble
from contract.support import PEOPLE, Create, elsewhere, follow, ids, people, position, rows, transact

COUNTS = pa.schema([("id", pa.int64()), ("n", pa.int64())])


@pytest.fixture
def table(create: Create) -> marble.Table:
    table = create(COUNTS, ["id"])
    table.write([{"id": id_, "n": 10} for id_ in (2, 4, 6)])
    return table


def counts(table: marble.Table) -> dict[int, int]:
    return {row["id"]: row["n"] for row in rows(table)}


@pytest.mark.parametrize("merges", [False, True])
def test_reads_see_the_changes_before_them(db: marble.Database, create: Create, merges: bool) -> None:
    table, rng, model = create(COUNTS, ["id"], merge={"n": "sum"} if merges else None), random.Random(95), {}
    for _ in range(3):
        stored = dict(model)
        with db.transaction() as t:
            for _ in range(12):
                key, end, n = rng.randrange(10), rng.randrange(12), rng.randrange(1, 9)
                match rng.randrange(6):
                    case 0:
                        table.delete(key)
                        model.pop(key, None)
                    case 1:
                        t.delete_range(table, between=(key, max(key, end)))
                        model = {each: model[each] for each in model if not key <= each <= max(key, end)}
                    case 2 if key in model and not merges:
                        t.add(table, key, {"n": n})
                        model[key] += n
                    case _:
                        table.write({"id": key, "n": n})
                        model[key] = n + merges * model.get(key, 0)
                assert t.get(table, end) == ({"id": end, "n": model[end]} if end in model else None)
                assert table.get_many([key, end])["n"].to_pylist() == [model.get(key), model.get(end)]
                assert ids(table, reverse=True, limit=2) == sorted(model, reverse=True)[:2]
                assert ids(table, pc.field("n") > 4) == sorted(each for each in model if model[each] > 4)
            assert table.count_rows() == len(model)
            assert t.sql(f"select coalesce(sum(n), 0) as n from {table.name}")["n"][0].as_py() == sum(model.values())
            assert elsewhere(counts, table) == stored
        assert counts(table) == model


def test_calls_on_tables_and_sql_fail_with_the_block(db: marble.Database, table: marble.Table) -> None:
    def change(_: marble.Transaction) -> None:
        table.write({"id": 1, "n": 1})
        table.delete(2)
        db.sql(f"update {table.name} set n = n + 1 where id < 5")
        db.sql(f"insert into {table.name} select id + 100, n from {table.name} where id = 1")
        table.delete_range(between=(6, 7))

    with pytest.raises(ZeroDivisionError):
        transact(db, change, lambda _: 1 / 0)
    assert counts(table) == {2: 10, 4: 10, 6: 10}
    transact(db, change)
    assert counts(table) == {1: 2, 4: 11, 101: 2}


def test_a_refused_call_leaves_the_block_as_it_was(db: marble.Database, table: marble.Table) -> None:
    with db.transaction():
        table.write({"id": 1, "n": 1})
        with pytest.raises(marble.ConditionError, match="duplicate key"):
            db.sql(f"insert into {table.name} values (3, 3), (1, 1)")
        with pytest.raises(marble.UsageError):
            table.write([{"id": 5, "n": 5}, {"id": None, "n": 5}])
    assert ids(table) == [1, 2, 4, 6]


def test_what_cannot_belong_to_a_block_is_refused(
    db: marble.Database, table: marble.Table, name: str, kind: str
) -> None:
    calls = [
        lambda: db.create_table(name + "new", COUNTS, ["id"]),
        lambda: db.drop_table(table.name),
        lambda: table.alter(add={"more": pa.int8()}),
        lambda: db.transaction().__enter__(),
    ]
    with db.transaction():
        for call in calls if kind == "asyncio" else [*calls, lambda: table.write_async({"id": 1, "n": 1})]:
            with pytest.raises(marble.UsageError, match="transaction"):
                call()
    assert [each.name for each in db.tables() if each.name.startswith(name)] == [table.name]
    assert rows(table) == [{"id": id_, "n": 10} for id_ in (2, 4, 6)]


def test_conditions_see_the_changes_before_them(db: marble.Database, table: marble.Table) -> None:
    def take(t: marble.Transaction) -> None:
        t.require(table, 2, at_least={"n": 4})
        t.add(table, 2, {"n": -4})

    with pytest.raises(marble.ConditionError, match="n is 2, not at least 4") as caught:
        transact(db, take, take, take)
    assert (caught.value.condition, caught.value.is_conflict) == (2, False)
    transact(db, take, take, lambda t: t.delete(table, 4), lambda t: t.require(table, 4, absent=True))
    assert counts(table) == {2: 2, 6: 10}


@pytest.mark.parametrize(
    ("read", "other", "conflicts"),
    [
        (lambda table: table.get(3), lambda table: table.write({"id": 3, "n": 1}), True),
        (lambda table: table.get_many([2, 4]), lambda table: table.delete(4), True),
        (lambda table: ids(table, between=(2, 5)), lambda table: table.write({"id": 3, "n": 1}), True),
        (lambda table: ids(table, between=(2, 5)), lambda table: table.delete_range(between=(4, 9)), True),
        (lambda table: table.count_rows(), lambda table: table.write({"id": 9, "n": 1}), True),
        (lambda table: table.get(2), lambda table: table.write({"id": 4, "n": 1}), False),
        (lambda table: ids(table, between=(2, 5)), lambda table: table.write({"id": 6, "n": 1}), False),
        (lambda table: ids(table, limit=1), lambda table: table.write({"id": 3, "n": 1}), False),
        (lambda table: ids(table, validate=False), lambda table: table.delete(2), False),
    ],
)
def test_only_what_was_read_conflicts(
    db: marble.Database, table: marble.Table, read: Callable[..., object], other: Callable[..., object], conflicts: bool
) -> None:
    steps = lambda _: read(table), lambda _: elsewhere(other, table), lambda t: t.write(table, {"id": 100, "n": 1})
    if conflicts:
        with pytest.raises(marble.ConditionError, match="another writer") as caught:
            transact(db, *steps)
        assert caught.value.is_conflict
    else:
        transact(db, *steps)
    assert (table.get(100) is None) == conflicts


def test_transact_retries_conflicts_and_nothing_else(db: marble.Database, table: marble.Table, kind: str) -> None:
    def count(t: marble.Transaction) -> int:
        t.write(table, {"id": 2, "n": (n := t.get(table, 2)["n"] + 1)})
        return n

    async def count_async(t: marble.aio.Transaction) -> int:
        t.write(table.name, {"id": 2, "n": (n := (await t.get(table.name, 2))["n"] + 1)})
        return n

    async def demand_async(t: marble.aio.Transaction) -> None:
        t.require(table.name, 3)

    with ThreadPoolExecutor(4) as threads:
        assert sorted(threads.map(db.transact, [count_async if kind == "asyncio" else count] * 40)) == [*range(11, 51)]
    with pytest.raises(marble.ConditionError, match="there is no row"):
        db.transact(demand_async if kind == "asyncio" else lambda t: t.require(table, 3))


@pytest.mark.parametrize("merges", [False, True])
def test_a_pipelined_block_sees_the_one_before(db: marble.Database, create: Create, merges: bool) -> None:
    table, log = create(COUNTS, ["id"], merge={"n": "sum"} if merges else None), create(PEOPLE, ["id"], "log")
    for number in range(30):
        with db.transaction(wait=False) as t:
            assert (t.get(table, 1) or {"n": 0})["n"] == number
            assert ids(log, reverse=True, limit=1) == [number - 1][: bool(number)]
            t.write(table, {"id": 1, "n": 1 if merges else number + 1})
            t.write(log, people([number]))
    assert t.result() == t.index > 0
    assert (counts(table), ids(log)) == ({1: 30}, [*range(30)])


def test_a_pipelined_block_fails_with_the_one_before(db: marble.Database, table: marble.Table) -> None:
    with db.transaction(wait=False) as first:
        first.require(table, 3)
        first.write(table, {"id": 1, "n": 1})
    with pytest.raises(marble.ConditionError, match="there is no row") as caught:
        transact(db, lambda t: t.write(table, {"id": 5, "n": 5}))
    assert "previous transaction" in caught.value.__notes__[-1]
    transact(db, lambda t: t.write(table, {"id": 7, "n": 7}))
    assert ids(table) == [2, 4, 6, 7]


def wide(count: int, tag: str) -> pa.Table:
    """Rows of 100 kB, so that 170 of them exceed a log entry."""
    return pa.Table.from_batches([people(range(count), tag * 100_000)])


@pytest.mark.slow(sample=2)
def test_a_transaction_beyond_an_entry_is_atomic(db: marble.Database, create: Create, table: marble.Table) -> None:
    large = create(PEOPLE, ["id"], "large")
    large.write(people([1, 500]))
    since = position(large)

    def change(t: marble.Transaction) -> None:
        t.delete(large, 500)
        t.write(large, wide(200, "a"))
        t.add(table, 2, {"n": 1})

    with pytest.raises(marble.ConditionError, match="n is 11") as caught:
        transact(db, lambda t: t.require(large, 1), change, lambda t: t.require(table, 2, equals={"n": 10}))
    assert caught.value.condition == 1
    assert (rows(large), counts(table)[2], follow(large, since)[0]) == (people([1, 500]).to_pylist(), 10, [])
    _, before = large.get(1, with_index=True)
    index = transact(db, change)
    assert (large.scan().to_table(), counts(table)[2]) == (wide(200, "a"), 11)
    assert sorted(row["id"] for row in follow(large, since)[0]) == [*range(200), 500]
    with pytest.raises(marble.ConditionError):
        transact(db, lambda t: t.require(large, 1, unchanged_since=before))
    transact(db, lambda t: t.require(large, 1, unchanged_since=index))


def test_a_refused_write_changes_nothing(create: Create, table: marble.Table) -> None:
    batches = [pa.record_batch([[id_], [1]], COUNTS) for id_ in (1, 3, 5, None)]
    with pytest.raises(marble.UsageError, match="null"):
        table.write(pa.Table.from_batches(batches))
    with pytest.raises(marble.ConditionError):
        table.write(pa.Table.from_batches([*batches[:3], pa.record_batch([[6], [1]], COUNTS)]), if_absent=True)
    assert ids(table) == [2, 4, 6]
    sums = create(COUNTS, ["id"], "sums", merge={"n": "sum"})
    sums.write({"id": 9, "n": 2**63 - 1})
    with pytest.raises(marble.UsageError, match="too large"):
        sums.write(pa.Table.from_batches([*batches[:3], pa.record_batch([range(10), [1] * 10], COUNTS)]))
    assert ids(sums) == [9]
