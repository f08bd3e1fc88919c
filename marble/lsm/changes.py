"""What entries of the log did to the rows of tables, as rows of `marble.model.changes.change_schema`.

A write to a table with merge operators gives what was written, not what came of it; of a column that counts, a 1 for each row. An addition
or an update is given as the write of the row that it left, and an expired row as its delete.
A subscriber that asks for before-images gets the row that came of each write, too.

Writes are given in the columns that the table had by then, also those that were written in former ones.

Rule 1: what is given out for a table, done in its order to an empty one, makes the table (`tests/node/test_changes.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from marble._core.lsm import Memtable
from marble._core.plain import checked_table
from marble._core.raft import entry_heads, followed_runs, payload_at
from marble._core.rows import KeyCodec
from marble.lsm import payload
from marble.lsm.kept_rows import EXPIRY, UPDATED, RowsInOrder, null_rows
from marble.lsm.merge import count_keys, merge
from marble.lsm.outcomes import KnownOutcomes
from marble.model.alteration import carried, column_numbers, default_of
from marble.model.changes import ALTER, DELETE, DELETE_RANGE, DROP, WRITE, change_schema
from marble.model.schema import TableInfo, found_rows
from marble.model.selection import filter_rows
from marble.model.table_options import stamped
from marble.types import EntryKind

_INDEX_TYPE: Final = pa.int64()

type KeptFor = Callable[[int, int], Sequence[pa.RecordBatch]]
"""Gives what `marble.lsm.replaced_store` has under an id for one log index. It raises if that is forgotten."""


class TableChanges:
    """Puts together what happened to one table, in its order. One thread.

    `before`: with the rows that were there before; then all that is added has them.
    """

    def __init__(self, info: TableInfo, *, before: bool = False) -> None:
        self.before = before
        self._codec = KeyCodec(info.key_schema)
        self._parts: list[pa.RecordBatch] = []
        self.become(info)
        self._operation = ""
        self._rows: list[pa.RecordBatch] = []
        self._indexes: list[pa.Array] = []
        self._replaced: list[pa.RecordBatch] = []
        self._appended = 0, 0
        """The log index of the last appended row, and how many that entry has appended."""

    def become(self, info: TableInfo) -> None:
        """What comes now is given in the columns of `info`. Everything before was taken."""
        self.info = info
        self.schema = change_schema(info, self.before)
        self._counts = [name for name, operator in info.options.merge if operator == "count"]
        options = info.options
        self.shows_expired = bool(options.ttl_us and (options.merge or self.before))
        """Whether an expired row needs a delete before a write of its key."""
        differs = self._counts or options.ttl_stamped or options.append_only or self.shows_expired
        differs = differs or (self.before and bool(options.merge))
        self.plain = None if differs else checked_table(info)
        """For kernels, if its rows are given as they stand in the log."""

    def alter(self, info: TableInfo, index: int) -> None:
        """Entry `index` made the table what `info` says."""
        before = set(column_numbers(self.info))
        self.become(info)
        row = [
            pa.nulls(1, field.type) if number in before else default_of(info, field)
            for number, field in zip(column_numbers(info), info.schema, strict=True)
        ]
        row += [
            pa.array([value], field.type)
            for value, field in zip(
                (*self._none_before, ALTER, index, b"", None), list(self.schema)[len(row) :], strict=True
            )
        ]
        self._parts.append(pa.RecordBatch.from_arrays(row, schema=self.schema))

    @property
    def _none_before(self) -> tuple[None, ...]:
        return (None,) if self.before else ()

    def add_rows(
        self, rows: pa.RecordBatch, indexes: int | pa.Array, replaced: RowsInOrder | None = None, operation: str = WRITE
    ) -> None:
        """`rows` were written, or these keys deleted, by one entry or each by its own. They `replaced` the next rows of these."""
        self._add(operation, rows, indexes, None if replaced is None else replaced.take(rows.num_rows))

    def add(self, operation: payload.Operation, index: int, time_us: int, replaced: RowsInOrder | None = None) -> None:
        """Entry `index` of `time_us` did `operation`. It `replaced` the next rows of these."""
        if operation.kind is EntryKind.WRITE:
            written = self.info.as_of(operation.table)
            rows = carried(payload.decode_rows(operation.payload, written), written, self.info)
            rows = stamped(rows, self.info.options, time_us)
            if self.info.options.append_only:
                rows = self._numbered(rows, index)
            if replaced is not None:
                self._add_written(rows, index, replaced)
                return
            for name in self._counts:
                at = rows.schema.get_field_index(name)
                ones = pa.repeat(pa.scalar(1, rows.schema.field(at).type), rows.num_rows)
                rows = rows.set_column(at, rows.schema.field(at), ones)
            self._add(WRITE, rows, index)
        elif operation.kind is EntryKind.DELETE:
            self.add_rows(payload.decode_keys(operation.payload, self.info), index, replaced, DELETE)
        elif replaced is not None:
            rows = replaced.take_until_missing(self.info)
            self._add(DELETE, self._keys(rows), index, rows)
        else:
            self.add_range(*payload.decode_range(operation.payload), index)

    def add_expired(self, operation: payload.Operation, index: int, known: KnownOutcomes, kept: KeptFor) -> None:
        """The deletes of the expired rows that entry `index` removed. `operation` is its first one on this table."""
        keys = known.expiry.get(self.info.origin, {}).get(index)
        if self.before:
            for rows in kept(self.info.origin | EXPIRY, index):
                self._add(DELETE, self._keys(rows), index, rows)
        elif operation.kind is EntryKind.EXPIRE:
            asked = payload.decode_keys(operation.payload, self.info)
            if keys is not None:
                spared = Memtable(self.info.key_schema, self.info.key)
                spared.upsert(keys, 1)
                asked = filter_rows(asked, pc.invert(spared.snapshot().get_many(asked)[1]))
            self._add(DELETE, asked, index)
        elif keys is not None:
            self._add(DELETE, keys, index)

    def add_left(self, rows: pa.RecordBatch, index: int, replaced: RowsInOrder | None) -> None:
        """An addition or an update left `rows`."""
        self.add_rows(pa.RecordBatch.from_arrays(rows.columns, schema=self.info.schema), index, replaced)

    def _numbered(self, rows: pa.RecordBatch, index: int) -> pa.RecordBatch:
        first = self._appended[1] if self._appended[0] == index else 0
        self._appended = index, first + len(rows)
        positions = np.full(len(rows), index, np.int64), np.arange(first, first + len(rows), dtype=np.int64)
        for name, values in zip(self.info.key[-2:], positions, strict=True):
            rows = rows.set_column(rows.schema.get_field_index(name), rows.schema.field(name), _indexes(values, rows))
        return rows

    def _add_written(self, rows: pa.RecordBatch, index: int, replaced: RowsInOrder) -> None:
        """`rows` were written as they are, or merged with those that they `replaced`."""
        if self.info.options.merge and rows.num_rows:
            there = replaced.take(count_keys(rows.select(list(self.info.key))))
            rows = merge(self.info, filter_rows(there, found_rows(there, self.info)), rows)
            self._add(WRITE, rows, index, there)
        else:
            self.add_rows(rows, index, replaced)

    def add_range(self, lower: bytes, upper: bytes | None, index: int, operation: str = DELETE_RANGE) -> None:
        """Entry `index` deleted the rows with ``lower <= key < upper``."""
        self._flush()
        values = [*(None for _ in self.info.schema), *self._none_before, operation, index, lower, upper]
        columns = [pa.array([value], field.type) for value, field in zip(values, self.schema, strict=True)]
        self._parts.append(pa.RecordBatch.from_arrays(columns, schema=self.schema))

    def take(self) -> pa.RecordBatch | None:
        """All that was added since the last call; None if there is nothing."""
        self._flush()
        parts, self._parts = self._parts, []
        if not parts:
            return None
        return parts[0] if len(parts) == 1 else pa.concat_batches(parts)

    def _add(
        self, operation: str, rows: pa.RecordBatch, indexes: int | pa.Array, replaced: pa.RecordBatch | None = None
    ) -> None:
        if not rows.num_rows:
            return
        if operation != self._operation:
            self._flush()
            self._operation = operation
        self._rows.append(rows)
        self._indexes.append(
            _indexes(np.full(rows.num_rows, indexes, np.int64), rows) if isinstance(indexes, int) else indexes
        )
        if self.before:
            self._replaced.append(null_rows(self.info.lookup_schema, rows.num_rows) if replaced is None else replaced)

    def _keys(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        return pa.RecordBatch.from_arrays([rows.column(name) for name in self.info.key], schema=self.info.key_schema)

    def _flush(self) -> None:
        if not self._rows:
            return
        rows = self._rows[0] if len(self._rows) == 1 else pa.concat_batches(self._rows)
        indexes = self._indexes[0] if len(self._indexes) == 1 else pa.concat_arrays(self._indexes)
        self._rows, self._indexes = [], []
        before = None
        if self.before:
            former = pa.concat_batches(self._replaced)
            self._replaced = []
            gone = pc.invert(found_rows(former, self.info))
            before = pa.StructArray.from_arrays(former.columns, fields=list(former.schema), mask=gone)
        self._parts.append(self._codec.change_rows(self.schema, rows, before, self._operation, indexes))


def _indexes(numbers: object, rows: pa.RecordBatch) -> pa.Array:
    """Those of `rows`, out of memory that has one of 64 bits for each. `pyarrow.array` would look for pandas first."""
    return pa.Array.from_buffers(_INDEX_TYPE, rows.num_rows, [None, pa.py_buffer(numbers)], 0)


def changes_in(
    entries: pa.RecordBatch,
    tables: Mapping[int, TableChanges],
    known: KnownOutcomes,
    kept: KeptFor,
    *,
    resumed: bool = False,
    replaced: Mapping[int, Sequence[pa.RecordBatch]] | None = None,
) -> dict[int, pa.RecordBatch]:
    """What `entries`, of which all is `known`, did to `tables`, by id; those to which nothing happened are left out.

    `resumed`: whoever reads them has read before, and may have rows of an earlier table of the same name.

    `replaced`: the rows that they replaced, by the first id of their table, if that is wanted.

    None of the entries alters one of the tables.
    """
    by_id = {info.id: changes for changes in tables.values() for info in changes.info.definitions}
    plain = {id_: changes.plain if changes.info.id == id_ else None for id_, changes in by_id.items()}
    runs = followed_runs(entries, plain, known.refused)
    heads = entry_heads(entries) if int in map(type, runs) else []
    sums = {each.info.origin: RowsInOrder(known.sums.get(each.info.origin, ())) for each in tables.values()}
    former = {origin: RowsInOrder(rows) for origin, rows in (replaced or {}).items()}
    for run in runs:
        if isinstance(run, tuple):
            kind, table, rows, indexes = run
            done = WRITE if kind == EntryKind.WRITE else DELETE
            by_id[table].add_rows(rows, _indexes(indexes, rows), former.get(by_id[table].info.origin), done)
            continue
        index, kind, _, _, time_us, table = heads[run]
        updated: dict[int, RowsInOrder] = {}
        begun: set[int] = set()
        for operation in _operations(kind, table, payload_at(entries, run), by_id):
            changes = by_id.get(operation.table)
            if changes is None or operation.kind is EntryKind.WATERMARK:
                continue
            origin = changes.info.origin
            if operation.kind is EntryKind.EXPIRE or (changes.shows_expired and origin not in begun):
                begun.add(origin)
                changes.add_expired(operation, index, known, kept)
            if operation.kind is EntryKind.ADD:
                changes.add_left(sums[origin].take(1), index, former.get(origin))
            elif operation.kind is EntryKind.UPDATE:
                if origin not in updated:
                    updated[origin] = RowsInOrder(kept(origin | UPDATED, index))
                count = payload.decode_update(operation, changes.info.as_of(operation.table))[0].num_rows
                changes.add_left(updated[origin].take(count), index, former.get(origin))
            elif operation.kind is not EntryKind.EXPIRE:
                changes.add(operation, index, known.times.get(index, time_us), former.get(origin))
        for id_, drop in known.dropped.items():
            if drop == index and id_ in by_id:
                by_id[id_].add_range(b"", None, index, DROP)
        if resumed and kind == EntryKind.DROP_TABLE:
            _forget_earlier(payload.decode_drop_table(payload_at(entries, run)), index, tables, known)
    found = {id_: changes.take() for id_, changes in tables.items()}
    return {id_: batch for id_, batch in found.items() if batch is not None}


def _forget_earlier(name: str, index: int, tables: Mapping[int, TableChanges], known: KnownOutcomes) -> None:
    """Entry `index` dropped a table called `name`: who followed that one follows another one of the same name now."""
    for changes in tables.values():
        itself = any(known.dropped.get(each.id, index + 1) <= index for each in changes.info.definitions)
        if changes.info.name == name and not itself:
            changes.add_range(b"", None, index)


def _operations(
    kind: int, table: int, data: pa.Buffer, tables: Mapping[int, TableChanges]
) -> Iterable[payload.Operation]:
    """What an entry that took effect did, as far as that can concern `tables`."""
    if kind in (*payload.OPERATION_KINDS, EntryKind.EXPIRE):
        return [payload.Operation(EntryKind(kind), table, data)] if table in tables else []
    return payload.operations_done(kind, data) if kind in payload.TOGETHER else []
