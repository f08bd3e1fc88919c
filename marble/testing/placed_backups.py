"""Backups of a simulated cluster whose partitions move while its nodes fail, and the clusters that come of them.

The invariants are those of `marble.testing.placement`, for the new cluster, too: it has a leader for each partition, on the nodes that its
catalog says, and has of each key what was acknowledged before the backup began, or something later.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from typing import Final

from marble.errors import UnavailableError
from marble.node.node import GROUP
from marble.replica.backup import restore_directory
from marble.replica.checkpoint import Checkpoints
from marble.replica.cluster_backup import Place, back_up_cluster, splits_of
from marble.replica.futures import promise
from marble.runtime.env import SystemRandom
from marble.testing.disk import DiskCrash, SimulatedFiles
from marble.testing.history import History
from marble.testing.ledger import Violation
from marble.testing.loop import SECOND, Loop
from marble.testing.placed_node import PlacedNode, PlacedProcess
from marble.testing.placement import PlacementSimulation
from marble.testing.range_reader import RangeReaders

EVENTS_MAX: Final = 30
"""So many things may happen in the cluster between two pieces."""

BACKUP: Final = "backup"


class _Restored(PlacementSimulation):
    """A cluster that was made of a backup, without faults; `before` is what had been acknowledged."""

    name = "restored"

    def __init__(
        self,
        seed: int,
        disks: Mapping[int, SimulatedFiles],
        old: PlacementSimulation,
        before: Mapping[tuple[str, int], int],
    ) -> None:
        vars(self).update(vars(old))  # What was written is known from there.
        self.seed, self.loop, self.injected = seed, Loop(seed), Counter[str]()
        self.nodes = {number: PlacedNode(self, number, [*disks]) for number in disks}
        self.faulty, self.cut = False, set()
        self.acknowledged, self.history = dict(before), History()
        self.readers = RangeReaders(self._replicas, self._tables_now, seed)
        for number, node in self.nodes.items():
            node.files = disks[number]
            self.loop.after(self.loop.between(0, 5 * SECOND), node.start)


class _Cluster:
    """A `marble.replica.cluster_backup.Cluster`."""

    def __init__(self, simulation: PlacementSimulation) -> None:
        self.simulation = simulation
        self.checkpoints: dict[PlacedProcess, Checkpoints] = {}

    def partitions(self) -> Mapping[int, Place]:
        leader = self.simulation.leader(GROUP)
        if leader is None:
            raise UnavailableError("nobody leads")
        self.confirm(leader, GROUP)
        return {
            table.group(number): Place(
                f"partition {number} of {table.name}",
                voters,
                [node for node in self.simulation.nodes if node not in voters],
            )
            for table in leader.catalog.tables()
            if table.partitioning is not None
            for number, voters in enumerate(table.partitioning.voters)
        }

    def splits(self) -> Mapping[str, tuple[int, bool]]:
        leader = self.simulation.leader(GROUP)
        if leader is None:
            raise UnavailableError("nobody leads")
        self.confirm(leader, GROUP)
        return splits_of(leader.catalog.tables())

    def now_us(self) -> int | None:
        running = [(node, node.process) for node in self.simulation.nodes.values() if node.process is not None]
        times = [
            getattr(machine, "time_us", 0) for _, process in running for machine in process.hosted.machines.values()
        ]
        return max([*times, *(node.wall_us() for node, _ in running)], default=None)

    def everywhere(self) -> Place:
        return Place("the catalog", [*self.simulation.nodes])

    def share(self, node: int, groups: Sequence[int]) -> _Share:
        return _Share(self, self.simulation.nodes[node], groups)

    def wait(self, seconds: float) -> None:
        end = self.simulation.loop.now + seconds * SECOND
        while self.simulation.loop.now < end:
            self.simulation.loop.step()

    def confirm(self, process: PlacedProcess, group: int) -> int:
        """What `marble.node.node.Node.read_index` gives."""
        if process.node.process is not process:
            raise UnavailableError("it is gone")
        future: Future[int] = promise()

        def read() -> None:
            if group not in process.hosted.requests:
                raise UnavailableError("it is not here")
            process.groups.use(group)
            process.hosted.requests[group].pending.add_read(future, process.node.monotonic())
            process.turn()

        process.node.act(read)
        while not future.done():
            if process.node.process is not process:
                raise UnavailableError("it is gone")
            self.simulation.loop.step()
        return future.result()


class _Share:
    """A `marble.replica.cluster_backup.Share`."""

    def __init__(self, cluster: _Cluster, node: PlacedNode, groups: Sequence[int]) -> None:
        self.name = f"node {node.id}"
        self.applied: dict[int, int] = {}
        self.lacking: dict[int, str] = {}
        self.snapshots_us = 0
        self._cluster, self._node, self._groups = cluster, node, groups
        self._process = node.process
        self._checkpoints: Checkpoints | None = None
        self._token = ""

    def begin(self) -> Mapping[str, object]:
        process = self._process
        if process is None:
            raise UnavailableError(f"{self.name} is not there")
        for group in self._groups:
            try:
                self.applied[group] = self._cluster.confirm(process, group)
            except UnavailableError as error:
                self.lacking[group] = str(error)
        if not self.applied:
            raise UnavailableError(f"{self.name} has none of them")
        known = self._cluster.checkpoints
        if process not in known:
            known[process] = self._do(lambda: Checkpoints(self._node.files, process.log, process.hosted.stores))
        self._checkpoints = checkpoints = known[process]
        self._token, listed = self._do(checkpoints.make)
        self.snapshots_us = self._do(lambda: checkpoints.snapshots_us(self._token, self.applied))
        return listed

    def _do[T](self, action: Callable[[], T]) -> T:
        if self._node.process is not self._process:
            raise UnavailableError(f"{self.name} is gone")
        try:
            return action()
        except DiskCrash:
            self._node.crash()
            raise UnavailableError(f"{self.name} is gone") from None

    def read(self, path: str, offset: int, bytes_max: int) -> bytes:
        loop, checkpoints = self._cluster.simulation.loop, self._checkpoints
        assert checkpoints is not None
        for _ in range(loop.between(0, EVENTS_MAX)):
            loop.step()
        return self._do(lambda: checkpoints.read(self._token, path, offset, bytes_max))

    def end(self) -> None:
        checkpoints = self._checkpoints
        if checkpoints is not None and self._node.process is self._process:
            self._do(lambda: checkpoints.drop(self._token))


def simulate_placed_backups(seed: int, steps: int, count: int = 3) -> int:
    """Play one history with `count` backups, each after so many steps. Returns how many of them came about."""
    simulation, made = PlacementSimulation(seed), 0
    for number in range(count):
        for _ in range(steps):
            simulation.loop.step()
        disk, before = SimulatedFiles(simulation.loop.random), dict(simulation.acknowledged)
        try:
            back_up_cluster(_Cluster(simulation), disk, BACKUP, _tell_nobody)
        except UnavailableError as error:
            simulation.loop.note(0, "no backup: {}", error)
            continue
        made += 1
        first = simulation.loop.between(1, 4)
        places = {node: f"node-{node}:1" for node in range(first, first + simulation.loop.between(1, 5))}
        disks = {node: SimulatedFiles(simulation.loop.random) for node in places}
        for node, target in disks.items():
            random = SystemRandom(seed + node)
            restore_directory(disk.below(BACKUP), disk, f"{node}", "restored", places, node, _tell_nobody, random)
            for path in [path for path in disk._names if path.startswith(f"{node}/")]:
                target.put(path.removeprefix(f"{node}/"), disk.read(path))
        restored = _Restored(seed + number, disks, simulation, before)
        restored.heal()
        restored.check()
        catalog = restored.catalog()
        assert catalog is not None
        if any(table.partitioning is not None and table.partitioning.preferred for table in catalog.catalog.tables()):
            raise Violation("the new cluster knows what nodes of the old one wanted to lead")
    return made


def _tell_nobody(path: str) -> None:
    pass
