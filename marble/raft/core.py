"""The Raft core of one node in one group: term, vote, role, members and timers.

It has no clock, thread, file or socket. Inputs come through the methods of `Raft`, and effects go out through `ready`::

    raft = Raft(config, storage, replication)
    ... raft.step(message) / raft.tick() / raft.read_index(7) ...
    while raft.has_ready():
        ready = raft.ready()
        send(ready.messages)
        persist(ready.hard_state, sync=ready.number != 0)
        raft.persisted(ready.number)      # may come later, and after further Readys, but in order
        send(ready.messages_after_persist)

Log positions, follower progress and the commit index belong to `marble._core.replication`. Other threads may advance them
at any time, but never across a change of term, role or leader: the core announces those by a command first.

The protocol on the outside is etcd/raft's (v3.6). ``docs/design/raft.md`` lists every departure and its reason.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from marble._core.replication import Replication
from marble.errors import NotLeaderError, UnavailableError, UsageError, check
from marble.raft import candidate, follower, leader, terms
from marble.raft.config import MemoryStorage, RaftConfig, Storage
from marble.raft.membership import Membership, change
from marble.raft.messages import FROM_LEADER, READS, Message, MessageKind, Ready, RoleChanged
from marble.raft.state import State
from marble.raft.status import RaftStatus
from marble.types import NO_NODE, Change, Members, Position, Role, SnapshotMeta, Transition

__all__ = ["MemoryStorage", "Raft", "RaftConfig", "Storage"]

Budget = Callable[[int, int, bool], int]
"""Where a message with the entries ``[first, end)`` must end for now. If the peer is ``idle``, it gets at least one."""

_RESPONSES: Final = frozenset(
    {
        MessageKind.REQUEST_PRE_VOTE_RESPONSE,
        MessageKind.REQUEST_VOTE_RESPONSE,
        MessageKind.APPEND_ENTRIES_RESPONSE,
        MessageKind.HEARTBEAT_RESPONSE,
        MessageKind.INSTALL_SNAPSHOT_RESPONSE,
    }
)


class Raft(RaftStatus):
    """One node of one group. Not thread-safe: one driver calls it.

    After an exception other than those that a method names, the node must stop: its state is no longer to be trusted.

    Parameters
    ----------
    config
        How it behaves.
    storage
        What it remembers. Its ``term_index`` belongs to the core from now on.
    replication
        Replicates its log. It is reset to `storage`.

    Raises
    ------
    UsageError
        The voters or the hard state are out of bounds.
    CorruptionError
        What storage remembers cannot all be true: a log that ends after the stored term, or before the applied index.
    """

    def __init__(self, config: RaftConfig, storage: Storage, replication: Replication) -> None:
        super().__init__(State(config, storage, replication))
        self._budget: Budget | None = None
        self._events: list[RoleChanged] = []
        self._told = (self._state.role, self._state.term, self._state.leader)

    # Inputs.

    def step(self, message: Message, rows: object = None) -> None:
        """Take in one message of another node, with the `rows` of its entries. Old, repeated and reordered ones do no harm.

        Raises
        ------
        ProtocolError
            The message cannot come from a correct member of the group. It changed nothing: drop it and count it.
        InvariantError
            It proves that this node or the group has lost what it had promised to keep: stop the node.
        """
        state = self._state
        self.observe()
        terms.check_sender(state, message)
        if message.kind in _RESPONSES and not state.membership.is_member(message.sender):
            return  # It was removed, or is to be added and knows more than this node. Its answers count for nothing.
        passive = message.kind is MessageKind.QUIESCE or message.kind in READS
        if state.quiesced and not (passive or leader.is_late_response(state, message)):
            state.wake()
        if message.term < state.term:
            terms.step_past(state, message)
            return
        if message.term > state.term and not terms.step_future(state, message):
            return
        if message.kind in terms.VOTE_REQUESTS:
            candidate.answer_request(state, message)
        elif message.kind is MessageKind.TIMEOUT_NOW:
            # No pre-vote, and nobody's lease stands against it: the leader itself wishes it (thesis §3.10).
            if state.role is Role.FOLLOWER:
                state.summoned = True
                candidate.answer_summons(state)
        elif state.role is Role.LEADER:
            leader.step(state, message)
        elif message.kind is MessageKind.READ_INDEX:
            terms.refuse_read(state, message)
        elif state.role is Role.FOLLOWER or message.kind in FROM_LEADER:
            if state.role is not Role.FOLLOWER:
                # Another node has won this term (Raft §5.2), or leads while this one asks for pre-votes.
                state.become_follower(message.term, message.sender)
            follower.step(state, message, rows)
        else:
            candidate.step(state, message)
        self._note()

    def observe(self) -> None:
        """Bring the timers up to date with what other threads have replicated."""
        state, log = self._state, self._state.log
        if state.role is Role.FOLLOWER and state.replication.take_heard():
            state.follow(state.leader)
        if (last := log.last_index) != state.seen_last_index:
            state.wake()
            state.seen_last_index, state.idle_ticks = last, 0
        if (persisted := log.persisted_index) != state.seen_persisted_index:
            state.seen_persisted_index, state.hanging_ticks = persisted, 0
        if state.transferee != NO_NODE:
            leader.hand_over_if_level(state)

    def tick(self, now_us: int = 0, lacks_space: bool = False) -> None:
        """A tick of the driver's clock has passed, at least ``tick_us`` after the one before.

        Parameters
        ----------
        now_us
            The driver's monotonic clock, in microseconds: leases are measured by it. 0 where there are none.
        lacks_space
            The disk is full. Then a leader whose write does not end steps down only for others that have written all its entries.
        """
        state = self._state
        state.clock_us = max(state.clock_us, now_us)
        self.observe()
        if state.quiesced:
            return
        state.replication.retry_reads(state.config.heartbeat_ticks)
        if state.role is Role.LEADER:
            leader.tick(state, lacks_space)
        else:
            state.election_elapsed += 1
            state.since_leader += 1
            voter = state.membership.is_voter(state.id)
            lets_others_first = state.config.election_ticks if state.backlog else 0
            if voter and state.election_elapsed >= state.randomized_election_timeout + lets_others_first:
                state.election_elapsed = 0
                candidate.campaign(state, state.config.pre_vote)
            elif not voter:
                follower.miss_leader(state)
        self._note()

    def pass_tick(self, now_us: int = 0) -> bool:
        """Count a tick that decides nothing, which spares the driver a turn.

        False if this one may decide something: then it was not counted, and `tick` is to be called. Only groups that may sleep pass ticks:
        a node has many of them, and each tick would cost it more than what is written there.
        """
        state = self._state
        if not state.config.quiesce_ticks or state.quiesced or state.transferee != NO_NODE:
            return False
        self.observe()
        passes = leader.pass_tick(state) if state.role is Role.LEADER else follower.pass_tick(state)
        if passes:
            state.clock_us = max(state.clock_us, now_us)
        return passes

    def heard_nobody(self, ticks: int) -> None:
        """This node cannot have heard a leader in the last `ticks` ticks before its core began: no lease rests on that time."""
        self._state.since_leader = max(self._state.since_leader, ticks)

    def rest(self, idle_ticks: int = 0) -> None:
        """As a leader that has had nothing to do for `idle_ticks`, let the group sleep as soon as everybody has everything."""
        state = self._state
        if state.idle_ticks >= idle_ticks:
            state.idle_ticks = max(state.idle_ticks, state.config.quiesce_ticks)

    def campaign(self, force: bool = False) -> None:
        """Try to become leader now. A leader does nothing.

        Parameters
        ----------
        force
            Go straight for the vote, although the configuration says to ask around first. Peers that hear a leader
            still refuse.
        """
        self._state.wake()
        candidate.campaign(self._state, self._state.config.pre_vote and not force)
        self._note()

    def check_proposal(self, sizes: Sequence[int]) -> None:
        """Check that entries of these `sizes` (in bytes) may be appended to `replication` now.

        Raises
        ------
        NotLeaderError
            This node does not lead. Nothing was appended.
        UnavailableError
            More than ``uncommitted_bytes_max`` would wait to be committed, or the leadership is being handed over.
            Nothing was appended.
        UsageError
            No sizes, or a negative one.
        """
        self._state.wake()
        leader.check_proposal(self._state, sizes)

    def propose_membership(
        self, changes: Sequence[Change], transition: Transition = Transition.AUTO, *, restate: bool = False
    ) -> Position:
        """Append an entry that changes who takes part, as leader; by no changes at all, leave the joint group.

        With `restate` and no changes, the entry has the members that there are: something else in it is new.

        It takes effect at each node when that has applied it.

        Raises
        ------
        NotLeaderError
            This node does not lead. Nothing was appended.
        UnavailableError
            Another change, or this leader's own no-op, is not applied yet, or the leadership is being handed over.
            Nothing was appended.
        UsageError
            The changes make no sense for the members that there are. Nothing was appended.
        """
        state = self._state
        state.wake()
        if state.role is not Role.LEADER:
            raise NotLeaderError(f"node {state.id} does not lead term {state.term}")
        if state.transferee != NO_NODE:
            raise UnavailableError(
                f"the leadership is being handed to node {state.transferee}: retry at the new leader"
            )
        if state.log.applied_index < state.pending_change_index:
            raise UnavailableError(
                "another change of the membership, or the start of this leadership, is in progress: retry"
            )
        members = state.membership.members
        if changes or not restate:
            members = change(members, changes, transition)
        elif members.joint:
            raise UsageError("the group is between two memberships: leave the joint group first")
        return leader.propose_membership(state, members)

    def apply_membership(self, members: Members) -> None:
        """An entry that makes the group consist of `members` is being applied; `applied` of its index follows.

        A leader that is no voter any more steps down. While a snapshot is being installed or restored this says nothing:
        what is still applied then is older than the members in the snapshot.
        """
        state = self._state
        if state.log.restoring:
            return
        if state.role is Role.LEADER:
            leader.apply_membership(state, members)
        else:
            state.membership = Membership(members)
            if state.role is not Role.FOLLOWER and not state.membership.is_voter(state.id):
                state.become_follower(state.term, NO_NODE)
        self._note()

    def transfer_leadership(self, target: int) -> None:
        """Hand the leadership to `target` when it has the whole log. Until then, for an election timeout, nothing is
        proposed; ``transferee`` tells whether it is still being tried. Another target replaces the one before; this
        node itself ends it.

        Raises
        ------
        NotLeaderError
            This node does not lead.
        UsageError
            `target` is not a voter.
        """
        state = self._state
        state.wake()
        if state.role is not Role.LEADER:
            raise NotLeaderError(f"node {state.id} does not lead term {state.term}")
        if not state.membership.is_voter(target):
            raise UsageError(f"node {target} cannot lead: the voters are {list(self.voters)}")
        leader.transfer(state, target)

    def call_off_transfer(self, peer: int) -> None:
        """`peer` is not reached. If it is to lead, that is over: nothing would be proposed until it has timed out."""
        state = self._state
        if state.transferee == peer:
            state.set_transferee(NO_NODE)
            # Or it would be chosen again at once, and each attempt puts off the check that finds it silent.
            state.progress[peer].recent_active = False

    def forget_leader(self) -> None:
        """Be free to vote for another at once, as a follower that knows better than its timer that the leader is gone.

        Raises
        ------
        UsageError
            With ``lease_reads`` the leader's leases rest on this node's patience.
        """
        self._state.wake()
        if self._state.role is Role.FOLLOWER:
            follower.forget_leader(self._state)
            self._note()

    def read_index(self, request: int, now_us: int = 0, lease: bool = False) -> None:
        """Ask from which applied index on a read is linearizable; a `ReadState` with the same `request` will tell.

        A follower asks its leader. An answer of 0 means: ask again (no leader, a lost lead, a lost message).

        Parameters
        ----------
        request
            The caller's number for it.
        now_us
            The driver's monotonic clock, read after the request came.
        lease
            Be content with a lease, if this node leads and has one: no message is needed then.
        """
        state = self._state
        state.clock_us = max(state.clock_us, now_us)
        if lease and now_us > 0 and state.role is Role.LEADER and leader.has_lease(state):
            state.reads.answer(request, state.log.commit_index)
        else:
            state.reads.begin(request)

    def retry_reads(self) -> None:
        """Reads have waited for long. A quiesced group has no ticks that would resend their round, or check the quorum."""
        state = self._state
        if state.quiesced:
            state.replication.retry_reads()
            if state.role is Role.LEADER:
                self.wake()

    def persisted(self, number: int) -> None:
        """The Ready `number`, and all before it, are durable. 0 says nothing.

        Raises
        ------
        InvariantError
            No Ready had this number yet.
        """
        state = self._state
        state.persisted(number)
        candidate.on_persisted(state)
        self._note()

    def applied(self, index: int) -> None:
        """Everything up to `index` is applied.

        Raises
        ------
        InvariantError
            `index` is not committed and durable here.
        """
        state = self._state
        state.log.applied(index)
        if state.role is Role.LEADER:
            leader.leave_if_due(state)
        elif state.summoned:
            candidate.answer_summons(state)
            self._note()

    def snapshot_taken(self, meta: SnapshotMeta) -> None:
        """A durable snapshot of what is applied up to ``meta.index`` exists here: peers that lag may get it."""
        state = self._state
        check(meta.index <= state.log.applied_index, f"a snapshot at {meta.index}, which is not applied")
        if state.snapshot is None or meta.index > state.snapshot.index:
            state.set_snapshot(meta)

    def purge(self, index: int) -> None:
        """Forget the log up to `index`, which a snapshot covers."""
        state = self._state
        snapshot = state.snapshot
        check(snapshot is not None and index <= snapshot.index, f"entry {index} purged, which no snapshot covers")
        state.log.purge(index)

    def report_snapshot(self, peer: int, ok: bool) -> None:
        """The snapshot for `peer` has arrived there, or will not."""
        self._state.replication.report_snapshot(peer, ok)

    def wake(self, silent_ticks: int = 0) -> None:
        """Count time again: the node of this group's leader may be gone. A leader stays awake until it has seen who still answers.

        A follower that has slept through `silent_ticks` of that node's silence counts them towards its election, but towards no lease.
        """
        state = self._state
        slept = state.quiesced and state.role is Role.FOLLOWER
        state.wake()
        if slept:
            state.election_elapsed = silent_ticks
        state.doubts_quorum = state.role is Role.LEADER

    def limit_catch_up(self, budget: Budget) -> None:
        """Send peers that lack committed entries no more at a time than `budget` says: those have to be read first."""
        self._budget = budget

    def report_unreachable(self, peer: int) -> None:
        """A message to `peer` could not be sent."""
        self._state.replication.probe(peer, False)

    def report_way_lost(self, peer: int) -> None:
        """Messages to `peer` were lost, and it is reached on another way than theirs."""
        if not self._state.quiesced:  # Otherwise nothing was in flight.
            self._state.replication.probe(peer, True)

    # Outputs.

    def has_ready(self) -> bool:
        """Whether `ready` would give anything to do."""
        state = self._state
        return bool(
            state.replication.has_messages()
            or state.outbox.waiting
            or state.hard_state is not state.announced
            or state.installing is not None
            or state.reads.has_answers()
            or self._events
        )

    def ready(self) -> Ready:
        """Hand out all effects since the last Ready. Each is handed out once."""
        state = self._state
        state.send_replicated(state.replication.take_messages(self._budget))
        unfinished, snapshot = state.unfinished_write, state.installing
        number = state.last_write + 1 if state.must_sync else 0
        current = state.hard_state
        hard_state = current if current is not state.announced else None
        if number:
            state.announce(number)
        state.announced = current
        events, self._events = tuple(self._events), []
        messages, after_persist = state.outbox.take(number, unfinished)
        return Ready(number, hard_state, messages, after_persist, state.reads.take_answers(), events, snapshot)

    @property
    def installing(self) -> bool:
        """Whether the next Ready carries a snapshot."""
        return self._state.installing is not None

    @property
    def quiesced_index(self) -> int | None:
        """The last index of a quiesced group, None while it is awake. If the log grows beyond it, call `observe`."""
        return self._state.seen_last_index if self._state.quiesced else None

    def _note(self) -> None:
        """Remember for the next Ready that role, term or leader changed."""
        self.observe()
        state = self._state
        now = (state.role, state.term, state.leader)
        if now != self._told:
            self._events.append(RoleChanged(*now))
            self._told = now
