"""The follower's timers and its view of the leader. Log replication is in ``marble/_core/replication/follower.pxi``."""

from __future__ import annotations

from marble.errors import UsageError
from marble.raft.messages import FROM_LEADER, Message, MessageKind
from marble.raft.state import State
from marble.types import NO_NODE, Role, SnapshotMeta


def step(state: State, message: Message, rows: object = None) -> None:
    """Handle a message of this follower's term. Responses to an earlier role are ignored."""
    # A quiesced follower answers CONFIRM, and must not count it as the heartbeat that a lease rests on.
    if message.kind in FROM_LEADER and (message.kind is not MessageKind.CONFIRM or state.leader == NO_NODE):
        state.follow(message.sender)
    match message.kind:
        case MessageKind.APPEND_ENTRIES | MessageKind.CONFIRM | MessageKind.READ_INDEX_RESPONSE:
            state.replication.step(message, rows)
        case MessageKind.HEARTBEAT:
            backlog = state.replication.on_heartbeat(message.commit)
            state.send(MessageKind.HEARTBEAT_RESPONSE, message.sender, context=message.context, reject_hint=backlog)
        case MessageKind.INSTALL_SNAPSHOT:
            assert message.members is not None
            if state.replication.on_snapshot(message.log_index, message.log_term):
                state.restore(SnapshotMeta(message.log_index, message.log_term, message.members))
        case MessageKind.QUIESCE:
            _quiesce(state, message)
        case _:
            pass


def miss_leader(state: State) -> None:
    """A node that cannot campaign forgets a silent leader, and so knows that it is cut off or removed.

    Not in groups that can quiesce: their nodes report a missing leader to others, and a joining node cannot judge that.
    """
    silent = state.leader != NO_NODE and state.election_elapsed >= state.randomized_election_timeout
    if silent and state.role is Role.FOLLOWER and not state.config.quiesce_ticks:
        state.forget_leader()


def pass_tick(state: State) -> bool:
    """See `Raft.pass_tick`. With a live leader, half an election timeout never passes."""
    soon = state.election_elapsed + 1 >= state.config.election_ticks // 2
    if state.role is not Role.FOLLOWER or state.leader == NO_NODE or soon or state.reads.waiting:
        return False
    state.election_elapsed += 1
    state.since_leader += 1
    return True


def forget_leader(state: State) -> None:
    """See `Raft.forget_leader`."""
    if state.config.lease_reads:
        raise UsageError("with lease_reads a follower may not forget its leader, whose leases rest on it")
    state.forget_leader()


def _quiesce(state: State, message: Message) -> None:
    """Quiesce if this log is the leader's. Otherwise respond, which wakes the leader."""
    log = state.log
    level = message.log_index == log.last_index == log.persisted_index
    if level and log.matches(message.log_index, message.log_term) and not state.reads.waiting:
        log.commit_to(message.log_index)
        state.quiesced = True
    else:
        state.send(MessageKind.HEARTBEAT_RESPONSE, message.sender, reject_hint=state.backlog)
