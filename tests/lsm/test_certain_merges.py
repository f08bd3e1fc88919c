"""A merge that is answered before it is applied is never refused, whatever is there."""

from __future__ import annotations

import contextlib
import math
from decimal import Decimal

import numpy as np
import pyarrow as pa
import pytest
from reference.applier.merge import first_places

from marble._core.plain import MERGED_AHEAD_ROWS_MAX, certain_rows_max
from marble.config.cluster import ENTRY_BYTES_MAX
from marble.errors import UsageError
from marble.lsm.merge import merge
from marble.model.schema import _KEYS, _LEAVES, TableInfo
from marble.model.table_options import MERGE_OPERATORS, TableOptions, check_options

WHOLE = [pa.int8(), pa.int64(), pa.uint8(), pa.uint64()]
TIMES = [pa.date32(), pa.timestamp("s"), pa.timestamp("ns", "Europe/Oslo"), pa.duration("us")]
DECIMALS = [(pa.decimal32, 9, 12), (pa.decimal64, 18, -3), (pa.decimal128, 38, 10), (pa.decimal256, 76, 0)]
EXTREMES = [
    pa.array([False, True]),
    pa.array([(-(2**31), -(2**31), -(2**63)), (2**31 - 1, 2**31 - 1, 2**63 - 1)], pa.month_day_nano_interval()),
    *(pa.array([np.iinfo(each.to_pandas_dtype()).min, np.iinfo(each.to_pandas_dtype()).max], each) for each in WHOLE),
    *(
        pa.array(np.array([np.finfo(each).min, math.nan, -math.inf, math.inf, -0.0, np.finfo(each).max], each))
        for each in (np.float16, np.float32, np.float64)
    ),
    *(
        pa.array([Decimal(sign + "9" * digits) for sign in "-+"], decimal(digits, 0)).view(decimal(digits, scale))
        for decimal, digits, scale in DECIMALS
    ),
    *(
        pa.array([-(2 ** (each.bit_width - 1)), 2 ** (each.bit_width - 1) - 1], f"int{each.bit_width}").view(each)
        for each in TIMES
    ),
    pa.array([-86_400_000 * 10**11, 86_400_000 * 10**11], pa.date64()),
    pa.array([0, 86_399], pa.time32("s")),
    pa.array([0, 86_400 * 10**9 - 1], pa.time64("ns")),
    *(pa.array(["", "\U0010ffff"], each) for each in (pa.string(), pa.large_string(), pa.binary(), pa.large_binary())),
    pa.array([b"\0\0", b"\xff\xff"], pa.binary(2)),
]


def table_of(type_: pa.DataType, operator: str | None) -> TableInfo:
    schema = pa.schema([("k", pa.int64()), ("v", type_), ("n", pa.int64())])
    operators = (("v", operator), ("n", "count")) if operator else (("n", "count"),)
    return TableInfo(1, "t", schema, ("k",), check_options("t", schema, ["k"], TableOptions(merge=operators)))


def is_refused(table: TableInfo, values: pa.Array) -> bool:
    """Whether some write of `values` is, into rows that have any of them."""
    values = pa.concat_arrays([values, pa.nulls(1, values.type)])
    most = MERGED_AHEAD_ROWS_MAX

    def rows(keys: list[int], place: int, step: int) -> pa.RecordBatch:
        taken = values.take([(place + step * at) % len(values) for at in range(len(keys))])
        return pa.record_batch([keys, taken, [2**62] * len(keys)], schema=table.schema)

    try:
        for keys in ([0], [0] * most, [*range(most)]):
            for place in range(len(values)):
                for shift, step in ((0, 0), (1, 0), (1, 1)):
                    merge(table, rows(sorted({*keys}), place, step), rows(keys, place + shift, step))
    except UsageError:
        return True
    return False


def test_every_kind_of_value_is_tried() -> None:
    assert all(any(accepts(each.type) for each in EXTREMES) for accepts in _LEAVES)


@pytest.mark.slow(sample=2)
@pytest.mark.parametrize("values", EXTREMES, ids=lambda each: str(each.type))
def test_just_those_merges_are_certain_that_no_values_make_fail(values: pa.Array) -> None:
    tables = {}
    for operator in (None, *(each for each in MERGE_OPERATORS if each != "count")):
        with contextlib.suppress(UsageError):  # It is not for this type.
            tables[operator] = table_of(values.type, operator)
    assert {None, "last"} <= tables.keys()
    for operator, table in tables.items():
        assert certain_rows_max(table) == (0 if is_refused(table, values) else MERGED_AHEAD_ROWS_MAX), operator


@pytest.mark.parametrize(
    "values",
    [each for each in EXTREMES if any(accepts(each.type) for accepts in _KEYS)],
    ids=lambda each: str(each.type),
)
def test_nor_does_any_key(values: pa.Array) -> None:
    keys = values.take([0, len(values) - 1] * (MERGED_AHEAD_ROWS_MAX // 2))
    written = pa.record_batch({"k": keys, "n": [0] * len(keys)})
    table = TableInfo(1, "t", written.schema, ("k",), TableOptions(merge=(("n", "count"),)))
    there = written.take(first_places(written.select(["k"])))
    assert merge(table, there, written)["n"].to_pylist() == [len(keys) // 2] * 2


@pytest.mark.parametrize("operator", [None, "last", "append"])
def test_no_merge_of_lists_is(operator: str | None) -> None:
    assert certain_rows_max(table_of(pa.list_(pa.bool_()), operator)) == 0


def test_the_largest_values_of_so_many_rows_fit_into_a_column() -> None:
    assert (MERGED_AHEAD_ROWS_MAX + 1) * ENTRY_BYTES_MAX < 2**31
