"""What the core decides, carried out in the order that makes it safe, in steps that several threads may share.

Rule 1, the durability rule, is kept here and nothing else decides order. Of one Ready:

1. `Driver.begin` sends ``messages`` and hands hard state and entries to the log;
2. whoever drives syncs the log, once for all groups that have begun;
3. only then `Driver.persisted` sends ``messages_after_persist`` (votes granted, append acknowledgements);
4. ``committed`` is applied by an `ApplyJob`, and `Driver.finish_apply` tells the core.

Between 1 and 3 further Readys may begin, and their writes share a later sync; 4 runs beside all of it, since the core
hands out as committed only what is durable here.

There is no thread, clock or socket here: the node and the simulator drive the same code. A step that raises has left the
disk in doubt; whoever drives stops this node (a failed sync is never retried).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

import pyarrow as pa

from marble._core.raft import Proposal, build_entries
from marble.config.members import check_endpoints, encode_members
from marble.errors import InvariantError, ProtocolError, UnavailableError, UsageError, check
from marble.logstore.snapshots import SnapshotStore
from marble.model.features import creation_level
from marble.model.machine import FeatureMachine, HealingMachine, Pace, StateMachine
from marble.raft.core import Raft
from marble.raft.messages import MembershipProposed, Message, MessageKind, ReadState, RoleChanged
from marble.raft.terms import VOTE_REQUESTS
from marble.replica.cluster_clock import ClusterClock, NodeClocks
from marble.replica.compactor import Compactor
from marble.replica.jobs import (
    Applied,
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
from marble.replica.lending import Lending
from marble.replica.message_sender import MessageSender, Send
from marble.replica.snapshot_policy import SnapshotPolicy
from marble.replica.snapshots import Snapshots
from marble.replica.staging import StagedEntries
from marble.transport.wire.codec import Envelope
from marble.types import Change, ChangeKind, EntryKind, HardState, Members, Position, Role, SnapshotMeta, Transition


@dataclass(slots=True)
class Outcome:
    """What was given to those who wait above: each list in the order in which it happened."""

    applied: list[Applied] = field(default_factory=list)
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
"""So many in a row: what a borrower has committed is to be applied soon."""

BACKLOG_STEP: Final = 2000
"""Entries of a backlog that one job applies: the node's other groups wait meanwhile."""

FULL_TICKS: Final = 3
"""So long after a leader's disk has become full it is tried whether the others' are, too: they get the same entries a moment later."""

_OF_SNAPSHOTS: Final = frozenset({MessageKind.INSTALL_SNAPSHOT, MessageKind.SNAPSHOT_FETCH, MessageKind.SNAPSHOT_PIECE})


class Driver:
    """Drives one Raft group of one node. Not thread-safe: one thread owns it.

    - An entry is staged from the moment the core may take it until the log has it; staging never outlives a `begin`.
    - Writes are begun and persisted in the order of their numbers.
    - ``machine.applied_index == raft.applied_index`` while no apply job is out; one at most is.

    Parameters
    ----------
    group
        Number of the group, stamped on every entry and message.
    raft
        The core. The driver is the only one to call it.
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
    lending
        Lends the end of the log while nothing changes. None: nobody borrows it.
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
        lending: Lending | None = None,
    ) -> None:
        self.group = group
        self.lending = lending
        self.raft = raft
        self.machine = machine
        self._healing = machine if isinstance(machine, HealingMachine) else None
        self.outcome = Outcome()
        self._leaving = False
        self.strangers: set[int] = set()
        """Who asked for votes and is no member: it may have been removed while it was away."""
        self._sender = MessageSender(group, raft, log, send)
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
        self._offered: tuple[Position, Mapping[int, str]] | None = None
        """The membership that this leader proposed last, and where it was told that nodes of it are reached."""
        self._staged = StagedEntries(raft)
        self._waiting: deque[tuple[int, Sequence[Message]]] = deque()
        """(number of a write under way, what may be sent when it is durable), oldest first."""
        self._persisted = 0
        self._committed_end = raft.applied_index + 1
        """Index after the last entry that the core has handed out as committed."""
        self._applying: MachineJob | None = None
        self._passed_ticks = 0
        """Since the last `tick`."""
        self._full_ticks = 0
        """For how many this node has led with a full disk."""
        self._incomplete = False
        """Whether files are missing since before this node had a vote, as when it had left the group and comes back."""
        self._incomplete_since = self._withheld = 0
        """Where the log ended then, and the first change of members behind that, if there is one."""
        self._owed: Message | None = None
        """The last acknowledgement that was lowered for that. A leader that has sent a snapshot does not ask for it again."""
        self._note_missing()
        self._again = 0
        """Where the entries end that the machine could not apply to the end. They come again, no fewer: some of them were done."""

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

    def propose(self, proposals: Sequence[Proposal]) -> Position:
        """Offer `proposals` to the core, as consecutive entries.

        Returns the position of the first; the others follow at the next indexes of the same term. Raises NotLeaderError or
        UnavailableError, and then none of them is in the log.
        """
        proposals = [self._with_level(each) if each.kind is EntryKind.CREATE_TABLE else each for each in proposals]
        sizes = [proposal.nbytes for proposal in proposals]
        if self.lending is not None and self.lending.takes_proposals():
            self.raft.check_proposal(sizes)
            return self.lending.propose(proposals, self.time_us())
        first = self.raft.propose(sizes)
        self._staged.add(build_entries(self.group, first.index, first.term, proposals, self.time_us()))
        return first

    def _with_level(self, creation: Proposal) -> Proposal:
        if not isinstance(self.machine, FeatureMachine) or not (level := creation_level(self.machine)):
            return creation
        return Proposal(creation.kind, level, creation.payload, creation.session, creation.sequence)

    def propose_membership(
        self,
        changes: Sequence[Change],
        endpoints: Mapping[int, str] | None = None,
        transition: Transition = Transition.AUTO,
    ) -> Position:
        """Offer a change of the membership to the core. See `Raft.propose_membership`.

        Parameters
        ----------
        endpoints
            Where nodes that come, or have moved, are reached, ``host:port`` by id. All members get to know it with the entry.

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
        position = self.raft.propose_membership(rest, transition, restate=len(rest) < len(changes))
        self._offered = position, offered
        return position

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
        elif envelope.batch is not None:
            self._staged.add(envelope.batch)
        if message is not None:
            if message.kind in VOTE_REQUESTS and message.sender not in self.raft.members.all:
                self.strangers.add(message.sender)
            self._clocks.hear(message)
            self.raft.step(message)
            refused = message.kind is MessageKind.INSTALL_SNAPSHOT_RESPONSE and message.reject
            leads = self.raft.role is Role.LEADER and message.term == self.raft.term
            if refused and leads and self.snapshots is not None and self.snapshots.refused(message):
                self.compactor.check_all()

    def pass_tick(self, now_us: int = 0) -> bool:
        """Count a tick for which nothing is to be done here. Comes without `enter`: see `Raft.pass_tick`, also for False."""
        busy = self._sender.has_late or (self.snapshots is not None and self.snapshots.busy)
        if self.lending is not None and self.lending.heard:
            self.raft.heard_leader()
        if busy or self._passed_ticks >= PASSED_TICKS_MAX or not self.raft.pass_tick(now_us):
            return False
        self._passed_ticks += 1
        return True

    def tick(self, now_us: int = 0, lacks_space: bool = False) -> None:
        """One tick of the clock; see `Raft.tick`."""
        ticks, self._passed_ticks = self._passed_ticks + 1, 0
        self._sender.post_late()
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
                self.propose([Proposal(EntryKind.NOOP, 0, None)])
        except UnavailableError:
            self._full_ticks = 0

    @property
    def at_rest(self) -> bool:
        """Whether nothing that it has begun is under way: no write, and no job."""
        return (
            self._applying is None
            and not self._waiting
            and self.compactor.idle
            and (self.snapshots is None or self.snapshots.idle)
        )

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
        self._leaving = leaving
        self._note_missing()

    def _note_missing(self) -> None:
        if not self.lacks_files:
            owed, self._owed, self._incomplete, self._withheld = self._owed, None, False, 0
            if owed is not None and owed.term == self.raft.term:
                self._post([owed])
        elif not self._incomplete and self.raft.id not in self.raft.voters:
            self._incomplete, self._incomplete_since = True, self.raft.last_index
        if self.lending is not None:
            self.lending.barred = self._incomplete or self._leaving

    def _post(self, messages: Sequence[Message]) -> None:
        """Send what the core says. Who lacks files acknowledges nothing from what may give it a vote on.

        Those who have them could go, or hand it the lead.
        """
        if self._incomplete:
            changes = (index for index in self.raft.log.changes if index > self._incomplete_since)
            self._withheld = self._withheld or next(changes, 0)
            messages = [*map(self._withhold, messages)]
        self._sender.post(self._clocks.tell(messages))

    def _withhold(self, message: Message) -> Message:
        if not (_acknowledges(message) and 0 < self._withheld <= message.log_index):
            return message
        self._owed = message
        return replace(message, log_index=self._withheld - 1)

    def enter(self) -> None:
        """Something is to be given to this driver: see `marble.replica.lending.Lending.enter`."""
        if self.lending is not None:
            self.lending.enter()

    def settle(self) -> None:
        """It has been given all that there was: see `marble.replica.lending.Lending.settle`."""
        if self.lending is not None:
            self.lending.settle(self.time_us)

    def has_ready(self) -> bool:
        """Whether `begin` would do anything."""
        return self.raft.has_ready() or self._may_install

    @property
    def _may_install(self) -> bool:
        return self.snapshots is not None and self.snapshots.has_install and self._applying is None

    def begin(self) -> int:
        """Take one Ready of the core: hand its entries to the log, send what may go at once, queue the rest.

        Returns
        -------
        int
            The number of the write that was handed to the log: a sync must follow, and then a call of `persisted`. 0 if
            nothing needs a sync.
        """
        if self._may_install:
            self.enter()
            self._step_install()
            self.settle()
        ready = self.raft.ready()
        for event in ready.events:
            if event.noop_index:
                noop = Proposal(EntryKind.NOOP, 0, None)
                self._staged.add(build_entries(self.group, event.noop_index, event.term, [noop], self.time_us()))
        for proposed in ready.memberships:
            self._staged.add(self._membership_entry(proposed))
        entries = self._staged.take(ready.append)
        if ready.snapshot is not None:
            self._install(ready.snapshot, ready.hard_state, ready.number)
            if entries is not None:
                self._log.append(self.group, None, entries)
        elif entries is not None or ready.hard_state is not None:
            self._log.append(self.group, ready.hard_state, entries)
        self._post(ready.messages)
        if ready.number:
            self._waiting.append((ready.number, ready.messages_after_persist))
        else:
            # They assert nothing that is not durable already: the core holds back what does.
            self._post(ready.messages_after_persist)
        if ready.committed is not None:
            # The message is spelled out only then: this is passed with each turn.
            if ready.committed.first != self._committed_end:
                raise InvariantError(f"{ready.committed} leaves a gap to what was committed")
            self._committed_end = ready.committed.end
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
        first, end = self.raft.applied_index + 1, self._committed_end
        return end - first < LITTLE_ENTRIES and (first >= end or self.raft.log.bytes(first, end) < LITTLE_BYTES)

    def take_apply(self) -> MachineJob | None:
        """What the machine is to do next, to be run and then finished; None if there is nothing, or a job is out."""
        if self._applying is not None:
            return None
        first, end = self.raft.applied_index + 1, self._committed_end
        snapshots = self.snapshots
        if snapshots is not None:
            if snapshots.installing:
                # The log no longer has what would be applied before.
                self._applying = None if snapshots.has_install else snapshots.take_restore(self._persisted)
                return self._applying
            self._applying = snapshots.repair.take_rebuild(end)
            if self._applying is not None:
                return self._applying
            end = first if snapshots.repair.stalled else end
        if first < end or (snapshots is not None and snapshots.overdue):
            due = Due() if snapshots is None or first < self._again else snapshots.due()
            end = min(end, first + BACKLOG_STEP) if self.raft.backlog else end
            end = self._again if first < self._again else end
            nbytes = self.raft.log.bytes(first, end)
            self._applying = ApplyJob(self.group, self._log, self.machine, first, end, nbytes, due, bool(snapshots))
        return self._applying

    def finish_apply(self, job: MachineJob) -> None:
        """`job` has run: tell the core, and those who wait."""
        check(job is self._applying, "a job of the machine finished that is not out")
        self._applying = None
        if isinstance(job, RestoreJob):
            assert self.snapshots is not None
            self.snapshots.restored(job)
            self._replicated = dict(job.info.endpoints)
            self.outcome.members_changed = True
            self.raft.applied(job.info.index)
            return
        if isinstance(job, RebuildJob):
            assert self.snapshots is not None
            if self.snapshots.rebuilt(job):
                # As if the entries up to there had been applied, all at once.
                if self.lending is not None:
                    self.lending.skipped()
                self._replicated = dict(job.info.endpoints)
                self.outcome.members_changed = True
                # No peer may have the file that the entries between need: who joined or left in them is known from here alone.
                self.raft.apply_membership(job.info.members)
                self._sender.post_late()
                self.raft.applied(job.info.index)
            if job.error is None:
                self.snapshots.want(renew=True)
            return
        self._again = job.end if job.stalled is not None else 0
        for applied in job.memberships:
            self._replicated = dict(applied.endpoints)
            self.outcome.members_changed = True
            self.raft.apply_membership(applied.members)
        if job.memberships:
            # A leader that removed itself says nothing any more after this, and who stops it now must leave behind a group
            # that knows of the removal: two nodes of which one went could not elect the other.
            self._sender.post_late()
        if job.applied is not None:
            self.outcome.applied.append(job.applied)
            self.raft.applied(job.first + len(job.applied.results) - 1)
        if self.snapshots is not None:
            self.snapshots.applied(job, self._replicated)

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
        self._committed_end = meta.index + 1

    def time_us(self) -> int:
        """What time it is for entries that this node takes in."""
        return self._clock.time_us(self.raft.members.voters)

    def _membership_entry(self, proposed: MembershipProposed) -> pa.RecordBatch:
        known = {**self._configured, **self._replicated}
        if self._offered is not None and self._offered[0] == Position(proposed.index, proposed.term):
            known.update(self._offered[1])
        members = proposed.members
        payload = encode_members(members, {node: known[node] for node in members.all if node in known})
        proposal = Proposal(EntryKind.MEMBERSHIP, 0, payload)
        return build_entries(self.group, proposed.index, proposed.term, [proposal], self.time_us())


def _acknowledges(message: Message) -> bool:
    return message.kind is MessageKind.APPEND_ENTRIES_RESPONSE and not message.reject
