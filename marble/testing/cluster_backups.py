"""A workload that backs up the whole cluster while its partitions move and its nodes fail, and starts a new cluster from each backup.

The new cluster must meet the invariants of `marble.testing.partitions`. For each key it must have the value that was acknowledged before
the backup began, or a later one.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from typing import Final

from marble.backup.checkpoint import Checkpoints
from marble.backup.cluster_backup import Place, back_up_cluster, splits_of
from marble.backup.directories import restore_directory
from marble.errors import UnavailableError
from marble.model.schema import TableInfo
from marble.node.node import GROUP
from marble.replica.futures import promise
from marble.testing.backups import BACKUP, EVENTS_MAX, RESTORED
from marble.testing.disk import SimulatedFiles
from marble.testing.ledger import Violation
from marble.testing.loop import SECOND
from marble.testing.node import SimulatedNode
from marble.testing.partitioned_tables import PartitionedTables
from marble.testing.partitions import PartitionView, partitioning_of
from marble.testing.process import endpoint

NODES_MAX: Final = 5
"""Of a restored cluster."""

TRIES: Final = 20
RETRY_S: Final = 0.2


class ClusterBackups:
    """Takes one backup at a time. `start` runs a cluster on the given disks until its partitions are in place."""

    def __init__(
        self,
        view: PartitionView,
        tables: PartitionedTables,
        start: Callable[[Mapping[int, SimulatedFiles]], PartitionView],
    ) -> None:
        self._view = view
        self._loop = view.context.loop
        self._tables = tables
        self._start = start
        self._busy = False
        view.context.repeat(view.context.plan.partitions.backups, self._take)

    def _take(self) -> None:
        """The cluster goes on meanwhile."""
        if self._busy or not self._view.tables():
            return
        disk, acknowledged = SimulatedFiles(self._loop.random), dict(self._tables.acknowledged)
        self._busy = True
        try:
            back_up_cluster(_Cluster(self._view), disk, BACKUP, lambda path: None)
        except UnavailableError as error:
            self._loop.note(0, "no backup: {}", error)
            return
        finally:
            self._busy = False
        restored = self._start(self._restore(disk))
        self._tables.check_restored(restored, acknowledged)
        if any(partitioning_of(table).preferred for table in restored.tables()):
            raise Violation("the restored cluster knows which partitions nodes of the old one asked to lead")
        self._view.context.injected["clusters restored"] += 1

    def _restore(self, disk: SimulatedFiles) -> dict[int, SimulatedFiles]:
        """The disks of a cluster with other nodes."""
        loop = self._loop
        first = loop.between(1, 4)
        places = {node: endpoint(node) for node in range(first, first + loop.between(1, NODES_MAX))}
        disks = {node: SimulatedFiles(loop.random) for node in places}
        for node, target in disks.items():
            restore_directory(
                disk.below(BACKUP), disk, f"{node}", RESTORED, places, node, lambda path: None, loop.random
            )
            for path in [path for path in disk._names if path.startswith(f"{node}/")]:
                target.put(path.removeprefix(f"{node}/"), disk.read(path))
        return disks


class _Cluster:
    """A `marble.backup.cluster_backup.Cluster`."""

    def __init__(self, view: PartitionView) -> None:
        self._view = view
        self._loop = view.context.loop

    def _tables(self) -> list[TableInfo]:
        """As a client, which tries again while group 0 has no leader."""
        for _ in range(TRIES):
            if (leader := self._view.leader(GROUP)) is not None:
                with contextlib.suppress(UnavailableError):
                    self.share(leader.id, ()).confirm(GROUP)
                    return self._view.tables(leader)
            self.wait(RETRY_S)
        raise UnavailableError("group 0 has no leader")

    def partitions(self) -> Mapping[int, Place]:
        return {
            table.group(number): Place(
                f"partition {number} of {table.name}", voters, [node for node in self._view.nodes if node not in voters]
            )
            for table in self._tables()
            for number, voters in enumerate(partitioning_of(table).voters)
        }

    def splits(self) -> Mapping[str, tuple[int, bool]]:
        return splits_of(self._tables())

    def now_us(self) -> int | None:
        running = [node for node in self._view.nodes.values() if node.alive]
        times = [replica.machine.time_us for node in running for replica in node.replicas.values()]
        return max([*times, *(node.clock.wall_us() for node in running)], default=None)

    def everywhere(self) -> Place:
        return Place("the catalog", [*self._view.nodes])

    def share(self, node: int, groups: Sequence[int]) -> _Share:
        return _Share(self._view, self._view.nodes[node], groups)

    def wait(self, seconds: float) -> None:
        self._loop.run_for(int(seconds * SECOND))


class _Share:
    """A `marble.backup.cluster_backup.Share`."""

    def __init__(self, view: PartitionView, node: SimulatedNode, groups: Sequence[int]) -> None:
        self.name = f"node {node.id}"
        self.applied: dict[int, int] = {}
        self.lacking: dict[int, str] = {}
        self.snapshots_us = 0
        self._loop, self._node, self._life, self._groups = view.context.loop, node, node.life, groups
        self._token = ""

    @property
    def _runs(self) -> bool:
        return self._node.alive and self._node.life == self._life

    def _do[T](self, action: Callable[[Checkpoints], T]) -> T:
        checkpoints = self._node.checkpoints
        if checkpoints is None or not self._runs:
            raise UnavailableError(f"{self.name} is gone")
        return self._node.run(lambda: action(checkpoints))

    def confirm(self, group: int) -> int:
        """What `marble.node.node.Node.read_index` gives."""
        future: Future[int] = promise()
        if self._runs:
            self._node.read_index(group, future, False)
        while self._runs and not future.done():
            self._loop.step()
        if not self._runs:
            raise UnavailableError(f"{self.name} is gone")
        return future.result()

    def begin(self) -> Mapping[str, object]:
        for group in self._groups:
            try:
                self.applied[group] = self.confirm(group)
            except UnavailableError as error:
                self.lacking[group] = str(error)
        if not self.applied:
            raise UnavailableError(f"{self.name} has none of them")
        self._token, listed = self._do(Checkpoints.make)
        self.snapshots_us = self._do(lambda checkpoints: checkpoints.snapshots_us(self._token, self.applied))
        return listed

    def read(self, path: str, offset: int, bytes_max: int) -> bytes:
        for _ in range(self._loop.between(0, EVENTS_MAX)):
            self._loop.step()
        return self._do(lambda checkpoints: checkpoints.read(self._token, path, offset, bytes_max))

    def end(self) -> None:
        if self._token and self._runs:
            self._do(lambda checkpoints: checkpoints.drop(self._token))
