"""Some of the rows of a batch, a table or a column. Use these in the place of Arrow's own, for rows of users.

Arrow's `take` and `filter` give other rows' values, or what lies behind them, for a slice of *matrices*: lists of a fixed size in such
lists. Those are copied first, so that they begin at the start of their buffers.
"""

from __future__ import annotations

import pyarrow as pa
import pyarrow.types as pt


def take_rows[Rows: (pa.RecordBatch, pa.Table, pa.Array)](rows: Rows, places: object) -> Rows:
    """Those at `places`; a null gives a row of nulls."""
    return unsliced(rows).take(places)


def filter_rows[Rows: (pa.RecordBatch, pa.Table, pa.Array)](rows: Rows, wanted: pa.Array) -> Rows:
    """Those for which `wanted` is true. For an expression there is `marble._core.rows.RowFilter`."""
    return unsliced(rows).filter(wanted)


def without_nulls(column: pa.Array) -> pa.Array:
    """The values that are there."""
    return filter_rows(column, column.is_valid()) if column.null_count else column


def unsliced[Rows: (pa.RecordBatch, pa.Table, pa.Array)](rows: Rows) -> Rows:
    """The same values, for Arrow's functions that take rows."""
    if isinstance(rows, pa.Array):
        return pa.concat_arrays([rows]) if _has_matrix(rows.type) and _is_sliced(rows) else rows
    if not any(map(_has_matrix, rows.schema.types)):
        return rows
    if isinstance(rows, pa.Table):
        return pa.Table.from_batches(map(unsliced, rows.to_batches()), rows.schema)
    return pa.RecordBatch.from_arrays([unsliced(column) for column in rows.columns], schema=rows.schema)


def _is_sliced(column: pa.Array) -> bool:
    if column.offset or not column.type.num_fields:
        return bool(column.offset)
    if pt.is_struct(column.type):
        return any(_is_sliced(column.field(place)) for place in range(column.type.num_fields))
    return _is_sliced(column.values)


def _has_matrix(type_: pa.DataType) -> bool:
    if not type_.num_fields:
        return False
    if pt.is_fixed_size_list(type_) and pt.is_fixed_size_list(type_.value_type):
        return True
    return any(_has_matrix(type_.field(place).type) for place in range(type_.num_fields))
