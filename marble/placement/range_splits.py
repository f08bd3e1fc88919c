"""Ranges of keys that have grown give a part of their keys to another partition: the steps of `marble.model.key_ranges`.

Whoever leads both partitions takes them, and begins anew where another one did before. The catalog lets the target be where the source is,
so that somebody comes to lead both.

Rule 1: each step follows from what the groups say now. Of what was sent before only the rows are remembered, and they may be sent
again.
Rule 2: rows are read on the engine's thread, little by little, and no more are under way than a peer takes in a moment. If a file is
damaged, it is read again later: whoever found that has it repaired.

The engine thread owns it.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Generator, Iterator, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from typing import Any, Final, Protocol

import pyarrow as pa

from marble._core.raft import Proposal
from marble._core.rows import KeyCodec
from marble.errors import CorruptionError
from marble.lsm import payload
from marble.lsm.keyrange import KeyRange
from marble.lsm.machine import TableMachine, caches_of
from marble.lsm.view import TableView
from marble.model.key_ranges import KeyRanges, KeySpan, Split
from marble.model.partitioning import group_of
from marble.model.schema import TableInfo
from marble.model.selection import take_rows
from marble.types import EntryKind

FILL_BYTES: Final = 1024 * 1024
"""About how many bytes of rows go in one entry."""

FILLS_MAX: Final = 16
"""Such entries that may be under way. The next ones follow at the engine's next turn, which may be a tick away: fewer make the copy several
times as long, and whoever writes into these keys waits for it."""

LOOK_TICKS: Final = 10
"""How often it is looked whether a range has grown, and how often the catalog is told again what it has not heard."""

SAMPLE_ROWS: Final = 32
"""Of each batch of keys, evenly spread: each stands for the rows up to the next."""

BOUND_BYTES_MAX: Final = 4096
"""Of a key at which a range is split: the bounds of all ranges travel with the table's definition."""

GROWN: Final = 8
"""A range that was found to be small enough is counted again when it has grown by this part."""


class SplitHost(Protocol):
    """What runs the groups; see `marble.node.partition_groups.GroupHost`."""

    def leads(self, group: int) -> bool:
        """Whether this node does."""
        ...

    def offer_to(self, group: int, proposal: Proposal) -> Future[Any]: ...

    def ask(self, proposal: Proposal) -> None:
        """Have an entry proposed in group 0, by whoever leads that. Nobody tells what becomes of it."""
        ...


@dataclass(slots=True)
class _Copy:
    """Rows on their way to the target."""

    split: Split
    rows: Iterator[pa.RecordBatch]
    definition: int
    under_way: deque[Future[Any]] = field(default_factory=deque)
    complete: bool = False
    failed: bool = False

    @property
    def has_arrived(self) -> bool:
        """Whether the target has all rows."""
        return self.complete and not self.under_way and not self.failed


class RangeSplits:
    """See the head of this module.

    Parameters
    ----------
    host
        Runs the groups.
    running
        Those of partitions that are here.
    bytes_max
        How large a partition may become before it splits.
    entry_bytes_max
        How large a row may be that moves.
    """

    def __init__(
        self, host: SplitHost, running: Mapping[int, TableMachine], bytes_max: int, entry_bytes_max: int
    ) -> None:
        self._host = host
        self._running = running
        self._bytes_max = bytes_max
        self._entry_bytes_max = entry_bytes_max
        self._looks: dict[int, Iterator[None]] = {}
        """At tables of which a range may have grown."""
        self._copies: dict[int, _Copy] = {}
        self._steps: dict[int, Future[Any]] = {}
        """What was proposed last in a group."""
        self._splitting: dict[int, KeyRanges] = {}
        """Tables of which a range splits."""
        self._told: dict[int, tuple[int, int]] = {}
        """Which split the catalog was last told of that has ended, and at which tick."""
        self._small: dict[int, int] = {}
        """Bytes of ranges when they were found to be small enough."""
        self._ticks = 0

    @property
    def under_way(self) -> int:
        """How many ranges of which this node leads both ends split now."""
        return len(self._copies)

    @property
    def has_begun(self) -> bool:
        """Whether any range splits, whoever leads it."""
        return bool(self._splitting)

    def tick(self, tables: Mapping[int, TableInfo]) -> None:
        """A tick has passed. `tables`: those with ranges, by the ids that they were created with."""
        self._ticks += 1
        for under_way in (self._looks, self._copies):
            for gone in under_way.keys() - tables.keys():
                del under_way[gone]
        for origin, info in tables.items():
            assert info.partitioning is not None
            ranges = _ranges(info)
            if ranges.split is not None or ranges.free(info.partitioning.count) is None:
                self._looks.pop(origin, None)
                continue
            self._copies.pop(origin, None)
            if self._ticks % LOOK_TICKS == 0:
                self._looks.setdefault(origin, self._look(origin, ranges))
            for _ in self._looks.get(origin, ()):
                break
            else:
                self._looks.pop(origin, None)
        self._splitting = {
            origin: ranges for origin, info in tables.items() if (ranges := _ranges(info)).split is not None
        }
        self.go_on()

    def go_on(self) -> None:
        """Take the next steps, as far as the last ones have been taken."""
        for origin, ranges in self._splitting.items():
            assert ranges.split is not None
            self._go_on(origin, ranges, ranges.split)

    # -- a range that grows --------------------------------------------------------------------------------------------

    def _look(self, origin: int, ranges: KeyRanges) -> Iterator[None]:
        """Ask for the split of one range that has become too large, if there is one here: step by step."""
        for part in ranges:
            group = group_of(origin, part.partition)
            machine = self._running.get(group)
            if machine is None or not self._host.leads(group):
                continue
            nbytes = sum(machine.table_bytes.values())
            small = self._small[group] = min(nbytes, self._small.get(group, 0))
            if nbytes <= max(self._bytes_max, small * (GROWN + 1) // GROWN):
                continue
            view = _view(machine)
            # While it is restored it shows no rows.
            if view is None or (view.info.span is not None and view.info.span.closed):
                continue
            try:
                key = yield from middle(view, self._bytes_max)
                if key is not None and not (yield from can_move(view, key, self._entry_bytes_max)):
                    key = None
            except CorruptionError:
                return
            if key is None:
                self._small[group] = nbytes
                continue
            self._host.ask(_split(origin, ranges.splits + 1, part.partition, key))
            return

    # -- the steps -----------------------------------------------------------------------------------------------------

    def _go_on(self, origin: int, ranges: KeyRanges, split: Split) -> None:
        source, target = group_of(origin, split.source), group_of(origin, split.target)
        part = ranges.part_of(split.source)
        if part is None or not (self._host.leads(source) and self._host.leads(target)):
            self._copies.pop(origin, None)
            return
        here, there = (_view(self._running[group]) for group in (source, target))
        if here is None or there is None or here.info.id != there.info.id:
            return  # One of them is still to be made, or altered.
        step, ours, theirs = 2 * split.number, here.info.span or KeySpan(), there.info.span or KeySpan()
        if ours.step < step:
            self._set(source, here.info.id, KeySpan(step, part.lower, part.upper, split.key))
            return
        if theirs.closed and ours.step > step:
            return  # The target has the rows, and this node has yet to apply that.
        if theirs.closed:
            copy = self._copies.get(origin)
            if copy is None or copy.split != split:  # Not at each attempt: all tables of the node pay for it.
                for cache in caches_of([self._running[source]]):
                    cache.expire_checks()  # What is read here becomes the rows of all replicas.
            if copy is None or copy.failed or (copy.split, copy.definition) != (split, here.info.id):
                # Expired rows move too, so that the target logs their deletes.
                rows = replace(here, expired_until=None).scan(
                    keys=KeyRange(split.key, part.upper), batch_bytes_max=FILL_BYTES
                )
                copy = self._copies[origin] = _Copy(split, _small(rows), here.info.id)
            self._fill(target, copy)
            if copy.has_arrived:
                self._set(target, there.info.id, KeySpan(step + 1, split.key, part.upper))
            return
        self._copies.pop(origin, None)
        if ours.step == step:
            self._set(source, here.info.id, KeySpan(step + 1, part.lower, split.key))
        elif self._told.get(origin, (0, 0)) < (split.number, self._ticks - LOOK_TICKS):
            self._told[origin] = split.number, self._ticks
            self._host.ask(_split(origin, split.number, split.source, None))

    def _set(self, group: int, table: int, span: KeySpan) -> None:
        proposed = self._steps.get(group)
        if proposed is None or proposed.done():
            self._steps[group] = self._host.offer_to(
                group, Proposal(EntryKind.SET_SPAN, table, payload.encode_span(span))
            )

    def _fill(self, target: int, copy: _Copy) -> None:
        """Send rows, as many as may be under way. If some did not arrive, begin anew."""
        while copy.under_way and copy.under_way[0].done():
            if copy.under_way.popleft().exception() is not None:
                copy.failed = True
                return
        while len(copy.under_way) < FILLS_MAX and not copy.complete:
            try:
                rows = next(copy.rows, None)
            except CorruptionError:
                copy.failed = True
                return
            if rows is None:
                copy.complete = True
                return
            fill = Proposal(EntryKind.FILL_SPAN, copy.definition, payload.encode_rows(rows))
            copy.under_way.append(offered := self._host.offer_to(target, fill))
            if offered.done() and offered.exception() is not None:
                return  # The disk is full: more would be read in vain.


def middle(view: TableView, bytes_max: int) -> Generator[None, None, bytes | None]:
    """Find the key before which about half of the bytes are, batch by batch; None if all rows take no more than `bytes_max`.

    None, too, if all keys are too long. What files have beside them (old versions, deletions) goes with time, and does not count.
    """
    codec = KeyCodec(view.info.key_schema)
    starts, ends = list[bytes](), [0]
    for keys in view.scan(list(view.info.key)):
        places = sorted({keys.num_rows * each // SAMPLE_ROWS for each in range(SAMPLE_ROWS + 1)})
        sample = take_rows(keys, pa.array(places[:-1], pa.int64()))
        rows = view.get_many(sample)
        starts += codec.encode(sample).to_pylist()
        for at, (first, end) in enumerate(itertools.pairwise(places)):
            ends.append(ends[-1] + rows.slice(at, 1).nbytes * (end - first))
        yield
    short = [at for at in range(1, len(starts)) if len(starts[at]) <= BOUND_BYTES_MAX]
    if not short or ends[-1] <= bytes_max:
        return None
    return starts[min(short, key=lambda at: abs(2 * ends[at] - ends[-1]))]


def can_move(view: TableView, key: bytes, entry_bytes_max: int) -> Generator[None, None, bool]:
    """Find whether each row from `key` on fits into an entry, which peers would else refuse for good. Only merges make larger ones."""
    moving = KeyRange(key, (view.info.span or KeySpan()).upper)
    for rows in view.scan(keys=moving, batch_bytes_max=FILL_BYTES) if view.info.options.merge else ():
        sizes = (rows.slice(at, 1).nbytes for at in range(rows.num_rows))
        if rows.nbytes > entry_bytes_max and max(sizes) > entry_bytes_max:
            return False
        yield
    return True


def _ranges(info: TableInfo) -> KeyRanges:
    assert info.partitioning is not None
    assert info.partitioning.ranges is not None
    return info.partitioning.ranges


def _view(machine: TableMachine) -> TableView | None:
    """The table of a partition, if it is there with all its files."""
    info = next(iter(machine.catalog.by_id.values()), None)
    try:
        return None if info is None else machine.read(info.id)
    except CorruptionError:
        return None


def _split(origin: int, number: int, source: int, key: bytes | None) -> Proposal:
    return Proposal(EntryKind.SPLIT_RANGE, 0, payload.encode_split(origin, number, source, key))


def _small(batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Batches of about `FILL_BYTES` each."""
    for batch in batches:
        rows = max(1, batch.num_rows * FILL_BYTES // max(1, batch.nbytes))
        for start in range(0, batch.num_rows, rows):
            yield batch.slice(start, rows)
