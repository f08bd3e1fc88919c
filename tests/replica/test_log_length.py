"""The log that all groups of a node share stays short, whoever of them writes, and nobody loses what only the log has."""

from __future__ import annotations

from unittest import mock

import pytest
from node.ring import Ring, expected, write

from marble.replica import log_length
from marble.replica.snapshot_policy import SnapshotPolicy

LOG_BYTES = 300_000
SEGMENT_BYTES = 4096
RARE = SnapshotPolicy(distance=1_000_000)
"""No group would take a snapshot by itself."""


@pytest.fixture
def ring() -> Ring:
    """Group 5 has written a little and rests, and group 0 much since."""
    ring = Ring(3, groups=(0, 5), policy=RARE, log_bytes=LOG_BYTES)
    for group in (0, 5):
        ring.create(group=group)
    ring.write(10, group=5)
    return ring


def test_a_group_that_rests_lets_go_of_the_log_that_others_write(ring: Ring) -> None:
    for first in range(0, 200, 10):
        ring.write(10, first, group=0)
        for peer in ring.peers.values():
            # Segments go as a whole, and ten entries are written between two looks.
            assert peer.log.nbytes < LOG_BYTES + 10 * SEGMENT_BYTES
    for number in (1, 2, 3):
        ring.crash(number)
        ring.restart(number)
        ring.tick(40)
        assert (ring[number].rows(0), ring[number].rows(5)) == (expected(200), expected(10))


def test_a_log_is_kept_where_it_is_no_longer_than_it_may_be(ring: Ring) -> None:
    ring.write(40, group=0)
    assert ring[1].log.nbytes < LOG_BYTES
    assert {driver.raft.log.first_index for driver in ring[1].groups} == {1}


def test_somebody_who_lags_further_behind_gets_the_tables(ring: Ring) -> None:
    ring.crash(3)
    ring.write(200, group=0)
    assert ring[1].raft.log.first_index > ring[3].raft.last_index + 1
    ring.restart(3)
    ring.tick(30)
    assert (ring[3].rows(0), ring[3].rows(5)) == (expected(200), expected(10))


def test_who_asks_for_space_gets_all_that_the_tables_do_not_have(ring: Ring) -> None:
    ring.write(40, group=0)
    peer = ring[2]
    for driver in peer.groups:
        peer.groups.use(driver.group).request_snapshot()
    peer.turn()
    peer.log.roll()
    assert peer.groups.shorten_log(asked=True)
    peer.turn()
    state = sum(driver.snapshots.purger.state_bytes for driver in peer.groups)
    assert peer.log.nbytes < state + SEGMENT_BYTES < 20_000
    ring.crash(2)
    ring.restart(2)
    assert (ring[2].rows(0), ring[2].rows(5)) == (expected(40), expected(10))


@pytest.mark.parametrize("groups", [2, 8])
def test_many_groups_may_have_a_longer_log(groups: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_length, "LOG_BYTES_MIN", 0)
    monkeypatch.setattr(log_length, "GROUP_BYTES_MIN", LOG_BYTES // 8)
    ring = Ring(3, groups=range(groups), policy=RARE, log_bytes=10 * LOG_BYTES)
    ring.create()
    ring.write(40)
    ring.tick(4)
    assert (ring[1].groups.use(0).raft.log.first_index == 1) == (groups == 8)


@pytest.mark.parametrize("pinned", [False, True])
def test_a_group_without_a_majority_does_not_keep_a_log_full(ring: Ring, pinned: bool) -> None:
    """`pinned`: nor is it rewritten again and again while something else does."""
    leader = ring[1]
    leader.groups._length = log_length.LogLength(leader.log, LOG_BYTES // 2, full_bytes=LOG_BYTES)
    ring.drop = lambda sender, to, envelope: envelope.group == 5
    text = "x" * (LOG_BYTES * 2 // 3)
    leader.propose(write(10, text), 5)
    if pinned:
        leader.groups.use(0).snapshots.purger._pinned = lambda: 0
    count = 0
    with mock.patch.object(leader.log, "rewrite", wraps=leader.log.rewrite) as rewrite:
        while leader.log.nbytes <= LOG_BYTES * 5 // 4:
            leader.propose(write(count), 0)
            ring.settle()
            count += 1
        ring.tick(20)
    assert pinned or leader.log.nbytes <= LOG_BYTES
    assert rewrite.call_count == 1
    ring.drop = lambda sender, to, envelope: False
    ring.crash(1)
    ring.restart(1)
    assert ring[1].log.last_index(5) > ring[2].log.last_index(5)
