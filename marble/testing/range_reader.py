"""Who follows a table with ranges of keys in a simulated cluster, as `marble.database.range_changes` does.

Invariants, looked at with each change:
- no change comes twice, unless a state comes again in the place of changes;
- what was written to a key after something else had been acknowledged does not come before that.

And at the end: what was given out, done to an empty table by nothing but the keys, makes the table; and all that was acknowledged came,
if no state came in its place.

Rule 1: it only looks, and draws its own chance, so that the rest happens as it would without it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any, Final, NamedTuple

import pyarrow as pa

from marble.errors import CorruptionError
from marble.lsm.machine import TableMachine
from marble.model.changes import DELETE, DELETE_RANGE, END, KEY, OPERATION, WRITE, ChangesRequest, ChangeStep, FeedEnded
from marble.model.followed_ranges import FollowedRanges
from marble.model.key_ranges import KeyRanges
from marble.model.partitioning import group_of
from marble.model.schema import TableInfo
from marble.node.changes import ChangeCursor
from marble.testing.changes import SmallReads
from marble.testing.disk import SimulatedFiles
from marble.testing.ledger import Violation

STEPS_MAX: Final = 12
"""That it takes at a time."""

LAST_STEPS_MAX: Final = 1000
"""Of each partition at the end."""


@dataclass(slots=True)
class Copy:
    """What the changes have made so far, and what is known of them."""

    positions: dict[int, int | None]
    rows: dict[bytes, int] = field(default_factory=dict)
    seen: set[int] = field(default_factory=set)
    latest: dict[bytes, int] = field(default_factory=dict)
    """When the last one to be sent, of all that came of a key, was sent."""
    states: int = 0

    def again(self) -> Copy:
        """A copy that is kept while this one changes."""
        return Copy(dict(self.positions), dict(self.rows), set(self.seen), dict(self.latest), self.states)


class WrittenValues:
    """When each value was sent, and when it was acknowledged: counted, so that it says what was after what."""

    def __init__(self) -> None:
        self._now = 0
        self.tables: dict[int, int] = {}
        self.sent: dict[int, int] = {}
        self.acknowledged: dict[int, int] = {}

    def send(self, value: int, table: int) -> None:
        self._now += 1
        self.tables[value] = table
        self.sent[value] = self._now

    def acknowledge(self, value: int) -> None:
        self._now += 1
        self.acknowledged[value] = self._now


class Replica(NamedTuple):
    """Of a partition, at a node that lives."""

    log: Any
    machine: TableMachine
    files: SimulatedFiles


class RangeReader:
    """Of one table.

    Parameters
    ----------
    table
        As it was created.
    values
        What was written anywhere.
    replicas
        Those of a group.
    ranges
        What the catalog says, as far as somebody knows; None if nobody is there, or the table is gone.
    """

    def __init__(
        self,
        table: TableInfo,
        values: WrittenValues,
        replicas: Callable[[int], list[Replica]],
        ranges: Callable[[int], KeyRanges | None],
        random: Random,
    ) -> None:
        assert table.partitioning is not None
        self._origin = table.origin
        self._values = values
        self._replicas = replicas
        self._ranges = ranges
        self._random = random
        positions: dict[int, int | None] = dict.fromkeys(range(table.partitioning.count), 0)
        if random.random() < 0.3:
            positions[0] = None
        self.copy = Copy(positions)
        self._kept = self.copy.again()
        self._begin(self.copy)

    def _begin(self, copy: Copy) -> None:
        self.copy = copy
        self._followed = FollowedRanges(copy.positions)
        copy.positions = self._followed.positions
        self._streams: dict[int, tuple[Any, ChangeCursor]] = {}
        self._held: dict[int, ChangeStep] = {}
        self._least: dict[int, int] = {}
        """What a node must have applied to give the state of a partition: as much as another one had."""

    def look(self) -> None:
        """Take some steps of whatever partitions; now and then as one who has crashed, and goes on from where he last kept his position."""
        if self._random.random() < 0.1:
            self._begin(self._kept.again())
        for _ in range(self._random.randrange(STEPS_MAX)):
            self.step(self._random.choice([begin.partition for begin in self._followed.first()]))
        if None not in self.copy.positions.values() and self._random.random() < 0.2:
            self._kept = self.copy.again()

    def finish(self) -> None:
        """Take all that there is. Nothing happens any more."""
        for _ in range(LAST_STEPS_MAX):
            behind = [begin.partition for begin in self._followed.first() if begin.since != self._last(begin.partition)]
            if not behind:
                return
            for number in behind:
                self.step(number)
        raise Violation(f"who follows a table never gets to the end of partitions {behind}")

    def _last(self, number: int) -> int:
        return max(machine.applied_index for _, machine, _ in self._replicas(group_of(self._origin, number)))

    def step(self, number: int) -> None:
        """Take one step of a partition, if somebody gives it."""
        step = self._held.pop(number, None) or self._next(number)
        if step is None:
            return
        ranges = None
        if step.index is None and step.span is not None:
            ranges = self._ranges(step.span.step // 2)
            if ranges is None:
                self._held[number] = step
                return
            self.copy.states += 1
        is_state = self.copy.positions[number] is None or step.index is None
        batch, _ = self._followed.take(number, step, ranges)
        if batch is not None:
            self._do(batch, is_state, number)

    def _next(self, number: int) -> ChangeStep | None:
        group = group_of(self._origin, number)
        living = self._replicas(group)
        log, stream = self._streams.get(number, (None, None))
        here = next((each for each in living if each.log is log), None)
        if here is None or stream is None or self._random.random() < 0.05:
            here = self._random.choice(living) if living else None
            stream = None if here is None else self._begin_stream(number, here)
        if here is None or stream is None:
            return None
        try:
            with here.files.undisturbed():
                return next(stream, None)  # None: the table has been dropped.
        except CorruptionError, FeedEnded:
            del self._streams[number]
            return None

    def _begin_stream(self, number: int, here: Replica) -> ChangeCursor | None:
        """As a client that asks this node; None where a real one waits until it has applied as much as any other had."""
        log, machine, files = here
        since, info = self.copy.positions[number], next(iter(machine.tables()), None)
        least = self._least.get(number, 0) if since is None else since
        if info is None or machine.applied_index < least:
            return None
        if since is None and info.span is not None and info.span.closed:
            return None
        self._least[number] = max(least, machine.applied_index)
        request = ChangesRequest((info,), since, snapshot=True, spans=True)
        try:
            with files.undisturbed():
                stream = ChangeCursor(SmallReads(log), group_of(self._origin, number), machine, request)
        except CorruptionError:
            return None  # A file that it lacks is on its way.
        self._streams[number] = log, stream
        return stream

    def _do(self, batch: pa.RecordBatch, is_state: bool, number: int) -> None:
        copy, values = self.copy, self._values
        for row in batch.to_pylist():
            key, end = row[KEY], row[END]
            if row[OPERATION] == DELETE_RANGE:
                for each in [each for each in copy.rows if key <= each and (end is None or each < end)]:
                    del copy.rows[each]
            elif row[OPERATION] == DELETE:
                copy.rows.pop(key, None)
            elif row[OPERATION] == WRITE:
                value = row["v"] if row.get("v") is not None else row["w"]
                if value in copy.seen and not is_state:
                    raise Violation(f"partition {number} gives {value} of key {key.hex()} twice")
                if values.acknowledged.get(value, copy.latest.get(key, 0)) < copy.latest.get(key, 0):
                    raise Violation(f"partition {number} gives {value} of key {key.hex()} after what was written later")
                copy.seen.add(value)
                copy.latest[key] = max(copy.latest.get(key, 0), values.sent[value])
                copy.rows[key] = value


class RangeReaders:
    """One for each table with ranges of keys.

    Parameters
    ----------
    replicas
        Those of a group.
    tables
        As whoever knows most of them has them.
    """

    def __init__(
        self, replicas: Callable[[int], list[Replica]], tables: Callable[[], Sequence[TableInfo]], seed: int
    ) -> None:
        self.values = WrittenValues()
        self._replicas = replicas
        self._tables = tables
        self._seed = seed
        self._readers: dict[int, RangeReader] = {}

    def look(self) -> None:
        """Let all take some steps."""
        for table in self._tables():
            if table.partitioning is not None and table.partitioning.ranges is not None:
                if table.origin not in self._readers:
                    self._readers[table.origin] = RangeReader(
                        table, self.values, self._replicas, partial(self._ranges, table.origin), Random(self._seed)
                    )
                self._readers[table.origin].look()

    def _ranges(self, origin: int, splits: int) -> KeyRanges | None:
        for table in self._tables():
            if table.origin == origin and table.partitioning is not None:
                ranges = table.partitioning.ranges
                return ranges if ranges is not None and ranges.splits >= splits else None
        return None

    def check(self, table: TableInfo, rows: Mapping[bytes, int]) -> Counter[str]:
        """At the end, when `rows` are there, whoever follows `table` has them. What happened on the way."""
        reader = self._readers.get(table.origin)
        if reader is None:
            return Counter()
        reader.finish()
        copy = reader.copy
        for key in sorted(rows.keys() | copy.rows.keys()):
            if copy.rows.get(key) != rows.get(key):
                raise Violation(
                    f"who follows {table.name} has {copy.rows.get(key)} for key {key.hex()}, and there is {rows.get(key)}"
                )
        lacks = {value for value in self.values.acknowledged if self.values.tables[value] == table.origin} - copy.seen
        if lacks and not copy.states:
            raise Violation(f"who follows {table.name} was never given {lacks}")
        return Counter({"followed tables": 1, "states in the place of changes": copy.states})
