"""What one group knows of transactions that other groups take part in: see `marble.model.joint_changes`.

Rule 1: a part is judged and tried when it is held. Since nobody else changes its keys, it can be made later, whatever comes meanwhile. What
changes a table as a whole has to wait until nothing of it is held.
Rule 2: what is asked of a group too early, by the log's time, or for keys that another transaction holds, is refused, and may be asked
again under the same number.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

import pyarrow as pa

from marble._core.raft import decode_payload
from marble.errors import CorruptionError, LimitError, UnavailableError, UsageError
from marble.lsm import payload
from marble.lsm.apply import plan_all
from marble.lsm.held_keys import keys_by_table
from marble.lsm.tree import Frozen, ImmutableLayers, TableData, Tree
from marble.model.joint_changes import DECIDE_US, HELD_MAX, HeldPart, JointStep, Keys, StepKind
from marble.model.leases import LEASES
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
    """Those of one machine, whose applying thread owns it; others may read it.

    - ``tree``, ``judge``, ``do``: the machine's: find a table, check conditions, do operations as an entry.
    - ``look``, ``do_at_once``: its quick ways with the payload of a JOINT: the keys of a part that can be made, by the first ids of their
      tables; and to judge it and make it as an entry. None: it is to be looked at part by part.
    - ``show``: has readers and writers of a table know what is held.
    - ``note_idle``: has who follows changes know that an entry did nothing, although it was not refused.
    """

    tree: Callable[[int], Tree]
    judge: Callable[[Sequence[payload.Condition]], None]
    do: Callable[[Sequence[payload.Operation], int], int]
    look: Callable[[pa.Buffer], dict[int, Keys] | None]
    do_at_once: Callable[[pa.Buffer, int], int | None]
    show: Callable[[TableInfo], object]
    note_idle: Callable[[int], None]
    held: dict[int, HeldPart] = field(default_factory=dict)
    """By transaction. Another dict whenever it changes."""
    decided: dict[int, Decision] = field(default_factory=dict)
    """By transaction. Others copy it before they go through it."""
    _ended: deque[tuple[int, int]] = field(default_factory=lambda: deque(maxlen=ENDED_MAX))

    def take(self, index: int, time_us: int, data: pa.Buffer) -> int:
        """Entry `index` takes a step at `time_us`. Returns what it answers."""
        step = payload.decode_step(data)
        late = [number for number, known in self.decided.items() if not known.groups and known.time_us < time_us]
        for number in late:
            del self.decided[number]
        if step.kind not in (StepKind.DECIDE, StepKind.MAKE):
            self.note_idle(index)
        if step.kind is StepKind.HOLD:
            return self._hold(step, data, time_us)
        if step.kind is StepKind.DECIDE:
            return self._decide(step, data, index, time_us)
        if step.kind is StepKind.MAKE:
            return self._make(step, data, index, time_us)
        if step.kind is StepKind.DROP:
            self._release(step.transaction, 0)
            return 0
        if step.kind is StepKind.ASK:
            known = self.decided.setdefault(step.transaction, Decision(time_us + DECIDE_US, ()))
            return known.time_us if known.groups else 0
        if step.kind is StepKind.FORGET:
            for number in step.numbers:
                self.decided.pop(number, None)
            return 0
        raise UsageError(f"a group takes no step {step.kind.name}")

    def _hold(self, step: JointStep, data: pa.Buffer, time_us: int) -> int:
        if step.transaction in self.held:
            return self.held[step.transaction].time_us
        if len(self.held) >= HELD_MAX:
            raise LimitError.of(
                "joint_transactions", f"{HELD_MAX} transactions over several partitions are under way here: retry"
            )
        keys = self.look(data)
        if keys is None:
            keys = self._look(data, time_us)
        # As it is in the log: what shares the memory of many entries would keep all of them.
        part = HeldPart(step.transaction, step.group, time_us, pa.py_buffer(data.to_pybytes()), keys)
        self._keep({**self.held, step.transaction: part})
        return time_us

    def _look(self, data: pa.Buffer, time_us: int) -> dict[int, Keys]:
        """As `look`. Raises what is wrong with the part."""
        conditions, operations = payload.decode_together(EntryKind.JOINT, data)
        self.judge(conditions)
        for operation in operations:
            info = self.tree(operation.table).info
            if info.options.ttl_column and (operation.kind is EntryKind.ADD or info.options.merge):
                raise UsageError(
                    f"table {info.name!r}: a transaction over several partitions cannot add to rows that expire, nor change any "
                    "if they are merged: change one partition at a time, or choose partition_by so that what belongs together has the "
                    "same values there"
                )
        plan_all(operations, self.tree, time_us)
        return self._keys([*conditions, *operations])

    def _keys(self, parts: Sequence[payload.Condition | payload.Operation]) -> dict[int, Keys]:
        return keys_by_table(parts, lambda table: self.tree(table).info)

    def _keep(self, held: dict[int, HeldPart]) -> None:
        """Have these parts held from now on."""
        changed = [(self.held | held)[number] for number in self.held.keys() ^ held.keys()]
        self.held = held
        for table in {table for each in changed for table in each.keys} - {LEASES.id}:
            parts = tuple(each for each in held.values() if table in each.keys)
            self.show(self.tree(table).info.holding(parts))

    def _decide(self, step: JointStep, data: pa.Buffer, index: int, time_us: int) -> int:
        known = self.decided.get(step.transaction)
        if known is not None:
            self.note_idle(index)
            return known.time_us if known.groups else 0
        first, last = step.times
        _check_time(time_us, last)
        if time_us > first + DECIDE_US:
            self.note_idle(index)
            return 0
        if self.do_at_once(data, index) is None:
            conditions, operations = payload.decode_together(EntryKind.JOINT, data)
            self.judge(conditions)
            if operations:
                self.do(operations, index)
        self.decided[step.transaction] = Decision(time_us, step.numbers)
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
            done = self.do_at_once(data, index)
            if done is None and (operations := payload.decode_together(EntryKind.JOINT, data)[1]):
                return self.do(operations, index)
            return done or 0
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

    def state(self) -> Iterator[pa.RecordBatch]:
        """Rows of `STATE_SCHEMA`, a few at a time."""
        pieces = [[JointRow(number, known.time_us, known.groups, None) for number, known in self.decided.items()]]
        pieces += [[JointRow(part.transaction, part.time_us, (), part.part)] for part in self.held.values()]
        for piece in filter(None, pieces):
            rows = [row._asdict() | {"part": b"" if row.part is None else row.part.to_pybytes()} for row in piece]
            yield pa.RecordBatch.from_pylist(rows, STATE_SCHEMA)

    def restore(self, rows: Iterable[JointRow]) -> None:
        """Begin from what `decode_state` found. The tables are those of that state."""
        self.held, self.decided = {}, {}
        held: dict[int, HeldPart] = {}
        for row in rows:
            if row.part is None:
                self.decided[row.transaction] = Decision(row.time_us, row.groups)
                continue
            conditions, operations = payload.decode_together(EntryKind.JOINT, row.part)
            decides = payload.decode_step(row.part).group
            held[row.transaction] = HeldPart(
                row.transaction, decides, row.time_us, row.part, self._keys([*conditions, *operations])
            )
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
    ids = {each.id for each in info.definitions}
    for part in parts:
        operations = payload.decode_together(EntryKind.JOINT, part.part)[1]
        for step in plan_all([each for each in operations if each.table in ids], lambda _: tree, time_us):
            step.run(index, time_us)
    found = tree.data()
    assert isinstance(found, TableData)
    return found
