"""The files of a simulated node's tables: what befalls them, and what must hold of them.

Rule 1: what a snapshot or a machine refers to is there, is what its name says, and survives a power loss, from the moment at which it
refers to it; except for files that the plan has damaged or taken away.
Rule 2: damage is met with an error that names a file that was damaged indeed, or not at all. It never changes what is read.
"""

from __future__ import annotations

from typing import Final

import pyarrow as pa

from marble._core.lsm import BlockCache, SSTable
from marble._core.rows import Xxh3Name
from marble.errors import CorruptionError
from marble.lsm.compaction import CompactionPolicy
from marble.lsm.files import DIRECTORY, TableFiles
from marble.lsm.store import StorePolicy
from marble.model.machine import FileRef
from marble.model.schema import TableInfo
from marble.replica.jobs import (
    CollectJob,
    CompactJob,
    FileJob,
    MachineJob,
    RebuildJob,
    ReceiveJob,
    RestoreJob,
    WriteJob,
)
from marble.testing.context import SimulationContext
from marble.testing.disk import SimulatedFiles
from marble.testing.ledger import Violation
from marble.testing.observed import GroupReplica, ObservedMachine

MEANWHILE: Final = 0.2
"""Chance that compaction and the removal of files happen in the middle of a flush or a compaction."""

SPARE_SNAPSHOTS_MAX: Final = 2
"""A file that nobody needs goes when a snapshot was written, and has gone before so many more are."""

LOOKED_AT: Final = 0.15
"""Chance that all rows are compared with the model after entries were applied. After anything else that touches files they always are."""

_COMPACTION: Final = CompactionPolicy(
    level0_files=2,
    level0_files_max=5,
    level0_share=1,
    level1_bytes=8000,
    ratio=2,
    file_bytes_max=2500,
    merge_rows=10,
)
"""Tiny, so that files are merged all the time, in all ways that there are, several files to a level."""


class NodeTables:
    """Of one node, over all its lives.

    Attributes
    ----------
    harmed
        Paths of the files that the plan has damaged or removed, as long as that may be met.
    """

    def __init__(self, context: SimulationContext, node: int, files: SimulatedFiles) -> None:
        self.harmed: set[str] = set()
        self._once_harmed: set[str] = set()
        """All that were ever in ``harmed``: a state of the past keeps what it had mapped, healed since, or replaced, or not."""
        self._context = context
        self._loop = context.loop
        self._node = node
        self._files = files
        self._running: FileJob | CompactJob | None = None
        self._spare: dict[str, int] = {}
        """Paths of files that nobody needs, and how many snapshots have been written here since that was so."""
        self._known: dict[str, bytearray] = {}
        """Files that were found sound, and the very bytes that were."""

    def machine(self, group: int) -> ObservedMachine:
        """An empty machine for `group`."""
        context = self._context
        ledger, tables = context.ledger(group), context.plan.tables
        if group not in context.shared_groups:
            return ObservedMachine(ledger, self._node, files=TableFiles(self._files, group, settled=True))
        witnesses = context.witnesses.get(group, ())
        if tables is None:
            return ObservedMachine(ledger, self._node, witnesses=witnesses)
        policy = StorePolicy(_COMPACTION, tables.inline_bytes, 4 * max(0, tables.inline_bytes))
        model, files = context.models.get(group), TableFiles(self._files, group, block_rows_max=5)
        machine = ObservedMachine(ledger, self._node, model, files, policy, tables.retention, witnesses)
        machine.outcomes.durable = True
        return machine

    # -- faults ------------------------------------------------------------------------------------------------------

    def harm(self, replicas: dict[int, GroupReplica], lose: bool) -> bool:
        """Damage or remove one needed file of a table that has a model. False if there is none."""
        replicas = {group: replica for group, replica in replicas.items() if replica.machine.model is not None}
        with self._files.undisturbed():
            paths = sorted({replica.path(name) for replica in replicas.values() for name in _needed(replica)})
        paths = [path for path in paths if self._files.exists(path) and path not in self.harmed]
        if not paths:
            return False
        path = paths[self._loop.between(0, len(paths) - 1)]
        if lose:
            self._loop.note(self._node, "loses {}", path)
            self._files.delete(path)
        else:
            bit = self._loop.between(0, self._files.size(path) * 8 - 1)
            with self._files.undisturbed():
                self._mapped_anew(replicas, path, bit)
            self._loop.note(self._node, "loses bit {} of {}", bit, path)
            self._files.flip_bit(path, bit)
        self._known.pop(path, None)
        self.harmed.add(path)
        self._once_harmed.add(path)
        return True

    def _mapped_anew(self, replicas: dict[int, GroupReplica], path: str, bit: int) -> None:
        """What was read of the file and found right stays right in memory: all but the blocks is checked when a file is opened,
        and a block when it is touched first. So the machine keeps what it has mapped, until it starts again; or it has just opened
        the file and touched none of its blocks, and `bit` is in one.
        """
        self._files.unmap(path)
        if self._loop.chance(0.3):
            return
        for replica in replicas.values():
            for tree in replica.machine._all_trees():
                for file in tree.below.levels:
                    if replica.path(file.name) == path and _is_in_a_block(
                        self._files.read(path), bit, tree.info.as_of(file.definition)
                    ):
                        replica.machine.healed(file.name)

    def is_harmed(self, replicas: dict[int, GroupReplica]) -> bool:
        """Whether anything of it is left: a damaged file that is there, or a lost one that is needed."""
        with self._files.undisturbed():
            needed = {replica.path(name) for replica in replicas.values() for name in _needed(replica)}
            for path in sorted(self.harmed):
                there = self._files.exists(path)
                if (there and _is_sound(path, self._files.read(path))) or (
                    not there and path not in needed and replicas
                ):
                    self.harmed.discard(path)
        return bool(self.harmed)

    @property
    def was_harmed(self) -> bool:
        """Whether any file ever was."""
        return bool(self._once_harmed)

    def excuses(self, error: CorruptionError) -> bool:
        """Whether `error` is about a file that was harmed."""
        return error.path is not None and error.path.removeprefix("simulated:") in self.harmed

    # -- jobs --------------------------------------------------------------------------------------------------------

    def run(self, job: FileJob | CompactJob) -> None:
        """Run a job on files; while it waits for its pace, another thread may do what `meanwhile` does."""
        self._running = job
        try:
            job.run()
        finally:
            self._running = None

    def meanwhile(self, replicas: dict[int, GroupReplica]) -> None:
        """One job on files has synced a part: let the thread that it shares the files with do something, wholly, before it goes on."""
        running = self._running
        if running is None or not self._loop.chance(MEANWHILE):
            return
        replica = replicas[running.group]
        snapshots = replica.driver.snapshots
        assert snapshots is not None
        if replica.machine.store is None:
            return
        if isinstance(running, WriteJob):
            CompactJob(replica.group, replica.machine, None).run()
            self._context.injected["compactions during a flush"] += 1
        elif isinstance(running, CompactJob) and snapshots.transfer.receiving is None and not snapshots.installing:
            CollectJob(replica.group, replica.snapshots, replica.machine).run()
            self._context.injected["removals during a compaction"] += 1

    # -- what must hold ----------------------------------------------------------------------------------------------

    def check_start(self, replica: GroupReplica) -> None:
        """A life has begun."""
        with self._files.undisturbed():
            self._check_files(replica)
            self._check_content(replica)

    def check_job(self, replica: GroupReplica, job: MachineJob | FileJob | CompactJob) -> None:
        """`job` has run."""
        if replica.machine.model is None:
            return
        error = getattr(job, "error", None) or getattr(job, "stalled", None)
        if isinstance(error, CorruptionError) and error.path is not None and not self.excuses(error):
            raise error
        changed = isinstance(job, RestoreJob | RebuildJob | WriteJob | CollectJob)
        changed |= isinstance(job, CompactJob) and self._loop.chance(0.5)
        changed |= isinstance(job, ReceiveJob) and job.arrived
        installing = replica.driver.snapshots is not None and replica.driver.snapshots.expects_files
        if isinstance(job, ReceiveJob) and job.arrived and isinstance(job.file, FileRef) and not installing:
            self._context.injected["healed files"] += 1
        with self._files.undisturbed():
            if changed:
                self._check_files(replica)
            if changed or self._loop.chance(LOOKED_AT):
                self._check_content(replica)
            if isinstance(job, CollectJob) and job.error is None:
                self._check_nothing_is_superfluous(replica)
            if isinstance(job, WriteJob) and job.error is None:
                self._count_spare(replica)

    def has(self, replica: GroupReplica, name: str) -> bool:
        """Whether the file is here, and sound."""
        path = replica.path(name)
        return self._files.exists(path) and _is_sound(path, self._files.read(path))

    def is_well(self, replica: GroupReplica) -> bool:
        """Whether all of its tables can be read, and are what they must be."""
        with self._files.undisturbed():
            return replica.machine.model is None or (self._check_content(replica) and not replica.machine.damaged())

    def _check_content(self, replica: GroupReplica) -> bool:
        """Compare all rows with the model's, and some of the past. False if harmed files do not let it."""
        machine, model = replica.machine, replica.machine.model
        tables = self._context.plan.tables
        if model is None or tables is None:
            return True
        who, harmed = f"node {self._node}", self.harmed
        try:
            model.check(machine, who)
            past, harmed = machine.oldest_index, self._once_harmed
            if past < machine.applied_index:
                model.check(machine, who, self._loop.between(past, machine.applied_index))
        except CorruptionError as error:
            path = (error.path or "").removeprefix("simulated:")
            # A read may fail, too, when a file that has been fetched anew is opened: it stays damaged until that is tried again.
            unread = path in self._once_harmed and path in {replica.path(ref.name) for ref in machine.damaged()}
            if path not in harmed and not unread:
                raise
            self._context.injected["reads of damaged files"] += 1
            return False
        return True

    def _check_files(self, replica: GroupReplica) -> None:
        """Rule 1."""
        if replica.machine.model is None:
            return
        for name in sorted(_needed(replica)):
            path = replica.path(name)
            if path in self.harmed:
                continue
            data = self._files.durable(path)
            if data is None:
                there = "would not survive a power loss" if self._files.exists(path) else "is missing"
                raise Violation(f"node {self._node}: {path} is referred to, and {there}")
            if self._known.get(path) is not data:
                if not _is_sound(path, bytes(data)):
                    raise Violation(f"node {self._node}: {path} is not what its name says")
                self._known[path] = data

    def _check_nothing_is_superfluous(self, replica: GroupReplica) -> None:
        """What nobody needs has gone."""
        store = replica.machine.store
        assert store is not None
        held = _needed(replica) | {name for state in list(store._states) for name in state.names()}
        held |= set(store.files._held) | store.files._released
        spare = sorted(set(store.files.names()) - held)
        if spare:
            raise Violation(f"node {self._node}: nobody needs {spare}, and they stay")

    def _count_spare(self, replica: GroupReplica) -> None:
        """What nobody needs goes before long."""
        snapshots = replica.driver.snapshots
        if snapshots is None or snapshots.expects_files:
            return
        mark = f"{DIRECTORY}/{replica.group:08x}-"
        there = {f"{DIRECTORY}/{name}" for name in self._files.list(DIRECTORY) if name.endswith(".arrow")}
        spare = {path for path in there if path.startswith(mark)} - {replica.path(name) for name in _needed(replica)}
        others = {path: count for path, count in self._spare.items() if not path.startswith(mark)}
        self._spare = {**others, **{path: self._spare.get(path, 0) + 1 for path in spare}}
        if late := sorted(path for path, count in self._spare.items() if count > SPARE_SNAPSHOTS_MAX):
            raise Violation(f"node {self._node}: nobody needs {late}, and they stay")


def _needed(replica: GroupReplica) -> set[str]:
    """The files that the snapshots and the machine of `replica` refer to."""
    trees = replica.machine._all_trees() if replica.machine.store is not None else []
    return replica.snapshots.kept() | {file.name for tree in trees for file in tree.below.levels}


def _is_in_a_block(data: bytes, bit: int, info: TableInfo) -> bool:
    """Whether a file with this bit flipped can still be opened."""
    flipped = bytearray(data)
    flipped[bit // 8] ^= 1 << bit % 8
    try:
        SSTable.open(pa.py_buffer(flipped), info.schema, info.key, BlockCache(0))
    except CorruptionError:
        return False
    return True


def _is_sound(path: str, data: bytes) -> bool:
    total = Xxh3Name()
    total.update(data)
    return path == f"{DIRECTORY}/{path.removeprefix(DIRECTORY + '/')[:8]}-{total.name()}.arrow"
