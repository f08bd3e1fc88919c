"""One run of a simulated node's process: production's `HostedGroups` and `PartitionGroups`, driven by events in place of the engine.

A sync, an apply job and a file job are separate events, as they have separate threads in `marble.node.engine`. The cores go on
meanwhile, and a crash may come between any two events.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from typing import Any, Final, cast

from marble._core.node import LogWrite, QueuedWrite
from marble._core.raft import Proposal
from marble.errors import UnavailableError
from marble.logstore.log import Log
from marble.lsm import payload
from marble.model.machine import StateMachine
from marble.node.handover import Handover
from marble.node.hosted_groups import HostedGroups
from marble.node.node import GROUP
from marble.node.options import NodeOptions
from marble.node.partition_groups import CROWD, PartitionGroups, ended
from marble.replica.catch_up import CatchUpBudget
from marble.replica.cluster_clock import NodeClocks
from marble.replica.driver import Driver
from marble.replica.futures import Committed, Offer, promise
from marble.replica.groups import Groups, Write
from marble.replica.jobs import CompactJob, FileJob, MachineJob, RebuildJob, RestoreJob, WriteJob
from marble.replica.log_length import LogLength
from marble.replica.memtable_memory import MemtableMemory
from marble.runtime.engine_thread import EngineFuture
from marble.runtime.metrics import Metrics
from marble.testing import invariants
from marble.testing.context import SimulationContext
from marble.testing.disk import SimulatedFiles
from marble.testing.ledger import ExpectedLog, Ledger
from marble.testing.loop import SECOND
from marble.testing.observed import GroupReplica, ObservedLog
from marble.testing.streams import SimulatedStreams
from marble.testing.tables import NodeTables
from marble.transport.wire.codec import Envelope
from marble.types import EntryKind, Members

PIECE_BYTES_MAX: Final = 512
"""Small, so that a snapshot travels in many pieces."""

APPEND_BYTES_MAX: Final = 4096

RANGE_BYTES_MAX: Final = 200
"""A range splits when it has more than about a dozen rows."""

SUBMITTED: Final = {*payload.TOGETHER, EntryKind.WRITE, EntryKind.DELETE, EntryKind.LEASE}
"""What clients send on their request streams."""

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
        self._offering: set[int] = set()
        self._unsynced: list[Write] = []
        self._purge = self._purging = self._syncing = self._pumping = self._offered = False
        self._ticks = 0
        self._clocks_agree = context.plan.clocks_agree and not context.healed
        self._stopping: tuple[Handover, Callable[[], None]] | None = None
        observed = ObservedLog(log, number, context.ledgers)
        observed.check_recovered()
        self._observed = observed
        self.log = self._log = cast(Log, observed)
        self.streams = SimulatedStreams(context, number, self._log, self._send, self._notify)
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
            replicators=self.streams.replicators,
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

    def _opened(self, group: int, genesis: Members) -> None:
        ledger = self._context.ledger(group)
        self.replicas[group] = replica = GroupReplica(self.hosted.requests[group], ledger)
        replica.machine.clock = None  # Rows expire by the log's time alone, which the model knows.
        replica.machine.check_core = partial(self._check, replica)
        replica.driver.replicator.observer = replica.machine.witness_inline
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
            if not self.streams.take(envelope):
                self._groups.receive(envelope)
            elif envelope.batch is not None and self._loop.chance(0.5):
                self._write_soon(envelope.group)
            if envelope.group in self.replicas:
                self._check(self.replicas[envelope.group])
        self._pump_soon()

    def _notify(self, group: int) -> None:
        self.after(self._loop.between(0, 2000), partial(self._look, group))

    def _look(self, group: int) -> None:
        if group in self.replicas:  # It may have ended since.
            self._groups.use(group).replicator.notification_taken()
            if self.replicas[group].requests.take_queued(self.clock.monotonic()):
                self._context.injected["writes queued for the engine"] += 1
                self._offering.add(group)
            self._pump_soon()

    def catch_up(self) -> None:
        """Let the engine look at all groups."""
        for group in self.replicas:
            self._groups.use(group)
        self.pump()

    def propose(self, group: int, proposal: Proposal, future: Future[Committed]) -> None:
        """Take a client's write, on the engine's thread or on that of a stream."""
        if group in self.replicas and proposal.kind in SUBMITTED and self._loop.chance(self._context.plan.streams):
            self._context.injected["writes submitted by streams"] += 1
            self.replicas[group].driver.replicator.submit(proposal, future)
            self.flush(group)
        else:
            self.offer(group, [(proposal, future)])

    def flush(self, group: int) -> None:
        """Do what a stream's thread does after it has submitted requests."""
        replica = self.replicas[group]
        self._check(replica)
        self.streams.replicators.flush([replica.driver.replicator], by_engine=False)
        self._check(replica)
        self._write_soon(group)

    def _write_soon(self, group: int) -> None:
        """A stream's thread writes the entries of `group`, beside the engine's sync."""
        write = self._begin_write([self.replicas[group].driver])
        self._loop.after(self._loop.between(20, 3000), self._kernel, self._life, self._run_write, write)

    def _begin_write(self, drivers: Sequence[Driver]) -> LogWrite:
        write = LogWrite(self.streams.replicators, [driver.replicator for driver in drivers])
        for entries in write.entries:
            self._observed.begin_entries(entries)
        return write

    def _put_on_disk(self, write: LogWrite) -> None:
        self.streams.run(write)
        for entries in write.entries:
            self._observed.end_entries(entries)

    def _run_write(self, write: LogWrite) -> None:
        self._put_on_disk(write)
        self._if_alive(self._life, self._finish_write, write)

    def _finish_write(self, write: LogWrite) -> None:
        write.finish()
        for replica in self.replicas.values():
            self._check(replica)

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
        if offer.proposal.kind is EntryKind.FILL_SPAN and not isinstance(offer.future, QueuedWrite):
            replica.last_fill = offer.future
        elif offer.proposal.kind is EntryKind.SET_SPAN and replica.last_fill is not None:
            text = f"node {self.id} opens the range of group {replica.group} while its rows are in flight"
            invariants.hold(replica.last_fill.done(), text)

    def after(self, delay_us: int, action: Callable[[], object]) -> None:
        """Let `action` happen then, if this process still runs."""
        self._loop.after(delay_us, self._if_alive, self._life, action)

    def act(self, group: int, action: Callable[[Driver], object]) -> None:
        """Let an operator do something with the driver of `group`."""
        if group in self.replicas:
            action(self._groups.use(group))
            self._check(self.replicas[group])
            self._pump_soon()

    def read_index(self, group: int, future: Future[int], lease: bool) -> None:
        """Take a client's read, on the engine's thread or on that of a stream."""
        if group not in self.replicas:
            future.set_exception(ended())
            return
        replica = self.replicas[group]
        if replica.ledger is not None and self._loop.chance(self._context.plan.streams / 2):
            self._context.injected["reads submitted by streams"] += 1
            replica.driver.replicator.submit_read(promise(_Confirmation(replica, self.id, future)))
            self.flush(group)
            return
        self._groups.use(group)
        replica.pending.add_read(future, self.clock.monotonic(), lease)
        self._pump_soon()

    def tick(self) -> None:
        """A tick of the engine's clock has passed."""
        plan, now = self._context.plan, self.clock.monotonic()
        self.streams.tick(sorted(self._context.clocks))
        self._groups.tick(self.clock.monotonic_us())
        self._ticks += 1
        for group, replica in self.replicas.items():
            self._check(replica)
            # A leader whose files are damaged begins the next transfer in the tick that ends the last.
            if replica.ledger is not None and replica.machine.store is None:
                invariants.a_transfer_ends(replica.ledger, replica.raft, plan.election_ticks)
            if replica.requests.tick(now):
                self._groups.use(group)
        if plan.tables is not None and self._log.room.rests(now):
            self._context.injected["logs at rest"] += 1
            self._purge = True
        # A group that has ended lets go of the log without a driver.
        self._purge |= self._groups.log_is_long and self._ticks % plan.election_ticks == 0
        self.partitions.tick()
        self._pump_soon()

    # -- what it does ------------------------------------------------------------------------------------------------

    def _check(self, replica: GroupReplica) -> None:
        self.streams.check()
        if replica.ledger is not None:
            replica.check_own_entries()
            invariants.after_input(replica.ledger, replica.raft, self._context.cores[replica.group])

    def _pump_soon(self) -> None:
        """Do what there is to do, now or together with what comes in next."""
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
        if opened or self._offered or any(self.replicas[group].requests.may_propose for group in self._offering):
            self._pump_after(50)

    def _turn(self) -> None:
        groups, self._offered = self._groups, False
        for group in sorted(self._offering):
            groups.use(group)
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
        entries = self._begin_write([*dict.fromkeys(write.driver for write in writes)])
        if early:
            self._sync(writes, entries)
        delay_us = 100 + int(loop.random.random() * longest)
        loop.after(delay_us, self._kernel, self._life, self._synced, writes, entries, early)

    def _sync(self, writes: Sequence[Write], entries: LogWrite) -> None:
        self._put_on_disk(entries)
        if any(write.number for write in writes) or self._purging or self._loop.chance(0.2):
            self._log.sync()
        if self._purging:
            self._context.injected["purges"] += 1
            self._log.purge(partly=True)

    def _synced(self, writes: list[Write], entries: LogWrite, early: bool) -> None:
        if not early:
            self._sync(writes, entries)
        # If it is paused: the kernel has finished, and the process will hear of it.
        self._if_alive(self._life, self._report_sync, writes, entries)

    def _report_sync(self, writes: list[Write], entries: LogWrite) -> None:
        self._syncing = False
        self._finish_write(entries)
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
    """Passes the reply to a submitted read on to `future`. It checks here, because a callback's errors are only logged."""

    def __init__(self, replica: GroupReplica, node: int, future: Future[int]) -> None:
        super().__init__()
        assert replica.ledger is not None
        self._check = partial(invariants.read_is_current, replica.ledger, node, len(replica.ledger.committed))
        self._machine = replica.machine
        self._future = future

    def set_result(self, result: Committed) -> None:
        self._check(result.index)
        invariants.hold(result.index <= self._machine.applied_index, "a read was released before its index was applied")
        self._future.set_result(result.index)

    def set_exception(self, exception: BaseException | None) -> None:
        self._future.set_exception(UnavailableError(f"the read was not confirmed: {exception}"))
