"""Look-ups by other columns than the key: which keys the rows may have that a filter asks for.

An index has an entry for each row of a memtable or file: the index's columns, and then the row's key, sorted by these. Entries of a
memtable are in a memtable beside it, those of a file in a file beside it, which goes with it.

Invariant: whatever holds a row has its entry. So all rows that pass a filter are among those that the index names.
Rule 1: an entry says where to look, and nothing else: rows are looked up by their keys and judged by the filter. So a write need not know
what it replaces, and entries of rows that have changed do no harm until they go.
Rule 2: which indexes there are is part of the replicated state, and their entries are not: what is missing is made anew, and scans do
without it until then.
Rule 3: rows with a null or NaN in a column of the index have no entry, since no comparison holds for them.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from marble._core.lsm import Memtable, Reader, Snapshot
from marble._core.rows import Xxh3Name, columns_in, key_bounds
from marble.lsm.keyrange import KeyRange
from marble.lsm.pushdown import ranges_of
from marble.model.alteration import column_numbers
from marble.model.metadata import is_nullable_key
from marble.model.requests import EntryRanges
from marble.model.schema import TableInfo

ROWS_PER_KEY: Final = 64
"""Looking up one row costs about as much as scanning so many, or fewer: beyond that a scan is quicker."""

KEYS_MIN: Final = 1024
KEYS_MAX: Final = 1 << 20
"""Keys of one scan that are gathered, whatever the table's size: they are in memory."""

STALE_MIN: Final = 1 << 16
"""Entries of a memtable's index after which it is worth looking how many rows there are."""


@dataclass(frozen=True, slots=True)
class IndexShape:
    """What the entries of one index of a table look like.

    - ``columns``: names in the table of the index's columns, the first ``width``, and of the rest of the key.
    - ``info``: a table with these as its key, for who derives ranges from a filter.
    - ``schema``: the entries' own, with names that stay whatever columns are called.
    - ``id``: differs if entries would.
    """

    columns: tuple[str, ...]
    width: int
    info: TableInfo
    schema: pa.Schema
    id: str

    def entries(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        """Those of `rows`."""
        columns = [rows.column(name) for name in self.columns]
        batch = pa.RecordBatch.from_arrays(columns, schema=self.schema)
        for at in range(self.width):
            column = batch.column(at)
            if column.null_count or pt.is_floating(column.type):
                batch = batch.filter(pc.invert(column.is_null(nan_is_null=True)))
        return batch


def shapes_of(info: TableInfo) -> tuple[IndexShape, ...]:
    """Those of the indexes of a table."""
    return tuple(_shape(info, columns) for columns in info.indexes)


def _shape(info: TableInfo, index: tuple[str, ...]) -> IndexShape:
    columns = (*index, *(name for name in info.key if name not in index))
    numbers = dict(zip(info.schema.names, column_numbers(info), strict=True))
    fields = [
        field
        if is_nullable_key(field) and field.name not in index
        else pa.field(field.name, field.type, nullable=False)
        for field in map(info.schema.field, columns)
    ]
    schema = pa.schema([field.with_name(str(numbers[field.name])) for field in fields])
    name = Xxh3Name()
    name.update(repr((len(index), [(field.name, str(field.type)) for field in schema])).encode())
    return IndexShape(
        columns, len(index), TableInfo(info.id, info.name, pa.schema(fields), columns), schema, name.name()
    )


class MemoryIndex:
    """The entries for one memtable or file. The applier adds those of new rows to ``entries``.

    Attributes
    ----------
    shape
        Assigned when columns get other names.
    room
        After so many more rows, most entries may be obsolete, and it is rebuilt.
    """

    def __init__(self, shape: IndexShape) -> None:
        self.shape = shape
        self.entries = Memtable(shape.schema, shape.schema.names)
        self.room = STALE_MIN

    @staticmethod
    def of(shape: IndexShape, rows: Snapshot) -> MemoryIndex:
        """That of a memtable that has `rows` by now."""
        made = MemoryIndex(shape)
        for batch in rows.scan(columns=list(dict.fromkeys(shape.columns))):
            made.add(batch, rows.index)
            made.room += batch.num_rows
        return made

    def add(self, rows: pa.RecordBatch, index: int) -> None:
        """Add the entries of `rows`, which the log entry at `index` wrote."""
        entries = self.shape.entries(rows)
        if entries.num_rows:
            self.entries.upsert(entries, index)

    def snapshot(self) -> Snapshot:
        """The entries by now."""
        return self.entries.snapshot()


def entries_for(filter: pc.Expression, table: TableInfo, shapes: Sequence[IndexShape]) -> list[EntryRanges]:  # noqa: A002
    """Where the entries are of all rows of `table` that pass `filter`, by each index that it limits, the narrowest first.

    None at all if it limits the key at both ends, which is quicker.
    """
    named = columns_in(filter) if shapes else None
    if named is None or key_bounds(filter, table.key_schema) is not None:
        return []
    if table.key[0] in named and any(keys.lower and keys.upper for keys in ranges_of(table, filter)[0]):
        return []
    found = []
    for shape in shapes:
        if shape.columns[0] not in named:
            continue
        ranges, compared = ranges_of(shape.info, filter)
        # A row with a null has no entry, and may pass where nothing is said of that column.
        covered = all(
            name in compared or not table.schema.field(name).nullable for name in shape.columns[: shape.width]
        )
        if covered and ranges != [KeyRange()]:
            pairs = tuple((each.lower, each.upper) for each in ranges)
            found.append((min(map(_common, ranges)), EntryRanges(shape.id, pairs)))
    return [ranges for _, ranges in sorted(found, key=lambda each: -each[0])]


def _common(keys: KeyRange) -> int:
    """How many first bytes the ends of a range have in common."""
    upper = keys.upper or b""
    return next(
        (at for at, pair in enumerate(zip(keys.lower, upper, strict=False)) if pair[0] != pair[1]), len(keys.lower)
    )


def keys_in(
    entries: Reader, shape: IndexShape, asked: EntryRanges, table: TableInfo, rows: int, limit: int | None
) -> Snapshot | None:
    """The keys that `entries`, all of one index, have in these ranges, in order.

    None: there are so many that scanning the table, which has about so many `rows`, is quicker.
    """
    names = dict(zip(shape.columns, shape.schema.names, strict=True))
    found, columns = Memtable(table.key_schema, table.key), [names[name] for name in table.key]
    # A scan that ends with the first `limit` rows sees the fewer others, the more of them pass.
    enough = rows // ROWS_PER_KEY if limit is None else min(rows // ROWS_PER_KEY, math.isqrt(limit * rows))
    left = min(KEYS_MAX, max(KEYS_MIN, enough))
    for lower, upper in asked.ranges:
        if upper is not None and upper <= lower:
            continue
        for batch in entries.scan(KEYS_MIN, columns, lower, upper):
            left -= batch.num_rows
            if left < 0:
                return None
            found.upsert(pa.RecordBatch.from_arrays(batch.columns, schema=table.key_schema), 1)
    return found.snapshot()
