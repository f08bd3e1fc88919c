"""Batches of a few values: exactly those that pyarrow makes, or none."""

from __future__ import annotations

from array import array
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any
from zoneinfo import ZoneInfo

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from marble._core.rows import batch_of_columns, column_of
from marble.database import python_values
from marble.errors import UsageError

WHOLE = [pa.int8(), pa.int16(), pa.int32(), pa.int64(), pa.uint8(), pa.uint16(), pa.uint32(), pa.uint64()]
TEXTS = pa.list_(pa.field("item", pa.string(), nullable=False))
TYPES = [*WHOLE, pa.float64(), pa.bool_(), pa.string(), pa.large_string(), pa.binary(), pa.large_binary(), TEXTS]
OTHERS = [
    *(pa.float16(), pa.decimal256(5, 2), pa.date64(), pa.time64("us"), pa.duration("us")),
    *(pa.binary(2), pa.string_view(), pa.binary_view(), pa.null(), pa.month_day_nano_interval(), pa.uuid()),
    *(pa.struct([("a", pa.int64())]), pa.map_(pa.string(), pa.int64()), pa.large_list(pa.int64()), pa.list_(pa.int64(), 2)),
    *(pa.dictionary(pa.int8(), pa.string()), pa.run_end_encoded(pa.int32(), pa.int64()), pa.list_(pa.date64())),
]  # fmt: skip

EDGES = [
    0,
    1,
    -1,
    *(sign * (1 << bits) + by for bits in (7, 8, 15, 16, 31, 32, 63, 64) for sign in (1, -1) for by in (-1, 0)),
]
VALUES = st.one_of(
    st.none(),
    st.booleans(),
    st.sampled_from(EDGES),
    st.integers(),
    st.floats(),
    st.text(),
    st.binary(),
    st.lists(st.text(), max_size=3),
)


@given(st.sampled_from(TYPES + OTHERS), st.lists(VALUES, max_size=4))
def test_a_column_is_the_one_of_pyarrow(type_: pa.DataType, values: list[Any]) -> None:
    for given_ in (values, tuple(values)):
        column = column_of(given_, type_)
        if column is not None:
            column.validate(full=True)
            assert column.type == type_
            assert column.equals(pa.array(values, type_)) or any(each != each for each in values)


@pytest.mark.parametrize("type_", TYPES, ids=str)
def test_plain_values_are_taken(type_: pa.DataType) -> None:
    value: Any = 1 if type_ in WHOLE else {pa.float64(): 0.5, pa.bool_(): True, TEXTS: ("a", "b")}.get(type_, "x")
    value = b"x" if type_ in (pa.binary(), pa.large_binary()) else value
    column = column_of([value, None], type_)
    assert column is not None
    assert column.equals(pa.array([value, None], type_))


ZONES = st.sampled_from(
    [None, UTC, ZoneInfo("Europe/Oslo"), timezone(timedelta(hours=-9.5)), timezone(timedelta(microseconds=-1))]
)
MOMENTS = st.builds(
    lambda moment, step: moment.replace(microsecond=moment.microsecond // step * step),
    st.datetimes(timezones=ZONES) | st.datetimes(datetime(2026, 10, 25, 1), datetime(2026, 10, 25, 4), timezones=ZONES),
    st.sampled_from([1, 1000, 1_000_000]),
)
DECIMALS = st.decimals() | st.builds(
    lambda digits, places: Decimal(f"{digits}e{places}"),
    st.integers(-(10**6), 10**6) | st.integers(-(10**39), 10**39),
    st.integers(-7, 2),
)
OF_NUMPY = st.one_of(
    *(st.integers(np.iinfo(kind).min, np.iinfo(kind).max).map(kind) for kind in (np.int8, np.int64, np.uint64)),
    st.floats(allow_nan=False).map(np.float64),
    st.sampled_from([np.True_, np.timedelta64(1, "ns"), np.datetime64(1, "ns"), np.float32(1)]),
)
FURTHER = [
    *((type_, OF_NUMPY) for type_ in (pa.int8(), pa.int64(), pa.uint8(), pa.uint64(), pa.float32(), pa.float64())),
    *((pa.timestamp(unit, zone), MOMENTS) for unit in ("s", "ms", "us", "ns") for zone in (None, "Asia/Tokyo")),
    *((pa.decimal128(*digits), DECIMALS) for digits in ((5, 2), (2, 2), (38, 0), (38, 20), (38, 38), (3, 5), (5, -2))),
    *((type_, st.floats(allow_nan=False) | st.integers()) for type_ in (pa.float32(), pa.float64())),
    (pa.date32(), st.dates() | MOMENTS),
    (pa.list_(pa.date32()), st.lists(st.dates() | st.none(), max_size=3)),
]


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize(("type_", "values"), FURTHER, ids=[str(type_) for type_, _ in FURTHER])
@settings(max_examples=300)
@given(data=st.data())
def test_nothing_is_taken_that_is_else_refused_or_another_value(type_: pa.DataType, values: Any, data: Any) -> None:
    given_ = [data.draw(values), None]
    column = column_of(given_, type_)
    if column is not None:
        column.validate(full=True)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(python_values, "column_of", lambda *_: None)
            assert column.equals(python_values.array_of(given_, type_))


@pytest.mark.parametrize(
    ("value", "type_"),
    [
        (datetime(1969, 12, 31, 23, 59, 59, 5000), pa.timestamp("ms")),
        (datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Oslo")), pa.timestamp("ns", "UTC")),
        (datetime(2026, 1, 1, tzinfo=timezone(timedelta(hours=-3))), pa.timestamp("s", "UTC")),
        (date(2024, 2, 29), pa.date32()),
        (Decimal("-0.5"), pa.decimal128(10, 2)),
        (0.1, pa.float32()),
        (7, pa.float64()),
        (np.int64(-7), pa.int8()),
        (np.uint64(2**64 - 1), pa.uint64()),
        (np.float64(0.5), pa.float64()),
    ],
    ids=str,
)
def test_moments_days_and_prices_are_taken(value: object, type_: pa.DataType) -> None:
    assert column_of([value], type_) == pa.array([value], type_)


def test_what_only_lets_its_bytes_be_seen_is_not_taken_for_bytes() -> None:
    for value in (np.float64(1.5), np.arange(3), array("i", [1]), memoryview(b"ab"), bytearray(b"ab")):
        assert column_of([value], pa.binary()) is None


@pytest.mark.parametrize("type_", OTHERS, ids=str)
def test_the_rest_is_left_to_pyarrow(type_: pa.DataType) -> None:
    assert column_of([1], type_) is None
    assert column_of([None], type_) is None
    assert column_of([], type_) is None
    assert column_of(iter([1]), pa.int64()) is None  # type: ignore[arg-type]


def test_a_batch_has_the_columns_of_its_schema() -> None:
    schema = pa.schema([pa.field("id", pa.int64(), nullable=False), ("names", TEXTS)])
    batch = batch_of_columns([pa.array([1, 2]), [("a",), None]], schema)
    assert batch.schema.equals(schema)
    assert batch.to_pylist() == [{"id": 1, "names": ["a"]}, {"id": 2, "names": None}]


@pytest.mark.parametrize(
    ("columns", "text"),
    [
        ([[1]], "1 columns are not those of"),
        ([[1], [("a",), ("b",)]], "did not match batch"),
        ([[1.5], [("a",)]], "are no values of"),
        ([pa.array(["a"]), [("a",)]], "type"),
        ([[1], 5], "Could not unwrap"),
    ],
)
def test_what_is_no_batch_is_refused(columns: list[Any], text: str) -> None:
    with pytest.raises(UsageError, match=text):
        batch_of_columns(columns, pa.schema([("id", pa.int64()), ("names", TEXTS)]))
