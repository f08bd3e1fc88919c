"""What Python gives is written as it is, at any depth, or refused: never cut to another value."""

from __future__ import annotations

import math
from collections.abc import Iterator
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import marble
from marble.errors import UsageError

NOON = datetime(2024, 1, 2, 12)
FINE = pd.Timestamp(1_000_100)

CHANGED = [
    (pa.int64(), 1.5),
    (pa.int64(), Decimal("1.5")),
    (pa.float32(), 1e300),
    (pa.float16(), 65520.0),
    (pa.float64(), np.uint64(2**64 - 5)),
    (pa.date32(), NOON),
    (pa.date32(), pd.NaT),
    (pa.date32(), 1.5),
    (pa.date32(), 20240102),
    (pa.date64(), np.int64(86_400_000)),
    (pa.timestamp("us", "UTC"), 1_700_000_000_000),
    (pa.timestamp("s"), 60.0),
    (pa.timestamp("s"), Decimal(60)),
    (pa.time64("us"), 5),
    (pa.duration("ms"), 30),
    (pa.list_(pa.timestamp("us")), np.array([1, 2])),
    (pa.time64("us"), time(12, tzinfo=UTC)),
    (pa.timestamp("s"), NOON.replace(microsecond=5)),
    (pa.timestamp("us"), FINE),
    (pa.timestamp("us", "UTC"), NOON),
    (pa.duration("us"), pd.Timedelta(1100)),
    (pa.duration("s"), timedelta(milliseconds=1)),
    (pa.list_(pa.string()), "abc"),
    (pa.list_(pa.int64()), np.array([1.0, 1.5])),
    (pa.list_(pa.float32()), np.array([math.inf, math.nan, -1e300])),
    (pa.list_(pa.timestamp("us")), np.array(["2020-01-01"], "M8[s]")),
    (pa.struct([("n", pa.int8())]), {b"n": 1.5}),
    (pa.map_(pa.string(), pa.int8()), {"n": 1.5}),
    (pa.struct([("city", pa.string())]), {"citty": "Oslo"}),
]
KEPT = [
    (pa.int64(), 2.0, 2),
    (pa.uint64(), 2**64 - 1, 2**64 - 1),
    (pa.float32(), -math.inf, -math.inf),
    (pa.float32(), 0.1, float(np.float32(0.1))),
    (pa.float16(), 65519.0, 65504.0),
    (pa.float64(), np.uint64(5), 5.0),
    (pa.date32(), datetime(2024, 1, 2), date(2024, 1, 2)),
    (pa.timestamp("ns"), FINE, FINE),
    (pa.timestamp("s"), pa.scalar(60, pa.timestamp("s")), datetime(1970, 1, 1, 0, 1)),
    (pa.list_(pa.int8()), np.array([1, 2]), [1, 2]),
    (pa.list_(pa.float32()), np.array([0.5, math.inf]), [0.5, math.inf]),
    (pa.list_(pa.float32()), np.ma.array([0.5], dtype="f4"), [0.5]),
    (pa.list_(pa.float16()), np.array([math.inf], "f2"), [math.inf]),
    (pa.list_(pa.timestamp("us")), np.array([NOON], "M8[us]"), [NOON]),
    (pa.struct([("a", pa.int8()), ("b", pa.int8())]), {"a": 1}, {"a": 1, "b": None}),
]
DEPTHS = {
    "alone": (lambda type_: type_, lambda value: value),
    "list": (pa.list_, lambda value: [None, value]),
    "struct": (lambda type_: pa.struct([("x", type_)]), lambda value: {"x": value}),
    "map": (lambda type_: pa.map_(pa.string(), pa.large_list(type_)), lambda value: [("x", [value])]),
}


@pytest.fixture(scope="module")
def db() -> Iterator[marble.Database]:
    with marble.open(":memory:") as opened:
        yield opened


def table_of(db: marble.Database, type_: pa.DataType, key: str = "k") -> marble.Table:
    return db.create_table(f"t{len(db.tables())}", pa.schema([("k", pa.int64()), ("v", type_)]), [key])


@pytest.mark.parametrize("depth", DEPTHS)
def test_a_value_that_would_become_another_is_refused_in_rows_conditions_and_defaults(
    db: marble.Database, depth: str
) -> None:
    of_type, of_value = DEPTHS[depth]
    for type_, value in CHANGED:
        table = table_of(db, of_type(type_))
        with pytest.raises(UsageError, match="column 'v' must be"):
            table.write([{"k": 0, "v": None}, {"k": 1, "v": of_value(value)}])
        with pytest.raises(UsageError, match="column 'v' must be"), db.transaction() as t:
            t.require(table, 1, equals={"v": of_value(value)})
        with pytest.raises(UsageError, match="default of column 'w' must be"):
            table.alter(add={"w": of_type(type_)}, default={"w": of_value(value)})
        assert table.count_rows() == 0


@pytest.mark.parametrize("depth", DEPTHS)
def test_a_value_that_stays_is_taken(db: marble.Database, depth: str) -> None:
    of_type, of_value = DEPTHS[depth]
    for type_, value, found in KEPT:
        table = table_of(db, of_type(type_))
        table.write([{"k": 0, "v": None}, {"k": 1, "v": of_value(value)}])
        assert table.get(1) == {"k": 1, "v": of_value(found)}


def test_objects_of_pandas_keep_their_nanoseconds(db: marble.Database) -> None:
    table = table_of(db, pa.timestamp("ns"), key="v")
    moments = pd.Series([pd.Timestamp(1_000_000 + 100 * at) for at in range(3)], dtype=object)
    table.write(pd.DataFrame({"k": range(3), "v": moments}))
    table.delete(moments[1:2])
    assert table.scan().to_table()["k"].to_pylist() == [0, 2]
    table.delete(pd.DataFrame({"v": moments[2:]}))
    assert table.scan().to_table()["k"].to_pylist() == [0]
    pairs = db.create_table("pairs", pa.schema([("k", pa.int64()), ("v", pa.date32())]), ["k", "v"])
    pairs.write(row := {"k": 1, "v": NOON.date()})
    assert pairs.get_many(pd.Series([row])).to_pylist() == [row]


@pytest.mark.parametrize(
    ("type_", "values"),
    [
        (pa.date32(), [date(2024, 1, 2), NOON]),
        (pa.timestamp("us"), [NOON, FINE]),
        (pa.timestamp("us"), [NOON, NOON.replace(tzinfo=UTC)]),
        (pa.list_(pa.timestamp("us")), [[NOON], [FINE]]),
    ],
)
def test_the_first_object_of_pandas_does_not_cut_the_others(
    db: marble.Database, type_: pa.DataType, values: list[Any]
) -> None:
    table = table_of(db, type_)
    with pytest.raises(UsageError, match="column 'v' must be"):
        table.write(pd.DataFrame({"k": range(2), "v": pd.Series(values, dtype=object)}))
    table.write(pd.DataFrame({"k": range(3), "v": pd.Series([values[0], pd.NaT, None], dtype=object)}))
    assert table.scan().to_table()["v"].to_pylist() == [values[0], None, None]


def test_an_interval_becomes_the_same_duration_or_none(db: marble.Database) -> None:
    fine, coarse = table_of(db, pa.duration("ns")), table_of(db, pa.duration("us"))

    def row(days: int, nanoseconds: int) -> pa.Table:
        return pa.table({"k": [1], "v": pa.array([(0, days, nanoseconds)], pa.month_day_nano_interval())})

    fine.write(row(1, 999))
    assert fine.scan().to_table()["v"][0].value == 86_400 * 10**9 + 999
    for wrong in (row(0, 999), row(2**31 - 1, 0)):
        with pytest.raises(UsageError, match="column 'v' must be"):
            coarse.write(wrong)


def test_a_stamp_that_would_be_over_at_once_is_refused(db: marble.Database) -> None:
    schema = pa.schema([("k", pa.int64()), ("day", pa.date32())])
    with pytest.raises(UsageError, match="make 'day' a timestamp"):
        db.create_table("stamped", schema, ["k"], ttl=3600, ttl_column="day", ttl_stamped=True)
    table = db.create_table("stamped", schema, ["k"], ttl=2 * 86_400, ttl_column="day", ttl_stamped=True)
    table.write({"k": 1})
    assert table.count_rows() == 1


@pytest.mark.parametrize("ids", [[1, 2], range(2), pa.array([1, 2])])
def test_who_gives_columns_in_a_dict_is_told_how(db: marble.Database, ids: object) -> None:
    table = db.create_table("columns", pa.schema([("id", pa.int64())]), ["id"], exist_ok=True)
    with pytest.raises(UsageError, match=r"a dict is one row.*pyarrow\.table"):
        table.write({"id": ids})
