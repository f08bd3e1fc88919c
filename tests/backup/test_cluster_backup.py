"""Backups put together of what several nodes give, on a simulated disk: nodes that fail, power lost, bits lost at every operation.

Invariants, after whatever befell it:

- What is called as the user said verifies, and any cluster can be made of it, with all rows.
- What is not is believed by nobody. The same call, made again, succeeds.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Mapping, Sequence
from functools import cache
from random import Random
from typing import Any, Final

import pytest
from backup.refounded import Rows, check_refounded
from backup.test_backup_crashes import NEW, Faulty, is_there
from node.ring import SCHEMA, Ring
from replica.test_rebuilding import eager

from marble._core.raft import Proposal
from marble.backup.checkpoint import Checkpoints
from marble.backup.cluster_backup import TRIES_MAX, Place, back_up_cluster, next_share
from marble.backup.directories import UNFINISHED, back_up_directory, restore_directory
from marble.backup.verify import verify
from marble.errors import CorruptionError, InvariantError, UnavailableError, UsageError
from marble.lsm import payload
from marble.model.partitioning import Partitioning, group_of
from marble.replica.identity import IDENTITY_FILE, bind, make_identity, unseal
from marble.replica.snapshot_policy import SnapshotPolicy
from marble.testing.disk import DiskCrash
from marble.types import EntryKind

VOTERS: Final = ((1, 2), (2, 3), (3, 1))
GROUPS: Final = {group_of(2, number): voters for number, voters in enumerate(VOTERS)}
ROWS: Final = 12


@cache
def ring() -> Ring:
    """Three nodes with a plain table and one of three partitions: some groups have snapshots, others a log alone."""
    found = Ring(3, groups=(0, *GROUPS), machine=eager, policy=SnapshotPolicy(distance=9, tail=3))
    for node in found.peers:
        make_identity(found[node].files, "old", node, (1, 2, 3), Random(node))
    found.create()
    definition = payload.encode_create_table("p", SCHEMA, ["k"])
    divided = payload.encode_partitioned(definition, Partitioning(("k",), VOTERS, VOTERS, 2))
    found[1].propose(Proposal(EntryKind.CREATE_PARTITIONED, 0, divided))
    found.settle()
    found.write(ROWS)
    for number, group in enumerate(GROUPS):
        found[1].propose(Proposal(EntryKind.CREATE_TABLE, 0, definition), group)
        found.settle()
        found.write((number + 1) * 5, 100 * number, group=group)
    return found


@cache
def checkpoints_of(node: int) -> Checkpoints:
    peer = ring()[node]
    return Checkpoints(peer.files, peer.log, list(peer.stores.values()))


def check_rows(rows: Rows) -> None:
    assert sorted(row["k"] for row in rows["t"]) == list(range(ROWS))
    assert sorted(row["k"] for row in rows["p"]) == [*range(5), *range(100, 110), *range(200, 215)]


class Share:
    """What one node gives, of the groups that it has."""

    def __init__(self, cluster: Cluster, node: int, groups: Sequence[int]) -> None:
        self.name = f"node {node}"
        self.applied: dict[int, int] = {}
        self.lacking: dict[int, str] = {}
        self._cluster, self._node, self._groups = cluster, node, groups
        self.snapshots_us = 0
        self._checkpoints = checkpoints_of(node)
        self._token = ""

    def begin(self) -> Mapping[str, object]:
        self._cluster.ask(self._node)
        machines = ring()[self._node].machines
        for group in self._groups:
            if group and self._node not in GROUPS[group]:
                self.lacking[group] = "it has moved away"
            else:
                self.applied[group] = machines[group].applied_index
        self._token, listed = self._checkpoints.make()
        return listed

    def read(self, path: str, offset: int, bytes_max: int) -> bytes:
        self._cluster.ask(self._node)
        return self._checkpoints.read(self._token, path, offset, bytes_max)

    def end(self) -> None:
        self._checkpoints.drop(self._token)


class Cluster:
    """`gone` do not answer; node 2 does not from its `fails_at`-th answer on."""

    def __init__(self, gone: Sequence[int] = (), fails_at: int = 0) -> None:
        self.gone, self.fails_at, self.asked, self.waits = set(gone), fails_at, 0, 0

    def ask(self, node: int) -> None:
        self.asked += node == 2
        if node in self.gone or (node == 2 and 0 < self.fails_at <= self.asked):
            raise UnavailableError(f"node {node} does not answer")

    def partitions(self) -> Mapping[int, Place]:
        return {
            group: Place(f"partition {number}", voters, [node for node in (1, 2, 3) if node not in voters])
            for number, (group, voters) in enumerate(GROUPS.items())
        }

    def splits(self) -> dict[str, tuple[int, bool]]:
        return {}

    def now_us(self) -> None:
        return None

    def everywhere(self) -> Place:
        return Place("the catalog", (2, 1, 3))

    def share(self, node: int, groups: Sequence[int]) -> Share:
        return Share(self, node, groups)

    def wait(self, seconds: float) -> None:
        self.waits += 1


def run(disk: Faulty, cluster: Cluster | None = None) -> None:
    back_up_cluster(cluster or Cluster(), disk, NEW, str)


def check_whole(disk: Faulty, nodes: Sequence[int] = (4, 6)) -> None:
    """Of what is there another cluster can be made."""
    disk = disk.copy()
    assert verify(disk.below(NEW)).sound
    places = {node: f"host{node}:1" for node in nodes}
    for node in nodes:
        restore_directory(disk.below(NEW), disk, f"node{node}", "third", places, node, str, Random(node))
    check_rows(check_refounded({node: disk.below(f"node{node}") for node in nodes}))


@pytest.mark.parametrize("nodes", [(1,), (1, 2, 3), (2, 3, 4, 5, 6)])
def test_any_cluster_can_be_made_of_it(nodes: Sequence[int]) -> None:
    disk = Faulty(0)
    run(disk)
    disk.crash(survives=False)
    assert verify(disk.below(NEW)).findings == []
    check_whole(disk, nodes)


def test_no_node_and_no_older_marble_takes_it() -> None:
    disk = Faulty(0)
    run(disk)
    identity = unseal(disk.read(f"{NEW}/{IDENTITY_FILE}"), "identity", "")
    assert identity["format"] == 2  # An older one knows 1 only.
    with pytest.raises(UsageError, match="choose another directory"):
        bind(disk.below(NEW), "old", identity["node_id"], (1, 2, 3))
    back_up_directory(disk.below(NEW), disk, "copy", str)
    disk.remove_tree(NEW)
    disk.rename("copy", NEW)
    check_whole(disk)


def test_what_one_node_has_is_not_taken_for_all() -> None:
    disk = Faulty(0)
    for path in ring()[1].files._names:
        disk.put(f"one/{path}", ring()[1].files.read(path))
    with pytest.raises(UsageError, match="partition 1 of table 'p' is on others: use a backup of the running cluster"):
        restore_directory(disk.below("one"), disk, NEW, "third", {}, None, str)
    with pytest.raises(UsageError, match="partition 1 of table 'p' is on others"):
        back_up_directory(disk.below("one"), disk, NEW, str)
    assert disk.list("") == ["one"]


@pytest.mark.slow
def test_another_node_is_asked_wherever_one_fails() -> None:
    cluster = Cluster()
    run(Faulty(0), cluster)
    assert cluster.asked
    for fails_at in (*range(1, cluster.asked, 9), cluster.asked):
        disk = Faulty(fails_at)
        run(disk, Cluster(fails_at=fails_at))
        check_whole(disk)


def test_a_partition_that_nobody_gives_is_named() -> None:
    disk, cluster = Faulty(0), Cluster(gone=(2, 3))
    with pytest.raises(UnavailableError, match="no node gives partition 1: node 2: node 2 does not answer; node 3: "):
        run(disk, cluster)
    assert disk.list("") == []
    assert cluster.waits == TRIES_MAX


T, NEW_TABLE, SPLIT = {"t": (1, False)}, {"new": (0, False)}, {"new": (1, False)}


@pytest.mark.parametrize(
    ("told", "times"),
    [
        ([T, T, T], 1),
        ([T, T | NEW_TABLE, T | NEW_TABLE], 1),
        ([T, {"t": (2, True)}, T], 2),
        ([T, T, {"t": (4, False)}], 2),
        ([T, T, T | SPLIT], 2),
        ([T, T, {}], 2),
        ([T, {}], 2),
    ],
    ids=["nothing", "new table", "split begins", "splits", "new table splits", "gone late", "gone early"],
)
def test_what_may_have_split_meanwhile_is_copied_anew(told: list[dict[str, tuple[int, bool]]], times: int) -> None:
    """Else the catalog could say that keys are in partitions which do not have them. What is gone may be in its copy yet."""

    class Splitting(Cluster):
        began = 0

        def splits(self) -> dict[str, tuple[int, bool]]:
            return told.pop(0) if len(told) > 1 else told[0]

        def partitions(self) -> Mapping[int, Place]:
            self.began += 1
            return super().partitions()

    cluster, plain = Splitting(), Splitting()
    run(Faulty(0), cluster)
    told[:] = [T]
    run(Faulty(0), plain)
    assert cluster.began == times * plain.began


@pytest.mark.parametrize(("step", "said"), [(0, "that does not end"), (1, "split all the time")])
def test_splits_that_go_on_are_told_from_one_that_is_stuck(step: int, said: str) -> None:
    class Splitting(Cluster):
        def splits(self) -> dict[str, tuple[int, bool]]:
            return {"t": (1 + step * self.waits, True)}

    with pytest.raises(UnavailableError, match=said):
        run(Faulty(0), Splitting())


def test_checkpoints_come_first_and_are_not_left_unread(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("marble.backup.cluster_backup.PIECES_BETWEEN_TOUCHES", 4)
    steps: list[tuple[str, Share]] = []

    def noting(name: str) -> None:
        step = getattr(Share, name)
        monkeypatch.setattr(Share, name, lambda share, *given: steps.append((name, share)) or step(share, *given))

    for name in ("begin", "read", "end"):
        noting(name)
    run(Faulty(0))
    assert [name for name, _ in steps[:4]] == ["begin", "begin", "begin", "read"]
    for _, share in steps[:3]:
        own = [number for number, (_, each) in enumerate(steps) if each is share]
        assert max(later - earlier for earlier, later in itertools.pairwise(own)) <= 10
        assert [steps[number][0] for number in own].count("end") == 1


def test_few_nodes_are_asked() -> None:
    assert next_share({7: (1, 2), 8: (2, 3), 9: (3, 1), 10: (3, 2)}) == (2, [7, 8, 10])
    assert next_share({7: (), 8: (3,)}) == (3, [8])
    assert next_share({7: ()}) is None


def steps() -> list[int]:
    """Of each kind of operation the first two and the last two: there are many files of the log."""
    disk = Faulty(0)
    run(disk)
    places: dict[str, list[int]] = {}
    for operation, kind in enumerate(disk.trace, 1):
        places.setdefault(kind, []).append(operation)
    return sorted({place for found in places.values() for place in (*found[:2], *found[-2:])})


@pytest.mark.long
def test_power_lost_at_every_step() -> None:
    for operation in steps():
        disk = Faulty(operation)
        disk.lose_power_at = operation
        with pytest.raises(DiskCrash):
            run(disk)
        disk.crash(None if operation % 3 else bool(operation % 2))
        if is_there(disk, NEW + UNFINISHED) and verify(disk.below(NEW + UNFINISHED)).sound:
            disk.rename(NEW + UNFINISHED, NEW)  # All but its name.
            check_whole(disk)
        elif is_there(disk, NEW):
            check_whole(disk)
        elif operation % 5 == 0:
            run(disk)
            check_whole(disk)


@pytest.mark.slow
def test_the_disk_fails_at_any_step() -> None:
    for operation in steps():
        disk = Faulty(operation)
        disk.fail_at = operation
        with pytest.raises(OSError, match="simulated failure"):
            run(disk)
        if is_there(disk, NEW):
            check_whole(disk)  # What failed came after its name.


def test_a_lost_bit_is_found() -> None:
    disk = Faulty(0)
    run(disk)
    chance = Random(7)
    paths: list[Any] = sorted(path for path in disk._names if disk.size(path))
    assert len({path.split("/")[1] for path in paths}) == 5
    for path in paths * 3:
        bit = chance.randrange(8 * disk.size(path))
        disk.flip_bit(path, bit)
        assert not verify(disk.below(NEW)).sound, f"bit {bit} of {path}"
        disk.flip_bit(path, bit)


@pytest.mark.long
def test_a_bit_lost_meanwhile_is_found() -> None:
    for operation in steps():
        disk, chance = Faulty(operation), Random(operation)

        def flip(disk: Faulty = disk, chance: Random = chance, operation: int = operation) -> None:
            paths = sorted(path for path, node in disk._names.items() if node.seen)
            if len(disk.trace) == operation and paths:
                path = chance.choice(paths)
                disk.flip_bit(path, chance.randrange(8 * disk.size(path)))

        disk.before = flip
        with contextlib.suppress(CorruptionError, UnavailableError, InvariantError):
            run(disk)
        disk.before = None
        if is_there(disk, NEW) and verify(disk.below(NEW)).sound:
            check_whole(disk)
