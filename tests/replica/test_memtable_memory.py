"""What all groups of a node have in memory stays below one limit, and what is committed waits for that, but is not lost."""

from __future__ import annotations

import errno
from collections.abc import Callable

import pytest
from node.ring import ELECTION_TICKS, Ring, expected
from replica.test_rebuilding import eager

from marble.lsm.files import TableFiles
from marble.lsm.machine import TableMachine
from marble.replica.snapshot_policy import SnapshotPolicy
from marble.testing.disk import SimulatedFiles

MEMORY_BYTES = 8000
GROUPS = (0, 5, 6, 7)
RARE = SnapshotPolicy(distance=1_000_000)
"""No group would write its tables to files by itself."""


def inline(files: SimulatedFiles, group: int) -> TableMachine:
    """As every node keeps its tables: small ones stay in memory."""
    return TableMachine(files=TableFiles(files, group))


@pytest.mark.slow
@pytest.mark.parametrize("machine", [eager, inline])
def test_groups_share_one_limit(machine: Callable[[SimulatedFiles, int], TableMachine]) -> None:
    ring = Ring(3, groups=GROUPS, policy=RARE, machine=machine, memory_bytes=MEMORY_BYTES)
    for group in GROUPS:
        ring.create(group=group)
    for first in range(0, 160, 20):
        for group in GROUPS:
            ring.write(20, first, group=group)
            for peer in ring.peers.values():
                assert peer.groups.memory.nbytes == sum(each.memory_bytes for each in peer.machines.values())
                assert peer.groups.memory.share < 1
    for peer in ring.peers.values():
        assert all(driver.raft.snapshot is not None for driver in peer.groups)
        assert {group: peer.rows(group) for group in GROUPS} == dict.fromkeys(GROUPS, expected(160))


def test_what_is_committed_waits_for_memory_while_a_file_is_written(monkeypatch: pytest.MonkeyPatch) -> None:
    ring = Ring(3, groups=GROUPS, policy=RARE, machine=eager, memory_bytes=MEMORY_BYTES)
    for group in GROUPS:
        ring.create(group=group)
    slow = ring[3]
    with monkeypatch.context() as hung:
        hung.setattr(slow.groups, "take_snapshots", list)  # Its disk takes no files.
        for group in GROUPS:
            ring.write(150, group=group)
        assert slow.groups.held_up
        assert slow.groups.memory.share < 1.5
        assert any(driver.raft.applied_index < driver.raft.commit_index for driver in slow.groups)
        # Nobody else waits for that.
        assert {group: ring[1].rows(group) for group in GROUPS} == dict.fromkeys(GROUPS, expected(150))
    for group in GROUPS:
        slow.groups.use(group)
    slow.turn()
    assert not slow.groups.held_up
    assert {group: slow.rows(group) for group in GROUPS} == dict.fromkeys(GROUPS, expected(150))


def test_memory_is_free_again_when_the_disk_has_space_although_nobody_can_write(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    ring = Ring(1, groups=(0,), policy=RARE, machine=eager, memory_bytes=MEMORY_BYTES)
    ring.create()
    peer = ring[1]

    def full(*_: object, **__: object) -> None:
        raise OSError(errno.ENOSPC, "no space")

    with monkeypatch.context() as disk:
        disk.setattr(peer.machines[0].store.files, "write", full)
        ring.write(400)
        assert peer.groups.memory.share >= 1
    ring.tick(2 * ELECTION_TICKS)
    assert peer.groups.memory.share < 1 / 4
    assert peer.rows() == expected(400)


@pytest.mark.slow
def test_groups_that_wait_for_memory_are_not_looked_at_with_each_file(monkeypatch: pytest.MonkeyPatch) -> None:
    """A thousand of them wait for a thousand files."""
    ring = Ring(3, groups=GROUPS, policy=RARE, machine=eager, memory_bytes=MEMORY_BYTES)
    for group in GROUPS:
        ring.create(group=group)
    groups = ring[3].groups
    with monkeypatch.context() as hung:
        hung.setattr(groups, "take_snapshots", list)
        for group in GROUPS:
            ring.write(150, group=group)
    for group in GROUPS:
        groups.use(group)
    job, *_ = groups.take_snapshots()
    groups.end_turn()
    job.run()
    monkeypatch.setattr(groups.memory, "holds_up", lambda _: True)
    groups.finish_snapshot(job)
    assert groups.held_up
    assert {driver.group for driver in groups.end_turn()} == {job.group}
