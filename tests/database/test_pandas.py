"""Tables and pandas DataFrames: what pandas chooses by itself must not stand in the way of writing them."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from datetime import date, datetime
from decimal import Decimal
from pathlib import Path
from types import ModuleType

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import marble
from marble.errors import UsageError

SCHEMA = pa.schema(
    [
        ("id", pa.int64()),
        ("city", pa.string()),
        ("n", pa.int32()),
        ("price", pa.float64()),
        ("at", pa.timestamp("ms")),
        ("day", pa.date32()),
    ]
)
FRAME = pd.DataFrame(
    {
        "id": [1, 2, 3],
        "city": ["Oslo", None, "Rome"],
        "n": [7, None, 9],
        "price": [1.5, float("nan"), 2.0],
        "at": [datetime(2024, 1, 1, 12, 30), None, datetime(2024, 1, 3)],
        "day": pd.to_datetime(["2024-05-01", "2024-05-02", "2024-05-03"]),
    }
)
ROWS = [
    {"id": 1, "city": "Oslo", "n": 7, "price": 1.5, "at": datetime(2024, 1, 1, 12, 30), "day": date(2024, 5, 1)},
    {"id": 2, "city": None, "n": None, "price": None, "at": None, "day": date(2024, 5, 2)},
    {"id": 3, "city": "Rome", "n": 9, "price": 2.0, "at": datetime(2024, 1, 3), "day": date(2024, 5, 3)},
]


@pytest.fixture
def orders(tmp_path: Path) -> Iterator[marble.Table]:
    with marble.open(tmp_path / "data") as db:
        yield db.create_table("orders", SCHEMA, key=["id"])


@pytest.mark.parametrize(
    "frame",
    [
        FRAME,
        FRAME.set_index("id"),
        FRAME[FRAME.id > 0].rename_axis("number"),
        FRAME.astype({"city": "category"}),
        FRAME.astype({"city": object}),
        FRAME.convert_dtypes(),
        FRAME.convert_dtypes(dtype_backend="pyarrow"),
    ],
)
def test_a_frame_is_written_as_the_table_has_its_columns(orders: marble.Table, frame: pd.DataFrame) -> None:
    orders.write(frame)
    assert orders.scan().to_table().to_pylist() == ROWS


def test_all_ways_to_write_take_frames(orders: marble.Table) -> None:
    orders.write(FRAME[:1], if_absent=True)
    orders.write_async(FRAME[1:2]).result(30)
    with marble.Database(orders._router).transaction() as transaction:
        transaction.write(orders, FRAME[2:])
    assert orders.scan().to_table().to_pylist() == ROWS


def test_a_frame_may_be_changed_as_soon_as_it_is_handed_over() -> None:
    frame = pd.DataFrame({"id": [0]})
    with marble.open(":memory:") as db:
        table, futures = db.create_table("t", pa.schema([("id", pa.int64())]), ["id"], partitions=2), []
        for key in range(200):
            frame.loc[0, "id"] = key
            futures.append(table.write_async(frame))
        assert all(future.result(30) for future in futures)
        with db.transaction() as t:
            for key in range(3):
                frame.loc[0, "id"] = 200 + key
                t.write(table, frame)
                frame.loc[0, "id"] = key
                t.delete(table, frame["id"])
        assert table.scan().to_table()["id"].to_pylist() == [*range(3, 203)]


def test_a_table_is_read_as_a_frame(orders: marble.Table) -> None:
    orders.write(FRAME)
    found = orders.scan(["id", "city", "price"]).to_pandas()
    pd.testing.assert_frame_equal(found, FRAME[["id", "city", "price"]])
    pd.testing.assert_frame_equal(pd.DataFrame.from_arrow(orders.scan(["id", "price"])), FRAME[["id", "price"]])


def test_a_column_of_keys(orders: marble.Table) -> None:
    orders.write(FRAME)
    for keys in (FRAME["id"][1:], pa.array([2, 3]), pa.chunked_array([[2], [3]])):
        assert orders.get_many(keys).to_pylist() == ROWS[1:]
    orders.delete(FRAME["id"][1:])
    assert orders.scan().to_table().to_pylist() == ROWS[:1]


@pytest.mark.parametrize(
    ("changed", "says"),
    [
        ({"n": [1.5, 2, 3]}, "column 'n' is int32, and double came"),
        ({"n": [1 << 40, 2, 3]}, "column 'n' is int32"),
        ({"city": ["a", 3, "b"]}, "column city"),
        ({"day": pd.to_datetime(["2024-05-01 10:00"] * 3)}, "column 'day' is date32"),
        ({"id": [1, None, 3]}, "'id' is in the key and is null"),
    ],
)
def test_what_would_lose_something_is_refused(orders: marble.Table, changed: dict[str, object], says: str) -> None:
    with pytest.raises(UsageError, match=says):
        orders.write(FRAME.assign(**changed))
    assert orders.count_rows() == 0


def test_rows_are_written_while_another_thread_imports_pandas(monkeypatch: pytest.MonkeyPatch) -> None:
    rows = pa.table({"id": [1, 2]})
    with marble.connect(":memory:") as db:
        table = db.create_table("t", rows.schema, ["id"])
        monkeypatch.setitem(sys.modules, "pandas", ModuleType("pandas"))
        with db.transaction() as t:
            t.write(table, rows)
        assert table.get_many(rows).num_rows == table.count_rows() == 2


@pytest.mark.parametrize(
    ("values", "type_", "kept"),
    [
        ([1, np.longdouble(2)], pa.int64(), [1, 2]),
        ([1, np.float16(1.5)], pa.float64(), [1, 1.5]),
        ([[1, np.float16(1.5)], None], pa.list_(pa.float64()), [[1, 1.5], None]),
        ([1.0, np.uint64(2**64 - 1)], pa.uint64(), [1, 2**64 - 1]),
        ([[np.int8(1), np.nan], [pd.NA]], pa.list_(pa.int64()), [[1, None], [None]]),
        ([[Decimal(1)], [Decimal("NaN")]], pa.list_(pa.decimal128(3)), [[1], [None]]),
        ([1.0, np.uint64(2**64 - 1)], pa.int64(), None),
        ([np.timedelta64(1, "s"), np.timedelta64(1, "10s")], pa.duration("s"), None),
        ([date(2024, 1, 1), np.timedelta64(2, "ps")], pa.date32(), None),
        ([pd.DateOffset(n=3, months=1), None], pa.month_day_nano_interval(), None),
    ],
)
def test_mixed_objects_are_kept_or_refused(values: list[object], type_: pa.DataType, kept: list[object] | None) -> None:
    frame = pd.DataFrame({"k": [1, 2], "v": pd.Series(values, dtype=object)})
    with marble.open(":memory:") as db:
        table = db.create_table("t", pa.schema({"k": pa.int64(), "v": type_}), ["k"])
        if kept is None:
            with pytest.raises(UsageError, match="column 'v'"):
                table.write(frame)
        else:
            table.write(frame)
            assert table.scan().to_table()["v"].to_pylist() == kept


def test_mixed_objects_name_no_other_key() -> None:
    with marble.open(":memory:") as db, pytest.raises(UsageError, match="column 'id'"):
        db.create_table("t", SCHEMA, ["id"]).get_many(pd.Series([2, np.float16(1.5)], dtype=object))
