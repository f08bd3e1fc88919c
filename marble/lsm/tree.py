"""One table's rows: a memtable, frozen ones on their way to files, and the files.

Rule 1: the memtable is changed and frozen by the applying thread only. What lies below it is one immutable value, `ImmutableLayers`,
replaced as a whole under the machine's lock.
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
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from marble._core.apply import TableWriter
from marble._core.lsm import Memtable, Reader, Snapshot, SSTable
from marble._core.plain import checked_table
from marble.errors import CorruptionError
from marble.lsm import replaced_store
from marble.lsm.compaction import Plan
from marble.lsm.files import TableFile, Versions
from marble.lsm.indexes import IndexShape, MemoryIndex, entries_for, keys_in, shapes_of
from marble.lsm.levels import Levels
from marble.lsm.view import TableView
from marble.model.alteration import default_of, mapping
from marble.model.requests import EntryRanges
from marble.model.schema import TableInfo
from marble.model.table_options import expired_until
from marble.model.whole_numbers import whole_max

_log = logging.getLogger("marble.lsm")

_MISSING: Final = object()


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
    watermark_us
        The table's watermark.
    """

    __slots__ = ("__weakref__", "_nbytes", "_reader", "active", "below", "entries", "shapes", "watermark_us")

    def __init__(
        self,
        active: Snapshot,
        below: ImmutableLayers,
        shapes: Sequence[IndexShape],
        entries: Mapping[str, Snapshot],
        watermark_us: int,
    ) -> None:
        self.watermark_us = watermark_us
        self.active = active
        self.below = below
        self.shapes = shapes
        self.entries = entries
        self._reader: Reader | None = None
        self._nbytes: int | None = None

    def with_memtables(self, snapshots: Sequence[Snapshot], watermark_us: int) -> TableData:
        """A later state with the same layers: that of the memtable, and then of the entries of each index."""
        entries = dict(zip(self.entries, snapshots[1:], strict=True)) if self.entries else self.entries
        return TableData(snapshots[0], self.below, self.shapes, entries, watermark_us)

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
                _log.warning("table %r does without an index until its file is rebuilt: %s", info.name, error)
                self.below.forget_index(each.index, error)
        return None


def expired_in(info: TableInfo, data: Snapshot | TableData, time_us: int) -> int | None:
    """As `expired_until`, by the table's own clock: its watermark in `data`, or else `time_us`."""
    if info.options.ttl_watermark:
        assert isinstance(data, TableData)
        time_us = data.watermark_us
    return expired_until(info.schema, info.options, time_us)


def files_reader(levels: Levels) -> Reader:
    """All files merged, of which there is at least one."""
    return Reader([], [[file.opened for file in run] for run in _runs(levels)])


def file_names(tables: Iterable[tuple[Levels, Sequence[IndexShape]]]) -> set[str]:
    """Of the files of these tables, and of their secondary indexes."""
    return {
        name
        for levels, shapes in tables
        for file in levels
        for name in (file.name, *(f"{file.name}.{shape.id}.index" for shape in shapes))
    }


def _runs(levels: Levels) -> list[Sequence[TableFile]]:
    """The sorted runs, newest first. Each file of level 0 is a run of its own."""
    return [*((file,) for file in levels[0]), *filter(None, levels.levels[1:])]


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
    writer
        Through which the applier changes it.
    checked
        Its native description.
    """

    def __init__(self, info: TableInfo, stored: bool, levels: Levels | None = None) -> None:
        self.writer = TableWriter()
        self._define(info)
        self._emptied: frozenset[str] = frozenset()
        """Files whose rows an entry has deleted that is not published yet: see rule 4."""
        self.below = ImmutableLayers(levels=levels or Levels())
        self._stored = stored
        self.shapes = shapes_of(info)
        self._use(self._new_memtable(), {shape.id: MemoryIndex(shape) for shape in self.shapes})

    @property
    def below(self) -> ImmutableLayers:
        """What lies below the memtable. Assigned under the machine's lock."""
        return self._below

    @below.setter
    def below(self, below: ImmutableLayers) -> None:
        rest = below.without(self._emptied) if self._emptied else below
        self.writer.set_layers([each.snapshot for each in rest.frozen], _runs(rest.levels))
        self._below, self._rest = below, rest

    @property
    def memory_bytes(self) -> int:
        """About how much the memtable holds."""
        return self.writer.memory_bytes

    def _define(self, info: TableInfo) -> None:
        self.info, self.checked = info, checked_table(info)
        schema, span = info.schema, info.span
        limits = [
            (schema.get_field_index(floats.name), most)
            for floats in (() if info.promised is None else info.promised.columns)
            if (most := whole_max(schema.field(floats.name), floats)) is not None
        ]
        before_limits = replaced_store.MEMORY_BYTES_MAX, replaced_store.RANGE_BYTES_MAX
        self.writer.define(
            self.checked,
            info.origin,
            pa.record_batch([default_of(info, field) for field in schema], schema=info.lookup_schema),
            readable=None if span is None else (span.lower, span.lower if span.closed else span.upper),
            integer_limits=limits,
            before_limits=before_limits if info.options.keep_before else None,
        )

    def accept(self, previous: TableInfo) -> None:
        """Let the applier convert entries that were proposed for this `previous` schema version."""
        self.writer.add_previous(checked_table(previous), *mapping(previous, self.info))

    def _use(self, memtable: Memtable, indexes: dict[str, MemoryIndex]) -> None:
        """Write to this memtable from now on. `indexes` has an item for each of ``shapes``, in their order."""
        self._memtable, self._indexes = memtable, indexes
        position = self.info.schema.get_field_index
        described = [(each.entries, [*map(position, each.shape.columns)]) for each in indexes.values()]
        self.writer.set_memtable(memtable, described, max((each.room for each in indexes.values()), default=0))

    def _new_memtable(self) -> Memtable:
        info = self.info
        return (
            Memtable(info.schema, info.key, keep_tombstones=True) if self._stored else Memtable(info.schema, info.key)
        )

    def data(self) -> Snapshot | TableData:
        """The rows as of now."""
        snapshot = self._memtable.snapshot()
        if not (self._stored or self._indexes or self.info.options.ttl_watermark):
            return snapshot
        return TableData(snapshot, self._rest, self.shapes, self._entries(), self.writer.watermark_us)

    def _entries(self) -> dict[str, Snapshot]:
        return {id_: index.snapshot() for id_, index in self._indexes.items()}

    def view(self, index: int, time_us: int | None) -> TableView:
        """The rows as of now, called the state after entry `index`, that live at `time_us`; None: all."""
        data = self.data()
        until = None if time_us is None else expired_in(self.info, data, time_us)
        return TableView(index, self.info, data.reader if isinstance(data, TableData) else data, until)

    def write(self, rows: pa.RecordBatch, index: int) -> int:
        """Load `rows` as they are, from a snapshot or another partition. Returns their number."""
        self.writer.memory_bytes += rows.get_total_buffer_size()
        for each in self._indexes.values():
            each.add(rows, index)
        return self._memtable.upsert(rows, index)

    def bury(self, keys: pa.RecordBatch, index: int) -> None:
        """Load tombstones for `keys`."""
        self.writer.memory_bytes += keys.get_total_buffer_size()
        self._memtable.delete(keys, index)

    def has_files(self, names: Collection[str]) -> bool:
        """Whether no compaction has replaced any of these files. Under the machine's lock."""
        return {file.name for file in self._below.levels}.issuperset(names)

    def drop_files(self, names: Collection[str]) -> None:
        """Hide these files from the applier now, and from readers after `settle`. Under the machine's lock."""
        self._emptied |= {*names}
        self.below = self._below

    def edit(self, change: Callable[[ImmutableLayers], ImmutableLayers | None]) -> ImmutableLayers | None:
        """Replace ``below``, and return it. Under the machine's lock.

        Returns None if there is nothing to be replaced any more, or if the new files were made from dropped ones.
        """
        below = change(self._below)
        if below is None or not self._emptied <= {file.name for file in below.levels}:
            return None
        self.below = below
        return below

    def settle(self) -> bool:
        """Let go of dropped files. False if there are none. Under the machine's lock, with what readers see."""
        if not self._emptied:
            return False
        self._below, self._emptied = self._rest, frozenset()
        return True

    def altered(self, info: TableInfo) -> Tree:
        """The same rows in the columns of `info`, the next definition. This tree gets no more of them. Under the machine's lock.

        Rows in memory are copied only where a column is new or wider; of files nothing is read.
        """
        places, defaults = mapping(self.info, info)
        below, tree = self._rest, Tree(info, self._stored)

        def shown(snapshot: Snapshot) -> Snapshot:
            return snapshot.mapped(info.schema, places, defaults)

        active = shown(self._memtable.snapshot())
        tree._memtable = Memtable.resumed(active, keep_tombstones=self._stored)
        tree.writer.memory_bytes = self.memory_bytes and max(self.memory_bytes, active.bytes_about)
        tree.writer.watermark_us = self.writer.watermark_us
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

    def rolled_back(self, data: Snapshot | TableData) -> Tree:
        """The table with the rows that it had in the earlier state `data`. This tree gets no more of them."""
        tree, active = Tree(self.info, self._stored), data.active if isinstance(data, TableData) else data
        tree._memtable, tree._indexes = Memtable.resumed(active, keep_tombstones=self._stored), {}
        tree.writer.memory_bytes = active.entry_count and active.bytes_about
        if isinstance(data, TableData):
            tree.below = ImmutableLayers(data.below.frozen, data.below.levels)
            tree.writer.watermark_us = data.watermark_us
        tree._index()
        return tree

    def reshaped(self, info: TableInfo) -> None:
        """The group answers for other keys from now on, as `info` says, which is else the same. Under the machine's lock."""
        self._define(info)
        if info.indexes or self._indexes:
            self._index()

    def _index(self) -> None:
        """Have entries of what is in memory for the indexes that there are now, and no others."""
        self.shapes, indexes = shapes_of(self.info), {}
        for shape in self.shapes:
            found = indexes[shape.id] = self._indexes.get(shape.id) or MemoryIndex.of(shape, self._memtable.snapshot())
            found.shape = shape
            for frozen in self.below.frozen:
                if shape.id not in frozen.entries:
                    frozen.entries[shape.id] = MemoryIndex.of(shape, frozen.snapshot).snapshot()
        self._use(self._memtable, indexes)

    def rebuild_indexes(self) -> None:
        """Drop the memtable's index entries for rows that have changed since."""
        rows = self._memtable.snapshot()
        self._use(self._memtable, {shape.id: MemoryIndex.of(shape, rows) for shape in self.shapes})

    def freeze(self) -> None:
        """Begin another memtable, if there is anything in this one. Under the machine's lock."""
        if self.memory_bytes:
            frozen = Frozen(self._memtable.snapshot(), self.memory_bytes, self._entries())
            self.below = replace(self.below, frozen=(frozen, *self.below.frozen))
            self._use(self._new_memtable(), {shape.id: MemoryIndex(shape) for shape in self.shapes})
            self.writer.memory_bytes = 0
