"""Transactions, their conditions, and `add`."""

from __future__ import annotations

import datetime as dt
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from typing import Any

import pyarrow as pa
import pytest

import marble
from contract.support import PEOPLE, Create, follow, ids, people, position, rows, transact

STOCK = pa.schema([("item", pa.string()), ("count", pa.int64()), ("note", pa.string())])
PEN = {"item": "pen", "count": 50, "note": "blue"}
INK = {"item": "ink", "count": None, "note": None}
MUG = {"item": "mug", "count": 1, "note": None}


@pytest.fixture
def stock(create: Create) -> marble.Table:
    table = create(STOCK, ["item"])
    if table.partitions:
        assert table.partition_of("pen") != table.partition_of("mug"), "transactions should span partitions"
    table.write([PEN, INK])
    return table


def take(db: marble.Database, stock: marble.Table, count: int = 1) -> None:
    with db.transaction() as t:
        t.require(stock.name, "pen", at_least={"count": count})
        t.add(stock.name, "pen", {"count": -count})


def test_changes_of_several_tables_apply_in_order(db: marble.Database, create: Create, stock: marble.Table) -> None:
    table = create(PEOPLE, ["id"], "people")
    table.write(people(range(10)))
    with db.transaction() as t:
        t.delete_range(table, between=(2, 8))
        t.write(table.name, people([5, 6], "new"))
        t.delete(table, [0, 6])
        t.write(stock, MUG)
        assert t.index is None
        assert ids(table) == [1, 5, 9]
    assert t.index > 0
    assert [row["name"] for row in rows(table)] == ["x1", "new5", "x9"]
    assert rows(stock) == [INK, MUG, PEN]


def test_a_failed_transaction_changes_nothing(db: marble.Database, create: Create, stock: marble.Table) -> None:
    gone = create(PEOPLE, ["id"], "gone")
    db.drop_table(gone.name)
    for last, error in (
        (lambda t: 1 / 0, ZeroDivisionError),
        (lambda t: t.write(stock, {"cuont": 1}), marble.UsageError),
        (lambda t: t.delete("no_such_table", 1), marble.UsageError),
        (lambda t: t.write(gone, people([1])), marble.UsageError),
        (lambda t: t.require(stock, "mug"), marble.ConditionError),
    ):
        with pytest.raises(error):
            transact(db, lambda t: t.delete_range(stock, between=(None, None)), last)
        assert rows(stock) == [INK, PEN]


def test_a_transaction_works_only_inside_its_block(db: marble.Database, stock: marble.Table) -> None:
    with db.transaction() as t:
        pass
    assert t.index is None
    with pytest.raises(marble.UsageError):
        t.delete(stock, "pen")
    assert stock.get("pen") == PEN


def test_no_reader_sees_half_a_transaction(db: marble.Database, create: Create) -> None:
    table = create(pa.schema({"id": pa.int64(), "money": pa.int64()}), ["id"])
    table.write([{"id": id_, "money": 100} for id_ in range(6)])

    def pay(turn: int) -> None:
        with db.transaction() as t:
            t.add(table, turn % 6, {"money": -turn})
            t.add(table, (turn + 1) % 6, {"money": turn})

    with ThreadPoolExecutor(3) as pool:
        payments = [pool.submit(pay, turn) for turn in range(24)]
        while not payments[-1].done():
            assert sum(row["money"] for row in rows(table, at="now")) == 600
        for payment in payments:
            payment.result()
    assert [row["money"] for row in rows(table)] == [120, 96, 96, 96, 96, 96]


def test_a_failed_condition_names_itself_and_the_row(db: marble.Database, stock: marble.Table) -> None:
    with db.transaction() as t:
        t.require(stock, "pen", equals={"count": 50, "note": "blue"})
        t.require(stock.name, "mug", absent=True)
        t.write(stock, [PEN | {"count": 42}, MUG])
    with pytest.raises(marble.ConditionError, match=f"{stock.name}.*pen.*count.*42.*50") as caught:
        transact(
            db,
            lambda t: t.require(stock, "mug"),
            lambda t: t.require(stock, "pen", equals={"count": 50}),
            lambda t: t.delete(stock, "mug"),
            lambda t: t.write(stock, PEN),
        )
    assert (caught.value.condition, caught.value.row) == (1, PEN | {"count": 42})
    assert rows(stock) == [INK, MUG, PEN | {"count": 42}]


def test_conditions_are_numbered_as_the_caller_gave_them(db: marble.Database, stock: marble.Table) -> None:
    for last, number in (
        (lambda t: t.require(stock.name, "z"), 2),
        (lambda t: t.write(stock.name, PEN, if_absent=True), 2),
        (lambda t: t.add(stock.name, "z", {"count": 1}), None),
    ):
        with pytest.raises(marble.ConditionError) as caught:
            transact(
                db,
                lambda t: t.add(stock, "pen", {"count": 1}),
                lambda t: t.require(stock, "pen", at_least={"count": 0}, at_most={"count": 99}),
                lambda t: t.write(stock, MUG, if_absent=True),
                last,
            )
        assert caught.value.condition == number
    assert rows(stock) == [INK, PEN]


def test_bounds_and_equality(db: marble.Database, stock: marble.Table) -> None:
    def holds(key: str, **demands: Any) -> bool:
        try:
            transact(db, lambda t: t.require(stock, key, **demands))
        except marble.ConditionError:
            return False
        return True

    assert holds("pen", at_least={"count": 50, "note": "blue"}, at_most={"count": 50}, equals={"note": "blue"})
    assert holds("ink", equals={"count": None})
    assert holds("pen", equals=pa.table({"count": [50]}))
    assert not holds("pen", absent=True)
    assert not holds("pen", equals={"count": None})
    assert not holds("pen", at_least={"count": 51})
    assert not holds("pen", at_most={"count": 49})
    assert not holds("pen", at_most={"count": 50, "note": "blu"})
    assert not holds("ink", at_least={"count": -1000})
    assert not holds("ink", at_most={"count": 1000})
    assert not holds("mug", at_least={"count": 0})
    for bad in (
        {"at_least": {"size": 1}},
        {"at_least": {"count": None}},
        {"at_least": {"count": "many"}},
        {"equals": {"count": 1.5}},
        {"equals": 41},
        {"at_most": {"count": 5}, "absent": True},
        {"unchanged_since": -1},
    ):
        with pytest.raises(marble.UsageError):
            holds("pen", **bad)


def test_if_absent_writes_all_rows_or_none(stock: marble.Table) -> None:
    with pytest.raises(marble.ConditionError, match="pen") as caught:
        stock.write([MUG, PEN | {"count": 1}], if_absent=True)
    assert caught.value.row == PEN
    assert rows(stock) == [INK, PEN]
    assert stock.write(MUG, if_absent=True) > 0
    stock.delete("mug")
    stock.write(MUG | {"count": 2}, if_absent=True)
    assert stock.get("mug") == MUG | {"count": 2}


def test_unchanged_since_takes_the_index_of_a_read_or_a_write(db: marble.Database, stock: marble.Table) -> None:
    def require(since: int) -> None:
        transact(db, lambda t: t.require(stock, "pen", unchanged_since=since))

    written = stock.write(PEN)
    found, read = stock.get("pen", with_index=True)
    assert found == PEN
    scan = stock.scan(prefix="pen")
    scan.to_table()
    stock.write(MUG)
    for since in (written, read, scan.index):
        require(since)
    again = stock.write(PEN)  # The same values, and yet a change.
    for since in (written, read, scan.index):
        with pytest.raises(marble.ConditionError) as caught:
            require(since)
        assert caught.value.row == PEN
    stock.delete("pen")
    with pytest.raises(marble.ConditionError) as caught:
        require(again)
    assert caught.value.row is None


def test_compare_and_set_by_several_threads_loses_no_update(db: marble.Database, stock: marble.Table) -> None:
    def increment(_: int) -> None:
        while True:
            found = stock.get("pen")
            try:
                with db.transaction() as t:
                    t.require(stock, "pen", equals=found)
                    t.write(stock, found | {"count": found["count"] + 1})
            except marble.ConditionError:
                continue
            return

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(increment, range(20)))
    assert stock.get("pen") == PEN | {"count": 70}


def test_a_row_too_large_for_an_error_comes_in_part(db: marble.Database, stock: marble.Table) -> None:
    stock.write(PEN | {"note": '€\n"' * 5000})
    with pytest.raises(marble.ConditionError, match="note") as caught, db.transaction() as t:
        t.require(stock, "pen", equals={"note": "x" * 5000})
    assert caught.value.row == {"item": "pen", "count": 50}


def test_ten_threads_take_exactly_fifty_items(db: marble.Database, stock: marble.Table) -> None:
    def take_all(_: int) -> int:
        taken = 0
        while True:
            try:
                take(db, stock)
            except marble.ConditionError:
                return taken
            taken += 1

    with ThreadPoolExecutor(10) as pool:
        assert sum(pool.map(take_all, range(10))) == 50
    with pytest.raises(marble.ConditionError, match=r"pen.*count.*0.*1") as caught:
        take(db, stock)
    assert caught.value.row == stock.get("pen") == PEN | {"count": 0}


NUMBERS: dict[str, tuple[pa.DataType, Any, Any, Any]] = {
    "i8": (pa.int8(), 100, 27, 127),
    "u64": (pa.uint64(), 2**64 - 1, -(2**63), 2**63 - 1),
    "f32": (pa.float32(), 0.5, 0.25, 0.75),
    "f64": (pa.float64(), float("inf"), 1, float("inf")),
    "money": (pa.decimal128(38, 2), Decimal("9" * 36), Decimal("0.99"), Decimal("9" * 36 + ".99")),
}


def test_add_works_on_each_type_and_refuses_an_overflow(db: marble.Database, create: Create) -> None:
    types, first, addends, sums = (
        dict(zip(NUMBERS, each, strict=True)) for each in zip(*NUMBERS.values(), strict=True)
    )
    day = dt.date(2026, 1, 2)
    table = create(pa.schema({"k": pa.date32()} | types), ["k"])
    table.write({"k": day} | first)
    transact(db, lambda t: t.require(table, day, at_least=first), lambda t: t.add(table, day, addends))
    assert table.get(day) == {"k": day} | sums
    for column, more in (("i8", 1), ("u64", -(2**63)), ("money", 1)):
        with pytest.raises(marble.UsageError, match=column):
            transact(db, lambda t: t.add(table, day, {"f32": 1}), lambda t, by={column: more}: t.add(table, day, by))
    assert table.get(day) == {"k": day} | sums


def test_add_needs_a_number_and_a_row(db: marble.Database, create: Create, stock: marble.Table) -> None:
    for bad in ({"note": 1}, {"item": 1}, {"cuont": 1}, {"count": 1.5}, {"count": None}, {}, 5):
        with pytest.raises(marble.UsageError), db.transaction() as t:
            t.add(stock, "pen", bad)
    merged = create(STOCK, ["item"], "merged", merge={"count": "sum"})
    with pytest.raises(marble.UsageError), db.transaction() as t:
        t.add(merged, "pen", {"count": 1})
    with pytest.raises(marble.ConditionError, match="mug"):
        transact(db, lambda t: t.add(stock, "pen", {"count": 1}), lambda t: t.add(stock, "mug", {"count": 1}))
    with pytest.raises(marble.ConditionError, match="there is no row"):
        transact(db, lambda t: t.delete(stock, "pen"), lambda t: t.add(stock, "pen", {"count": 1}))
    transact(db, lambda t: t.add(stock, "ink", {"count": 1}))
    assert rows(stock) == [INK, PEN]


def test_add_sees_earlier_changes_and_the_feed_has_its_results(
    db: marble.Database, stock: marble.Table, kind: str
) -> None:
    since = position(stock)
    with db.transaction() as t:
        t.write(stock, MUG)
        t.add(stock, "pen", {"count": -3})
        t.write(stock, {"item": "pen", "count": 7, "note": "red"})
        t.add(stock, "pen", {"count": 2})
        t.delete(stock, "ink")
        t.add(stock, "pen", {"count": 2})
    assert stock.get("pen") == {"item": "pen", "count": 11, "note": "red"}
    with pytest.raises(marble.ConditionError):
        take(db, stock, 12)
    take(db, stock, 11)
    found = [(row["item"], row["count"], row["note"]) for row in follow(stock, since)[0]]
    expected = [
        ("mug", 1, None),
        ("pen", 47, "blue"),
        ("pen", 7, "red"),
        ("pen", 9, "red"),
        ("ink", None, None),
        ("pen", 11, "red"),
        ("pen", 0, "red"),
    ]
    if kind == "partitioned":  # Changes are ordered only within a partition.
        for changes in (found, expected):
            changes.sort(key=lambda change: stock.partition_of(change[0]))
    assert found == expected
