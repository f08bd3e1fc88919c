"""Who was away gets what it lacks a part in each turn, however much that is."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from node.ring import Ring, expected, write

from marble.logstore.extents import FRAME_COST
from marble.node.handover import Handover
from marble.replica.catch_up import TURN_COST_MAX
from marble.replica.snapshot_policy import SnapshotPolicy

GROUPS = (0, 3, 7)
WRITES = 40
TURN_FRAMES = 8


def returning(turn_cost_max: int) -> tuple[Ring, list[int]]:
    """Node 3 is back and lacks a frame for each write; how many entries each turn of its leader sends from now on."""
    ring = Ring(groups=GROUPS, policy=SnapshotPolicy(), turn_cost_max=turn_cost_max, append_bytes_max=1 << 20)
    ring.kill(3)
    for group in GROUPS:
        ring.create(group=group)
        ring.write(WRITES, group=group)
    ring.restart(3)
    leader, turn, counts = ring[1], ring[1].turn, []

    def counted() -> None:
        leader.sent.clear()
        turn()
        counts.append(sum(len(message.entries or ()) for message in leader.sent))

    leader.turn = counted
    return ring, counts


def test_groups_share_what_a_turn_reads_and_the_rest_needs_no_tick() -> None:
    ring, counts = returning(TURN_FRAMES * FRAME_COST)
    while not any(counts):
        ring.tick()
    assert max(counts) == TURN_FRAMES + len(GROUPS) - 1
    assert sum(counts) == len(GROUPS) * (WRITES + 1)
    assert [ring[3].rows(group) for group in GROUPS] == [expected(WRITES)] * len(GROUPS)


def test_a_little_goes_at_once() -> None:
    ring, counts = returning(TURN_COST_MAX)
    ring.tick(4)
    assert max(counts) == len(GROUPS) * (WRITES + 1)


@pytest.mark.parametrize("lost", [1, 2, 5, 17])
def test_it_goes_on_when_a_part_is_lost(lost: int) -> None:
    ring, _ = returning(TURN_FRAMES * FRAME_COST)
    parts = iter(range(1, 1000))
    ring.drop = lambda sender, to, envelope: envelope.batch is not None and next(parts) == lost
    ring.tick(10)
    assert next(parts) > lost
    assert [ring[3].rows(group) for group in GROUPS] == [expected(WRITES)] * len(GROUPS)


def test_who_stops_hands_nothing_to_a_node_that_catches_up() -> None:
    ring, _ = returning(TURN_FRAMES * FRAME_COST)
    cores = {driver.group: driver.raft for driver in ring[1].groups}
    for group in GROUPS:
        cores[group].report_unreachable(3)  # As a transport has said meanwhile.
        ring[1].propose(write(0), group)  # Node 2 lacks something, too.
    host = SimpleNamespace(core=cores.get, use=cores.get, leads=lambda group: True)
    Handover(host, lambda: GROUPS, lambda node: True).step()
    assert [raft.transferee for raft in cores.values()] == [2] * len(GROUPS)
