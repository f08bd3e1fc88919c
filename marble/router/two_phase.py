"""Transactions as requests to their groups. The caller coordinates the two-phase commit of `marble.model.joint_changes`."""

from __future__ import annotations

import json
import math
import secrets
import time
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

import pyarrow as pa

from marble._core.router import Fanout, Pending, Request
from marble.config.cluster import ENTRY_BYTES_MAX
from marble.errors import ConditionError, MarbleError, UnavailableError, UsageError
from marble.lsm import payload
from marble.model.joint_changes import Answer, JointStep, StepKind, Steps, carried_out, order_of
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
            group.changes,
            kind,
            self._newest_table(),
            _sendable(body),
            self.route,
            None,
            group.number,
            mark,
            conditional,
        )

    def step(self, step: JointStep) -> Request:
        judges = step.kind in (StepKind.HOLD, StepKind.DECIDE)
        changes = self.changes if judges or step.kind is StepKind.MAKE else ()
        kind, body = payload.encode_together(changes, self.conditions if judges else (), step)
        return Request(self.group.control, kind, self._newest_table(), _sendable(body), self.route)

    def confirm(self) -> None:
        """Raise UnavailableError unless a read shows that the group has a majority."""
        if some := self.changes or self.conditions:
            self.group.find(some[0].table.name)
        else:
            self.group.read(lambda tables: tables.tables())

    def _newest_table(self) -> int:
        newest = max((change.table.id for change in self.changes), default=0)
        return max([newest, *(each.table.id for each in self.conditions if each.table is not LEASES)])


def _sendable(body: pa.Buffer) -> pa.Buffer:
    """Refuses what no node accepts. A node drops so large a message unread, which would leave the outcome unknown."""
    if body.size > ENTRY_BYTES_MAX:
        raise UsageError(
            f"the transaction has {body.size:,} bytes, more than max_entry_size, which is {ENTRY_BYTES_MAX:,} at most: nothing "
            "was sent; split it"
        )
    return body


def commit_all(
    parts: Mapping[int, GroupPart], decided_at: dict[int, float], tasks: Tasks
) -> Generator[Pending, None, int]:
    """The steps that make all groups commit their `parts`, or none. Returns the log indexes at which they did.

    `decided_at` keeps from call to call when each group last decided (``time.monotonic()``).

    Raises
    ------
    ConditionError
        A condition does not hold.
    OutcomeUnknownError
        Whether all commit or none is not known.
    MarbleError
        What one group answered; none has committed.
    """
    # Rows that are locked for a deciding group that is away stay locked until it is back.
    decides = max(parts, key=order_of)
    while time.monotonic() - decided_at.get(decides, -math.inf) > FRESH_S:
        yield (confirmed := tasks.call(parts[decides].confirm))
        if not isinstance(confirmed.error, UnavailableError) or not (yield from _pause(tasks)):
            confirmed.result()
            break
    committed: dict[int, int] = {}
    while True:
        protocol = carried_out(secrets.randbits(63) + 1, parts)
        try:
            steps = next(protocol)
            while True:
                taken = yield from _take(parts, steps, tasks)
                for (group, step), request in zip(steps, taken, strict=True):
                    if request.error is None and step.kind is StepKind.DECIDE:
                        decided_at[group] = time.monotonic()
                    if request.error is None and step.kind is not StepKind.HOLD:
                        committed[group] = request.result()
                steps = protocol.send(
                    [_answer(each, parts[group]) for (group, _), each in zip(steps, taken, strict=True)]
                )
        except StopIteration as end:
            if end.value:
                return GroupIndexes.of(committed)
        if not (yield from _pause(tasks)):
            raise UnavailableError("the transaction took too long, and nothing of it was done: retry")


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


def _answer(request: Request, part: GroupPart) -> Answer:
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
