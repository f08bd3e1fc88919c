"""Snapshots of one group on this node: when one is taken, and how one from the leader takes the place of the state.

Rule 1: a snapshot of the leader reaches the core only when its file is whole, and only while no job works on the machine:
what the core then throws out of the log nobody is reading.
Rule 2: a file that the state consists of goes only when neither the machine nor a snapshot needs it, and not between the
offer of a snapshot and the next one that is whole: what has arrived of it nobody refers to yet.

What of the log they make superfluous is `marble.replica.log_purger`'s to say, and what is done about damaged files
`marble.replica.repair`'s.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from marble.errors import UnavailableError, check
from marble.logstore.snapshots import SnapshotStore
from marble.lsm.machine import TableMachine
from marble.model.machine import HealingMachine, Pace, StateMachine, StoredMachine
from marble.raft.core import Raft
from marble.raft.messages import Message, MessageKind
from marble.replica.fetcher import Fetcher
from marble.replica.jobs import ApplyJob, CollectJob, Due, FileJob, Log, RebuildJob, RestoreJob, WriteJob
from marble.replica.log_purger import LogPurger
from marble.replica.piece_window import PieceWindow
from marble.replica.repair import Repair
from marble.replica.snapshot_policy import SnapshotPolicy
from marble.replica.snapshot_transfer import SnapshotTransfer
from marble.transport.wire.codec import Envelope
from marble.transport.wire.snapshot_rows import DESCRIPTION
from marble.types import SnapshotMeta

GARBAGE_ASLEEP_BYTES: Final = 256 * 1024
"""In the place of `SnapshotPolicy.garbage_bytes` after `garbage_ticks`, for a group that sleeps: no write brings it a snapshot."""

GARBAGE_TICKS: Final = 20
"""How often it is looked how much old snapshots keep, and a refused snapshot made anew at most."""

RETRY_TICKS: Final = 100
RETRY_TICKS_MAX: Final = 6400
"""What the disk has refused is tried again after so long, also if nobody writes; after twice as long each time."""


class Snapshots:
    """Owned by the driver of the group, and its thread.

    Parameters
    ----------
    group, raft, log, machine
        The driver's.
    store
        The group's snapshots on disk.
    policy
        See there.
    post
        Sends an envelope.
    pace
        Slows down the writing of a snapshot; None: as fast as the disk takes it.
    """

    def __init__(
        self,
        group: int,
        raft: Raft,
        log: Log,
        machine: StateMachine,
        store: SnapshotStore,
        policy: SnapshotPolicy,
        post: Callable[[Envelope], None],
        pace: Pace | None,
    ) -> None:
        self._healing = machine if isinstance(machine, HealingMachine) else None
        window = PieceWindow(policy.window_bytes_max, policy.piece_bytes_max)
        healed = None if self._healing is None else self._healing.healed
        self._fetcher = Fetcher(raft.id, store, post, policy.patience_ticks, window, healed)
        self.transfer = SnapshotTransfer(raft.id, store, self._fetcher, policy, post, self._fetched)
        self.repair = Repair(raft, log, self._healing, store, self._fetcher, post, policy.patience_ticks)
        self.purger = LogPurger(group, raft, log, store, self._healing, policy, self._pinned_index)
        self.renewing = False
        """Whether the newest snapshot is of no use to others, and is being replaced."""
        self.store = store
        self._group = group
        self._raft = raft
        self._log = log
        self._machine = machine
        self._stored = machine if isinstance(machine, StoredMachine) else None
        self._store = store
        self._policy = policy
        self._pace = pace
        self._wanted = False
        self._not_before = 0
        self._bytes = 0
        self.applied_bytes = 0
        """Bytes of all entries applied in this run."""
        self._write: WriteJob | None = None
        self.outdated = False
        """Whether the machine was built anew, and no snapshot has its files yet: a start would look for those that were lacking."""
        self._update: WriteJob | None = None
        """What ends that."""
        self._collect = False
        """Whether files may have become superfluous."""
        self._out: FileJob | None = None
        self._install: Message | None = None
        self._restore: tuple[int, RestoreJob] | None = None
        self._ticks = self._garbage_ticks = 0
        self._garbage = 0, 0
        """How many bytes only snapshots need, and since which tick."""
        self._backoff_ticks = self._ticks_to_retry = 0
        """How long the last wait after a failure of the disk was, and what is left of it; 0 if all is well."""
        self._refused_ticks = 0
        """How long ago a peer refused what it was offered, counted down."""

    # -- taking one --------------------------------------------------------------------------------------------------

    @property
    def index(self) -> int:
        """Where the newest snapshot stands; 0 without one."""
        return 0 if self._raft.snapshot is None else self._raft.snapshot.index

    def want(self, *, renew: bool = False) -> bool:
        """Take one now, whatever the policy. False if that would be the one that is there.

        With `renew` also that one is made anew: it holds the same, but refers to the files of now.
        """
        there = self._raft.applied_index == self.index and not renew
        if there or not self._raft.applied_index or not self._raft.members.voters:
            return False
        self._wanted = True
        return True

    def spill(self) -> bool:
        """As `want`, and bring all memtables into files, however small. False if there are none, or it cannot be now."""
        if not isinstance(self._machine, TableMachine) or not self.want(renew=True):
            return False
        self._machine.spill = True
        return True

    @property
    def is_writing(self) -> bool:
        """Whether a snapshot is being written, or waits for that."""
        return self._write is not None

    @property
    def is_due(self) -> bool:
        """Whether one is being written, or wanted already."""
        return self._write is not None or self._wanted

    @property
    def overdue(self) -> bool:
        """Whether a capture is due even if there is nothing to be applied."""
        if (
            self._write is not None
            or self.installing
            or self.repair.stalled is not None
            or not self._raft.members.voters
        ):
            return False
        return self._wanted or self._raft.applied_index >= self._next_index or self._bytes >= self._policy.log_bytes

    def due(self) -> Due:
        """When the next apply job is to capture the state: never while the last one is still being written.

        Nor before a node that joins has applied who the members are: a snapshot tells them to whoever starts from it.
        """
        if self._write is not None or not self._raft.members.voters:
            return Due()
        if self._wanted:
            return Due(0)
        policy, stored = self._policy, self._stored
        ripe = stored if self._raft.applied_index >= self._not_before else None
        full = None if ripe is None else lambda: ripe.memory_bytes >= policy.memory_bytes
        return Due(self._next_index, policy.log_bytes - self._bytes, full)

    @property
    def _next_index(self) -> int:
        # At multiples, so that replicas agree on them whatever kept one of them from the last.
        distance = self._policy.distance
        return max((self.index // distance + 1) * distance, self._not_before)

    def applied_inline(self, nbytes: int) -> None:
        """Committing threads have applied `nbytes` of entries, without a job that would capture a full state."""
        self._bytes += nbytes
        self.applied_bytes += nbytes
        full = self.due().full
        self._wanted |= full is not None and full()

    def applied(self, job: ApplyJob, endpoints: Mapping[int, str]) -> None:
        """`job` has run, and the core knows. If it captured the state, that is to be written."""
        self.repair.stalled = job.stalled
        self._bytes += job.applied_bytes
        self.applied_bytes += job.applied_bytes
        if job.state is None:
            return
        check(job.state.applied_index == self._raft.applied_index, "a state was captured at another index")
        index = job.state.applied_index
        meta = SnapshotMeta(index, self._raft.log.term_at(index), self._raft.members)
        self._write = WriteJob(self._group, self._store, meta, endpoints, job.state, self._pace)
        self._update = self._write if self.outdated else None
        self._wanted, self._bytes = False, 0

    # -- files -------------------------------------------------------------------------------------------------------

    @property
    def idle(self) -> bool:
        """Whether no job is out."""
        return self._out is None

    def take_job(self) -> FileJob | None:
        """What is to be done with files next; None if there is nothing, or a job is out."""
        if self._out is not None:
            return None
        # Receiving goes first: without what is being received this node is of no use.
        # Removing goes before writing: snapshots may follow each other for as long as somebody writes.
        self._out = self._fetcher.job or self._take_collect() or self._write
        return self._out

    @property
    def expects_files(self) -> bool:
        """Whether a snapshot is on its way: files that came for it are in no use yet, and until then none is removed."""
        return self.transfer.receiving is not None or self.installing or self.repair.source is not None

    def _take_collect(self) -> CollectJob | None:
        if not self._collect or self._stored is None or self.expects_files:
            return None
        self._collect = False
        return CollectJob(self._group, self._store, self._stored)

    def finish_job(self, job: FileJob) -> None:
        """`job` has run."""
        check(job is self._out, "a job on snapshots finished that is not out")
        self._out = None
        if isinstance(job, CollectJob | WriteJob) and isinstance(job.error, OSError) and not self._ticks_to_retry:
            self._ticks_to_retry = self._backoff_ticks = min(max(RETRY_TICKS, 2 * self._backoff_ticks), RETRY_TICKS_MAX)
        if isinstance(job, CollectJob):
            if job.error is None:
                self._ticks_to_retry = self._backoff_ticks = 0
            return
        if isinstance(job, WriteJob):
            updates, self._update = job is self._update, None
            self._write, self.renewing = None, False
            if job.error is None:
                self.outdated &= not updates
                self._collect = True
                self._raft.snapshot_taken(job.meta)
                self.purger.purge()
            else:
                # The disk may be full: not at once again.
                self._not_before = self._raft.applied_index + max(1, self._policy.distance // 4)
            return
        self._fetcher.finish_job(job)

    # -- the log -----------------------------------------------------------------------------------------------------

    def let_go(self, index: int) -> bool:
        """Have the log forget the entries up to `index`; see `LogPurger.let_go`. Returns whether there is something to do now."""
        self.purger.let_go(index)
        if self.purger.purged:
            return True
        # One that is on its way may be enough.
        return self.index < index and not self.is_due and self.want()

    def _pinned_index(self) -> int | None:
        """Behind which entry the log is needed by who fetches a snapshot, or by what is built from one."""
        source = self.repair.source
        needed = (self.transfer.pinned_index, None if source is None else source.index)
        return min((index for index in needed if index is not None), default=None)

    # -- one from the leader -----------------------------------------------------------------------------------------

    def receive(self, envelope: Envelope) -> Message | None:
        """A message of another driver, or an INSTALL_SNAPSHOT. Returns what the core is to see of it, if anything.

        Raises ProtocolError if the message is at fault.
        """
        message, raft = envelope.message, self._raft
        match message.kind:
            case MessageKind.SNAPSHOT_FETCH:
                self.transfer.serve(message, raft.term)
                if message.context == DESCRIPTION and self.index + 1 < message.log_index:
                    # It is too old for that peer, and if nobody writes, no newer one will ever be due.
                    self.want()
                return None
            case MessageKind.SNAPSHOT_PIECE if message.context == DESCRIPTION:
                if self.repair.described(envelope, busy=self.expects_files):
                    self._collect = False
                return None
            case MessageKind.SNAPSHOT_PIECE:
                self._fetcher.arrived(envelope)
                return None
            case _:
                pass
        useless = message.log_index <= raft.commit_index or raft.log.matches(message.log_index, message.log_term)
        if message.term < raft.term or useless:
            return message
        self.transfer.offered(envelope)
        self._collect = False
        if isinstance(self._out, WriteJob):
            self._out.give_up()
        return None

    def _fetched(self, offer: Message) -> None:
        self._install = offer

    def offer(self, message: Message) -> Envelope:
        """What offers a peer the snapshot that the core chose for it. Raises UnavailableError if that is not to be had."""
        if self.renewing:
            raise UnavailableError("the newest snapshot is being rewritten")
        return self.transfer.offer(message)

    def refused(self, message: Message) -> bool:
        """A peer was not to be had what it was offered: a file may be damaged here, and this node has not read it since.

        If the machine has replaced files of that snapshot, it is made anew, of those of now; until then it is not offered.
        Returns whether the machine's own files are to be checked, since there is no other explanation here.
        """
        self.transfer.release(message.sender)
        newest = self._store.newest()
        if self._healing is None or newest is None or newest.index != message.log_index or self._refused_ticks:
            return False
        self._refused_ticks = GARBAGE_TICKS
        live = {ref.name for ref in self._healing.live()}
        if all(ref.name in live for ref in self._store.known_files(newest)):
            return True
        self.renew()
        return False

    def renew(self) -> None:
        """The newest snapshot is of no use: take another one, and offer none for a while."""
        if self.want(renew=True):
            self.renewing = True

    @property
    def installing(self) -> bool:
        """Whether a snapshot from the leader waits for the machine to be idle, or for its turn there."""
        return self._install is not None or self._restore is not None

    @property
    def has_install(self) -> bool:
        """Whether the core is to see an INSTALL_SNAPSHOT as soon as no job works on the machine."""
        return self._install is not None

    def take_install(self) -> Message | None:
        """What the core is to see now that no job works on the machine, if anything."""
        message, self._install = self._install, None
        return message

    def install(self, meta: SnapshotMeta, number: int) -> None:
        """The core's write `number` starts the log anew behind the snapshot `meta`: restore it when that is durable."""
        found = (info for info in self._store.infos() if (info.index, info.term) == (meta.index, meta.term))
        info = next(found, None)
        check(info is not None, f"the core installs a snapshot at {meta.index} that is not here")
        assert info is not None
        self._store.pin(info.index)
        if self._restore is not None:
            # An older one still waited for its sync or for the machine; it is not restored any more. No job of it is out, or
            # the core would not have been shown this one.
            self._store.unpin(self._restore[1].info.index)
        self._restore = number, RestoreJob(self._store, self._machine, info)

    def take_restore(self, persisted: int) -> RestoreJob | None:
        """The job that restores, once write number `persisted` is durable."""
        return self._restore[1] if self._restore is not None and self._restore[0] <= persisted else None

    def restored(self, job: RestoreJob) -> None:
        """`job` has run."""
        check(self._restore is not None and job is self._restore[1], "a restore finished that was not in progress")
        self._restore = None
        self._store.unpin(job.info.index)
        self._bytes, self.repair.stalled, self.outdated = 0, None, False
        self._collect = True

    def rebuilt(self, job: RebuildJob) -> bool:
        """`job` has run. Returns whether the machine is further than it was."""
        self._collect = True
        if job.error is None:
            self.outdated, self._update = True, None
        return self.repair.rebuilt(job)

    # -- time --------------------------------------------------------------------------------------------------------

    @property
    def busy(self) -> bool:
        """Whether somebody's patience is counted in ticks: a peer is sent something, or asked for something."""
        return self.transfer.busy or self._fetcher.busy or self.repair.busy

    def tick(self, ticks: int = 1) -> list[int]:
        """So many ticks have passed, only the last while this was `busy`. Returns peers that fetch no longer what they were offered."""
        self.repair.tick(installing=self.installing)
        self.age(ticks)
        self._fetcher.tick()
        return self.transfer.tick(self._raft.progress)

    def age(self, ticks: int) -> None:
        """That part of `tick` which concerns no peer."""
        if self._ticks_to_retry:
            self._ticks_to_retry = max(0, self._ticks_to_retry - ticks)
            if not self._ticks_to_retry:
                self.want(renew=True)  # Files are removed behind a snapshot.
        self._refused_ticks = max(0, self._refused_ticks - ticks)
        if not self._refused_ticks:
            self.renewing = False
        if self._healing is not None:
            self._ticks += ticks
            self._garbage_ticks += ticks
            if self._garbage_ticks >= GARBAGE_TICKS:
                self._garbage_ticks = 0
                if self._write is None and (self.outdated or self._has_garbage(self._healing)):
                    self.want(renew=True)

    def _has_garbage(self, machine: HealingMachine) -> bool:
        """Whether so much is kept for old snapshots alone that a new one is worth its while."""
        kept = {ref.name: ref.nbytes for info in self._store.infos() for ref in self._store.known_files(info)}
        policy = self._policy
        least = min(policy.garbage_bytes, GARBAGE_ASLEEP_BYTES) if self._raft.quiesced else policy.garbage_bytes
        if sum(kept.values()) <= least:
            return False
        live = {ref.name: ref.nbytes for ref in machine.live()}
        garbage = sum(nbytes for name, nbytes in kept.items() if name not in live)
        if garbage != self._garbage[0]:
            self._garbage = garbage, self._ticks
        has_lasted = self._ticks - self._garbage[1] >= policy.garbage_ticks
        return garbage > max(least if has_lasted else policy.garbage_bytes, sum(live.values()) // 2)
