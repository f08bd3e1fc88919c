"""One run of a simulated node's process: production's `HostedGroups` and `PartitionGroups`, driven by events in place of the engine.

A sync, an apply job and a file job are separate events, as they have separate threads in `marble.node.engine`. The cores go on
meanwhile, and a crash may come between any two events.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from typing import Any, Final, cast

from marble._core.plain import checked_table, plain_keys, plain_table
from marble._core.raft import Proposal, entry_heads, payload_at, slots_of_change
from marble.logstore.log import Log
from marble.lsm import payload
from marble.model.features import LEVEL_OF
from marble.model.machine import StateMachine
from marble.model.schema import TableInfo
from marble.node.handover import Handover
from marble.node.hosted_groups import HostedGroups
from marble.node.node import GROUP
from marble.node.options import NodeOptions
from marble.node.partition_groups import CROWD, PartitionGroups, ended
from marble.raft.core import Raft
from marble.replica.catch_up import CatchUpBudget
from marble.replica.cluster_clock import NodeClocks
from marble.replica.driver import Driver
from marble.replica.futures import Committed, Offer, promise
from marble.replica.groups import Groups, Write, sync
from marble.replica.jobs import CompactJob, FileJob, MachineJob, RebuildJob, RestoreJob, WriteJob
from marble.replica.lending import Lending
from marble.replica.log_length import LogLength
from marble.replica.memtable_memory import MemtableMemory
from marble.runtime.metrics import Metrics
from marble.runtime.settling import EngineFuture
from marble.testing import invariants
from marble.testing.context import SimulationContext
from marble.testing.disk import SimulatedFiles
from marble.testing.fast_path import SimulatedReplicator, cannot_fail, refuse_word
from marble.testing.ledger import ExpectedLog, Ledger
from marble.testing.loop import SECOND
from marble.testing.network import LOST_US
from marble.testing.observed import GroupReplica, ObservedLog
from marble.testing.tables import NodeTables
from marble.transport.wire.codec import Envelope
from marble.types import INDEX_MAX, EntryKind, Members

PIECE_BYTES_MAX: Final = 512
"""Small, so that a snapshot travels in many pieces."""

APPEND_BYTES_MAX: Final = 4096

RANGE_BYTES_MAX: Final = 200
"""A range splits when it has more than about a dozen rows."""

CALLED: Final = frozenset({EntryKind.TRANSACTION, EntryKind.CONDITIONAL, EntryKind.LEASE})
"""What clients' streams of calls bring without Python (``marble/_core/net/replication/called_changes.hpp``)."""

ALL_CALLED: Final = CALLED | {EntryKind.WRITE, EntryKind.DELETE, EntryKind.ADJUSTMENT}
"""And in lines (``write_lines.hpp``); see `marble.testing.plan.Plan.all_calls`."""

LOG_BYTES_MAX: Final = 96 * 1024
"""Three segments: a group that seldom writes has to let go of the log."""


def endpoint(node: int) -> str:
    """The address of a simulated node."""
    return f"node-{node}:1"


class _ObservedGroups(HostedGroups):
    """Reports each group that it opens, with its initial members."""

    opened: Callable[[int, Members], None]

    def add(self, group: int, machine: StateMachine, genesis: Members, *arguments: Any, **keywords: Any) -> Driver:
        driver = super().add(group, machine, genesis, *arguments, **keywords)
        self.opened(group, genesis)
        return driver


class SimulatedProcess:
    """A process that has opened its log and recovered the groups that all nodes share.

    Parameters
    ----------
    context, number, life, files, tables, log
        The simulation; the node, which run of it this is, and what it finds.
    genesis
        The initial members; none for a node that joins.
    if_alive
        Runs an action of one run when the process is awake, unless that run has ended.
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
        files: SimulatedFiles,
        tables: NodeTables,
        log: Log,
        genesis: Members,
        if_alive: Callable[..., None],
        kernel: Callable[..., None],
    ) -> None:
        self.id = number
        self.clock = clock = context.clocks[number]
        self.tables = tables
        self.replicas: dict[int, GroupReplica] = {}
        self._life = life
        self._files = files
        self._context = context
        self._loop = context.loop
        self._if_alive = if_alive
        self._kernel = kernel
        self._borrowers: dict[int, SimulatedReplicator] = {}
        self._offering: set[int] = set()
        self._unsynced: list[Write] = []
        self._purge = self._purging = self._syncing = self._pumping = self._offered = False
        self._ticks = 0
        self._clocks_agree = context.plan.clocks_agree and not context.healed
        self._stopping: tuple[Handover, Callable[[], None]] | None = None
        observed = ObservedLog(log, number, context.ledgers, lambda group: context.cores[group].get(number))
        observed.check_recovered()
        self.log = self._log = cast(Log, observed)
        plan, options = context.plan, self._options(genesis)
        self._groups = Groups(
            number,
            self._send,
            plan.heartbeat_ticks,
            plan.election_ticks,
            life + 1,
            LogLength(log, LOG_BYTES_MAX),
            MemtableMemory(plan.memory_bytes_max),
            NodeClocks(number, clock.wall_us, clock.monotonic_us),
            CatchUpBudget(log, plan.catch_up_cost_max),
        )
        self.hosted = _ObservedGroups(
            options,
            files,
            self._log,
            self._groups,
            clock,
            self._loop.random,
            Metrics(),
            pace=lambda nbytes: tables.meanwhile(self.replicas),
            offer=self._take_offer,
            release=lambda nbytes: None,
            left=self._closed,
            lender=self._lender,
        )
        self.hosted.opened = self._opened
        for group in context.shared_groups:
            self.hosted.add(group, tables.machine(group), genesis)
        self.catalog = self.replicas[GROUP].machine
        crowd = CROWD if number % 2 else 0  # Some nodes behave as if they had many partitions.
        # Moves rely on the quorum check to notice silent members. No configuration can turn it off.
        options = replace(options, check_quorum=True)
        self.partitions = PartitionGroups(
            self.hosted, self.catalog, tables.machine, options, files, log.groups, crowd, self.misses
        )

    def _options(self, genesis: Members) -> NodeOptions:
        plan = self._context.plan
        return NodeOptions(
            cluster_id=self._context.cluster_id,
            node_id=self.id,
            endpoints={node: endpoint(node) for node in (*genesis.voters, self.id)},
            tick_ms=plan.tick_us / 1000,
            election_ticks=plan.election_ticks,
            heartbeat_ticks=plan.heartbeat_ticks,
            pre_vote=plan.pre_vote,
            check_quorum=plan.check_quorum,
            append_bytes_max=1 if self._loop.chance(plan.one_by_one) else APPEND_BYTES_MAX,
            propose_timeout_s=plan.load.timeout_us / SECOND,
            read_timeout_s=plan.load.timeout_us / SECOND,
            snapshot_distance=plan.snapshot_distance,
            purge_tail=plan.snapshot_tail,
            snapshot_piece_bytes=PIECE_BYTES_MAX,
            scrub_interval_s=0,
            priority=self.id % 3 if plan.priorities else 0,
            lease_reads=plan.lease_reads,
            quiesce_ticks=plan.quiesce_ticks,
            range_bytes_max=RANGE_BYTES_MAX,
            join=not genesis.voters,
        )

    def misses(self, other: int) -> bool:
        """See `marble.node.node.Node.misses`."""
        return other != self.id and not self._context.reaches(self.id, other)

    # -- groups come and go ------------------------------------------------------------------------------------------

    def _lender(self, group: int) -> Callable[[Raft], Lending] | None:
        context, loop = self._context, self._loop
        if not loop.chance(context.plan.lending):
            return None
        ledger = context.ledger(group)
        borrower = self._borrowers[group] = SimulatedReplicator(
            group,
            self.id,
            self._log,
            self._post,
            lambda written: self.after(loop.between(20, 3000), written),
            partial(self.after, LOST_US),
            partial(self._look, group),
            partial(self._look, group),
            loop.chance,
            lambda: loop.chance(context.plan.network.breaks),
            (lambda entry: None) if ledger is None else ledger.certain.add,
            self._life << 32,
            context.plan.follower_reads,
        )
        accepts, take_over = partial(self._accepts, group), partial(self._take_over, group)
        return lambda raft: Lending(group, raft, self._log, borrower, APPEND_BYTES_MAX, accepts, take_over)

    def _opened(self, group: int, genesis: Members) -> None:
        ledger = self._context.ledger(group)
        self.replicas[group] = replica = GroupReplica(self.hosted.requests[group], ledger)
        replica.machine.clock = None  # Rows expire by the log's time alone, which the model knows.
        self._context.cores[group][self.id] = replica.raft
        if ledger is not None:
            ledger.expected_logs.setdefault(self.id, ExpectedLog())
            ledger.founders = ledger.founders if ledger.founders.voters else genesis
            replica.pending._ask = partial(self._ask_read, ledger, replica.pending._ask)
        self._check(replica)
        self.tables.check_start(replica)

    def _ask_read(self, ledger: Ledger, ask: Callable[[int, bool], None], request: int, lease: bool) -> None:
        ledger.reads[self.id, request] = len(ledger.committed)
        ask(request, lease)

    def _closed(self, group: int) -> None:
        replica = self.replicas.pop(group)
        if replica.requests.refusal is None:  # Else its table was dropped.
            invariants.no_voter_leaves(group, replica.raft)
        self._borrowers.pop(group, None)
        self._offering.discard(group)
        del self._context.cores[group][self.id]
        if replica.ledger is not None:
            replica.ledger.forget_life(self.id)

    def hand_over(self, then: Callable[[], None]) -> None:
        """Prepare a planned stop: transfer the leadership of all groups, `then` report that it is done."""
        handover = Handover(self.hosted, lambda: self.replicas, partial(self._context.reaches, self.id))
        self._stopping = self._stopping or (handover, then)
        self.pump()

    # -- what comes in -----------------------------------------------------------------------------------------------

    def receive(self, envelopes: Sequence[Envelope]) -> None:
        """Take a packet from the network."""
        for envelope in envelopes:
            self._loop.note(self.id, "takes in group {}: {}", envelope.group, envelope.message)
            borrower = self._borrowers.get(envelope.group)
            if borrower is None and refuse_word(envelope, self._post):
                continue
            refused = partial(self.receive, [envelope])
            self._groups.settle()
            taken = borrower is not None and borrower.take_in(envelope.message, envelope.batch, refused)
            self._context.injected["messages taken by borrowers"] += taken
            if taken and self._loop.chance(0.5):
                continue  # The engine hears of it later.
            if taken:
                self._groups.use(envelope.group)
            else:
                self._groups.receive(envelope)
            if envelope.group in self.replicas:
                self._check(self.replicas[envelope.group])
        self._pump_soon()

    def _look(self, group: int) -> None:
        if group in self.replicas:  # It may have ended since.
            self._groups.use(group)
            self._groups.settle()
            self._check(self.replicas[group])

    def catch_up(self) -> None:
        """Let all cores learn what the native replicators have done."""
        for group in self.replicas:
            self._look(group)
        self.pump()

    def _post(self, envelope: Envelope) -> None:
        self._send(envelope.message.to, [envelope])

    def propose(self, group: int, proposal: Proposal, future: Future[Committed], first: bool = True) -> None:
        """Take a client's write. `first`: no other attempt under its stamp was sent before this one."""
        if not (group in self._borrowers and self._loop.chance(0.5) and self._lend(group, proposal, future, first)):
            self.offer(group, [(proposal, future)])

    def _lend(self, group: int, proposal: Proposal, future: Future[Committed], first: bool) -> bool:
        """Give a write to the native replicator. False if it does not take such a write now."""
        context, machine = self._context, self.replicas[group].machine
        all_calls = context.plan.all_calls
        plain = proposal.kind is EntryKind.WRITE and not proposal.session
        called = proposal.kind in (ALL_CALLED if all_calls else CALLED)
        if not (plain or (called and machine.feature_level >= LEVEL_OF.get(proposal.kind, 0))):
            return False
        self._groups.settle()
        certain = (plain or all_calls) and self._is_certain(group, proposal, first)
        shared = group in context.shared_groups
        if not (certain or shared):
            return False  # It may have to wait for a distributed transaction.
        # An entry that is not applied yet may have locked keys of a partition, or moved them away.
        known_at = INDEX_MAX if shared else machine.applied_index
        slots = self._slots(group, proposal)
        if not self._borrowers[group].write(proposal, future, known_at, until_applied=not certain, slots=slots):
            return False
        context.injected["writes taken by borrowers"] += 1
        if all_calls:
            context.injected[f"{'certain ' if certain else ''}calls of kind {proposal.kind.name}"] += 1
        return True

    def offer(self, group: int, offers: Sequence[tuple[Proposal, Future[Committed]]]) -> None:
        """Take writes for the core, which is given them together."""
        for proposal, future in offers:
            self._take_offer(group, Offer(proposal, future, None))
        self._pump_soon()

    def _take_offer(self, group: int, offer: Offer) -> None:
        if group in self.replicas:
            self._check_split(self.replicas[group], offer)
            self.replicas[group].requests.offer(offer)
            self._offering.add(group)
            self._offered = True
        else:
            offer.future.set_exception(ended())

    def _check_split(self, replica: GroupReplica, offer: Offer) -> None:
        """A partition takes over a range only after the rows that were sent to it have arrived."""
        if offer.proposal.kind is EntryKind.FILL_SPAN:
            replica.last_fill = offer.future
        elif offer.proposal.kind is EntryKind.SET_SPAN and replica.last_fill is not None:
            text = f"node {self.id} opens the range of group {replica.group} while its rows are in flight"
            invariants.hold(replica.last_fill.done(), text)

    def take_in_line(self, group: int, proposal: Proposal, future: Future[Committed]) -> bool:
        """Have a borrower take a write of a line, if it can be answered when it is committed."""
        self._groups.settle()
        if group not in self._borrowers or not self._is_certain(group, proposal, None):
            return False
        return self._borrowers[group].write(proposal, future, slots=self._slots(group, proposal))

    def after(self, delay_us: int, action: Callable[[], object]) -> None:
        """Let `action` happen then, if this process still runs."""
        self._loop.after(delay_us, self._if_alive, self._life, action)

    def _accepts(self, group: int) -> bool:
        """As `PendingRequests.accepts_writes`: too few entries wait to be applied to use up the room that sessions have."""
        limits, replica = self._context.plan.sessions, self.replicas[group]
        waiting = replica.raft.last_index - replica.raft.applied_index
        if replica.requests.refusal is not None:
            return False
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

    def _take_over(self, group: int, indexes: Sequence[int], term: int) -> None:
        now = self.clock.monotonic()
        for index in indexes:
            self.replicas[group].pending.add_writes(index, term, [self._borrowers[group].claim(index)], now)

    def act(self, group: int, action: Callable[[Driver], object]) -> None:
        """Let an operator do something with the driver of `group`."""
        if group in self.replicas:
            action(self._groups.use(group))
            self._check(self.replicas[group])
            self._pump_soon()

    def read_index(self, group: int, future: Future[int], lease: bool, slots: Sequence[int] = ()) -> None:
        """Take a client's read. With `slots` it waits only for the writes that share one."""
        if group not in self.replicas:
            future.set_exception(ended())
            return
        borrower, ledger = self._borrowers.get(group), self.replicas[group].ledger
        if borrower is not None and ledger is not None and self._loop.chance(0.5):
            self._groups.settle()
            confirmed: Future[int] = promise(_Confirmation(ledger, self.id))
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
            if applied < confirmed.result():
                self._loop.guarded(self._check_passed)(group, applied, confirmed.result(), slots)
            future.set_result(confirmed.result())
            return
        self.replicas[group].pending.add_applied(future, confirmed.result(), self.clock.monotonic())
        self.after(0, partial(self.act, group, lambda driver: None))

    def _check_passed(self, group: int, applied: int, index: int, slots: Sequence[int]) -> None:
        """A read may pass the committed entries after `applied` up to `index` only if they write other rows."""
        self._context.injected["reads that passed writes"] += 1
        with self._files.undisturbed():
            entries = self._log.read(group, applied + 1, index + 1)
        for row, (at, kind, _, _, _, table) in enumerate(entry_heads(entries)):
            if kind == EntryKind.WRITE:
                written = self._slots(group, Proposal(kind, table, payload_at(entries, row)))
                invariants.hold({*written}.isdisjoint(slots), f"a read at node {self.id} passes entry {at} of its row")

    def tick(self) -> None:
        """A tick of the engine's clock has passed."""
        plan, now = self._context.plan, self.clock.monotonic()
        self._groups.tick(self.clock.monotonic_us())
        self._ticks += 1
        for group, replica in self.replicas.items():
            self._check(replica)
            # A leader whose files are damaged begins the next transfer in the tick that ends the last.
            if replica.ledger is not None and replica.machine.store is None:
                invariants.a_transfer_ends(replica.ledger, replica.raft, plan.election_ticks)
            if replica.requests.tick(now):
                self._groups.use_alone(group)
        if plan.tables is not None and self._log.room.rests(now):
            self._context.injected["logs at rest"] += 1
            self._purge = True
        # A group that has ended lets go of the log without a driver.
        self._purge |= self._groups.log_is_long and self._ticks % plan.election_ticks == 0
        self.partitions.tick()
        self._pump_soon()

    # -- what it does ------------------------------------------------------------------------------------------------

    def _check(self, replica: GroupReplica) -> None:
        if replica.ledger is not None:
            invariants.after_input(replica.ledger, replica.raft, self._context.cores[replica.group])

    def _pump_soon(self) -> None:
        """Do what there is to do, now or together with what comes in next."""
        self._groups.settle()
        for replica in self.replicas.values():
            # The core may have heard of more than what came in.
            self._check(replica)
        if self._pumping or self._loop.chance(self._context.plan.late_turns):
            self._pump_after(self._loop.between(50, 3000))
        else:
            self.pump()

    def _pump_after(self, delay_us: int) -> None:
        if not self._pumping:
            self._pumping = True
            self.after(delay_us, self._pump_late)

    def _pump_late(self) -> None:
        self._pumping = False
        self.pump()

    def pump(self) -> None:
        """Run one turn of the engine, and schedule another if this one has left work."""
        if self._stopping is not None and self._stopping[0].step():
            self.after(0, self._stopping[1])
            self._stopping = None
        self._turn()
        opened = self.partitions.look()
        self._groups.settle()
        if opened or self._offered or any(self.replicas[group].requests.may_propose for group in self._offering):
            self._pump_after(50)

    def _turn(self) -> None:
        groups, self._offered = self._groups, False
        for group in sorted(self._offering):
            groups.use_alone(group)
            if not self.replicas[group].requests.propose(self.clock.monotonic()):
                self._offering.discard(group)
            self._check(self.replicas[group])
        begun = True
        while begun:
            begun, writes = groups.begin()
            self._unsynced.extend(writes)
            self._purge |= groups.take_purged()
            for job in groups.take_applies():
                self.after(self._loop.between(20, self._context.plan.apply_us), partial(self._applied, job))
            for file_job in groups.take_snapshots():
                self.after(self._loop.between(100, 200_000), partial(self._filed, file_job))
            for compact_job in groups.take_compactions():
                if self._loop.chance(0.5):
                    self.replicas[compact_job.group].machine.prepare()
                self.after(self._loop.between(100, 200_000), partial(self._filed, compact_job))
        for driver in groups.end_turn():
            self._publish(self.replicas[driver.group])
        if (self._unsynced or self._purge) and not self._syncing:
            self._begin_sync()

    def _publish(self, replica: GroupReplica) -> None:
        outcome = replica.requests.publish()
        if replica.ledger is not None:
            for answer in outcome.reads:
                began = replica.ledger.reads.pop((self.id, answer.request), None)
                invariants.read_is_current(replica.ledger, self.id, began, answer.index)
        if self._clocks_agree:
            invariants.entries_are_not_dated_back(replica.driver, self.clock.wall_us())
        for event in outcome.events:
            text = "group {} is {} of term {}, leader {}"
            self._loop.note(self.id, text, replica.group, event.role.value, event.term, event.leader)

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
            if write.driver.group in self.replicas:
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
            if replica is not None and replica.ledger is not None:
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
