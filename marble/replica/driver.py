"""Carries out the decisions of one group's Raft core, in the order that makes them safe.

The durability rule: nothing that asserts a term or a vote leaves the node before that is on the disk. For each Ready:

1. `Driver.begin` sends ``messages`` and hands the hard state to the log;
2. the caller syncs the log, once for all groups;
3. only then `Driver.persisted` sends ``messages_after_persist``, and lets the replicator write entries of the new term.

Further Readys may begin between 1 and 3. The group's `Replicator` writes and acknowledges entries, and applies small ones.
The rest is applied by an `ApplyJob`.

There is no thread, clock or socket here: the node and the simulator drive the same code. A step that raises leaves the disk
in doubt, and the caller stops the node. A failed sync is never retried.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Final

from marble._core.node import Replicator
from marble._core.raft import Proposal
from marble.config.members import check_endpoints, encode_members
from marble.errors import ProtocolError, UnavailableError, UsageError, check
from marble.logstore.snapshots import SnapshotStore
from marble.model.features import creation_level
from marble.model.machine import FeatureMachine, HealingMachine, Pace, StateMachine
from marble.raft.core import Raft
from marble.raft.messages import Message, MessageKind, ReadState, RoleChanged
from marble.raft.terms import VOTE_REQUESTS
from marble.replica.buffered_log import BufferedLog
from marble.replica.cluster_clock import ClusterClock, NodeClocks
from marble.replica.compactor import Compactor
from marble.replica.futures import Committed, Offer
from marble.replica.jobs import (
    ApplyJob,
    CompactJob,
    Due,
    FileJob,
    Log,
    MachineJob,
    RebuildJob,
    RestoreJob,
    ScrubJob,
    WriteJob,
)
from marble.replica.message_sender import MessageSender, Send
from marble.replica.snapshot_policy import SnapshotPolicy
from marble.replica.snapshots import Snapshots
from marble.transport.wire.codec import Envelope
from marble.types import Change, ChangeKind, EntryKind, HardState, Members, Position, Role, SnapshotMeta, Transition


@dataclass(slots=True)
class Outcome:
    """What was given to those who wait above: each list in the order in which it happened."""

    applied_entries: int = 0
    applied_bytes: int = 0
    reads: list[ReadState] = field(default_factory=list)
    events: list[RoleChanged] = field(default_factory=list)
    snapshots: list[int | Exception] = field(default_factory=list)
    """Where snapshots were taken, or why they could not be."""
    members_changed: bool = False
    """Whether other nodes take part, or are reached elsewhere."""
    refused: int = 0
    """Messages of peers that the core refused when their turn came."""


LITTLE_ENTRIES: Final = 64
LITTLE_BYTES: Final = 1 << 20
"""What is less than both is not worth a call of the machine, unless somebody waits for it."""

PASSED_TICKS_MAX: Final = 4
"""So many in a row: a follower applies what is committed at its next tick."""

BACKLOG_STEP: Final = 2000
"""Entries of a backlog that one job applies: the node's other groups wait meanwhile."""

FULL_TICKS: Final = 3
"""So long after a leader's disk has become full it is tried whether the others' are, too: they get the same entries a moment later."""

_OF_SNAPSHOTS: Final = frozenset({MessageKind.INSTALL_SNAPSHOT, MessageKind.SNAPSHOT_FETCH, MessageKind.SNAPSHOT_PIECE})


class Driver:
    """Drives one Raft group of one node. Not thread-safe: one thread owns it.

    - Writes are begun and persisted in the order of their numbers.
    - ``machine.applied_index == raft.applied_index`` while nothing is being applied. One job at most is out.

    Parameters
    ----------
    group
        Number of the group, stamped on every entry and message.
    raft
        The core, whose ``replication`` is a `Replicator`. Only the driver calls it.
    log
        The node's log, shared with other groups.
    machine
        What committed entries are applied to.
    send
        Takes the messages for a peer. Losing them is allowed, blocking is not.
    store
        The group's snapshots on disk. None: none are taken, and none are taken in.
    policy
        When they are taken.
    configured, replicated
        Where nodes are reached, by their ids: as this node's configuration says, and, which counts more, as the log or a
        snapshot said.
    clocks
        Those of all nodes, which together say what time it is for entries. None: it is always 0.
    pace
        Slows down the writing of snapshots and of the machine's files.
    scrub_ticks
        How long one round of checking all of the machine's files takes; 0: there is none.
    """

    def __init__(
        self,
        group: int,
        raft: Raft,
        log: Log,
        machine: StateMachine,
        send: Send,
        *,
        store: SnapshotStore | None = None,
        policy: SnapshotPolicy | None = None,
        configured: Mapping[int, str] | None = None,
        replicated: Mapping[int, str] | None = None,
        clocks: NodeClocks | None = None,
        pace: Pace | None = None,
        scrub_ticks: int = 0,
    ) -> None:
        self.group = group
        self.raft = raft
        assert isinstance(raft.replication, Replicator)
        self.replicator = raft.replication
        self.machine = machine
        self._healing = machine if isinstance(machine, HealingMachine) else None
        self.outcome = Outcome()
        self._leaving = False
        self.strangers: set[int] = set()
        """Who asked for votes and is no member: it may have been removed while it was away."""
        self._entries = BufferedLog(self.replicator, log)
        self._sender = MessageSender(group, raft, self._entries, send)
        self.compactor = Compactor(group, machine, pace, scrub_ticks, store)
        self.snapshots = (
            None
            if store is None
            else Snapshots(group, raft, log, machine, store, policy or SnapshotPolicy(), self._sender.send_one, pace)
        )
        if self.snapshots is not None:
            self._sender.offer = self.snapshots.offer
        self._log = log
        self._clocks = clocks or NodeClocks(raft.id, lambda: 0, lambda: 0)
        self._clock = ClusterClock(self._clocks)
        self._configured = dict(configured or {})
        self._replicated = dict(replicated or {})
        self._peers: dict[int, str] = {}
        self._peers_state: tuple[object, ...] = (None, None, None)
        """What `_peers` follows from."""
        self._change: tuple[Mapping[int, str], Future[Committed] | None] = ({}, None)
        """The endpoints and the future of the membership change that is being proposed."""
        self._waiting: deque[tuple[int, Sequence[Message]]] = deque()
        """(number of a write under way, what may be sent when it is durable), oldest first."""
        self._persisted = 0
        self._applying: MachineJob | None = None
        self._passed_ticks = 0
        """Since the last `tick`."""
        self._full_ticks = 0
        """For how many this node has led with a full disk."""
        self._note_missing()
        self._again = 0
        """Where the entries end that the machine could not apply to the end. They come again, no fewer: some of them were done."""
        self.replicator.start(self, machine.applier)

    @property
    def endpoints(self) -> dict[int, str]:
        """Where the members are reached, as far as this node knows; all that it knows of while there are no members."""
        known = {**self._configured, **self._replicated}
        members = self.raft.members.all
        return {node: known[node] for node in members if node in known} if members else known

    @property
    def peers(self) -> dict[int, str]:
        """Whom this node may have to talk to, and where: the members, and while it is none of them, all that it knows of."""
        receiving = None if self.snapshots is None else self.snapshots.transfer.receiving
        state = self.raft.members, self._replicated, receiving
        # Of a thousand groups few have news when all are asked.
        if any(now is not then for now, then in zip(state, self._peers_state, strict=True)):
            others = {} if receiving is None else dict(receiving.endpoints)
            if self.raft.id not in self.raft.members.all:
                others = {**self._configured, **others}
            self._peers_state, self._peers = state, {**others, **self.endpoints}
        return self._peers

    def propose(self, offers: Sequence[Offer]) -> Position:
        """Append `offers` as consecutive entries, and return the position of the first. `Replicator` replies to them.

        Raises NotLeaderError or UnavailableError, and then none of them is in the log.
        """
        writes = [(self._with_level(offer.proposal), offer.future, offer.came) for offer in offers]
        self.raft.check_proposal([proposal.nbytes for proposal, _, _ in writes])
        return Position(self.replicator.propose(writes, self.time_us()), self.raft.term)

    def _with_level(self, entry: Proposal) -> Proposal:
        if entry.kind is not EntryKind.CREATE_TABLE or not isinstance(self.machine, FeatureMachine):
            return entry
        level = creation_level(self.machine)
        return Proposal(entry.kind, level, entry.payload, entry.session, entry.sequence) if level else entry

    def propose_membership(
        self,
        changes: Sequence[Change],
        endpoints: Mapping[int, str] | None = None,
        transition: Transition = Transition.AUTO,
        future: Future[Committed] | None = None,
    ) -> Position:
        """Offer a change of the membership to the core. See `Raft.propose_membership`.

        Parameters
        ----------
        endpoints
            Where nodes that come, or have moved, are reached, ``host:port`` by id. All members get to know it with the entry.
        future
            Gets the reply, as that of an offer does.

        Raises
        ------
        UsageError
            The changes make no sense, or an endpoint is not like one.
        NotLeaderError, UnavailableError
            As the core says. Nothing was proposed.
        """
        offered = dict(endpoints or {})
        try:
            check_endpoints(Members(tuple(sorted(offered))), offered)
        except ProtocolError as error:
            raise UsageError(str(error)) from None
        strangers = offered.keys() - {change.node for change in changes} - set(self.raft.members.all)
        if strangers:
            raise UsageError(f"endpoints of nodes {sorted(strangers)}, which neither take part nor are to")
        # To "add" a member with a place tells all where it is. Whether that is news this node cannot know: until the members first
        # change, each has only its own configuration.
        same = {ChangeKind.ADD_VOTER: self.raft.members.voters, ChangeKind.ADD_LEARNER: self.raft.members.learners}
        named = [change.node for change in changes]
        placed = {node for node in offered if named.count(node) == 1}
        rest = [each for each in changes if not (each.node in placed and each.node in same.get(each.kind, ()))]
        self._change = offered, future
        try:
            return self.raft.propose_membership(rest, transition, restate=len(rest) < len(changes))
        finally:
            self._change = {}, None

    def own_entry(self, members: Members | None) -> tuple[Proposal, Future[Committed] | None]:
        """The entry that the core appends, a membership or else a no-op, and the future that waits for it."""
        if members is None:
            return Proposal(EntryKind.NOOP, 0, None), None
        offered, future = self._change
        known = {**self._configured, **self._replicated, **offered}
        payload = encode_members(members, {node: known[node] for node in members.all if node in known})
        return Proposal(EntryKind.MEMBERSHIP, 0, payload), future

    def request_snapshot(self) -> None:
        """Take a snapshot soon; the outcome says when. Raises UsageError if it has no place."""
        if self.snapshots is None:
            raise UsageError(f"group {self.group} keeps no snapshots")
        if not self.snapshots.want():
            self.outcome.snapshots.append(self.snapshots.index)

    def receive(self, envelope: Envelope) -> None:
        """Take a peer's message; its rows were checked by the transport. Raises ProtocolError if it is at fault."""
        if self._leaving and envelope.message.kind in (MessageKind.APPEND_ENTRIES, MessageKind.HEARTBEAT):
            return
        message: Message | None = envelope.message
        if envelope.message.kind in _OF_SNAPSHOTS:
            if self.snapshots is None:
                raise ProtocolError(f"a {envelope.message.kind.name}, but this node keeps no snapshots")
            message = self.snapshots.receive(envelope)
            # An offer may say where nodes are reached.
            self.outcome.members_changed |= envelope.message.kind is MessageKind.INSTALL_SNAPSHOT
        if message is not None:
            if message.kind in VOTE_REQUESTS and message.sender not in self.raft.members.all:
                self.strangers.add(message.sender)
            self._clocks.hear(message)
            self.raft.step(message, envelope.batch if message.entries else None)
            refused = message.kind is MessageKind.INSTALL_SNAPSHOT_RESPONSE and message.reject
            leads = self.raft.role is Role.LEADER and message.term == self.raft.term
            if refused and leads and self.snapshots is not None and self.snapshots.refused(message):
                self.compactor.check_all()

    def pass_tick(self, now_us: int = 0) -> bool:
        """Count a tick for which nothing is to be done here. Comes without `enter`: see `Raft.pass_tick`, also for False."""
        busy = self.snapshots is not None and self.snapshots.busy
        if busy or self._passed_ticks >= PASSED_TICKS_MAX or not self.raft.pass_tick(now_us):
            return False
        self._passed_ticks += 1
        return True

    def tick(self, now_us: int = 0, lacks_space: bool = False) -> None:
        """One tick of the clock; see `Raft.tick`."""
        ticks, self._passed_ticks = self._passed_ticks + 1, 0
        self._full_ticks = self._full_ticks + 1 if lacks_space and self.raft.role is Role.LEADER else 0
        if self._full_ticks == FULL_TICKS:
            self._try_others()
        self.raft.tick(now_us, lacks_space)
        self._note_missing()
        self.compactor.tick(ticks)
        if self.snapshots is not None:
            for peer in self.snapshots.tick(ticks):
                self.raft.report_snapshot(peer, False)

    def finish_compaction(self, job: CompactJob) -> None:
        """`job` has run. A damaged snapshot is written anew: peers could not fetch it, nor this node start from it."""
        self.compactor.finish_job(job)
        if isinstance(job, ScrubJob) and job.snapshot_damage is not None and self.snapshots is not None:
            self.snapshots.renew()

    def slept(self, ticks: int) -> bool:
        """So many ticks have passed of which it got none. Comes without `enter`. Returns whether there is work with files by now."""
        self.compactor.tick(ticks)
        if self.snapshots is not None:
            self.snapshots.age(ticks)
        return self.compactor.is_due or (self.snapshots is not None and self.snapshots.overdue)

    def _try_others(self) -> None:
        """Give the others an entry to write. A leader whose disk is full refuses all, and would never learn that theirs are not."""
        try:
            if len(self.raft.voters) > 1:
                self.raft.check_proposal([0])
                self.replicator.append_own(None)
        except UnavailableError:
            self._full_ticks = 0

    def freeze(self) -> bool:
        """Let no other thread change the group any more, if nothing is in flight: no write, no job, no Ready."""
        self.replicator.paused = True
        self.replicator.settle(0, 0, self.time_us, False, None)
        frozen = (
            self._applying is None
            and not self._waiting
            and self.raft.persisted_index == self.raft.last_index
            and self.compactor.idle
            and (self.snapshots is None or self.snapshots.idle)
            and not self.has_ready()
            and self.replicator.begin_apply()
        )
        self.replicator.paused = frozen or self._leaving
        return frozen

    @property
    def applying(self) -> MachineJob | None:
        """The job of `take_apply` that is out."""
        return self._applying

    @property
    def lacks_files(self) -> bool:
        """Whether files of the machine, or of the snapshot that it would start from, are damaged or missing. `tick` mends that.

        One that has come counts until a tick has let the entries go on that waited for it.
        """
        if self.snapshots is not None and (self.snapshots.outdated or self.snapshots.repair.stalled is not None):
            return True
        return self._healing is not None and bool(self._healing.damaged())

    def set_leaving(self, leaving: bool) -> None:
        """Take no more entries and heartbeats, as if it had ended; or take them again. While others write it comes to no rest else."""
        self._leaving = self.replicator.paused = leaving
        self._note_missing()

    def _note_missing(self) -> None:
        """A replica without a vote must not get one while it lacks files: the replicas that have them could then leave."""
        if not self.lacks_files:
            self.replicator.withhold_changes(False)
        elif self.raft.id not in self.raft.voters:
            self.replicator.withhold_changes(True)

    def _post(self, messages: Sequence[Message]) -> None:
        if messages:
            self._sender.post(self._clocks.tell(messages))

    def enter(self) -> bool:
        """Catch up with what other threads have done, before any other call. Returns whether they applied entries."""
        self.raft.observe()
        entries, nbytes = self.replicator.take_inline()
        if entries:
            self.machine.notify()
            self.outcome.applied_entries += entries
            self.outcome.applied_bytes += nbytes
            if self.snapshots is not None:
                self.snapshots.applied_inline(nbytes)
        return entries > 0

    def has_ready(self) -> bool:
        """Whether `begin` would do anything."""
        if self.raft.installing:
            # A write of the old log must not reach the disk after the snapshot's position.
            return not self.raft.log.writing
        return self.raft.has_ready() or self._may_install

    @property
    def _may_install(self) -> bool:
        return self.snapshots is not None and self.snapshots.has_install and self._applying is None

    def begin(self) -> int:
        """Take one Ready of the core: hand its hard state to the log, send what may go at once, queue the rest.

        Returns
        -------
        int
            The number of the write that was handed to the log: a sync must follow, and then a call of `persisted`. 0 if
            nothing needs a sync.
        """
        if self._may_install and self.replicator.begin_apply():
            self._step_install()
            self.replicator.end_apply(0)
        if self.raft.installing and self.raft.log.writing:
            return 0
        ready = self.raft.ready()
        if ready.snapshot is not None:
            self._install(ready.snapshot, ready.hard_state, ready.number)
        elif ready.hard_state is not None:
            self._log.append(self.group, ready.hard_state, None)
        self._post(ready.messages)
        if ready.number:
            self._waiting.append((ready.number, ready.messages_after_persist))
        else:
            # They assert nothing that is not durable already: the core holds back what does.
            self._post(ready.messages_after_persist)
        self.outcome.events.extend(ready.events)
        self.outcome.reads.extend(ready.reads)
        return ready.number

    def persisted(self, number: int) -> None:
        """A sync has made durable all that was handed to the log up to when `begin` returned `number`: acknowledge it."""
        self.raft.persisted(number)
        self._persisted = max(self._persisted, number)
        while self._waiting and self._waiting[0][0] <= number:
            self._post(self._waiting.popleft()[1])

    @property
    def has_little_to_apply(self) -> bool:
        """Whether what is committed can wait for more to come, as far as memory goes."""
        first, end = self.raft.applied_index + 1, self.raft.log.applicable_index + 1
        return end - first < LITTLE_ENTRIES and (first >= end or self.raft.log.bytes(first, end) < LITTLE_BYTES)

    def take_apply(self) -> MachineJob | None:
        """What the machine is to do next, to be run and then finished; None if there is nothing, or a job is out."""
        if self._applying is not None or not self.replicator.begin_apply():
            return None
        self._applying = self._next_job()
        if self._applying is None:
            self._end_apply()
        return self._applying

    def _next_job(self) -> MachineJob | None:
        first, end = self.raft.applied_index + 1, self.raft.log.applicable_index + 1
        snapshots = self.snapshots
        if snapshots is not None:
            if snapshots.installing:
                # The log no longer has what would be applied before.
                return None if snapshots.has_install else snapshots.take_restore(self._persisted)
            if (rebuild := snapshots.repair.take_rebuild(end)) is not None:
                return rebuild
            end = first if snapshots.repair.stalled else end
        if first < end or (snapshots is not None and snapshots.overdue):
            due = Due() if snapshots is None or first < self._again else snapshots.due()
            end = min(end, first + BACKLOG_STEP) if self.raft.backlog else end
            end = self._again if first < self._again else end
            nbytes = self.raft.log.bytes(first, end)
            return ApplyJob(self.group, self._entries, self.machine, first, end, nbytes, due, bool(snapshots))
        return None

    def _end_apply(self) -> None:
        """Let committing threads apply entries, up to where the next snapshot is due."""
        snapshots = self.snapshots
        if self._again or (snapshots is not None and (snapshots.installing or snapshots.repair.stalled)):
            self.replicator.end_apply(0)
        else:
            self.replicator.end_apply(max(0, (Due() if snapshots is None else snapshots.due()).index - 1))

    def finish_apply(self, job: MachineJob) -> None:
        """`job` has run: tell the core, and those who wait."""
        check(job is self._applying, "a job of the machine finished that is not out")
        self._applying = None
        self.replicator.catalog_version = self.machine.catalog_version
        self._note_applied(job)
        self._end_apply()

    def _note_applied(self, job: MachineJob) -> None:
        if isinstance(job, RestoreJob):
            assert self.snapshots is not None
            self.snapshots.restored(job)
            self._replicated = dict(job.info.endpoints)
            self.outcome.members_changed = True
            self._skip_to(job.info.index)
            return
        if isinstance(job, RebuildJob):
            assert self.snapshots is not None
            if self.snapshots.rebuilt(job):
                # As if the entries up to there had been applied, all at once.
                self._replicated = dict(job.info.endpoints)
                self.outcome.members_changed = True
                # No peer may have the file that the entries between need: who joined or left in them is known from here alone.
                self.raft.apply_membership(job.info.members)
                self._skip_to(job.info.index)
            if job.error is None:
                self.snapshots.want(renew=True)
            return
        self._again = job.end if job.stalled is not None else 0
        for applied in job.memberships:
            self._replicated = dict(applied.endpoints)
            self.outcome.members_changed = True
            self.raft.apply_membership(applied.members)
        if job.results:
            self.raft.applied(job.first + len(job.results) - 1)
            self.replicator.complete(job.first, job.results)
            self.outcome.applied_entries += len(job.results)
            self.outcome.applied_bytes += job.applied_bytes
        if self.snapshots is not None:
            self.snapshots.applied(job, self._replicated)

    def _skip_to(self, index: int) -> None:
        """A snapshot has taken the place of the entries up to `index`, so they have no results."""
        self.raft.applied(index)
        self.replicator.complete(index + 1, ())

    def take_snapshot(self) -> FileJob | None:
        """What is to be done with files of snapshots next, to be run and then finished; None as for `take_apply`."""
        return None if self.snapshots is None else self.snapshots.take_job()

    def finish_snapshot(self, job: FileJob) -> None:
        """`job` has run."""
        assert self.snapshots is not None
        self.snapshots.finish_job(job)
        if isinstance(job, WriteJob):
            self.outcome.snapshots.append(job.error or job.meta.index)

    def take_purged(self) -> bool:
        """Whether the log was told since the last call that entries of it are superfluous: they go with `Log.purge`, after
        the next sync.
        """
        if self.snapshots is None or not self.snapshots.purger.purged:
            return False
        self.snapshots.purger.purged = False
        return True

    def take_outcome(self) -> Outcome:
        """What happened since the last call."""
        outcome, self.outcome = self.outcome, Outcome()
        return outcome

    def _step_install(self) -> None:
        """Let the core see the leader's INSTALL_SNAPSHOT, of which everything is here."""
        assert self.snapshots is not None
        message = self.snapshots.take_install()
        assert message is not None
        try:
            self.raft.step(message)
        except ProtocolError:
            # What has come to be known since it was sent proves it wrong; it changed nothing.
            self.outcome.refused += 1

    def _install(self, meta: SnapshotMeta, hard_state: HardState | None, number: int) -> None:
        """Let the log go on behind a snapshot, with the sync of this write."""
        assert self.snapshots is not None
        self._log.start_after(self.group, meta.index, meta.term, hard_state)
        self.snapshots.install(meta, number)

    def time_us(self) -> int:
        """What time it is for entries that this node takes in."""
        return self._clock.time_us(self.raft.members.voters)
