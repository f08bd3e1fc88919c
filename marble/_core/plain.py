"""Describes tables to the kernels that validate and apply rows."""

from __future__ import annotations

import pyarrow as pa

from marble._core.rows import PlainTable
from marble.model.alteration import filled_rows_max
from marble.model.schema import TableInfo
from marble.model.table_options import MERGE_OPERATORS, fill, unit_ns


def plain_table(table: TableInfo) -> PlainTable | None:
    """As `checked_table`; None if applying its rows has more to do than to write them."""
    return checked_table(table) if is_free(table) and is_as_given(table) else None


def is_free(table: TableInfo) -> bool:
    """Whether its rows are in this group, no transaction over several groups holds any, and no alteration bounds their values."""
    return not table.held and table.partitioning is None and table.promised is None


def checked_table(table: TableInfo, present: TableInfo | None = None) -> PlainTable:
    """What kernels must know of `table`. `present`: the table's schema version now, which may be a later one."""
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
        rows_max=None if present is None else filled_rows_max(table, present),
        appends=table.options.append_only,
    )


def checked_keys(table: TableInfo) -> PlainTable:
    """As `checked_table`, for the keys of deletes."""
    return PlainTable(table.id, table.key_schema, range(len(table.key)), *_taken(table), deletes=True)


def is_as_given(table: TableInfo) -> bool:
    """Whether its rows are written as they are: neither merged, stamped nor numbered."""
    return not (table.options.accumulates or table.options.ttl_stamped)


def _expiry(table: TableInfo) -> tuple[int, int, int, bool, bool] | None:
    options = table.options
    if options.ttl_column is None:
        return None
    place = table.schema.get_field_index(options.ttl_column)
    return place, options.ttl_us, unit_ns(table.schema.field(place).type), options.ttl_stamped, options.ttl_watermark


def _lacking(table: TableInfo) -> pa.RecordBatch | None:
    if is_as_given(table):
        return None
    return fill(pa.record_batch({"": pa.nulls(1)}), table.schema, table.options).drop_columns([""])


def _taken(table: TableInfo) -> tuple[bytes, bytes | None] | tuple[()]:
    """The range of keys that are changed here, if these are not all."""
    return () if table.span is None else table.span.writable
