"""The route to a table with partitions: it splits what is written, and joins what is read.

Invariant: every row is written to, and looked for in, the partition that its key says (`marble.model.partitioning`).
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Callable, Generator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from typing import Any, Final, Literal

import pyarrow as pa
import pyarrow.compute as pc

from marble._core.router import Fanout, Pending, Procedure, Request, Sequencer
from marble._core.rows import bytes_of_buffers
from marble.errors import MovedError, UnavailableError
from marble.model.batches import Batches
from marble.model.key_ranges import KeyRanges
from marble.model.partition_tables import named_there
from marble.model.requests import ScanRequest, TableChange
from marble.model.schema import TableInfo
from marble.model.selection import take_rows
from marble.router.connections import AskedKeys, Row
from marble.router.indexes import GroupIndexes
from marble.router.key_routing import FIRST, index_of
from marble.router.partial_outcomes import all_found, combined
from marble.router.partition_reads import PartitionReads, refuse_index
from marble.router.partitions import Catalog, TablePartitions
from marble.router.pruning import pruned_by_hash
from marble.router.route import Batching, Route
from marble.router.snapshots import Cut
from marble.router.two_phase import GroupPart
from marble.runtime.deadlines import in_time
from marble.runtime.lazy_future import LazyFuture
from marble.types import EntryKind

DISJOINT_KEYS_MAX: Final = 1024
"""A write into ranges of keys with more rows runs alone, since comparing its keys would take longer than it gains."""


class PartitionedRoute(Route):
    """`moving`: orders the writes into a table with ranges, in all its schema versions."""

    def __init__(self, table: TableInfo, catalog: Catalog, moving: Sequencer) -> None:
        super().__init__(table, catalog, catalog.check_open)
        self.partitions = TablePartitions(table, catalog)
        self.reads = PartitionReads(self.partitions, catalog)
        self.there = named_there(table)
        """The table as its partitions know it."""
        self.timeout_s = catalog.timeout_s
        self.check_exists = self.partitions.check_exists
        self._catalog = catalog
        self._moving = moving
        self._batching = Batching(table, self.plain)
        self._order_key = "table", table.origin

    # -- changes -------------------------------------------------------------------------------------------------------

    def change_rows(self, kind: EntryKind, rows: pa.RecordBatch) -> Pending:
        change: Pending
        if kind is EntryKind.WRITE:
            self.partitions.divider.check_numbers(rows)
        merges = kind is EntryKind.WRITE and self.table.options.accumulates
        # A partition may refuse its part of a merge or an append, and a retry of the whole would count the other parts twice.
        if merges and (self.partitions.is_ranged or self.partitions.sole_number(rows) is None):
            return self.in_order(self._catalog.change([TableChange(kind, self.table, rows)]), rows)
        if self.partitions.is_ranged:
            sending = self._while_keys_move(rows, self.partitions.split, partial(self._request, kind))
            return self.in_order(Procedure(sending, bytes_of_buffers(rows)), rows)
        if len(parts := self.partitions.split(rows)) == 1:
            [number] = parts
            change = self._request(kind, number, rows, partial(self._marked, number))
        else:
            requests = [self._request(kind, number, part) for number, part in parts.items()]
            change = Fanout(requests, partial(combined, self.table, [*parts]))
        change.key = self._order_key
        return change

    def in_order(self, change: Pending, rows: pa.RecordBatch) -> Pending:
        if not self.partitions.is_ranged:
            return change
        # A partition refuses all rows of an entry if some have moved, and takes later ones. So only changes of
        # different keys may be in flight together.
        if rows.num_rows <= DISJOINT_KEYS_MAX:
            change.key = set(self.partitions.codec.encode(rows.select(list(self.table.key))).to_pylist())
        change = self._moving.through(change)
        change.key = self._order_key
        return change

    def divide(self, rows: pa.RecordBatch) -> Sequence[pa.RecordBatch]:
        return [*self.partitions.split(rows).values()]

    def delete_range(self, change: TableChange) -> Pending:
        """Each partition deletes its part of a range of keys by itself."""

        def request(number: int, piece: TableChange) -> Request:
            return GroupPart(self.partitions.group(number), self, [replace(piece, table=self.there)]).request()

        deletion: Pending
        if self.partitions.is_ranged:
            deletion = self._moving.through(Procedure(self._while_keys_move(change, self.pieces, request)))
        else:
            pieces = self.pieces(change)
            deletion = Fanout([request(*each) for each in pieces.items()], partial(combined, self.table, [*pieces]))
        deletion.key = self._order_key
        return deletion

    def pieces(self, change: TableChange) -> dict[int, TableChange]:
        """What each partition does of a range delete or a watermark."""
        if (ranges := self.partitions.ranges) is not None:
            return _of_ranges(change, ranges)
        if change.partition is not None:
            return {change.partition: change}
        return dict.fromkeys(pruned_by_hash(self.table, self.partitions.divider, change.lower, change.upper), change)

    def _request(
        self, kind: EntryKind, number: int, rows: pa.RecordBatch, mark: Callable[[int], int] | None = None
    ) -> Request:
        queue = self.partitions.group(number).changes
        return Request(queue, kind, self.there.id, rows, self, self._batching[kind], None, mark)

    def _marked(self, number: int, index: int) -> int:
        return GroupIndexes.of({self.table.group(number): index})

    def _while_keys_move[T](
        self, whole: T, split: Callable[[T], Mapping[int, T]], request: Callable[[int, T], Request]
    ) -> Generator[Pending, None, int]:
        """Has each partition do its part of `whole`. A part whose keys have moved is split again."""
        ended: list[tuple[int, Pending]] = []
        left, tries = [whole], 0
        while left:
            sent = [(number, part, request(number, part)) for each in left for number, part in split(each).items()]
            yield Fanout([each for _, _, each in sent])
            ended += [(number, each) for number, _, each in sent if not isinstance(each.error, MovedError)]
            moved = [(number, part, each.error) for number, part, each in sent if isinstance(each.error, MovedError)]
            left, tries = [part for _, part, _ in moved], tries + 1
            try:
                if moved:
                    yield from self._catalog.key_routing.await_move(self.table, moved[0][2], tries, self._catalog.tasks)
            except UnavailableError as error:
                (failed := Pending()).finish(None, error)
                ended, left = [*ended, *((number, failed) for number, _, _ in moved)], []
        return combined(self.table, [number for number, _ in ended], [each for _, each in ended])

    # -- reads ---------------------------------------------------------------------------------------------------------

    def get_row(self, key: tuple[object, ...], consistency: str) -> Row:
        part = self.partitions.found.get(self.partitions.number_of(key))
        return False if part is None else part.get_row(key, consistency)

    def is_prompt(self, consistency: str, key: tuple[object, ...] | None = None) -> bool:
        part = None if key is None else self.partitions.found.get(self.partitions.number_of(key))
        return part is not None and part.is_prompt(consistency)

    @in_time
    def get_many(self, keys: pa.RecordBatch, consistency: str, at_index: int | None) -> tuple[pa.RecordBatch, int]:
        refuse_index(self.table, at_index)

        def read() -> tuple[pa.RecordBatch, int]:
            wanted, restored = self._by_partition(keys)
            found = self.reads.look_up(wanted, consistency)
            indexes = {number: each.at for number, each in zip(wanted, found, strict=True)}
            return restored([each.rows for each in found]), self._index_of_look_ups(indexes)

        return self._catalog.key_routing.retried(self.table, read)

    def ask_each(self, keys: list[tuple[object, ...]], consistency: str) -> AskedKeys:
        positions = defaultdict(list)
        for at, key in enumerate(keys):
            positions[self.partitions.number_of(key)].append(at)
        asked: AskedKeys = []
        with self._catalog.together() if len(positions) > 1 else contextlib.nullcontext():
            for number, own in positions.items():
                part = self.partitions.found.get(number)
                some = part and part.ask_each([keys[at] for at in own], consistency)
                # Keys of two partitions never share an answer: one of them may be away.
                asked.append((own, some[0][1] if some else _unanswered()))
        return asked

    def ask_rows(self, keys: pa.RecordBatch, consistency: str) -> Future[Any] | None:
        (wanted, restored), cut = self._by_partition(keys), self._catalog.snapshots.begin()

        def join(found: Mapping[int, tuple[pa.RecordBatch, int]]) -> tuple[pa.RecordBatch, int] | Literal[False]:
            batches = [rows for rows, _ in found.values()]
            if not all(rows.schema.equals(batches[0].schema) for rows in batches[1:]):
                return False  # It is being altered.
            index = self._index_of_look_ups({number: at for number, (_, at) in found.items()})
            if consistency == "linearizable":
                cut.add(index.by_group)
            return restored(batches), index

        asked = {}
        with self._catalog.together() if len(wanted) > 1 else contextlib.nullcontext():
            for number, own in wanted.items():
                part = self.partitions.found.get(number)
                if part is None or (answer := part.ask_rows(own, consistency)) is None:
                    return None
                asked[number] = answer
        return all_found(asked, join)

    def _by_partition(
        self, keys: pa.RecordBatch
    ) -> tuple[dict[int, pa.RecordBatch], Callable[[Sequence[pa.RecordBatch]], pa.RecordBatch]]:
        """The `keys` of each partition that has any; and what brings their rows, a batch for each, into the order of `keys`."""
        order, places = self.partitions.divide(keys)
        if len(places) == 1:
            return {next(iter(places)): keys}, lambda found: found[0]
        sorted_keys = keys.take(order)
        wanted = {number: sorted_keys.slice(start, end - start) for number, (start, end) in places.items()}
        return wanted, lambda found: take_rows(pa.concat_batches(found), pc.sort_indices(order))

    def _index_of_look_ups(self, indexes: Mapping[int, int]) -> GroupIndexes:
        """`indexes`, which are by partition, as one."""
        number, index = next(iter(indexes.items()))
        # For a caller that keeps the index of one partition as a plain number.
        plain = index_of(number, index) if self.partitions.is_ranged else index
        return GroupIndexes.of({self.table.group(each): at for each, at in indexes.items()}, plain)

    @in_time
    def scan(self, request: ScanRequest) -> Batches:
        return self.reads.scan(request, None)

    @in_time
    def count_rows(self, consistency: str) -> int | None:
        routing = self._catalog.key_routing
        if not self.partitions.is_ranged:
            return self._count(range(self.partitions.count), consistency)
        # While a range splits, some rows are in two partitions. A replica that lags may still be in a split that has ended.
        with contextlib.suppress(MovedError):
            if consistency == "linearizable" and (ranges := routing.present(self.table)).split is None:
                count = self._count(ranges.owners, consistency)
                return count if routing.present(self.table) == ranges else None
        return None

    def _count(self, numbers: Sequence[int], consistency: str) -> int | None:
        def count(number: int) -> tuple[int | None, int]:
            part = self.partitions.part(number)
            return part.group.read(lambda tables: tables.count_rows(part.table, consistency), part.table, consistency)

        def count_all(cut: Cut) -> int | None:
            counts, indexes = zip(*self._catalog.tasks.each(count, numbers), strict=True)
            if consistency == "linearizable":
                cut.add(dict(zip(map(self.table.group, numbers), indexes, strict=True)))
            return None if None in counts else sum(counts)

        self._check_open()
        return self._catalog.snapshots.read(count_all, lambda: None)


def _of_ranges(change: TableChange, ranges: KeyRanges) -> dict[int, TableChange]:
    """If the range is empty, one partition deletes nothing, and gives a log index."""
    parts = [part for part in ranges.within(change.lower, change.upper) if change.partition in (None, part.partition)]
    found = {part.partition: replace(change, lower=part.lower, upper=part.upper) for part in parts}
    return found or {ranges.owners[0]: replace(change, lower=FIRST, upper=FIRST)}


def _unanswered() -> Future[Any]:
    future = LazyFuture()
    future.set_result(False)
    return future
