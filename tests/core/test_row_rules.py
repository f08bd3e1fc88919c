"""What kernels take is acknowledged before it is applied, so they find all that `check_rows` finds; and no more, or it would be slow."""

from __future__ import annotations

import random
from collections.abc import Callable
from math import inf, nan

import pyarrow as pa
import pytest
from nested_columns import some_column, some_field

from marble._core.plain import checked_keys, checked_table
from marble.errors import UsageError
from marble.lsm import payload
from marble.model.schema import TableInfo, check_rows, check_table


def passes(check: Callable[..., object], *arguments: object) -> bool:
    try:
        check(*arguments)
    except UsageError:
        return False
    return True


def is_applied(rows: pa.RecordBatch, table: TableInfo) -> bool:
    return passes(payload.decode_rows, payload.encode_rows(rows), table)


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("depth", [0, 1, 2, 3])
def test_both_find_the_same_nulls(depth: int) -> None:
    rng, verdicts = random.Random(depth), []
    for _ in range(600):
        field = some_field(rng, "value", depth)
        table = TableInfo(1, "t", *check_table("t", pa.schema([("id", pa.int64()), field]), ["id"]))
        count = rng.randint(1, 5)
        values = some_column(rng, field.type, count, rng.choice([0.03, 0.1, 0.4]))
        rows = pa.record_batch([pa.array(range(count), pa.int64()), values], schema=table.schema)
        rows.validate(full=True)
        verdicts.append(checked_table(table).rows_of(rows) is not None)
        assert verdicts[-1] == is_applied(rows, table) == passes(check_rows, rows, table), (field, values)
    assert 60 < sum(verdicts) < 540


@pytest.mark.parametrize("type_", [pa.float32(), pa.float64()], ids=str)
@pytest.mark.parametrize(("key", "fits"), [(1.5, True), (-0.0, True), (-inf, True), (nan, False), (None, False)])
def test_a_float_is_a_key_if_it_has_an_order(type_: pa.DataType, key: float | None, fits: bool) -> None:
    schema = pa.schema([pa.field("value", type_, nullable=False), ("at", type_), ("id", pa.int8())])
    table = TableInfo(1, "t", schema, ("id", "at"))
    plain = checked_table(table)
    rows = pa.record_batch([[nan] * 3, [nan, 1, key], [1] * 3], schema=schema).slice(1)
    assert is_applied(rows, table) == fits
    taken = [
        plain.rows_of(rows),
        plain.rows_of({"value": nan, "at": key, "id": 1}),
        plain.keys_of([(1, 1.0), (1, key)]),
        checked_keys(table).rows_of(rows.select(["id", "at"])),
    ]
    assert [each is not None for each in taken] == [fits] * 4
