"""What came of a write that several partitions have taken parts of."""

from __future__ import annotations

import threading
from concurrent.futures import Future

from marble.database.indexes import GroupIndexes
from marble.errors import REFUSALS, NotLeaderError, OutcomeUnknownError, UnavailableError, UsageError
from marble.runtime.settling import EngineFuture


class PartialOutcomes(EngineFuture):
    """The highest index at which partitions took their rows, once all have answered; or what came of those that did not take them.

    ``count``: how many take part. It is known before the first answers. ``first_group``: that of partition 0.
    """

    def __init__(self, table: str, count: int = 0, first_group: int = 0) -> None:
        super().__init__()
        self.set_running_or_notify_cancel()
        self.count = count
        self._table = table
        self._lock = threading.Lock()
        self._first_group = first_group
        self._answered = 0
        self._indexes: dict[int, int] = {}
        self._failed: dict[int, BaseException] = {}

    def wait_for(self, number: int, future: Future[int]) -> None:
        """Partition `number` answers by `future`."""
        future.add_done_callback(lambda done: self.take(number, done))

    def take(self, number: int, done: Future[int]) -> None:
        """Partition `number` has answered."""
        error = done.exception()
        with self._lock:
            self._answered += 1
            if error is None:
                group = self._first_group + number
                self._indexes[group] = max(self._indexes.get(group, 0), done.result())
            else:
                self._failed[number] = error
            if self._answered < self.count:
                return
        if self._failed:
            self.set_exception(self._error())
        else:
            self.set_result(GroupIndexes.of(self._indexes))

    def _error(self) -> BaseException:
        undecided = (NotLeaderError, UnavailableError, OutcomeUnknownError)
        # What is wrong with the rows says more than who could not be reached.
        number, error = min(self._failed.items(), key=lambda item: isinstance(item[1], undecided))
        nothing_done = len(self._failed) == self.count and not any(
            isinstance(each, OutcomeUnknownError) for each in self._failed.values()
        )
        if nothing_done or self.count == 1 or not isinstance(error, (*REFUSALS, OutcomeUnknownError, UsageError)):
            return error
        done = (
            f"table {self._table!r}: {self.count - len(self._failed)} of {self.count} partitions have done their part"
        )
        told = (
            UsageError(f"{done}, and partition {number} has refused its own: {error}")
            if isinstance(error, UsageError)
            else OutcomeUnknownError(f"{done}, and partition {number} may not: {error}")
        )
        told.__cause__ = error
        return told
