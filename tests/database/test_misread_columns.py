"""Columns of Arrow keep their values where its own cast fails."""

from __future__ import annotations

import itertools
from decimal import Decimal

import pyarrow as pa
import pytest

from marble.database.rows import conform_column
from marble.errors import UsageError

LISTS = [pa.list_, pa.large_list, lambda items: pa.list_(items, 2)]


def conformed(column: pa.Array, type_: pa.DataType) -> list[object]:
    found = conform_column(column, pa.field("v", type_), "here")
    found.validate(full=True)
    assert found.type == type_
    return found.to_pylist()


@pytest.mark.parametrize(
    ("item", "wanted"),
    [
        (None, pa.int64()),
        ({"a": None, "b": 1}, pa.struct({"a": pa.string(), "b": pa.int32()})),
        ([None] * 3, pa.list_(pa.int64())),
    ],
)
def test_items_without_a_type_fit_any_list(item: object, wanted: pa.DataType) -> None:
    values = [[item] * 2] * 3 + [None]
    for given, stored in itertools.product([*LISTS, pa.list_view], LISTS):
        assert conformed(pa.array(values, given(pa.infer_type([item])))[1:], stored(wanted)) == values[1:]


@pytest.mark.parametrize("wide", [pa.decimal64(18, 10), pa.decimal128(38, 30), pa.decimal256(76, 50)])
def test_decimals_of_32_bits_meet_those_with_many_places(wide: pa.DataType) -> None:
    narrow, values = pa.decimal32(9, 2), [Decimal("0.5"), Decimal("-1234.25")]
    assert conformed(pa.array(values, narrow), wide) == conformed(pa.array(values, wide), narrow) == values
    for value in ("0.001", "10000000", "42949672.96"):
        with pytest.raises(UsageError, match="would lose something"):
            conformed(pa.array([Decimal(value)], wide), narrow)
