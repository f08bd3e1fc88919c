"""The state of a `marble.lsm.machine.TableMachine` on its way to a snapshot and back: the manifest of its tables.

A state is rows of `marble.model.machine.SNAPSHOT_SCHEMA`. Each payload is what `marble._core.raft.encode_payload` makes
of a batch; the sections come in this order:

==========  ===============  =====================================================================================
section     table            payload
==========  ===============  =====================================================================================
machine     0                one row of `MACHINE_SCHEMA`
level       0                one row of `LEVEL_SCHEMA`; only if an entry needed more than the first level
table       id of the table  its definition, one row of `marble.lsm.payload.CREATE_TABLE_SCHEMA`
altered     id of the table  rows of `marble.lsm.payload.DEFINITIONS_SCHEMA`; only if the table was altered
partitions  id of the table  one row of `marble.lsm.payload.PARTITIONED_SCHEMA`; only if it has partitions
together    id of the table  one row of `marble.lsm.payload.CREATE_TOGETHER_SCHEMA`; only if these are another table's
ranges      id of the table  one row of `marble.lsm.payload.RANGES_SCHEMA`; only if its partitions have ranges of keys
span        id of the table  one row of `marble.lsm.payload.SPAN_SCHEMA`; only if it is a partition's, which has such a range
loads       id of the table  rows of `marble.lsm.payload.LOADS_SCHEMA`; only if something is written into its partitions
preferred   id of the table  one row of `marble.lsm.payload.PREFERENCE_SCHEMA`; one piece for each node that wants to lead some
index       id of the table  one row of `marble.lsm.payload.INDEX_SCHEMA`; one piece for each index
promised    id of the table  as an ALTER_JOINTLY: which integers it does not take; only if there are any
files       id of the table  rows of `marble.model.machine.FILES_SCHEMA`: the files of the table last defined, level by
                             level, each in its order; any number of pieces. The id is the one that the table had when
                             they were written, and says in which columns they are
rows        id of the table  rows of that table that are in no file, in key order, as in a WRITE; any number of pieces
written     id of the table  rows of `WRITTEN_SCHEMA`, one for each of the rows just before; only with a level
deleted     id of the table  keys that files may have and the table has not, as in a DELETE; any number of pieces
watermark   id of the table  one row of `marble.lsm.payload.WATERMARK_SCHEMA`; only if its rows expire by one
before      id of the table  its definition again; only while a staged transaction has it. Then the sections from ``files``
                             to ``watermark`` follow again, as they were at its BEGIN
sessions    0                rows of `marble.model.sessions.SESSIONS_SCHEMA`; any number of pieces
leases      0                rows of `marble.model.leases.STATE_SCHEMA`, if there are any
joint       0                rows of `marble.lsm.joint_changes.STATE_SCHEMA`; any number of pieces
staging     0                rows of `marble.lsm.staging.STATE_SCHEMA`, if there are any
commands    0                a piece of what the user keeps of commands, one row of `COMMAND_SCHEMA`; any number
==========  ===============  =====================================================================================

Rule 1: what is read back passes every check that an entry's payload passes, and the rules between the sections:
whatever is wrong is `CorruptionError`, and nothing of the machine has changed by then.
Rule 2: making a state costs no copy of rows; the copies are made while it is written, piece by piece.
Rule 3: the first piece comes when all that belongs into files is in files, and durable.
"""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from marble._core.lsm import Snapshot
from marble._core.raft import decode_payload, encode_payload
from marble.errors import CorruptionError, InvariantError, ProtocolError, UsageError
from marble.lsm import payload
from marble.lsm.catalog import Catalog
from marble.lsm.files import TableFile, TableFiles, encode_files
from marble.lsm.joint_changes import JointRow, decode_state
from marble.lsm.levels import Levels
from marble.lsm.sessions import Sessions
from marble.lsm.staging import STATE_SCHEMA as STAGING_SCHEMA
from marble.lsm.staging import Staging, decode_staging
from marble.lsm.tree import TableData, Tree, memtable_versions
from marble.model.alteration import Alteration
from marble.model.features import LATEST_LEVEL
from marble.model.leases import STATE_SCHEMA, Leases
from marble.model.machine import FILES, FILES_SCHEMA, SNAPSHOT_SCHEMA, FileRef, Pace
from marble.model.schema import TableInfo, check_index
from marble.model.selection import filter_rows, take_rows
from marble.model.sessions import SESSIONS_SCHEMA
from marble.model.whole_numbers import FloatPromise
from marble.types import NO_NODE

MACHINE_SCHEMA: Final = pa.schema(
    [pa.field(name, pa.uint64(), nullable=False) for name in ("applied_index", "time_us", "next_table", "tables")]
)
"""``time_us``: the highest time of any entry applied. ``next_table``: the id of the next table. ``tables``: how many there are."""

LEVEL_SCHEMA: Final = pa.schema([pa.field(name, pa.uint64(), nullable=False) for name in ("level", "dated_from")])
"""The `marble.model.features.FeatureLevel` that entries have needed, and from which entry on."""

WRITTEN_SCHEMA: Final = pa.schema([pa.field("index", pa.uint64(), nullable=False)])
"""Which entry wrote a row."""

PIECE_BYTES: Final = 4 * 1024 * 1024
"""About how many bytes of rows make one piece: large beside what a piece costs, small beside any heap."""

GATHERED_FROM: Final = 100
GATHERED_BYTES: Final = 256 * 1024
"""The small pieces of so many tables are gathered: whoever writes or reads a batch pays for it as for a hundred rows."""

FILES_PER_PIECE: Final = 4096
"""Rows of `FILES_SCHEMA` in one piece: a table of 128 GiB."""

LEVELS_MAX: Final = 63
"""No table has more levels: each is many times as large as the one above it."""

_HEAD: Final = ("machine", "level")
_OF_TABLE: Final = (
    "table",
    "altered",
    "partitions",
    "together",
    "ranges",
    "loads",
    "preferred",
    "span",
    "index",
    "promised",
    FILES,
    "rows",
    "written",
    "deleted",
    "watermark",
    "before",
)
_FOLLOWS: Final = {
    "machine": ("",),
    "level": ("machine",),
    "table": (*_HEAD, *_OF_TABLE),
    "altered": ("table",),
    "partitions": ("table", "altered"),
    "together": ("partitions",),
    "ranges": ("partitions",),
    "loads": ("partitions", "together", "ranges"),
    "preferred": ("partitions", "together", "ranges", "loads", "preferred"),
    "span": ("table", "altered"),
    "index": ("table", "altered", "partitions", "together", "ranges", "loads", "preferred", "span", "index"),
    "promised": ("table", "altered", "span", "index"),
    FILES: ("table", "altered", "span", "index", "promised", "before", FILES),
    "rows": ("table", "altered", "span", "index", "promised", "before", FILES, "rows", "written"),
    "written": ("rows",),
    "deleted": _OF_TABLE,
    "watermark": _OF_TABLE,
    "before": _OF_TABLE[:-1],
    "sessions": (*_HEAD, *_OF_TABLE, "sessions"),
    "leases": (*_HEAD, *_OF_TABLE, "sessions"),
    "joint": (*_HEAD, *_OF_TABLE, "sessions", "leases", "joint"),
    "staging": (*_HEAD, *_OF_TABLE, "sessions", "leases", "joint"),
    "commands": (*_HEAD, *_OF_TABLE, "sessions", "leases", "joint", "staging", "commands"),
}
"""What each section may follow."""

Flush = Callable[[Mapping[int, TableData], Pace | None], Mapping[int, Levels]]
"""Writes the frozen memtables of tables to files, and returns all files of each of these tables."""


class EncodedTable(NamedTuple):
    """The pieces of a table as one batch, and what they were made of. It keeps neither memtables nor files.

    ``dated``: whether they say which entries wrote the rows.
    """

    info: TableInfo
    data: weakref.ref[TableData]
    dated: bool
    pieces: pa.RecordBatch


@dataclass(slots=True, weakref_slot=True, eq=False)
class TableState:
    """All that a machine held after entry ``applied_index``: a `marble.model.machine.MachineState`.

    - ``tables`` has an item for each table of ``catalog``, by id.
    - ``sessions`` can be read once, and so can the whole.
    - ``encoded`` keeps what `batches` has made of tables, by id, for the next state: of thousands, few change in between.
    - ``levels`` has what `flush` has returned.
    """

    applied_index: int
    time_us: int
    level: tuple[int, int]
    catalog: Catalog
    tables: Mapping[int, Snapshot | TableData]
    sessions: Iterator[pa.RecordBatch]
    leases: pa.RecordBatch | None
    joint: Sequence[pa.RecordBatch]
    commands: bytes
    flush: Flush
    encoded: dict[int, EncodedTable] = field(default_factory=dict)
    levels: Mapping[int, Levels] = field(default_factory=dict)
    staging: Staging = field(default_factory=Staging)
    unsealed: Collection[int] = ()

    def batches(self, pace: Pace | None = None) -> Iterator[pa.RecordBatch]:
        """The whole state, a piece at a time, made while it is asked for. Once, on any thread.

        Raises
        ------
        OSError
            The disk failed or is full.
        CorruptionError
            A file is damaged.
        """
        stored = {id_: data for id_, data in self.tables.items() if isinstance(data, TableData)}
        self.levels = {id_: data.below.levels for id_, data in stored.items()}
        frozen = {id_: data for id_, data in stored.items() if data.below.frozen}
        self.levels = {**self.levels, **self.flush(frozen, pace)}
        tables = self.catalog.by_id
        numbers = (self.applied_index, self.time_us, self.catalog.next_id, len(tables))
        columns = [pa.array([number], pa.uint64()) for number in numbers]
        yield _piece("machine", 0, encode_payload(pa.RecordBatch.from_arrays(columns, schema=MACHINE_SCHEMA)))
        if self.level[0]:
            columns = [pa.array([number], pa.uint64()) for number in self.level]
            yield _piece("level", 0, encode_payload(pa.RecordBatch.from_arrays(columns, schema=LEVEL_SCHEMA)))
        few = len(tables) < GATHERED_FROM
        encode = self._table if few else self._table_once
        pieces = (
            piece
            for id_ in sorted(tables)
            for piece in itertools.chain(encode(tables[id_], self.tables[id_]), self._before(tables[id_]))
        )
        yield from pieces if few else _gathered(pieces)
        for batch in self.sessions:
            yield _piece("sessions", 0, encode_payload(batch))
        if self.leases is not None:
            yield _piece("leases", 0, encode_payload(self.leases))
        for batch in self.joint:
            yield _piece("joint", 0, encode_payload(batch))
        if (staging := self.staging.encode(self.unsealed)) is not None:
            yield _piece("staging", 0, encode_payload(staging))
        for start in range(0, len(self.commands), PIECE_BYTES):
            yield _piece("commands", 0, payload.encode_command(self.commands[start : start + PIECE_BYTES]))

    def files(self) -> list[FileRef]:
        """The files that belong to it: all, once `batches` has given out its first piece."""
        before = (data.below.levels for data in self.staging.before.values() if isinstance(data, TableData))
        levels = [*(self.levels[id_] for id_ in sorted(self.levels)), *before]
        return [*{file.name: file.ref for each in levels for file in each}.values()]

    def names(self) -> set[str]:
        """Names of the files that must stay while somebody holds this."""
        found = {ref.name for ref in self.files()}
        for data in self.tables.values():
            if isinstance(data, TableData):
                found.update(file.name for file in data.below.levels)
        return found

    def _table_once(self, info: TableInfo, data: Snapshot | TableData) -> Iterable[pa.RecordBatch]:
        """As `_table`, but what is small and has not changed since the last state is not encoded again."""
        known, dated = self.encoded.pop(info.id, None), bool(self.level[0])
        if not isinstance(data, TableData) or data.below.frozen:
            return self._table(info, data)
        if known is None or known.info is not info or known.data() is not data or known.dated != dated:
            pieces = [*_gathered(self._table(info, data))]
            if len(pieces) > 1:
                return pieces
            known = EncodedTable(info, weakref.ref(data), dated, pieces[0])
        self.encoded[info.id] = known
        return [known.pieces]

    def _table(self, info: TableInfo, data: Snapshot | TableData) -> Iterator[pa.RecordBatch]:
        definition = payload.encode_create_table(info.name, info.schema, info.key, info.options)
        yield _piece("table", info.id, definition)
        if info.lineage is not None:
            yield _piece("altered", info.id, payload.encode_definitions(info))
        if info.partitioning is not None:
            yield _piece("partitions", info.id, payload.encode_partitioned(definition, info.partitioning))
            if info.home != info.origin:
                beside = payload.encode_create_together(definition, info.partitioning.by, info.home)
                yield _piece("together", info.id, beside)
            if info.partitioning.ranges is not None:
                yield _piece("ranges", info.id, payload.encode_ranges(info.partitioning.ranges))
            loads = {(info.origin, number): load for number, load in enumerate(info.partitioning.loads) if load}
            if loads:
                yield _piece("loads", info.id, payload.encode_loads(loads))
            preferred = info.partitioning.preferred
            for node in sorted({*preferred} - {NO_NODE}):
                numbers = [number for number, wanted in enumerate(preferred) if wanted == node]
                yield _piece("preferred", info.id, payload.encode_preference(info.origin, node, numbers))
        if info.span is not None:
            yield _piece("span", info.id, payload.encode_span(info.span))
        for index in info.indexes:
            yield _piece("index", info.id, payload.encode_index(index))
        if info.promised is not None:
            promised = Alteration(widen=info.promised.columns)
            yield _piece("promised", info.id, payload.encode_alter_partitioned(promised, info.promised.number))
        if not isinstance(data, TableData):
            yield from self._contents(info, Levels(), [data])
        else:  # If some memtables were frozen, all that was in memory has gone into a file just now.
            yield from self._contents(info, self.levels[info.id], [] if data.below.frozen else [data.active])
            yield from _watermark(info, data)

    def _before(self, info: TableInfo) -> Iterator[pa.RecordBatch]:
        data = self.staging.before.get(info.origin)
        if data is None:
            return
        yield _piece("before", info.id, payload.encode_create_table(info.name, info.schema, info.key, info.options))
        if not isinstance(data, TableData):
            yield from self._contents(info, Levels(), [data])
        else:
            memtables = [data.active, *(each.snapshot for each in data.below.frozen)]
            yield from self._contents(info, data.below.levels, memtables)
            yield from _watermark(info, data)

    def _contents(self, info: TableInfo, levels: Levels, memtables: Sequence[Snapshot]) -> Iterator[pa.RecordBatch]:
        if levels:
            yield from _files(levels)
        deleted = []
        for batch, indexes, gone in memtable_versions(memtables, drop_tombstones=not levels) if memtables else ():
            living = pc.invert(gone)
            yield from self._rows(info, filter_rows(batch, living), indexes.filter(living))
            keys = batch.select(list(info.key)).filter(gone)
            if keys.num_rows:
                deleted.append(pa.RecordBatch.from_arrays(keys.columns, schema=info.key_schema))
        for keys in deleted:
            yield _piece("deleted", info.id, encode_payload(keys))

    def _rows(self, info: TableInfo, batch: pa.RecordBatch, indexes: pa.UInt64Array) -> Iterator[pa.RecordBatch]:
        """Rows that are in no file, and which entries wrote them."""
        start = 0
        for part in _cut(pa.RecordBatch.from_arrays(batch.columns, schema=info.schema)):
            yield _piece("rows", info.id, encode_payload(part))
            if self.level[0]:
                written = pa.RecordBatch.from_arrays([indexes.slice(start, part.num_rows)], schema=WRITTEN_SCHEMA)
                yield _piece("written", info.id, encode_payload(written))
            start += part.num_rows


def _watermark(info: TableInfo, data: TableData) -> Iterator[pa.RecordBatch]:
    if info.options.ttl_watermark:
        row = pa.record_batch([[data.watermark_us]], payload.WATERMARK_SCHEMA)
        yield _piece("watermark", info.id, encode_payload(row))


def _files(levels: Levels) -> Iterator[pa.RecordBatch]:
    """Which files a table has, under the ids that it had when they were written."""
    files, start = encode_files(levels.levels), 0
    for definition, written in itertools.groupby(file.definition for file in levels):
        end = start + sum(1 for _ in written)
        for first in range(start, end, FILES_PER_PIECE):
            yield _piece(FILES, definition, encode_payload(files.slice(first, min(FILES_PER_PIECE, end - first))))
        start = end


def _piece(section: str, table: int, data: pa.Buffer) -> pa.RecordBatch:
    offsets = pa.array([0, data.size], pa.int32()).buffers()[1]
    columns = [
        pa.array([section], pa.string()),
        pa.array([table], pa.uint32()),
        pa.Array.from_buffers(pa.binary(), 1, [None, offsets, data]),
    ]
    return pa.RecordBatch.from_arrays(columns, schema=SNAPSHOT_SCHEMA)


def _gathered(pieces: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """The same rows in batches of about `GATHERED_BYTES`, or more."""
    held: list[pa.RecordBatch] = []
    nbytes = 0
    for piece in pieces:
        held.append(piece)
        nbytes += piece.get_total_buffer_size()
        if nbytes >= GATHERED_BYTES:
            yield pa.concat_batches(held) if len(held) > 1 else piece
            held, nbytes = [], 0
    if held:
        yield pa.concat_batches(held)


def _cut(batch: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
    """`batch` in parts of about `PIECE_BYTES`, however its bytes are spread over its rows."""
    if batch.nbytes <= PIECE_BYTES or batch.num_rows <= 1:
        if batch.num_rows:
            yield batch
        return
    half = batch.num_rows // 2
    yield from _cut(batch.slice(0, half))
    yield from _cut(batch.slice(half))


@dataclass(slots=True)
class Restored:
    """What a machine is made of, built from the pieces of a state."""

    applied_index: int
    time_us: int
    level: tuple[int, int]
    catalog: Catalog
    trees: dict[int, Tree]
    sessions: Sessions
    leases: Leases
    joint: list[JointRow]
    commands: bytes
    staging: Staging
    unsealed: Collection[int]


@dataclass(slots=True)
class _Builder:
    """Takes pieces in their order. ``section`` is that of the last piece; what may follow it is in `_FOLLOWS`."""

    index: int
    store: TableFiles | None
    salvage: bool = False
    section: str = ""
    numbers: dict[str, int] = field(default_factory=dict)
    level: tuple[int, int] = (0, 0)
    rows: list[pa.RecordBatch] = field(default_factory=list)
    """Of the table last defined, in no file, and still to be put into its memtable."""
    indexes: list[pa.Array] = field(default_factory=list)
    """Which entries wrote them; none if nobody said."""
    infos: list[TableInfo] = field(default_factory=list)
    names: set[str] = field(default_factory=set)
    levels: list[list[TableFile]] = field(default_factory=list)
    trees: dict[int, Tree] = field(default_factory=dict)
    sessions: list[pa.RecordBatch] = field(default_factory=list)
    leases: list[pa.RecordBatch] = field(default_factory=list)
    joint: list[JointRow] = field(default_factory=list)
    commands: list[bytes] = field(default_factory=list)
    staging: list[pa.RecordBatch] = field(default_factory=list)
    staged: dict[int, Tree] = field(default_factory=dict)
    """Tables with uncommitted rows. In ``trees`` they are as they were before."""

    def take(self, section: str, table: int, data: pa.Buffer) -> None:
        if self.section not in _FOLLOWS.get(section, ()):
            raise _wrong(f"section {section!a} follows section {self.section!a}")
        self.section = section
        if section == "machine":
            self.take_machine(data)
        elif section == "level":
            self.take_level(data)
        elif section == "table":
            self.take_table(table, data)
        elif section == "altered":
            self.take_definitions(table, data)
        elif section == "partitions":
            self.take_partitions(table, data)
        elif section == "together":
            last, home = self.last(table, "the place"), payload.decode_create_together(data).home
            assert last.partitioning is not None
            self.infos[-1] = replace(last, partitioning=replace(last.partitioning, home=home))
        elif section == "ranges":
            self.take_ranges(table, data)
        elif section == "span":
            self.infos[-1] = replace(self.last(table, "the keys"), span=payload.decode_span(data))
        elif section == "index":
            last, (columns, _) = self.last(table, "an index"), payload.decode_index(data)
            self.infos[-1] = replace(last, indexes=(*last.indexes, check_index(last, columns)))
        elif section == "promised":
            number, change = payload.decode_alter_partitioned(data)
            last = self.last(table, "the promise")
            self.infos[-1] = replace(last, promised=FloatPromise(number, change.widen))
        elif section == "loads":
            self.take_loads(table, data)
        elif section == "preferred":
            self.take_preference(table, data)
        elif section in (FILES, "rows", "written", "deleted"):
            self.take_contents(section, table, data)
        elif section == "watermark":
            self.tree().writer.watermark_us = payload.decode_watermark(data, self.last(table, "the watermark"))
        elif section == "before":
            self.last(table, "the former rows")
            self.tree()
            self.staged[table], self.levels = self.trees.pop(table), []
        elif section == "staging":
            self.staging.append(decode_payload(data, STAGING_SCHEMA))
        elif section == "sessions":
            self.sessions.append(decode_payload(data, SESSIONS_SCHEMA))
        elif section == "leases":
            self.leases.append(decode_payload(data, STATE_SCHEMA))
        elif section == "joint":
            self.joint += decode_state(data)
        else:
            self.commands.append(payload.decode_command(data))

    def take_contents(self, section: str, table: int, data: pa.Buffer) -> None:
        info = self.infos[-1]
        known = [each.id for each in info.definitions] if section == FILES else [info.id]
        if table not in known:
            raise _wrong(f"{section} of table {table} stand with table {info.id}")
        if section == FILES:
            self.take_files(info, table, decode_payload(data, FILES_SCHEMA))
        elif section == "rows":
            self.rows.append(payload.decode_rows(data, info))
        elif section == "written":
            self.take_written(decode_payload(data, WRITTEN_SCHEMA).column(0))
        else:
            self.tree().bury(payload.decode_keys(data, info), self.index)

    def take_machine(self, data: pa.Buffer) -> None:
        batch = decode_payload(data, MACHINE_SCHEMA)
        if batch.num_rows != 1 or any(column.null_count for column in batch.columns):
            raise _wrong("its head is not one row")
        self.numbers = batch.to_pylist()[0]
        if self.numbers["applied_index"] != self.index:
            raise _wrong(f"it is of entry {self.numbers['applied_index']}, not of {self.index}")

    def take_level(self, data: pa.Buffer) -> None:
        batch = decode_payload(data, LEVEL_SCHEMA)
        if batch.num_rows != 1 or any(column.null_count for column in batch.columns):
            raise _wrong("it does not say what its entries needed")
        level, dated_from = (column[0].as_py() for column in batch.columns)
        if level > LATEST_LEVEL:
            raise _wrong("it was written by a later marble, whose entries this one cannot apply: upgrade this node")
        self.level = level, dated_from

    def take_written(self, indexes: pa.Array) -> None:
        known = sum(len(each) for each in self.indexes) + len(indexes)
        if indexes.null_count or known != sum(each.num_rows for each in self.rows):
            raise _wrong("it does not say of each row which entry wrote it")
        if (pc.max(indexes).as_py() or 0) > self.index:
            raise _wrong("a row was written by an entry after it")
        self.indexes.append(indexes)

    def take_table(self, table: int, data: pa.Buffer) -> None:
        name, schema, key, options = payload.decode_create_table(data)
        if self.infos:
            self.tree()
        last = self.infos[-1].id if self.infos else 0
        if not last < table < self.numbers["next_table"] or name in self.names:
            raise _wrong(f"table {table} {name!a} stands twice, out of order, or above the next id")
        self.infos.append(TableInfo(table, name, schema, key, options))
        self.names.add(name)
        self.levels = []

    def take_definitions(self, table: int, data: pa.Buffer) -> None:
        info, last = payload.decode_definitions(data), self.infos[-1]
        same = info.same_definition(last.schema, last.key, last.options)
        if (info.id, info.name) != (table, last.name) or table != last.id or not same:
            raise _wrong(f"table {last.name!r} was altered to something else")
        self.infos[-1] = info

    def take_partitions(self, table: int, data: pa.Buffer) -> None:
        name, schema, key, options, partitioning = payload.decode_partitioned(data)
        last = self.infos[-1]
        if (table, name) != (last.id, last.name) or not last.same_definition(schema, key, options):
            raise _wrong(f"table {last.name!r} has the partitions of another one")
        self.infos[-1] = replace(last, partitioning=partitioning)

    def last(self, table: int, what: str) -> TableInfo:
        """The table last defined, which must be this one."""
        if self.infos[-1].id != table:
            raise _wrong(f"table {self.infos[-1].name!r} has {what} of another one")
        return self.infos[-1]

    def take_ranges(self, table: int, data: pa.Buffer) -> None:
        last = self.last(table, "the ranges")
        assert last.partitioning is not None
        ranges = payload.decode_ranges(data, last.partitioning.count)
        self.infos[-1] = replace(last, partitioning=replace(last.partitioning, ranges=ranges))

    def take_loads(self, table: int, data: pa.Buffer) -> None:
        last, loads = self.last(table, "the loads"), payload.decode_loads(data)
        assert last.partitioning is not None
        if [*loads] != [last.origin] or max(loads[last.origin]) >= last.partitioning.count:
            raise _wrong(f"partitions have loads that table {last.name!r} does not have")
        self.infos[-1] = replace(last, partitioning=last.partitioning.loaded(loads[last.origin]))

    def take_preference(self, table: int, data: pa.Buffer) -> None:
        origin, node, numbers = payload.decode_preference(data)
        last = self.last(table, "the wishes")
        assert last.partitioning is not None
        if origin != last.origin or max(numbers, default=0) >= last.partitioning.count:
            raise _wrong(f"node {node} wants to lead partitions that table {last.name!r} does not have")
        self.infos[-1] = replace(last, partitioning=last.partitioning.wished(node, numbers))

    def take_files(self, info: TableInfo, definition: int, batch: pa.RecordBatch) -> None:
        if self.store is None:
            raise _wrong(f"table {info.name!r} has files, and this machine keeps none")
        batch.validate(full=True)
        for row in batch.to_pylist():
            if None in [row[field.name] for field in FILES_SCHEMA if not field.nullable]:
                raise _wrong(f"a file of table {info.name!r} is described by a null")
            level = row["level"]
            if not len(self.levels) - 1 <= level <= LEVELS_MAX:
                raise _wrong(f"files of table {info.name!r} are not in order")
            self.levels += [[] for _ in range(level + 1 - len(self.levels))]
            opener = self.store.salvage if self.salvage else self.store.open
            self.levels[level].append(opener(row, info, definition))

    def tree(self) -> Tree:
        """The table last defined, whose files have all come by now."""
        info = self.infos[-1]
        if info.id not in self.trees:
            try:
                levels = Levels.of(self.levels)
            except InvariantError as error:
                raise _wrong(f"table {info.name!r}: {error}") from None
            self.trees[info.id] = Tree(info, self.store is not None, levels)
        tree = self.trees[info.id]
        self.fill(tree)
        return tree

    def fill(self, tree: Tree) -> None:
        """Put the rows that are in no file into the memtable, those that were written first before the others."""
        rows, self.rows = self.rows, []
        indexes, self.indexes = self.indexes, []
        if not indexes:
            for batch in rows:
                tree.write(batch, self.index)
            return
        together = pa.concat_batches(rows)
        written = pa.concat_arrays(indexes)
        if len(written) != together.num_rows:
            raise _wrong("it does not say of each row which entry wrote it")
        order = pc.sort_indices(written)
        ends = pc.run_end_encode(written.take(order), run_end_type=pa.int32())
        start = 0
        for index, end in zip(ends.values.to_pylist(), ends.run_ends.to_pylist(), strict=True):
            tree.write(take_rows(together, order.slice(start, end - start)), index)
            start = end

    def finish(self) -> Restored:
        if not self.section or len(self.infos) != self.numbers["tables"]:
            raise _wrong("tables are missing")
        if self.infos:
            self.tree()
        sessions = Sessions()
        sessions.restore(self.numbers["time_us"], self.sessions)
        catalog = Catalog.of(self.numbers["next_table"], self.infos)
        time_us = self.numbers["time_us"]
        before = {tree.info.origin: self.trees[id_].data() for id_, tree in self.staged.items()}
        staging, unsealed = decode_staging(self.staging, before)
        locked = {origin for each in staging.pending.values() for origin in each.origins}
        if locked != before.keys() or not staging.pending.keys() <= {row.transaction for row in self.joint}:
            raise _wrong("its staged transactions do not fit its tables")
        return Restored(
            self.index,
            time_us,
            self.level,
            catalog,
            self.trees | self.staged,
            sessions,
            Leases.of(self.leases, self.index),
            self.joint,
            b"".join(self.commands),
            staging,
            unsealed,
        )


def restored(
    index: int, batches: Iterable[pa.RecordBatch], store: TableFiles | None = None, salvage: bool = False
) -> Restored:
    """Build a machine's state anew. Files are mapped and checked but for their blocks; none of their rows is read.

    Parameters
    ----------
    index
        Of which entry it must be.
    batches
        What `TableState.batches` gave out, in batches of any number of rows.
    store
        Where the files are. None: this machine has none.
    salvage
        Go on without files that are missing or damaged: what needs them fails.

    Raises
    ------
    CorruptionError
        That is not what they are; or a file is missing or damaged.
    """
    builder = _Builder(index, store, salvage)
    for batch in batches:
        if not batch.schema.equals(SNAPSHOT_SCHEMA):
            raise _wrong("its pieces have other columns")
        if any(column.null_count for column in batch.columns):
            raise _wrong("a piece has nulls")
        for section, table, data in zip(*batch.columns, strict=True):
            try:
                builder.take(section.as_py(), table.as_py(), _aligned(data.as_buffer()))
            except (UsageError, ProtocolError, pa.ArrowInvalid) as error:
                raise _wrong(f"section {section.as_py()!a} of table {table.as_py()}: {error}") from error
    return builder.finish()


def _aligned(data: pa.Buffer) -> pa.Buffer:
    """A copy at an aligned address: tables compute on their rows in place, and keep nothing else of the file alive."""
    copy = pa.allocate_buffer(data.size)
    memoryview(copy)[:] = memoryview(data)
    return copy


def _wrong(what: str) -> CorruptionError:
    return CorruptionError(f"a snapshot cannot be restored: {what}")
