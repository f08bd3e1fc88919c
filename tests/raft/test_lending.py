"""A core that lends its log reaches the state that it reaches alone by the same messages."""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest

from marble._core.raft import EntrySpan
from marble.errors import InvariantError
from marble.raft.core import MemoryStorage, Raft, RaftConfig
from marble.raft.lending import Done
from marble.raft.messages import Message, MessageKind
from marble.types import Role

GROUP = (1, 2, 3)


def core(node: int = 1) -> Raft:
    return Raft(
        RaftConfig(id=node, election_ticks=10, heartbeat_ticks=3, random=random.Random(node)),
        MemoryStorage(voters=GROUP),
    )


def settle(raft: Raft) -> None:
    """Carry out all that the core asks for."""
    while raft.has_ready():
        ready = raft.ready()
        if ready.number:
            raft.persisted(ready.number)
        if ready.committed is not None:
            raft.applied(ready.committed.end - 1)


def leader() -> Raft:
    return lead(core())


def lead(raft: Raft) -> Raft:
    """Let it lead term 1; its no-op is committed, applied, and with both others."""
    raft.campaign(force=True)
    settle(raft)
    raft.step(Message(MessageKind.REQUEST_VOTE_RESPONSE, 2, 1, 1))
    settle(raft)
    for peer in (2, 3):
        raft.step(answer(peer, 1))
        settle(raft)
    assert raft.role is Role.LEADER
    assert raft.steady
    return raft


def answer(peer: int, index: int) -> Message:
    return Message(MessageKind.APPEND_ENTRIES_RESPONSE, peer, 1, 1, log_index=index)


def picture(raft: Raft) -> tuple[object, ...]:
    matches = {peer: progress.match_index for peer, progress in raft.progress.items()}
    log = raft.log
    return raft.role, raft.term, log.last_index, log.terms(), log.commit_index, log.persisted_index, matches


@pytest.mark.parametrize("seed", range(40))
def test_a_leader_that_lends_knows_what_it_would_know_alone(seed: int) -> None:
    rng = random.Random(seed)
    alone, lending = leader(), leader()
    for peer in (2, 3):
        assert lending.lend_peer(peer)
    last, persisted, matches = 1, 1, {2: 1, 3: 1}
    writes: list[int] = []
    spans: list[EntrySpan] = []
    for _ in range(60):
        deed = rng.randrange(3)
        if deed == 0:
            sizes = [rng.randrange(100) for _ in range(rng.randrange(1, 4))]
            alone.propose(sizes)
            spans.append(EntrySpan.of(last + 1, [1] * len(sizes), sizes))
            last += len(sizes)
            ready = alone.ready()
            writes.append(ready.number)
            assert ready.append is not None
            assert ready.append.end == last + 1
        elif deed == 1 and writes:
            alone.persisted(writes.pop(0))
            persisted = alone.log.persisted_index
        else:
            peer = rng.choice((2, 3))
            matches[peer] = rng.randint(matches[peer], last)
            if matches[peer] > alone.progress[peer].match_index:
                alone.step(answer(peer, matches[peer]))
        if rng.random() < 0.4:
            commit = sorted((persisted, *matches.values()))[1]
            lending.absorb(Done(spans, persisted, commit, matches))
            spans = []
            assert picture(lending) == picture(alone)
    lending.absorb(Done(spans, persisted, 0, matches))
    assert picture(lending) == picture(alone)


def test_what_no_majority_has_is_not_committed_whoever_says_so() -> None:
    raft = leader()
    raft.lend_peer(2)
    with pytest.raises(InvariantError, match="which no majority has"):
        raft.absorb(Done([EntrySpan.of(2, [1])], 2, 2, {2: 1}))


def test_a_leader_sends_nothing_to_whom_another_sends_until_it_takes_that_back() -> None:
    raft = leader()
    assert raft.lend_peer(2)
    raft.absorb(Done([EntrySpan.of(2, [1, 1], [8, 8])], 3, 2, {2: 2, 3: 1}))
    sent = {message.to for message in raft.ready().messages if message.kind is MessageKind.APPEND_ENTRIES}
    assert sent == {3}
    assert raft.take_back() == 0
    raft.step(Message(MessageKind.HEARTBEAT_RESPONSE, 2, 1, 1))
    appends = [message for message in raft.ready().messages if message.kind is MessageKind.APPEND_ENTRIES]
    assert [(message.to, message.log_index) for message in appends] == [(2, 2)]


def test_a_peer_that_confirms_nothing_for_an_election_timeout_is_asked_where_its_log_ends() -> None:
    """Its answers may have gone by a way that broke, while that of the entries did not."""
    raft = leader()
    for peer in (2, 3):
        assert raft.lend_peer(peer)
    raft.absorb(Done([EntrySpan.of(2, [1, 1], [8, 8])], 3, 0, {2: 1, 3: 3}))
    asked = []
    for _ in range(10):
        assert asked == []
        for peer in (2, 3):
            raft.step(Message(MessageKind.HEARTBEAT_RESPONSE, peer, 1, 1))
        raft.tick()
        asked = [message for message in raft.ready().messages if message.kind is MessageKind.APPEND_ENTRIES]
    assert [(message.to, message.log_index) for message in asked] == [(2, 1)]
    raft.step(answer(2, 3))
    assert raft.progress[2].match_index == 3
    assert raft.lend_peer(2)


def test_a_write_that_was_not_reported_is_owed_when_the_log_is_taken_back() -> None:
    raft = leader()
    raft.absorb(Done([EntrySpan.of(2, [1]), EntrySpan.of(3, [1])], 2, 0))
    assert raft.log.persisted_index == 2
    owed = raft.take_back()
    assert raft.writing
    raft.persisted(owed)
    assert raft.log.persisted_index == 3
    assert not raft.writing


def follower() -> Raft:
    raft = core(2)
    entries = EntrySpan.of(1, [1])
    raft.step(Message(MessageKind.APPEND_ENTRIES, 1, 2, 1, entries=entries, commit=1))
    settle(raft)
    assert raft.steady
    return raft


def test_a_follower_that_lends_has_heard_its_leader_and_knows_what_is_committed() -> None:
    alone, lending = follower(), follower()
    for raft in (alone, lending):
        for _ in range(3):
            raft.tick()
    entries = EntrySpan.of(2, [1, 1], [8, 16])
    alone.step(Message(MessageKind.APPEND_ENTRIES, 1, 2, 1, log_index=1, log_term=1, entries=entries, commit=2))
    settle(alone)
    lending.absorb(Done([entries], 3, 2, heard=True))
    settle(lending)
    assert picture(lending) == picture(alone)
    assert lending._state.election_elapsed == alone._state.election_elapsed == 0


def transfer(raft: Raft) -> None:
    raft.transfer_leadership(2)


def membership(raft: Raft) -> None:
    from marble.types import Change, ChangeKind

    raft.propose_membership([Change(ChangeKind.REMOVE, 3)])


def later_term(raft: Raft) -> None:
    raft.step(Message(MessageKind.HEARTBEAT, 3, 1, 2))


@pytest.mark.parametrize("deed", [transfer, membership, later_term])
def test_nothing_is_steady_while_more_than_positions_change(deed: Callable[[Raft], None]) -> None:
    raft = leader()
    deed(raft)
    assert not raft.steady


def test_a_group_that_sleeps_stays_lent_and_wakes_by_entries_alone() -> None:
    config = RaftConfig(id=1, election_ticks=10, heartbeat_ticks=3, random=random.Random(1), quiesce_ticks=4)
    raft = lead(Raft(config, MemoryStorage(voters=GROUP)))
    assert all(raft.lend_peer(peer) for peer in (2, 3))
    for _ in range(4):
        raft.tick()
        settle(raft)
    raft.absorb(Done([], 1, 1, {2: 1, 3: 1}))
    assert raft.quiesced
    assert raft.steady
    raft.absorb(Done([EntrySpan.of(2, [1])], 1, 1, {2: 1, 3: 1}))
    assert not raft.quiesced


def test_who_confirms_entries_that_others_sent_needs_no_heartbeat_in_a_group_that_may_sleep() -> None:
    config = RaftConfig(id=1, election_ticks=10, heartbeat_ticks=3, random=random.Random(1), quiesce_ticks=100)
    raft = lead(Raft(config, MemoryStorage(voters=GROUP)))
    assert all(raft.lend_peer(peer) for peer in (2, 3))

    def beaten() -> set[int]:
        """Who gets a heartbeat in the next `heartbeat_ticks`."""
        found = set()
        for _ in range(3):
            raft.tick()
            while raft.has_ready():
                ready = raft.ready()
                found |= {each.to for each in ready.messages if each.kind is MessageKind.HEARTBEAT}
        return found

    assert beaten() == {2, 3}
    raft.absorb(Done([EntrySpan.of(2, [1], [10])], 2, 2, {2: 2, 3: 1}))
    assert beaten() == {3}
    assert beaten() == {2, 3}
    raft.absorb(Done([EntrySpan.of(3, [1], [10])], 3, 3, {2: 3, 3: 3}))
    raft.read_index(7)
    assert beaten() == {2, 3}, "a read is to be confirmed"


def test_a_peer_is_lent_while_entries_keep_coming() -> None:
    """Whoever borrows the log has always appended more when the core looks."""
    raft = leader()
    raft.lend_peer(3)
    raft.absorb(Done([EntrySpan.of(2, [1, 1], [10, 10])], 3, 1, {2: 1, 3: 1}))
    assert raft.lend_peer(2)
    sent = [each for each in raft.ready().messages if each.to == 2 and each.kind is MessageKind.APPEND_ENTRIES]
    assert [(each.log_index, len(each.entries or ())) for each in sent] == [(1, 2)]


def test_a_peer_that_nobody_else_reaches_is_sent_entries_at_once() -> None:
    raft = leader()
    raft.absorb(Done([EntrySpan.of(2, [1], [10])], 2, 1))
    raft.feed_peer(3)
    sent = [(each.to, each.log_index) for each in raft.ready().messages if each.kind is MessageKind.APPEND_ENTRIES]
    assert sent == [(3, 1)]
