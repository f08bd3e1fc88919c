"""A change that a call has gathered and not yet made, as its own later reads are to find it.

Rule 1: a row that the call has changed is read from here alone, and any other from the table.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from dataclasses import replace

import pyarrow as pa

from marble._core.filters import filter_batches
from marble._core.rows import KeyCodec
from marble.database.sql_columns import Read
from marble.model.batches import Batches, first_rows
from marble.model.requests import ScanRequest, TableChange
from marble.model.schema import TableInfo
from marble.model.selection import filter_rows, take_rows
from marble.model.table_options import stamped
from marble.types import EntryKind


class GatheredRows:
    """Rows that are to be written into `table`, or the keys of those that are to be deleted: `kind` says which.

    One thread adds. Between its calls any number may read.
    """

    def __init__(self, kind: EntryKind, table: TableInfo, batch: pa.RecordBatch) -> None:
        self.kind = kind
        self.table = table
        self.batch = batch
        self._codec = KeyCodec(table.key_schema)
        self._lock = threading.Lock()
        self._places: dict[bytes, int] = {}
        self._placed = 0

    def add(self, batch: pa.RecordBatch) -> None:
        self.batch = pa.concat_batches([self.batch, batch])

    def change(self) -> TableChange:
        return TableChange(self.kind, self.table, self.batch)

    def untouched(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        """Those of `rows`, which have the key's columns, that are not changed here."""
        changed = self._last_places()
        return filter_rows(rows, pa.array([key not in changed for key in self._keys(rows)], pa.bool_()))

    def look_up(self, keys: pa.RecordBatch, found: pa.RecordBatch) -> pa.RecordBatch:
        """A row for each of `keys`, for which the table has those that were `found`."""
        changed = self._last_places()
        hits = {at: changed[key] for at, key in enumerate(self._keys(keys)) if key in changed}
        # With other columns the table was altered, which the reader finds out.
        if not hits or found.schema.types != self.table.schema.types:
            return found
        behind: dict[int, int | None] = dict.fromkeys(hits)
        if self.kind is EntryKind.WRITE:
            # They get their stamps when they are written: without one they would look expired.
            own = stamped(take_rows(self.batch, [*hits.values()]), self.table.options, time.time_ns() // 1000)
            behind = {at: place for place, at in enumerate(hits, found.num_rows)}
            found = pa.concat_batches([found, pa.record_batch(own.columns, schema=found.schema)])
        return take_rows(found, pa.array([behind.get(at, at) for at in range(keys.num_rows)], pa.int64()))

    def scan(self, read: Read, request: ScanRequest) -> Batches:
        """The rows that `request` asks for, where `read` gives those of the table. Changed ones come last."""
        changed, schema = self._last_places(), self.table.schema
        names = list(schema.names if request.columns is None else request.columns)
        with_key = tuple(dict.fromkeys([*names, *self.table.key]))
        limit = None if request.limit is None else request.limit + len(changed)
        found = read(self.table, replace(request, columns=with_key, limit=limit, dictionaries=()))

        def batches() -> Iterator[pa.RecordBatch]:
            yield from (self.untouched(batch).select(names) for batch in found)
            if self.kind is EntryKind.WRITE:
                lower, upper = request.lower or b"", request.upper
                within = [at for key, at in changed.items() if lower <= key and (upper is None or key < upper)]
                own = Batches(schema, [take_rows(self.batch, pa.array(within, pa.int64()))])
                passing = own if request.filter is None else filter_batches(own, names, request.filter)
                yield from (batch.select(names) for batch in passing)

        shown = pa.schema([found.schema.field(name) for name in names])
        return Batches(shown, batches() if request.limit is None else first_rows(batches(), request.limit))

    def _last_places(self) -> dict[bytes, int]:
        """Where each key stands last in ``batch``. Found when somebody reads, which most calls never do."""
        with self._lock:
            new = self._keys(self.batch.slice(self._placed))
            self._places.update((key, at) for at, key in enumerate(new, self._placed))
            self._placed = self.batch.num_rows
            return self._places

    def _keys(self, rows: pa.RecordBatch) -> list[bytes]:
        return self._codec.encode(rows.select(self.table.key)).to_pylist() if rows.num_rows else []
