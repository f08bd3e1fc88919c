"""Tables whose small writes need no look of Python's: what applying a valid write does is known before, and it cannot fail."""

from __future__ import annotations

from typing import Final

import pyarrow as pa
import pyarrow.types as pt

from marble._core.rows import PlainTable
from marble.model.alteration import filled_bytes, mapping
from marble.model.schema import TableInfo
from marble.model.table_options import MERGE_OPERATORS, fill, unit_ns
from marble.model.whole_numbers import is_float_of

CARRIED_BYTES_MAX: Final = 256 << 10
"""Of the defaults that a leader adds to a write in former columns. With more it goes into the log as it came."""

MERGED_AHEAD_ROWS_MAX: Final = 16
"""Of a merge that is answered before it is applied. So many values, each as large as an entry, fit into a column; and merging keeps up."""


def plain_table(table: TableInfo) -> PlainTable | None:
    """As `checked_table`; None if applying its rows has more to do than to write them."""
    return checked_table(table) if is_free(table) and is_as_given(table) else None


def is_free(table: TableInfo) -> bool:
    """Whether its rows are in this group, no transaction over several groups holds any, and no alteration bounds their values."""
    return not table.held and table.partitioning is None and table.promised is None


def free_table(table: TableInfo) -> PlainTable | None:
    """As `checked_table`, for writes that are to share an entry: of rows that are in their partition, and that nobody holds."""
    return None if table.options.merge or table.promised is not None else checked_table(table)


def checked_table(table: TableInfo) -> PlainTable:
    """What kernels must know of `table`.

    What fits is acknowledged before it is applied, up to `certain_rows_max`: so this knows every reason for which applying refuses rows.
    """
    return _described(table)


def given_as(table: TableInfo, written: TableInfo) -> PlainTable | None:
    """As `checked_table`, for a leader that is given rows of the definition `written`. None: not all of them might fit."""
    if written.id == table.id:
        return checked_table(table)
    places, defaults = mapping(written, table)
    pairs = zip(places, table.schema, strict=True)
    if any(place >= 0 and is_float_of(written.schema.field(place), field) for place, field in pairs):
        return None
    rows_max = CARRIED_BYTES_MAX // max(1, filled_bytes(written, table))
    return _described(table, (checked_table(written), places, defaults, rows_max))


def _described(table: TableInfo, former: tuple[PlainTable, list[int], pa.RecordBatch, int] | None = None) -> PlainTable:
    key = [table.schema.get_field_index(name) for name in table.key]
    numbers = {name: MERGE_OPERATORS.index(operator) + 1 for name, operator in table.options.merge}
    return PlainTable(
        table.id,
        table.schema,
        key,
        *_taken(table),
        expiry=_expiry(table),
        operators=[numbers.get(name, 0) for name in table.schema.names] if numbers else (),
        lacking=_lacking(table),
        former=former,
        certain_rows_max=certain_rows_max(table),
    )


def plain_keys(table: TableInfo) -> PlainTable | None:
    """As `plain_table`, for deletes from `table`."""
    if not is_free(table):
        return None
    return PlainTable(table.id, table.key_schema, range(len(table.key)), *_taken(table), deletes=True)


def is_as_given(table: TableInfo) -> bool:
    """Whether its rows are written as they are: neither merged nor stamped."""
    return not (table.options.merge or table.options.ttl_stamped)


def certain_rows_max(table: TableInfo) -> int | None:
    """How many rows a write may have that `marble.lsm.merge` cannot refuse, whatever is there. None: any number."""
    operators = dict(table.options.merge)
    if not operators:
        return None
    merged = (field for field in table.schema if field.name not in table.key)
    return 0 if any(_may_overflow(each.type, operators.get(each.name)) for each in merged) else MERGED_AHEAD_ROWS_MAX


def _may_overflow(type_: pa.DataType, operator: str | None) -> bool:
    """A float becomes infinite instead, and no count gets as far as 2^63. Items of lists may take no bytes, so they have no bound."""
    return pt.is_nested(type_) or (operator == "sum" and not pt.is_floating(type_))


def _expiry(table: TableInfo) -> tuple[int, int, int, bool] | None:
    options = table.options
    if options.ttl_column is None:
        return None
    place = table.schema.get_field_index(options.ttl_column)
    return place, options.ttl_us, unit_ns(table.schema.field(place).type), options.ttl_stamped


def _lacking(table: TableInfo) -> pa.RecordBatch | None:
    if is_as_given(table):
        return None
    name = table.key[0]
    return fill(pa.record_batch({name: pa.nulls(1)}), table.schema, table.options).drop_columns([name])


def _taken(table: TableInfo) -> tuple[bytes, bytes | None] | tuple[()]:
    """The range of keys that are changed here, if these are not all."""
    return () if table.span is None else table.span.writable
