"""The reads of a transaction: stored rows with its own changes laid over them, recorded for validation.

Below its own changes lie those of the previous transaction, while that is still committing.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple, Protocol

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from marble._core.router import Pending
from marble._core.rows import KeyCodec, copied
from marble.database.overlay import Overlay, keys_of, needs_stored_rows
from marble.database.read_set import KeysRead, RangesRead, ReadSet
from marble.lsm.keyrange import KeyRange, clipped, coalesced
from marble.lsm.pushdown import push_down
from marble.model.batches import Batches, first_rows
from marble.model.refusals import table_dropped
from marble.model.requests import ScanRequest, TableChange
from marble.model.schema import TableInfo, found_rows
from marble.model.selection import filter_rows, take_rows
from marble.router.connections import Read
from marble.router.merging import merged
from marble.router.route import Route
from marble.router.router import Router
from marble.types import EntryKind

LISTED_RANGES_MAX: Final = 1024
"""A filter that lists more keys is validated by the one range around them."""


class Work(Protocol):
    """A `marble.database.workspace.Workspace`, as its reads use it."""

    router: Router
    reads: ReadSet
    commit: Pending | None
    before_look_up: Callable[[TableInfo, pa.RecordBatch], object] | None

    @property
    def previous(self) -> Work | None: ...
    @property
    def own_reads(self) -> OwnReads: ...
    @property
    def is_staged(self) -> bool: ...
    def join(self, table: TableInfo) -> None: ...
    def changes_of(self, table: TableInfo) -> Sequence[TableChange]: ...
    def await_previous(self) -> None: ...


class _Layer(NamedTuple):
    overlay: Overlay
    is_previous: bool


class _AlteredError(Exception):
    """The stored rows have other columns than the overlays."""


class OwnReads:
    """Thread-safe."""

    def __init__(self, work: Work) -> None:
        self._work = work
        self._router = work.router
        self._lock = threading.RLock()
        self._overlays: dict[Hashable, Overlay] = {}
        self._present: dict[Hashable, TableInfo] = {}
        """Tables that have been found altered."""

    # -- look-ups --------------------------------------------------------------------------------------------------------

    def get_many(
        self,
        table: TableInfo,
        keys: pa.RecordBatch,
        consistency: str = "linearizable",
        route: Route | None = None,
        *,
        validate: bool = True,
    ) -> tuple[pa.RecordBatch, int]:
        """As `Route.get_many`. The log index is 0 if no stored row was needed. `route`: to `table`, if the caller has one."""
        work = self._work
        if validate:
            work.join(table)
        if (first := work.before_look_up) is not None:
            work.before_look_up = None
            first(table, keys)
        keys = copied(keys) if validate else keys
        rows, index, reads = self._in_present_columns(
            table, lambda known: self._look_up(known, self._layers(known), consistency, keys, route)
        )
        if validate:
            work.reads.keys += reads
        return rows, index

    def _look_up(
        self,
        table: TableInfo,
        layers: Sequence[_Layer],
        consistency: str,
        keys: pa.RecordBatch,
        route: Route | None = None,
        *,
        checks: bool = False,
    ) -> tuple[pa.RecordBatch, int, list[KeysRead]]:
        if not layers:
            rows, index = (route or self._router.route(table)).get_many(keys, consistency, None)
            if checks and not rows.schema.equals(table.lookup_schema):
                raise _AlteredError
            return rows, index, [KeysRead(table, keys, found_rows(rows, table), index)]
        (overlay, is_previous), *below = layers
        covered = overlay.covers(keys)
        if not covered.true_count:
            return self._look_up(table, below, consistency, keys, route, checks=True)
        own = filter_rows(keys, covered)
        rows = overlay.view.get_many(own)
        reads = [KeysRead(table, own, found_rows(rows, table), None)] if is_previous else overlay.bases_of(own)
        if own.num_rows == keys.num_rows:
            return rows, 0, reads
        others, index, more = self._look_up(
            table, below, consistency, filter_rows(keys, pc.invert(covered)), route, checks=True
        )
        places = np.argsort(np.argsort(~covered.to_numpy(zero_copy_only=False), stable=True))
        return take_rows(pa.concat_batches([rows, others]), places), index, reads + more

    # -- scans -----------------------------------------------------------------------------------------------------------

    def scan(
        self, read: Read, table: TableInfo, request: ScanRequest, partition: int | None = None, *, validate: bool = True
    ) -> Batches:
        """What `read` gives for `request`, with the transaction's changes. `partition`: `read` gives only its rows."""
        if validate:
            self._work.join(table)
        return self._in_present_columns(table, partial(self._scan, partial(read, table), request, partition, validate))

    def _scan(
        self,
        read: Callable[[ScanRequest], Batches],
        request: ScanRequest,
        partition: int | None,
        validate: bool,
        table: TableInfo,
    ) -> Batches:
        layers = self._layers(table)
        if not layers and not validate:
            return read(request)
        asked = _with_keys(table, request, layers)
        partitions = None if table.partitioning is None else self._router.partitions(table)
        layout = None if partitions is None else partitions.ranges
        stored = read(asked)
        if not _has_columns(table, asked.columns, stored.schema):
            raise _AlteredError
        rows: Iterator[pa.RecordBatch] = iter(stored)
        if layers:
            own = [self._own_rows(layer.overlay, asked, partition, stored.schema) for layer in layers]
            streams = [_uncovered(table, each, layers[:depth]) for depth, each in enumerate([*own, rows])]
            rows = merged(streams, stored.schema, table.key_schema, reverse=request.reverse)
            rows = rows if request.limit is None else first_rows(rows, request.limit)
        if validate:
            over_previous = any(layer.is_previous for layer in layers)
            scanned = RangesRead(table, _ranges(table, request), stored.index or 0, over_previous)
            scanned.layouts = layout, None if partitions is None else partitions.ranges
            self._work.reads.ranges.append(scanned)
            self._work.reads.keys += [each for layer in layers for each in layer.overlay.bases_in(scanned.ranges)]
            rows = self._recorded(rows, scanned, layers, request)
        names = stored.schema.names if request.columns is None else [*request.columns]
        schema = pa.schema(map(stored.schema.field, names))
        return Batches(schema, (batch.select(names) for batch in rows), stored.index, stored.definition)

    def _own_rows(
        self, overlay: Overlay, request: ScanRequest, partition: int | None, schema: pa.Schema
    ) -> Iterator[pa.RecordBatch]:
        table, keys = overlay.table, KeyRange(request.lower or b"", request.upper)
        found = overlay.view.scan(
            schema.names,
            request.filter,
            keys=keys,
            reverse=request.reverse,
            ranges=request.ranges,
        )
        batches = (pa.RecordBatch.from_arrays(batch.columns, schema=schema) for batch in found)
        if partition is None:
            return batches
        return (filter_rows(each, self._in_partition(table, keys_of(table, each), partition)) for each in batches)

    def _recorded(
        self, batches: Iterator[pa.RecordBatch], scanned: RangesRead, layers: Sequence[_Layer], request: ScanRequest
    ) -> Iterator[pa.RecordBatch]:
        """`batches`, whose keys go into the read set as they are given out."""
        table, reads, count = scanned.table, self._work.reads.keys, 0
        for batch in batches:
            keys = copied(keys_of(table, batch))
            if (count := count + batch.num_rows) == request.limit and batch.num_rows and request.ordered:
                [last] = KeyCodec(table.key_schema).encode(keys.slice(batch.num_rows - 1)).to_pylist()
                seen = KeyRange(last) if request.reverse else KeyRange(b"", last + b"\0")
                scanned.ranges = [each & seen for each in scanned.ranges]
            for overlay, is_previous in layers:
                covered = overlay.covers(keys)
                if is_previous and covered.true_count:
                    reads.append(KeysRead(table, filter_rows(keys, covered), None, None))
                keys = filter_rows(keys, pc.invert(covered))
            if keys.num_rows:
                reads.append(KeysRead(table, keys, None, scanned.at))
            yield batch

    # -- overlays --------------------------------------------------------------------------------------------------------

    def _layers(self, table: TableInfo) -> list[_Layer]:
        """What lies over the stored rows of `table`, newest first."""
        work, previous = self._work, self._work.previous
        earlier = () if previous is None else previous.changes_of(table)
        if previous is not None and earlier:
            assert previous.commit is not None
            # The rows of stages have several log indexes.
            is_known = all(_has_known_effect(each) and each.table.id <= table.id for each in earlier)
            if previous.commit.done or not is_known or previous.is_staged:
                work.await_previous()
                earlier = ()
        below = [] if previous is None or not earlier else [_Layer(previous.own_reads._overlay(table, []), True)]
        return [_Layer(self._overlay(table, below), False), *below] if work.changes_of(table) else below

    def _overlay(self, table: TableInfo, below: Sequence[_Layer]) -> Overlay:
        def stored(keys: pa.RecordBatch) -> tuple[pa.RecordBatch, list[KeysRead]]:
            rows, _, reads = self._look_up(table, below, "linearizable", keys, checks=True)
            return rows, reads

        changes = self._work.changes_of(table)
        with self._lock:
            overlay = self._overlays.get(_name(table))
            if overlay is None or overlay.table.id != table.id:
                overlay = self._overlays[_name(table)] = Overlay(table, partial(self._in_partition, table))
            versions = {each.id for each in table.definitions}
            if any(change.table.id not in versions for change in changes[overlay.applied :]):
                raise _AlteredError
            overlay.apply(changes, stored)
        return overlay

    def _in_present_columns[T](self, table: TableInfo, read: Callable[[TableInfo], T]) -> T:
        """What `read` gives for `table`, or for its latest schema version if that has other columns."""
        known = self._present.get(_name(table), table)
        while True:
            try:
                return read(known)
            except _AlteredError:
                self._work.await_previous()
                present = self._router.history(table.name)
                if present is None or not present.is_same_table(table) or present is known:
                    raise table_dropped(table.name) from None
                known = self._present[_name(table)] = present

    def _in_partition(self, table: TableInfo, keys: pa.RecordBatch, number: int) -> pa.BooleanArray:
        order, places = self._router.partitions(table).divide(keys)
        inside = np.zeros(keys.num_rows, bool)
        inside[order.to_numpy()[slice(*places.get(number, (0, 0)))]] = True
        return pa.array(inside)


def _name(table: TableInfo) -> Hashable:
    return table.local, table.origin


def _has_known_effect(change: TableChange) -> bool:
    """While it is pending, a stored row may or may not include a merge, and an appended row has no key yet."""
    return not (needs_stored_rows(change) or change.table.options.append_only or change.kind is EntryKind.WATERMARK)


def _has_columns(table: TableInfo, names: Sequence[str] | None, schema: pa.Schema) -> bool:
    names = table.schema.names if names is None else names
    if schema.names != [*names] or not {*names} <= {*table.schema.names}:
        return False
    return all(pa.types.is_dictionary(each.type) or each.type == table.schema.field(each.name).type for each in schema)


def _with_keys(table: TableInfo, request: ScanRequest, layers: Sequence[_Layer]) -> ScanRequest:
    """The scan of stored rows that `request` needs."""
    columns = request.columns and tuple(dict.fromkeys([*request.columns, *table.key]))
    if not layers:
        dictionaries = tuple(name for name in request.dictionaries if name not in table.key)
        return replace(request, columns=columns, dictionaries=dictionaries)
    hidden = [layer.overlay.hidden_rows_max for layer in layers]
    limit, limit_each = (
        None if each is None or None in hidden else each + sum(filter(None, hidden))
        for each in (request.limit, request.limit_each)
    )
    return replace(
        request,
        columns=columns,
        dictionaries=(),
        limit=limit,
        limit_each=limit_each,
        ordered=True,
        ordered_if_few=False,
    )


def _uncovered(
    table: TableInfo, batches: Iterator[pa.RecordBatch], above: Sequence[_Layer]
) -> Iterator[pa.RecordBatch]:
    for batch in batches:
        for overlay, _ in above:
            batch = filter_rows(batch, pc.invert(overlay.covers(keys_of(table, batch))))
        yield batch


def _ranges(table: TableInfo, request: ScanRequest) -> list[KeyRange]:
    """Where a new row could change the result."""
    keys = KeyRange(request.lower or b"", request.upper)
    if request.filter is None:
        return coalesced(clipped(request.ranges, keys)) if request.ranges else [keys]
    pushed = push_down(table, request.filter)
    listed = pushed.listed
    ranges = listed.ranges() if listed is not None and len(listed.values) <= LISTED_RANGES_MAX else ()
    return [keys & pushed.keys & each for each in ranges or [KeyRange()]]
