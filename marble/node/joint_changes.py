"""Finishes transactions over several groups of which nothing more is heard: who carried them out may be gone.

See `marble.model.joint_changes`. The leader of a group that holds a part asks the group that decides, and makes its part, or lets go of it.
The leader of the group that decided forgets a transaction when no group holds anything for it any more.

Rule 1: each step follows from what the groups have applied. A message that is lost is sent again a while later, by whoever leads then.
Rule 2: that nothing is held is said only behind an entry that does nothing. A leader that has been replaced, and does not know it, lacks
what was held since; on its word a decision would be forgotten, and taken for given up.

The engine thread owns it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Final, Protocol

from marble._core.raft import Proposal
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.model.joint_changes import STAGED_IDLE_S, HeldPart, JointStep, StepKind
from marble.types import EntryKind

WAIT_S: Final = 1.0
"""For how long nothing is done about a transaction: mostly who began it is there, and needs a few milliseconds."""


class JointHost(Protocol):
    """What runs groups; see `marble.node.partition_groups.GroupHost`."""

    def leads(self, group: int) -> bool: ...
    def offer_to(self, group: int, proposal: Proposal) -> Future[Any]: ...
    def tell(self, proposal: Proposal, nodes: Sequence[int] | None = None) -> None: ...


class JointTransactions:
    """Those that concern groups which this node leads.

    Parameters
    ----------
    host
        Runs the groups.
    machines
        Those of groups that are here.
    voters
        Who has a group; None if it is gone with its tables.
    tick_ms
        How long a tick is.
    """

    def __init__(
        self,
        host: JointHost,
        machines: Callable[[int], TableMachine | None],
        voters: Callable[[int], Sequence[int] | None],
        tick_ms: float,
    ) -> None:
        self._host = host
        self._machine = machines
        self._voters = voters
        self._ticks = max(1, round(WAIT_S * 1000 / tick_ms))
        self._idle_ticks = max(1, round(STAGED_IDLE_S * 1000 / tick_ms))
        self._idle: dict[int, dict[tuple[int, int], int]] = {}
        """By group, and by unsealed transaction and the time of its latest step: from which tick on this node has seen that."""
        self._since: dict[tuple[int, int], int] = {}
        """By group and transaction, from which tick on this node has seen it wait."""
        self._done: defaultdict[tuple[int, int], set[int]] = defaultdict(set)
        """Of decisions: the groups that hold nothing any more."""
        self._heard: list[JointStep] = []
        """What is for groups that this node may lead."""

    def look(self, group: int, tick: int) -> bool:
        """See what `group`, which this node leads, still waits for. Returns whether it does."""
        machine = self._machine(group)
        if machine is None:
            return False
        held, decided = machine.joint.held, {**machine.joint.decided}  # Another thread may decide the next one.
        for place in [
            each for each in self._since if each[0] == group and each[1] not in held and each[1] not in decided
        ]:
            del self._since[place]
            self._done.pop(place, None)
        unsealed = {number: part for number, part in held.items() if part.is_open}
        self._abort_idle(group, unsealed.values(), tick)
        late = {each for each in (*held, *decided) if each not in unsealed and self._is_late(group, each, tick)}
        for number in late & held.keys():
            decides = held[number].decides
            if self._voters(decides) is None:
                self._offer(group, payload.encode_step(JointStep(StepKind.DROP, number)))
            else:
                self._send(JointStep(StepKind.ASK, number, decides, sender=group))
        asked: defaultdict[int, list[int]] = defaultdict(list)
        for number in late & decided.keys():
            left = [each for each in decided[number].groups if self._voters(each) is not None]
            for each in {*left} - self._done[group, number]:
                asked[each].append(number)
        for each, numbers in asked.items():
            self._send(JointStep(StepKind.CHECK, group=each, numbers=tuple(numbers), sender=group))
        ended = [
            number
            for number in decided
            if decided[number].groups and self._has_ended(group, number, decided[number].groups)
        ]
        if ended:
            self._offer(group, payload.encode_step(JointStep(StepKind.FORGET, numbers=tuple(ended))))
        return bool(held) or any(each.groups for each in decided.values())

    def _abort_idle(self, group: int, unsealed: Iterable[HeldPart], tick: int) -> None:
        seen = self._idle.pop(group, {})
        for part in unsealed:
            step = part.transaction, part.time_us
            since = seen.get(step, tick)
            if tick - since >= self._idle_ticks:
                self._offer(group, payload.encode_step(JointStep(StepKind.DROP, step[0], times=step[1:])))
                since = tick
            self._idle.setdefault(group, {})[step] = since

    def _is_late(self, group: int, number: int, tick: int) -> bool:
        if tick - self._since.setdefault((group, number), tick) < self._ticks:
            return False
        self._since[group, number] = tick
        return True

    def _has_ended(self, group: int, number: int, groups: Sequence[int]) -> bool:
        done = self._done.get((group, number))
        return done is not None and all(each in done or self._voters(each) is None for each in groups)

    def _offer(self, group: int, body: Any) -> Future[Any]:
        return self._host.offer_to(group, Proposal(EntryKind.JOINT, 0, body))

    def _send(self, step: JointStep) -> None:
        """Have whoever leads ``step.group`` hear this."""
        self._heard.append(step)
        self._host.tell(Proposal(EntryKind.JOINT, 0, payload.encode_step(step)), self._voters(step.group) or ())

    def hear(self, step: JointStep) -> None:
        """A leader says this to the leader of ``step.group``."""
        self._heard.append(step)

    def go_on(self) -> None:
        """Do what was heard."""
        heard, self._heard = self._heard, []
        entries: dict[int, Future[Any]] = {}
        for step in heard:
            machine = self._machine(step.group)
            if machine is None or not self._host.leads(step.group):
                continue
            if step.kind is not StepKind.CHECK:
                self._answer(step, machine)
                continue
            if step.group not in entries:
                entries[step.group] = self._offer(step.group, payload.encode_step(JointStep(StepKind.FORGET)))
            entries[step.group].add_done_callback(partial(self._tell_done, step, machine))

    def _answer(self, step: JointStep, machine: TableMachine) -> None:
        group, number = step.group, step.transaction
        if step.kind is StepKind.ASK:
            asked = self._offer(group, payload.encode_step(JointStep(StepKind.ASK, number)))
            asked.add_done_callback(partial(self._tell, step))
        elif step.kind is StepKind.TELL and number in machine.joint.held:
            self._offer(group, payload.encode_end(machine.joint.held[number].part, step.times[0]))
        elif step.kind is StepKind.DONE:
            for each in machine.joint.decided.keys() & {*step.numbers}:
                self._done[group, each].add(step.sender)

    def _tell_done(self, asked: JointStep, machine: TableMachine, entry: Future[Any]) -> None:
        if entry.exception() is None:
            done = tuple(each for each in asked.numbers if each not in machine.joint.held)
            self._send(JointStep(StepKind.DONE, group=asked.sender, numbers=done, sender=asked.group))

    def _tell(self, asked: JointStep, done: Future[Any]) -> None:
        if done.exception() is None:
            times = (done.result().value,)
            self._send(JointStep(StepKind.TELL, asked.transaction, asked.sender, times, sender=asked.group))
