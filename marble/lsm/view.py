"""One state of one table, as readers see it.

Thread safety: immutable; any number of threads.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, Literal

import pyarrow as pa
import pyarrow.compute as pc

from marble._core.filters import columns_read, compiled
from marble._core.lsm import Reader, Snapshot
from marble._core.rows import KeyCodec, columns_in
from marble.errors import CorruptionError, UsageError
from marble.lsm.keyrange import NOTHING, Bounds, KeyRange, clipped
from marble.lsm.pushdown import living_blocks, named_keys, push_down
from marble.lsm.range_scans import RangeScans, are_scattered, quicker_ranges
from marble.lsm.scan_ahead import SCAN_BATCH_ROWS_MAX
from marble.model.batches import Batches
from marble.model.decimals import unscaled
from marble.model.joint_changes import state_index
from marble.model.key_ranges import RESTORING, KeySpan, moved
from marble.model.requests import EntryRanges
from marble.model.schema import TableInfo, expired_rows, with_dictionaries
from marble.model.selection import filter_rows, take_rows
from marble.model.whole_numbers import unfit, whole_max

KEYS_AT_ONCE: Final = 4096
"""Of those that an index has found, or a filter names."""

ROWS_BYTES: Final = 16 * 1024 * 1024
"""Of their rows in one batch, if nobody says otherwise."""


@contextlib.contextmanager
def in_one_batch(info: TableInfo) -> Iterator[None]:
    """Rows of `info` are put together here. Raises UsageError if they are too much for that, which follows from their values alone."""
    try:
        yield
    except (pa.ArrowInvalid, pa.ArrowCapacityError, OverflowError) as error:
        if isinstance(error, pa.ArrowInvalid) and "overflow" not in str(error):
            raise
        raise UsageError(
            f"table {info.name!r}: the rows of these keys have more than 2 GiB in one column: take fewer keys at a time"
        ) from None


def reader_of(rows: Snapshot | Reader) -> Reader:
    """`rows`, also if they are in one memtable alone."""
    return rows if isinstance(rows, Reader) else Reader([rows])


def find_living(rows: Snapshot | Reader, info: TableInfo, keys: pa.RecordBatch, until: int | None) -> pa.BooleanArray:
    """Which of `keys` have one of `rows` whose time to live is not over; `until` as `TableView.expired_until`."""
    reader = reader_of(rows)
    if until is None:
        return reader.get_many(keys, ())[1]
    times, found = reader.get_many(keys, [info.options.ttl_column or ""])
    return pc.and_not(found, expired_rows(times, info, until))


@dataclass(frozen=True, slots=True)
class TableView:
    """What table `info` held after entry `index` of the log was applied, in memory alone or in files too."""

    index: int
    info: TableInfo
    snapshot: Snapshot | Reader
    expired_until: int | None = None
    """The highest value of the TTL column that is gone by now (`marble.model.table_options.expired_until`)."""
    blame: Callable[[CorruptionError], object] | None = field(default=None, repr=False, compare=False)
    """Told of a file that turns out to be damaged while it is read."""
    keys_for: Callable[[TableInfo, pc.Expression | None, EntryRanges | None, int | None], Snapshot | None] | None = (
        field(default=None, repr=False, compare=False)
    )
    """What the table's indexes say of a filter, if it has any: see `marble.lsm.tree.TableData.keys_for`."""
    joint_index: int = field(default=0, compare=False)
    """The state has no part of a distributed transaction that was committed after this log index."""

    @property
    def state_index(self) -> int:
        """`index`, for a reader that may combine it with states of other groups."""
        return state_index(self.index, self.joint_index)

    @property
    def is_restoring(self) -> bool:
        """Whether it has only some of the rows of a backup so far."""
        return self.info.span == RESTORING

    @property
    def row_count(self) -> int:
        """Rows of the table. With a time to live, all times are read to tell; else keys that lie in several files."""
        if self.info.span is not None and self.info.span.closed:
            return 0  # It shows none of those that it has got so far.
        if self.expired_until is None:
            return self.snapshot.row_count
        return sum(batch.num_rows for batch in self.scan(self.info.key[:1]))

    def get_many(self, keys: pa.RecordBatch) -> pa.RecordBatch:
        """Look rows up by key.

        Parameters
        ----------
        keys
            Of the table's key schema, as `marble.database.rows.conform_keys` returns them. May be empty.

        Returns
        -------
        pyarrow.RecordBatch
            Schema ``info.lookup_schema``; one row for each key, in their order. Where there is no such row, every
            column is null, the key columns too: see `marble.model.schema.found_rows`.

        Raises
        ------
        UsageError
            If `keys` are not of the key schema, or hold a null or NaN; or their rows do not fit one batch.
        CorruptionError
            A file is damaged; it is named.
        """
        self._check_within(keys)
        try:
            return self._look_up(keys)
        except CorruptionError as error:
            self._tell(error)
            raise

    def _look_up(self, keys: pa.RecordBatch) -> pa.RecordBatch:
        try:
            return self._visible(*self.snapshot.get_many(keys))
        except OverflowError:
            with in_one_batch(self.info):
                if self.expired_until is None:
                    raise
                # Rows that have expired are not to count: not all replicas have them still.
                living = self.has(keys)
                rows = self._visible(*self.snapshot.get_many(filter_rows(keys, living)))
                counted = pc.cumulative_sum(living.cast(pa.int64()), start=-1)
                return take_rows(rows, pc.if_else(living, counted, pa.scalar(None, pa.int64())))

    def has(self, keys: pa.RecordBatch) -> pa.BooleanArray:
        """Which of `keys` have a row, whose values are not read. Nobody is told of damage."""
        self._check_within(keys)
        return find_living(self.snapshot, self.info, keys, self.expired_until)

    @staticmethod
    def get_each(asked: Sequence[tuple[TableView, pa.RecordBatch]]) -> list[pa.RecordBatch]:
        """As `get_many` of each view with its keys, but nobody is told of damage."""
        readers = []
        for view, keys in asked:
            view._check_within(keys)
            readers.append((reader_of(view.snapshot), keys))
        try:
            return [view._visible(*found) for (view, _), found in zip(asked, Reader.get_each(readers), strict=True)]
        except OverflowError:
            return [view.get_many(keys) for view, keys in asked]

    def _check_within(self, keys: pa.RecordBatch) -> None:
        span = self.info.span
        if span is not None and keys.num_rows:
            encoded = KeyCodec(self.info.key_schema).encode(keys)
            if span.closed or not encoded.within(span.lower, span.upper):
                raise moved(self.info.name)

    def _visible(self, rows: pa.RecordBatch, found: pa.BooleanArray) -> pa.RecordBatch:
        gone = None if self.expired_until is None else expired_rows(rows, self.info, self.expired_until)
        if gone is not None and gone.true_count:
            living = pc.and_not(found, gone)
            # Nothing of a row that is gone may be seen: its place is taken by a null of every column.
            places = pc.if_else(living, pa.array(range(len(living)), pa.int64()), pa.scalar(None, pa.int64()))
            rows, found = take_rows(rows, places), living
        columns = rows.columns
        if found.true_count < len(found):
            for name in self.info.key:
                position = rows.schema.get_field_index(name)
                column = columns[position]
                whole = unscaled(column)
                columns[position] = pc.if_else(found, whole, pa.scalar(None, whole.type)).view(column.type)
        return pa.RecordBatch.from_arrays(columns, schema=self.info.lookup_schema)

    def get_row(self, names: tuple[str, ...], key: tuple[object, ...]) -> dict[str, Any] | Literal[False] | None:
        """Look one row up, as `marble._core.lsm.Reader.get_row` does; False where only `get_many` can tell."""
        if not isinstance(self.snapshot, Reader):
            return False
        if (span := self.info.span) is not None:
            encoded = KeyCodec(self.info.key_schema).encode_values(key)
            if encoded is None or not span.answers_for(encoded):
                return False
        try:
            if self.expired_until is None:
                return self.snapshot.get_row(names, key)
            column = self.info.schema.get_field_index(self.info.options.ttl_column)
            return self.snapshot.get_row(names, key, column, self.expired_until)
        except CorruptionError as error:
            self._tell(error)
            raise

    def scan(
        self,
        columns: Sequence[str] | None = None,
        filter: pc.Expression | None = None,  # noqa: A002
        batch_rows_max: int = SCAN_BATCH_ROWS_MAX,
        *,
        keys: KeyRange | None = None,
        reverse: bool = False,
        limit: int | None = None,
        batch_bytes_max: int | None = None,
        dictionaries: Sequence[str] = (),
        entries: EntryRanges | None = None,
        ranges: Sequence[Bounds] = (),
        limit_each: int | None = None,
    ) -> Batches:
        """Read rows in key order, in bounded memory.

        Parameters
        ----------
        columns
            Names of the columns wanted, in that order. All, if None.
        filter
            Gives only rows for which it is true (`marble.database.check_scan` says whether it fits). What it says about
            keys and values spares reading blocks of files.
        batch_rows_max
            Most rows of a batch.
        keys
            Gives only rows whose keys lie in it; see `marble.lsm.keyrange`.
        reverse
            From the largest key down.
        limit
            Most rows of all, after the filter.
        batch_bytes_max
            About how many bytes a batch has at most, where the table has files; see `marble._core.lsm.Reader.scan`.
        dictionaries
            Columns that may come as dictionaries; see `marble.model.requests.ScanRequest`.
        entries
            May leave out rows that have no entry there; see the same.
        ranges
            Disjoint and ascending, for a scan without `filter` and `entries`. If there are any, gives only rows in them.
        limit_each
            Rows beyond so many of one range may be left out.

        Raises
        ------
        UsageError
            An unknown or repeated column, or a number that makes no sense.
        MovedError
            Some of `keys` are in another partition.
        CorruptionError
            From the reader: a file is damaged; it is named.
        """
        schema = self.info.schema
        wanted = list(schema.names) if columns is None else list(columns)
        bounds = KeyRange() if keys is None else keys
        if self.info.span is not None:
            bounds = here(self.info.name, self.info.span, bounds)
        may_match = keys_found = expired = None
        asked = filter is not None or entries is not None
        if asked and self.keys_for is not None and not (bounds.lower and bounds.upper):
            keys_found = self.keys_for(self.info, filter, entries, limit)
        if filter is not None and keys_found is None:
            pushed = push_down(self.info, filter)
            bounds, may_match = bounds & pushed.keys, pushed.may_match
            if pushed.choices:
                keys_found = named_keys(self.info, pushed.choices)
            elif pushed.listed is not None:
                ranges = quicker_ranges(reader_of(self.snapshot), pushed.listed, bounds)
            if pushed.exact:
                filter = None  # noqa: A001
        if self.expired_until is not None:
            living = living_filter(self.info, self.expired_until)
            expired = self.info.options.ttl_column or "", self.expired_until
            filter = living if filter is None else filter & living  # noqa: A001
            if isinstance(self.snapshot, Reader) and self._has_expired(self.snapshot):
                may_match = living_blocks(self.info, self.expired_until, may_match)
        ranges = clipped(ranges, bounds) if ranges else [bounds]
        read = wanted if filter is None else columns_read(schema, wanted, filter)
        given = schema.remove_metadata() if read == schema.names else pa.schema([schema.field(name) for name in read])
        numbered = [] if keys_found is not None or are_scattered(ranges) else self._numbered(dictionaries, read, filter)
        given = with_dictionaries(given, numbered)
        passes = None if filter is None else compiled(filter, given, wanted)
        result = given if passes is None else pa.schema([given.field(name) for name in wanted])
        typed = partial(self._typed, schema=given)
        scans = RangeScans(
            self.snapshot,
            read,
            numbered,
            may_match,
            typed,
            passes,
            reverse,
            limit,
            None if asked else limit_each,
            expired,
            batch_rows_max,
            batch_bytes_max,
        )
        if keys_found is None:
            return Batches(result, scans.rows_in(ranges))
        in_order = keys_found.scan(min(KEYS_AT_ONCE, batch_rows_max), None, bounds.lower, bounds.upper, reverse=reverse)
        return Batches(result, scans.rows_among(self._rows_of(in_order, read, batch_bytes_max or ROWS_BYTES)))

    def _rows_of(
        self, found: Iterable[pa.RecordBatch], columns: Sequence[str], bytes_max: int
    ) -> Iterator[pa.RecordBatch]:
        """The rows that there are of these keys, in batches of about `bytes_max`."""
        reader, count = reader_of(self.snapshot), 16
        for keys in found:
            start = 0
            while start < keys.num_rows:
                try:
                    rows, there = reader.get_many(keys.slice(start, count), columns)
                except OverflowError:
                    count = 1  # Large rows follow small ones.
                    continue
                start += count
                if there.true_count:
                    yield filter_rows(rows, there) if there.false_count else rows
                count = max(1, min(4 * count, KEYS_AT_ONCE, bytes_max * rows.num_rows // max(1, rows.nbytes)))

    def check_floats(self, wanted: pa.Schema) -> None:
        """Raise UsageError if a column of integers has a value that is none of the floats that are `wanted` for it.

        What files say of their blocks mostly spares reading them.
        """
        stored = replace(self, info=replace(self.info, span=None)) if self.is_restoring else self
        for floats in wanted:
            there = self.info.schema.field(floats.name)
            most = whole_max(there, floats)
            if most is None:
                continue
            column = pc.field(floats.name)
            beyond = [column > pa.scalar(most, there.type)]
            if pa.types.is_signed_integer(there.type):
                beyond.append(column < pa.scalar(-most, there.type))
            for each in beyond:
                for batch in stored.scan([floats.name], each, limit=1):
                    raise UsageError(unfit(self.info.name, floats, most, batch.column(0)[0].as_py()))

    def _numbered(self, dictionaries: Sequence[str], read: Sequence[str], filter: pc.Expression | None) -> list[str]:  # noqa: A002
        """Those of `dictionaries` that come so: files keep them, and filters compare texts."""
        if not dictionaries or not isinstance(self.snapshot, Reader) or not self.snapshot.files:
            return []
        compared: Collection[str] | None = [] if filter is None else columns_in(filter)
        if compared is None:
            return []
        schema = self.info.schema
        return [
            name
            for name in read
            if name in dictionaries
            and name not in compared
            and schema.field(name).type in (pa.string(), pa.large_string())
        ]

    def _has_expired(self, reader: Reader) -> bool:
        """Whether some file has a row whose time is over: else its blocks need not be asked."""
        until = self.expired_until
        assert until is not None
        ends = (file.info.ttl_min for level in reader.files for file in level)
        return any(end is not None and end <= until for end in ends)

    def _typed(self, batches: Iterator[pa.RecordBatch], schema: pa.Schema) -> Iterator[pa.RecordBatch]:
        try:
            for batch in batches:
                # Mostly they are of this schema already.
                yield batch if batch.schema.equals(schema) else pa.RecordBatch.from_arrays(batch.columns, schema=schema)
        except CorruptionError as error:
            self._tell(error)
            raise

    def _tell(self, error: CorruptionError) -> None:
        if self.blame is not None:
            self.blame(error)


def here(name: str, span: KeySpan, keys: KeyRange) -> KeyRange:
    """What is to be read of a partition for who asks for `keys`. Raises MovedError if some are in another one.

    Who asks for all wants those that are here.
    """
    if not keys.lower and keys.upper is None:
        return NOTHING if span.closed else keys
    span.check_read(name, keys.lower, keys.upper)
    return keys


def living_filter(info: TableInfo, until: int) -> pc.Expression:
    """Is true for rows whose time to live is not over."""
    column = info.options.ttl_column
    time = pc.field(column)
    return (time > pa.scalar(until, info.schema.field(column).type)) | time.is_null()
