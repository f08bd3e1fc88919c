"""One life of a simulated node's process: all that a crash takes. The production core, driver and log, run by events.

Rule 1: a sync and an apply job are events of their own, as they are threads of their own in `marble.node.node`: the core goes
        on meanwhile, and a crash may come between any two.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Final

import pyarrow as pa

from marble._core.plain import checked_table, plain_keys, plain_table
from marble._core.raft import Proposal, slots_of_change
from marble.errors import NotLeaderError, UnavailableError
from marble.logstore.log import Log
from marble.logstore.replay import GroupState
from marble.logstore.snapshots import SnapshotStore
from marble.lsm import payload
from marble.model.features import LEVEL_OF
from marble.model.machine import FeatureMachine
from marble.model.schema import TableInfo
from marble.raft.core import Raft
from marble.replica.catch_up import CatchUpBudget
from marble.replica.cluster_clock import NodeClocks
from marble.replica.driver import Driver
from marble.replica.futures import Committed, PendingFutures, promise
from marble.replica.groups import Groups, Write, sync
from marble.replica.jobs import CompactJob, FileJob, MachineJob, RebuildJob, RestoreJob, WriteJob
from marble.replica.lending import Lending
from marble.replica.log_length import LogLength
from marble.replica.memtable_memory import MemtableMemory
from marble.replica.recovery import recover
from marble.replica.snapshot_policy import SnapshotPolicy
from marble.runtime.settling import EngineFuture
from marble.testing import invariants
from marble.testing.clocks import SimulatedClock
from marble.testing.context import SimulationContext
from marble.testing.disk import SimulatedFiles
from marble.testing.fast_path import SimulatedReplicator, cannot_fail, refuse_word
from marble.testing.ledger import ExpectedLog, Ledger
from marble.testing.loop import SECOND
from marble.testing.network import LOST_US
from marble.testing.observed import GroupReplica, ObservedLog
from marble.testing.tables import NodeTables
from marble.transport.wire.codec import Envelope
from marble.types import EntryKind, HardState, Members

PIECE_BYTES_MAX: Final = 512
"""Small, so that a snapshot travels in many pieces."""

CALLED: Final = frozenset({EntryKind.TRANSACTION, EntryKind.CONDITIONAL, EntryKind.LEASE})
"""What clients' streams of calls bring without Python (``marble/_core/net/replication/called_changes.hpp``)."""

ALL_CALLED: Final = CALLED | {EntryKind.WRITE, EntryKind.DELETE, EntryKind.ADJUSTMENT}
"""And in lines (``write_lines.hpp``); see `marble.testing.plan.Plan.all_calls`."""

LOG_BYTES_MAX: Final = 96 * 1024
"""Three segments: a group that seldom writes has to let go of the log."""

MEMORY_BYTES_MAX: Final = 4096
"""Some dozens of writes: what is committed often waits for files."""


class SimulatedProcess:
    """A process that has just opened its log.

    Parameters
    ----------
    context, number, life, clock, files, tables, log
        The simulation; the node, which life of it this is, and what it finds.
    if_alive
        Lets an action of a life happen when the process is awake, if that life still lasts.
    kernel
        The same for what the kernel does while the process is paused.

    Attributes
    ----------
    replicas
        Group -> what runs there.
    """

    def __init__(
        self,
        context: SimulationContext,
        number: int,
        life: int,
        clock: SimulatedClock,
        files: SimulatedFiles,
        tables: NodeTables,
        log: Log,
        if_alive: Callable[..., None],
        kernel: Callable[..., None],
    ) -> None:
        self.id = number
        self.clock = clock
        self.files = files
        self.tables = tables
        self.replicas: dict[int, GroupReplica] = {}
        self._life = life
        self._context = context
        self._loop = context.loop
        self.log = self._log = ObservedLog(log, number, context.ledgers, lambda group: context.cores[group].get(number))
        self._if_alive = if_alive
        self._kernel = kernel
        self._borrowers: dict[int, SimulatedReplicator] = {}
        plan = context.plan
        self._clocks = NodeClocks(number, clock.wall_us, clock.monotonic_us)
        self._groups = Groups(
            number,
            self._send,
            plan.heartbeat_ticks,
            plan.election_ticks,
            life + 1,
            LogLength(log, LOG_BYTES_MAX),
            MemtableMemory(MEMORY_BYTES_MAX),
            self._clocks if plan.clock_beats else None,
            CatchUpBudget(log, plan.catch_up_cost_max),
        )
        self._unsynced: list[Write] = []
        self._purge = False
        self._purging = False
        self._syncing = False
        self._pumping = False

    def open_group(self, group: int, ledger: Ledger, log: Log, genesis: Members) -> None:
        """Recover a group as a node does at its start, and hold what is found to what the witness knows."""
        plan = self._context.plan
        found = log.groups.get(group)
        self._check_survived(ledger, found)
        machine = self.tables.machine(ledger)
        store = SnapshotStore(self.files, group)
        recovered = recover(group, found, store, genesis, machine)
        raft = Raft(self._context.core_config(self.id), recovered.state)
        borrower = None
        if self._loop.chance(plan.lending):
            borrower = SimulatedReplicator(
                group,
                self.id,
                self._log,
                lambda envelope: self._post(envelope),
                lambda written: self._loop.after(self._loop.between(20, 3000), self._if_alive, self._life, written),
                lambda missed: self._loop.after(LOST_US, self._if_alive, self._life, missed),
                lambda: self._look(group),
                lambda: self._look(group),
                self._loop.chance,
                lambda: self._loop.chance(self._context.plan.network.breaks),
                ledger.certain.add,
                self._life << 32,
                plan.follower_reads,
            )
        driver = Driver(
            group,
            raft,
            self._log,
            machine,
            self._groups.post,
            store=store,
            policy=SnapshotPolicy(
                distance=plan.snapshot_distance,
                tail=plan.snapshot_tail,
                piece_bytes_max=PIECE_BYTES_MAX,
                patience_ticks=plan.election_ticks,
            ),
            replicated=recovered.endpoints,
            clocks=self._clocks,
            pace=None if plan.tables is None else lambda nbytes: self.tables.meanwhile(self.replicas[group]),
            lending=None
            if borrower is None
            else Lending(
                group, raft, self._log, borrower, 4096, partial(self._accepts, group), partial(self._take_over, group)
            ),
        )
        self._groups.add(driver)
        self.replicas[group] = replica = GroupReplica(driver, machine, ledger, self._promises(ledger, raft), store)
        if borrower is not None:
            self._borrowers[group] = borrower
        self._context.cores[group][self.id] = raft
        invariants.after_input(ledger, raft, self._context.cores[group])
        self.tables.check_start(replica)

    def _check_survived(self, ledger: Ledger, found: GroupState | None) -> None:
        """Compare what the log found with what the witness knows to be there, and note it as what is there now."""
        hard_state = found.hard_state if found else HardState()
        terms: list[int] = []
        if found:
            behind = found.term_index.span(found.first_index, found.last_index + 1).terms()
            terms = [*ledger.committed[: found.purged_index], *behind]
        expected_log = ledger.expected_logs.get(self.id)
        if expected_log is not None:
            invariants.durable_survives(expected_log, self.id, hard_state, terms)
        ledger.expected_logs[self.id] = ExpectedLog(hard_state, terms, list(terms))

    def _promises(self, ledger: Ledger, raft: Raft) -> PendingFutures:
        def ask(request: int, lease: bool) -> None:
            ledger.reads[self.id, request] = len(ledger.committed)
            raft.read_index(request, self.clock.monotonic_us(), lease)

        timeout_s = self._context.plan.load.timeout_us / SECOND
        return PendingFutures(timeout_s, timeout_s, ask, ask_again_ticks=self._context.plan.heartbeat_ticks)

    def receive(self, envelopes: Sequence[Envelope]) -> None:
        """Take a packet from the network."""
        for envelope in envelopes:
            self._loop.note(self.id, "takes {}", envelope.message)
            replica = self.replicas[envelope.group]
            borrower = self._borrowers.get(envelope.group)
            if borrower is None and refuse_word(envelope, self._post):
                continue
            refused = partial(self._refused, envelope)
            self._groups.settle()
            taken = borrower is not None and borrower.take_in(envelope.message, envelope.batch, refused)
            self._context.injected["messages taken by borrowers"] += taken
            if taken and self._loop.chance(0.5):
                continue  # The engine hears of it later.
            if taken:
                self._groups.use(envelope.group)
            else:
                self._groups.receive(envelope)
            self._check(replica)
        self._pump_soon()

    def _look(self, group: int) -> None:
        self._groups.use(group)
        self._groups.settle()
        self._check(self.replicas[group])

    def _refused(self, envelope: Envelope) -> None:
        self.receive([envelope])

    def _post(self, envelope: Envelope) -> None:
        self._send(envelope.message.to, [envelope])

    def propose(self, group: int, proposal: Proposal, future: Future[Committed], first: bool = True) -> None:
        """Take a client's write. `first`: no other attempt under its stamp was sent before this one."""
        borrower = self._borrowers.get(group)
        all_calls = self._context.plan.all_calls
        plain = proposal.kind is EntryKind.WRITE and not proposal.session
        called = proposal.kind in (ALL_CALLED if all_calls else CALLED) and self._knows(group, proposal.kind)
        if borrower is not None and (plain or called) and self._loop.chance(0.5):
            self._groups.settle()
            certain = self._is_certain(group, proposal, first) if all_calls else plain
            if borrower.write(proposal, future, until_applied=not certain, slots=self._slots(group, proposal)):
                self._context.injected["writes taken by borrowers"] += 1
                if all_calls:
                    self._context.injected[f"{'certain ' if certain else ''}calls of kind {proposal.kind.name}"] += 1
                return
        self.offer(group, [(proposal, future)])

    def offer(self, group: int, offers: Sequence[tuple[Proposal, Future[Committed]]]) -> None:
        """Take writes for the core, which is given them together."""
        self.replicas[group].offers.extend(offers)
        self._pump_soon()

    def take_in_line(self, group: int, proposal: Proposal, future: Future[Committed]) -> bool:
        """Have a borrower take a write of a line, if it can be answered when it is committed."""
        self._groups.settle()
        if group not in self._borrowers or not self._is_certain(group, proposal, None):
            return False
        return self._borrowers[group].write(proposal, future, slots=self._slots(group, proposal))

    def after(self, delay_us: int, action: Callable[[], None]) -> None:
        """Let `action` happen then, if this process still runs."""
        self._loop.after(delay_us, self._if_alive, self._life, action)

    def _accepts(self, group: int) -> bool:
        """As `PendingRequests.accepts_writes`: too few entries wait to be applied to use up the room that sessions have."""
        limits, replica = self._context.plan.sessions, self.replicas[group]
        waiting = replica.raft.last_index - replica.raft.applied_index
        return limits is None or (replica.machine.sessions_are_roomy and waiting <= limits.sessions // 2)

    def _is_certain(self, group: int, proposal: Proposal, first: bool | None) -> bool:
        """Whether nothing can keep it from taking effect, once it is committed."""
        machine = self.replicas[group].machine
        if not cannot_fail(proposal, machine.catalog):
            return False
        if proposal.kind is EntryKind.WRITE and machine.table(proposal.table).options.merge:
            self._context.injected["merges that nothing can refuse"] += 1
        if not proposal.session:
            return True
        if (used_us := machine.session_used_us(proposal.session)) is None:
            return False
        known = machine.applied_index, machine.last_sequence(proposal.session)
        return self._borrowers[group].is_new(proposal, first, used_us, *known)

    def _slots(self, group: int, proposal: Proposal) -> list[int]:
        """All that it changes, if that is known and anybody asks."""
        if not self._context.plan.row_reads or proposal.kind is EntryKind.LEASE:
            return []
        assert proposal.payload is not None
        infos = self.replicas[group].machine.catalog.by_id
        if proposal.kind not in payload.TOGETHER:
            return _slots_of(payload.Operation(proposal.kind, proposal.table, proposal.payload), infos)
        operations = payload.operations_done(proposal.kind, proposal.payload)
        if self._context.plan.all_calls and proposal.kind is EntryKind.TRANSACTION and not proposal.session:
            parts = [_slots_of(each, infos) for each in operations]  # As of the node's own process.
            return [slot for part in parts for slot in part] if all(parts) else []
        tables = [infos.get(each.table) for each in operations]
        known = [plain for info in tables if info is not None and (plain := plain_table(info)) is not None]
        return [slot for plain in known for slot in slots_of_change(plain)] if len(known) == len(tables) else []

    def changes_at_commit(
        self, group: int, since: int, tables: Sequence[int]
    ) -> tuple[int, pa.RecordBatch | None] | None:
        """See `SimulatedReplicator.changes`."""
        borrower = self._borrowers.get(group)
        applied = self.replicas[group].machine.applied_index
        return None if borrower is None else borrower.changes(since, tables, applied)

    def _knows(self, group: int, kind: EntryKind) -> bool:
        """Whether the log of `group` has had entries of the level of `kind`. Until then the real server proposes them through Python."""
        machine = self.replicas[group].driver.machine
        return isinstance(machine, FeatureMachine) and machine.feature_level >= LEVEL_OF.get(kind, 0)

    def _take_over(self, group: int, indexes: Sequence[int], term: int) -> None:
        now = self.clock.monotonic()
        for index in indexes:
            self.replicas[group].pending.add_writes(index, term, [self._borrowers[group].claim(index)], now)

    def act(self, group: int, action: Callable[[Driver], object]) -> None:
        """Let an operator do something with the driver of `group`."""
        action(self._groups.use(group))
        self._check(self.replicas[group])
        self._pump_soon()

    def read_index(self, group: int, future: Future[int], lease: bool, slots: Sequence[int] = ()) -> None:
        """Take a client's read. With `slots` it waits only for the writes that share one."""
        borrower = self._borrowers.get(group)
        if borrower is not None and self._loop.chance(0.5):
            self._groups.settle()
            confirmed: Future[int] = promise(_Confirmation(self.replicas[group].ledger, self.id))
            confirmed.add_done_callback(partial(self._confirmed, group, future, slots))
            if borrower.read(confirmed):
                self._context.injected["reads taken by borrowers"] += 1
                return
        self._groups.use(group)
        self.replicas[group].pending.add_read(future, self.clock.monotonic(), lease)
        self._pump_soon()

    def _confirmed(self, group: int, future: Future[int], slots: Sequence[int], confirmed: Future[int]) -> None:
        """A read that a borrower took may be answered when that entry is applied."""
        error = confirmed.exception()
        if error is not None:
            future.set_exception(error)
            return
        applied = self.replicas[group].machine.applied_index
        if slots and self._borrowers[group].last_write(confirmed.result(), slots) <= applied:
            self._context.injected["reads that passed writes"] += applied < confirmed.result()
            future.set_result(confirmed.result())
            return
        self.replicas[group].pending.add_applied(future, confirmed.result(), self.clock.monotonic())
        self._loop.after(0, self._if_alive, self._life, self._pump_soon)

    def tick(self) -> None:
        """A tick of the engine's clock has passed."""
        self._groups.tick(self.clock.monotonic_us())
        now = self.clock.monotonic()
        for replica in self.replicas.values():
            self._check(replica)
            # A leader whose files are damaged begins the next transfer in the tick that ends the last.
            if self._context.plan.tables is None:
                invariants.a_transfer_ends(replica.ledger, replica.raft, self._context.plan.election_ticks)
            replica.pending.expire(now)
        if self._context.plan.tables is not None and self._log.room.rests(now):
            self._context.injected["logs at rest"] += 1
            self._purge = True
        self._pump_soon()

    # -- what it does ------------------------------------------------------------------------------------------------

    def _check(self, replica: GroupReplica) -> None:
        invariants.after_input(replica.ledger, replica.raft, self._context.cores[replica.ledger.group])

    def _pump_soon(self) -> None:
        """Do what there is to do, now or together with what comes in next."""
        self._groups.settle()
        for replica in self.replicas.values():
            # The core may have heard of more than what came in.
            self._check(replica)
        if self._pumping:
            return
        if self._loop.random.random() < 0.3:
            self._pumping = True
            self._loop.after(self._loop.between(50, 3000), self._if_alive, self._life, self._pump_late)
        else:
            self.pump()

    def _pump_late(self) -> None:
        self._pumping = False
        self.pump()

    def pump(self) -> None:
        """Do what there is to do now."""
        groups = self._groups
        for group, replica in self.replicas.items():
            if replica.offers:
                self._offer(group, replica)
        begun = True
        while begun:
            begun, writes = groups.begin()
            self._unsynced.extend(writes)
            self._purge |= groups.take_purged()
            for job in groups.take_applies():
                takes_us = self._loop.between(20, self._context.plan.apply_us)
                self._loop.after(takes_us, self._if_alive, self._life, self._applied, job)
            for file_job in groups.take_snapshots():
                self._loop.after(self._loop.between(100, 200_000), self._if_alive, self._life, self._filed, file_job)
            for compact_job in groups.take_compactions():
                if self._loop.chance(0.5):
                    self.replicas[compact_job.group].machine.prepare()
                self._loop.after(self._loop.between(100, 200_000), self._if_alive, self._life, self._filed, compact_job)
        for driver in groups.end_turn():
            self._publish(self.replicas[driver.group])
        if (self._unsynced or self._purge) and not self._syncing:
            self._begin_sync()

    def _offer(self, group: int, replica: GroupReplica) -> None:
        driver = self._groups.use(group)
        offers, replica.offers = replica.offers, []
        if not offers:
            return
        try:
            first = driver.propose([proposal for proposal, _ in offers])
        except (NotLeaderError, UnavailableError) as error:
            for _, future in offers:
                future.set_exception(error)
            return
        self._check(replica)
        futures = [future for _, future in offers]
        replica.pending.add_writes(first.index, first.term, futures, self.clock.monotonic())

    def _publish(self, replica: GroupReplica) -> None:
        outcome = replica.driver.take_outcome()
        for applied in outcome.applied:
            replica.pending.applied(applied.first, applied.terms, applied.results)
        for answer in outcome.reads:
            began = replica.ledger.reads.pop((self.id, answer.request), None)
            invariants.read_is_current(replica.ledger, self.id, began, answer.index)
        replica.pending.answered(outcome.reads, replica.raft.applied_index)
        for event in outcome.events:
            self._loop.note(
                self.id,
                "group {} is {} of term {}, leader {}",
                replica.ledger.group,
                event.role.value,
                event.term,
                event.leader,
            )

    def _begin_sync(self) -> None:
        disk, loop = self._context.plan.disk, self._loop
        longest = disk.sync_us
        if loop.chance(disk.slow):
            self._context.injected["slow syncs"] += 1
            longest = disk.slow_us
        writes, self._unsynced = self._unsynced, []
        self._purging, self._purge = self._purge, False
        self._syncing = True
        # The bytes reach the disk at some moment of the sync: what came later may be among them, or may not.
        early = loop.random.random() < 0.5
        if early:
            self._sync(writes)
        loop.after(100 + int(loop.random.random() * longest), self._kernel, self._life, self._synced, writes, early)

    def _sync(self, writes: Sequence[Write]) -> None:
        sync(self._log, writes)
        if self._purging or self._loop.chance(0.2):
            self._log.sync()
        if self._purging:
            self._context.injected["purges"] += 1
            self._log.purge(partly=True)

    def _synced(self, writes: list[Write], early: bool) -> None:
        if not early:
            self._sync(writes)
        # If it is paused: the kernel has finished, and the process will hear of it.
        self._if_alive(self._life, self._report_sync, writes)

    def _report_sync(self, writes: list[Write]) -> None:
        self._syncing = False
        self._purge |= self._log.purges_on
        self._groups.persisted(writes)
        for write in writes:
            self._check(self.replicas[write.driver.group])
        self.pump()

    def _applied(self, job: MachineJob) -> None:
        job.run()
        if isinstance(job, RestoreJob):
            self._context.injected["snapshots installed"] += 1
            self._loop.note(self.id, "has restored a snapshot at {}", job.info.index)
        if isinstance(job, RebuildJob) and job.error is None:
            self._context.injected["tables built anew"] += 1
            self._loop.note(self.id, "has built its tables anew from a snapshot at {}", job.info.index)
        self._groups.finish_apply(job)
        self._check(self.replicas[job.group])
        self.tables.check_job(self.replicas[job.group], job)
        self.pump()

    def _filed(self, job: FileJob | CompactJob) -> None:
        self.tables.run(job)
        if isinstance(job, WriteJob | CompactJob) and job.error is None:
            self._context.injected["snapshots taken" if isinstance(job, WriteJob) else "compactions"] += 1
        if isinstance(job, CompactJob):
            self._groups.finish_compaction(job)
        else:
            self._groups.finish_snapshot(job)
        self._check(self.replicas[job.group])
        self.tables.check_job(self.replicas[job.group], job)
        self.pump()

    def _send(self, to: int, envelopes: list[Envelope]) -> bool:
        for envelope in envelopes:
            replica = self.replicas.get(envelope.group)
            if replica is not None:
                invariants.message_is_true(
                    replica.ledger, replica.raft, envelope.message, self._context.cores[envelope.group]
                )
        return self._context.send(self.id, to, envelopes)


class _Confirmation(EngineFuture):
    """What a borrower tells a read. It is checked here and not in a callback, whose errors are only logged."""

    def __init__(self, ledger: Ledger, node: int) -> None:
        super().__init__()
        self._check = partial(invariants.read_is_current, ledger, node, len(ledger.committed))

    def set_result(self, result: int) -> None:
        self._check(result)
        super().set_result(result)


def _slots_of(change: payload.Operation, infos: Mapping[int, TableInfo]) -> list[int]:
    """The rows that it changes; none if that is not known."""
    info = infos.get(change.table)
    if info is None or change.kind == EntryKind.DELETE_RANGE:
        return []
    if change.kind == EntryKind.WRITE:
        return slots_of_change(checked_table(info), payload.decode_rows(change.payload, info))
    keys = plain_keys(info)
    return [] if keys is None else slots_of_change(keys, payload.decode_keys(change.payload, info))
