"""Filters over batches of rows: what they read, and what they leave. Used where rows are scanned, here or from afar.

A filter is a `pyarrow.compute.Expression`; `marble.database.check_scan` says whether it fits a table.
"""

from __future__ import annotations

from collections.abc import Sequence
from weakref import WeakValueDictionary

import pyarrow as pa
import pyarrow.compute as pc

from marble._core.rows import RowFilter, columns_in
from marble.model.batches import Batches


class CompiledFilter:
    """Leaves `columns` of the rows of `schema` that pass `filter`. Any number of threads may apply it."""

    def __init__(self, filter: pc.Expression, schema: pa.Schema, columns: list[str]) -> None:  # noqa: A002
        self.apply = RowFilter(filter, schema, columns).apply
        self.shape = schema, columns
        self._filter = filter  # No other filter can get its id meanwhile.


_in_use: WeakValueDictionary[int, CompiledFilter] = WeakValueDictionary()


def compiled(filter: pc.Expression, schema: pa.Schema, columns: list[str]) -> CompiledFilter:  # noqa: A002
    """The partitions of a scan share it, since the hash table of a long ``isin`` takes some 60 bytes for each value."""
    found = _in_use.get(id(filter))
    if found is None or found.shape != (schema, columns):
        found = _in_use[id(filter)] = CompiledFilter(filter, schema, columns)
    return found


def filter_batches(
    source: Batches,
    columns: Sequence[str] | None,
    filter: pc.Expression,  # noqa: A002
) -> Batches:
    """The rows of `source` for which `filter` is true, batch by batch, in bounded memory.

    Parameters
    ----------
    source
        Has `columns` and whatever `filter` refers to (see `columns_read`).
    columns
        Names of the columns to give, in that order. All of the source, if None.
    filter
        Rows for which it is false or null are left out.
    """
    names = source.schema.names if columns is None else list(columns)
    passes = compiled(filter, source.schema, names)
    kept = (rows for rows in map(passes.apply, source) if rows.num_rows)
    return Batches(pa.schema([source.schema.field(name) for name in names]), kept)


def columns_read(schema: pa.Schema, wanted: Sequence[str], filter: pc.Expression) -> list[str]:  # noqa: A002
    """The columns that a scan must read: those `wanted`, and those that `filter` looks at, in the schema's order.

    A reference by position means another column as soon as one is left out: such a filter needs them all.
    """
    named = columns_in(filter)
    return [name for name in schema.names if named is None or name in named or name in wanted]
