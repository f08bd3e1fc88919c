"""Which columns a transaction can add to or set, and the type of an addend."""

from __future__ import annotations

import pyarrow as pa
import pyarrow.types as pt

from marble.errors import UsageError
from marble.model.schema import TableInfo


def addend_type(type_: pa.DataType) -> pa.DataType | None:
    """What is added to a column of `type_`: integers may be negative, whatever the column. None: nothing can be."""
    if pt.is_integer(type_):
        return pa.int64()
    return type_ if pt.is_float32(type_) or pt.is_float64(type_) or pt.is_decimal(type_) else None


def settable_field(table: TableInfo, name: str) -> pa.Field:
    """Column `name` of `table`. Raises UsageError if it cannot be changed in a stored row."""
    where = f"table {table.name!r}"
    if table.options.merge:
        raise UsageError(f"{where} has merge operators: write what is to be merged in place of changing a column")
    if table.options.append_only:
        raise UsageError(f"{where} is append-only, so its rows cannot be changed")
    if name in table.key or name in table.options.filled:
        what = "is in the key, which names the row" if name in table.key else "is filled by marble itself"
        raise UsageError(f"{where}: column {name!r} cannot be changed, since it {what}")
    return table.schema.field(name)


def addend_field(table: TableInfo, name: str) -> pa.Field:
    """What is added to column `name` of `table`. Raises UsageError if nothing can be."""
    where = f"table {table.name!r}"
    type_ = addend_type(settable_field(table, name).type)
    if type_ is None:
        raise UsageError(
            f"{where}: column {name!r} is {table.schema.field(name).type}: add to integers, float32, float64 and decimals"
        )
    return pa.field(name, type_)
