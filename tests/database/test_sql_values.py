"""Nobody chooses the types of values in SQL. They fit a column that holds them exactly, and a refusal says what works."""

from __future__ import annotations

import contextlib
import datetime as dt
import re
import uuid
from collections.abc import Iterator
from decimal import Decimal

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import marble
from marble.database.sql import Statements
from marble.errors import UsageError
from marble.sql.engine import query, value_of
from marble.sql.processes import Limits, QueryProcesses, limited_query

ID = uuid.UUID(int=1)
NS = 1_700_000_000_123_456_789
DAY = dt.datetime(2026, 1, 1)
CHANGES = [
    "insert or replace into t values (1, {}, 0)",
    "update t set v = {} where id = 1",
    "update t set v = {} where n = 0",
    "insert into t (id) values (1) on conflict do update set v = {}",
]


@pytest.fixture
def db() -> Iterator[marble.Database]:
    with marble.connect(":memory:") as database:
        yield database


def table_of(db: marble.Database, type_: pa.DataType, value: object = None) -> marble.Table:
    table = db.create_table("t", pa.schema([("id", pa.int64()), ("v", type_), ("n", pa.int64())]), key=["id"])
    table.write({"id": 1, "v": value, "n": 0})
    return table


@pytest.mark.slow(sample=9)
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize(
    ("type_", "text", "parameters", "expected"),
    [
        (pa.list_(pa.float32(), 2), "?", [[0.5, 2.0]], [0.5, 2.0]),
        (pa.list_(pa.float16()), "[0.5, 2, null]", None, [0.5, 2.0, None]),
        (pa.list_(pa.date32()), "['2026-01-01']", None, [DAY.date()]),
        (pa.struct([("a", pa.float32())]), "?", [{"a": 1.5}], {"a": 1.5}),
        (pa.map_(pa.string(), pa.float32()), "map {'a': 0.25::double}", None, [("a", 0.25)]),
        (pa.float16(), "0.5", None, 0.5),
        (pa.time32("s"), "'10:30'", None, dt.time(10, 30)),
        (pa.binary(16), "?", [ID], ID.bytes),
        (pa.decimal256(50, 2), "1.25", None, Decimal("1.25")),
    ],
)
def test_values_fit_at_any_depth(
    db: marble.Database, change: str, type_: pa.DataType, text: str, parameters: list[object] | None, expected: object
) -> None:
    table = table_of(db, type_)
    db.sql(change.format(text), parameters)
    assert table.get(1)["v"] == expected


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize(
    ("type_", "text"),
    [
        (pa.list_(pa.float32()), "[0.1::double]"),
        (pa.list_(pa.int8()), "['300']"),
        (pa.float16(), "2049.0"),
        (pa.time32("s"), "'10:30:00.5'"),
        (pa.time32("s"), "'24:30'"),
        (pa.time32("s"), "'10:30+02'"),
        (pa.binary(16), "'no uuid'"),
        (pa.binary(16), "''"),
    ],
)
def test_what_would_be_another_value_is_refused(
    db: marble.Database, change: str, type_: pa.DataType, text: str
) -> None:
    table = table_of(db, type_)
    with pytest.raises(UsageError, match="column 'v'"):
        db.sql(change.format(text))
    assert table.get(1)["v"] is None


@pytest.mark.parametrize(
    ("type_", "text", "expected"),
    [
        (pa.timestamp("us"), "timestamptz '2026-01-01 01:00+01'", DAY),
        (pa.timestamp("ms", "UTC"), "date '2026-01-01'", DAY.replace(tzinfo=dt.UTC)),
        (pa.duration("s"), "'1 hour'", dt.timedelta(hours=1)),
        (pa.binary(), "'abc'", b"abc"),
        (pa.string(), "5", "5"),
        (pa.map_(pa.string(), pa.float16()), "{'a': 0.5}", [("a", 0.5)]),
        (pa.struct([("a b", pa.int64()), ("c", pa.string())]), "(1, 'x')", {"a b": 1, "c": "x"}),
    ],
)
def test_the_advice_of_a_refusal_works(db: marble.Database, type_: pa.DataType, text: str, expected: object) -> None:
    table = table_of(db, type_)
    with pytest.raises(UsageError) as refusal:
        db.sql(f"update t set v = {text}")
    [advice] = re.findall(r"CAST\(value AS .*", str(refusal.value))
    db.sql(f"update t set v = {advice.replace('value', text)}")
    assert table.get(1)["v"] == expected


@pytest.mark.parametrize(
    ("type_", "value"),
    [
        (pa.decimal256(20, 2), Decimal("1.25")),
        (pa.decimal256(76, 38), Decimal("1234567890123456789.0000000000000000001")),
        (pa.decimal128(5, -2), Decimal(1200)),
    ],
)
def test_decimals_that_duckdb_has_no_type_for(db: marble.Database, type_: pa.DataType, value: Decimal) -> None:
    table = table_of(db, type_, value)
    assert db.sql("select v from t where v > 0").to_pylist() == [{"v": value}]
    assert db.sql("update t set n = 1, v = v where v = ? returning v", [value]).to_pylist() == [{"v": value}]
    assert table.get(1) == {"id": 1, "v": value, "n": 1}


@pytest.mark.parametrize("value", [Decimal(10**30), Decimal("1e-30")])
def test_a_decimal_with_more_digits_than_sql_has_is_not_rounded(db: marble.Database, value: Decimal) -> None:
    table = table_of(db, pa.decimal256(76, 38), value)
    assert db.sql("select id, n from t where n = 0").to_pylist() == [{"id": 1, "n": 0}]
    for text in ("select v from t", "select id from t where v > 0", "update t set v = v where id = 1"):
        with pytest.raises(UsageError, match=r"\['v'\] does not fit the 38 digits"):
            db.sql(text)
    assert table.get(1)["v"] == value


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize(
    ("zone", "moment"),
    [
        (None, pd.Timestamp(NS)),
        ("UTC", pd.Timestamp(NS, tz="Europe/Oslo")),
        (None, np.datetime64(NS, "ns")),
        ("Asia/Tokyo", pa.scalar(NS, pa.timestamp("ns", "UTC"))),
    ],
)
def test_parameters_keep_their_nanoseconds(db: marble.Database, change: str, zone: str | None, moment: object) -> None:
    table = table_of(db, pa.timestamp("ns", zone))
    db.sql(change.format("$at"), {"at": moment})
    assert table.scan().to_table()["v"][0].value == NS
    assert db.sql("select id from t where v = ?", [moment]).to_pylist() == [{"id": 1}]


@pytest.mark.parametrize("ending", ["", "on conflict do nothing", "on conflict do update set n = 1", "returning id"])
def test_columns_that_are_not_named_get_their_default(db: marble.Database, ending: str) -> None:
    """A program that knows the former columns goes on."""
    table = table_of(db, pa.string())
    added = {"status": pa.string(), "count": pa.field("count", pa.int8(), nullable=False), "note": pa.string()}
    table.alter(add=added, default={"status": "new", "count": 7})
    db.sql(f"insert into t (id, v) values (2, 'x') {ending}")
    assert table.get(2) == {"id": 2, "v": "x", "n": None, "status": "new", "count": 7, "note": None}
    db.sql(f"insert into t (id, status) values (3, null) {ending}")
    assert table.get(3)["status"] is None


@pytest.mark.parametrize("scale", [2, 18])
def test_every_price_is_the_float_that_python_has_for_it(db: marble.Database, scale: int) -> None:
    table, cents = table_of(db, pa.float64()), range(10_000)
    prices = pa.array([Decimal(each).scaleb(-2) for each in cents], pa.decimal128(38, scale))
    table.write(pa.table({"id": cents, "v": prices, "n": cents}))
    assert table.scan().to_table()["v"].to_pylist() == [each / 100 for each in cents]
    db.sql("insert or replace into t values (1, 19.99, 0)")
    assert db.sql("select id from t where v = 19.99 order by id")["id"].to_pylist() == [1, 1999]


def test_a_price_that_is_a_float_fits_its_decimal(db: marble.Database) -> None:
    table = table_of(db, pa.decimal128(10, 2))
    table.write(pa.table({"id": [1], "v": [19.99], "n": [0]}))
    with pytest.raises(UsageError, match="would lose something"):
        table.write(pa.table({"id": [1], "v": [19.990000000000002], "n": [0]}))
    assert table.get(1)["v"] == Decimal("19.99")


@pytest.mark.parametrize(
    ("type_", "value"),
    [
        (pa.decimal128(38, 18), "4" + "0" * 20),
        (pa.decimal128(38, 0), "9" * 45),
        (pa.decimal64(18, 2), str(2**64 + 5)),
        (pa.int8(), "0xFF"),
        (pa.float64(), "1e400"),
        (pa.decimal256(76, 50), Decimal("1." + "1" * 45)),
        (pa.time64("ns"), pa.scalar(1999, pa.time64("ns"))),
        (pa.duration("ns"), pd.Timedelta(1999)),
        (pa.list_(pa.timestamp("ns")), [pd.Timestamp(1999)]),
        (pa.list_(pa.time64("ns")), pa.scalar([1999], pa.list_(pa.time64("ns")))),
    ],
)
def test_a_parameter_that_would_become_another_value_is_refused(
    db: marble.Database, type_: pa.DataType, value: object
) -> None:
    table = table_of(db, type_)
    with pytest.raises(UsageError, match=r"is more than|parameter"):
        db.sql("update t set v = ?", [value])
    assert table.get(1)["v"] is None


def test_zeros_behind_a_decimal_make_no_float_of_it(db: marble.Database) -> None:
    table = table_of(db, pa.decimal128(38, 18))
    db.sql("update t set v = ?", [Decimal("1.123456789012345678" + "0" * 25)])
    assert table.get(1)["v"] == Decimal("1.123456789012345678")


@pytest.mark.slow(sample=6)
@pytest.mark.parametrize("ending", ["", " on conflict do update set v = excluded.v"])
@pytest.mark.parametrize(
    ("type_", "cells", "parameters", "expected"),
    [
        (pa.decimal128(12, 2), ["5", "'19.99'", "null"], None, [5, Decimal("19.99"), None]),
        (pa.float64(), ["?", "?", "?"], [0.5, "0.25", np.int64(1)], [0.5, 0.25, 1]),
        (pa.float64(), ["$Half", "'0.25'", "(select 1)"], {"Half": Decimal("0.5")}, [0.5, 0.25, 1]),
        (pa.int64(), ["9007199254740993", "1e3", "-1"], None, [2**53 + 1, 1000, -1]),
        (pa.int64(), ["nullif(?, 0)", "nullif(?, 0)", "null"], [2**53 + 1, 1.0], [2**53 + 1, 1, None]),
        (pa.float64(), ["(5)", "('19.99')", "($$6$$)"], None, [5, 19.99, 6]),
        (pa.float64(), ["'19.99'", "5", "1.5"], None, [19.99, 5, 1.5]),
        (pa.float64(), ["?2", "?1", "?"], ["0.25", 1, 2], [1, 0.25, 2]),
        (
            pa.timestamp("us"),
            ["last_day(?)", "'2026-01-01 10:30'", "null"],
            [DAY.date()],
            [DAY.replace(day=31), DAY.replace(hour=10, minute=30), None],
        ),
        (
            pa.timestamp("us", "UTC"),
            ["to_timestamp(0)", "'epoch'", "timestamp '1970-01-01'"],
            None,
            [dt.datetime.fromtimestamp(0, dt.UTC)] * 3,
        ),
        (pa.list_(pa.int64()), ["[9007199254740993]", "[1e3]", "null"], None, [[2**53 + 1], [1000], None]),
        (
            pa.timestamp("us"),
            ["date '2026-01-01'", "'2026-01-01 10:30'", "?"],
            [DAY.date()],
            [DAY, DAY.replace(hour=10, minute=30), DAY],
        ),
    ],
)
def test_no_row_of_values_is_rounded_to_the_type_of_another(
    db: marble.Database, ending: str, type_: pa.DataType, cells: list[str], parameters: object, expected: list[object]
) -> None:
    table_of(db, type_)
    if not ending:
        db.table("t").delete([1])
    rows = ", ".join(f"({3 - at}, {cell})" for at, cell in enumerate(cells))
    assert db.sql(f"insert into t (id, V) values {rows}{ending} returning v", parameters).num_rows == 3
    assert db.table("t").get_many([3, 2, 1])["v"].to_pylist() == expected


@pytest.mark.parametrize(
    "rows",
    [
        "values (1, 5), (2, '19.99'),",
        "values (1, 5,), (2, '19.99',);",
        "((values (1, 5), (2, '19.99')))",
        "values (1, 5),\xa0(2, '19.99')",
    ],
)
def test_a_list_of_values_is_known_for_one_however_it_is_written(db: marble.Database, rows: str) -> None:
    table = table_of(db, pa.float64())
    db.sql(f"insert or replace into t (id, v,) {rows}")
    assert table.get_many([1, 2])["v"].to_pylist() == [5, 19.99]


def test_values_in_brackets_are_no_list_of_columns(db: marble.Database) -> None:
    table = table_of(db, pa.float64())
    db.sql("insert or replace into t (values (1, 5, null), (2, '19.99', null))")
    assert table.get_many([1, 2])["v"].to_pylist() == [5, 19.99]


@pytest.mark.parametrize("ending", ["", " on conflict do nothing"])
def test_a_value_without_a_parameter_is_refused(db: marble.Database, ending: str) -> None:
    table = table_of(db, pa.float64())
    with pytest.raises(UsageError, match="has 2 parameters, and 3 values are given"):
        db.sql(f"insert into t (id, v) values (2, ?), (3, ?){ending}", [5, "19.99", 7])
    with pytest.raises(UsageError, match="has 2 parameters, and 3 values are given"):
        db.sql("insert into t (id, v) values (2, $a), (3, $b)", {"a": 5, "b": "19.99", "c": 7})
    assert table.count_rows() == 1


def test_nanoseconds_are_not_rounded_to_the_type_of_another_row(db: marble.Database) -> None:
    table = table_of(db, pa.timestamp("ns"))
    db.sql(
        "insert or replace into t (id, v) values (1, timestamp '1970-01-01 00:00:01'), (2, '1970-01-01 00:00:00.123456789')"
    )
    assert table.get_many([1, 2])["v"].cast(pa.int64()).to_pylist() == [10**9, 123456789]


def test_the_first_of_such_rows_with_one_key_counts(db: marble.Database) -> None:
    table = table_of(db, pa.float64())
    db.sql("insert or replace into t values (2, 1, 0), (1, '2.5', 0), (1, 3, 0)")
    assert table.get(1)["v"] == 2.5


def test_one_of_many_parameters_is_found_without_going_through_all() -> None:
    class Many(list[int]):
        def __iter__(self) -> Iterator[int]:
            raise AssertionError("each cell of an insert asks for one")

    assert value_of(Many([7, 8, 9]), "2") == 8


@pytest.mark.parametrize(
    ("type_", "values"),
    [
        (pa.list_(pa.int64()), [[2**53 + 1], [1.0], [], None]),
        (pa.struct([("a", pa.decimal128(38, 18))]), [{"a": Decimal("12345678901234567.89")}, {"a": 2.5}, {"a": None}]),
        (pa.struct([("a", pa.int64()), ("b", pa.int64())]), [{"a": 2**53 + 1, "b": 1.0}, {"a": 1.0, "b": 2**53 + 1}]),
    ],
    ids=["list", "struct", "fields"],
)
def test_nested_values_of_one_row_round_none_of_another(
    db: marble.Database, type_: pa.DataType, values: list[object]
) -> None:
    table = table_of(db, type_)
    db.sql("insert or replace into t (id, v) values " + ", ".join(f"({key}, ?)" for key in range(len(values))), values)
    assert table.scan().to_table()["v"].to_pylist() == values


@pytest.mark.parametrize(
    ("type_", "value"), [(pa.timestamp("us"), DAY), (pa.date32(), DAY.date()), (pa.time64("us"), dt.time(3))], ids=str
)
def test_text_may_stand_beside_a_time(db: marble.Database, type_: pa.DataType, value: object) -> None:
    table = table_of(db, type_)
    db.sql(f"insert or replace into t (id, v) values (1, '{value}'), (2, ?), (3, ?)", [value, str(value)])
    assert table.scan().to_table()["v"].to_pylist() == [value] * 3


def test_no_integer_becomes_a_negative_one(db: marble.Database) -> None:
    table_of(db, pa.int64())
    with pytest.raises(UsageError, match="column 'v' is int64"):
        db.sql("update t set v = ?", [2**128 - 1])
    assert db.sql("select (?::uhugeint % 10)::int as n", [2**128 - 1]).to_pylist() == [{"n": 5}]


def test_a_dict_may_leave_out_what_another_has(db: marble.Database) -> None:
    table = table_of(db, pa.struct([("a", pa.int64()), ("b", pa.string())]))
    db.sql("insert or replace into t (id, v) values (1, ?), (2, ?)", [{"a": 1, "b": "x"}, {"a": 2}])
    assert table.get(2)["v"] == {"a": 2, "b": None}


def test_all_columns_are_those_of_the_table(db: marble.Database) -> None:
    table = table_of(db, pa.int64())
    table.write([{"id": 2, "v": None, "n": None}, {"id": 3, "v": 1, "n": 1}])
    for columns in ("* exclude (id)", "'^v|^n|row'"):
        with pytest.raises(UsageError, match=r'as in `columns\("t"\.\*\)`'):
            db.sql(f"delete from t where columns({columns}) is null")
    with pytest.raises(UsageError, match="give one for each"):
        db.sql("update t set v = columns(t.*)")
    assert db.sql("delete from t where columns(t.* exclude (id)) is null returning id").to_pylist() == [{"id": 2}]
    assert db.sql("delete from t where columns(lambda name: name = 'n') = 7 returning id").num_rows == 0
    assert db.sql("delete from t where columns('^[vn]$') = 1 returning id").to_pylist() == [{"id": 3}]


@pytest.mark.parametrize("limited", [False, True])
def test_an_internal_error_of_the_engine_ends_only_its_query(db: marble.Database, limited: bool) -> None:
    queries, ask = QueryProcesses(Limits(60, 1 << 28, 1 << 20)), limited_query if limited else query
    table_of(db, pa.timestamp("s")).write(pa.table({"id": [1], "v": pa.array([10**15], pa.timestamp("s")), "n": [0]}))
    db.create_table("other", pa.schema([("id", pa.int64())]), key=["id"])
    with contextlib.ExitStack() as stack:
        stack.callback(queries.stop)
        if limited:
            stack.enter_context(queries.serving())
        for _ in range(2):  # The second time with a connection that was kept.
            assert Statements(db._router, db._router.tables, ask).run("select id from other", None).num_rows == 0
            with pytest.raises(UsageError):
                Statements(db._router, db._router.tables, ask).run("select v::varchar from t", None)
        assert Statements(db._router, db._router.tables, ask).run("select id from t", None).num_rows == 1


def test_returning_says_that_it_takes_no_parameters(db: marble.Database) -> None:
    table = table_of(db, pa.int64())
    with pytest.raises(UsageError, match="takes no parameters"):
        db.sql("update t set n = ? returning n + ?", [1, 2])
    assert table.get(1)["n"] == 0
