"""Tables that are spread over partitions, as one: what is written is divided, and what is read is put together again.

Invariants:
- every row is written to, and looked for in, the partition that its key says (`marble.model.partitioning`), and in no other;
- what one partition takes of a batch takes effect as a whole, and a transaction does in all partitions, or in none.

Thread-safe. Threads ("marble-partition", until `Partitions.close`) ask several partitions at a time.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from typing import Any, Final, Literal, NamedTuple, Protocol, cast

import pyarrow as pa
import pyarrow.compute as pc

from marble._core.plain import checked_table
from marble._core.rows import KeyCodec
from marble.database.backend import (
    AnnouncedBackend,
    AskedKeys,
    Backend,
    BeginningBackend,
    Begun,
    Consistency,
    CountingBackend,
    HoldingBackend,
    JoiningBackend,
    JointBackend,
    KeysApartError,
    PartitionedBackend,
    PromptBackend,
    ReplicatedBackend,
    RetiringBackend,
)
from marble.database.changes import FollowedBackend
from marble.database.entries import USUAL_BYTES_MAX, LimitedBackend
from marble.database.first_writes import FirstWrites
from marble.database.held_states import HeldStates
from marble.database.indexes import GroupIndexes
from marble.database.joint_alteration import alter_all
from marble.database.joint_changes import GroupPart, change_all
from marble.database.key_routing import FIRST, KeyRouting, divided, index_of, own_index
from marble.database.merging import merged, merged_if_few
from marble.database.outcomes import PartialOutcomes, all_found
from marble.database.pruning import pruned_by_hash, pruned_by_range
from marble.database.single_rows import Part, SingleRows
from marble.database.spread_changes import SpreadChanges
from marble.database.subscription import Subscription
from marble.database.window import attempted
from marble.database.write_gathering import Divided, WriteGathering
from marble.errors import MarbleError, MovedError, OutcomeUnknownError, UnavailableError, UsageError
from marble.model.alteration import Alteration, names_agree, to_promise
from marble.model.batches import Batches, first_rows
from marble.model.changes import ChangesRequest
from marble.model.definitions import WrittenDefinitions
from marble.model.joint_changes import CATALOG_GROUP, needs_catalog
from marble.model.key_ranges import KeyRanges
from marble.model.leases import LEASES, LeaseGoneError, LeaseRequest
from marble.model.partition_tables import as_there, id_there, named_there
from marble.model.partitioning import Partitioning
from marble.model.refusals import is_dropped, table_dropped, table_unlisted
from marble.model.requests import MOMENT_OVER, ScanRequest, TableChange, TableCondition
from marble.model.schema import TableInfo
from marble.model.selection import take_rows
from marble.model.table_options import TableOptions
from marble.runtime import main_thread
from marble.runtime.deadlines import carried, in_time, until, within
from marble.runtime.pool import Pool
from marble.runtime.settling import is_telling
from marble.runtime.threads import Event, wait_for_all
from marble.types import EntryKind

THREADS_END_S: Final = 0.5
"""How long a client's `close` waits for its threads. One that asks a silent node ends with that attempt, once the catalog is closed."""

READY_TIMEOUT_S: Final = 60.0
"""How long a partition may take until it is there: a new one elects its first leader."""

READY_WAIT_S: Final = 0.02
"""Between two looks whether it is."""

CONFIRM_S: Final = 2.0
"""How long who only asks how a partition is waits for its leader, where a replica that is still empty has answered."""

WRITE_TIMEOUT_S: Final = 30.0
"""How long a write may wait until there is room for it."""

CHOOSE: Final = 0
"""As the moment of a scan: one moment of all partitions, whichever."""

MOMENT_AHEAD_US: Final = 20_000
MOMENT_AHEAD_MAX_US: Final = 2_000_000
"""How far ahead it is at first, and at most, if clocks differ or calls take long."""

ANNOUNCE_US: Final = 1_200
"""About how long it takes to tell one more partition of it."""

CALLS_MAX: Final = 16
"""How many partitions one call asks at a time."""

TOGETHER_KEYS_MAX: Final = 16_384
"""So many are looked up in all partitions at once. For more, threads and messages of their own pay."""

DROP_S: Final = 2.0
"""How long a dropped table's partitions are told of that, and its last writes waited for: one that has lost its leader gets no other."""

TABLES_FEW: Final = 16
"""Who has used no more does not ask whether they are still there."""

LIST_S: Final = 0.5
"""How long a call is held up by that question."""


class _Answer(Protocol):
    @property
    def schema(self) -> pa.Schema: ...


_Held = Callable[[Part, ScanRequest], Batches]
"""Scans a partition in the state that a query holds."""


class PartitionPlace(NamedTuple):
    """Where one partition of a table is.

    Attributes
    ----------
    nodes
        The ids of those who hold it.
    leader, endpoint
        The id of the one that takes writes, and where it is reached; None if that is not known now.
    """

    number: int
    nodes: tuple[int, ...]
    leader: int | None
    endpoint: str | None


class Partitions:
    """A `marble.database.Backend` for tables with partitions; all others go on to `catalog`, which knows which tables there are.

    `ready_s`: how long a partition may take until it is there.
    """

    def __init__(self, catalog: Backend, ready_s: float | None = None) -> None:
        self._catalog = catalog
        self._beginning = catalog if isinstance(catalog, BeginningBackend) else None
        self._ready_s = READY_TIMEOUT_S if ready_s is None else ready_s
        self._lock = threading.Lock()
        self._parts: dict[tuple[int, int], dict[int, Part]] = {}
        """By the home of their tables and their number, then by the id of the definition that somebody knows."""
        self._opened: weakref.WeakValueDictionary[int, Backend] = weakref.WeakValueDictionary()
        """Theirs, and those that are still asked whether they know a table."""
        self._dropped: set[int] = set()
        """The origins of the tables that were dropped through this."""
        self._sought: dict[int, TableInfo] = {}
        """The definitions of which partitions were looked for, by their ids."""
        self._forgets_above = TABLES_FEW
        self._gatherings: dict[int, WriteGathering] = {}
        self._written = WrittenDefinitions()
        self._single_rows: dict[int, SingleRows] = {}
        self._spreaders: dict[int, SpreadChanges] = {}
        self.timeout_s: float | None = getattr(catalog, "timeout_s", None)
        """How long a call may take, if that depends on the network; see `marble.runtime.deadlines.in_time`."""
        self._write_s = WRITE_TIMEOUT_S if self.timeout_s is None else self.timeout_s
        self._limited = catalog if isinstance(catalog, LimitedBackend) else None
        self._first_writes = FirstWrites(self._write_s)
        self._pool: Pool | None = None
        self._closed = Event()
        self._refusal: Callable[[], MarbleError] = lambda: UsageError("the database is closed")
        self._has_ended = False
        """Whether `close` has sent what waited, so that no partition is needed any more."""
        self._codecs: dict[int, KeyCodec] = {}
        self._decided_at: dict[int, float] = {}
        self._routing = KeyRouting(partial(_present, catalog), self._closed, self._write_s)

    # -- which partition -----------------------------------------------------------------------------------------------

    def part(self, table: TableInfo, number: int, ready_s: float | None = None) -> Part:
        """Partition `number` of `table`. Raises UnavailableError if nobody has it within `ready_s` seconds."""
        known = self._parts.get((table.home, number), {})
        found = known.get(table.id)
        return self._seek(table, number, known, ready_s) if found is None else found

    @in_time
    def _seek(self, table: TableInfo, number: int, known: Mapping[int, Part], ready_s: float | None) -> Part:
        if len(self._sought) > self._forgets_above:
            self._forget_dropped()
        self._sought[table.id] = table
        if table.origin in self._dropped:
            self._check_there(table)  # A replica of the partition may not have heard of it yet.
        deadline = until(self._ready_s if ready_s is None else ready_s)
        backend = shared = next((part.backend for part in [*known.values()]), None)
        try:
            while True:
                why = UnavailableError(f"table {table.name!r}: partition {number} is not there yet: retry")
                try:
                    backend = backend or self._open(table, number)
                    info = _known_there(backend, table, CONFIRM_S if ready_s == 0 else math.inf)
                    if info is not None:
                        # Of several who seek it, all go on with the first: one stream keeps the order of writes.
                        known = parts = self._parts.setdefault((table.home, number), {})
                        return parts.setdefault(table.id, Part(backend, info, number))
                except UnavailableError as error:
                    why = UnavailableError(f"table {table.name!r}: partition {number} cannot be reached: {error}")
                if time.monotonic() > deadline:
                    raise why
                with contextlib.suppress(UnavailableError):  # Group 0 may be electing, and there is time.
                    self._check_there(table)
                if self._closed.wait(READY_WAIT_S):
                    raise self._refusal()
        finally:
            if backend not in (None, shared, *(part.backend for part in [*known.values()])):
                cast(Backend, backend).close()

    def _forget_dropped(self) -> None:
        """Nobody tells of tables that others drop. Looks whenever twice as many have been used."""
        sought = self._sought.copy()  # First, so that the list has all of these that are left.
        self._forgets_above = 2 * len(sought)
        try:
            with within(LIST_S):
                tables = self._catalog.tables()
        except MarbleError:
            return
        origins, homes = {each.origin for each in tables}, {each.home for each in tables}
        for table in sought.values():
            if table.origin not in origins and self._is_settled(table):
                self._forget(table, table.home in homes)
        self._forgets_above = max(TABLES_FEW, 2 * len(self._sought))

    def _forget(self, table: TableInfo, others_lie_there: bool) -> None:
        """Nothing is closed: who still reads or follows it has his partitions."""
        for kept in (self._sought, self._gatherings, self._single_rows, self._spreaders, self._codecs):
            kept.pop(table.id, None)
        for number in range(_division(table).count):
            self._first_writes.forget((table.origin, number))
            parts = self._parts.get((table.home, number), {})
            parts.pop(table.id, None)
            if not (parts or others_lie_there):
                self._parts.pop((table.home, number), None)

    def _is_settled(self, table: TableInfo) -> bool:
        """Whether all writes that were gathered for `table` have their answers."""
        gatherings = map(self._gatherings.get, self._written.of(table))
        return all(gathering is None or gathering.is_settled for gathering in gatherings)

    def _open(self, table: TableInfo, number: int) -> Backend:
        """A way to a partition, which `close` closes."""
        self._check_not_ended()
        backend = cast(PartitionedBackend, self._catalog).partition(table, number)
        self._opened[id(backend)] = backend
        if self._has_ended:
            backend.close()  # `close` may not have seen it.
        return backend

    def _check_not_ended(self) -> None:
        if self._has_ended:
            raise self._refusal()

    def _check_there(self, table: TableInfo) -> None:
        """Raise UsageError if `table` is gone."""
        if _present(self._catalog, table).id < table.id:
            raise UsageError(
                f"a restore has taken an alteration of table {table.name!r} back: look it up by name again"
            )

    def ready(self, table: TableInfo, patience_s: float = math.inf) -> None:
        """Wait until all partitions of a new table are there. Raises as `part`, if one takes longer than a call or `patience_s`."""

        def seek(number: int) -> None:
            with within(patience_s):
                self.part(table, number)

        # Each has that time: hundreds begin a few at a time.
        self._each(seek, range(_division(table).count))

    @in_time
    def places(self, table: TableInfo) -> list[PartitionPlace]:
        """Where the partitions of `table` are now; of one that nobody tells of, where it should be."""
        return [_place(table, number, said) for number, said in enumerate(self._statuses(table))]

    @in_time
    def sizes(self, table: TableInfo) -> list[int | None]:
        """About how many bytes each partition of `table` takes at one of its nodes; None if nobody tells."""
        return [None if said is None else bytes_there(*said) for said in self._statuses(table)]

    @in_time
    def places_and_sizes(self, table: TableInfo) -> list[tuple[PartitionPlace, int | None]]:
        """Both for each partition, which is asked once: who waits for one that is away does so once, too."""
        return [
            (_place(table, number, said), None if said is None else bytes_there(*said))
            for number, said in enumerate(self._statuses(table))
        ]

    def _statuses(self, table: TableInfo) -> list[tuple[Part, Mapping[str, Any]] | None]:
        """Each partition of `table`, by number, and what its group says of itself; None if nobody tells."""

        def ask(_: int, part: Part) -> tuple[Part, Mapping[str, Any]] | None:
            return part, part.backend.status()

        return self.ask_all(table, ask, lambda _: None)

    def ask_all[T](self, table: TableInfo, ask: Callable[[int, Part], T], silent: Callable[[int], T]) -> list[T]:
        """What `ask` gives for each partition of `table`, by number, several at a time; or `silent`, if nobody can be asked."""

        def find(number: int) -> T:
            try:
                return ask(number, self.part(table, number, 0.0))
            except UnavailableError:
                return silent(number)

        return self._each(find, range(_division(table).count))

    def _divided(self, table: TableInfo, batch: pa.RecordBatch, ranges: KeyRanges | None = None) -> Divided:
        """The rows of `batch` by partition; of a table with ranges by these, or the latest."""
        by = _division(table)
        if by.ranges is not None:
            return divided(table, ranges or self._routing.ranges(table) or by.ranges, batch)
        order, ends = self._codec(table).encode(batch.select(list(by.by))).divide(by.count)
        starts = [0, *ends[:-1]]
        places = {n: (start, end) for n, (start, end) in enumerate(zip(starts, ends, strict=True)) if start < end}
        return Divided(order, places)

    def _codec(self, table: TableInfo) -> KeyCodec:
        """Of the columns that divide `table`."""
        codec = self._codecs.get(table.id)
        if codec is None:
            by = _division(table)
            columns = by.by if by.ranges is None else table.key
            codec = self._codecs[table.id] = KeyCodec(pa.schema([table.schema.field(name) for name in columns]))
        return codec

    def numbers(self, table: TableInfo, batches: Sequence[pa.RecordBatch]) -> Sequence[int | None]:
        """The partition of each of `batches`, if it is one."""
        by = _division(table)
        if by.ranges is None:
            return [None if at < 0 else at for at in self._codec(table).partition_of_each(batches, by.count)]
        ranges = self._routing.ranges(table) or by.ranges
        places = self._codec(table).partition_of_each(batches, ranges.starts)
        return [None if at < 0 else ranges.owners[at] for at in places]

    def number_of(self, table: TableInfo, row: pa.RecordBatch) -> int:
        """Which partition has the keys with the values of `row`, which has the columns that divide `table`."""
        [number] = self._divided(table, row).places
        return number

    def _split(
        self, table: TableInfo, batch: pa.RecordBatch, ranges: KeyRanges | None = None
    ) -> dict[int, pa.RecordBatch]:
        """The rows of `batch` for each partition that has any; `ranges` as for `_divided`."""
        order, parts = self._divided(table, batch, ranges)
        if len(parts) == 1:
            return {next(iter(parts)): batch}
        rows = take_rows(batch, order)
        return {number: rows.slice(start, end - start) for number, (start, end) in parts.items()}

    def divide(self, table: TableInfo, rows: pa.RecordBatch) -> Sequence[pa.RecordBatch]:
        """See `marble.database.backend.DividingBackend`."""
        return [rows] if table.partitioning is None else list(self._split(table, rows).values())

    def _each[N, T](self, act: Callable[[N], T], numbers: Sequence[N], at_once: bool = False) -> list[T]:
        """What `act` gives for each partition, several at a time, or all of them. Raises the first error."""
        # When the program's main thread has ended, Python may begin no more threads; others may go on.
        # Nor can a callback wait for threads: it holds up their answers.
        if len(numbers) < 2 or is_telling() or main_thread.has_ended():
            return [act(number) for number in numbers]
        if not at_once:
            return self._threads().each(carried(act), numbers)
        threads = Pool("marble-partition-moment", len(numbers))
        try:
            return threads.each(carried(act), numbers)
        finally:
            threads.end()  # An error's traceback would keep them.

    def _threads(self) -> Pool:
        with self._lock:
            self._check_not_ended()
            if self._pool is None:
                self._pool = Pool("marble-partition", CALLS_MAX)
            return self._pool

    # -- single rows ---------------------------------------------------------------------------------------------------

    def writer(self, table: TableInfo) -> SingleRows | None:
        """The short ways into `table`, and out of it."""
        if table.partitioning is None:
            return None  # If it is a local one, one with partitions may have its id.
        if (found := self._single_rows.get(table.id)) is not None:
            return found
        catalog = self._catalog
        home, id_ = table.home, table.id

        made = SingleRows(
            table,
            self._codec(table),
            partial(self._routing.ranges, table),
            lambda number: self._parts.get((home, number), {}).get(id_),
            partial(self._is_settled, table),
            partial(self._check_there, table),
            partial(catalog.together, table) if isinstance(catalog, JoiningBackend) else contextlib.nullcontext,
        )
        return self._single_rows.setdefault(id_, made)

    def spreader(self, table: TableInfo) -> SpreadChanges | None:
        """The short way of batches into `table`, unless its keys may move."""
        if _is_ranged(table) or (ways := self.writer(table)) is None:
            return None
        if (found := self._spreaders.get(table.id)) is not None:
            return found
        made = SpreadChanges(
            table, ways, partial(self._split, table), lambda number: self._first_writes.has_been((table.origin, number))
        )
        return self._spreaders.setdefault(table.id, made)

    def get_row(
        self, table: TableInfo, names: tuple[str, ...], key: tuple[object, ...], consistency: Consistency
    ) -> dict[str, Any] | Literal[False] | None:
        """See `marble.database.backend.InProcessBackend`."""
        rows = self.writer(table)
        return False if rows is None else rows.get_row(names, key, consistency)

    def ask_each(self, table: TableInfo, keys: list[tuple[object, ...]], consistency: Consistency) -> AskedKeys:
        """See `marble.database.backend.AskingBackend`."""
        rows = self.writer(table)
        return [] if rows is None else rows.ask_each(keys, consistency)

    def ask_rows(self, table: TableInfo, keys: pa.RecordBatch, consistency: Consistency) -> Future[Any] | None:
        """See `marble.database.backend.AskingBackend`; also of keys in several partitions."""
        if (short := self.writer(table)) is None:
            return None
        wanted, restored = self._by_partition(table, keys)

        def join(found: Mapping[int, tuple[pa.RecordBatch, int]]) -> tuple[pa.RecordBatch, int] | Literal[False]:
            batches = [rows for rows, _ in found.values()]
            if not all(rows.schema.equals(batches[0].schema) for rows in batches[1:]):
                return False  # It is being altered.
            return restored(batches), _index_of_look_ups(table, {number: at for number, (_, at) in found.items()})

        asked = short.ask_rows(wanted, consistency)
        return None if asked is None else all_found(asked, join)

    # -- writes --------------------------------------------------------------------------------------------------------

    @property
    def entry_bytes_max(self) -> int:
        return USUAL_BYTES_MAX if self._limited is None else self._limited.entry_bytes_max

    def write(self, table: TableInfo, batch: pa.RecordBatch) -> Future[int]:
        if table.partitioning is None:
            return self._catalog.write(table, batch)
        if is_telling():
            return self.change([TableChange(EntryKind.WRITE, table, batch)])
        gathering = self._gatherings.get(table.id)
        if gathering is None:
            gathering = self._gather(table)
        return gathering.write(batch, alone=bool(table.options.merge) and _is_ranged(table))

    def _gather(self, table: TableInfo) -> WriteGathering:
        def send_now(number: int, rows: pa.RecordBatch) -> Future[int]:
            part = self.part(table, number)
            try:
                return part.backend.write(part.info, rows)
            except UnavailableError:
                self._check_there(table)
                raise

        def find(number: int) -> Callable[[pa.RecordBatch], Future[int]]:
            self.part(table, number)
            return partial(send_now, number)

        def send(number: int, rows: pa.RecordBatch) -> Future[int]:
            place = table.origin, number
            if self._first_writes.has_been(place) and table.id in self._parts.get((table.home, number), {}):
                return send_now(number, rows)
            return self._first_writes.write(place, rows, partial(find, number))

        catalog, entry_bytes_max = self._catalog, self.entry_bytes_max

        def together(numbers: Iterable[int]) -> contextlib.AbstractContextManager[None]:
            # A first write waits for others, which must not be held back then.
            if isinstance(catalog, JoiningBackend) and all(
                self._first_writes.has_been((table.origin, each)) for each in numbers
            ):
                return catalog.together(table)
            return contextlib.nullcontext()

        with self._lock:
            if self._closed.is_set():
                raise self._refusal()
            # All writes under way go by the same ranges: see `WriteGathering`.
            known = [self._routing.ranges(table)]

            def renew() -> None:
                self._routing.look_again(table)
                known[0] = self._routing.ranges(table)

            made = WriteGathering(
                table.name,
                _division(table).count,
                lambda batch: self._divided(table, batch, known[0]),
                send,
                self._write_s,
                None if known[0] is None else renew,
                together,
                entry_bytes_max,
                table.group(0),
                # A value that does not fit what is there already must not fail the writes of others.
                None if table.options.merge else checked_table(table).writes_per_entry,
            )
            self._written.note(table, self._gatherings.__contains__)
            return self._gatherings.setdefault(table.id, made)

    def _settle(self, table: TableInfo, batches: Sequence[pa.RecordBatch | None]) -> None:
        """What goes another way than writes into `table` comes after those that have no answer yet. `batches`: its keys; None: any."""
        known = [batch for batch in batches if batch is not None]

        def touched() -> set[int]:
            return {number for batch in known for number in self._divided(table, batch).places}

        self._settle_ids(self._written.of(table), None if _is_ranged(table) or len(known) < len(batches) else touched)

    def settle_beside(self, table: TableInfo) -> None:
        """See `marble.database.backend.QueueingBackend`."""
        self._settle_ids(self._written.beside(table))

    def settle_own(self, table: TableInfo) -> None:
        """Wait for this thread's pending writes into any partition of `table`."""
        self._settle_ids(self._written.of(table), set)

    def _settle_ids(self, ids: Iterable[int], touched: Callable[[], set[int]] | None = None) -> None:
        for id_ in ids:
            if (gathering := self._gatherings.get(id_)) is not None:
                gathering.settle(touched)

    @in_time
    def delete(self, table: TableInfo, keys: pa.RecordBatch) -> Future[int]:
        if table.partitioning is None:
            return self._catalog.delete(table, keys)
        self._settle(table, [keys])
        if _division(table).ranges is not None:
            return self._send_ranged(
                table,
                keys,
                lambda keys, ranges: self._split(table, keys, ranges),
                lambda part, keys: part.backend.delete(part.info, keys),
            )
        return self._send(table, self._split(table, keys), lambda part, rows: part.backend.delete(part.info, rows))

    def _send(
        self, table: TableInfo, rows: Mapping[int, pa.RecordBatch], send: Callable[[Part, pa.RecordBatch], Future[int]]
    ) -> Future[int]:
        parts = {number: self.part(table, number) for number in rows}
        if len(rows) == 1:
            [(number, batch)] = rows.items()
            try:
                return send(parts[number], batch)
            except UnavailableError:
                self._check_there(table)
                raise
        answer = PartialOutcomes(table.name, len(rows), table.group(0))
        for number, batch in rows.items():
            answer.wait_for(number, attempted(partial(send, parts[number], batch)))
        return answer

    def _send_ranged[T](
        self,
        table: TableInfo,
        what: T,
        divide: Callable[[T, KeyRanges], Mapping[int, T]],
        send: Callable[[Part, T], Future[int]],
    ) -> Future[int]:
        """As `_send`, where keys may move meanwhile; the future has ended."""
        ended = self._routing.sent(
            table, what, divide, lambda number, each: attempted(lambda: send(self.part(table, number), each))
        )
        answer = PartialOutcomes(table.name, len(ended), table.group(0))
        for number, done in ended:
            answer.take(number, done)
        return answer

    def change(self, changes: Sequence[TableChange], conditions: Sequence[TableCondition] = ()) -> Future[int]:
        change = self._change_parts if _in_parts(changes, conditions) else self._catalog.change
        return change(changes, conditions)

    def begin_change(self, changes: Sequence[TableChange], conditions: Sequence[TableCondition]) -> Begun | None:
        """See `marble.database.backend.BeginningBackend`."""
        if self._beginning is None:
            return None
        if not _in_parts(changes, conditions):
            return self._beginning.begin_change(changes, conditions)
        tables = [part.table for parts in (changes, conditions) for part in parts if part.table is not LEASES]
        # Keys of ranges may have moved, and who finds that out has to wait.
        if any(change.apart for change in changes) or any(map(_is_ranged, tables)):
            return None
        if not all(map(self._is_settled, tables)):
            return None
        try:
            parts = self._parts_of(changes, conditions, waits=False)
        except KeyError:
            return None
        return _begin_in(*parts.popitem()) if len(parts) == 1 else None

    @in_time
    def _change_parts(self, changes: Sequence[TableChange], conditions: Sequence[TableCondition]) -> Future[int]:
        tables = {change.table.id: change.table for change in changes}
        tables |= {each.table.id: each.table for each in conditions if each.table is not LEASES}
        for id_, table in tables.items():
            if table.partitioning is not None:
                parts: Sequence[TableChange | TableCondition] = [*changes, *conditions]
                self._settle(table, [part.batch for part in parts if part.table.id == id_])
        if len(changes) == 1 and not conditions and changes[0].apart:
            return self._delete_range(changes[0])
        ranged = [table for table in tables.values() if _is_ranged(table)]

        def change() -> Future[int]:
            done = self._change_groups(self._parts_of(changes, conditions))
            if ranged and isinstance(moved := done.exception(), MovedError):
                for table in ranged:
                    self._routing.look_again(table)
                raise moved
            return done

        return self._routing.retried(ranged[0], change) if ranged else change()

    def _change_groups(self, parts: Mapping[int, GroupPart]) -> Future[int]:
        if len(parts) == 1:
            [(group, part)] = parts.items()
            alone = PartialOutcomes("", 1, group)
            alone.wait_for(0, part.backend.change(part.changes, part.conditions))
            return alone
        if needs_catalog(parts):
            parts = {CATALOG_GROUP: _part_of(self._catalog), **parts}
        answer: Future[int] = Future()
        try:
            answer.set_result(change_all(parts, self._decided_at, self._each, until(self._write_s), self._closed.wait))
        except MarbleError as error:
            answer.set_exception(error)
        return answer

    def _parts_of(
        self, changes: Sequence[TableChange], conditions: Sequence[TableCondition], *, waits: bool = True
    ) -> dict[int, GroupPart]:
        """What each group is to do of these. Unless it `waits`, it raises KeyError where it would have to ask somebody."""
        found: dict[int, GroupPart] = {}
        places = self._split_all([*changes, *conditions])
        # A look at the catalog for each condition would cost as much as the tables are many.
        homes = {part.table.home: part.table for part in changes if part.table.partitioning is not None}

        known: dict[tuple[int, int | None], tuple[GroupPart, TableInfo]] = {}
        find = self.part if waits else lambda table, number: self._parts[table.home, number][table.id]

        def part_at(table: TableInfo, number: int | None) -> tuple[GroupPart, TableInfo]:
            place = known.get((table.id, number))
            if place is None:
                group = CATALOG_GROUP if number is None else table.group(number)
                there = None if number is None else find(table, number)
                if group not in found:
                    found[group] = _part_of(self._catalog if there is None else there.backend)
                place = known[table.id, number] = found[group], table if there is None else there.info
            return place

        for at, change in enumerate(changes):
            if at in places:
                for number, batch in places[at].items():
                    part, info = part_at(change.table, number)
                    part.changes.append(TableChange(change.kind, info, batch))
                continue
            for whole, piece in self._pieces(change):
                part, info = part_at(change.table, whole)
                part.changes.append(replace(piece, table=info))
        for at, condition in enumerate(conditions):
            table = condition.table
            if condition.place is not None:
                kept = condition.place[0]
                table = self.at_home(kept) if waits and kept not in homes else homes[kept]
            split = places.get(len(changes) + at)
            home = None if condition.place is None else condition.place[1]
            for place, batch in ({home: condition.batch} if split is None else split).items():
                part, info = part_at(table, place)
                since = _index_in(table, place or 0, condition.since)
                info = LEASES if condition.table is LEASES else info
                part.conditions.append(TableCondition(condition.kind, info, batch, since, condition.place))
                part.numbers.append(at)
        return found

    def _split_all(self, parts: Sequence[TableChange | TableCondition]) -> dict[int, dict[int, pa.RecordBatch]]:
        """The rows of `parts` for each partition that has any, by their places; without those that have no partition, or no rows."""
        by_table: dict[int, list[int]] = {}
        for at, part in enumerate(parts):
            if part.batch is not None and part.table.partitioning is not None:
                by_table.setdefault(part.table.id, []).append(at)
        found: dict[int, dict[int, pa.RecordBatch]] = {}
        for places in by_table.values():
            table, batches = parts[places[0]].table, [batch for at in places if (batch := parts[at].batch) is not None]
            for at, batch, number in zip(places, batches, self.numbers(table, batches), strict=True):
                found[at] = self._split(table, batch) if number is None else {number: batch}
        return found

    def at_home(self, home: int) -> TableInfo:
        """Some table whose partitions are there."""
        for table in self._catalog.tables():
            if table.partitioning is not None and table.home == home:
                return table
        raise LeaseGoneError("the tables have been dropped whose partition kept the lease")

    def _pieces(self, change: TableChange) -> list[tuple[int | None, TableChange]]:
        """What each partition does of `change`, which has no rows; None: the table has no partitions."""
        table = change.table
        if table.partitioning is None:
            return [(None, change)]
        ranges = self._routing.ranges(table)
        if ranges is None:
            return [(number, change) for number in self._reached(change)]
        return [*_of_ranges(change, ranges).items()]

    def _reached(self, change: TableChange) -> Sequence[int]:
        """The partitions in which a range of keys is deleted, if hashes divide them."""
        if change.partition is not None:
            return [change.partition]
        return pruned_by_hash(change.table, self._codec(change.table), change.lower, change.upper)

    def _delete_range(self, change: TableChange) -> Future[int]:
        if _division(change.table).ranges is not None:
            return self._send_ranged(
                change.table,
                change,
                _of_ranges,
                lambda part, each: part.backend.change([replace(each, table=part.info)]),
            )
        numbers = self._reached(change)
        # If one is not there, none has lost a row.
        parts = self._each(lambda number: self.part(change.table, number), numbers)
        answer = PartialOutcomes(change.table.name, len(numbers), change.table.group(0))
        begun = self._each(
            lambda part: attempted(partial(part.backend.change, [replace(change, table=part.info)])), parts
        )
        for number, each in zip(numbers, begun, strict=True):
            answer.wait_for(number, each)
        return answer

    # -- reads ---------------------------------------------------------------------------------------------------------

    @in_time
    def get_many(
        self, table: TableInfo, keys: pa.RecordBatch, consistency: Consistency, at_index: int | None
    ) -> pa.RecordBatch:
        if table.partitioning is None:
            return self._catalog.get_many(table, keys, consistency, at_index)
        _refuse_index(table, at_index)
        return self._routing.retried(table, lambda: self._get_many(table, keys, consistency))

    def _by_partition(
        self, table: TableInfo, keys: pa.RecordBatch
    ) -> tuple[dict[int, pa.RecordBatch], Callable[[list[pa.RecordBatch]], pa.RecordBatch]]:
        """The `keys` of each partition that has any; and what brings their rows, one batch for each, into the order of `keys`."""
        order, parts = self._divided(table, keys)
        if len(parts) == 1:
            return {next(iter(parts)): keys}, lambda found: found[0]
        sorted_keys = keys.take(order)
        wanted = {number: sorted_keys.slice(start, end - start) for number, (start, end) in parts.items()}
        return wanted, lambda found: take_rows(pa.concat_batches(found), pc.sort_indices(order))

    def _get_many(self, table: TableInfo, keys: pa.RecordBatch, consistency: Consistency) -> pa.RecordBatch:
        wanted, restored = self._by_partition(table, keys)

        def ask(number: int) -> pa.RecordBatch:
            part = self.part(table, number)
            return part.backend.get_many(part.info, wanted[number], consistency, None)

        def ask_all() -> list[pa.RecordBatch]:
            short = self.writer(table) if keys.num_rows <= TOGETHER_KEYS_MAX else None
            found = {} if short is None else short.get_each(wanted, consistency)
            left = [number for number in wanted if number not in found]
            found.update(zip(left, self._each(ask, left), strict=True))
            return [found[number] for number in wanted]

        return ask(*wanted) if len(wanted) == 1 else restored(self._alike(table, ask_all))

    @in_time
    def get_many_indexed(
        self, table: TableInfo, keys: pa.RecordBatch, consistency: Consistency, at_index: int | None
    ) -> tuple[pa.RecordBatch, int]:
        if table.partitioning is None:
            return self._catalog.get_many_indexed(table, keys, consistency, at_index)
        _refuse_index(table, at_index)
        return self._routing.retried(table, lambda: self._get_many_indexed(table, keys, consistency))

    def _get_many_indexed(
        self, table: TableInfo, keys: pa.RecordBatch, consistency: Consistency
    ) -> tuple[pa.RecordBatch, int]:
        parts = list(self._divided(table, keys)[1])
        if len(parts) > 1:
            raise KeysApartError(
                f"table {table.name!r}: these keys are in {len(parts)} partitions, each with an index of its own"
            )
        part = self.part(table, parts[0])
        rows, index = part.backend.get_many_indexed(part.info, keys, consistency, None)
        return rows, _index_of_look_ups(table, {parts[0]: index})

    @in_time
    def scan(self, table: TableInfo, request: ScanRequest) -> Batches:
        if table.partitioning is None:
            return self._catalog.scan(table, request)
        return self._scan(table, request, None)

    @in_time
    def count_rows(self, table: TableInfo, consistency: Consistency) -> int | None:
        """See `marble.database.backend.CountingBackend`."""
        if table.partitioning is None:
            return None
        if not _is_ranged(table):
            return self._count(table, range(table.partitioning.count), consistency)
        # While a range splits, some rows are in two partitions; and a replica that lags may be in the middle of a split that has ended.
        with contextlib.suppress(MovedError):
            if consistency == "linearizable" and (ranges := self._routing.present(table)).split is None:
                count = self._count(table, ranges.owners, consistency)
                return count if self._routing.present(table) == ranges else None
        return None

    def _count(self, table: TableInfo, numbers: Sequence[int], consistency: Consistency) -> int | None:
        def count(number: int) -> int | None:
            part = self.part(table, number)
            return (
                part.backend.count_rows(part.info, consistency) if isinstance(part.backend, CountingBackend) else None
            )

        counts = self._each(count, numbers)
        return None if None in counts else sum(each for each in counts if each is not None)

    def is_prompt(self, table: TableInfo, consistency: Consistency) -> bool:
        """See `marble.database.backend.PromptBackend`: partitions may be anywhere."""
        catalog = self._catalog
        return (
            table.partitioning is None and isinstance(catalog, PromptBackend) and catalog.is_prompt(table, consistency)
        )

    def hold(
        self, tables: Sequence[TableInfo], query: contextlib.ExitStack
    ) -> Callable[[TableInfo, ScanRequest], Batches]:
        """See `marble.database.backend.HoldingBackend`: of tables with partitions each has its own moment, when it is first read."""
        whole = [table for table in tables if table.partitioning is None]
        catalog = self._catalog
        read = catalog.hold(whole, query) if whole and isinstance(catalog, HoldingBackend) else catalog.scan
        held = HeldStates(query)

        def scan(table: TableInfo, request: ScanRequest) -> Batches:
            if table.partitioning is None:
                return read(table, request)
            beside = [each for each in tables if each.lies_with(table)]

            def ask(part: Part, asked: ScanRequest) -> Batches:
                return held.scan(
                    part.backend, part.info, asked, lambda: [self.part(each, part.number).info for each in beside]
                )

            return self._scan(table, request, ask)

        return scan

    def _scan(self, table: TableInfo, request: ScanRequest, held: _Held | None) -> Batches:
        _refuse_index(table, request.at_index)
        # What comes of several partitions must be of one type.
        request = replace(request, dictionaries=())
        if _division(table).ranges is not None:
            return self._routing.retried(table, lambda: self._scan_ranges(table, request, held))
        numbers = pruned_by_hash(table, self._codec(table), request.lower, request.upper, request.filter)
        if len(numbers) == 1:
            [only] = self._begin_scans(table, [(numbers[0], request)], held)
            only.index = _index_of_scans(table, numbers, [only])
            return only
        # To be put in order, rows need their keys.
        columns = request.columns if request.ordered else None
        keys = () if columns is None else tuple(name for name in table.key if name not in columns)
        asked = replace(request, columns=(*columns, *keys)) if columns is not None and keys else request
        sources = self._begin_scans(table, [(number, asked) for number in numbers], held)
        schema = sources[0].schema
        rows: Iterator[pa.RecordBatch]
        if request.ordered:
            merge = merged_if_few if request.ordered_if_few and request.limit is None else merged
            rows = merge([iter(source) for source in sources], schema, table.key, reverse=request.reverse)
        else:
            rows = (batch for source in sources for batch in source)
        if request.limit is not None:
            rows = first_rows(rows, request.limit)
        if keys:
            wanted = schema.names[: -len(keys)]
            rows, schema = (batch.select(wanted) for batch in rows), pa.schema([schema.field(name) for name in wanted])
        return Batches(schema, rows, _index_of_scans(table, numbers, sources))

    def _scan_ranges(self, table: TableInfo, request: ScanRequest, held: _Held | None) -> Batches:
        """The rows of one partition after the other: their keys follow each other."""
        ranges = self._routing.ranges(table)
        assert ranges is not None
        asked = [
            (part.partition, replace(request, lower=part.lower or FIRST, upper=part.upper))
            for part in pruned_by_range(table, ranges.within(request.lower, request.upper), request.filter)
        ] or [(ranges.owners[0], replace(request, lower=FIRST, upper=FIRST))]
        if request.reverse:
            asked.reverse()
        sources = self._begin_scans(table, asked, held)
        rows: Iterator[pa.RecordBatch] = (batch for source in sources for batch in source)
        if request.limit is not None:
            rows = first_rows(rows, request.limit)
        return Batches(sources[0].schema, rows, _index_of_scans(table, (number for number, _ in asked), sources))

    def _begin_scans(
        self, table: TableInfo, scans: Sequence[tuple[int, ScanRequest]], held: _Held | None
    ) -> list[Batches]:
        """Those of these partitions. A moment that is to be chosen is a little ahead, so that each has heard of it when it comes."""
        moment = scans[0][1].moment
        if moment != CHOOSE:
            return self._alike(table, lambda: self._begin_at(table, scans, held, moment))
        ahead_us = max(MOMENT_AHEAD_US, ANNOUNCE_US * len(scans))
        while True:
            moment = int(self.part(table, scans[0][0]).backend.status()["time_us"]) + ahead_us
            try:
                return self._begin_scans(
                    table, [(number, replace(each, moment=moment)) for number, each in scans], held
                )
            except UsageError as error:
                if MOMENT_OVER not in str(error) or ahead_us > MOMENT_AHEAD_MAX_US:
                    raise
            ahead_us *= 2

    def _begin_at(
        self,
        table: TableInfo,
        scans: Sequence[tuple[int, ScanRequest]],
        held: _Held | None,
        moment: int | None,
    ) -> list[Batches]:
        """Few partitions hear of a moment by their scans, many by a call that does not wait for it."""

        def announce(time_us: int, scan: tuple[int, ScanRequest]) -> bool:
            part = self.part(table, scan[0])
            if not isinstance(part.backend, AnnouncedBackend):
                return False
            part.backend.announce_moment(part.info.name, time_us)
            return True

        at_once = moment is not None and (
            len(scans) <= CALLS_MAX or not all(self._each(partial(announce, moment), scans))
        )
        requests = dict(scans)
        short = self.writer(table) if held is None and moment is None and len(scans) > 1 else None
        found, asked = ({}, {}) if short is None else short.scan_each(requests, scans[0][1].consistency)

        def begin(number: int) -> Batches:
            if number in asked:
                return asked[number]()
            part = self.part(table, number)
            return part.backend.scan(part.info, requests[number]) if held is None else held(part, requests[number])

        left = [number for number in requests if number not in found]
        found.update(zip(left, self._each(begin, left, at_once), strict=True))
        return [found[number] for number in requests]

    def _alike[A: _Answer](self, table: TableInfo, ask: Callable[[], list[A]]) -> list[A]:
        """What `ask` hears of several partitions, all in the same columns: soon after `table` was altered some have the former ones."""
        deadline = until(self._ready_s)
        while True:
            answers = ask()
            if all(answer.schema.equals(answers[0].schema) for answer in answers) and self._agree(table, answers):
                return answers
            if time.monotonic() > deadline:
                raise UnavailableError(
                    f"table {table.name!r} is altered all the time, or some partitions cannot follow: retry"
                )
            present = self._catalog.find(table.name)
            if present is not None and present.origin == table.origin:
                self.ready(present)

    def _agree(self, table: TableInfo, answers: Sequence[_Answer]) -> bool:
        """Whether names mean the same columns in all scans among `answers`, which the few that were asked for need not show."""
        ids = {answer.definition for answer in answers if isinstance(answer, Batches)} - {None}
        if len(ids) < 2 or (present := self._catalog.find(table.name)) is None:
            return True
        read = [each for each in present.definitions if id_there(each.id, present.home) in ids]
        return all(names_agree(*pair) for pair in itertools.combinations(read, 2))

    @in_time
    def changes(self, table: TableInfo, requests: Mapping[int, ChangesRequest]) -> dict[int, Subscription]:
        """The changes of some partitions of `table`, and of those that lie together with it, as `requests` say."""
        begun: dict[int, Subscription] = {}
        failed = Event()

        def begin(number: int) -> None:
            begun[number] = self._follow(table, number, requests[number])
            if failed.is_set():
                end(number)

        def end(number: int) -> None:
            if (stream := begun.pop(number, None)) is not None:
                stream.close()

        try:
            self._each(begin, [*requests])
        except BaseException:
            failed.set()  # Others may still be beginning.
            for number in requests:
                end(number)
            raise
        return begun

    def _follow(self, table: TableInfo, number: int, request: ChangesRequest) -> Subscription:
        """The changes of one partition. Who names an entry also gets those of a table that is gone."""
        try:
            backend = cast(FollowedBackend, self.part(table, number).backend)
            there = tuple(self.part(each, number).info for each in request.tables)
            return backend.changes(replace(request, tables=there))
        except UsageError as error:
            if request.since is None or not is_dropped(error):
                raise
        try:
            backend = cast(FollowedBackend, self._open(table, number))
        except UnavailableError:
            self._check_there(table)  # Without a cluster: nothing is left of it.
            raise
        return backend.changes(replace(request, tables=tuple(map(named_there, request.tables))))

    def ranges_after(self, table: TableInfo, splits: int) -> KeyRanges:
        """Which partition of `table` has which keys, as the catalog says when it knows of so many splits."""
        return self._routing.after(table, splits)

    @property
    def catalog(self) -> Backend:
        """Which tables there are, and those without partitions."""
        return self._catalog

    # -- what the catalog knows ------------------------------------------------------------------------------------------

    def create_table(
        self, name: str, schema: pa.Schema, key: Sequence[str], options: TableOptions, local: bool
    ) -> TableInfo:
        return self._catalog.create_table(name, schema, key, options, local)

    @in_time
    def alter_table(self, table: TableInfo, change: Alteration) -> TableInfo:
        self._settle_ids(self._written.of(table))
        if to_promise(table, change):
            info = alter_all(self._catalog, table, change, partial(self._promise, table))
        else:
            info = self._catalog.alter_table(table, change)
        if info.partitioning is not None:
            try:
                self.ready(info)
            except UnavailableError as error:
                raise OutcomeUnknownError(
                    f"table {table.name!r} is altered, and some partitions may still have the former columns ({error}): they follow by "
                    "themselves when they are there; look the table up again"
                ) from error
        return info

    def _promise(self, table: TableInfo, number: int, floats: Alteration) -> None:
        """Have all partitions answer, and raise what one of them said."""

        def promise(each: int) -> MarbleError | None:
            try:
                part = self.part(table, each)
                part.backend.alter_jointly(part.info, number, floats)
            except MarbleError as error:
                return error
            return None

        for refusal in filter(None, self._each(promise, range(_division(table).count))):
            raise refusal

    def alter_jointly(self, table: TableInfo, number: int, change: Alteration | None) -> int:
        return self._catalog.alter_jointly(table, number, change)

    def index_table(self, table: TableInfo, columns: Sequence[str], *, dropped: bool) -> bool:
        return self._catalog.index_table(table, columns, dropped=dropped)

    @in_time
    def drop_table(self, table: TableInfo) -> int:
        index = self._catalog.drop_table(table)
        if table.partitioning is not None:
            self._dropped.add(table.origin)
            for definition in table.definitions:
                for kept in (self._gatherings, self._single_rows, self._spreaders, self._codecs):
                    kept.pop(definition.id, None)
            places = [(table.home, number) for number in range(table.partitioning.count)]
            if any(each.lies_with(table) for each in self._catalog.tables()):
                ids = {each.id for each in table.definitions}
                known = [self._parts.get(place, {}) for place in places]
                self._await_dropped(table, [parts.pop(id_) for parts in known for id_ in ids & parts.keys()])
            else:
                self._drop_parts([part for place in places for part in self._parts.pop(place, {}).values()])
        return index

    def _drop_parts(self, parts: Sequence[Part]) -> None:
        """The nodes end the groups by themselves, a moment later. Until then nothing more is to be written there."""

        def drop(part: Part) -> None:
            with contextlib.suppress(MarbleError):
                part.backend.drop_table(part.info)
            end(part.backend)

        def end(backend: Backend) -> None:
            if isinstance(backend, RetiringBackend):
                backend.retire()
            else:
                backend.close()

        for late in self._late(drop, parts):
            end(late.backend)  # Whoever asks for a leader that is gone gives up.

    def _await_dropped(self, table: TableInfo, parts: Sequence[Part]) -> None:
        """The groups stay for the tables that lie there, too, and their leaders drop this one in a moment."""
        deadline = until(DROP_S)

        def look(part: Part) -> None:
            with contextlib.suppress(MarbleError):
                while (
                    (found := part.backend.find(table.name)) and as_there(table, found) and time.monotonic() < deadline
                ):
                    self._closed.wait(READY_WAIT_S)

        self._late(look, parts)

    def _late(self, act: Callable[[Part], None], parts: Sequence[Part]) -> list[Part]:
        """Have `act` done with all `parts`; those with which it has not ended within `DROP_S`."""
        acting = {self._threads().submit(partial(act, part)): part for part in parts}
        wait_for_all(acting, DROP_S)
        return [part for future, part in acting.items() if not future.done()]

    def tables(self) -> Sequence[TableInfo]:
        return self._catalog.tables()

    def find(self, name: str) -> TableInfo | None:
        return self._catalog.find(name)

    def lease(self, request: LeaseRequest, timeout_s: float | None) -> int:
        return self._catalog.lease(request, timeout_s)

    def await_lease(
        self, name: str, free_s: float, timeout_s: float, waited_s: float = 0.0, detached: bool = False
    ) -> bool | Future[int]:
        return self._catalog.await_lease(name, free_s, timeout_s, waited_s, detached)

    def status(self) -> dict[str, Any]:
        return self._catalog.status()

    def checkpoint(self, path: str | os.PathLike[str]) -> int:
        return self._catalog.checkpoint(path)

    def give_up(self, refusal: Callable[[], MarbleError]) -> None:
        """Nobody waits for a partition any more: who would gets a `refusal`. It does not wait; `close` is to follow."""
        self._refusal = refusal
        self._closed.set()

    def close(self) -> None:
        """Idempotent. The catalog stays open."""
        self._closed.set()
        self._end_gatherings()
        self._first_writes.close()
        self._has_ended, self._parts = True, {}
        for opened in self._opened.valuerefs():
            if (backend := opened()) is not None:
                backend.close()
        self._end_pool()

    def end_threads(self) -> None:
        """The catalog has stopped, and nobody may ever `close` this. Later calls hear from the catalog what is wrong."""
        self._end_gatherings()
        self._first_writes.close()
        self._end_pool()

    def _end_gatherings(self) -> None:
        with self._lock:
            gatherings = dict(self._gatherings)
        for id_, gathering in gatherings.items():
            gathering.close()
            self._gatherings.pop(id_, None)  # Only now: who closes at the same time is to wait for it, too.

    def _end_pool(self) -> None:
        with self._lock:
            pool, self._pool = self._pool, None
        if pool is not None:
            pool.end()
            pool.join(None if self.timeout_s is None else THREADS_END_S)


def _begin_in(group: int, part: GroupPart) -> Begun | None:
    """The first attempt at a transaction that is all in one partition."""
    begin = getattr(part.backend, "begin_change", None)
    begun: Begun | None = None if begin is None else begin(part.changes, part.conditions)
    if begun is None:
        return None
    answer, finish = PartialOutcomes("", 1, group), begun.finish
    answer.wait_for(0, begun.answer)
    return Begun(answer, finish and (lambda: GroupIndexes.of({group: finish()})), begun.patience_s)


def _place(table: TableInfo, number: int, said: tuple[Part, Mapping[str, Any]] | None) -> PartitionPlace:
    if said is None or not said[1]["members"]:
        return PartitionPlace(number, _division(table).voters[number], None, None)
    _, status = said
    return PartitionPlace(number, tuple(status["members"]), status["leader_id"] or None, status["leader_endpoint"])


def bytes_there(part: Part, status: Mapping[str, Any]) -> int:
    """About how many bytes a partition takes of its table, as its group says by `status`."""
    sizes = status["table_bytes"]
    # Alone it is the table, whatever its id is now.
    return int(sizes.get(str(part.info.id), 0)) if len(sizes) > 1 else sum(map(int, sizes.values()))


def _known_there(backend: Backend, table: TableInfo, confirm_s: float) -> TableInfo | None:
    """`table` as it is known to a partition; None if that does not know it yet. `confirm_s`: how long its leader is waited for."""
    present = backend.known(table.name) if isinstance(backend, ReplicatedBackend) else None
    if present is not None and (info := as_there(table, present)) is not None:
        return info
    with within(confirm_s):
        present = backend.find(table.name)
    return None if present is None else as_there(table, present)


def _part_of(backend: Backend) -> GroupPart:
    # To ask a protocol what it has takes longer than all else here.
    return GroupPart(cast(JointBackend, backend))


def _in_parts(changes: Sequence[TableChange], conditions: Sequence[TableCondition]) -> bool:
    """Whether a partition has a part in this transaction."""
    for change in changes:
        if change.table.partitioning is not None:
            return True
    for each in conditions:  # noqa: SIM110 (a generator takes longer)
        if each.table.partitioning is not None or each.place is not None:
            return True
    return False


def _of_ranges(change: TableChange, ranges: KeyRanges) -> dict[int, TableChange]:
    """What each partition deletes of a range of keys. If that is empty, one deletes nothing, and gives an index."""
    parts = [part for part in ranges.within(change.lower, change.upper) if change.partition in (None, part.partition)]
    found = {part.partition: replace(change, lower=part.lower, upper=part.upper) for part in parts}
    return found or {ranges.owners[0]: replace(change, lower=FIRST, upper=FIRST)}


def _index_in(table: TableInfo, number: int, index: int) -> int:
    """What an `index` that a call about all of `table` gave is in one partition."""
    if isinstance(index, GroupIndexes):
        return index.at(table.group(number))
    return own_index(number, index) if _is_ranged(table) else index


def _index_of_look_ups(table: TableInfo, indexes: Mapping[int, int]) -> GroupIndexes:
    """`indexes`, which are by partition, as one."""
    number, index = next(iter(indexes.items()))
    plain = index_of(number, index) if _is_ranged(table) else index  # For who keeps that of one partition as a number.
    return GroupIndexes.of({table.group(each): at for each, at in indexes.items()}, plain)


def _index_of_scans(table: TableInfo, numbers: Iterable[int], sources: Sequence[Batches]) -> GroupIndexes:
    return GroupIndexes.of({table.group(at): source.index or 0 for at, source in zip(numbers, sources, strict=True)})


def _is_ranged(table: TableInfo) -> bool:
    return table.partitioning is not None and table.partitioning.ranges is not None


def _present(catalog: Backend, table: TableInfo) -> TableInfo:
    """`table` as `catalog` has it now. Raises UsageError if it is gone."""
    known = catalog.find(table.name)
    if known is None and isinstance(catalog, CountingBackend):
        # A node lists no table that the caller may not read: only a read tells him so.
        with contextlib.suppress(UsageError):
            catalog.count_rows(table, "linearizable")
    if known is None or known.origin != table.origin:
        raise (table_unlisted if known is None else table_dropped)(table.name)
    return known


def _division(table: TableInfo) -> Partitioning:
    assert table.partitioning is not None
    return table.partitioning


def _refuse_index(table: TableInfo, at_index: int | None) -> None:
    if at_index is not None:
        raise UsageError(
            f"table {table.name!r} has partitions, each with indexes of its own: read one of them, with Table.partition(number)"
        )
