"""The rows of an update, which have the key columns and some of the others."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Mapping

import pyarrow as pa

from marble._core.rows import copied
from marble.database.arguments import rows_for
from marble.database.entries import gathered, parts
from marble.database.python_values import by_name
from marble.database.rows import column_hint, conform
from marble.errors import UsageError
from marble.model.additions import settable_field
from marble.model.schema import TableInfo, to_batches


def updated_rows(table: TableInfo, data: object, bytes_max: int) -> Iterator[pa.RecordBatch]:
    """The rows of `data` as an UPDATE has them, copied, in batches for an entry of `bytes_max`. Raises UsageError."""
    batches = (batch for each in _with_same_columns(table, data) for batch in to_batches(each) if batch.num_rows)
    for names, alike in itertools.groupby(batches, lambda batch: batch.schema.names):
        narrowed = _narrowed(table, names)
        pieces = (conform(copied(piece), narrowed) for batch in alike for piece in parts(batch, bytes_max))
        yield from gathered(pieces, bytes_max)


def _with_same_columns(table: TableInfo, data: object) -> Iterator[object]:
    """Arrow data. Each of a list of dicts sets only its own columns."""
    if not isinstance(data, Mapping | list | tuple):
        yield rows_for(table, data)
        return
    if isinstance(row := by_name(data), Mapping):
        yield rows_for(_narrowed(table, row), row)
        return
    for names, alike in itertools.groupby(map(by_name, data), _names_in):
        yield rows_for(table if names is None else _narrowed(table, names), [*alike])


def _names_in(row: object) -> Iterable[str] | None:
    return row.keys() if isinstance(row, Mapping) else None


def _narrowed(table: TableInfo, names: Iterable[str]) -> TableInfo:
    """A table with the key of `table`, and then these of its other columns."""
    fields = []
    for name in dict.fromkeys(names):
        if name not in table.schema.names:
            raise UsageError(f"table {table.name!r} has no column {name!r}{column_hint(str(name), table)}")
        if name not in table.key:
            fields.append(settable_field(table, name))
    if not fields:
        raise UsageError(
            f"table {table.name!r}: an update gives the key {list(table.key)} and at least one other column"
        )
    return TableInfo(table.id, table.name, pa.schema([*table.key_schema, *fields]), table.key)
