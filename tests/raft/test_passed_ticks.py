"""Ticks that decide nothing may be counted without the rest of the node: a core that passes them does what one does that takes each."""

from __future__ import annotations

import random

import pytest
from raft.driven import Raft
from raft.paper import append, carry_out, elect, message, of_kind

from marble.raft.core import MemoryStorage, RaftConfig
from marble.raft.membership import members_of
from marble.raft.messages import MessageKind
from marble.types import Role

ELECTION_TICKS = 12


def make(seed: int, quiesce_ticks: int = 40) -> Raft:
    chance = random.Random(seed)
    config = RaftConfig(1, ELECTION_TICKS, 3, random=chance, pre_vote=False, quiesce_ticks=quiesce_ticks)
    return Raft(config, MemoryStorage(members=members_of((1, 2, 3))))


@pytest.mark.parametrize("seed", range(20))
def test_passed_ticks_change_nothing(seed: int) -> None:
    """Two cores hear and are asked the same at random; only one of them passes ticks."""
    chance, raft, twin = random.Random(seed), make(seed), make(seed)
    passed = 0
    if seed % 2:
        elect(raft), elect(twin)
    for _ in range(300):
        twin.tick()
        if raft.pass_tick():
            passed += 1
        else:
            raft.tick()
        for each in (raft, twin) if (asked := chance.random()) < 0.3 else ():
            if each.role is Role.LEADER:
                if asked < 0.05:
                    each.propose([100])
                elif asked < 0.25:
                    last = each.last_index
                    each.step(
                        message(MessageKind.APPEND_ENTRIES_RESPONSE, 2 + (asked < 0.15), each.term, log_index=last)
                    )
            elif asked < 0.25:
                each.step(append(2, max(1, each.term), 0, 0))
            else:
                each.read_index(7)
        sent = carry_out(raft)
        assert sent == carry_out(twin)
        for request in of_kind(sent, MessageKind.READ_INDEX):
            for each in (raft, twin):
                each.step(message(MessageKind.READ_INDEX_RESPONSE, 2, each.term, reject=True, context=request.context))
        assert (raft.role, raft.term, raft.quiesced) == (twin.role, twin.term, twin.quiesced)
    assert passed > 50


def test_who_never_sleeps_passes_no_ticks() -> None:
    raft = make(1, quiesce_ticks=0)
    elect(raft)
    assert not any(raft.pass_tick() for _ in range(5))


def test_follower_that_hears_nobody_looks_up_in_time() -> None:
    """What a borrower of the log has heard is asked for before an election may begin."""
    raft = make(1)
    raft.step(append(2, 1, 0, 0))
    carry_out(raft)
    ticks = 0
    while raft.pass_tick():
        ticks += 1
    assert 0 < ticks < ELECTION_TICKS / 2


def test_a_leader_that_cannot_sleep_passes_ticks() -> None:
    """While a node is away, none of its groups sleeps at the others."""
    raft = make(0, quiesce_ticks=1)
    elect(raft)
    passed = 0
    for _ in range(6):
        if raft.pass_tick():
            passed += 1
        else:
            raft.tick()
    assert (passed, raft.quiesced) == (4, False)
