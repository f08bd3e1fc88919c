"""A read that waits for the word of others is confirmed or given up: it never waits for a word that nobody owes."""

from __future__ import annotations

import random

import pytest

from marble._core.fast_path import FastPathLeader


def leader_of(voters: int) -> FastPathLeader:
    leader = FastPathLeader(0, 1, 0, 0, voters, 1 << 20)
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
