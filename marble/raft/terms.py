"""What the term of a message, and who sends it, say before the message itself does (Raft §5.1)."""

from __future__ import annotations

from typing import Final

from marble.errors import ProtocolError
from marble.raft.messages import FROM_LEADER, TRANSFER_CAMPAIGN, Message, MessageKind
from marble.raft.state import State
from marble.types import NO_NODE, Role

VOTE_REQUESTS: Final = frozenset({MessageKind.REQUEST_PRE_VOTE, MessageKind.REQUEST_VOTE})
_BETWEEN_DRIVERS: Final = frozenset({MessageKind.SNAPSHOT_FETCH, MessageKind.SNAPSHOT_PIECE, MessageKind.NODE_BEAT})


def check_sender(state: State, message: Message) -> None:
    """Refuse what cannot come from a correct member, before anything changes."""
    if message.to != state.id or message.sender == state.id:
        raise ProtocolError(f"a {message.kind.name} from {message.sender} to {message.to} reached node {state.id}")
    if message.kind in _BETWEEN_DRIVERS:
        raise ProtocolError(f"a {message.kind.name} is not for the core")
    if message.term == 0 and (message.kind in FROM_LEADER or message.kind in VOTE_REQUESTS):
        raise ProtocolError(f"node {message.sender} sends a {message.kind.name} of term 0, which has no leader")
    rival = message.term == state.term and state.leader not in (NO_NODE, message.sender)
    if message.kind in FROM_LEADER and rival:
        # At most one leader in a term (Raft §5.2): its entries and another's must not mix under one term.
        raise ProtocolError(
            f"node {message.sender} claims to lead term {message.term}, which node {state.leader} leads"
        )


def refuse_read(state: State, message: Message) -> None:
    """The sender takes this node for the leader of its term: tell it to ask again."""
    state.send(MessageKind.READ_INDEX_RESPONSE, message.sender, reject=True, context=message.context)


def step_past(state: State, message: Message) -> None:
    """A message of an older term. Most are dropped."""
    if message.kind in FROM_LEADER and (state.config.check_quorum or state.config.pre_vote):
        # Nobody here may be allowed to raise the leader's term by asking for votes, so a node that came back with a
        # greater term would be stuck: it hears only what it must ignore. Telling the leader frees it (etcd#8501).
        state.send(MessageKind.APPEND_ENTRIES_RESPONSE, message.sender)
    elif message.kind is MessageKind.READ_INDEX:
        refuse_read(state, message)
    elif message.kind is MessageKind.REQUEST_PRE_VOTE:
        # Without an answer a group of which some do pre-votes and some do not could fall silent.
        state.send(MessageKind.REQUEST_PRE_VOTE_RESPONSE, message.sender, reject=True)


def step_future(state: State, message: Message) -> bool:
    """A message of a later term. Returns whether it is to be handled further."""
    # A leader that campaigns leads no more.
    abdicated = message.sender == state.leader and not state.promised
    if message.kind in VOTE_REQUESTS and state.in_lease and message.context != TRANSFER_CAMPAIGN and not abdicated:
        # Who hears a leader neither enters a candidate's term nor votes for it (Raft §6, thesis §4.2.3), unless that
        # leader itself wishes it (thesis §3.10).
        return False
    if message.kind is MessageKind.REQUEST_PRE_VOTE:
        return True
    if message.kind is MessageKind.REQUEST_PRE_VOTE_RESPONSE and not message.reject:
        # It carries the term that was asked for, which nobody has entered.
        return True
    led = state.role is Role.LEADER
    state.become_follower(message.term, message.sender if message.kind in FROM_LEADER else NO_NODE)
    if led and state.leader == NO_NODE and state.config.pre_vote:
        # The term may be that of a candidate who stopped, or cannot win. Unless this node votes in it or hears its
        # leader, it soon asks around, which deposes nobody.
        state.election_elapsed = max(0, state.randomized_election_timeout - 2 * state.config.heartbeat_ticks)
    return True
