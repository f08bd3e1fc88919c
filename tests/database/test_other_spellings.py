"""Values and keys in other types than their columns': each is itself, or refused."""

from __future__ import annotations

import datetime
import math
import uuid
from collections.abc import Iterator
from decimal import Decimal

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
import pytest

import marble


@pytest.fixture
def db() -> Iterator[marble.Database]:
    with marble.connect(":memory:") as opened:
        yield opened


def made(db: marble.Database, value: pa.DataType, key: pa.DataType | None = None, **options: object) -> marble.Table:
    return db.create_table("t", pa.schema([("k", key or pa.int64()), ("v", value)]), ["k"], **options)


@pytest.mark.parametrize("nested", [False, True])
def test_wider_floats_are_for_the_column_that_has_replaced_theirs(db: marble.Database, nested: bool) -> None:
    kind, value = (pa.list_, lambda each: [each]) if nested else (lambda type_: type_, lambda each: each)
    table = made(db, kind(pa.float64()))
    table.alter(add={"w": kind(pa.float32())})
    table.alter(drop=["v"])
    table.alter(rename={"w": "v"})
    table = db.table("t")
    table.write(pa.table({"k": [1, 2, 3], "v": [value(0.5), value(math.inf), value(math.nan)]}))
    assert repr(table.scan().to_table()["v"].to_pylist()) == repr([value(0.5), value(math.inf), value(math.nan)])
    for lost in (0.1, 1e300):
        with pytest.raises(marble.UsageError, match="would lose something"):
            table.write(pa.table({"k": [4], "v": [value(lost)]}))


@pytest.mark.parametrize("column", ["k", "v"])
def test_a_decimal_finds_the_same_floats_by_key_and_by_index(db: marble.Database, column: str) -> None:
    table = made(db, pa.float32(), pa.float32(), index=["v"])
    table.write([{"k": each / 100, "v": each / 100} for each in range(-300, 300)])
    whole, field = table.scan().to_table(), pc.field(column)
    for constant in map(Decimal, ("-1.500", "-2.85", "1.99")):
        for wanted in (field == constant, field > constant, field <= constant):
            assert table.scan(filter=wanted).to_table() == whole.filter(wanted)


def test_the_index_of_a_filtered_frame_is_no_column(db: marble.Database) -> None:
    table = made(db, pa.int64())
    table.write([{"k": each, "v": each} for each in range(10)])
    frame = table.scan().to_pandas()
    some = frame[frame.v.isin([1, 2, 4])]
    assert table.get_many(some[["k"]])["v"].to_pylist() == [1, 2, 4]
    assert table.get_many(some.set_index("v"))["v"].to_pylist() == [1, 2, 4]
    with db.transaction() as t:
        t.require(table, 1, equals=pd.DataFrame({"v": [1]}, index=["first"]))
        t.delete(table, some[["k"]])
    assert table.count_rows() == 7


@pytest.mark.parametrize("keys", [np.array([False, True]), bytearray(b"\0\1")], ids=["a mask", "bytes"])
def test_what_is_no_list_of_keys_deletes_nothing(db: marble.Database, keys: object) -> None:
    table = made(db, pa.int64())
    table.write([{"k": 0, "v": 0}, {"k": 1, "v": 1}])
    with pytest.raises(marble.UsageError):
        table.delete(keys)
    assert table.count_rows() == 2


def test_what_a_write_takes_is_a_key_and_a_condition_too(db: marble.Database) -> None:
    table, key, value = made(db, pa.string(), pa.binary()), bytearray(b"ab"), uuid.UUID(int=1)
    table.write({"k": key, "v": value})
    with db.transaction() as t:
        t.require(table, key, equals={"v": value})
        t.delete(table, key)
    assert table.count_rows() == 0


def test_a_uuid_is_a_default(db: marble.Database) -> None:
    table, value = made(db, pa.int64()), uuid.UUID(int=1)
    table.write({"k": 1, "v": 1})
    table.alter(add={"text": pa.string(), "bytes": pa.binary(16)}, default={"text": value, "bytes": value})
    assert table.get(1) == {"k": 1, "v": 1, "text": str(value), "bytes": value.bytes}


def test_categories_lose_no_time_of_day_behind_a_date(db: marble.Database) -> None:
    table, moment = made(db, pa.timestamp("us")), datetime.datetime(2024, 1, 2, 3, 4)
    with pytest.raises(marble.UsageError, match="'v' must be timestamp"):
        table.write(pd.DataFrame({"k": [1, 2], "v": pd.Categorical([datetime.date(2024, 1, 1), moment])}))
    table.write(pd.DataFrame({"k": [3, 4], "v": pd.Categorical([moment.date(), None])}))
    assert table.scan().to_table()["v"].to_pylist() == [datetime.datetime(2024, 1, 2), None]
