"""The steps of two-phase commit in Python. Stages are compared with single entries instead, in `lsm.test_staging`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

import pyarrow as pa
from reference.applier.parts import keys_of, parts_of

from marble.errors import LimitError, UnavailableError, UsageError
from marble.lsm import payload
from marble.lsm.joint_changes import Decision
from marble.lsm.working_state import WorkingState
from marble.model.joint_changes import DECIDE_US, HELD_MAX, HeldPart, JointStep, Keys, StepKind
from marble.model.leases import LEASES
from marble.model.schema import TableInfo
from marble.types import EntryKind


@dataclass
class TwoPhase:
    """`plan` tries the parts of an entry, and `operate` executes them."""

    working: WorkingState
    plan: Callable[..., object]
    operate: Callable[[Sequence[payload.Operation], int], int]
    held: dict[int, HeldPart] = field(default_factory=dict)
    decided: dict[int, Decision] = field(default_factory=dict)
    unsealed = ()

    def state(self) -> Iterator[pa.RecordBatch]:
        """The oracle's snapshots are never restored."""
        return iter(())

    def is_locked(self, table: TableInfo, key: bytes | None = None) -> bool:
        locked = [part.keys[table.origin] for part in self.held.values() if table.origin in part.keys]
        return any(key is None or key in keys.single for keys in locked)

    def take(self, index: int, time_us: int, data: pa.Buffer) -> int:
        """Entry `index` takes a step at `time_us`. Returns what it answers."""
        step = payload.decode_step(data)
        self.decided = {
            number: known for number, known in self.decided.items() if known.groups or known.time_us >= time_us
        }
        if step.kind not in (StepKind.DECIDE, StepKind.MAKE):
            self.working.applier.note_idle(index)
        if step.kind is StepKind.HOLD:
            return self._hold(step, data, index, time_us)
        if step.kind is StepKind.DECIDE:
            return self._decide(step, data, index, time_us)
        if step.kind is StepKind.MAKE:
            return self._make(step, data, index, time_us)
        if step.kind is StepKind.DROP:
            self._release(step.transaction)
            return 0
        if step.kind is StepKind.ASK:
            known = self.decided.setdefault(step.transaction, Decision(time_us + DECIDE_US, ()))
            return known.time_us if known.groups else 0
        if step.kind is StepKind.FORGET:
            for number in step.numbers:
                self.decided.pop(number, None)
            return 0
        raise UsageError(f"a group takes no step {step.kind.name}")

    def _hold(self, step: JointStep, data: pa.Buffer, index: int, time_us: int) -> int:
        if step.transaction in self.held:
            return self.held[step.transaction].time_us
        if len(self.held) >= HELD_MAX:
            raise LimitError.of(
                "joint_transactions", f"{HELD_MAX} distributed transactions are pending in this partition: retry later"
            )

        def check_preparable(operation: payload.Operation) -> None:
            info = self.working.table(operation.table)
            expires_by_time = info.options.ttl_column and not info.options.ttl_watermark
            if expires_by_time and (operation.kind in payload.COLUMN_KINDS or info.options.merge):
                raise UsageError(
                    f"table {info.name!r}: a transaction over several partitions cannot add to rows that expire, nor change any "
                    "if they are merged: change one partition at a time, or choose partition_by so that what belongs together has the "
                    "same values there"
                )

        self.plan(parts := parts_of(EntryKind.JOINT, data), index, check_preparable)
        keys: dict[int, Keys] = {}
        for part in parts:
            info = LEASES if part.table == LEASES.id else self.working.table(part.table)
            keys[info.origin] = keys.get(info.origin, Keys()) | keys_of(part, info)
        self.held[step.transaction] = HeldPart(step.transaction, step.group, time_us, data, keys)
        self.show_locks()
        return time_us

    def show_locks(self) -> None:
        """Set ``held`` in the definition of each tree, where conditions and operations look for it."""
        for tree in self.working.trees.values():
            tree.info = tree.info.holding(tuple(part for part in self.held.values() if tree.info.origin in part.keys))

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
        self.operate(parts_of(EntryKind.JOINT, data), index)
        self.decided[step.transaction] = Decision(time_us, step.numbers)
        return time_us

    def _make(self, step: JointStep, data: pa.Buffer, index: int, time_us: int) -> int:
        part = self.held.get(step.transaction)
        if part is None:
            raise UsageError("this part of a transaction has been made, or was given up")
        [decided] = step.times
        _check_time(time_us, decided)
        operations = payload.decode_together(EntryKind.JOINT, data)[1]
        if operations != payload.decode_together(EntryKind.JOINT, part.part)[1]:
            raise UsageError("a transaction has held something else than it is to make")
        self._release(step.transaction)
        return self.operate(operations, index)

    def _release(self, transaction: int) -> None:
        self.held.pop(transaction, None)
        self.show_locks()


def _check_time(time_us: int, earliest_us: int) -> None:
    if time_us < earliest_us:
        raise UnavailableError(f"the clocks of two partitions differ by {earliest_us - time_us} us: retry")
