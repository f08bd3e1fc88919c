"""Sleep: when a leader lets its group sleep, and what wakes it."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from raft.driven import Raft
from raft.paper import accept, carry_out, commit_noop, make, make_leader, message, of_kind

from marble.raft.messages import Message, MessageKind
from marble.types import Change, ChangeKind, Role


def add(node: int) -> Change:
    return Change(ChangeKind.ADD_VOTER, node)


def learn(node: int) -> Change:
    return Change(ChangeKind.ADD_LEARNER, node)


def make_asleep(quiesce_ticks: int = 3) -> Raft:
    raft = make_leader(quiesce_ticks=quiesce_ticks)
    commit_noop(raft)
    raft.step(accept(3, 1, 1))
    while not raft.quiesced:
        raft.tick()
        for beat in of_kind(carry_out(raft), MessageKind.HEARTBEAT):
            raft.step(message(MessageKind.HEARTBEAT_RESPONSE, beat.to, 1))
    carry_out(raft)
    return raft


def test_who_sleeps_wants_nothing() -> None:
    raft = make_asleep()
    for _ in range(100):
        raft.tick()
    assert raft.quiesced
    assert not raft.has_ready()


def test_who_sleeps_has_nothing_on_a_way_that_is_lost() -> None:
    """Thousands of groups may sleep: an append would wake the followers of each."""
    raft = make_asleep()
    raft.report_way_lost(2)
    assert raft.quiesced
    assert not raft.has_ready()
    raft.wake()
    carry_out(raft)
    raft.report_way_lost(2)
    assert [m.to for m in of_kind(carry_out(raft), MessageKind.APPEND_ENTRIES)] == [2]


def test_leader_that_wakes_gives_its_peers_time() -> None:
    raft = make_asleep(quiesce_ticks=15)
    raft.wake()
    for _ in range(10):
        raft.tick()
    assert raft.role is Role.LEADER
    for _ in range(10):
        raft.tick()
    assert raft.role is Role.FOLLOWER


@pytest.mark.parametrize(
    "wake",
    [
        lambda raft: raft.propose([1]),
        lambda raft: raft.propose_membership([add(4)]),
        lambda raft: raft.transfer_leadership(2),
        lambda raft: (raft.read_index(1), raft.retry_reads()),
        lambda raft: raft.step(message(MessageKind.HEARTBEAT_RESPONSE, 3, 1)),
        lambda raft: raft.step(message(MessageKind.REQUEST_PRE_VOTE, 3, 2)),
        lambda raft: raft.wake(),
    ],
)
def test_anything_but_a_prompt_read_wakes_a_leader(wake: Callable[[Raft], object]) -> None:
    raft = make_asleep()
    wake(raft)
    assert not raft.quiesced
    carry_out(raft)
    raft.tick()
    assert {m.to for m in of_kind(carry_out(raft), MessageKind.HEARTBEAT)} == {2, 3}


@pytest.mark.parametrize(
    "late", [message(MessageKind.HEARTBEAT_RESPONSE, 3, 1, context=7), accept(3, 1, 1)], ids=["heartbeat", "append"]
)
def test_late_answers_wake_no_leader(late: Message) -> None:
    """Where a round trip takes longer than a tick, hundreds of groups would keep each other awake."""
    raft = make_asleep()
    raft.step(late)
    assert raft.quiesced
    assert not raft.has_ready()


def test_who_is_told_to_rest_sleeps_when_all_have_everything() -> None:
    raft = make_leader(quiesce_ticks=1000)
    raft.rest()
    raft.tick()
    assert not raft.quiesced
    commit_noop(raft)
    raft.step(accept(3, 1, 1))
    raft.tick()
    assert raft.quiesced


def test_a_group_that_did_not_run_here_keeps_nobody_waiting_for_a_lease() -> None:
    for ticks, stands in ((0, False), (9, False), (10, True)):
        raft = make(lease_reads=True, pre_vote=True)
        raft.heard_nobody(ticks)
        raft.campaign()
        assert bool(of_kind(carry_out(raft), MessageKind.REQUEST_PRE_VOTE)) is stands


@pytest.mark.parametrize(
    "busy",
    [
        lambda raft: raft.propose([1]),
        lambda raft: raft.propose_membership([learn(4)]),
        lambda raft: raft.transfer_leadership(2),
        lambda raft: (raft.wake(), raft.read_index(1)),
    ],
)
def test_busy_leader_does_not_sleep(busy: Callable[[Raft], object]) -> None:
    raft = make_asleep()
    busy(raft)
    for _ in range(8):
        raft.tick()
        for beat in of_kind(carry_out(raft), MessageKind.HEARTBEAT):
            raft.step(message(MessageKind.HEARTBEAT_RESPONSE, beat.to, 1))
    assert not raft.quiesced


@pytest.mark.parametrize("changes_members", [False, True])
def test_of_what_a_leader_has_yet_to_apply_only_members_keep_it_awake(changes_members: bool) -> None:
    """The ticks of hundreds of groups would take the time in which they are to apply."""
    raft = make_leader(voters=1, quiesce_ticks=1)
    commit_noop(raft)
    if changes_members:
        raft.propose_membership([learn(2)])
    else:
        raft.propose([1])
    raft.persisted(raft.ready().number)
    raft.ready()
    for _ in range(5):
        raft.tick()
    assert raft.applied_index < raft.commit_index
    assert raft.quiesced is not changes_members
