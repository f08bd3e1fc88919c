"""Transactions that take several log entries. `marble.model.joint_changes` has the protocol."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import pyarrow as pa

from marble._core.router import Fanout, Pending, Request, Sequencer
from marble._core.rows import bytes_of_buffers
from marble.lsm.payload import TRANSACTION_OPERATIONS_MAX
from marble.model.joint_changes import (
    STAGED_IDLE_S,
    JointStep,
    StepKind,
    aborted,
    kept,
    locked,
    order_of,
    sealed,
)
from marble.model.refusals import too_large
from marble.model.requests import TableChange, TableCondition
from marble.router.tasks import Tasks
from marble.router.two_phase import Coordinator, GroupPart, answer_of

type Part = TableChange | TableCondition

STAGE_BYTES_MAX: Final = 4 << 20
"""Other writes of a group wait while a stage is applied."""

ROUND_STAGES: Final = 4
"""So many stages' worth is sent at a time, while the next ones are encoded."""

KEEP_ALIVE_S: Final = STAGED_IDLE_S / 4

_PART_BYTES: Final = 128
"""About what an entry takes for each part, besides its rows."""

_STEP_BYTES: Final = 1536
"""And for itself, with a step."""


def fits_entry(changes: Sequence[TableChange], conditions: Sequence[TableCondition], entry_bytes_max: int) -> bool:
    """Whether a transaction needs no stages."""
    if len(changes) + len(conditions) >= TRANSACTION_OPERATIONS_MAX:
        return False
    rough = 0
    for parts in (changes, conditions):
        for part in parts:
            rough += 4096 if part.batch is None else bytes_of_buffers(part.batch) + 256 * (part.batch.num_columns + 2)
    if rough <= entry_bytes_max // 2:
        return True
    return sum(map(_size, changes)) + sum(map(_size, conditions)) + _STEP_BYTES <= entry_bytes_max


def chunks(parts: Iterable[tuple[int, Part]], entry_bytes_max: int) -> Iterator[list[tuple[int, Part]]]:
    """The numbered `parts` in order, as many at a time as one stage takes. Large ones are cut by rows."""
    bytes_max = min(STAGE_BYTES_MAX, entry_bytes_max // 2)
    chunk: list[tuple[int, Part]] = []
    nbytes = 0
    for number, part in parts:
        for piece, size in _cut(part, bytes_max):
            if size + _STEP_BYTES > entry_bytes_max:
                raise too_large(size + _STEP_BYTES, entry_bytes_max)
            if chunk and (nbytes + size > bytes_max or len(chunk) >= TRANSACTION_OPERATIONS_MAX // 2):
                yield chunk
                chunk, nbytes = [], 0
            chunk.append((number, piece))
            nbytes += size
    if chunk:
        yield chunk


def _size(part: Part) -> int:
    if isinstance(part, TableChange) and part.batch is None:
        return len(part.lower or b"") + len(part.upper or b"") + 4 * _PART_BYTES
    return int(pa.ipc.get_record_batch_size(part.batch)) + _PART_BYTES


def _cut(part: Part, bytes_max: int) -> Iterator[tuple[Part, int]]:
    size, batch = _size(part), part.batch
    if size <= bytes_max or batch is None or batch.num_rows == 1:
        yield part, size
        return
    rows = max(1, batch.num_rows * bytes_max // size * 7 // 8)
    for first in range(0, batch.num_rows, rows):
        yield from _cut(replace(part, batch=batch.slice(first, rows)), bytes_max)


class StagedTransaction:
    """One attempt at a staged transaction. Its methods are steps of a `Procedure`.

    Parameters
    ----------
    locks
        By group, the conditions that lock its tables, and those on its leases.
    coordinator
        Has a part without rows for each of these groups, and for the one that decides.
    """

    def __init__(self, locks: Mapping[int, GroupPart], coordinator: Coordinator, tasks: Tasks) -> None:
        self._number = tasks.transaction_number()
        self._locks = locks
        self._groups = sorted(locks, key=order_of)
        self._coordinator = coordinator
        self._tasks = tasks
        self._keep_alives: dict[int, Request] = {}
        self.is_open = False

    def covers(self, locks: Mapping[int, GroupPart]) -> bool:
        """Whether it has locked all that `locks` name."""

        def named(parts: Mapping[int, GroupPart]) -> set[tuple[int, int]]:
            return {(group, each.table.id) for group, part in parts.items() for each in part.conditions}

        return named(locks) <= named(self._locks)

    def begin(self) -> Generator[Pending]:
        """Lock the tables. They stay locked until `commit` or `abort` has ended, or this process does."""
        coordinator = self._coordinator
        yield from coordinator.confirm()
        self.is_open = True
        self._tasks.after(self._keep_alive, KEEP_ALIVE_S)
        try:
            yield from coordinator.run(
                locked(self._number, self._groups, coordinator.decides, StepKind.BEGIN), self._locks
            )
        except BaseException:
            self.abandon()
            raise

    def commit(
        self, stages: Iterator[Mapping[int, GroupPart]], advanced: Callable[[], object]
    ) -> Generator[Pending, None, int | None]:
        """Send `stages` and commit. Returns the log index, or None if a group has aborted it. `advanced` is called after each round."""
        coordinator, encode = self._coordinator, partial(self._next_round, stages)
        try:
            sent: list[tuple[GroupPart, Request]] = []
            while True:
                yield Fanout([*(request for _, request in sent), encoded := self._tasks.call(encode)])
                advanced()
                answers = [answer_of(request, part) for part, request in sent]
                if not (yield from coordinator.run(kept(self._number, self._groups, answers))):
                    return None
                if encoded.error is not None:
                    yield from self.abort()
                if not (sent := encoded.result()):
                    break
            self.abandon()
            if not (yield from coordinator.run(sealed(self._number, self._groups, coordinator.decides))):
                return None
            return coordinator.index
        finally:
            self.abandon()

    def abort(self) -> Generator[Pending]:
        self.abandon()
        yield from self._coordinator.run(aborted(self._number, self._groups))

    def abandon(self) -> None:
        """Stop keeping it alive. Unless it is sealed, each group then aborts it within seconds."""
        self.is_open = False
        self._tasks.cancel(self._keep_alive)

    def _next_round(self, stages: Iterator[Mapping[int, GroupPart]]) -> list[tuple[GroupPart, Request]]:
        step = JointStep(StepKind.STAGE, self._number)
        parts = [part for _, stage in zip(range(ROUND_STAGES), stages, strict=False) for part in stage.values()]
        return [(part, part.step(step)) for part in parts]

    def _keep_alive(self) -> None:
        if not self.is_open:
            return
        due = [each for each in self._groups if each not in self._keep_alives or self._keep_alives[each].done]
        step = JointStep(StepKind.STAGE, self._number)
        requests = {group: self._coordinator.parts[group].step(step) for group in due}
        self._keep_alives |= requests
        if requests:
            Sequencer(STAGED_IDLE_S, clock=self._tasks.now).submit(Fanout([*requests.values()]), False)
        self._tasks.after(self._keep_alive, KEEP_ALIVE_S)
