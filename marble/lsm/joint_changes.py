"""What one group knows of transactions that other groups take part in: see `marble.model.joint_changes`.

Rule 1: a part is judged and tried when it is held. Since nobody else changes its keys, it can be made later, whatever comes meanwhile. What
changes a table as a whole has to wait until nothing of it is held.
Rule 2: what is asked of a group too early, by the log's time, or for keys that another transaction holds, is refused, and may be asked
again under the same number.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

import pyarrow as pa

from marble._core.raft import decode_payload
from marble.errors import CorruptionError, LimitError, UnavailableError, UsageError
from marble.lsm import payload
from marble.lsm.catalog import Catalog
from marble.lsm.held_keys import keys_of_entry
from marble.lsm.tree import Frozen, ImmutableLayers, TableData, Tree
from marble.lsm.working_state import WorkingState
from marble.model.joint_changes import DECIDE_US, HELD_MAX, HeldPart, JointStep, Keys, StepKind
from marble.model.leases import LEASES, Leases
from marble.model.schema import TableInfo
from marble.types import EntryKind

ENDED_MAX: Final = 4096
"""Outcomes that are remembered for who reads a moment at which a part was held."""

STATE_SCHEMA: Final = pa.schema(
    [
        pa.field("transaction", pa.uint64(), nullable=False),
        pa.field("time_us", pa.uint64(), nullable=False),
        pa.field("groups", pa.list_(pa.field("item", pa.uint32(), nullable=False)), nullable=False),
        pa.field("part", pa.binary(), nullable=False),
    ]
)
"""A row for each part that is held, with the payload of its HOLD and the time of that; and for each decision: when it was made, and which
groups hold something. Of one that was given up, until when that must be known, and no groups."""


@dataclass(frozen=True, slots=True)
class Decision:
    """``time_us``: when a transaction was decided; ``groups``: which held something then. Without any it was given up, and that is known
    until ``time_us``."""

    time_us: int
    groups: tuple[int, ...]


@dataclass(slots=True)
class JointChanges:
    """The two-phase commit steps of one group. The applying thread changes it; other threads may read it."""

    working: WorkingState
    held: dict[int, HeldPart] = field(default_factory=dict)
    """By transaction. Another dict whenever it changes."""
    decided: dict[int, Decision] = field(default_factory=dict)
    """By transaction. Others copy it before they go through it."""
    _ended: deque[tuple[int, int]] = field(default_factory=lambda: deque(maxlen=ENDED_MAX))
    _expiry_us: float = 0
    """No record of an aborted transaction expires before this timestamp."""

    def take(self, index: int, time_us: int, data: pa.Buffer) -> int:
        """Entry `index` takes a step at `time_us`. Returns what it answers."""
        step = payload.decode_step(data)
        if self._expiry_us < time_us:
            self._expire(time_us)
        if step.kind not in (StepKind.DECIDE, StepKind.MAKE):
            self.working.applier.note_idle(index)
        if step.kind is StepKind.HOLD:
            return self._hold(step, data, index, time_us)
        if step.kind is StepKind.DECIDE:
            return self._decide(step, data, index, time_us)
        if step.kind is StepKind.MAKE:
            return self._make(step, data, index, time_us)
        if step.kind is StepKind.DROP:
            self._release(step.transaction, 0)
            return 0
        if step.kind is StepKind.ASK:
            known = self.decided.setdefault(step.transaction, Decision(time_us + DECIDE_US, ()))
            self._expiry_us = min(self._expiry_us, time_us + DECIDE_US)
            return known.time_us if known.groups else 0
        if step.kind is StepKind.FORGET:
            for number in step.numbers:
                self.decided.pop(number, None)
            return 0
        raise UsageError(f"a group takes no step {step.kind.name}")

    def _expire(self, time_us: int) -> None:
        aborted = {number: known.time_us for number, known in self.decided.items() if not known.groups}
        for number, until_us in aborted.items():
            if until_us < time_us:
                del self.decided[number]
        self._expiry_us = min((each for each in aborted.values() if each >= time_us), default=math.inf)

    def _hold(self, step: JointStep, data: pa.Buffer, index: int, time_us: int) -> int:
        if step.transaction in self.held:
            return self.held[step.transaction].time_us
        if len(self.held) >= HELD_MAX:
            raise LimitError.of(
                "joint_transactions", f"{HELD_MAX} transactions over several partitions are under way here: retry"
            )
        self.working.applier.prepare(data, index, self.working)
        # As it is in the log: what shares the memory of many entries would keep all of them.
        part = HeldPart(step.transaction, step.group, time_us, pa.py_buffer(data.to_pybytes()), self._keys(data))
        self._keep({**self.held, step.transaction: part})
        return time_us

    def _keys(self, data: pa.Buffer) -> dict[int, Keys]:
        return keys_of_entry(EntryKind.JOINT, 0, data, self.working.catalog, self.working.checked)

    def _keep(self, held: dict[int, HeldPart]) -> None:
        """Have these parts held from now on."""
        changed = [(self.held | held)[number] for number in self.held.keys() ^ held.keys()]
        self.held = held
        for table in {table for each in changed for table in each.keys} - {LEASES.id}:
            parts = tuple(each for each in held.values() if table in each.keys)
            self.working.set_locks(table, parts)

    def _decide(self, step: JointStep, data: pa.Buffer, index: int, time_us: int) -> int:
        known = self.decided.get(step.transaction)
        if known is not None:
            self.working.applier.note_idle(index)
            return known.time_us if known.groups else 0
        first, last = step.times
        _check_time(time_us, last)
        if time_us > first + DECIDE_US:
            self.working.applier.note_idle(index)
            return 0
        self.working.applier.commit_step(data, index, self.working, prepared=False)
        self.decided[step.transaction] = Decision(time_us, step.numbers)
        if not step.numbers:
            self._expiry_us = min(self._expiry_us, time_us)
        return time_us

    def _make(self, step: JointStep, data: pa.Buffer, index: int, time_us: int) -> int:
        part = self.held.get(step.transaction)
        if part is None:
            raise UsageError("this part of a transaction has been made, or was given up")
        [decided] = step.times
        _check_time(time_us, decided)
        if not payload.same_operations(data, part.part):
            raise UsageError("a transaction has held something else than it is to make")
        held = self.held
        self._release(step.transaction, decided)
        try:
            return self.working.applier.commit_step(data, index, self.working, prepared=True)
        except CorruptionError:
            self._keep(held)  # It will be done again when the file is healed.
            raise

    def _release(self, transaction: int, decided: int) -> None:
        if transaction in self.held:
            self._ended.append((transaction, decided))
            self._keep({number: part for number, part in self.held.items() if number != transaction})

    def made_by(self, time_us: int, parts: Sequence[HeldPart]) -> list[HeldPart]:
        """Those of `parts`, which were held here and no longer are, that had been decided at `time_us`. Any thread.

        Raises UnavailableError if that is forgotten.
        """
        ended = dict([*self._ended])
        if not all(part.transaction in ended for part in parts):
            raise UnavailableError("what was decided by that moment is not known here: choose a later one")
        return [part for part in parts if 0 < ended[part.transaction] <= time_us]

    def holds_lease(self, name: str) -> bool:
        """Whether some transaction demands that the holder of a lease still has it."""
        key = Keys(frozenset([name.encode()]))
        return any(LEASES.id in part.keys and part.keys[LEASES.id].meets(key) for part in self.held.values())

    def adopt(self, other: JointChanges) -> None:
        """Continue from `other`, whose tables this group has taken over."""
        self.held, self.decided, self._expiry_us = other.held, other.decided, 0

    def state(self) -> Iterator[pa.RecordBatch]:
        """Rows of `STATE_SCHEMA`, a few at a time."""
        pieces = [[JointRow(number, known.time_us, known.groups, None) for number, known in self.decided.items()]]
        pieces += [[JointRow(part.transaction, part.time_us, (), part.part)] for part in self.held.values()]
        for piece in filter(None, pieces):
            rows = [row._asdict() | {"part": b"" if row.part is None else row.part.to_pybytes()} for row in piece]
            yield pa.RecordBatch.from_pylist(rows, STATE_SCHEMA)

    def restore(self, rows: Iterable[JointRow]) -> None:
        """Begin from what `decode_state` found. The tables are those of that state."""
        self.held, self.decided, self._expiry_us = {}, {}, 0
        held: dict[int, HeldPart] = {}
        for row in rows:
            if row.part is None:
                self.decided[row.transaction] = Decision(row.time_us, row.groups)
                continue
            decides = payload.decode_step(row.part).group
            held[row.transaction] = HeldPart(row.transaction, decides, row.time_us, row.part, self._keys(row.part))
        self._keep(held)


class JointRow(NamedTuple):
    """One of `STATE_SCHEMA`; ``part`` is None for a decision."""

    transaction: int
    time_us: int
    groups: tuple[int, ...]
    part: pa.Buffer | None


def decode_state(data: pa.Buffer) -> list[JointRow]:
    """What `JointChanges.state` gave, as a payload. Raises UsageError or ProtocolError if that is not it."""
    batch = decode_payload(data, STATE_SCHEMA)
    batch.validate(full=True)
    if any(column.null_count for column in batch.columns):
        raise UsageError("transactions over several partitions have nulls")
    rows = []
    for row in batch.to_pylist():
        part = pa.py_buffer(row["part"]) if row["part"] else None
        if part is not None:
            payload.decode_step(part)
            payload.decode_together(EntryKind.JOINT, part)
        rows.append(JointRow(row["transaction"], row["time_us"], tuple(row["groups"]), part))
    return rows


def _check_time(time_us: int, earliest_us: int) -> None:
    """Raise UnavailableError if the log is behind others by its time: it will soon have gone on."""
    if time_us < earliest_us:
        raise UnavailableError(f"the clocks of two partitions differ by {earliest_us - time_us} us: retry")


def with_parts(data: object, info: TableInfo, parts: Iterable[HeldPart], index: int, time_us: int) -> TableData:
    """What a table held at one moment, `data`, with these parts made."""
    tree = Tree(replace(info, held=()), stored=True)
    if isinstance(data, TableData):
        top = Frozen(data.active, data.active.bytes_about, dict(data.entries))
        tree.below = ImmutableLayers((top, *data.below.frozen), data.below.levels)
    else:
        tree.below = ImmutableLayers((Frozen(data, 0),))  # type: ignore[arg-type]
    working = WorkingState()
    working.reset(Catalog.of(info.id + 1, [tree.info]), {info.id: tree}, working.sessions, Leases(), time_us)
    ids = {each.id for each in info.definitions}
    for part in parts:
        operations = [each for each in payload.decode_together(EntryKind.JOINT, part.part)[1] if each.table in ids]
        step = payload.encode_step(JointStep(StepKind.MAKE), operations)
        working.applier.commit_step(step, index, working, prepared=True)
    found = tree.data()
    assert isinstance(found, TableData)
    return found
