"""The state that entries are applied to, and what the native applier needs from Python."""

from __future__ import annotations

import threading
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Self

from marble._core.apply import Refusal, TableApplier
from marble._core.plain import checked_table
from marble._core.rows import PlainTable
from marble.errors import MarbleError
from marble.lsm.catalog import Catalog
from marble.lsm.moments import Moments
from marble.lsm.outcomes import Outcomes
from marble.lsm.refusals import Part, explain
from marble.lsm.sessions import Sessions
from marble.lsm.staging import Staging
from marble.lsm.tree import Tree
from marble.model.leases import LEASES, HeldLease, Leases
from marble.model.schema import TableInfo, check_whole

_LEASES = checked_table(LEASES)


class WorkingState:
    """The catalog, tables, sessions and leases of one group. It is ahead of the published state while entries are applied.

    Thread safety: changed by the applying thread only.

    Attributes
    ----------
    lock
        Held to publish, and to change ``trees`` or what lies below a memtable.
    catalog
        Its tables have no ``held``: locks are added when a state is published.
    touched
        The ids of the tables that Python has changed since the last publication. The applier tracks its own changes.
    files_changed
        Whether tables with files came or went, or got other indexes, since the machine last cleared this flag.
    """

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.has_files = self.files_changed = False
        self.catalog = Catalog()
        self.trees: dict[int, Tree] = {}
        self.touched: set[int] = set()
        self.sessions = Sessions()
        self.leases = Leases()
        self.staging = Staging()
        self.outcomes = Outcomes()
        self.moments = Moments()
        self.applier = TableApplier(self.sessions, self.moments.gate, _LEASES)
        self.notes_lock = threading.RLock()
        """Held while the applier's notes move into ``outcomes``, so that they arrive in order."""

    @classmethod
    def of(cls, tree: Tree, time_us: int) -> Self:
        """A state of one table that belongs to no group, to find out what operations would do to it."""
        working, info = cls(), tree.info
        working.reset(Catalog.of(info.id + 1, [info]), {info.id: tree}, working.sessions, Leases(), time_us)
        return working

    def reset(self, catalog: Catalog, trees: dict[int, Tree], sessions: Sessions, leases: Leases, time_us: int) -> None:
        """Replace the whole state."""
        self.catalog, self.sessions, self.leases = catalog, sessions, leases
        self.applier.reset(sessions, time_us)
        self._copy_leases()
        with self.lock:
            self.trees = {}
            for tree in trees.values():
                self.add_tree(tree)
        self.touched.clear()
        self.set_staging(Staging())

    def set_staging(self, staging: Staging) -> None:
        self.staging = staging
        self.applier.set_staged_commits(staging.commits)
        self.applier.dated_from = max(self.applier.dated_from, staging.floor)

    # -- tables and leases -------------------------------------------------------------------------------------------

    def table(self, id_: int) -> TableInfo:
        """The table with this current or previous id. Raises UsageError unless its rows are in this group."""
        return check_whole(self.catalog.get(id_))

    def tree(self, id_: int) -> Tree:
        """The rows of that table."""
        return self.trees[self.table(id_).id]

    def checked(self, id_: int) -> PlainTable | None:
        """The native description of a table, by its current id, if its rows are in this group. Any thread."""
        tree = self.trees.get(id_)
        return None if tree is None or tree.info.partitioning is not None else tree.checked

    def add_tree(self, tree: Tree) -> None:
        """Add a table's rows. Under ``lock``."""
        self.trees[tree.info.id] = tree
        self.touched.add(tree.info.id)
        if tree.info.partitioning is None:
            self.applier.add_table(tree.info.id, tree.writer)

    def remove_tree(self, id_: int) -> Tree:
        """Remove a table's rows, and return them. Under ``lock``."""
        tree = self.trees.pop(id_)
        self.touched.add(id_)
        self.applier.remove_table(tree.writer)
        return tree

    def revise(self, info: TableInfo) -> None:
        """Replace a table's definition by one with the same columns, such as one with another key range."""
        self.catalog = self.catalog.revised(info)
        with self.lock:
            self.trees[info.id].reshaped(info)
        self.touched.add(info.id)

    def is_locked(self, table: TableInfo, key: bytes | None = None) -> bool:
        """Whether a prepared transaction has locked this encoded key of `table`, or any."""
        return self.applier.two_phase.locks(table.origin, key)

    def copy_lease(self, name: str) -> None:
        """Let the applier know that a lease may have changed."""
        if self.applier.set_lease(name, self.leases.get(name)) > len(self.leases):
            self._copy_leases()  # Expired ones were removed.

    def _copy_leases(self) -> None:
        self.applier.clear_leases()
        for lease in self.leases:
            self.applier.set_lease(lease.name, lease)

    # -- called by the applier ---------------------------------------------------------------------------------------

    def register_previous(self, id_: int) -> bool:
        """Describe the previous schema version with this id to the applier. Returns False if there is none."""
        info = self.catalog.by_former_id.get(id_)
        if info is None or info.partitioning is not None:
            return False
        tree = self.trees[info.id]
        tree.accept(info.as_of(id_))
        self.applier.add_table(id_, tree.writer)
        return True

    def drop_files(self, names: Mapping[int, Collection[str]]) -> bool:
        """Remove these files from the tables with these ids. Returns False, and removes none, if one was compacted meanwhile."""
        with self.lock:
            if not all(self.trees[id_].has_files(each) for id_, each in names.items()):
                return False
            for id_, each in names.items():
                self.trees[id_].drop_files(each)
        self.touched.update(names)
        return True

    def begin_staging(self, transaction: int, index: int, origins: Collection[int]) -> None:
        """A staged transaction has locked these tables."""
        with self.lock:
            self.staging = self.staging.begun(transaction, index, {each: self.tree(each).data() for each in origins})

    def end_staging(self, transaction: int, index: int, committed: bool) -> None:
        """It has released them."""
        with self.lock:
            for origin in () if committed else self.staging.pending[transaction].origins:
                self.add_tree(self.remove_tree(self.table(origin).id).rolled_back(self.staging.before[origin]))
                self.files_changed = True
            self.set_staging(self.staging.ended(transaction, index if committed else None))

    def explain(self, refusal: Refusal, part: Iterable[Any], position: int | None) -> MarbleError:
        """The error for a refused entry. See `marble.lsm.refusals.explain`."""
        return explain(refusal, Part(*part), position, self.table, self._held_lease)

    def _held_lease(self, name: str) -> HeldLease | None:
        return self.leases.current(name, self.applier.time_us)

    def collect_notes(self) -> None:
        """Move what the applier has noted for change feeds into ``outcomes``. Any thread."""
        with self.notes_lock:
            notes = self.applier.take_notes()
            if notes is None:
                return
            idle, late, sums, lost_before, before = notes
            for index in idle:
                self.outcomes.note_idle(index)
            for index, time_us in late:
                self.outcomes.note_late(index, time_us)
            if sums:
                self.outcomes.note_sums(sums)
            if lost_before:
                self.outcomes.replaced.note_lost(lost_before)
            if before:
                self.outcomes.replaced.note(before)
