"""A leader knows which followers have entries but have yet to apply them, and learns when that is over."""

from __future__ import annotations

import pytest
from raft.driven import Raft
from raft.paper import accept, append, carry_out, commit_noop, make, make_leader, message, of_kind

from marble.raft.messages import Message, MessageKind
from marble.types import Change, ChangeKind, HardState, Role

BACKLOG_MIN = 100
MANY = 3 * BACKLOG_MIN


def told(follower: Raft, sent: Message) -> int:
    """The backlog in its answer. It applies nothing."""
    follower.step(sent)
    ready = follower.ready()
    follower.persisted(ready.number)
    (answer,) = (*ready.messages, *ready.messages_after_persist, *follower.take_released())
    assert not answer.reject
    return answer.reject_hint


def heartbeat(commit: int) -> Message:
    return message(MessageKind.HEARTBEAT, 2, 1, commit=commit)


def test_who_catches_up_tells_of_it_with_the_entries_and_until_they_are_applied() -> None:
    follower = make()
    assert told(follower, append(2, 1, 0, 0, [1] * MANY, commit=MANY)) == MANY
    assert told(follower, heartbeat(MANY)) == MANY
    follower.applied(MANY - BACKLOG_MIN)
    assert told(follower, heartbeat(MANY)) == BACKLOG_MIN
    follower.applied(MANY - BACKLOG_MIN + 1)
    assert told(follower, heartbeat(MANY)) == 0


def test_so_does_who_replays_its_own_log() -> None:
    assert told(make(log=[1] * MANY, hard_state=HardState(1, 0, MANY)), heartbeat(MANY)) == MANY


@pytest.mark.parametrize("keeps_up", [True, False])
def test_what_is_new_counts_from_the_second_heartbeat_on(keeps_up: bool) -> None:
    follower = make()
    assert told(follower, append(2, 1, 0, 0, [1] * MANY)) == 0
    assert told(follower, append(2, 1, MANY, 1, [1] * MANY, commit=MANY)) == 0
    assert told(follower, heartbeat(MANY)) == 0
    assert not follower.backlog
    if keeps_up:
        follower.applied(MANY)
    assert told(follower, heartbeat(2 * MANY)) == (0 if keeps_up else MANY)


def test_what_has_yet_to_come_counts_too() -> None:
    follower = make()
    follower.step(append(2, 1, MANY, 1, commit=MANY))
    assert carry_out(follower)[0].reject
    assert follower.backlog == told(follower, heartbeat(0)) == MANY
    assert told(follower, message(MessageKind.QUIESCE, 2, 1, log_index=MANY, log_term=1, commit=MANY)) == MANY


@pytest.mark.parametrize("applied", [False, True])
def test_who_has_a_backlog_lets_others_be_elected_first(applied: bool) -> None:
    def caught_up() -> Raft:
        raft = make(priority=5, check_quorum=False)
        told(raft, append(2, 1, 0, 0, [1] * MANY, commit=MANY))
        if applied:
            carry_out(raft)
        return raft

    voter, candidate, ticks = caught_up(), caught_up(), 0
    voter.step(message(MessageKind.REQUEST_VOTE, 3, 2, log_index=MANY, log_term=1))
    assert [answer.reject for answer in carry_out(voter)] == [applied]
    while candidate.role is Role.FOLLOWER:
        candidate.tick()
        ticks += 1
    assert ticks in (range(10, 20) if applied else range(20, 30))
    assert {request.priority for request in carry_out(candidate)} == {5 if applied else 0}


def test_a_leader_that_is_removed_leaves_the_lead_to_who_has_none() -> None:
    leader = make_leader()
    commit_noop(leader)
    leader.propose_membership([Change(ChangeKind.REMOVE, 1)])
    carry_out(leader)
    leader.step(message(MessageKind.APPEND_ENTRIES_RESPONSE, 2, 1, log_index=2, reject_hint=MANY))
    leader.step(accept(3, 1, 2))
    assert [each.to for each in of_kind(carry_out(leader), MessageKind.TIMEOUT_NOW)] == [3]


def test_a_leader_asks_until_it_is_over() -> None:
    """Else it would neither send heartbeats to who confirms entries, nor stay awake."""
    leader = make_leader(quiesce_ticks=3)
    commit_noop(leader)
    leader.step(accept(3, 1, 1))
    leader.step(message(MessageKind.APPEND_ENTRIES_RESPONSE, 3, 1, log_index=1, reject_hint=MANY))
    carry_out(leader)
    leader.propose([10])
    carry_out(leader)
    leader.step(accept(2, 1, 2))
    leader.step(message(MessageKind.APPEND_ENTRIES_RESPONSE, 3, 1, log_index=2, reject_hint=MANY))
    leader.progress[3].fed = True  # As by an acknowledgement on a stream.
    for _ in range(5):
        leader.tick()
        assert 3 in [each.to for each in of_kind(carry_out(leader), MessageKind.HEARTBEAT)]
        leader.step(message(MessageKind.HEARTBEAT_RESPONSE, 3, 1, reject_hint=MANY))
    leader.step(message(MessageKind.HEARTBEAT_RESPONSE, 3, 1))
    for _ in range(3):
        leader.tick()
    assert leader.quiesced
    assert not leader.progress[3].backlog
