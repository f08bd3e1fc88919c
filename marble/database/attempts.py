"""Runs a transaction again while it conflicts with other writers.

After a conflict, the transactions of one database that begin with the same row queue, since all but one would fail each time.
The queue only saves work: one that does not move is dissolved.
"""

from __future__ import annotations

import contextlib
import os
import random
import time
from collections.abc import Callable, Hashable, Iterator
from typing import Final

import pyarrow as pa

from marble._core.rows import KeyCodec
from marble.database.workspace import Workspace
from marble.errors import ConditionError, MarbleError, Reason
from marble.model.schema import TableInfo
from marble.router.router import Router
from marble.runtime.deadlines import left_s
from marble.runtime.threads import Event
from marble.runtime.waiting_lines import WaitingLines

STANDSTILL_S: Final = 5.0
"""How long one attempt keeps the others in its queue waiting."""

PAUSE_MIN_S: Final = 0.0005
PAUSE_MAX_S: Final = 0.05
"""Of the random pause before an attempt, which doubles with each conflict after the first."""

LOCKING_ROWS: Final = 1000
"""A statement that has read so many rows would conflict with any steady writer again. Its next attempt locks the table."""

_queues = WaitingLines()
os.register_at_fork(after_in_child=_queues.__init__)  # type: ignore[misc]  # Their threads are the parent's.


class Conflicts:
    """Those of one transaction, which is retried for `timeout_s` seconds."""

    def __init__(self, timeout_s: float) -> None:
        self.count = 0
        self.deadline = time.monotonic() + left_s(timeout_s)

    def pause_s(self, conflict: ConditionError) -> float:
        """How long to wait after `conflict`. Raises ConditionError if the time is up."""
        self.count += 1
        pause_s = 0.0 if self.count == 1 else random.random() * min(PAUSE_MAX_S, PAUSE_MIN_S * 2 ** min(self.count, 16))
        if time.monotonic() + pause_s >= self.deadline:
            text = f"all {self.count} attempts conflicted with other writers; read fewer rows, or allow more time. Last: {conflict}"
            raise ConditionError(text, None, conflict.row).because(Reason.CONFLICT)
        return pause_s


@contextlib.contextmanager
def raising_conflicts() -> Iterator[None]:
    """Suppresses marble's other errors."""
    try:
        yield
    except MarbleError as error:
        if error.reason is Reason.CONFLICT:
            raise


def validation_after(work: Workspace, error: Exception) -> Workspace | None:
    """What finds out whether `error` came of inconsistent reads, if it may have."""
    is_about_rows = not error.is_conflict if isinstance(error, ConditionError) else not isinstance(error, MarbleError)
    return work.reads_only() if is_about_rows and not work.reads.is_one_snapshot else None


class _Turn:
    """A place in the queue for a row, which is taken when that is needed and lasts for one attempt."""

    def __init__(self, router: Router, conflicts: Conflicts) -> None:
        self._database = id(router)
        self._conflicts = conflicts
        self._place = contextlib.ExitStack()
        self._queue: Hashable = None

    def wait(self, table: TableInfo, keys: pa.RecordBatch) -> None:
        [first] = KeyCodec(table.key_schema).encode(keys.slice(0, 1)).to_pylist()
        queue = self._queue = self._database, table.name, first
        if not (self._conflicts.count or _queues.first(queue)):
            return
        called, before, deadline = Event(), None, self._conflicts.deadline
        self._place.enter_context(_queues.join(called, queue))
        while not called.is_set() and (head := _queues.first(queue)) is not before:
            before = head
            called.wait(left_s(min(STANDSTILL_S, deadline - time.monotonic())))
        if not called.is_set() and left_s(deadline - time.monotonic()) > 0:
            _queues.dissolve(queue)  # Its head may have been interrupted, and be kept by the traceback.

    def end(self, *, dissolves: bool = False) -> None:
        if dissolves and self._queue is not None:
            _queues.dissolve(self._queue)
        self._place.close()


def attempted[T](
    router: Router,
    act: Callable[[Workspace], T],
    *,
    timeout_s: float | None = None,
    may_lock: bool = False,
    spill_directory: str | None = None,
) -> tuple[T, int | None]:
    """Call `act` and commit what it has collected, until that does not conflict. Returns its result and the log index.

    `may_lock`: `act` is marble's own, and may run while its tables are locked.
    """
    conflicts = Conflicts(router.change_s if timeout_s is None else timeout_s)
    locked: list[TableInfo] = []
    while True:
        work, turn = Workspace(router, None, spill_directory), _Turn(router, conflicts)
        work.before_look_up = None if locked else turn.wait
        try:
            if locked:
                work.lock(locked)
            found = _attempt(work, act)
            turn.end(dissolves=not work.changes)  # Most likely the others will not write either.
            return found
        except ConditionError as error:
            if not error.is_conflict:
                raise
            conflict = error
        finally:
            turn.end()
            work.close()
        if may_lock and not locked and work.changes and work.reads.row_count > LOCKING_ROWS:
            locked = [*{change.table.id: change.table for change in work.changes}.values()]
        elif pause_s := conflicts.pause_s(conflict):
            router.sleep(pause_s)


def _attempt[T](work: Workspace, act: Callable[[Workspace], T]) -> tuple[T, int | None]:
    try:
        return act(work), work.run()
    except Exception as error:
        if (validation := validation_after(work, error)) is not None:
            with raising_conflicts():
                validation.run()
        raise
