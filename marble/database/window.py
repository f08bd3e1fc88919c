"""Writing a stream: many batches in flight, in order, within bounds."""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from types import TracebackType
from typing import Final

from marble.errors import ConditionError, MarbleError, OutcomeUnknownError
from marble.model.conditions import explained
from marble.model.requests import TableCondition
from marble.router.indexes import following
from marble.router.router import EMBEDDED_TIMEOUT_S

WRITES_IN_FLIGHT_MAX: Final = 64
"""Batches of one stream that wait for their acknowledgement. More would not fill a sync any better."""

WRITES_IN_FLIGHT_BYTES_MAX: Final = 32 << 20
"""Bytes of them (one batch may always fly), so that a stream of large batches does not pile up in memory."""

LATE_CAUSES: Final = "(no majority of the nodes, or a disk that hangs?)"


def undecided(timeout_s: float) -> OutcomeUnknownError:
    """What a write ends in that has no answer after so long."""
    return OutcomeUnknownError(
        f"the write was not decided within {timeout_s:.3g} s {LATE_CAUSES}: it may still take effect"
    )


def outcome[T](future: Future[T], timeout_s: float = EMBEDDED_TIMEOUT_S) -> T:
    """Wait for a proposal. Raises its error, or OutcomeUnknownError if there is none in time."""
    try:
        return future.result(timeout_s)
    except TimeoutError:
        raise undecided(timeout_s) from None


def told(error: ConditionError, conditions: Sequence[TableCondition]) -> MarbleError:
    """`error`, of a transaction with `conditions`, as a caller can use it."""
    return explained(error, [condition.table for condition in conditions])


def nothing_done(index: int = 0) -> Future[int]:
    """What has nothing to wait for: `index`, or 0 if there was nothing to do."""
    future: Future[int] = Future()
    future.set_result(index)
    return future


def at_batch(number: int, table: str) -> str:
    """The note on an error that says which batch of a stream it is about."""
    return f"at batch {number} of the stream into table {table!r}"


def noted(error: Exception, *notes: str) -> Exception:
    """`error` with `notes`. One of marble's is copied for that: all whose writes went out together have the same."""
    if isinstance(error, MarbleError):
        shared, error = error, copy.copy(error).with_traceback(error.__traceback__)
        error.__notes__ = [*getattr(shared, "__notes__", ())]
    for note in notes:
        error.add_note(note)
    return error


class WriteWindow:
    """The writes of one stream that are in flight, oldest first.

    Leaving it on an error waits for what still flies, so that no earlier call of the stream is at work after the error.

    Attributes
    ----------
    is_cut
        Whether some are parts of what the caller gave, which cannot count them.
    """

    def __init__(self, table: str, before_each: Callable[[], object] = lambda: None) -> None:
        self.is_cut = False
        self._before_each = before_each
        self._table = table
        self._flying: deque[tuple[Future[int], int, int]] = deque()
        self._bytes = 0
        self._taken = 0
        self._rows = 0  # of those that were taken
        self._failed: tuple[int, int] | None = None
        self._index = 0

    def __enter__(self) -> WriteWindow:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if isinstance(error, Exception):
            number, row = self._failed or (self._taken + 1, self._rows)
            # Errors of later ones add nothing to the first, which is the one that is raised.
            first = self._taken - len(self._flying) + 1
            for place, (future, _, start) in enumerate(self._flying, first):
                try:
                    future.result()
                except Exception:
                    if place < number:
                        number, row = place, start
            cut = [f"it is one that marble has cut: the {row:,} rows or keys before it are written"] * self.is_cut
            if (own := noted(error, at_batch(number, self._table), *cut)) is not error:
                raise own from error.__cause__

    def add(self, future: Future[int], size: int, rows: int) -> None:
        """Take in what was sent: its `size` in bytes, and its number of `rows`."""
        self._flying.append((future, size, self._rows))
        self._rows += rows
        self._bytes += size
        self._taken += 1

    def make_room(self, size: int) -> None:
        self._before_each()
        while self._flying and (
            len(self._flying) >= WRITES_IN_FLIGHT_MAX or self._bytes + size > WRITES_IN_FLIGHT_BYTES_MAX
        ):
            self.wait_one()

    def wait_one(self) -> bool:
        """Wait for the oldest write and raise its error; False if none flies."""
        if not self._flying:
            return False
        future, size, row = self._flying.popleft()
        self._bytes -= size
        try:
            self._index = following(self._index, future.result())
        except Exception:
            self._failed = self._taken - len(self._flying), row
            raise
        return True

    def finish(self) -> int:
        """Wait for all; the index of the last one, 0 if there was none."""
        while self.wait_one():
            pass
        return self._index
