"""What came of a call that several partitions have taken parts of."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import Any

from marble.database.indexes import GroupIndexes
from marble.errors import REFUSALS, NotLeaderError, OutcomeUnknownError, UnavailableError, UsageError
from marble.runtime.lazy_future import ClientFuture, LazyFuture


def all_found(asked: Mapping[int, Future[Any]], join: Callable[[dict[int, Any]], object]) -> Future[Any]:
    """What `join` makes of the answers to look-ups, by partition. False if one is, or has failed: the other way has the errors."""
    found, turns = ClientFuture(), itertools.count(1)

    def take(_: Future[Any]) -> None:
        if next(turns) < len(asked):
            return
        try:
            answers = {number: answer.result() for number, answer in asked.items()}
            joined = all(answers.values()) and join(answers)
        except Exception:
            joined = False
        found.set_result(joined)

    for answer in asked.values():
        answer.add_done_callback(take)
    return found


class PartialOutcomes(LazyFuture):
    """The highest index at which partitions took their rows, once all have answered; or what came of those that did not take them.

    ``count``: how many take part. It is known before the first answers. ``first_group``: that of partition 0.
    """

    def __init__(self, table: str, count: int = 0, first_group: int = 0) -> None:
        self.count = count
        self._table = table
        self._first_group = first_group
        self._answers: list[tuple[int, Future[int]]] = []
        self._turns = itertools.count(1)
        """Who draws the last number finds all answers, whichever threads bring them."""

    @property
    def answered(self) -> set[int]:
        """The partitions that have, while others have not."""
        return {number for number, _ in [*self._answers]}

    def wait_for(self, number: int, future: Future[int]) -> None:
        """Partition `number` answers by `future`."""
        future.add_done_callback(lambda done: self.take(number, done))

    def take(self, number: int, done: Future[int]) -> None:
        """Partition `number` has answered."""
        self._answers.append((number, done))
        if next(self._turns) < self.count or self.done():
            return
        indexes: dict[int, int] = {}
        failed: dict[int, BaseException] = {}
        answers, self._answers = self._answers, []
        for each, answer in answers:
            if (error := answer.exception()) is None:
                group = self._first_group + each
                indexes[group] = max(indexes.get(group, 0), answer.result())
            else:
                failed[each] = error
        if failed:
            self.set_exception(self._error(failed))
        else:
            self.set_result(GroupIndexes.of(indexes))

    def _error(self, failed: dict[int, BaseException]) -> BaseException:
        undecided = (NotLeaderError, UnavailableError, OutcomeUnknownError)
        # What is wrong with the rows says more than who could not be reached.
        number, error = min(failed.items(), key=lambda item: isinstance(item[1], undecided))
        nothing_done = len(failed) == self.count and not any(
            isinstance(each, OutcomeUnknownError) for each in failed.values()
        )
        if nothing_done or self.count == 1 or not isinstance(error, (*REFUSALS, OutcomeUnknownError, UsageError)):
            return error
        done = f"table {self._table!r}: {self.count - len(failed)} of {self.count} partitions have done their part"
        told = (
            UsageError(f"{done}, and partition {number} has refused its own: {error}")
            if isinstance(error, UsageError)
            else OutcomeUnknownError(f"{done}, and partition {number} may not: {error}")
        )
        told.__cause__ = error
        return told
