"""What the oracle needs to know of one condition or operation: its keys, its values in the current schema, and its sums."""

from __future__ import annotations

import math
from collections.abc import Callable
from decimal import Context
from typing import Any

import pyarrow as pa
import pyarrow.types as pt

from marble.errors import UsageError
from marble.lsm import payload
from marble.lsm.held_keys import encoded_keys, held
from marble.model.alteration import _as, column_numbers
from marble.model.conditions import READ_RANGES_SCHEMA, ConditionKind
from marble.model.decimals import decimal_of
from marble.model.joint_changes import Keys, holders
from marble.model.leases import LEASES
from marble.model.schema import TableInfo
from marble.types import EntryKind

_EXACT = Context(prec=100)


def parts_of(kind: int, data: pa.Buffer) -> list[payload.Condition | payload.Operation]:
    """The conditions and operations of an entry, in their order."""
    conditions, operations = payload.decode_together(kind, data)
    if not conditions:
        return [*operations]
    kinds = payload._decode(data, payload.CONDITIONAL_SCHEMA, "").column(0).to_pylist()
    count = len(conditions) + len(operations)
    return [(conditions if each in {*ConditionKind} else operations).pop(0) for each in kinds[-count:]]


def ranges_of(condition: payload.Condition, info: TableInfo) -> list[dict[str, Any]]:
    """The rows of a RANGES_UNCHANGED."""
    payload.check_condition(condition, info)
    return payload._decode(condition.payload, READ_RANGES_SCHEMA, "").to_pylist()


def check_free(part: payload.Condition | payload.Operation, info: TableInfo) -> None:
    """Raise UnavailableError if a transaction holds some of the rows of `info` that `part` is about."""
    if info.held and holders(info.held, info.origin, keys_of(part, info)):
        raise held(info.name)


def keys_of(part: payload.Condition | payload.Operation, info: TableInfo) -> Keys:
    """The keys that `part`, which is about the table `info`, looks at or changes."""
    if part.table == LEASES.id:
        names = payload.decode_condition(part, LEASES)[0].column(0).to_pylist()  # type: ignore[arg-type]
        return Keys(frozenset(name.encode() for name in names))
    written = info.as_of(part.table)
    if part.kind is ConditionKind.RANGES_UNCHANGED:
        return Keys(ranges=tuple((row["lower"], row["upper"]) for row in ranges_of(part, written)))
    if isinstance(part, payload.Condition):
        rows = payload.decode_condition(part, written)[0]
    elif part.kind is EntryKind.WRITE:
        rows = payload.decode_rows(part.payload, written).select(list(written.key))
    elif part.kind is EntryKind.ADD:
        rows = payload.decode_addition(part, written)[0]
    elif part.kind is EntryKind.UPDATE:
        rows = payload.decode_update(part, written)[0]
    elif part.kind is EntryKind.WATERMARK:
        payload.decode_watermark(part.payload, info)
        return Keys(ranges=((b"", None),))
    elif part.kind in (EntryKind.DELETE, EntryKind.EXPIRE):
        rows = payload.decode_keys(part.payload, written)
    else:
        return Keys(ranges=(payload.decode_range(part.payload),))
    return encoded_keys(rows, info)


def renamed(
    values: pa.RecordBatch,
    written: TableInfo,
    table: TableInfo,
    type_of: Callable[[pa.DataType], pa.DataType] = lambda type_: type_,
) -> pa.RecordBatch:
    """`values` of some columns of the definition `written` under their names in `table`, a later one, and of the types of then.

    `type_of`: which type the values for a column have, if not the column's own.

    Raises UsageError if a column has been dropped.
    """
    if written.id == table.id:
        return values
    places = dict(zip(column_numbers(table), table.schema, strict=True))
    numbers = dict(zip(written.schema.names, column_numbers(written), strict=True))
    gone = [name for name in values.schema.names if numbers[name] not in places]
    if gone:
        raise UsageError(f"table {table.name!r}: column {gone[0]!r} has been dropped: look the table up again")
    found = [places[numbers[name]] for name in values.schema.names]
    fields = [pa.field(field.name, type_of(field.type)) for field in found]
    columns = [_as(column, field.type) for column, field in zip(values.columns, fields, strict=True)]
    return pa.RecordBatch.from_arrays(columns, schema=pa.schema(fields))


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
