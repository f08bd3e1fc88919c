"""The result of a call of which several partitions have each taken a part."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from typing import Any

from marble._core.router import Pending
from marble.errors import REFUSALS, OutcomeUnknownError, UsageError
from marble.model.schema import TableInfo
from marble.router.connections import RETRIED
from marble.router.indexes import GroupIndexes
from marble.runtime.lazy_future import LazyFuture


def combined(table: TableInfo, numbers: Sequence[int], parts: Sequence[Pending]) -> int:
    """The log indexes at which the partitions with these `numbers` did their `parts`. Raises if one has failed."""
    indexes: dict[int, int] = {}
    failed: dict[int, BaseException] = {}
    for number, part in zip(numbers, parts, strict=True):
        if part.error is None:
            group = table.group(number)
            indexes[group] = max(indexes.get(group, 0), part.result())
        else:
            failed[number] = part.error
    if not failed:
        return GroupIndexes.of(indexes)
    # What is wrong with the rows says more than which node could not be reached.
    number, error = min(failed.items(), key=lambda item: isinstance(item[1], RETRIED))
    nothing_done = not indexes and not any(isinstance(each, OutcomeUnknownError) for each in failed.values())
    if nothing_done or len(parts) == 1 or not isinstance(error, (*REFUSALS, OutcomeUnknownError, UsageError)):
        raise error
    done = f"table {table.name!r}: {len(parts) - len(failed)} of {len(parts)} partitions have done their part"
    if isinstance(error, UsageError):
        raise UsageError(f"{done}, and partition {number} has refused its own: {error}") from error
    raise OutcomeUnknownError(f"{done}, and partition {number} may not: {error}") from error


def all_found(asked: Mapping[int, Future[Any]], join: Callable[[dict[int, Any]], object]) -> Future[Any]:
    """What `join` makes of the answers to look-ups, by partition. False if one is, or has failed."""
    found, arrivals = LazyFuture(), itertools.count(1)

    def take(_: Future[Any]) -> None:
        if next(arrivals) < len(asked):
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
