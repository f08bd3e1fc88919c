"""A transaction over several groups, as its caller carries it out: see `marble.model.joint_changes`."""

from __future__ import annotations

import json
import math
import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from marble.database.backend import JointBackend
from marble.database.indexes import GroupIndexes
from marble.errors import ConditionError, MarbleError, UnavailableError
from marble.model.joint_changes import Answer, JointStep, StepKind, Steps, carried_out, order_of
from marble.model.requests import TableChange, TableCondition

AGAIN_S: Final = 0.01

FRESH_S: Final = 0.25
"""A group that has decided so long ago is taken to be there."""


@dataclass(slots=True)
class GroupPart:
    """What a transaction is to do in one group, and the places that its conditions have among all."""

    backend: JointBackend
    changes: list[TableChange] = field(default_factory=list)
    conditions: list[TableCondition] = field(default_factory=list)
    numbers: list[int] = field(default_factory=list)

    def confirm(self) -> None:
        """Raise UnavailableError unless a read shows that the group has a majority."""
        if some := self.changes or self.conditions:
            self.backend.find(some[0].table.name)
        else:
            self.backend.tables()


def change_all(
    parts: Mapping[int, GroupPart],
    decided_at: dict[int, float],
    each: Callable[[Callable[[tuple[int, JointStep]], Answer], Steps], Sequence[Answer]],
    deadline: float,
    pause: Callable[[float], object],
) -> int:
    """Have all groups make their `parts`, or none. Returns the highest index at which one did.

    `decided_at` keeps from call to call when each group last decided (``time.monotonic()``).
    `each` gives what a function gives for each of some steps, taken at the same time. `pause` waits for so many seconds.

    Raises
    ------
    ConditionError
        One does not hold.
    OutcomeUnknownError
        Whether all make them or none is not known.
    MarbleError
        What one of them answered: none has made anything.
    """
    made: dict[int, int] = {}

    def patiently[T](call: Callable[[], T]) -> T:
        while True:
            try:
                return call()
            except UnavailableError:
                # Nothing was done: its clock may be behind, say. A pause ends early when the database is closed.
                if time.monotonic() + AGAIN_S > deadline or pause(AGAIN_S):
                    raise

    def take(order: tuple[int, JointStep]) -> Answer:
        group, step = order
        part = parts[group]
        judges = step.kind in (StepKind.HOLD, StepKind.DECIDE)
        changes = part.changes if judges or step.kind is StepKind.MAKE else ()
        conditions = part.conditions if judges else ()
        try:
            index, answer = patiently(lambda: part.backend.change_jointly(step, changes, conditions))
        except ConditionError as error:
            return _renumbered(error, part.numbers)
        except MarbleError as error:
            return error
        if step.kind is StepKind.DECIDE:
            decided_at[group] = time.monotonic()
        if step.kind is not StepKind.HOLD:
            made[group] = index
        return answer

    def take_all(orders: Steps) -> Sequence[Answer]:
        try:
            return each(take, orders)
        except MarbleError, RuntimeError:
            if orders[0][1].kind in (StepKind.HOLD, StepKind.DECIDE):
                raise
            return []  # The database is closed, or lacks threads. The transaction is decided all the same, and all will hear of it.

    # What is held for a group that is away stays held until that is back.
    decides = max(parts, key=order_of)
    if time.monotonic() - decided_at.get(decides, -math.inf) > FRESH_S:
        patiently(parts[decides].confirm)
    while True:
        steps = carried_out(secrets.randbits(63) + 1, parts)
        try:
            orders = next(steps)
            while True:
                orders = steps.send(take_all(orders))
        except StopIteration as end:
            if end.value:
                return GroupIndexes.of(made)
        if time.monotonic() > deadline:
            raise UnavailableError("the transaction took too long, and nothing of it was done: retry")


def _renumbered(error: ConditionError, numbers: Sequence[int]) -> ConditionError:
    """`error`, as `marble.model.conditions.failed` made it, with the number that its condition has among all."""
    text, _, detail = str(error).partition("\n")
    try:
        told = json.loads(detail)
        told["condition"] = numbers[told["condition"]]
    except ValueError, LookupError, TypeError:
        return error
    return ConditionError(f"{text}\n{json.dumps(told)}")
