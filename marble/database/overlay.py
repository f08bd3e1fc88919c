"""The rows of one table as a transaction's own changes leave them, for its reads.

The changes are executed by the applier, on a table in memory that has only their keys. So a read sees what the commit will do.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from marble._core.lsm import Memtable, Reader
from marble._core.rows import KeyCodec, batch_of_columns
from marble.database.read_set import KeysRead
from marble.lsm import payload
from marble.lsm.keyrange import KeyRange, disjoint
from marble.lsm.tree import Tree
from marble.lsm.view import TableView
from marble.lsm.working_state import WorkingState
from marble.model.joint_changes import JointStep, StepKind
from marble.model.requests import TableChange
from marble.model.schema import TableInfo, found_rows
from marble.model.selection import filter_rows, take_rows
from marble.types import EntryKind

type LookUp = Callable[[pa.RecordBatch], tuple[pa.RecordBatch, list[KeysRead]]]
"""Gives a row or nulls for each key, and what has to be validated if they are used."""

type InPartition = Callable[[pa.RecordBatch, int], pa.BooleanArray]
"""Says which of some keys belong to a partition."""

_COMMIT = JointStep(StepKind.MAKE)

_PLACE = pa.schema({"_marble_read": pa.int64(), "_marble_row": pa.int64()})

_PENDING_INDEX = 1 << 62
"""From here on it numbers appended rows, which are to come after all stored ones."""


def needs_stored_rows(change: TableChange) -> bool:
    """Whether what `change` leaves depends on the rows that it finds."""
    return change.kind in payload.COLUMN_KINDS or (change.kind is EntryKind.WRITE and bool(change.table.options.merge))


def keys_of(table: TableInfo, rows: pa.RecordBatch) -> pa.RecordBatch:
    """Of `rows`, which have the key columns under their names."""
    return batch_of_columns([rows.column(name) for name in table.key], table.key_schema)


class Overlay:
    """One thread at a time applies changes. Any may read meanwhile.

    Attributes
    ----------
    table
        The schema version in which it gives rows. It takes changes of this and of earlier ones.
    applied
        How many changes it has.
    """

    def __init__(self, table: TableInfo, in_partition: InPartition) -> None:
        self.table = table
        self.applied = 0
        options = replace(table.options, keep_before=False)
        bare = replace(table, options=options, partitioning=None, indexes=(), span=None, promised=None, held=())
        self._tree = Tree(bare, stored=False)
        self._working = WorkingState.of(self._tree, time.time_ns() // 1000)
        self._codec = KeyCodec(table.key_schema)
        self._in_partition = in_partition
        self._keys = Memtable(table.key_schema, table.key)
        """Those that have been written or deleted one by one."""
        self._deleted: dict[int | None, list[KeyRange]] = {}
        """The range deletes, by the partition that they are limited to."""
        self._bases: list[KeysRead] = []
        """The reads of rows that were merged into or added to. They are validated only if the result is read."""
        self._base_places = Memtable(pa.schema([*table.key_schema, *_PLACE]), table.key)
        """Where each of their keys is."""

    @property
    def view(self) -> TableView:
        """Its rows."""
        return self._tree.view(1, None)

    @property
    def hidden_rows_max(self) -> int | None:
        """How many stored rows it may hide; None: any number."""
        return None if self._deleted else self._keys.snapshot().row_count

    def apply(self, changes: Sequence[TableChange], stored: LookUp) -> None:
        """Execute those of `changes` that it does not have yet. Raises UsageError if the commit would."""
        new = changes[self.applied :]
        if needed := [self._keys_in(change) for change in new if needs_stored_rows(change)]:
            self._load(pa.concat_batches(needed), stored)
        for change in new:
            self._execute(change)
            self.applied += 1

    def covers(self, keys: pa.RecordBatch) -> pa.BooleanArray:
        """For which of `keys` it has the answer: a row, or that there is none."""
        covered = self._keys.snapshot().get_many(keys)[1]
        for partition, ranges in self._deleted.items():
            covered = pc.or_(covered, self._within(keys, ranges, partition))
        return covered

    def bases_of(self, keys: pa.RecordBatch) -> list[KeysRead]:
        """The reads on which its rows with these keys depend."""
        if not self._bases:
            return []
        places, found = self._base_places.snapshot().get_many(keys)
        return self._bases_at([filter_rows(places.select(_PLACE.names), found)])

    def bases_in(self, ranges: Sequence[KeyRange]) -> list[KeysRead]:
        """The same for all keys in `ranges`, which are disjoint and ascend."""
        if not self._bases:
            return []
        places = Reader([self._base_places.snapshot()])
        return self._bases_at(places.scan_ranges([each for each in ranges if not each.is_empty], columns=_PLACE.names))

    def _bases_at(self, places: Iterable[pa.RecordBatch]) -> list[KeysRead]:
        found = []
        for batch in places:
            numbers, rows = (column.to_numpy() for column in batch.columns)
            order = np.argsort(numbers, kind="stable")
            used, starts = np.unique(numbers[order], return_index=True)
            for number, at in zip(used, np.split(rows[order], starts)[1:], strict=True):
                read = self._bases[number]
                found.append(read._replace(keys=take_rows(read.keys, at), found=read.found and read.found.take(at)))
        return found

    def _load(self, keys: pa.RecordBatch, stored: LookUp) -> None:
        distinct = Memtable(self.table.key_schema, self.table.key)  # Aggregates have many rows for each key.
        distinct.upsert(keys, 1)
        keys = pa.concat_batches([*distinct.snapshot().scan()] or [keys])
        keys = filter_rows(keys, pc.invert(self.covers(keys)))
        if not keys.num_rows:
            return
        rows, reads = stored(keys)
        rows = filter_rows(rows, found_rows(rows, self.table))
        if rows.num_rows:
            self._tree.write(pa.RecordBatch.from_arrays(rows.columns, schema=self.table.schema), 1)
        self._keys.upsert(keys, 1)
        for read in reads:
            count = len(read.keys)
            places = [*read.keys.columns, pa.repeat(len(self._bases), count), pa.array(np.arange(count))]
            self._bases.append(read)
            self._base_places.upsert(batch_of_columns(places, self._base_places.schema), 1)

    def _execute(self, change: TableChange) -> None:
        if change.batch is None:
            deleted = KeyRange(change.lower or b"", change.upper)
            for keys in self.view.scan(self.table.key, keys=deleted):
                keys = keys_of(self.table, keys)
                if (doomed := filter_rows(keys, self._within(keys, [deleted], change.partition))).num_rows:
                    self._execute(TableChange(EntryKind.DELETE, self.table, doomed))
            self._deleted.setdefault(change.partition, []).append(deleted)
            return
        keys = self._keys_in(change)
        if change.kind is EntryKind.ADD and not self.view.has(keys).true_count:
            return  # Its condition will fail the commit.
        index = _PENDING_INDEX + self.applied if self.table.options.append_only else 1
        self._working.applier.execute_operations(
            payload.encode_together([change], (), _COMMIT)[1], index, self._working
        )
        if self.table.options.append_only and change.kind is EntryKind.WRITE:
            positions = pa.repeat(index, len(keys)), pa.array(np.arange(len(keys)))
            keys = batch_of_columns([*keys.columns[:-2], *positions], keys.schema)
        self._keys.upsert(keys, 1)

    def _keys_in(self, change: TableChange) -> pa.RecordBatch:
        assert change.batch is not None
        return batch_of_columns([change.batch.column(name) for name in change.table.key], self.table.key_schema)

    def _within(self, keys: pa.RecordBatch, ranges: Sequence[KeyRange], partition: int | None) -> pa.BooleanArray:
        # Between these starts, gaps and ranges alternate.
        starts = [b"", *(end for each in disjoint(ranges) for end in each if end is not None)]
        order, ends = self._codec.encode(keys).divide_at(starts)
        within = np.empty(keys.num_rows, bool)
        within[order.to_numpy()] = np.repeat(np.arange(len(ends)) % 2 == 1, np.diff(ends, prepend=0))
        found = pa.array(within)
        return found if partition is None else pc.and_(found, self._in_partition(keys, partition))
