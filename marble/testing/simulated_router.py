"""What the production code of transactions needs of a router, in simulated time. Its client can stall and die at any step.

`TransactionPlan`, `Coordinator`, `StagedTransaction`, `Snapshots` and the write queues are the real ones. Threads, timers and the
links to leaders are simulated. The real reads block, so here the states are fetched first, and then read without waiting.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from types import SimpleNamespace
from typing import Any, Final, cast

import pyarrow as pa

from marble._core.raft import Proposal
from marble._core.router import Entry, Pending, Resend, Sequencer, WriteQueue, flush_answered
from marble.errors import NotLeaderError, OutcomeUnknownError, UnavailableError
from marble.lsm.keyrange import KeyRange
from marble.lsm.machine import TableMachine
from marble.lsm.view import TableView
from marble.model.batches import Batches
from marble.model.joint_changes import state_index
from marble.model.requests import ScanRequest, TableChange, TableCondition
from marble.model.schema import TableInfo
from marble.replica.futures import Committed, promise
from marble.router.indexes import GroupIndexes
from marble.router.partitioned import PartitionedRoute
from marble.router.partitions import TablePartitions
from marble.router.snapshots import Snapshots, TornReadError
from marble.router.transactions import TransactionPlan
from marble.testing.loop import SECOND
from marble.testing.partitions import PartitionView, group_with, partitioning_of, table_in

TIMEOUT_S: Final = 8.0
ANSWER_US: Final = 2 * SECOND
"""After so long without an answer, a link gives an entry up."""

STALLS: Final = 0.004
STALL_US: Final = 8 * SECOND
DEATHS: Final = 0.015
"""Chances before each entry. Leaders abort or finish a transaction whose client stalls for seconds."""

HOP_US: Final = 8_000
SLOW_READS: Final = 0.3
SLOW_READ_US: Final = 200_000
"""A read reaches one of its partitions so much later, so that whole transactions fit in between."""

READ_ATTEMPTS: Final = 8


class SimulatedRouter:
    """The router of one client process, and its `marble.router.tasks.Tasks`. Tables are partitioned by hash."""

    timeout_s = change_s = TIMEOUT_S

    def __init__(self, view: PartitionView) -> None:
        self._view = view
        self._loop = view.context.loop
        self.tasks = self
        self.entry_bytes_max = 1 << 20
        self.decided_at: dict[int, float] = {}
        self.snapshots = Snapshots()
        self.sequencer = Sequencer(TIMEOUT_S, clock=self.now)
        self.is_dead = False
        self._awake_us = 0
        self._groups: dict[int, SimpleNamespace] = {}
        self._routes: dict[int, PartitionedRoute] = {}
        self._states: dict[int, TableView] = {}

    # -- time ------------------------------------------------------------------------------------------------------------

    def now(self) -> float:
        return self._loop.now / SECOND

    def after(self, action: Callable[[], object], delay_s: float) -> None:
        """The client runs `action` after `delay_s` seconds, or when its stall is over, unless it has died."""

        def run() -> None:
            if self._loop.now < self._awake_us:
                self._loop.after(self._awake_us - self._loop.now, run)
            elif not (self.is_dead or self._view.context.healed):
                action()

        self._loop.after(round(delay_s * SECOND), run)

    def soon(self, action: Callable[[], object]) -> None:
        self.after(action, self._loop.between(1, HOP_US) / SECOND)

    def cancel(self, action: Callable[[], object]) -> None:
        """A timer that is no longer needed does nothing."""

    def transaction_number(self) -> int:
        return self._loop.random.getrandbits(63) + 1

    def call(self, function: Callable[[], object]) -> Pending:
        return Pending(lambda step: self.soon(lambda: step.finish(function())))

    def pause(self, seconds: float) -> Pending:
        def start(step: Pending) -> None:
            if self.now() + seconds > step.deadline:
                raise UnavailableError("no time is left for another attempt")
            self.after(step.finish, 10 * seconds)

        return Pending(start)

    def may_fail(self) -> None:
        """The client is about to send an entry."""
        if self._loop.chance(DEATHS):
            self._view.context.injected["clients that died in a transaction"] += 1
            self.is_dead = True
        elif self._loop.chance(STALLS):
            self._view.context.injected["clients that stalled in a transaction"] += 1
            self._awake_us = self._loop.now + self._loop.between(1, STALL_US)

    # -- changes ---------------------------------------------------------------------------------------------------------

    def change(self, changes: Sequence[TableChange], conditions: Sequence[TableCondition], staged: None) -> Pending:
        return TransactionPlan(changes, conditions, cast(Any, self)).pending()

    def group(self, number: int, voters: Sequence[int] = ()) -> SimpleNamespace:
        if number not in self._groups:
            queue = partial(WriteQueue, partial(self._connect, number), self._watch, TIMEOUT_S, clock=self.now)
            self._groups[number] = SimpleNamespace(
                number=number, changes=queue(), control=queue(ordered=False), stages=queue(), find=id, read=id
            )
        return self._groups[number]

    def partitioned(self, table: TableInfo) -> PartitionedRoute:
        if table.id not in self._routes:
            self._routes[table.id] = PartitionedRoute(table, cast(Any, self), self.sequencer)
        return self._routes[table.id]

    def partitions(self, table: TableInfo) -> TablePartitions:
        return self.partitioned(table).partitions

    def check_open(self) -> None:
        """It is never closed."""

    def _watch(self, queue: WriteQueue) -> None:
        self.after(lambda: self._watch(queue) if queue.expire(self.now()) else None, 0.25)

    def _connect(self, group: int, queue: WriteQueue, mode: int) -> None:
        link = _Link(self, self._view, group)
        self.after(lambda: queue.attach(link, (UnavailableError, NotLeaderError), 1 << 20), 0.05 * queue.failures)

    # -- reads -----------------------------------------------------------------------------------------------------------

    def fetch(self, table: TableInfo, then: Callable[[bool], object], attempts: int = READ_ATTEMPTS) -> None:
        """Get one snapshot of all partitions of `table`, for `route`. `then` is told whether that has worked."""
        cut, groups = self.snapshots.begin(), [*map(table.group, range(partitioning_of(table).count))]
        found: dict[int, TableView] = {}

        def answered(group: int, state: TableView) -> None:
            found[group] = state
            if len(found) < len(groups) or is_over.done():
                return
            is_over.set_result(None)
            try:
                cut.add({each: state_index(view.index, view.joint_index) for each, view in found.items()})
            except TornReadError:
                self._view.context.injected["reads that were repeated"] += 1
                self.soon(partial(self.fetch, table, then, attempts - 1) if attempts else partial(then, False))
            else:
                self._states = found
                then(True)

        def look(group: int, machine: TableMachine, held: set[int] | None = None) -> None:
            if (info := table_in(machine, table)) is None or machine.damaged() or is_over.done():
                return
            held = {part.transaction for part in machine.table(info.id).held} if held is None else held
            if held & machine.joint.held.keys():
                self._loop.after(20_000, look, group, machine, held)
            else:
                self.soon(partial(answered, group, machine.read(info.id)))

        is_over: Future[None] = Future()
        self.after(lambda: is_over.cancel() and then(False), ANSWER_US / SECOND)
        for group in groups:
            delay_us = self._loop.between(1, SLOW_READ_US if self._loop.chance(SLOW_READS) else HOP_US)
            self._loop.after(delay_us, self._view.read, group, partial(look, group))

    def route(self, table: TableInfo) -> SimpleNamespace:
        """Reads of the snapshot that `fetch` has got."""
        return SimpleNamespace(get_many=partial(self._get_many, table))

    def scan(self, table: TableInfo, request: ScanRequest) -> Batches:
        keys = KeyRange(request.lower or b"", request.upper)
        found = [view.scan(request.columns, keys=keys).read_all() for view in self._states.values()]
        rows = pa.concat_tables(found).sort_by("k")[: request.limit]
        return Batches(rows.schema, iter(rows.to_batches()), self._index_of([*self._states]))

    def _get_many(
        self, table: TableInfo, keys: pa.RecordBatch, consistency: str, at_index: None
    ) -> tuple[pa.RecordBatch, int]:
        groups = [group_with(table, key) for key in keys.column(0).to_pylist()]
        rows = [self._states[group].get_many(keys.slice(at, 1)) for at, group in enumerate(groups)]
        return pa.concat_batches(rows), self._index_of(groups)

    def _index_of(self, groups: Sequence[int]) -> GroupIndexes:
        return GroupIndexes.of({group: self._states[group].index for group in groups})


class _Link:
    """A `marble._core.router.Link` that gives one entry at a time to the leader, and breaks at the first that has no result."""

    def __init__(self, client: SimulatedRouter, view: PartitionView, group: int) -> None:
        self._client = client
        self._view = view
        self._group = group
        self._waiting: deque[tuple[Entry, Proposal]] = deque()
        self._is_broken = False

    def send(
        self, entry: Entry, kind: int, table_id: int, session: int, sequence: int, data: pa.Buffer
    ) -> Exception | None:
        if self._is_broken:
            return Resend("the connection broke")
        self._waiting.append((entry, Proposal(kind, 0, data)))
        if len(self._waiting) == 1:
            self._next()
        return None

    def flush(self, mode: int) -> None:
        """Entries do not wait for it."""

    def _next(self) -> None:
        self._client.may_fail()
        self._client.soon(self._propose)

    def _propose(self) -> None:
        entry, proposal = self._waiting[0]
        done: Future[Committed] = promise()
        done.add_done_callback(
            lambda _: self._client.soon(lambda: self._answer(entry, done.exception() or done.result()))
        )
        self._client.after(partial(self._answer, entry, OutcomeUnknownError("no answer")), ANSWER_US / SECOND)
        if not self._view.propose(self._group, proposal, done):
            done.set_exception(UnavailableError("there is no leader"))

    def _answer(self, entry: Entry, answer: Committed | BaseException) -> None:
        if not self._waiting or self._waiting[0][0] is not entry:
            return
        answers = [(self._waiting.popleft()[0], answer)]
        if isinstance(answer, UnavailableError | NotLeaderError | OutcomeUnknownError):
            self._is_broken = True
            answers += [(later, Resend("the connection broke")) for later, _ in self._waiting]
            self._waiting.clear()
        elif self._waiting:
            self._next()
        for each, outcome in answers:
            if isinstance(outcome, BaseException):
                each.answer(None, 0, outcome)
            else:
                each.answer(outcome.index, outcome.value)
        flush_answered([each for each, _ in answers])
