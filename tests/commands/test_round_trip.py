"""What `marble export` writes, `marble load` reads back alike: every type that a table may have, in each format."""

from __future__ import annotations

from decimal import Context, Decimal
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.types as pt
import pytest
from hypothesis import HealthCheck, given, seed, settings
from hypothesis import strategies as st

from marble.commands.files import write_file
from marble.commands.reading.reader import read_file
from marble.database.rows import conform_column
from marble.database.values import TICKS_PER_S, is_text

ZONES = (None, "UTC", "Europe/Amsterdam", "+05:30")

FLAT: list[pa.DataType] = [
    *(pa.int8(), pa.int64(), pa.uint8(), pa.uint64(), pa.float16(), pa.float32(), pa.float64(), pa.bool_()),
    *(pa.decimal128(38, 0), pa.decimal128(20, 18), pa.decimal256(60, 5)),
    *(pa.string(), pa.large_string(), pa.binary(), pa.large_binary(), pa.binary(3), pa.date32(), pa.date64()),
    *(pa.timestamp(unit, zone) for unit in TICKS_PER_S for zone in ZONES),
    *(pa.time32("s"), pa.time32("ms"), pa.time64("us"), pa.time64("ns")),
    *(pa.duration(unit) for unit in TICKS_PER_S),
]

WORDS = (
    "",
    " ",
    "NA",
    "nan",
    "null",
    "-",
    " -   ",
    "007",
    "1.5",
    "true",
    "=1+1",
    "'=1",
    "2024-01-02",
    "[1]",
    'a"b',
    'c:\\"',
    "\r\n",
    "+49301234567",
)
"""Texts that could be taken for something else."""


def times(type_: pa.DataType) -> st.SearchStrategy[int]:
    """Values of years with four digits, as they are stored."""
    if type_ == pa.date32():
        return st.integers(-719_162, 2_932_896)
    if type_ == pa.date64():
        return st.integers(-719_162, 2_932_896).map(lambda day: day * 86_400_000)
    per_s = TICKS_PER_S[type_.unit]
    if pt.is_time(type_):
        return st.integers(0, 86_400 * per_s - 1)
    # A day less at both ends, for the zones, and no more than 64 bits.
    return st.integers(
        max(-719_161 * 86_400 * per_s, -(2**63) + 10**15), min(2_932_895 * 86_400 * per_s, 2**63 - 10**15)
    )


def values(type_: pa.DataType) -> st.SearchStrategy[Any]:
    if pt.is_struct(type_):
        return st.fixed_dictionaries({field.name: st.none() | values(field.type) for field in type_})
    if pt.is_map(type_):
        return st.lists(st.tuples(values(type_.key_type), st.none() | values(type_.item_type)), max_size=2)
    if pt.is_nested(type_):
        return st.lists(st.none() | values(type_.value_type), min_size=2, max_size=2)
    if pt.is_integer(type_):
        signed = pt.is_signed_integer(type_)
        return st.integers(-(2 ** (type_.bit_width - 1)) if signed else 0, 2 ** (type_.bit_width - signed) - 1)
    if pt.is_floating(type_):
        return st.floats(width=type_.bit_width)
    if pt.is_decimal(type_):
        most = 10**type_.precision - 1
        return st.integers(-most, most).map(lambda digits: Decimal(digits).scaleb(-type_.scale, Context(80)))
    if is_text(type_):
        return st.text(st.characters(exclude_categories=["Cs"]), max_size=5) | st.sampled_from(WORDS)
    if pt.is_boolean(type_):
        return st.booleans()
    return times(type_) if pt.is_temporal(type_) else st.binary(min_size=3, max_size=3)


TYPES = st.recursive(
    st.sampled_from(FLAT),
    lambda inner: (
        inner.map(pa.list_)
        | inner.map(pa.large_list)
        | inner.map(lambda type_: pa.list_(type_, 2))
        | st.tuples(inner, inner).map(lambda pair: pa.struct([("a", pair[0]), ("b", pair[1])]))
        | inner.map(lambda type_: pa.map_(pa.string(), type_))
    ),
    max_leaves=3,
)


@st.composite
def tables(draw: st.DrawFn) -> pa.Table:
    """A key, and a column that may have no values."""
    type_ = draw(TYPES)
    column = draw(st.lists(st.none() | values(type_), min_size=1, max_size=6))
    return pa.table({"id": pa.array(range(len(column)), pa.int64()), "value": pa.array(column, type_)})


@pytest.mark.long(sample=1)
@pytest.mark.parametrize("ending", ["csv", "json", "parquet", "arrow"])
@seed(4)
@settings(max_examples=300, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(table=tables())
def test_every_value_comes_back(tmp_path: Path, ending: str, table: pa.Table) -> None:
    path = tmp_path / f"t.{ending}"
    write_file(path, table.schema, iter(table.to_batches()))
    rows = read_file(path, wanted=table.schema).to_table().combine_chunks().to_batches()[0]
    # Parquet has fewer types, and Table.write takes what fits.
    columns = [conform_column(column, field, "") for column, field in zip(rows.columns, table.schema, strict=True)]
    found = pa.table(columns, schema=table.schema)
    found.validate(full=True)
    # NaN is unequal to itself, and written alike.
    assert found.equals(table) or repr(found.to_pylist()) == repr(table.to_pylist())


@pytest.mark.parametrize("ending", ["csv", "json"])
def test_nanoseconds_come_back_where_the_clocks_were_off_by_seconds(tmp_path: Path, ending: str) -> None:
    moments = pa.array([1, 10**18 + 1], pa.timestamp("ns", "Africa/Monrovia"))
    table = pa.table({"alone": moments, "listed": pa.ListArray.from_arrays([0, 1, 2], moments)})
    write_file(tmp_path / f"t.{ending}", table.schema, iter(table.to_batches()))
    assert read_file(tmp_path / f"t.{ending}", wanted=table.schema).to_table().equals(table)
