"""One table's rows: a memtable, frozen ones on their way to files, and the files.

Rule 1: `Tree.write`, `Tree.delete` and `Tree.freeze` on the applying thread only. What lies below the memtable is one
immutable value, `ImmutableLayers`, replaced as a whole under the machine's lock.
Rule 2: where a row is stored changes nothing that a reader can see: a flush puts a file in the place of frozen memtables,
a compaction files in the place of files.
Rule 3: a tombstone is kept for as long as something below may have its key.
Rule 4: a range that is deleted takes the files that lie in it whole along, without tombstones. Until the entry that did it is
published they stay in `ImmutableLayers`, for readers, and only the applying thread passes them over; nothing is made from them any more.
Rule 5: nor does the memtable get any if all of it lies in the range: it is begun anew. States that were published, and scans of them,
keep the old one. What its tombstones hid is read without it, and gets tombstones of its own.

Rule 6: all of it is shown in the columns of `Tree.info`, whatever it was written in. A table that is altered gets another tree.

A table without files (`TableFiles` is None) is its memtable, and nothing lies below.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from marble._core.lsm import ChangedTable, Memtable, Reader, Snapshot, SSTable, TableOutcome
from marble._core.plain import checked_table, is_as_given
from marble._core.rows import PlainTable
from marble.errors import CorruptionError
from marble.lsm.compaction import Plan
from marble.lsm.files import TableFile, Versions
from marble.lsm.indexes import IndexShape, MemoryIndex, entries_for, keys_in, shapes_of
from marble.lsm.keyrange import KeyRange
from marble.lsm.levels import Levels
from marble.lsm.view import TableView, find_living
from marble.model.alteration import mapping
from marble.model.requests import EntryRanges
from marble.model.schema import TableInfo, expired_rows
from marble.model.table_options import expired_until

_log = logging.getLogger("marble.lsm")

_MISSING: Final = object()

RANGE_ROWS: Final = 65536
"""Rows that a range delete takes at a time."""


@dataclass(frozen=True, slots=True)
class Frozen:
    """A memtable that takes no more writes, about how much memory it holds, and by their ids the entries of its indexes."""

    snapshot: Snapshot
    nbytes: int
    entries: dict[str, Snapshot] = field(default_factory=dict, compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class ImmutableLayers:
    """What lies below the memtable, newest first."""

    frozen: tuple[Frozen, ...] = ()
    levels: Levels = field(default_factory=Levels)
    _files: list[Reader] = field(default_factory=list, compare=False, repr=False)
    """What reads ``levels`` alone, once somebody has asked: it is not made anew for every write."""
    _indexes: dict[str, Reader] = field(default_factory=dict, compare=False, repr=False)
    """The same of indexes whose entries are all there."""

    def behind(self, active: Snapshot) -> Reader:
        """All of this behind a memtable, merged."""
        memtables = [active, *(frozen.snapshot for frozen in self.frozen)]
        if not self.levels:
            return Reader(memtables, [])
        if not self._files:
            # Two threads may make two, which are alike.
            self._files.append(files_reader(self.levels))
        return self._files[0].with_memtables(memtables)

    def forget_index(self, id_: str, damage: CorruptionError) -> None:
        """Have the entries made anew that are in the file which `damage` names."""
        for file in self.levels:
            if file.name in str(damage.path):
                file.indexes.pop(id_, None)
        self._indexes.pop(id_, None)

    def index(self, id_: str, active: Snapshot) -> Reader | None:
        """All entries of an index, of which those of the memtable are `active`; None while some are missing."""
        memtables = [active, *(found for frozen in self.frozen if (found := frozen.entries.get(id_)) is not None)]
        if len(memtables) <= len(self.frozen):
            return None
        if id_ not in self._indexes and self.levels:
            opened = [file.indexes.get(id_, _MISSING) for file in self.levels]
            if _MISSING in opened:
                return None
            files = [[entries] for entries in opened if isinstance(entries, SSTable)]
            self._indexes[id_] = Reader([active], files)
        return self._indexes[id_].with_memtables(memtables) if self.levels else Reader(memtables, [])

    def __bool__(self) -> bool:
        """Whether there is anything."""
        return bool(self.frozen) or bool(self.levels)

    def flushed(self, frozen: tuple[Frozen, ...], files: Sequence[TableFile]) -> ImmutableLayers | None:
        """With `files` in the place of `frozen`; None if those are not its oldest ones, and nothing may change."""
        kept = len(self.frozen) - len(frozen)
        if kept < 0 or not frozen or any(a is not b for a, b in zip(self.frozen[kept:], frozen, strict=True)):
            return None
        return ImmutableLayers(self.frozen[:kept], self.levels.flushed(files))

    def reopened(self, level: int, file: TableFile) -> ImmutableLayers | None:
        """With `file` in the place of the one in `level` that has its name; None if there is none any more."""
        if not any(each.name == file.name for each in self.levels[level]):
            return None
        # Made anew, so that nobody goes on with the reader of the old file.
        return ImmutableLayers(self.frozen, self.levels.replaced({file.name}, level, [file]))

    def compacted(self, plan: Plan, files: Sequence[TableFile]) -> ImmutableLayers | None:
        """With `files` in the place of those of `plan`; None if these are not all here."""
        if not plan.names <= {file.name for file in self.levels}:
            return None
        return ImmutableLayers(self.frozen, self.levels.replaced(plan.names, plan.level or 0, files))

    def without(self, names: Collection[str]) -> ImmutableLayers:
        """Without the files of these names, and with what was in them."""
        return ImmutableLayers(self.frozen, self.levels.without(names))


class TableData:
    """What a table with files held at one moment.

    Attributes
    ----------
    active
        The memtable's content.
    below
        What lay below it.
    shapes, entries
        The table's indexes, and by their ids the entries of the memtable.
    """

    __slots__ = ("__weakref__", "_nbytes", "_reader", "active", "below", "entries", "shapes")

    def __init__(
        self, active: Snapshot, below: ImmutableLayers, shapes: Sequence[IndexShape], entries: Mapping[str, Snapshot]
    ) -> None:
        self.active = active
        self.below = below
        self.shapes = shapes
        self.entries = entries
        self._reader: Reader | None = None
        self._nbytes: int | None = None

    @property
    def nbytes(self) -> int:
        """About how much it takes, in memory and in files. Each status asks that of all tables."""
        if self._nbytes is None:
            below = self.below
            self._nbytes = self.active.bytes_about + sum(each.nbytes for each in below.frozen) + below.levels.nbytes
        return self._nbytes

    @property
    def reader(self) -> Reader:
        """All of it merged. Made when first asked for; two threads may make two, which are alike."""
        if self._reader is None:
            self._reader = self.below.behind(self.active)
        return self._reader

    @property
    def rows_about(self) -> int:
        """About how many rows there are."""
        memory = sum(frozen.snapshot.entry_count for frozen in self.below.frozen)
        return self.active.entry_count + memory + sum(file.rows for file in self.below.levels)

    def keys_for(
        self,
        info: TableInfo,
        filter: pc.Expression | None,  # noqa: A002
        known: EntryRanges | None = None,
        limit: int | None = None,
    ) -> Snapshot | None:
        """Keys, in order, among which are those of all rows that pass `filter`, or that somebody knows to be `known` in an index.

        None: no index helps, or so many rows may pass that a scan is quicker, which ends with the first `limit` of them.
        """
        asked = [] if known is None else [known]
        if filter is not None:
            asked += entries_for(filter, info, self.shapes)
        shapes = {shape.id: shape for shape in self.shapes}
        for each in asked:
            found = self.entries.get(each.index)
            entries = None if found is None else self.below.index(each.index, found)
            if entries is None:
                continue
            try:
                return keys_in(entries, shapes[each.index], each, info, self.rows_about, limit)
            except CorruptionError as error:
                _log.warning("table %r does without an index until its file is made anew: %s", info.name, error)
                self.below.forget_index(each.index, error)
        return None


def files_reader(levels: Levels) -> Reader:
    """All files merged, of which there is at least one; each of level 0 is a run of its own."""
    runs = [[file.opened] for file in levels[0]]
    runs += [[file.opened for file in files] for files in levels.levels[1:] if files]
    return Reader([], runs)


def memtable_versions(memtables: Sequence[Snapshot], drop_tombstones: bool) -> Iterator[Versions]:
    """What these memtables, newest first, hold together, by key."""
    return Reader(list(memtables), []).scan_versions(drop_tombstones=drop_tombstones)


class Tree:
    """The rows of one table, as the applying thread has them.

    Parameters
    ----------
    info
        The table.
    stored
        Whether it has files.
    levels
        Those that it has.

    Attributes
    ----------
    checked, plain
        What kernels must know to change it, and to take several small writes at once; None if they can't.
    below
        What lies below the memtable; assigned under the machine's lock, by `edit`, `freeze` and `settle`.
    memory_bytes
        About how much the memtable holds.
    """

    def __init__(self, info: TableInfo, stored: bool, levels: Levels | None = None) -> None:
        self._take(info)
        self.below = ImmutableLayers(levels=levels or Levels())
        self.memory_bytes = 0
        self._stored = stored
        self._memtable = self._new_memtable()
        self.shapes = shapes_of(info)
        self._indexes = {shape.id: MemoryIndex(shape) for shape in self.shapes}
        self._lock = threading.Lock()
        """Held while ``below`` or ``_emptied`` is assigned."""
        self._emptied: frozenset[str] = frozenset()
        """Files whose rows an entry has deleted that is not published yet: see rule 4."""
        self._rest: tuple[ImmutableLayers, ImmutableLayers] | None = None
        """``below`` as it was, and what of it is not emptied."""
        self._changed: tuple[Memtable, ImmutableLayers, PlainTable, ChangedTable] | None = None
        """What `changed` gave last, and what it was made of."""

    def _take(self, info: TableInfo) -> None:
        """Be the table `info`."""
        self.info = info
        self.checked = checked_table(info) if info.promised is None else None
        self.plain = self.checked if is_as_given(info) and not info.held else None

    def _new_memtable(self) -> Memtable:
        info = self.info
        return (
            Memtable(info.schema, info.key, keep_tombstones=True) if self._stored else Memtable(info.schema, info.key)
        )

    def data(self) -> Snapshot | TableData:
        """The rows as of now."""
        snapshot = self._memtable.snapshot()
        if not self._stored and not self._indexes:
            return snapshot
        return TableData(snapshot, self._below_now(), self.shapes, self._entries())

    def _entries(self) -> dict[str, Snapshot]:
        return {id_: index.snapshot() for id_, index in self._indexes.items()}

    def _below_now(self) -> ImmutableLayers:
        """``below`` without the files that are emptied."""
        below = self.below
        if not self._emptied:
            return below
        if self._rest is None or self._rest[0] is not below:
            self._rest = below, below.without(self._emptied)
        return self._rest[1]

    def view(self, index: int, time_us: int | None) -> TableView:
        """The rows as of now, called the state after entry `index`, that live at `time_us`; None: all."""
        data = self.data()
        until = None if time_us is None else expired_until(self.info.schema, self.info.options, time_us)
        return TableView(index, self.info, data.reader if isinstance(data, TableData) else data, until)

    def changed(self) -> ChangedTable | None:
        """This for kernels that change it, until something else does; None if there is more to changes than they know."""
        plain, memtable, below = self.checked, self._memtable, self._below_now()
        if plain is None:
            return None
        held = [part.keys[self.info.origin] for part in self.info.held]
        if any(keys.ranges for keys in held):
            return None
        known = self._changed
        if known is None or known[0] is not memtable or known[1] is not below or known[2] is not plain:
            files = files_reader(below.levels) if below.levels else None
            keys = [key for each in held for key in each.single]
            before = self.info.lookup_schema if self.info.options.keep_before else None
            until = max((file.last_index for file in below.levels), default=0)
            frozen = [each.snapshot for each in below.frozen]
            table = ChangedTable(plain, memtable, frozen, files, until, keys, before)
            known = self._changed = memtable, below, plain, table
        return known[3]

    def took(self, done: TableOutcome) -> int:
        """Kernels have changed it. Returns by how much ``memory_bytes`` has grown."""
        before = self.memory_bytes
        self.memory_bytes += done.nbytes if self._stored else 0
        if self._indexes and (written := done.written):
            self._add_entries(written[1], done.last)
        return self.memory_bytes - before

    def write(self, rows: pa.RecordBatch, index: int, indexes: pa.Buffer | None = None) -> int:
        """Insert or replace `rows`, of entry `index`, or of those that `indexes` names one by one. Returns how many they are."""
        if self._stored:
            self.memory_bytes += rows.get_total_buffer_size()
        written = self._memtable.upsert(rows, index, indexes)
        self._add_entries(rows, index)
        return written

    def _add_entries(self, rows: pa.RecordBatch, index: int) -> None:
        """Let the indexes know of `rows`, which the memtable has."""
        for id_, found in self._indexes.items():
            took = found.add(rows, index)
            self.memory_bytes += took if self._stored else 0
            if found.is_stale:
                self._indexes[id_] = MemoryIndex.of(found.shape, self._memtable.snapshot())

    def delete(self, keys: pa.RecordBatch, index: int, time_us: int) -> int:
        """Delete by `keys`. Returns how many rows were there, at `time_us`, and are no longer."""
        if not self._stored and self.info.options.ttl_column is None:
            return self._memtable.delete(keys, index)
        found = self._found(keys, expired_until(self.info.schema, self.info.options, time_us))
        gone = found.true_count
        if gone > 1:
            # A key that stands twice counts once.
            distinct = Memtable(self.info.key_schema, self.info.key)
            distinct.upsert(keys.filter(found), index)
            gone = distinct.snapshot().row_count
        self.memory_bytes += keys.get_total_buffer_size()
        self._memtable.delete(keys, index)
        return int(gone)

    def touch(self, keys: pa.RecordBatch) -> None:
        """Read what `delete` would, and change nothing: raises CorruptionError for a damaged file before anything was done."""
        if self.below.levels:
            self._found(keys, None)

    def _found(self, keys: pa.RecordBatch, until: int | None) -> pa.BooleanArray:
        data = self.data()
        return find_living(data.reader if isinstance(data, TableData) else data, self.info, keys, until)

    def delete_range(self, keys: KeyRange, index: int, time_us: int) -> int:
        """Delete all rows whose keys lie in `keys`. Returns how many were there, at `time_us`, and are no longer.

        Raises CorruptionError before anything was done: a file that would have to be read is damaged.
        """
        while True:
            below = self._below_now()
            inside = [file for file in below.levels if file.first_key in keys and file.last_key in keys]
            gone, parts = self._count(below, inside, keys, time_us)
            memtable = self._new_memtable() if self._holds_only(keys) else self._memtable
            if inside or memtable is not self._memtable:
                kept = below.without({file.name for file in inside}) if inside else below
                active = memtable.snapshot()
                parts = list(self._keys_in(kept, keys, active)) if self._meets(kept, keys, active) else []
            if not inside or self._empty(inside):
                break
        if memtable is not self._memtable:
            self._memtable, self.memory_bytes = memtable, 0
        for part in parts:
            self.bury(part, index)
        return gone

    def _holds_only(self, keys: KeyRange) -> bool:
        """Whether all that the memtable has lies in `keys`, tombstones too."""
        memory = Reader([self._memtable.snapshot()], [])
        outside = [KeyRange(b"", keys.lower), *([] if keys.upper is None else [KeyRange(keys.upper)])]
        return all(next(memory.scan_versions(1, each.lower, each.upper), None) is None for each in outside)

    def _count(
        self, below: ImmutableLayers, inside: Sequence[TableFile], keys: KeyRange, time_us: int
    ) -> tuple[int, list[pa.RecordBatch]]:
        """How many rows with `keys` live at `time_us`; and the keys of those that had to be read to tell.

        A file of `inside` whose keys nothing else has tells it of itself.
        """
        until, active = expired_until(self.info.schema, self.info.options, time_us), self._memtable.snapshot()
        alone = {file.name: living for file in inside if (living := self._told(below, file, until)) is not None}
        gone, parts = sum(alone.values()), []
        left = below.without(alone)
        if self._meets(left, keys, active):
            timed = [] if until is None else [self.info.options.ttl_column or ""]
            columns = [*dict.fromkeys([*self.info.key, *timed])]
            for batch in self._keys_in(left, keys, active, columns):
                expired = 0 if until is None else expired_rows(batch, self.info, until).true_count
                gone += batch.num_rows - expired
                parts.append(batch.select(list(self.info.key)))
        return gone, parts

    def _told(self, below: ImmutableLayers, file: TableFile, until: int | None) -> int | None:
        """How many rows of `file` live, if it alone has keys where it lies, and all of them live or none; else None."""
        levels, ends = below.levels, (file.first_key, file.last_key)
        met = sum(len(levels.overlapping(level, *ends)) for level in range(len(levels.levels)))
        if met > 1 or self._in_memory(
            below, KeyRange(file.first_key, file.last_key + b"\0"), self._memtable.snapshot()
        ):
            return None
        if until is None:
            return file.rows - file.tombstones
        if file.ttl_min is None or file.ttl_max is None or file.ttl_min <= until < file.ttl_max:
            return None
        return 0 if file.ttl_max <= until else file.rows - file.tombstones

    def _meets(self, below: ImmutableLayers, keys: KeyRange, active: Snapshot) -> bool:
        """Whether `active`, a memtable, or `below` has anything in `keys`, be it a tombstone. Of files only the ends are looked at."""
        if any(
            file.first_key < (keys.upper or file.last_key + b"\0") and file.last_key >= keys.lower
            for file in below.levels
        ):
            return True
        return self._in_memory(below, keys, active)

    def _in_memory(self, below: ImmutableLayers, keys: KeyRange, active: Snapshot) -> bool:
        """Whether a memtable has anything in `keys`, be it a tombstone."""
        memory = [active, *(frozen.snapshot for frozen in below.frozen)]
        return next(Reader(memory, []).scan_versions(1, keys.lower, keys.upper), None) is not None

    def _keys_in(
        self, below: ImmutableLayers, keys: KeyRange, active: Snapshot, columns: Sequence[str] | None = None
    ) -> Iterator[pa.RecordBatch]:
        return below.behind(active).scan(RANGE_ROWS, list(columns or self.info.key), keys.lower, keys.upper)

    def _empty(self, files: Sequence[TableFile]) -> bool:
        """Pass `files` over from now on; False if one of them is not here any more, and nothing changed."""
        names = {file.name for file in files}
        with self._lock:
            if not names <= {file.name for file in self.below.levels}:
                return False
            self._emptied |= names
            self._rest = None
        return True

    def edit(self, change: Callable[[ImmutableLayers], ImmutableLayers | None]) -> ImmutableLayers | None:
        """Replace ``below``, and return it. None if there is nothing to be replaced any more, or from files that are emptied."""
        with self._lock:
            below = change(self.below)
            if below is None or not self._emptied <= {file.name for file in below.levels}:
                return None
            self.below = below
        return below

    def settle(self) -> bool:
        """Let go of files that are emptied. False if there are none. Under the machine's lock, with what readers see."""
        with self._lock:
            if not self._emptied:
                return False
            self.below = self._below_now()
            self._emptied, self._rest = frozenset(), None
        return True

    def bury(self, keys: pa.RecordBatch, index: int) -> None:
        """Delete by `keys`, of which none is in the memtable, without looking whether there are such rows."""
        self.memory_bytes += keys.get_total_buffer_size()
        self._memtable.delete(keys, index)

    def altered(self, info: TableInfo) -> Tree:
        """The same rows in the columns of `info`, the next definition. This tree gets no more of them. Under the machine's lock.

        Rows in memory are copied only where a column is new or wider; of files nothing is read.
        """
        places, defaults = mapping(self.info, info)
        below, tree = self._below_now(), Tree(info, self._stored)

        def shown(snapshot: Snapshot) -> Snapshot:
            return snapshot.mapped(info.schema, places, defaults)

        active = shown(self._memtable.snapshot())
        tree._memtable = Memtable.resumed(active, keep_tombstones=self._stored)
        tree.memory_bytes = self.memory_bytes and max(self.memory_bytes, active.bytes_about)
        frozen = [(shown(each.snapshot), each.nbytes) for each in below.frozen]
        tree.below = ImmutableLayers(
            tuple(
                Frozen(snapshot, max(nbytes, snapshot.bytes_about), dict(each.entries))
                for (snapshot, nbytes), each in zip(frozen, below.frozen, strict=True)
            ),
            below.levels.shown(info),
        )
        tree._indexes = dict(self._indexes)
        tree._index()
        return tree

    def reshaped(self, info: TableInfo) -> None:
        """The group answers for other keys from now on, as `info` says, which is else the same. Under the machine's lock."""
        self._take(info)
        if info.indexes or self._indexes:
            self._index()

    def _index(self) -> None:
        """Have entries of what is in memory for the indexes that there are now, and no others."""
        self.shapes, known, self._indexes = shapes_of(self.info), self._indexes, {}
        for shape in self.shapes:
            found = known.get(shape.id) or MemoryIndex.of(shape, self._memtable.snapshot())
            found.shape = shape
            self._indexes[shape.id] = found
            for frozen in self.below.frozen:
                if shape.id not in frozen.entries:
                    frozen.entries[shape.id] = MemoryIndex.of(shape, frozen.snapshot).snapshot()

    def freeze(self) -> None:
        """Begin another memtable, if there is anything in this one. Under the machine's lock."""
        if self.memory_bytes:
            frozen = Frozen(self._memtable.snapshot(), self.memory_bytes, self._entries())
            with self._lock:
                self.below = replace(self.below, frozen=(frozen, *self.below.frozen))
            self._indexes = {shape.id: MemoryIndex(shape) for shape in self.shapes}
            self._memtable, self.memory_bytes = self._new_memtable(), 0
