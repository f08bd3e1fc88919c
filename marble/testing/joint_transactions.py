"""Somebody who writes into several partitions at once, and may be gone after each step.

The steps are those of `marble.model.joint_changes`, which clients take. What must hold is looked at by who reads.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Final

from marble._core.raft import Proposal
from marble.errors import MarbleError, NotLeaderError, UnavailableError
from marble.lsm import payload
from marble.model.joint_changes import CATALOG_GROUP, Answer, StepKind, Steps, carried_out
from marble.model.requests import TableChange, TableCondition
from marble.replica.futures import Committed, promise
from marble.testing.loop import SECOND
from marble.testing.partitions import PartitionView

STALLS: Final = 0.12
STALL_US: Final = 3 * SECOND
"""How often a caller stands still before a step, and for how long at most: leaders may have given his transaction up by then."""

GONE: Final = 0.08
"""Chance that this is the last step that is taken."""

APART: Final = 0.2
"""How many go as if their tables lay apart."""

STEP_US: Final = SECOND // 50
"""How long at most an answer takes to come."""

TRIES: Final = 20
"""How often something is asked for that cannot be done now."""

Part = tuple[Sequence[TableChange], Sequence[TableCondition]]
"""What one group is to do, and what must hold there."""

Running = Generator[Steps, Sequence[Answer], bool]


class JointTransactions:
    """See the head of this module."""

    def __init__(self, view: PartitionView) -> None:
        self._view = view
        self._loop = view.context.loop
        self._injected = view.context.injected

    def begin(self, parts: Mapping[int, Part], done: Future[Committed]) -> None:
        """Have all groups do their `parts`. `done` tells what became of it, if anybody ever hears of that."""
        if len(parts) > 1:
            self._injected["transactions over partitions"] += 1
            if self._loop.chance(APART):
                self._injected["transactions that group 0 decides"] += 1
                parts = {CATALOG_GROUP: ((), ()), **parts}
            self._go_on(carried_out(self._loop.random.getrandbits(63) + 1, parts), None, parts, done)
            return

        def hear(answer: Answer) -> None:
            if isinstance(answer, MarbleError):
                done.set_exception(answer)
            else:
                done.set_result(Committed(0, 0, answer))

        [(group, part)] = parts.items()
        self._order(group, Proposal(*payload.encode_changes(*part)), hear, TRIES)

    def _go_on(
        self,
        steps: Running,
        answers: Sequence[Answer] | None,
        parts: Mapping[int, Part],
        done: Future[Committed],
    ) -> None:
        try:
            orders = next(steps) if answers is None else steps.send(answers)
        except StopIteration as end:
            if end.value:
                done.set_result(Committed(0, 0, 0))
            else:
                done.set_exception(UnavailableError("it was given up"))
            return
        except MarbleError as error:
            done.set_exception(error)
            return
        if self._loop.chance(GONE):
            self._injected["transactions left by their callers"] += 1
            return
        if self._loop.chance(STALLS):
            self._injected["transactions whose callers stood still"] += 1
            self._loop.after(self._loop.between(1, STALL_US), self._take, orders, steps, parts, done)
        else:
            self._take(orders, steps, parts, done)

    def _take(self, orders: Steps, steps: Running, parts: Mapping[int, Part], done: Future[Committed]) -> None:
        heard: dict[int, Answer] = {}

        def hear(at: int, answer: Answer) -> None:
            heard[at] = answer
            if len(heard) == len(orders):
                self._go_on(steps, [heard[each] for each in range(len(orders))], parts, done)

        for at, (group, step) in enumerate(orders):
            judges = step.kind in (StepKind.HOLD, StepKind.DECIDE)
            changes, conditions = parts[group]
            kind, body = payload.encode_together(
                changes if judges or step.kind is StepKind.MAKE else (), conditions if judges else (), step
            )
            self._order(group, Proposal(kind, 0, body), partial(hear, at), TRIES)

    def _order(self, group: int, proposal: Proposal, hear: Callable[[Answer], None], tries: int) -> None:
        """Have an entry proposed, again and again if it cannot be done now."""
        pause_us = self._loop.between(1, STEP_US)

        def heard(answered: Future[Committed]) -> None:
            error = answered.exception()
            if error is None:
                self._loop.after(pause_us, hear, answered.result().value)
            elif isinstance(error, UnavailableError | NotLeaderError):
                self._loop.after(pause_us, self._again, group, proposal, hear, tries)
            else:
                assert isinstance(error, MarbleError)
                self._loop.after(pause_us, hear, error)

        done: Future[Committed] = promise()
        done.add_done_callback(self._loop.guarded(heard))
        if not self._view.propose(group, proposal, done):
            self._loop.after(pause_us, self._again, group, proposal, hear, tries)

    def _again(self, group: int, proposal: Proposal, hear: Callable[[Answer], None], tries: int) -> None:
        if tries:
            self._order(group, proposal, hear, tries - 1)
        else:
            hear(UnavailableError("nobody does it"))
