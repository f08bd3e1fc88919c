"""The leader's timers and decisions: heartbeats, quorum check, membership, transfer and quiescing (thesis §3.10, §4, §6.2).

Log replication itself is in ``marble/_core/replication/leader.pxi``.
"""

from __future__ import annotations

from collections.abc import Sequence

from marble.errors import LimitError, NotLeaderError, UnavailableError, UsageError, check
from marble.raft.membership import Membership, leave
from marble.raft.messages import REPLICATION, Message, MessageKind
from marble.raft.quorum import VoteResult
from marble.raft.state import State
from marble.types import INDEX_MAX, NO_NODE, Members, Position, Role


def step(state: State, message: Message) -> None:
    """Handle a message of this leader's term. Responses to an earlier role are ignored."""
    if message.kind in REPLICATION:
        state.replication.step(message)
    elif message.kind is MessageKind.HEARTBEAT_RESPONSE:
        state.replication.on_heartbeat_response(message.sender, message.reject_hint)
        state.lease.on_response(message.sender, message.context, state.id, state.membership)
    elif message.kind is MessageKind.INSTALL_SNAPSHOT_RESPONSE and message.reject:
        state.replication.report_snapshot(message.sender, False)


def is_late_response(state: State, message: Message) -> bool:
    """Whether `message` answers something that was sent before the group quiesced.

    It must not wake the group, or on a busy machine hundreds of groups would keep each other awake.
    """
    if state.role is not Role.LEADER or message.term != state.term or message.reject:
        return False
    # A follower that cannot quiesce answers QUIESCE without the context of a heartbeat.
    return message.kind is MessageKind.APPEND_ENTRIES_RESPONSE or (
        message.kind is MessageKind.HEARTBEAT_RESPONSE and message.context != 0
    )


def tick(state: State, lacks_space: bool = False) -> None:
    """See `Raft.tick`."""
    state.heartbeat_elapsed += 1
    state.election_elapsed += 1
    state.idle_ticks += 1
    # If the other disks are full too, no node could be elected, and reads would stop as well.
    stalled = _is_writing(state) and (not lacks_space or _others_write(state))
    state.hanging_ticks = state.hanging_ticks + 1 if stalled else 0
    hangs = state.hanging_ticks >= state.config.election_ticks
    if hangs and state.config.check_quorum and state.membership.voters != (state.id,):
        # The others could commit without this disk, but nothing could be applied here (hashicorp/raft#503).
        state.become_follower(state.term, NO_NODE)
        return
    if state.election_elapsed >= state.config.election_ticks:
        state.election_elapsed, state.doubts_quorum = 0, False
        if state.config.check_quorum and not _check_quorum(state):
            return
        state.set_transferee(NO_NODE)  # The transfer has timed out.
    _probe_stalled_streams(state)
    if any(progress.backlog for progress in state.progress.values()):
        state.idle_ticks = 0  # A quiesced leader would not learn that the backlog has ended.
    if 0 < state.config.quiesce_ticks <= state.idle_ticks and _is_idle(state):
        _quiesce(state)
    elif state.heartbeat_elapsed >= state.config.heartbeat_ticks:
        state.heartbeat_elapsed = 0
        _broadcast_heartbeat(state)


def pass_tick(state: State) -> bool:
    """See `Raft.pass_tick`."""
    config = state.config
    if (
        _is_writing(state)
        or state.heartbeat_elapsed + 1 >= config.heartbeat_ticks
        or state.election_elapsed + 1 >= config.election_ticks
        or (state.idle_ticks + 1 >= config.quiesce_ticks and _is_idle(state))
        or any(progress.unconfirmed_ticks for progress in state.progress.values())
    ):
        return False
    state.heartbeat_elapsed += 1
    state.election_elapsed += 1
    state.idle_ticks += 1
    return True


def check_proposal(state: State, sizes: Sequence[int]) -> None:
    """See `Raft.check_proposal`."""
    if state.role is not Role.LEADER:
        known = f"; node {state.leader} does" if state.leader != NO_NODE else ""
        raise NotLeaderError(f"node {state.id} does not lead term {state.term}{known}")
    if not sizes:
        raise UsageError("a proposal has at least one entry")
    if not all(0 <= size <= INDEX_MAX for size in sizes):
        raise UsageError("the size of an entry is not negative and fits 64 bits")
    if state.transferee != NO_NODE:
        raise UnavailableError(f"the leadership is being handed to node {state.transferee}: retry at the new leader")
    total = sum(sizes)
    uncommitted = state.replication.uncommitted_bytes
    limit = state.config.uncommitted_bytes_max
    # An entry above the limit must pass when it is alone, or it never could. One without a payload always passes.
    if uncommitted > 0 and total > 0 and uncommitted + total > limit:
        raise LimitError.of(
            "uncommitted_bytes_max",
            f"{uncommitted} bytes of entries wait to be committed; {total} more would pass the limit of {limit}",
        )


def propose_membership(state: State, members: Members) -> Position:
    """Append an entry that makes the group consist of `members` once it is applied."""
    state.pending_change_index = state.replication.append_own(members)
    return Position(state.pending_change_index, state.term)


def apply_membership(state: State, members: Members) -> None:
    """Track the members that join, and forget those that leave."""
    # Nodes that leave hear nothing after this. If the leader leaves, the rest must know that to elect another.
    state.send_replicated(state.replication.take_commit_notices())
    state.membership = Membership(members)
    if not state.membership.is_voter(state.id):
        # Its own removal is committed (Raft §6). A voter with the whole log need not wait for an election timeout.
        last = state.log.last_index
        level = [voter for voter in members.voters if voter in state.progress]
        level.sort(key=lambda voter: state.progress[voter].backlog)
        heir = next((voter for voter in level if state.progress[voter].match_index == last), NO_NODE)
        if heir != NO_NODE:
            state.send(MessageKind.TIMEOUT_NOW, heir)
        state.become_follower(state.term, NO_NODE)
        return
    check(state.id in members.all, "a leader is a member")  # The replicator relies on that.
    if state.transferee != NO_NODE and not state.membership.is_voter(state.transferee):
        state.set_transferee(NO_NODE)
    state.idle_ticks = 0
    state.replication.set_members(members)


def leave_if_due(state: State) -> None:
    """Leave a joint configuration that ends by itself, once it is applied and no other change is pending."""
    members = state.membership.members
    if members.auto_leave and state.log.applied_index >= state.pending_change_index:
        propose_membership(state, leave(members))


def transfer(state: State, target: int) -> None:
    """See `Raft.transfer_leadership`."""
    if target == state.transferee:
        return
    if target == state.id:
        state.set_transferee(NO_NODE)
        return
    state.set_transferee(target)
    state.election_elapsed = 0  # The target has one election timeout to take over.
    state.idle_ticks = 0
    hand_over_if_level(state)
    if not state.sent_timeout_now:
        state.replication.request_append(target)


def hand_over_if_level(state: State) -> None:
    """Tell the target of a transfer to campaign once it has the whole log (thesis §3.10)."""
    if state.sent_timeout_now or state.progress[state.transferee].match_index < state.log.last_index:
        return
    state.sent_timeout_now = state.lease.void = True
    state.send(MessageKind.TIMEOUT_NOW, state.transferee)


def has_lease(state: State) -> bool:
    """Whether this leader may answer a read without a ReadIndex round."""
    in_lease = state.clock_us < state.lease.until_us and state.transferee == NO_NODE and not state.lease.void
    return in_lease and state.committed_in_term


def _is_writing(state: State) -> bool:
    return bool(state.unfinished_write) or state.log.persisted_index < state.log.last_index


def _others_write(state: State) -> bool:
    """Whether a quorum without this leader has written all its entries, while it has not."""
    matches = {peer: progress.match_index for peer, progress in state.progress.items()} | {state.id: 0}
    return state.membership.majority_index(matches) == state.log.last_index > state.log.persisted_index


def _is_idle(state: State) -> bool:
    """Whether all members know all that this leader knows. Applying needs no ticks, unless it changes the members."""
    last = state.log.last_index
    return (
        state.log.commit_index == last == state.log.persisted_index
        and not state.log.has_change_to_apply
        and all(progress.match_index == last and progress.recent_active for progress in state.progress.values())
        and state.transferee == NO_NODE
        and not state.doubts_quorum
        and not state.reads.waiting
        and not state.membership.members.auto_leave
    )


def _quiesce(state: State) -> None:
    """A follower that misses the message also misses heartbeats, and wakes the others by campaigning."""
    last = state.log.commit_index
    for peer in state.membership.peers(state.id):
        state.send(MessageKind.QUIESCE, peer, log_index=last, log_term=state.log.term_at(last), commit=last)
    state.quiesced = True


def _probe_stalled_streams(state: State) -> None:
    """Probe a peer whose stream has acknowledged nothing for an election timeout: the stream may drop all in silence."""
    for peer, progress in state.progress.items():
        if not progress.streamed or progress.match_index >= state.log.last_index:
            progress.unconfirmed_ticks = 0
            continue
        progress.unconfirmed_ticks += 1
        if progress.unconfirmed_ticks >= state.config.election_ticks:
            state.replication.probe(peer, True)


def _broadcast_heartbeat(state: State) -> None:
    """In groups that can quiesce, skip peers that have just acknowledged entries: a node has many such groups."""
    context = state.lease.number_heartbeat(state.clock_us) if state.config.lease_reads else 0
    for peer in state.membership.peers(state.id):
        progress = state.progress[peer]
        fed, progress.fed = progress.fed, False
        if not (fed and state.config.quiesce_ticks) or context or progress.backlog:
            state.send(MessageKind.HEARTBEAT, peer, commit=state.replication.heartbeat_commit(peer), context=context)


def _check_quorum(state: State) -> bool:
    """Step down unless a quorum has responded since the last check."""
    active = {peer: True for peer, progress in state.progress.items() if progress.recent_active}
    if state.membership.vote_result(active) is not VoteResult.WON:
        state.become_follower(state.term, NO_NODE)
        return False
    for peer in state.membership.peers(state.id):
        state.progress[peer].recent_active = False
    return True
