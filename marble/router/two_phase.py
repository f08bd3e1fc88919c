"""Transactions as requests to their groups. The caller coordinates the two-phase commit of `marble.model.joint_changes`."""

from __future__ import annotations

import json
import math
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from marble._core.router import Fanout, Pending, Request
from marble.errors import ConditionError, MarbleError, UnavailableError
from marble.lsm import payload
from marble.model.joint_changes import LOCKING, Answer, JointStep, StepKind, Steps, carried_out, order_of
from marble.model.leases import LEASES
from marble.model.partitioning import FIRST_GROUP
from marble.model.requests import TableChange, TableCondition
from marble.router.group import Group
from marble.router.indexes import GroupIndexes
from marble.router.tasks import Tasks

AGAIN_S: Final = 0.01

FRESH_S: Final = 0.25
"""A group that has decided so long ago is taken to be there."""


@dataclass(slots=True)
class GroupPart:
    """What a transaction does in one group. ``numbers``: of its conditions among all; ``route``: to one of its tables."""

    group: Group
    route: object
    changes: list[TableChange] = field(default_factory=list)
    conditions: list[TableCondition] = field(default_factory=list)
    numbers: list[int] = field(default_factory=list)

    def request(self) -> Request:
        """The whole transaction, if no other group takes part."""
        group, conditional = self.group, bool(self.conditions)
        kind, body = payload.encode_together(self.changes, self.conditions)
        mark = None if group.number < FIRST_GROUP else lambda index: GroupIndexes.of({group.number: index})
        return Request(
            group.changes, kind, self._newest_table(), body, self.route, None, group.number, mark, conditional
        )

    def step(self, step: JointStep) -> Request:
        judges = step.kind in (*LOCKING, StepKind.DECIDE, StepKind.STAGE)
        changes = self.changes if judges or step.kind is StepKind.MAKE else ()
        kind, body = payload.encode_together(changes, self.conditions if judges else (), step)
        queue = self.group.stages if step.kind is StepKind.STAGE else self.group.control
        return Request(queue, kind, self._newest_table(), body, self.route)

    def bare(self) -> GroupPart:
        """For steps that carry no rows."""
        return GroupPart(self.group, self.route)

    def confirm(self) -> None:
        """Raise UnavailableError unless a read shows that the group has a majority."""
        if some := self.changes or self.conditions:
            self.group.find(some[0].table.name)
        else:
            self.group.read(lambda tables: tables.tables())

    def _newest_table(self) -> int:
        newest = max((change.table.id for change in self.changes), default=0)
        return max([newest, *(each.table.id for each in self.conditions if each.table is not LEASES)])


class Coordinator:
    """Takes the steps of one transaction.

    Parameters
    ----------
    parts
        By group. The last in `order_of` decides.
    decided_at
        Keeps from one transaction to the next when each group last decided, by `Tasks.now`.
    """

    def __init__(self, parts: Mapping[int, GroupPart], decided_at: dict[int, float], tasks: Tasks) -> None:
        self.parts = parts
        self.decides = max(parts, key=order_of)
        self._decided_at = decided_at
        self._tasks = tasks
        self._committed: dict[int, int] = {}

    @property
    def index(self) -> int:
        """The log indexes at which the groups have committed."""
        if max(self.parts) < FIRST_GROUP:
            return self._committed[self.decides]
        return GroupIndexes.of(self._committed)

    def commit(self) -> Generator[Pending, None, int]:
        """Have all groups commit their parts, or none. Returns `index`.

        Raises
        ------
        ConditionError
            A condition does not hold.
        OutcomeUnknownError
            Whether all commit or none is not known.
        MarbleError
            What one group answered; none has committed.
        """
        yield from self.confirm()
        while not (yield from self.run(carried_out(self._tasks.transaction_number(), self.parts))):
            if not (yield from _pause(self._tasks)):
                raise took_too_long()
        return self.index

    def confirm(self) -> Generator[Pending]:
        """Make sure that the deciding group is there. Rows that are locked for one that is away stay locked until it is back."""
        while self._tasks.now() - self._decided_at.get(self.decides, -math.inf) > FRESH_S:
            yield (confirmed := self._tasks.call(self.parts[self.decides].confirm))
            if not isinstance(confirmed.error, UnavailableError) or not (yield from _pause(self._tasks)):
                confirmed.result()
                break

    def run[T](
        self, protocol: Generator[Steps, Sequence[Answer], T], parts: Mapping[int, GroupPart] | None = None
    ) -> Generator[Pending, None, T]:
        """Take the steps of `protocol`, with other `parts` if they are given, and return its result."""
        parts = parts or self.parts
        try:
            steps = next(protocol)
            while True:
                taken = [*zip(steps, (yield from _take(parts, steps, self._tasks)), strict=True)]
                for (group, step), request in taken:
                    if request.error is None and step.kind is StepKind.DECIDE:
                        self._decided_at[group] = self._tasks.now()
                    if request.error is None and step.kind in (StepKind.DECIDE, StepKind.MAKE):
                        self._committed[group] = request.result()
                steps = protocol.send([answer_of(request, parts[group]) for (group, _), request in taken])
        except StopIteration as end:
            result: T = end.value
            return result


def took_too_long() -> UnavailableError:
    return UnavailableError("the transaction took too long, and nothing of it was done: retry")


def _take(parts: Mapping[int, GroupPart], steps: Steps, tasks: Tasks) -> Generator[Pending, None, list[Request]]:
    """Take `steps` at the same time. One that had no effect is repeated: the group's clock may be behind, say."""
    taken = [parts[group].step(step) for group, step in steps]
    again = [*range(len(steps))]
    while again:
        yield Fanout([taken[at] for at in again])
        again = [at for at in again if isinstance(taken[at].error, UnavailableError)]
        if again and not (yield from _pause(tasks)):
            break
        for at in again:
            taken[at] = parts[steps[at][0]].step(steps[at][1])
    return taken


def _pause(tasks: Tasks) -> Generator[Pending, None, bool]:
    """False: the time is up."""
    yield (pause := tasks.pause(AGAIN_S))
    return pause.error is None


def answer_of(request: Request, part: GroupPart) -> Answer:
    if isinstance(request.error, ConditionError):
        return _renumbered(request.error, part.numbers)
    if isinstance(request.error, MarbleError):
        return request.error
    request.result()
    return request.value


def _renumbered(error: ConditionError, numbers: Sequence[int]) -> ConditionError:
    """`error`, as `marble.model.conditions.failed` made it, with the number that its condition has among all."""
    text, _, detail = str(error).partition("\n")
    try:
        told = json.loads(detail)
        told["condition"] = numbers[told["condition"]]
    except ValueError, LookupError, TypeError:
        return error
    return ConditionError(f"{text}\n{json.dumps(told)}")
