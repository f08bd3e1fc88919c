"""Clients that write through the production `Sequencer` and `WriteQueue`, to the production `ClientWrites` of a node.

Only the request stream between the two and the search for a leader are simulated. The checks are the invariants in
``_core/router/write_queue.pxi`` and ``sequencer.pxi``.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NoReturn

import pyarrow as pa

from marble._core.node import ClientWrites, Replicator
from marble._core.plain import checked_table
from marble._core.raft import Proposal
from marble._core.router import Entry, Request, Resend, Sequencer, WriteQueue, flush_answered
from marble._core.rows import PlainTable
from marble.errors import OutcomeUnknownError, SessionExpiredError, UnavailableError
from marble.lsm import payload
from marble.model.schema import TableInfo
from marble.replica.futures import Committed, promise
from marble.router.connections import RETRIED
from marble.testing.clients import OPEN_SESSION, SCHEMA, TABLE, Workload
from marble.testing.context import SimulationContext
from marble.testing.invariants import hold
from marble.testing.loop import SECOND
from marble.testing.node import HELD_UP, SimulatedNode
from marble.testing.process import SimulatedProcess
from marble.types import EntryKind, Role

ENTRY_BYTES_MAX: Final = 1 << 20
UNANSWERED_MAX: Final = 12
KEYS: Final = 4
"""Of one client. Writes of different keys share entries."""

BUSY: Final = 0.02
"""Chance that a node refuses a call and could take the next."""

SESSION_ENDS: Final = 0.005
"""Chance at each of a client's steps that its session is ended."""

_ANSWER: Final = struct.Struct("<QQIIq")
_DONE, _ELSEWHERE = 0, 1

type Call = tuple[int, int, bool, int, int, int, int, int, pa.Buffer]
"""See `ClientWrites.call`."""


class ServedStream:
    """A node's end of a request stream. `hear` is given each call's number, and its log index or error."""

    def __init__(
        self, context: SimulationContext, process: SimulatedProcess, hear: Callable[[int, int | Exception], None]
    ) -> None:
        self._loop = context.loop
        self._process = process
        self._hear = hear
        self._writes = ClientWrites(process.streams.replicators, self, ENTRY_BYTES_MAX)
        self._errors: list[Exception] = []
        self._messages: deque[list[Call]] = deque()
        self._is_answering = False
        self._answers_us = 0

    def arrive(self, calls: list[Call]) -> None:
        self._messages.append(calls)
        self._process.after(0, self._read)

    def find_target(self, group: int, table: int, kind: int) -> tuple[Replicator, int, PlainTable] | None:
        replica = self._process.replicas[group]
        info = replica.machine.catalog.by_id.get(table)
        if info is None:
            return None
        # No catalog has this version, so that each call comes here and can be refused.
        return None if self._loop.chance(BUSY) else (replica.driver.replicator, 2**63, checked_table(info))

    def check_call(self, kind: int, group: int, table: int, body: pa.Buffer) -> NoReturn:
        raise UnavailableError("the node is busy, or does not know the table yet")

    def explain(self, error: Exception) -> bytes:
        self._errors.append(error)
        return (len(self._errors) - 1).to_bytes(8)

    def _read(self) -> None:
        calls = self._messages.popleft()
        for call in calls:
            self._writes.call(*call)
        self._process.flush(calls[0][5])
        if not self._is_answering:
            self._answer()

    def _answer(self) -> None:
        answers, self._is_answering = self._writes.take_call_answers()
        if self._is_answering:
            self._process.after(self._loop.between(1000, 30_000), self._answer)
        self._answers_us = max(self._answers_us, self._loop.now + self._loop.between(50, 2000))
        while answers:
            number, index, outcome, length, _ = _ANSWER.unpack_from(answers)
            body, answers = answers[_ANSWER.size : _ANSWER.size + length], answers[_ANSWER.size + length :]
            if outcome != _DONE:
                index = Resend("out of order") if outcome == _ELSEWHERE else self._errors[int.from_bytes(body)]
            self._loop.after(self._answers_us - self._loop.now, self._hear, number, index)


class SimulatedLink:
    """A `marble._core.router.Link` to one node. It breaks when that is silent, but what was sent may still arrive."""

    def __init__(
        self,
        context: SimulationContext,
        process: SimulatedProcess,
        group: int,
        sent: Callable[[tuple[int, int], pa.RecordBatch], None],
    ) -> None:
        self._context = context
        self._loop = context.loop
        self._group = group
        self._sent = sent
        self._node = ServedStream(context, process, self._hear)
        self._entries: dict[int, Entry] = {}
        self._message: list[Call] = []
        self._calls = self._arrives_us = 0
        self._is_broken = False

    def send(
        self, entry: Entry, kind: int, table_id: int, session: int, sequence: int, data: pa.RecordBatch | pa.Buffer
    ) -> Exception | None:
        if self._is_broken:
            return Resend("the connection broke")
        self._calls += 1
        self._entries[self._calls] = entry
        self._sent((session, sequence), data)
        body = payload.encode_rows(data)
        self._message.append((self._calls, 1, self._calls == 1, session, sequence, self._group, table_id, kind, body))
        return None

    def flush(self, mode: int) -> None:
        loop, timeout_us = self._loop, self._context.plan.load.timeout_us
        if self._message:
            longest_us = 2 * timeout_us if loop.chance(HELD_UP / 5) else 2000
            self._arrives_us = max(self._arrives_us, loop.now + loop.between(50, longest_us))
            loop.after(self._arrives_us - loop.now, self._node.arrive, self._message)
            loop.after(timeout_us, self._break_if_owed, self._calls)
            self._message = []

    def _hear(self, number: int, answer: int | Exception) -> None:
        if (entry := self._entries.pop(number, None)) is not None:
            if isinstance(answer, Exception):
                self._context.injected[f"routed writes that met {type(answer).__name__}"] += 1
                entry.answer(None, 0, answer)
            else:
                entry.answer(answer)
            flush_answered([entry])

    def _break_if_owed(self, number: int) -> None:
        if min(self._entries, default=number + 1) <= number:
            self._is_broken = True
            for each in [*self._entries]:
                self._hear(each, OutcomeUnknownError("the stream had no answer for too long"))


@dataclass(slots=True)
class Write:
    group: int
    request: Request
    stamps: set[tuple[int, int]] = field(default_factory=set)
    """The request ids of the entries that have carried it."""


class RoutedWriter:
    """One caller that does not wait for its writes, into keys of its own from `first_key` on. Values count its writes."""

    def __init__(
        self, context: SimulationContext, first_key: int, nodes: dict[int, SimulatedNode], workload: Workload
    ) -> None:
        self._context = context
        self._loop = context.loop
        self._first_key = first_key
        self._nodes = nodes
        self._workload = workload
        timeout_s = 4 * context.plan.load.timeout_us / SECOND
        self._sequencer = Sequencer(timeout_s, clock=self._now)
        self._queues = {
            group: WriteQueue(partial(self._connect, group), self._expire, timeout_s, clock=self._now)
            for group in range(context.plan.groups)
        }
        self._plain = checked_table(TableInfo(1, TABLE, SCHEMA, ("k",)))
        self._writes: list[Write] = []
        self._group = 0
        self._loop.after(0, self._act)

    @property
    def is_idle(self) -> bool:
        return not self._sequencer.count

    def check(self) -> None:
        """Asked when all is applied."""
        last = dict.fromkeys(self._queues, 0)
        for number, write in enumerate(self._writes):
            executed, error = self._context.ledgers[write.group].executed, write.request.error
            at = sorted(executed[stamp] for stamp in write.stamps if stamp in executed)
            said = f"write {number} into key {self._first_key} took effect at {at}, and was told {error or ''}"
            if error is None:
                hold(at == [write.request.result()], f"{said}{write.request.result()}")
                hold(at[0] >= last[write.group], f"{said}so, after an earlier one at {last[write.group]}")
                last[write.group] = at[0]
            else:
                hold(isinstance(error, UnavailableError | OutcomeUnknownError | SessionExpiredError), said)
                hold(len(at) <= (not isinstance(error, UnavailableError)), said)

    def _now(self) -> float:
        return self._loop.now / SECOND

    def _act(self) -> None:
        loop, load = self._loop, self._context.plan.load
        if not load.routed:
            return
        loop.after(loop.between(1000, 2 * load.think_us), self._act)
        if loop.chance(0.15):
            self._group = loop.random.choice([*self._queues])
        queue, table = self._queues[self._group], self._workload.tables.get(self._group)
        if queue.session and loop.chance(SESSION_ENDS) and (node := self._some_node(self._group)).alive:
            node.propose(self._group, Proposal(EntryKind.CLOSE_SESSION, 0, None, queue.session), promise())
        for _ in range(min(loop.between(1, 4), UNANSWERED_MAX - self._sequencer.count) if table else 0):
            row = pa.record_batch([[self._first_key + loop.between(0, KEYS - 1)], [len(self._writes)]], SCHEMA)
            request = Request(queue, EntryKind.WRITE, table or 0, row, None, self._plain, self._group)
            self._writes.append(Write(self._group, request))
            self._sequencer.submit(request, False)

    def _sent(self, stamp: tuple[int, int], rows: pa.RecordBatch) -> None:
        hold(all(stamp), "an entry was sent without a request id, so it cannot be retried")
        self._context.injected["routed writes that shared an entry"] += len(rows) > 1
        for number in rows["v"].to_pylist():
            write = self._writes[number]
            write.stamps.add(stamp)
            for earlier in self._writes[max(0, number - 2 * UNANSWERED_MAX) : number]:
                is_safe = earlier.group == write.group or earlier.request.done
                hold(is_safe, f"write {number} into key {self._first_key} was sent beside one into another group")

    def _expire(self, queue: WriteQueue) -> None:
        def check() -> None:
            if queue.expire(self._now()):
                self._expire(queue)

        self._loop.after(100_000, check)

    def _some_node(self, group: int) -> SimulatedNode:
        leaders = [number for number, core in self._context.cores[group].items() if core.role is Role.LEADER]
        strays = not leaders or self._loop.chance(self._context.plan.load.stray)
        return self._nodes[self._loop.random.choice([*self._nodes] if strays else leaders)]

    def _connect(self, group: int, queue: WriteQueue, mode: int) -> None:
        self._loop.after(self._loop.between(100, 10_000 * (1 + min(queue.failures, 10))), self._attempt, group)

    def _attempt(self, group: int) -> None:
        queue, node = self._queues[group], self._some_node(group)
        if not node.alive:
            queue.connect_failed(UnavailableError("the node is gone"), self._now())
        elif queue.session:
            queue.attach(SimulatedLink(self._context, node.process, group, self._sent), RETRIED, ENTRY_BYTES_MAX)
        else:
            opened: Future[Committed] = promise()
            node.propose(group, OPEN_SESSION, opened)
            self._loop.after(self._loop.between(5000, 100_000), self._take_session, group, opened)

    def _take_session(self, group: int, opened: Future[Committed]) -> None:
        if opened.done() and opened.exception() is None:
            self._queues[group].open_session(opened.result().value, 0)
            self._attempt(group)
        else:
            self._queues[group].connect_failed(UnavailableError("no session was opened"), self._now())
