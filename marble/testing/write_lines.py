"""Clients that keep several writes of a line under way, and a node's end of such a line.

The node's end is the production `ClientWrites`, with events for its threads. A client gives up no write while its session
lasts: what has no answer when a line ends goes out again in another, in order.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Final

import pyarrow as pa

from marble._core.node import REFUSED, UNKNOWN, ClientWrites, Replicator
from marble._core.plain import checked_table
from marble._core.raft import Proposal, decode_payload
from marble._core.rows import PlainTable
from marble.errors import SessionExpiredError
from marble.lsm import payload
from marble.replica.futures import Committed, promise
from marble.testing.clients import OPEN_SESSION, SCHEMA, Workload
from marble.testing.context import SimulationContext
from marble.testing.invariants import hold
from marble.testing.node import HELD_UP, SimulatedNode
from marble.testing.process import SimulatedProcess
from marble.types import EntryKind, Role

GROUP: Final = 0
UNDER_WAY_MAX: Final = 4
"""No more than the results that a session keeps in any plan."""

ENTRY_BYTES_MAX: Final = 1 << 20

UNFIT: Final = 0.03
"""Chance that a node refuses a write for what it has in it, and could take the next."""


class ServedLine:
    """A line at the node that runs `process`. `hear` is given the line and each of its answers, in their order."""

    def __init__(
        self, context: SimulationContext, process: SimulatedProcess, hear: Callable[[ServedLine, int], None]
    ) -> None:
        self._context = context
        self._loop = context.loop
        self._process = process
        self._hear = hear
        self._writes = ClientWrites(process.streams.replicators, self, ENTRY_BYTES_MAX)  # type: ignore[arg-type]  # It takes no calls.
        self._messages: deque[Sequence[Proposal]] = deque()
        self._begins = True
        self._answering = False
        self._arrives_us = self._answers_us = 0
        """Nothing overtakes anything in a stream."""

    def send(self, writes: Sequence[Proposal]) -> None:
        """One message sets out."""
        loop = self._loop
        longest_us = 2 * self._context.plan.load.timeout_us if loop.chance(HELD_UP / 5) else 2000
        self._arrives_us = max(self._arrives_us, loop.now + loop.between(50, longest_us))
        loop.after(self._arrives_us - loop.now, self._arrive, writes)

    def find_target(self, group: int, table: int, kind: int) -> tuple[Replicator, int, PlainTable] | None:
        replica = self._process.replicas[group]
        info = replica.machine.catalog.by_id.get(table)
        return (
            None if info is None else (replica.driver.replicator, replica.machine.catalog_version, checked_table(info))
        )

    def _arrive(self, writes: Sequence[Proposal]) -> None:
        self._messages.append(writes)
        self._process.after(0, self._read)

    def _read(self) -> None:
        for write in self._messages.popleft():
            assert write.payload is not None
            rows = decode_payload(write.payload, SCHEMA)
            rows = rows[:0] if self._loop.chance(UNFIT) else rows
            self._writes.write([(1, write.session, write.sequence, GROUP, write.table, self._begins, rows)])
            self._begins = False
            self._context.injected["writes of lines"] += 1
        self._process.flush(GROUP)
        if not self._answering:
            self._answer()

    def _answer(self) -> None:
        answers, self._answering = self._writes.take_line_answers()
        if self._answering:
            self._process.after(self._loop.between(1000, 30_000), self._answer)
        self._answers_us = max(self._answers_us, self._loop.now + self._loop.between(50, 2000))
        for _, answer in answers:
            self._loop.after(self._answers_us - self._loop.now, self._hear, self, answer)


class LineWriter:
    """A client that writes a key of its own, which nobody reads: the order is checked where entries are applied."""

    def __init__(
        self, context: SimulationContext, key: int, nodes: dict[int, SimulatedNode], workload: Workload
    ) -> None:
        self.waiting: deque[Proposal] = deque()
        """Writes without an answer."""
        self._context = context
        self._loop = context.loop
        self._ledger = context.ledgers[GROUP]
        self._key = key
        self._nodes = nodes
        self._node = nodes[min(nodes)]
        self._workload = workload
        self._line: ServedLine | None = None
        self._session = self._sequence = self._patient_until_us = 0
        self._doubtful = 0
        """Up to this number a line that was left may have had writes done, or may yet."""
        self._told: dict[tuple[int, int], int] = {}
        self._loop.after(0, self._act)

    def check(self) -> None:
        """Each write took effect where it was said to. Asked when all is applied."""
        for stamp, index in self._told.items():
            done = self._ledger.executed.get(stamp)
            hold(done == index, f"write {stamp} of a line was answered with entry {index}, and executed at {done}")

    def _act(self) -> None:
        loop, load = self._loop, self._context.plan.load
        if not (load.lines or self.waiting):
            return
        # Only a session that rests can be the next to go.
        rests = self._context.plan.sessions is not None and loop.chance(0.5)
        loop.after(loop.between(1000, (10 if rests else 2) * load.think_us), self._act)
        cores = self._context.cores[GROUP]
        leaders = [number for number, core in cores.items() if core.role is Role.LEADER]
        if not leaders or GROUP not in self._workload.tables:
            return
        node = self._nodes[loop.random.choice(list(cores) if loop.chance(load.stray) else leaders)]
        late = loop.now >= self._patient_until_us
        if not self._session:
            if late:
                self._wait()
                opened: Future[Committed] = promise()
                opened.add_done_callback(self._opened)
                node.propose(GROUP, OPEN_SESSION, opened)
            return
        if not self.waiting:
            self._wait()
        elif late and self._line is not None:
            self._line, self._doubtful = None, self._sequence
        count = min(loop.between(1, 3), UNDER_WAY_MAX - len(self.waiting)) if load.lines else 0
        writes = [self._next() for _ in range(count)]
        self.waiting.extend(writes)
        if self._line is None:
            self._wait()
            self._node = node
            self._line, writes = ServedLine(self._context, node.process, self._hear), list(self.waiting)
        if writes:
            self._line.send(writes)

    def _wait(self) -> None:
        self._patient_until_us = self._loop.now + self._context.plan.load.timeout_us

    def _opened(self, opened: Future[Committed]) -> None:
        if opened.exception() is None and not self._session:
            self._session, self._sequence, self._doubtful = opened.result().value, 0, 0
            self._ledger.lines[self._session] = self._context.plan.sequence_step

    def _next(self) -> Proposal:
        self._sequence += self._context.plan.sequence_step
        row = payload.encode_rows(pa.record_batch([[self._key], [self._sequence]], SCHEMA))
        return Proposal(EntryKind.WRITE, self._workload.tables[GROUP], row, self._session, self._sequence)

    def _hear(self, line: ServedLine, answer: int) -> None:
        if line is not self._line:
            return
        self._loop.note(0, "the line of session {} is told {}", self._session, answer)
        if answer not in (REFUSED, UNKNOWN):
            self._told[self._session, self.waiting.popleft().sequence] = answer
            self._wait()
            return
        self._context.injected["lines refused" if answer == REFUSED else "lines lost"] += 1
        self._line = None
        if answer == UNKNOWN:
            self._doubtful = self._sequence
        for write in self.waiting:
            done = write.sequence > self._doubtful and (self._session, write.sequence) in self._ledger.executed
            hold(not done, f"write {write.sequence} of session {self._session} was refused, and has taken effect")
        if self.waiting:
            # A real client, too, sends the first write by itself to learn why it failed.
            resent: Future[Committed] = promise()
            resent.add_done_callback(partial(self._resent, self._session))
            self._doubtful = max(self._doubtful, self.waiting[0].sequence)
            self._node.propose(GROUP, self.waiting[0], resent)

    def _resent(self, session: int, resent: Future[Committed]) -> None:
        if isinstance(resent.exception(), SessionExpiredError) and session == self._session:
            self._context.injected["sessions of lines expired"] += 1
            self._session = self._patient_until_us = 0
            self._line = None
            self.waiting.clear()
