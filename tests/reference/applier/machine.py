"""A `TableMachine` that applies data entries in Python, one at a time: the oracle for the native applier."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence
from typing import Any

import pyarrow as pa
from reference.applier.conditions import check_condition, check_lease
from reference.applier.operations import apply_steps, delete_range, plan_all
from reference.applier.parts import parts_of
from reference.applier.two_phase import TwoPhase

from marble._core.raft import Proposal, build_entries, entry_heads, payload_at
from marble.errors import ConditionError, MovedError, UnavailableError, UsageError
from marble.lsm import payload
from marble.lsm.keyrange import KeyRange
from marble.lsm.machine import TableMachine
from marble.model.features import LEVEL_OF
from marble.model.leases import LEASES
from marble.model.machine import Result
from marble.types import EntryKind

DATA_KINDS = {*payload.OPERATION_KINDS, *payload.TOGETHER, EntryKind.EXPIRE}


class ReferenceMachine(TableMachine):
    """Keeps its tables in memory. It shares the catalog and the session table with the real one."""

    def __init__(self) -> None:
        super().__init__()
        self._kinds: dict[int, EntryKind] = {}
        self._execute_other = self._entries.execute
        self._entries.execute = self._execute  # type: ignore[method-assign]
        self._entries._applier = _Purging(self._applier)  # type: ignore[assignment]
        self.joint = self._steps = TwoPhase(self._working, self.plan, self.operate)  # type: ignore[assignment]
        self._working.is_locked = self._steps.is_locked  # type: ignore[method-assign]

    def apply(self, entries: pa.RecordBatch) -> list[Result]:
        """Passes data entries off as commands, which the native loop leaves to Python."""
        results = []
        for row, (index, kind, session, sequence, time_us, table) in enumerate(entry_heads(entries)):
            entry = entries.slice(row, 1)
            if kind in DATA_KINDS:
                self._kinds[index] = EntryKind(kind)
                command = Proposal(EntryKind.COMMAND, table, payload_at(entries, row), session, sequence)
                entry = build_entries(0, index, 1, [command], time_us)
            results += super().apply(entry)
        return results

    def _execute(self, kind: int, index: int, session: int, table: int, data: pa.Buffer) -> Result:
        real = self._kinds.pop(index, None)
        if real is None:
            result = self._execute_other(kind, index, session, table, data)
            self._steps.show_locks()
            return result
        if real in LEVEL_OF:
            self._applier.reach(LEVEL_OF[real], index)
        try:
            if real is EntryKind.JOINT:
                return Result(self._steps.take(index, self._applier.time_us, data))
            if real not in payload.TOGETHER:
                return Result(self.operate([payload.Operation(real, table, data)], index))
            return Result(self.operate(parts_of(real, data), index))
        except (UsageError, ConditionError, MovedError, UnavailableError) as error:
            return Result(error_code=error.code, message=str(error))

    def plan(
        self, parts: Sequence[Any], index: int, check_first: Callable[[payload.Operation], object] | None = None
    ) -> Any:
        working, applier = self._working, self._applier

        def require(number: int, condition: payload.Condition, seen: Callable[[], Any]) -> None:
            if condition.table == LEASES.id:
                check_lease(number, condition, working.leases, applier.time_us)
            else:
                check_condition(number, condition, seen(), index, applier.dated_from)

        def has_table(operation: payload.Operation) -> object:
            return operation.kind is not EntryKind.ADD or working.tree(operation.table)

        return plan_all(parts, working.tree, applier.time_us, require, check_first or has_table)

    def operate(self, parts: Sequence[Any], index: int) -> int:
        applied = apply_steps(self.plan(parts, index), index, self._applier.time_us)
        self._working.touched.update(applied.touched)

        def dated(kept: Sequence[tuple[int, Any]]) -> list[tuple[int, pa.Buffer, pa.RecordBatch]]:
            return [(table, pa.py_buffer(array("Q", [index]) * rows.num_rows), rows) for table, rows in kept]

        self.outcomes.note_sums(dated(applied.sums))
        if any(rows is None for _, rows in applied.replaced):
            self.outcomes.replaced.note_lost(index)
        elif applied.replaced:
            self.outcomes.replaced.note(dated(applied.replaced))
        return applied.rows


class _Purging:
    """Stands in for the native applier where a catalog entry deletes rows."""

    def __init__(self, applier: object) -> None:
        self._applier = applier

    def __getattr__(self, name: str) -> Any:
        return getattr(self._applier, name)

    def purge(self, table: int, lower: bytes, index: int, working: Any) -> None:
        delete_range(working.tree(table), KeyRange(lower), index, self.time_us)
