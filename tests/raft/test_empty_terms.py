"""A term that nobody leads deposes a leader that works. The group does not wait for an election timeout then."""

from __future__ import annotations

import pytest
from raft.harness import Harness

from marble.types import Role

HEIR = 2
SOON = 4
"""Ticks; elections begin after ten."""


def play(harness: Harness, *lines: str) -> Harness:
    for line in lines:
        harness.run(line)
    return harness


def summoned(nodes: int, options: str = "") -> Harness:
    """Node 1 has told its heir to campaign, has given that up, and has committed an entry without it."""
    others = " ".join(str(node) for node in range(1, nodes + 1) if node != HEIR)
    harness = play(Harness(), f"add-nodes {nodes} {options}", "campaign 1", "stabilize")
    return play(harness, f"transfer 1 {HEIR}", "process 1", "transfer 1 1", "propose 1 1", f"stabilize {others}")


def leaders_after(harness: Harness, ticks: int) -> list[int]:
    for _ in range(ticks):
        play(harness, "stabilize", *(f"tick {node}" for node in harness.nodes))
    play(harness, "stabilize")
    return [node for node, raft in harness.nodes.items() if raft.role is Role.LEADER and raft.term > 1]


@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize("heir", ["stopped as a candidate", "campaigns too late"])
def test_the_leader_is_soon_elected_again(nodes: int, heir: str) -> None:
    harness = play(summoned(nodes), f"deliver to={HEIR} kind=TIMEOUT_NOW", f"drop to={HEIR}", f"process {HEIR}")
    if heir == "stopped as a candidate":
        play(harness, f"drop from={HEIR}", f"crash {HEIR}", f"restart {HEIR}")
    assert leaders_after(harness, SOON) == [1]


def test_so_it_is_if_the_heir_has_gone_again() -> None:
    harness = play(summoned(3), f"deliver to={HEIR} kind=TIMEOUT_NOW", f"process {HEIR}", f"drop from={HEIR}")
    play(
        harness, "tick 1", "process 1", f"deliver to={HEIR}", f"process {HEIR}", f"deliver from={HEIR}", f"crash {HEIR}"
    )
    assert harness.nodes[1].role is Role.FOLLOWER
    assert leaders_after(harness, SOON) == [1]


def test_who_has_handed_over_gives_its_heir_all_the_time() -> None:
    harness = play(Harness(), "add-nodes 3", "campaign 1", "stabilize", f"transfer 1 {HEIR}", "process 1")
    play(harness, "deliver", f"process {HEIR}", "deliver to=1", "tick 1 n=9")
    assert (harness.nodes[1].role, harness.nodes[1].term) == (Role.FOLLOWER, 2)


def test_without_pre_votes_it_does_not_hurry_since_it_might_depose_somebody() -> None:
    harness = play(summoned(3, "pre_vote=false"), f"step {HEIR} 1 APPEND_ENTRIES_RESPONSE term=2", "tick 1 n=9")
    assert (harness.nodes[1].role, harness.nodes[1].term) == (Role.FOLLOWER, 2)


@pytest.mark.parametrize("kind", ["REQUEST_PRE_VOTE", "REQUEST_VOTE"])
def test_a_promise_on_which_leases_rest_ends_by_time_alone(kind: str) -> None:
    harness = play(Harness(), "add-nodes 3 lease_reads=true", "step 1 3 HEARTBEAT term=1", "process 3", "drop")
    play(harness, f"step 1 3 {kind} term=2", "process 3")
    assert (harness.nodes[3].term, harness.network) == (1, [])
