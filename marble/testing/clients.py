"""Clients of the simulated cluster: many at once, impatient, each with one operation at a time, and with an honest record of all of it.

Rule 1: the history holds what a client could know: when it asked, what it was answered, or nothing. What an operation did to a node is for
        the node's witness.
Rule 2: an operation that certainly had no effect is tried again, at another node. One whose outcome is not known is left so, unless its
        client has a session: then it is sent again under its number, until it is answered or the client gives up.
"""

from __future__ import annotations

from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import pyarrow as pa

from marble._core.raft import Proposal
from marble.errors import (
    ConditionError,
    CorruptionError,
    MarbleError,
    NotLeaderError,
    OutcomeUnknownError,
    SessionExpiredError,
    UnavailableError,
)
from marble.lsm import payload
from marble.model.conditions import ConditionKind
from marble.replica.futures import Committed, promise
from marble.testing.context import SimulationContext
from marble.testing.history import History
from marble.testing.ledger import Violation
from marble.testing.node import SimulatedNode
from marble.types import EntryKind

TABLE: Final = "t"
SCHEMA: Final = pa.schema([pa.field("k", pa.int64(), nullable=False), pa.field("v", pa.int64())])
KEY_SCHEMA: Final = pa.schema([SCHEMA.field("k")])
CREATE: Final = Proposal(EntryKind.CREATE_TABLE, 0, payload.encode_create_table(TABLE, SCHEMA, ["k"]))
OPEN_SESSION: Final = Proposal(EntryKind.OPEN_SESSION)
ATTEMPTS_MAX: Final = 6
"""A client with a session gives up after so many timeouts."""


@dataclass(slots=True, eq=False)
class Operation:
    """What a client wants. ``number`` is its place in the history; -1 for what is none of the history's: to create a table, to open a
    session.

    ``value`` is None for a delete; ``expected`` is what a "cas" takes for the present value, and ``state`` the index at which it was so, or
    which a read has read; ``stamp`` is its session and number, zeros without one.
    """

    kind: str
    group: int
    key: int
    value: int | None = None
    number: int = -1
    done: bool = False
    last: bool = False
    """It is one of those that a client ends with."""
    expected: int | None = None
    state: int = 0
    stamp: tuple[int, int] = (0, 0)
    attempts: int = 0
    open: int = 0
    """Attempts that may have an effect yet, or may have had one."""


@dataclass(slots=True)
class Workload:
    """What all clients share: the history, and the tables that are there."""

    history: History
    tables: dict[int, int]
    """Group -> id of its table, once somebody knows it."""
    acknowledged: int = 0
    refused: int = 0
    lost: int = 0
    next_value: int = 1
    sessions: dict[int, dict[int, list[int]]] = field(default_factory=dict)
    """Those of each client, or of all that share theirs."""


class Client:
    """One client.

    Parameters
    ----------
    number
        Names it in the history.
    nodes
        All nodes, by number; the client knows nothing of them but how to reach them.
    """

    def __init__(
        self, context: SimulationContext, number: int, nodes: dict[int, SimulatedNode], workload: Workload
    ) -> None:
        self.number = number
        self.operation: Operation | None = None
        self._context = context
        self._loop = context.loop
        self._nodes = nodes
        self._workload = workload
        self.finished = False
        """It was told to end, and has ended with an answered read of each key."""
        self._last: list[tuple[int, int]] | None = None
        self._turn = 0
        self._contact = 0
        self._keys: dict[int, pa.RecordBatch] = {}
        self._exact = context.loop.chance(context.plan.load.exact)
        self._seen: dict[tuple[int, int], tuple[int | None, int]] = {}
        """What the client knows last of keys, and of which index."""
        self._sessions = workload.sessions.setdefault(number if context.plan.sessions is None else number % 2, {})
        """Group -> its session there, and the last number used in it."""

    def start(self) -> None:
        """Begin with the first operation, some time from now."""
        self._loop.after(self._loop.between(0, self._context.plan.load.think_us), self._begin)

    def finish(self) -> None:
        """The faults are over: end with a read, a write and another read of each key, each of which must be answered.

        The read comes first: a leader must be able to answer it although nobody writes (Raft §8).
        """
        load = self._context.plan.load
        self._last = [(group, key) for group in range(self._context.plan.groups) for key in range(load.keys)]

    # -- asking ------------------------------------------------------------------------------------------------------

    def _begin(self) -> None:
        loop, load, workload = self._loop, self._context.plan.load, self._workload
        draw = loop.random.random()
        group, key = loop.between(0, self._context.plan.groups - 1), loop.between(0, load.keys - 1)
        if self._last is not None:
            if not self._last:
                self.finished = True
                return
            draw = 1.0 if self._turn == 1 else 0.0
            group, key = self._last[-1]
        if group not in workload.tables:
            operation = Operation("create", group, 0)
        elif self._exact and group not in self._sessions:
            operation = Operation("open", group, 0)
        elif draw < load.reads:
            operation = Operation("read", group, key)
            operation.number = workload.history.read(self.number, (group, key), loop.now)
        elif draw < load.reads + load.deletes:
            operation = Operation("delete", group, key)
            operation.number = workload.history.delete(self.number, [(group, key)], loop.now)
        elif (group, key) in self._seen and self._last is None and loop.chance(load.conditions):
            operation = Operation("cas", group, key, workload.next_value)
            operation.expected, operation.state = self._seen[group, key]
            workload.next_value += 1
            operation.number = workload.history.cas(
                self.number, (group, key), operation.expected, operation.value, loop.now
            )
        else:
            operation = Operation("write", group, key, workload.next_value)
            workload.next_value += 1
            operation.number = workload.history.write(self.number, (group, key), operation.value, loop.now)
        operation.last = self._last is not None and operation.number >= 0
        if operation.kind in ("write", "delete", "cas"):
            self._stamp(operation)
        self.operation = operation
        loop.after(load.timeout_us, self._give_up, operation)
        self._ask(operation)

    def _stamp(self, operation: Operation) -> None:
        session = self._sessions.get(operation.group)
        if session is not None:
            session[1] += self._context.plan.sequence_step
            operation.stamp = (session[0], session[1])

    def _ask(self, operation: Operation) -> None:
        """Send `operation` to whom the client takes for the leader, or to anybody."""
        loop, load = self._loop, self._context.plan.load
        if not self._contact or loop.chance(load.stray):
            self._contact = loop.random.choice(self._known(operation))
        if loop.chance(load.loss):
            self._context.injected["lost requests"] += 1
            return
        operation.open += 1
        loop.after(loop.between(50, 2000), self._arrive, operation, self._contact)

    def _known(self, operation: Operation) -> list[int]:
        """Whom the client may ask: anybody, but in the end only members. One that is none waits in vain for a leader to tell it anything,
        and has the client wait, too.
        """
        cores = self._context.cores[operation.group].values()
        if not operation.last or not cores:
            return list(self._nodes)
        return sorted(max(cores, key=lambda core: (core.applied_index, core.id)).members.all)

    def _arrive(self, operation: Operation, number: int) -> None:
        node = self._nodes[number]
        if not node.alive:
            operation.open -= 1
            self._refused(operation, 0)
        elif operation.kind == "read":
            found: Future[int] = promise()
            found.add_done_callback(self._loop.guarded(partial(self._read, operation, number)))
            node.read_index(operation.group, found, self._loop.chance(0.5))
        else:
            done: Future[Committed] = promise()
            done.add_done_callback(self._loop.guarded(partial(self._written, operation, number)))
            node.propose(operation.group, self._proposal(operation), done)

    def _proposal(self, operation: Operation) -> Proposal:
        if operation.kind == "create":
            return CREATE
        if operation.kind == "open":
            return OPEN_SESSION
        table = self._workload.tables[operation.group]
        if operation.kind == "delete":
            return Proposal(EntryKind.DELETE, table, payload.encode_rows(self._key(operation.key)), *operation.stamp)
        row = pa.record_batch([pa.array([operation.key], pa.int64()), pa.array([operation.value], pa.int64())], SCHEMA)
        write = payload.Operation(EntryKind.WRITE, table, payload.encode_rows(row))
        if operation.kind == "cas":
            body = payload.encode_conditional([self._condition(operation, table)], [write])
            return Proposal(EntryKind.CONDITIONAL, 0, body, *operation.stamp)
        if self._context.plan.all_calls and operation.number % 2:
            # Its first part is about another key, which nobody reads.
            other = payload.Operation(EntryKind.DELETE, table, payload.encode_rows(self._key(-1)))
            return Proposal(EntryKind.TRANSACTION, 0, payload.encode_transaction([other, write]), *operation.stamp)
        return Proposal(write.kind, table, write.payload, *operation.stamp)

    def _condition(self, operation: Operation, table: int) -> payload.Condition:
        """That the key has the value that is expected. As no value is written twice, it has it as long as nothing was written."""
        key = self._key(operation.key)
        if operation.expected is None:
            return payload.Condition(ConditionKind.ABSENT, table, payload.encode_rows(key))
        if self._context.plan.tables is not None and operation.number % 2:
            return payload.Condition(ConditionKind.UNCHANGED, table, payload.encode_rows(key), since=operation.state)
        row = pa.record_batch([key.column(0), pa.array([operation.expected], pa.int64())], SCHEMA)
        return payload.Condition(ConditionKind.EQUALS, table, payload.encode_rows(row), ("v",))

    def _key(self, key: int) -> pa.RecordBatch:
        batch = self._keys.get(key)
        if batch is None:
            batch = self._keys[key] = pa.record_batch([pa.array([key], pa.int64())], schema=KEY_SCHEMA)
        return batch

    # -- hearing -----------------------------------------------------------------------------------------------------

    def _written(self, operation: Operation, number: int, future: Future[Committed]) -> None:
        error = future.exception()
        if error is None:
            operation.state = future.result().index
            self._answer(operation, number, operation.kind == "cas" or future.result().value)
        elif isinstance(error, ConditionError):
            # None: whether it would have held is not known there, and so it had no effect.
            self._answer(operation, number, None if "read it again" in str(error) else False)
        else:
            self._failed(operation, number, error)

    def _read(self, operation: Operation, number: int, future: Future[int]) -> None:
        error = future.exception()
        if error is not None:
            self._failed(operation, number, error)
            return
        node = self._nodes[number]
        machine = node.replicas[operation.group].machine
        try:
            view = machine.read(self._workload.tables[operation.group])
            found = view.get_many(self._key(operation.key))
            operation.state = view.index
        except CorruptionError as damage:
            if not node.tables.excuses(damage):
                raise
            self._context.injected["reads of damaged files"] += 1
            operation.open -= 1
            self._later(self._refused, operation, 0)
            return
        self._answer(operation, number, found.column(1)[0].as_py())

    def _failed(self, operation: Operation, number: int, error: BaseException) -> None:
        if isinstance(error, (NotLeaderError, UnavailableError)):
            operation.open -= 1
        if isinstance(error, NotLeaderError):
            core = self._context.cores[operation.group].get(number)
            self._later(self._refused, operation, core.leader if core is not None else 0)
        elif isinstance(error, UnavailableError):
            self._later(self._refused, operation, 0)
        elif isinstance(error, SessionExpiredError):
            operation.open -= 1
            self._later(self._expired, operation)
        elif not isinstance(error, OutcomeUnknownError):
            text = f"client {self.number}: {operation} failed: {error}"
            raise Violation(text) if isinstance(error, MarbleError) else error

    def _answer(self, operation: Operation, number: int, value: Any) -> None:
        self._later(self._answered, operation, number, value)

    def _later(self, action: Any, *arguments: Any) -> None:
        """An answer is on its way to the client, or gets lost there."""
        if self._loop.chance(self._context.plan.load.loss):
            self._context.injected["lost answers"] += 1
        else:
            self._loop.after(self._loop.between(50, 2000), action, *arguments)

    def _answered(self, operation: Operation, number: int, value: Any) -> None:
        if operation.done:
            return
        if operation.kind == "create":
            self._workload.tables[operation.group] = value
        elif operation.kind == "open":
            self._sessions[operation.group] = [value, 0]
        else:
            self._workload.acknowledged += 1
            if operation.kind == "cas" and value is None:
                self._workload.history.refuse(operation.number)
            else:
                answer = None if operation.kind == "write" else value
                self._workload.history.answer(operation.number, answer, self._loop.now)
            self._learn(operation, value)
        self._loop.note(0, "client {}: {} at node {}: {}", self.number, operation, number, value)
        self._contact = number
        if operation.last and self._last:
            self._turn += 1
            if self._turn == 3:
                self._turn = 0
                self._last.pop()
        self._end(operation)

    def _learn(self, operation: Operation, value: Any) -> None:
        place = operation.group, operation.key
        if operation.kind == "cas" and not value:
            self._context.injected["conditions that did not hold"] += 1
            self._seen.pop(place, None)
        else:
            self._seen[place] = (value if operation.kind == "read" else operation.value), operation.state

    def _refused(self, operation: Operation, leader: int) -> None:
        """It certainly had no effect: ask again, elsewhere."""
        if operation.done:
            return
        self._contact = leader
        self._loop.after(self._loop.between(1000, 100_000), self._ask_again, operation)

    def _expired(self, operation: Operation) -> None:
        """Its session is over. What may have had an effect before must not be done under another number."""
        self._sessions.pop(operation.group, None)
        if operation.done:
            return
        self._context.injected["sessions expired"] += 1
        if operation.open:
            self._workload.lost += 1
            self._end(operation)
        else:
            operation.stamp = (0, 0)
            self._refused(operation, self._contact)

    def _ask_again(self, operation: Operation) -> None:
        if not operation.done:
            self._ask(operation)

    def _give_up(self, operation: Operation) -> None:
        if operation.done:
            return
        operation.attempts += 1
        if operation.stamp != (0, 0) and operation.attempts < ATTEMPTS_MAX:
            self._contact = 0
            self._loop.after(self._context.plan.load.timeout_us, self._give_up, operation)
            self._ask(operation)
            return
        if operation.open:
            self._workload.lost += 1
        elif operation.number >= 0:
            # Every node that was asked has said that it did nothing, and will do nothing.
            self._workload.history.refuse(operation.number)
            self._workload.refused += 1
        self._contact = 0
        self._end(operation)

    def _end(self, operation: Operation) -> None:
        operation.done = True
        self.operation = None
        self._loop.after(self._loop.between(0, self._context.plan.load.think_us), self._begin)
