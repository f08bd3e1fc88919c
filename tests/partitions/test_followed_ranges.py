"""Who follows ranges of keys, at every step of their splits: groups of one process, without Raft, whose logs forget what they like."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from random import Random
from typing import Any, cast

import pyarrow as pa
import pytest

from marble._core.raft import Proposal, build_entries
from marble._core.rows import KeyCodec
from marble.database.range_changes import FollowedKeys
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.model.changes import DELETE, KEY, OPERATION, WRITE, ChangesRequest
from marble.model.followed_ranges import FollowedRanges
from marble.model.key_ranges import KeyRanges, KeySpan
from marble.model.partitioning import Partitioning, group_of
from marble.model.schema import TableInfo
from marble.node.changes import ChangeCursor
from marble.router.router import Router
from marble.testing.changes import SmallReads
from marble.testing.range_reader import RangeReader, Replica, WrittenValues
from marble.types import INDEX_MAX, EntryKind

SCHEMA = pa.schema([pa.field("k", pa.int64(), nullable=False), pa.field("v", pa.int64())])
KEY_SCHEMA = pa.schema([SCHEMA.field("k")])
PARTITIONS = 5
KEYS = 12
ORIGIN = 1


class Groups:
    """The groups of a table, whose ranges split step by step while it is written."""

    def __init__(self, random: Random, forgets: str = "anything") -> None:
        self.random = random
        self.still = False
        """Whether nothing happens any more."""
        self._forgets = forgets
        self.catalog = TableMachine()
        self.machines: dict[int, TableMachine] = {}
        self.entries: dict[int, list[pa.RecordBatch]] = {}
        self.purged = Counter[int]()
        self.values = WrittenValues()
        self.rows: dict[bytes, int] = {}
        self.done: dict[bytes, list[int]] = {}
        """What happened to each key, in order; 0: it was deleted."""
        self._value = 0
        definition, voters = payload.encode_create_table("t", SCHEMA, ["k"]), ((1,),) * PARTITIONS
        body = payload.encode_partitioned(definition, Partitioning(("k",), voters, voters))
        self.catalog.apply(build_entries(0, 1, 1, [Proposal(EntryKind.CREATE_RANGED, 0, body)], 1))
        for number in range(PARTITIONS):
            group = group_of(ORIGIN, number)
            machine = self.machines[group] = TableMachine()
            machine.begins_closed = number > 0
            self.entries[group] = []
            self.apply(group, EntryKind.COMMAND, 0, payload.encode_command(b""))
            self.apply(group, EntryKind.CREATE_TABLE, 0, definition)
        self._splitting = self._split()

    @property
    def table(self) -> TableInfo:
        [table] = self.catalog.tables()
        return table

    def ranges(self) -> KeyRanges:
        assert self.table.partitioning is not None
        assert self.table.partitioning.ranges is not None
        return self.table.partitioning.ranges

    def apply(self, group: int, kind: EntryKind, table: int, body: pa.Buffer) -> bool:
        """Whether the entry took effect."""
        machine = self.machines[group]
        entry = build_entries(group, machine.applied_index + 1, 1, [Proposal(kind, table, body)], 1)
        self.entries[group].append(entry)
        [result] = machine.apply(entry)
        return result.error_code is None

    # -- what `marble.testing.changes.SmallReads` reads

    def first_index(self, group: int) -> int:
        return self.purged[group] + 1

    def read(self, group: int, first: int, end: int, bytes_max: int) -> pa.RecordBatch:
        assert first > self.purged[group]
        return pa.concat_batches(self.entries[group][first - 1 : min(end - 1, first + 2)])

    def undisturbed(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()

    # -- what happens

    def happen(self) -> None:
        """Something that can happen at any time: mostly a write, sometimes the next step of a split."""
        chance = self.random.random()
        if self.still:
            return
        if chance < 0.12:
            next(self._splitting, None)
        elif chance < 0.2 and self._forgets != "nothing":
            self._forget(self.random.choice([*self.machines]))
        else:
            self._change(self.random.randrange(KEYS), delete=self.random.random() < 0.3)

    def _forget(self, group: int) -> None:
        machine = self.machines[group]
        last = machine.applied_index - self.random.randrange(4)
        if self._forgets == "copies":
            span = machine.read(1).info.span
            last = machine.applied_index if span is not None and span.closed else machine.outcomes.opened_with(1)
        self.purged[group] = max(self.purged[group], last)
        machine.outcomes.forget(self.purged[group])

    def _change(self, key: int, delete: bool) -> None:
        """Whoever takes it does it, if anybody does: clients look again when they are refused."""
        keys = pa.record_batch([pa.array([key], pa.int64())], KEY_SCHEMA)
        encoded = KeyCodec(KEY_SCHEMA).encode(keys).to_pylist()[0]
        self._value += 1
        self.values.send(self._value, ORIGIN)
        kind, rows = (EntryKind.DELETE, keys) if delete else (EntryKind.WRITE, row(key, self._value))
        taken = [group for group in self.machines if self.apply(group, kind, 1, payload.encode_rows(rows))]
        assert len(taken) <= 1, "two partitions take writes of one key"
        if taken:
            self.values.acknowledge(self._value)
            self.done.setdefault(encoded, []).append(0 if delete else self._value)
            if delete:
                self.rows.pop(encoded, None)
            else:
                self.rows[encoded] = self._value

    def _split(self) -> Any:
        """All splits, a step at each turn."""
        codec = KeyCodec(KEY_SCHEMA)
        while (target := self.ranges().free(PARTITIONS)) is not None:
            number = self.ranges().splits + 1
            key = codec.encode(pa.record_batch([pa.array([self.random.randrange(1, KEYS)])], KEY_SCHEMA)).to_pylist()[0]
            part = next(part for part in self.ranges() if part.upper is None or key < part.upper)
            if part.lower == key:
                continue
            assert target == number, "split n is into partition n"
            source, heir = (group_of(ORIGIN, each) for each in (part.partition, target))
            self._tell(payload.encode_split(ORIGIN, number, part.partition, key))
            yield
            self._set(source, KeySpan(2 * number, part.lower, part.upper, key))
            yield
            view = self.machines[source].read(1)
            for rows in [*view.scan(batch_rows_max=2)] * self.random.randrange(1, 3):
                going = rows.filter(pa.array([each >= key for each in codec.encode(rows.select(["k"])).to_pylist()]))
                if going.num_rows:
                    assert self.apply(heir, EntryKind.FILL_SPAN, 1, payload.encode_rows(going))
                yield
            self._set(heir, KeySpan(2 * number + 1, key, part.upper))
            yield
            self._set(source, KeySpan(2 * number + 1, part.lower, key))
            yield
            self._tell(payload.encode_split(ORIGIN, number, part.partition, None))
            yield

    def _set(self, group: int, span: KeySpan) -> None:
        assert self.apply(group, EntryKind.SET_SPAN, 1, payload.encode_span(span))

    def _tell(self, body: pa.Buffer) -> None:
        proposal = Proposal(EntryKind.SPLIT_RANGE, 0, body)
        self.catalog.apply(build_entries(0, self.catalog.applied_index + 1, 1, [proposal], 1))


def row(key: int, value: int) -> pa.RecordBatch:
    return pa.record_batch([pa.array([key], pa.int64()), pa.array([value], pa.int64())], SCHEMA)


@pytest.mark.long(sample=1)
@pytest.mark.parametrize("first", range(0, 40, 10))
def test_who_follows_has_the_table_at_every_step_of_a_split(first: int) -> None:
    for seed in range(first, first + 10):
        groups = Groups(Random(seed))
        readers: list[RangeReader] = []
        for _ in range(250):
            groups.happen()
            if len(readers) < 3 and groups.random.random() < 0.05:
                readers.append(
                    RangeReader(
                        groups.table,
                        groups.values,
                        lambda group, groups=groups: [Replica(groups, groups.machines[group], groups)],  # type: ignore[misc, arg-type]
                        lambda splits, groups=groups: groups.ranges(),  # type: ignore[misc]
                        Random(seed + len(readers)),
                    )
                )
            for reader in readers:
                if groups.random.random() < 0.1:
                    reader.look()
                elif groups.random.random() < 0.05:
                    reader.finish()
                    assert reader.copy.rows == groups.rows, f"seed {seed}"


class Followed:
    """A `Router` at which something happens whenever it is asked."""

    timeout_s = None

    def __init__(self, groups: Groups) -> None:
        self.groups = groups
        self.key_routing = self

    def subscribe(self, table: TableInfo, requests: Mapping[int, ChangesRequest]) -> dict[int, ChangeCursor]:
        begun: dict[int, ChangeCursor] = {}
        for number, request in requests.items():
            group = group_of(ORIGIN, number)
            machine = self.groups.machines[group]
            until = min(machine.applied_index, INDEX_MAX if request.until is None else request.until)
            asked = replace(request, tables=tuple(machine.tables()), until=None if request.timeout_s is None else until)
            begun[number] = ChangeCursor(SmallReads(cast(Any, self.groups)), group, machine, asked)
            self._go_on()
        return begun

    def after(self, table: TableInfo, splits: int) -> KeyRanges:
        found = self.groups.ranges()
        self._go_on()
        return found

    def _go_on(self) -> None:
        for _ in range(self.groups.random.choice([0, 0, 1, 5, 60])):
            self.groups.happen()


Position = dict[int, int | None]
Seen = dict[bytes, list[int]]
BEGINNING: Position = dict.fromkeys(range(PARTITIONS), 0)


def read(
    groups: Groups, since: Position, until: Position | None = None, steps: int | None = None
) -> tuple[Seen, Position]:
    """What there is now, of partitions in any order, or so many steps of that."""
    ends = [None if until is None else until[number] for number in range(PARTITIONS)]
    keys = FollowedKeys(cast(Router, Followed(groups)), groups.table, ends, 0, False, False)
    followed, seen = FollowedRanges(since), Seen()
    streams = keys.begin_all(followed.first())
    while streams and steps != 0:
        number = groups.random.choice([*streams])
        step = next(streams[number], None)
        if step is None:
            del streams[number]
            continue
        batch, begun = followed.take(number, step)
        streams |= keys.begin_all(begun) if begun else {}
        for change in [] if batch is None else batch.to_pylist():
            assert change[OPERATION] in (WRITE, DELETE)
            seen.setdefault(change[KEY], []).append(change["v"] or 0)
        steps = None if steps is None else steps - 1
    return seen, followed.positions


def joined(parts: list[Seen]) -> Seen:
    return {key: [value for part in parts for value in part.get(key, [])] for part in parts for key in part}


@pytest.mark.long
def test_each_change_comes_once_from_whatever_position() -> None:
    """The logs have no more of the copies that partitions began with, so nobody can read over these."""
    for seed in range(30):
        groups = Groups(Random(seed), "copies")
        parts: list[Seen] = []
        positions = [BEGINNING]
        for _ in range(groups.random.randrange(3, 12)):
            for _ in range(groups.random.randrange(40)):
                groups.happen()
            part, position = read(groups, positions[-1], steps=groups.random.randrange(20))
            parts.append(part)
            positions.append(position)
        groups.still = True
        parts.append(read(groups, positions[-1])[0])
        assert joined(parts) == groups.done, f"seed {seed}"
        first, last = sorted(groups.random.choices(range(len(positions)), k=2))
        assert joined(parts[first:]) == read(groups, positions[first])[0], f"seed {seed}"
        found, end = read(groups, positions[first], until=positions[last])
        assert (joined(parts[first:last]), positions[last]) == (found, end), f"seed {seed}"


@pytest.mark.slow
def test_from_now_on_means_so_while_ranges_split() -> None:
    """Of each key comes what follows something that was there when it began, without a gap."""
    for seed in range(25):
        groups = Groups(Random(seed), "nothing")
        for _ in range(groups.random.randrange(200)):
            groups.happen()
        before = {key: len(done) for key, done in groups.done.items()}
        keys = FollowedKeys(cast(Router, Followed(groups)), groups.table, [None] * PARTITIONS, None, False, False)
        position = BEGINNING | {number: stream.index for number, stream in keys.begin_now().items()}
        begun = {key: len(done) for key, done in groups.done.items()}
        for _ in range(groups.random.randrange(100)):
            groups.happen()
        groups.still = True
        seen, _ = read(groups, position)
        for key, done in groups.done.items():
            count = len(seen.get(key, []))
            assert seen.get(key, []) == done[len(done) - count :], f"seed {seed}"
            assert len(done) - begun.get(key, 0) <= count <= len(done) - before.get(key, 0), f"seed {seed}"
