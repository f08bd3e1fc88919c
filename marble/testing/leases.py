"""Leases in a simulated cluster: who asks for them, and a witness that knows who has them.

Rule 1: the witness shares nothing with the leases but how entries are decoded: it keeps all that was ever granted.
Rule 2: those who ask do not wait. They take, renew, release and rely on leases in any order, as paused and confused holders would.
"""

from __future__ import annotations

from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from typing import Final

import pyarrow as pa

from marble._core.raft import Proposal
from marble.errors import ConditionError, SessionExpiredError
from marble.lsm import payload
from marble.model.conditions import ConditionKind
from marble.model.leases import LEASES, LeaseAction, LeaseRequest
from marble.model.machine import Result
from marble.replica.futures import Committed, promise
from marble.testing.context import SimulationContext
from marble.testing.ledger import Violation
from marble.testing.node import SimulatedNode
from marble.types import EntryKind, Role

NAMES: Final = ("a", "b")
HOLDERS: Final = 3
TTL_US_MAX: Final = 6_000_000


@dataclass(slots=True)
class _Grant:
    """Lease ``name`` was given to ``holder`` by entry ``token``, and is over at ``until_us``."""

    name: str
    token: int
    holder: int
    until_us: int


class LeaseWitness:
    """Of one group: holds what replicas answer to one holder at a time, by the time of the entries."""

    def __init__(self) -> None:
        self.index = 0
        self._time_us = 0
        self._grants: list[_Grant] = []

    def apply(self, kind: int, table: int, data: pa.Buffer, time_us: int, result: Result) -> None:
        """The entry after `index` was applied for the first time, and gave `result`."""
        self.index += 1
        self._time_us = max(self._time_us, time_us)
        if result.index or result.error_code == SessionExpiredError.code:
            return
        if kind == EntryKind.LEASE and result.error_code is None:
            self._asked(payload.decode_lease(data), result.value)
        elif kind == EntryKind.CONDITIONAL:
            self._relied(data, result)

    def _holding(self, name: str) -> _Grant | None:
        """Who has the lease now: at most one does."""
        found = [each for each in self._grants if each.name == name and each.until_us > self._time_us]
        if len(found) > 1:
            raise Violation(f"after entry {self.index} several hold a lease: {found}")
        return found[0] if found else None

    def _asked(self, request: LeaseRequest, answer: int) -> None:
        held = self._holding(request.name)
        own = held if held is not None and held.holder == request.holder else None
        if own is not None:
            expected = own.token
            own.until_us = 0 if request.action is LeaseAction.RELEASE else self._time_us + request.ttl_us
        elif request.action is not LeaseAction.TAKE:
            expected = 0
        elif held is not None:
            expected = self._time_us - held.until_us
        else:
            expected = self.index
            self._grants.append(_Grant(request.name, answer, request.holder, self._time_us + request.ttl_us))
        if answer != expected:
            raise Violation(f"entry {self.index} asks for {request}, is answered {answer}, and held by {held}")

    def _relied(self, data: pa.Buffer, result: Result) -> None:
        conditions, _ = payload.decode_conditional(data)
        if conditions[0].table != LEASES.id:
            return
        keys, values = payload.decode_condition(conditions[0], LEASES)
        assert values is not None
        held = self._holding(keys.column(0)[0].as_py())
        holds = held is not None and held.token == values.column(0)[0].as_py()
        if holds != (result.error_code is None):
            raise Violation(f"entry {self.index} relies on a lease of {held} and gave {result}")


class LeaseTraffic:
    """Asks for leases of every group, at whatever node leads there."""

    def __init__(self, context: SimulationContext, nodes: dict[int, SimulatedNode]) -> None:
        self._context = context
        self._loop = context.loop
        self._nodes = nodes
        self._tokens: dict[tuple[int, str], int] = {}
        context.repeat(context.plan.load.leases, self._ask)

    def _ask(self) -> None:
        loop = self._loop
        group, name = loop.between(0, self._context.plan.groups - 1), loop.random.choice(NAMES)
        leaders = [core for core in self._context.cores[group].values() if core.role is Role.LEADER]
        if not leaders:
            return
        node = self._nodes[leaders[loop.between(0, len(leaders) - 1)].id]
        done: Future[Committed] = promise()
        done.add_done_callback(partial(self._heard, group, name))
        if (group, name) in self._tokens and loop.chance(0.3):
            node.propose(group, _reliance(name, self._tokens[group, name]), done)
            return
        action = loop.random.choice((LeaseAction.TAKE, LeaseAction.TAKE, LeaseAction.RENEW, LeaseAction.RELEASE))
        request = LeaseRequest(action, name, loop.between(1, HOLDERS), loop.between(1_000_000, TTL_US_MAX))
        node.propose(group, Proposal(EntryKind.LEASE, 0, payload.encode_lease(request)), done)

    def _heard(self, group: int, name: str, done: Future[Committed]) -> None:
        if done.exception() is None and done.result().value > 0:
            self._tokens[group, name] = done.result().value
            self._context.injected["leases granted"] += 1
        elif isinstance(done.exception(), ConditionError):
            self._context.injected["holders fenced off"] += 1


def _reliance(name: str, token: int) -> Proposal:
    """A transaction that takes effect only if the lease is still that one."""
    row = pa.record_batch([pa.array([name]), pa.array([token], pa.uint64())], LEASES.schema)
    condition = payload.Condition(ConditionKind.EQUALS, LEASES.id, payload.encode_rows(row), ("token",))
    return Proposal(EntryKind.CONDITIONAL, 0, payload.encode_conditional([condition], []))
