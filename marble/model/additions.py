"""What it means to add to numbers of a row.

Rule 1: as SQL does it: null stays null, and a result that its column cannot hold is an error.
Rule 2: the result is a function of the numbers alone, to the bit: there is one NaN, and decimals are exact.
"""

from __future__ import annotations

import math
from decimal import Context
from typing import Any, Final

import pyarrow as pa
import pyarrow.types as pt

from marble.errors import UsageError
from marble.model.decimals import decimal_of
from marble.model.schema import TableInfo

_EXACT: Final = Context(prec=100)


def addend_type(type_: pa.DataType) -> pa.DataType | None:
    """What is added to a column of `type_`: integers may be negative, whatever the column. None: nothing can be."""
    if pt.is_integer(type_):
        return pa.int64()
    return type_ if pt.is_float32(type_) or pt.is_float64(type_) or pt.is_decimal(type_) else None


def addend_field(table: TableInfo, name: str) -> pa.Field:
    """What is added to column `name` of `table`. Raises UsageError if nothing can be."""
    where = f"table {table.name!r}"
    if table.options.merge:
        raise UsageError(f"{where} has merge operators: write what is to be merged in place of adding to a column")
    if name in table.key or name in table.options.filled:
        what = "is in the key, which names the row" if name in table.key else "is filled by marble itself"
        raise UsageError(f"{where}: nothing can be added to column {name!r}, which {what}")
    type_ = addend_type(table.schema.field(name).type)
    if type_ is None:
        raise UsageError(
            f"{where}: column {name!r} is {table.schema.field(name).type}: add to integers, float32, float64 and decimals"
        )
    return pa.field(name, type_)


def added(rows: pa.RecordBatch, addends: pa.RecordBatch, schema: pa.Schema, where: str) -> pa.RecordBatch:
    """`rows`, which are of `schema`, with those of `addends` added to the columns of their names.

    Raises UsageError if a sum does not fit its column.
    """
    columns = dict(zip(rows.schema.names, rows.columns, strict=True))
    for name, addend in zip(addends.schema.names, addends.columns, strict=True):
        field = schema.field(name)
        pairs = zip(_values(columns[name]), _values(addend), strict=True)
        sums = [_sum(value, each, field, where) for value, each in pairs]
        columns[name] = sums[0] if len(sums) == 1 else pa.concat_arrays(sums)
    return pa.RecordBatch.from_arrays([columns[field.name] for field in schema], schema=schema)


def _values(column: pa.Array) -> list[Any]:
    return [decimal_of(each) if each.is_valid and pt.is_decimal(each.type) else each.as_py() for each in column]


def _sum(value: Any, addend: Any, field: pa.Field, where: str) -> pa.Array:
    type_ = field.type
    if value is None:
        return pa.nulls(1, type_)
    if pt.is_floating(type_):
        total = value + addend
        return pa.array([math.nan if math.isnan(total) else total], pa.float64()).cast(type_, safe=False)
    try:
        return pa.array([_EXACT.add(value, addend) if pt.is_decimal(type_) else value + addend], type_)
    except pa.ArrowInvalid, OverflowError:
        raise UsageError(
            f"{where}: column {field.name!r} is {value}, and {type_} does not hold what comes of adding {addend}"
        ) from None
