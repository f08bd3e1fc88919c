"""Tables as a user sees them.

Rule 1: a mistake of the caller is found here, before anything is sent: `UsageError`, nothing replicated.

Thread safety: every object here may be used from many threads at once.
"""

from __future__ import annotations

import contextlib
import copy
import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import replace
from datetime import date, datetime
from decimal import Decimal
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal, cast, overload
from uuid import UUID

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from marble._core.router import Pending
from marble._core.rows import columns_in, copied, first_row, key_bounds
from marble.database.alteration import Wanted, alteration_of, left_to_do, not_added
from marble.database.arguments import (
    absence,
    dividing_values,
    is_in_memory,
    key_batch,
    key_values,
    keys_for,
    one_batch,
    own_rows,
    row_batch,
    rows_for,
    sole_batch,
    without_uuids,
)
from marble.database.blocks import TransactionRoute, open_block, refuse_in_block, workspace_of
from marble.database.changes import Changes
from marble.database.entries import fits, gathered, parts
from marble.database.exit_writes import note_pending
from marble.database.history import Replay, at_entry
from marble.database.partition_changes import PartitionChanges, begin_each, is_of_another, positions
from marble.database.prefixes import REQUEST, answers, prefix_ranges
from marble.database.range_changes import begin_ranges
from marble.database.ranges import key_range, within
from marble.database.read_arguments import Consistency, check_consistency, check_count, check_scan
from marble.database.updates import updated_rows
from marble.database.window import WriteWindow, at_batch, noted, nothing_done
from marble.database.workspace import Workspace
from marble.errors import InvariantError, MarbleError, UsageError
from marble.lsm.keyrange import NOTHING, disjoint
from marble.lsm.view import in_one_batch
from marble.model.batches import Batches, Unbroken, read_whole
from marble.model.changes import ChangesRequest
from marble.model.joint_changes import CATALOG_GROUP
from marble.model.metadata import annotate, with_metadata
from marble.model.refusals import table_dropped, too_large
from marble.model.requests import ScanRequest, TableChange, TableCondition
from marble.model.schema import TableInfo, to_batches
from marble.router.indexes import GroupIndexes, index_in
from marble.router.key_routing import FIRST, index_of
from marble.router.partition_reads import CHOOSE
from marble.router.partitions import TablePartitions
from marble.router.positions import INDEX_BITS, is_foreign, log_index, position
from marble.router.route import GroupRoute, Route
from marble.router.router import Router
from marble.runtime import deadlines
from marble.types import EntryKind

if TYPE_CHECKING:
    import pandas

    from marble.database.dataset import TableDataset

ROOMY_ENTRY_BYTES: Final = 128 * 1024
"""All batches that the native check accepts fit into an entry of this size. Where entries are smaller, rows are measured."""


CONVERTED_BYTES_MAX: Final = 64 << 20
"""Of rows that a `write` keeps between validating and sending them."""

_PLAIN_VALUES: Final = frozenset({bytes, str, int, bool, datetime, date, Decimal, UUID})
"""Types of values that are a key by themselves, and of which a row may be found without Arrow."""

_WRITE: Final = EntryKind.WRITE

_NOT_IN_PYTHON: Final = (OverflowError, ValueError)
"""What PyArrow raises for a moment after the year 9999, or for nanoseconds without pandas."""


class Table:
    """A replicated table: rows of one Arrow schema, at most one for each value of the primary key."""

    _work: Workspace | None = None
    """The transaction that its calls belong to, on whichever thread."""

    def __init__(self, router: Router, info: TableInfo, route: Route | None = None) -> None:
        self._router = router
        self._all: TableInfo | None = None
        """The table of which this is partition `_number`; None: it is a whole one."""
        self._number = 0
        self._divider: TablePartitions | None = None
        """Says which rows are this partition's, if a hash does: its group would take any."""
        self._replay: Replay | None = None
        """Only a table from ``create_table`` has it."""
        self._is_roomy = router.entry_bytes_max >= ROOMY_ENTRY_BYTES
        self._know(info, route)

    def _know(self, info: TableInfo, route: Route | None = None) -> None:
        """The table is as `info` says. Another thread may alter it, so a call reads `info`, `plain` or `_route` only once."""
        self.info = info
        self._route = route = route or self._router.route(info)
        self.plain = info, route.plain

    def _workspace(self) -> Workspace | None:
        """The transaction that a call belongs to."""
        if self._work is not None and self._work.is_open:
            return self._work
        return None if open_block.get() is None else workspace_of(self._router)

    def _within(self, work: Workspace | None) -> Table:
        """This table for other threads that act for `work`, until that ends."""
        if work is None:
            return self
        table = copy.copy(self)
        table._work = work
        return table

    def _reader(self, validate: bool, at_index: int | None = None) -> Route | TransactionRoute:
        """Past states are the same inside a transaction."""
        if at_index is not None or (work := self._workspace()) is None:
            return self._route
        return TransactionRoute(work, self._route, self.whole, None if self._all is None else self._number, validate)

    @property
    def name(self) -> str:
        """The table's name."""
        return self.info.name

    @property
    def schema(self) -> pa.Schema:
        """The table's columns, with the metadata that they were given."""
        info = self.info
        return with_metadata(info.schema, info.options.metadata)

    @property
    def key(self) -> tuple[str, ...]:
        """Names of the key columns."""
        return self.info.key

    @property
    def partitions(self) -> int:
        """Over how many Raft groups the rows are spread; 0 if all are in one."""
        return 0 if self.info.partitioning is None else self.info.partitioning.count

    def partition(self, number: int) -> Table:
        """One partition as a `Table`, with its own log indexes, change feed and transactions.

        Its `write` refuses rows that belong elsewhere. A transaction finds rows by their keys, as in the whole table.
        """
        if type(number) is not int or not 0 <= number < self.partitions:
            raise UsageError(
                f"table {self.name!r} has no partition {number!r}: it has {self.partitions}, counted from 0"
            )
        partitions = self._router.partitions(self.info)
        part = partitions.part(number)
        made = Table(self._router, part.table, part)
        made._all, made._number, made._divider = self.info, number, None if partitions.is_ranged else partitions
        return made

    @property
    def whole(self) -> TableInfo:
        """The table as its database knows it, also if this is one of its partitions, which has other ids."""
        return self.info if self._all is None else self._all

    def _check_in(self, router: Router, find: Callable[[str], Table]) -> Table:
        """Itself, if the database of `router` has it. Changes name a table by its id, which another table may have there."""
        if self._router is not router and not find(self.name).info.is_same_table(self.whole):
            raise UsageError(f"table {self.name!r} is one of another database: look it up by name in this one")
        return self

    def _index_in_whole(self, index: int | None) -> int | None:
        """What `index`, which a read of this table gave and somebody kept as a plain number, is for conditions on `whole`."""
        index = log_index(index)
        ranged = (
            self._all is not None and self._all.partitioning is not None and self._all.partitioning.ranges is not None
        )
        is_bare = type(index) is int and 0 <= index < 1 << INDEX_BITS
        return index_of(self._number, cast(int, index)) if ranged and is_bare else index

    def _marked(self, index: int) -> int:
        """`index`, which this table's own group gave, so that it says which that is: keys move, and tables are made anew."""
        if isinstance(index, GroupIndexes):
            return index
        if self._all is None or not index:
            return int(index)
        return GroupIndexes.of({self._all.group(self._number): index})

    def _own_index(self, index: int | None, what: str) -> int | None:
        """`index`, checked. Of one that knows several groups, a partition or a table without any takes its own."""
        if isinstance(index, GroupIndexes) and self.info.partitioning is None:
            return index_in(CATALOG_GROUP if self._all is None else self._all.group(self._number), index, what)
        if is_foreign(self.whole, index):
            raise UsageError(
                f"{what} is a position in another table than {self.name!r}, or in one of that name that was dropped: follow its changes "
                "with snapshot=True, which gives the present rows first"
            )
        return check_count(log_index(index), what)

    def partitions_of(self, rows: object) -> pa.Int32Array:
        """The number of the partition of each of `rows`, which are Arrow data with the columns that the table is partitioned by."""
        if self.info.partitioning is None:
            raise UsageError(f"table {self.name!r} has no partitions")
        by, batch = self.info.partitioning.by, one_batch(rows)
        if missing := [name for name in by if name not in batch.schema.names]:
            raise UsageError(f"table {self.name!r} is partitioned by {[*by]}, and the rows lack {missing}")
        keys = key_batch(TableInfo(self.info.id, self.name, self.info.schema, by), batch.select(by))
        partitions = self._router.partitions(self.info)
        partitions.divider.check_numbers(keys)
        order, places = partitions.divide(keys)
        numbers = np.empty(len(keys), np.int32)
        for number, (start, end) in places.items():
            numbers[order[start:end].to_numpy()] = number
        return pa.array(numbers)

    def partition_of(self, values: object) -> int:
        """The number of the partition for these values of the partitioning columns.

        A single value, or a tuple of them where there are several columns. With range partitioning it uses the last known ranges, which
        `Database.table` refreshes.
        """
        number: int = self.partitions_of(dividing_values(self.info, values))[0].as_py()
        return number

    def __repr__(self) -> str:
        return f"<marble.Table {self.name!r} key={list(self.key)} columns={self.schema.names}>"

    def alter(
        self,
        *,
        add: Mapping[str, pa.DataType | pa.Field] | pa.Schema | None = None,
        drop: Sequence[str] = (),
        rename: Mapping[str, str] | None = None,
        widen: Mapping[str, pa.DataType | pa.Field] | None = None,
        default: Mapping[str, object] | None = None,
        exist_ok: bool = False,
    ) -> int:
        """Change the table's columns atomically, without rewriting stored rows.

        ::

            orders.alter(add={"note": pa.string()}, widen={"price": pa.decimal128(20, 4)})

        This object then has the new schema version. Other `Table` objects keep theirs: names in their writes mean the columns of that
        version, and their reads give the present columns. `Database.table` returns one with the present version.

        Parameters
        ----------
        add
            Columns to append: types by name, or fields, which may say ``nullable=False``. Writers may leave
            them out.
        drop
            Names of the columns to remove.
        rename
            New names of columns by the old ones.
        widen
            Wider types by column: more bits, more digits, ``large_string``; a field makes a column nullable.
        default
            Values of new columns in existing rows, and in rows written without them. None: null.
        exist_ok
            Skip changes that were already made, so that programs can run their migrations at every start. On a table of
            ``create_table(exist_ok=True)``, that includes changes that were made once, in the order of the calls. Without it, only columns
            that were added with the same type and default are skipped, and a call that would change nothing.

        Returns
        -------
        int
            The log index of the change. Reads of earlier states have the earlier columns. It is not an index of any partition.

        Raises
        ------
        UsageError
            The change is not possible, for example because it alters the key or narrows a type. The message says what to do instead.
        """
        if self._all is not None:
            raise UsageError(f"all partitions of table {self.name!r} have the same columns: alter the whole table")
        refuse_in_block(self._router, "Table.alter")
        wanted = Wanted(add, drop, rename, widen, default)
        present, replay = self._present(), self._replay
        remaining = not_added if not exist_ok else left_to_do if replay is None else replay.take
        while (left := remaining(present, wanted)) is not None and (change := alteration_of(present, left)) is not None:
            try:
                before, present = present, self._router.alter_table(present, change)
                if replay is not None:
                    replay.note(before, present)
                break
            except UsageError:
                refused, present = present, self._present()
                if present.id == refused.id:
                    raise
                # Another one was faster, and may have asked for the same.
        self._know(replay.meant(present) if replay is not None and exist_ok else present)
        index = 0 if present.lineage is None else present.lineage.since
        return index if present.partitioning is None else GroupIndexes.of({CATALOG_GROUP: index})

    def _present(self) -> TableInfo:
        """The table as it is now."""
        present = self._router.find(self.name)
        if present is None or not present.is_same_table(self.info):
            raise table_dropped(self.name)
        return present if self._replay is None else self._replay.complete(present)

    def write(self, data: object, *, if_absent: bool = False) -> int:
        """Upsert rows: a row replaces the one with the same key; of equal keys in a batch the last counts.

        In a table with merge operators a row is merged into the one with the same key, and equal keys of a batch in order.

        A write that merges, appends or has `if_absent` is a transaction. Other writes are safe to repeat, and take effect batch by batch
        in each partition. Data in memory is validated whole before any of it is sent. In a block, the write belongs to the block.

        Parameters
        ----------
        data
            Anything with ``__arrow_c_stream__`` or ``__arrow_c_array__`` that has the table's columns, in any order. Those with a
            merge operator may be missing: then they stay as they are. Of a pandas DataFrame, NaN is null, and an index with a
            column's name is that column. Or a dict by column name, or a list of dicts or named tuples; a column that a row lacks
            gets its default, or null.
        if_absent
            Write only if there is no row yet with any of the keys.

        Returns
        -------
        int
            The index at which the last batch is committed, durable on a majority, and readable; 0 without rows or in a block. Others may
            have written rows of earlier batches before that, which ``unchanged_since`` does not see. Small writes of other rows that are
            concurrent may get the same index.

        Raises
        ------
        UsageError
            If a batch does not fit the table (see `marble.database.rows.conform`), or a row is larger than ``max_entry_size``.
        UnavailableError
            Nothing of the batch that a note on the error names was replicated: retry later, from that batch on.
        OutcomeUnknownError
            That batch may or may not have been written. Writing it again is harmless unless someone else wrote the
            same keys in between, or the table has merge operators.
        ConditionError
            With `if_absent`: there is such a row, and nothing was written.

        If a note on the error names a batch, those before it are written, and some after it may be.
        """
        if (self._work is not None or open_block.get() is not None) and (work := self._workspace()) is not None:
            self._write_in(work, data, if_absent)
            return 0
        if if_absent:
            return self._marked(self._write_stream(data, if_absent))
        route = self._route
        try:
            rows = route.plain.rows_of(data) if self._is_roomy and self._divider is None else None
            if rows is None or not (rows is data or fits(rows, ROOMY_ENTRY_BYTES)):  # A dict may have any size.
                data = rows_for(route.table, data, route.plain)
                rows = self._one_entry(route.table, data)
            index = None if rows is None else self._router.run(route.change_rows(_WRITE, rows))
        except MarbleError as error:
            raise noted(error, at_batch(1, self.name)) from error.__cause__
        if index is None:
            index = self._write_stream(data)
        return index if self._all is None else self._marked(index)

    def _one_entry(self, info: TableInfo, data: object) -> pa.RecordBatch | None:
        """The rows of `data` as they are to be written, if they are one batch that fits into an entry."""
        batch, bytes_max = sole_batch(data), self._router.entry_bytes_max
        if batch is None or not fits(batch, bytes_max):
            return None
        return rows if fits(rows := self._rows(info, batch), bytes_max) else None

    def _rows(self, info: TableInfo, batch: pa.RecordBatch) -> pa.RecordBatch:
        """`batch` as it is to be written. Raises UsageError if it does not fit, or is for another partition."""
        known, plain = self.plain
        rows = plain.rows_of(batch) if known is info else None
        if rows is None:
            rows = row_batch(info, batch)
        return self._in_partition(rows)

    def _in_partition(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        if self.info.options.explicit_partitions:
            self._router.partitions(self.whole).divider.check_numbers(rows)
        if self._divider is not None and self._divider.sole_number(rows) != self._number:
            raise UsageError(
                f"table {self.name!r}: some of these rows are not of partition {self._number}: write them into the whole table"
            )
        return rows

    def _write_in(
        self, work: Workspace, data: object, if_absent: bool, before_each: Callable[[], object] = lambda: None
    ) -> None:
        """Add a write to a transaction."""
        route, table = self._route, self.whole
        work.join(table)
        rows = route.plain.rows_of(data) if isinstance(data, dict | list) and self._divider is None else None
        batches = self._owned(route, data, before_each) if rows is None else [rows]
        changes = (TableChange(_WRITE, table, each) for each in batches)
        work.add(changes, route, if_absent=if_absent)

    def _owned(self, route: Route, data: object, before_each: Callable[[], object]) -> Iterator[pa.RecordBatch]:
        """The rows of `data` as they are to be written, in memory that the caller cannot change."""
        info, bytes_max = route.table, self._router.entry_bytes_max

        def pieces() -> Iterator[pa.RecordBatch]:
            for batch in to_batches(rows_for(info, data)):
                for part in parts(batch, bytes_max) if batch.num_rows else ():
                    before_each()
                    yield self._rows(info, copied(part))

        return gathered(pieces(), bytes_max)

    def _write_stream(
        self, data: object, if_absent: bool = False, before_each: Callable[[], object] = lambda: None
    ) -> int:
        """As `write`, of many batches or large ones. An error that `before_each` raises before one is sent ends it there."""
        route = self._route
        if if_absent or route.table.options.accumulates:
            work = Workspace(self._router)
            try:
                self._write_in(work, data, if_absent, before_each)
                return work.run() or 0
            finally:
                work.close()
        given = rows_for(route.table, data)
        if is_in_memory(given):
            return self._write_pieces(route, self._validated(route, given), before_each)
        # A stream may reuse its memory for the next batch while this one is in flight.
        return self._write_pieces(route, self._pieces(route, map(copied, to_batches(given))), before_each)

    def _write_pieces(
        self, route: Route, pieces: Iterable[tuple[pa.RecordBatch, bool]], before_each: Callable[[], object]
    ) -> int:
        with WriteWindow(self.name, before_each) as window:
            for rows, is_cut in pieces:
                window.is_cut |= is_cut
                self._submit(window, route, _WRITE, rows)
            return window.finish()

    def _pieces(self, route: Route, batches: Iterable[pa.RecordBatch]) -> Iterator[tuple[pa.RecordBatch, bool]]:
        """The rows of `batches` as they are to be written, an entry at a time; and whether they are cut out of a batch."""
        bytes_max = self._router.entry_bytes_max
        for batch in batches:
            # Cut first, so that not all of a large one is there twice; then its rows may take more than they did.
            for part in parts(batch, bytes_max) if batch.num_rows else ():
                for rows in parts(self._rows(route.table, part), bytes_max):
                    yield rows, rows.num_rows < batch.num_rows

    def _validated(self, route: Route, data: object) -> Iterable[tuple[pa.RecordBatch, bool]]:
        """`_pieces` of data in memory, once all are known to be valid. If converted ones take much memory, they are converted twice."""
        batches = [*to_batches(data)]
        pool, pieces = pa.default_memory_pool(), list[tuple[pa.RecordBatch, bool]]()
        limit, is_kept = pool.bytes_allocated() + CONVERTED_BYTES_MAX, True
        for piece in self._pieces(route, batches):
            self._check_size(route, piece[0])
            is_kept = is_kept and pool.bytes_allocated() <= limit
            pieces.append(piece)
            if not is_kept:
                pieces.clear()
        return pieces if is_kept else self._pieces(route, batches)

    def _if_absent(self, info: TableInfo, rows: pa.RecordBatch) -> tuple[list[TableChange], list[TableCondition]]:
        table = self._all or info
        return [TableChange(_WRITE, table, rows)], [absence(table, rows)]

    def _submit(self, window: WriteWindow, route: Route, kind: EntryKind, batch: pa.RecordBatch) -> None:
        window.make_room(nbytes := batch.nbytes)
        window.add(self._router.submit(self._change_of(route, kind, batch)), nbytes, batch.num_rows)

    def _change_of(self, route: Route, kind: EntryKind, batch: pa.RecordBatch) -> Pending:
        self._check_size(route, batch)
        return route.change_rows(kind, batch)

    def _check_size(self, route: Route, batch: pa.RecordBatch) -> None:
        """Raise UsageError if `batch` is too large. In a table with partitions, each may get an entry's worth."""
        limit = self._router.entry_bytes_max
        if not fits(batch, limit):
            for part in route.divide(batch):
                if (nbytes := pa.ipc.get_record_batch_size(part)) > limit:
                    raise too_large(nbytes, limit)

    def write_async(self, data: object) -> Future[int]:
        """Upsert the rows of `data`, all of them at one index, without waiting for it.

        A thread's changes take effect in the order of its calls. Small concurrent writes of different keys may share an entry
        and its index. At exit the process waits for pending writes, and ends with status 1 if they fail.

        Parameters
        ----------
        data
            As for `write`; several batches are joined into one. Borrowed memory is copied, so it may be reused at once.

        Returns
        -------
        concurrent.futures.Future
            The index, once the entry is committed, durable on a majority, and readable; or an error as from `write`.
            Its callbacks run one after the other on a thread of the database.

        Raises
        ------
        UsageError
            At once, if the rows do not fit the table.
        LimitError
            If too many earlier writes have had no answer for the time of a call.
        """
        if open_block.get() is not None:
            refuse_in_block(self._router, "Table.write_async", "use write, which does not wait inside a block")
        if (change := self._write_of(data)) is None:
            return nothing_done()
        future = self._router.submit(change)
        note_pending(change)
        return future

    def _write_of(self, data: object) -> Pending | None:
        """The write of all rows of `data`, copied if need be; None if there are none."""
        route = self._route
        batch = own_rows(route.table, route.plain, data)
        if self._is_roomy and self._divider is None and route.plain.rows_of(batch) is not None:
            return route.change_rows(_WRITE, batch)
        return self._change_of(route, _WRITE, self._rows(route.table, batch)) if batch.num_rows else None

    def update(self, data: object) -> int:
        """Set only the given columns of some rows, to null too, without reading them. It is a transaction, or part of the open one.

        A key without a row gets one, with defaults or nulls in the other columns. Not for tables with merge operators.

        Parameters
        ----------
        data
            As for `write`, with the key columns and some of the others. Each dict of a list may have other columns.

        Returns
        -------
        int
            As `write`.
        """
        if (work := self._workspace()) is not None:
            self._update_in(work, data)
            return 0
        with contextlib.closing(Workspace(self._router)) as work:
            self._update_in(work, data)
            return self._marked(work.run() or 0)

    def _update_in(self, work: Workspace, data: object) -> None:
        work.join(table := self.whole)
        batches = map(self._in_partition, updated_rows(self.info, data, self._router.entry_bytes_max))
        work.add(TableChange(EntryKind.UPDATE, table, rows) for rows in batches)

    def delete(self, keys: object) -> int:
        """Delete the rows with these keys; keys without a row are ignored.

        Parameters
        ----------
        keys
            As for `get_many`, or one key as for `get`. More than fit into an entry of the log, which are above a million, take
            several, one after the other.

        Returns
        -------
        int
            The index at which the deletion is committed, durable on a majority, and visible; 0 without keys or in a block.
        """
        if (work := self._workspace()) is not None:
            self._delete_in(work, keys)
            return 0
        return self._delete(keys)

    def _delete_in(self, work: Workspace, keys: object) -> None:
        batch = copied(self._keys(keys))
        work.join(self.whole)
        work.add([TableChange(EntryKind.DELETE, self.whole, batch)] if batch.num_rows else (), self._route)

    def _delete(self, keys: object, before_each: Callable[[], object] = lambda: None) -> int:
        """`before_each`: as for `_write_stream`."""
        route, batch, bytes_max = self._route, self._keys(keys), self._router.entry_bytes_max
        if batch.num_rows and fits(batch, bytes_max):
            return self._router.run(route.change_rows(EntryKind.DELETE, batch))
        with WriteWindow(self.name, before_each) as window:
            window.is_cut = True
            for part in parts(batch, bytes_max) if batch.num_rows else ():
                self._submit(window, route, EntryKind.DELETE, part)
            return window.finish()

    def _keys(self, keys: object) -> pa.RecordBatch:
        """What `delete` takes, as a batch."""
        return keys_for(*self.plain, keys)

    def _many_keys(self, keys: object) -> pa.RecordBatch:
        """What `get_many` takes, as a batch."""
        return self._keys(keys) if type(keys) is list else key_batch(self.info, keys)

    def delete_range(self, *, prefix: object = None, between: object = None) -> int:
        """Delete all rows whose keys lie in a range; at least one of the parameters must be given.

        Parameters
        ----------
        prefix, between
            As for `scan`. ``between=(None, None)`` means all rows.

        Returns
        -------
        int
            The index at which the deletion is committed, durable on a majority, and visible.
        """
        deletion = self._deletion(prefix, between)
        if (work := self._workspace()) is not None:
            work.add([replace(deletion, apart=False)])
            return 0
        return self._router.run(self._router.change([deletion]))

    def delete_ranges(self, prefixes: object, *, between: object = None) -> int:
        """Delete the rows under each of many prefixes, in one transaction. The arguments are those of `scan_many`.

        Returns the log index; 0 without prefixes or in a block.
        """
        changes = self._deletions(prefixes, between)
        if (work := self._workspace()) is not None:
            work.add(changes)
            return 0
        return self._router.run(self._router.change(changes)) if changes else 0

    def _deletions(self, prefixes: object, between: object) -> list[TableChange]:
        table, number = self.whole, None if self._all is None else self._number
        ranges = disjoint(prefix_ranges(table, prefixes, between))
        return [TableChange(EntryKind.DELETE_RANGE, table, None, *each, number) for each in ranges]

    def _deletion(self, prefix: object, between: object) -> TableChange:
        change = delete_range(self.whole, prefix, between)
        lower, upper = self._own_keys(change.lower, change.upper)
        return replace(
            change, lower=lower, upper=upper, partition=None if self._all is None else self._number, apart=True
        )

    def _own_keys(self, lower: bytes | None, upper: bytes | None) -> tuple[bytes | None, bytes | None]:
        """Those between these bounds that it answers for, if it is a partition with a range of them: it refuses all others."""
        ranges = None if self._all is None or self._all.partitioning is None else self._all.partitioning.ranges
        own = None if ranges is None else ranges.part_of(self._number)
        if own is None:
            return lower, upper
        lower, upper = within((lower, upper), (own.lower, own.upper))
        return (lower, upper) if upper is None or (lower or b"") < upper else (own.lower or FIRST,) * 2

    @overload
    def get(
        self,
        key: object,
        *,
        consistency: Consistency = "linearizable",
        at_index: int | None = None,
        with_index: Literal[False] = False,
        validate: bool = True,
    ) -> dict[str, Any] | None: ...
    @overload
    def get(
        self,
        key: object,
        *,
        consistency: Consistency = "linearizable",
        at_index: int | None = None,
        with_index: Literal[True],
        validate: bool = True,
    ) -> tuple[dict[str, Any] | None, int]: ...
    def get(
        self,
        key: object,
        *,
        consistency: Consistency = "linearizable",
        at_index: int | None = None,
        with_index: bool = False,
        validate: bool = True,
    ) -> Any:
        """The row with this key, or None.

        Parameters
        ----------
        key
            The value of the key column; a tuple of values in key order; or a dict or named tuple by column.
        consistency
            See `Consistency`.
        at_index
            As for `scan`.
        with_index
            Return a pair: the row, and the index of the state that was read, for ``unchanged_since`` of `Transaction.require`.
        validate
            As for `scan`.
        """
        # Written for speed: the look-up itself takes less time than what stands around it.
        route: Route | TransactionRoute = self._route
        begun = time.monotonic()
        if self._work is not None or open_block.get() is not None:
            route = self._reader(validate, at_index)
        if at_index is None and not with_index:
            values: tuple[object, ...] | None = None
            if type(key) is tuple:
                values = key
            elif type(key) in _PLAIN_VALUES:
                values = (key,)
            elif type(key) is dict:
                values = key_values(self.info, key)
            if values is not None:
                known = consistency if consistency == "linearizable" else check_consistency(consistency)
                try:
                    row = route.get_row(values, known)
                    if row is False and (spelled := without_uuids(route.table, values)) is not values:
                        row = route.get_row(spelled, known)
                except _NOT_IN_PYTHON:
                    row = False  # `_row_in` says what to do.
                if row is not False:
                    return row
        at_index = self._own_index(at_index, "at_index")
        keys, timeout_s = self._keys([key]), self._router.timeout_s
        with deadlines.within(math.inf if timeout_s is None else begun + timeout_s - time.monotonic()):
            if with_index and isinstance(route, TransactionRoute):
                rows, index = route.get_many_with_index(keys, check_consistency(consistency))
            else:
                rows, index = route.get_many(keys, check_consistency(consistency), at_index)
        return (self._row_in(rows), self._marked(index)) if with_index else self._row_in(rows)

    def _row_in(self, rows: pa.RecordBatch) -> dict[str, Any] | None:
        """What the look-up of one key has found."""
        if rows.num_rows != 1:
            raise InvariantError(f"table {self.name!r}: asked for one key, got {rows.num_rows} rows")
        try:
            found: dict[str, Any] = first_row(rows) or rows.to_pylist()[0]
        except _NOT_IN_PYTHON as error:
            raise UsageError(
                f"table {self.name!r}: the row has a value that Python does not have ({error}): get_many gives it as Arrow"
            ) from None
        return found if any(value is not None for value in found.values()) else None

    def get_many(
        self,
        keys: object,
        columns: Sequence[str] | None = None,
        *,
        consistency: Consistency = "linearizable",
        at_index: int | None = None,
        validate: bool = True,
    ) -> pa.RecordBatch:
        """The rows with these keys, all of one snapshot.

        Parameters
        ----------
        keys
            A list of keys, each as for `get`; or Arrow data (anything with ``__arrow_c_stream__`` or
            ``__arrow_c_array__``) with exactly the key columns.
        consistency
            See `Consistency`.
        columns, at_index, validate
            As for `scan`.

        Returns
        -------
        pyarrow.RecordBatch
            The table's columns, all nullable; row i is for key i. Where there is no such row, every column is null,
            the key columns too. No stored row is like that.
        """
        check_consistency(consistency)
        at_index = self._own_index(at_index, "at_index")
        wanted = self._many_keys(keys)
        if wanted.num_rows == 0:
            rows = pa.RecordBatch.from_pylist([], self.info.lookup_schema)
        else:
            rows, _ = self._reader(validate, at_index).get_many(wanted, consistency, at_index)
        return self._selected(rows, columns)

    def _selected(self, rows: pa.RecordBatch, columns: Sequence[str] | None) -> pa.RecordBatch:
        if columns is not None:
            check_scan(replace(self.info, schema=rows.schema), columns, None)
            rows = rows.select(columns)
        return annotate(rows, self.info.options.metadata)

    def scan(
        self,
        columns: Sequence[str] | None = None,
        filter: pc.Expression | None = None,  # noqa: A002
        *,
        prefix: object = None,
        between: object = None,
        reverse: bool = False,
        limit: int | None = None,
        at_index: int | None = None,
        at: Literal["now"] | None = None,
        consistency: Consistency = "linearizable",
        validate: bool = True,
    ) -> Scan:
        """Rows of one snapshot in key order, as something that any Arrow tool can read.

        Parameters
        ----------
        columns
            Names of the columns wanted, in the order wanted. All, if None.
        filter
            A boolean `pyarrow.compute.Expression` over any columns of the table, e.g. ``pc.field("a") > 1``. What it says of
            the first key columns (comparisons with constants, ``isin``, ``starts_with``, joined by ``&``) is used to read
            only those keys.
        prefix
            Only keys with this prefix: a value of the first key column, or a tuple of values of the first ones.
        between
            A pair (from, to): only keys whose columns after those of `prefix` lie there, both ends included. Each end is a
            value, a tuple of values, or None for no bound.
        reverse
            From the largest key down.
        limit
            At most so many rows, after the filter. None: all.
        at_index
            The state after this entry of the log: an index that a write returned. Only as far back as the database keeps
            old states (``retention``). None: the present state.
        at
            ``"now"``: also order writes to different partitions that are no transaction, as far as the nodes' clocks agree.
        consistency
            See `Consistency`.
        validate
            In a transaction block, a read sees the block's changes, and the commit fails if another writer has changed what it
            read. False: the commit does not check this read.

        Raises
        ------
        UsageError
            If a column is unknown, the filter does not fit, or a bound does not fit the key.
        """
        at_index = self._own_index(at_index, "at_index")
        info = self._as_at(at_index)
        known = key_bounds(filter, info.key_schema) if isinstance(filter, pc.Expression) else None
        if known is not None:
            filter = None  # noqa: A001  (it is a range of keys and nothing else, and so it fits)
        schema = check_scan(info, columns, filter)
        lower, upper = within(key_range(info, prefix, between), known)
        # A filter on the key has bounds, too. Without any, a partition gives what it has.
        if self._all is not None and (
            lower or upper or (filter is not None and info.key[0] in (columns_in(filter) or ()))
        ):
            lower, upper = self._own_keys(lower, upper)
        request = ScanRequest(
            None if columns is None else tuple(columns),
            filter,
            lower,
            upper,
            bool(reverse),
            check_count(limit, "limit"),
            at_index,
            check_consistency(consistency),
            moment=CHOOSE if check_moment(at, at_index) and info.partitioning is not None else None,
        )
        route = self._route if info is self.info else self._route.as_of(info)
        reader = None if at_index is not None else partial(self._within(self._workspace())._reader, validate)
        return Scan(route, schema, request, self._router.timeout_s is not None, self._marked, reader)

    def _as_at(self, index: int | None) -> TableInfo:
        """The table with the columns that a read of that state has."""
        info = self.info
        if index is None or info.lineage is None or index >= info.lineage.since or info.partitioning is not None:
            return info
        return at_entry(info, index)

    def changes(
        self,
        since: int | Mapping[int, int] | None = None,
        *,
        until: int | Mapping[int, int] | None = None,
        timeout_s: float | None = None,
        snapshot: bool = False,
        before: bool = False,
    ) -> Changes:
        """Subscribe to the table: every change after log index `since` in log order, and then new ones as they commit.

        ::

            for batch in orders.changes(since=index):
                ...

        A batch has the table's columns, and ``_marble_operation``, ``_marble_index`` (the entry), ``_marble_key`` and ``_marble_end``:

        - ``write``: a row as it was written. With merge operators it has the input values: 1 for a ``count``, and null for an omitted
          column.
        - ``delete``: the key columns; the others are null. The row may not have existed. Expired rows appear as deletes too.
        - ``delete_range``: all rows with ``_marble_key <= key < _marble_end`` were deleted. Keys are encoded as in other changes, and a
          null end is unbounded. The table's columns are null.
        - ``alter``: the table now has the columns of this batch, and the row has the defaults of new ones. Earlier changes have the earlier
          columns.
        - ``drop``: the table was dropped, and the feed ends.

        A transaction's changes come in order, with one log index. Refused writes and deduplicated retries produce none.

        An entry is never split across batches. Store ``Changes.index`` with your results to resume after a crash, without gaps or
        duplicates.

        Changes are ordered within a partition, but not between partitions. ``_marble_partition`` names the partition, and
        ``Changes.index``, `since` and `until` are dicts: ``{partition: index}``. A ``delete_range`` applies only to its partition. With
        range partitioning, a key's changes stay in order when it moves.

        Parameters
        ----------
        since
            The last log index that you have processed. None: only new changes.
        until
            End with this entry; or with a snapshot, which is of the present.
        timeout_s
            After so many seconds, deliver the changes committed by then, and end. 0: end when caught up. An unresponsive cluster times out
            as for any call.
        snapshot
            Where `since` is None, or older than what the log keeps, begin with the rows that the table has: a ``delete_range`` of
            everything, then a ``write`` for each row, all with the index of that state. Of merged columns these are the results.
        before
            Add ``_marble_before``, a struct of the row that the change replaced or deleted, or null. A ``write`` then has the resulting
            row, also with merge operators. A range deletion appears as a ``delete`` of each row, and ``delete_range`` only precedes a
            snapshot: discard your state for its keys. The table needs ``keep_before=True``.

        Raises
        ------
        UsageError
            Without `snapshot`, the changes after `since` have been purged, also while the subscriber lags; the message has the first
            available index. Or the table lacks ``keep_before`` for `before`.
        UnavailableError
            No node is available: resume later from ``Changes.index``.
        """
        info = self.info
        if info.partitioning is not None:
            if is_of_another(info, since):
                if not snapshot:
                    raise UsageError(
                        f"table {info.name!r} was dropped and recreated since that position: begin with snapshot=True, which gives "
                        "the rows that are there first"
                    )
                since = None
            first, last = positions(info, since, "since"), positions(info, until, "until")
            request = ChangesRequest((info,), snapshot=bool(snapshot), before=bool(before))
            begin = begin_each if info.partitioning.ranges is None else begin_ranges
            return PartitionChanges(info, begin(self._router, request, last), first, timeout_s, bool(before))
        for index, what in ((since, "since"), (until, "until")):
            if isinstance(index, Mapping):
                raise UsageError(f"table {info.name!r} has no partitions: {what} is one index, not {index!r:.200}")
        if snapshot and is_foreign(self.whole, since):
            since = None
        bounds = self._own_index(cast(int | None, since), "since"), self._own_index(cast(int | None, until), "until")
        request = ChangesRequest((info,), *bounds, timeout_s, bool(snapshot), before=bool(before))
        return Changes(
            cast(GroupRoute, self._route), info, request, None if self._all is None else partial(position, self._all)
        )

    def scan_many(
        self,
        prefixes: object,
        columns: Sequence[str] | None = None,
        *,
        between: object = None,
        reverse: bool = False,
        limit: int | None = None,
        consistency: Consistency = "linearizable",
        validate: bool = True,
    ) -> pa.RecordBatch:
        """The rows under each of many key prefixes, all of one snapshot.

        ::

            # An as-of join: the latest rate of each order's currency, at or before its time.
            rates.scan_many(orders["currency"], between=(None, orders["time"]), reverse=True, limit=1)

        Parameters
        ----------
        prefixes
            Arrow data with the first key columns, an array of the first one, or a list of values or tuples. They may repeat.
        between
            Inclusive bounds of the next key column. Each is None, one value, or an array with a value for each prefix.
        limit
            At most so many rows for each prefix.
        columns, reverse, consistency, validate
            As for `scan`.

        Returns
        -------
        pyarrow.RecordBatch
            The rows of one prefix after the other. The first column, ``_marble_request``, is the position of the prefix.
        """
        info, limit = self.info, check_count(limit, "limit")
        check_scan(info, columns, None)
        ranges = prefix_ranges(info, prefixes, between)
        pieces = disjoint(ranges) or [NOTHING]
        read = None if columns is None else [*dict.fromkeys([*columns, *info.key])]
        scan = self.scan(read, reverse=reverse, consistency=consistency, validate=validate)
        lower, upper = self._own_keys(pieces[0][0], pieces[-1][1])
        scan._request = replace(scan._request, lower=lower, upper=upper, ranges=tuple(pieces), limit_each=limit)
        rows = scan.to_table()
        with in_one_batch(info):
            rows = pa.concat_batches(rows.to_batches()) if rows else pa.RecordBatch.from_pylist([], rows.schema)
            found = answers(info, rows, ranges, reverse, limit)
        return found if columns is None else found.select([REQUEST, *columns])

    def dataset(
        self,
        *,
        at_index: int | None = None,
        consistency: Consistency = "linearizable",
        dictionary_columns: Sequence[str] = (),
        validate: bool = True,
    ) -> TableDataset:
        """The table as a `pyarrow.dataset.Dataset`, which DuckDB, DataFusion and others query without reading all of it.

        For Polars, call its ``to_polars()``.

        The columns and filters that they ask for are those of a `scan`. Each query reads its own snapshot.

        Parameters
        ----------
        at_index, consistency, validate
            As for `scan`. A dataset belongs to the transaction block in which it was made.
        dictionary_columns
            String columns to return as Arrow dictionaries, as pyarrow's Parquet reader does. Where few values occur often, DuckDB groups by
            them in about a third of the time. A dictionary may have strings that no row has.
        """
        from marble.database.dataset import TableDataset  # pyarrow.dataset takes a while to load

        at_index = self._own_index(at_index, "at_index")
        check_consistency(consistency)
        table = self._within(self._workspace())

        def scan(columns: Sequence[str] | None, filter: pc.Expression | None) -> Scan:  # noqa: A002
            scan = table.scan(columns, filter, at_index=at_index, consistency=consistency, validate=validate)
            scan._accept_dictionaries(dictionary_columns)
            return scan

        schema = self.schema
        if at_index is not None and self.info.lineage is not None:
            schema = self.scan(limit=0, at_index=at_index, consistency=consistency).to_table().schema
        return TableDataset(self.name, schema, scan, dictionary_columns)

    def count_rows(self, *, consistency: Consistency = "linearizable", validate: bool = True) -> int:
        """How many rows the table has. The arguments are those of `scan`."""
        known = self._known_count(consistency)
        return (
            self.scan([self.key[0]], consistency=consistency, validate=validate).count_rows()
            if known is None
            else known
        )

    def _known_count(self, consistency: Consistency) -> int | None:
        """None: the rows are to be counted."""
        return self._reader(True).count_rows(check_consistency(consistency))


def delete_range(table: TableInfo, prefix: object, between: object) -> TableChange:
    """The deletion of a range of `table`; see `Table.delete_range`."""
    if prefix is None and between is None:
        raise UsageError(
            f"table {table.name!r}: say which keys to delete: prefix, between, or between=(None, None) for all"
        )
    lower, upper = key_range(table, prefix, between)
    return TableChange(EntryKind.DELETE_RANGE, table, None, lower, upper)


def check_moment(at: object, at_index: int | None) -> bool:
    """Whether `at` says that one moment is wanted. Raises UsageError if it says anything else."""
    if at is not None and (at != "now" or at_index is not None):
        raise UsageError(f'at is "now" or None, and "now" without at_index, not {at!r}')
    return at is not None


class Scan:
    """A read of a table that has not begun yet: each use begins one, on one state of the table.

    Attributes
    ----------
    schema
        The columns that it gives.
    index
        Of the state that the last use has read, for ``unchanged_since`` of `Transaction.require`. None before the first.
    """

    def __init__(
        self,
        route: Route,
        schema: pa.Schema,
        request: ScanRequest,
        may_break: bool,
        marked: Callable[[int], int] = lambda index: index,
        reader: Callable[[], Route | TransactionRoute] | None = None,
    ) -> None:
        self._marked = marked
        self._route = route
        self._reader = reader
        """Gives the route for one use, which may belong to a transaction."""
        self._may_break = may_break
        """Whether other nodes take part."""
        self._table = table = route.table
        self.schema = with_metadata(schema, table.options.metadata)
        self.index: int | None = None
        self._request = request

    def __repr__(self) -> str:
        request = self._request
        said = f" where {request.filter}" if request.filter is not None else ""
        limit = f", at most {request.limit} rows" if request.limit is not None else ""
        return f"<marble.Scan of {self._table.name!r} columns={self.schema.names}{said}{limit}: read it by to_table() or a loop>"

    def _accept_dictionaries(self, columns: Sequence[str]) -> None:
        """Let these columns come as dictionaries where that is quicker: `schema` does not say so."""
        self._request = replace(self._request, dictionaries=tuple(columns))

    def to_reader(self) -> pa.RecordBatchReader:
        """Begin to read, batch by batch, in bounded memory."""
        return self._begin().to_reader()

    def _begin(self, request: ScanRequest | None = None) -> Batches:
        batches = self._batches(request or self._request)
        self._note(batches)
        if not (metadata := self._table.options.metadata):
            return batches
        rows = (annotate(batch, metadata) for batch in batches)
        return Batches(with_metadata(batches.schema, metadata), rows, batches.index, batches.definition)

    def _note(self, batches: Batches) -> None:
        self.index = batches.index and self._marked(batches.index)

    def _batches(self, request: ScanRequest) -> Batches:
        route = None if self._reader is None else self._reader()
        return (route if isinstance(route, TransactionRoute) else self._route).scan(request)

    def _read[T](self, use: Callable[[Batches], T], request: ScanRequest | None = None) -> T:
        """What `use` makes of all rows."""
        request = request or self._request
        if not self._may_break:
            return use(self._begin(request))
        return read_whole(lambda repeatable: use(self._begin(replace(request, repeatable=repeatable))))

    def to_table(self) -> pa.Table:
        """Read everything."""
        return self._read(Batches.read_all)

    def to_pandas(self, /, **options: Any) -> pandas.DataFrame:
        """Read everything into a pandas DataFrame; `options` are those of `pyarrow.Table.to_pandas`."""
        # Metadata that pandas put into the table's schema describes another DataFrame, and its index.
        return self.to_table().to_pandas(**{"ignore_metadata": True, **options})

    def count_rows(self) -> int:
        """How many rows it gives."""
        return self._read(lambda rows: sum(batch.num_rows for batch in rows), replace(self._request, ordered=False))

    def __iter__(self) -> Iterator[pa.RecordBatch]:
        def begin_with_the_first() -> Iterator[pa.RecordBatch]:
            yield from self._begin()

        return Unbroken(begin_with_the_first())

    def _reader_now(self) -> Callable[[], Route | TransactionRoute]:
        """What a use by this thread or task reads, for another thread that does it."""
        route = self._route if self._reader is None else self._reader()
        return lambda: route

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        """Begin to read through the Arrow PyCapsule protocol, as DuckDB, polars and others do."""
        return self.to_reader().__arrow_c_stream__(requested_schema)
