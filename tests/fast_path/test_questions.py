"""A read that waits for the word of others is confirmed or given up: it never waits for a word that nobody owes."""

from __future__ import annotations

import random

import pytest

from marble._core.raft import FastPathFollower, FastPathLeader


def leader_of(voters: int, commit: int = 0, last_question: int = 0) -> FastPathLeader:
    leader = FastPathLeader(0, 1, commit, commit, voters, 1 << 20, last_question)
    for peer in range(2, voters + 1):
        leader.add_peer(peer, True, 0)
    return leader


def test_one_is_away_and_the_other_does_not_follow_yet() -> None:
    leader = leader_of(3)
    question = leader.add_read()
    assert leader.next_question(2) == question
    assert leader.take_word(2, question, False)
    assert leader.gave_up(question)
    question = leader.add_read()
    assert leader.next_question(2) == question
    assert leader.take_word(2, question, True)
    assert leader.confirms(question)


def test_one_that_does_not_follow_keeps_nobody_from_confirming() -> None:
    leader = leader_of(3)
    question = leader.add_read()
    assert leader.next_question(2) == leader.next_question(3) == question
    assert not leader.take_word(2, question, False)
    assert leader.take_word(3, question, True)
    assert leader.confirms(question)


def test_a_late_word_confirms_nothing_in_the_next_lend() -> None:
    former = leader_of(3)
    asked = former.add_read()
    assert former.next_question(2) == asked
    leader = leader_of(3, last_question=former.last_question)
    question = leader.add_read()
    assert leader.next_question(2) == question
    assert not leader.take_word(2, asked, True)
    assert not leader.confirms(question)


@pytest.mark.parametrize(("voters", "at_once"), [(1, [2, 9, 10]), (2, [2]), (3, [2]), (4, []), (5, [])])
def test_a_leader_says_at_once_how_far_to_read_if_it_is_a_majority_with_who_asks(
    voters: int, at_once: list[int]
) -> None:
    leader = leader_of(voters, commit=7)
    leader.add_peer(9, False, 0)
    for node in (2, 9, 10):
        assert not leader.add_asker(node, 100 + node)
    assert leader.take_replies() == [(node, 100 + node, 7) for node in at_once]
    assert leader.take_replies() == []


@pytest.mark.parametrize("follows", [True, False])
def test_others_are_told_when_a_majority_has_answered_a_later_question(follows: bool) -> None:
    leader = leader_of(5, commit=7)
    earlier = leader.add_read()
    assert {leader.next_question(peer) for peer in (2, 3)} == {earlier}
    leader.add_asker(9, 100)
    for peer in (2, 3):
        leader.take_word(peer, earlier, True)
    assert leader.confirms(earlier)
    [question] = {leader.next_question(peer) for peer in (2, 3)}
    leader.take_word(2, question, True)
    assert leader.take_replies() == []
    leader.take_word(3, question, follows)
    assert leader.take_replies() == [(9, 100, 7 if follows else 0)]


def test_who_asks_anew_is_not_held_up_by_a_voter_that_hangs() -> None:
    leader = leader_of(3, commit=7)
    leader.add_asker(9, 100)
    assert leader.next_question(2)
    assert leader.add_asker(9, 101)
    assert leader.take_word(3, leader.next_question(3), True)
    assert leader.take_replies() == [(9, 101, 7)]


def follower_of(last_term: int) -> FastPathFollower:
    """Of node 1 in term 2, with a log of 10 entries of which 3 are committed."""
    return FastPathFollower(0, 1, 2, 10, last_term, 3)


def test_a_follower_s_read_is_confirmed_by_its_leader_s_word_on_a_later_question() -> None:
    follower = follower_of(2)
    first = follower.add_read()
    assert follower.next_question() == first
    second = follower.add_read()
    assert follower.next_question() == 0
    assert not follower.take_word(3, first, 5)
    assert not follower.take_word(1, second, 5)
    assert follower.take_word(1, first, 5)
    assert (follower.confirms(first), follower.confirms(second), follower.read_index) == (True, False, 5)
    assert follower.next_question() == second
    assert follower.take_word(1, second, 0)
    assert follower.gave_up(second)


@pytest.mark.parametrize(("last_term", "read_index", "committed"), [(2, 8, 8), (2, 12, 10), (1, 8, 3)])
def test_that_word_commits_only_what_is_known_to_be_the_leader_s(
    last_term: int, read_index: int, committed: int
) -> None:
    follower = follower_of(last_term)
    follower.add_read()
    assert follower.take_word(1, follower.next_question(), read_index)
    assert follower.commit_index == committed


@pytest.mark.parametrize("voters", [2, 3, 4, 5])
def test_reads_end_whoever_answers_or_goes(voters: int) -> None:
    for seed in range(300):
        rng, leader = random.Random(seed), leader_of(voters)
        reached = set(rng.sample(range(2, voters + 1), rng.randrange(1, voters)))
        owed: dict[int, int] = {}
        yes: dict[int, set[int]] = {}
        reads = [leader.add_read()]
        while True:
            owed |= {peer: question for peer in sorted(reached) if (question := leader.next_question(peer))}
            if not owed:
                break
            peer, step = rng.choice(sorted(owed)), rng.random()
            if step < 0.3 and len(reads) < 8:
                reads.append(leader.add_read())
            elif step < 0.4 and len(reached) > 1:
                reached.remove(peer)
                del owed[peer]
                leader.lose_word(peer)
            else:
                follows = rng.random() < 0.7
                if follows:
                    yes.setdefault(owed[peer], set()).add(peer)
                leader.take_word(peer, owed.pop(peer), follows)
        for read in reads:
            assert leader.confirms(read) or leader.gave_up(read), seed
            assert leader.gave_up(read) or 2 * (1 + len(yes[read])) > voters, seed
