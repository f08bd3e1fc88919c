"""Memtables, sstables, reads across them, and the payloads of transactions."""

from collections.abc import Callable, Iterable, Sequence
from typing import Literal, NamedTuple, Self, final

import pyarrow as pa

from marble._core.rows import PlainTable

# lsm/memtable.pxi

@final
class Memtable:
    """The rows of one table in memory, ordered by primary key.

    Writes come from one thread at a time (others wait); snapshots may be taken and read in any thread, without waiting
    for writes, and outlive the memtable. Batches are kept by reference: do not change the memory under them afterwards.

    Parameters
    ----------
    schema
        The table's columns. Dictionary, run-end-encoded and extension types are refused.
    key
        Names of the key columns, in key order.
    keep_tombstones
        Older rows of the table lie elsewhere, in files: deletes are kept so that they hide them.

    Raises
    ------
    UsageError
        A key column is unknown, repeated or of a type that `KeyCodec` refuses; a column's type cannot be stored.
    """

    def __new__(cls, schema: pa.Schema, key: Sequence[str], keep_tombstones: bool = False) -> Self: ...
    @staticmethod
    def resumed(snapshot: Snapshot, keep_tombstones: bool = False) -> Memtable:
        """Return a memtable that goes on from `snapshot`, which stays as it is. `keep_tombstones` as it was before."""
    @property
    def schema(self) -> pa.Schema:
        """The table's schema, as given."""
    @property
    def key(self) -> tuple[str, ...]:
        """Names of the key columns, in key order."""
    @property
    def key_schema(self) -> pa.Schema:
        """Fields of the key columns, in key order: what `delete` and `get_many` take."""
    @property
    def get_schema(self) -> pa.Schema:
        """Schema of what `Snapshot.get_many` returns: the table's, with every column outside of the key nullable."""
    def upsert(self, batch: pa.RecordBatch, index: int, indexes: pa.Buffer | None = None) -> int:
        """Insert or replace the rows of `batch`; of rows with the same key the last one counts.

        Parameters
        ----------
        batch
            Rows of the table: same column names, types and order as `schema`. Must have passed ``validate(full=True)``.
        index
            Log index of the write; never smaller than that of an earlier write.
        indexes
            If the rows are of several writes: that of each, as uint64, ascending up to `index`.

        Returns
        -------
        int
            Rows of `batch`.

        Raises
        ------
        UsageError
            Wrong columns, or a null or NaN in the key. Nothing is changed then.
        InvariantError
            `index` goes back.
        """
    def delete(self, keys: pa.RecordBatch, index: int) -> int:
        """Delete the rows with the given keys (columns of `key_schema`); keys that are not there are no error.

        Returns
        -------
        int
            Rows that were there and are no longer; with `keep_tombstones`, distinct keys, whether they were here or not.

        Raises
        ------
        UsageError
            Wrong columns, or a null or NaN. Nothing is changed then.
        InvariantError
            `index` goes back.
        """
    def snapshot(self) -> Snapshot:
        """Return the state after the last finished write; it never changes."""

@final
class Snapshot:
    """What a memtable held at one index.

    Immutable and safe to use in many threads at once. Made by `Memtable.snapshot` only.
    """

    @property
    def schema(self) -> pa.Schema:
        """The table's schema."""
    @property
    def key(self) -> tuple[str, ...]:
        """Names of the key columns, in key order."""
    @property
    def index(self) -> int:
        """Index of the last write in it; 0 before the first."""
    @property
    def row_count(self) -> int:
        """Rows, exactly, tombstones aside. Counted when first asked, and then remembered."""
    @property
    def run_count(self) -> int:
        """Sorted runs that reads look into."""
    @property
    def entry_count(self) -> int:
        """Entries of its runs: at least as many as there are rows and tombstones."""
    @property
    def bytes_about(self) -> int:
        """About how many bytes its rows and keys have. Quick, unlike `nbytes`: for deciding when to flush."""
    @property
    def nbytes(self) -> int:
        """Bytes of memory held by this snapshot: index, keys, and the whole allocations behind batches, each once."""
    def get_many(self, keys: pa.RecordBatch) -> tuple[pa.RecordBatch, pa.BooleanArray]:
        """Look rows up by key.

        Parameters
        ----------
        keys
            Columns of `Memtable.key_schema`.

        Returns
        -------
        tuple
            A batch of `Memtable.get_schema` with one row per key, in the order of `keys` (a missing row has its key and
            nulls), and for each key whether its row was found.

        Raises
        ------
        UsageError
            Wrong columns, or a null or NaN.
        """
    def mapped(self, schema: pa.Schema, places: Sequence[int], defaults: pa.RecordBatch) -> Snapshot:
        """Return the same rows in other columns, with the same key. Rows are copied only where a column is new or wider.

        Parameters
        ----------
        schema
            The columns.
        places
            For each of them its place in the schema here, whose type it has or a wider one; -1 for a new one.
        defaults
            One row of `schema`, all nullable: what new columns have.

        Raises
        ------
        UsageError
            Numbers or types do not fit, or the key would change.
        """
    def scan(
        self,
        batch_rows_max: int = 65536,
        columns: Sequence[str] | None = None,
        lower: bytes | None = None,
        upper: bytes | None = None,
        *,
        reverse: bool = False,
        limit: int | None = None,
    ) -> MemtableScan:
        """Iterate over rows in key order.

        Parameters
        ----------
        batch_rows_max
            Most rows of a batch, at least 1. Batches may be smaller, never empty.
        columns
            Names of the columns wanted, in that order; None for all.
        lower, upper
            Encoded keys, or any bytes: only rows with ``lower <= key < upper``.
        reverse
            From the largest key down.
        limit
            Most rows of all.

        Raises
        ------
        UsageError
            An unknown or repeated column, `batch_rows_max` below 1, `limit` below 0, or a bound that is not bytes.
        """

@final
class MemtableScan:
    """Iterator over the rows of a snapshot in key order. Calls from several threads take turns; each row comes once."""

    @property
    def schema(self) -> pa.Schema:
        """Schema of the batches."""
    def close(self) -> None:
        """Let go of the snapshot now; the iterator has ended then."""
    def __iter__(self) -> MemtableScan: ...
    def __next__(self) -> pa.RecordBatch: ...

# lsm/sstable.pxi

class SSTableInfo(NamedTuple):
    """What a file holds.

    Keys are in the encoding of `marble._core.rows`. Tombstones count as rows.
    """

    name: str
    """XXH3-128 of the whole file, 32 lower-case hex digits: what it is called. Empty if it was not computed."""
    nbytes: int
    """Of the file."""
    rows: int
    tombstones: int
    block_count: int
    first_key: bytes
    last_key: bytes
    first_index: int
    """Smallest and largest Raft index of a row's write."""
    last_index: int
    ttl_min: int | None
    """Smallest and largest value of the TTL column, as its integer. None where a row that is no tombstone has none."""
    ttl_max: int | None

@final
class BlockCache:
    """Blocks that files have read, for all files that are opened with it. Safe to use in many threads at once.

    Parameters
    ----------
    bytes_max
        Memory for blocks, besides the mappings that they may share, and, in up to half of it, for texts as numbers, which
        `marble._core.lsm.Reader.scan` keeps for its ``dictionaries``. 0 keeps none.
    """

    def __new__(cls, bytes_max: int) -> Self: ...
    @property
    def bytes_max(self) -> int: ...
    @property
    def nbytes(self) -> int:
        """Memory that is charged now; at most `bytes_max`."""
    @property
    def text_bytes(self) -> int:
        """What of it is for texts as numbers; at most half of `bytes_max`."""
    @property
    def block_count(self) -> int: ...
    @property
    def hits(self) -> int: ...
    @property
    def misses(self) -> int: ...
    def expire_checks(self) -> None:
        """Have all files check blocks again when they are next read: a page of a mapping may have come from the disk anew."""

@final
class SSTableWriter:
    """Makes the bytes of one file. It writes nothing itself: the caller writes what it is given, in order.

    For one thread at a time.

    Parameters
    ----------
    schema, key
        The table's, as for `Memtable`.
    block_rows_max, block_bytes_max
        A block ends before it has more rows, or more bytes than this (uncompressed); one row may have more.
    compression
        Of blocks: None, "lz4" or "zstd".
    ttl_column
        A column of integers, dates or timestamps, whose range `SSTableInfo` is to give.

    Raises
    ------
    UsageError
        As `Memtable`; a column has one of the names that files use themselves (``_marble_index``,
        ``_marble_deleted``); a limit below 1; an unknown compression; a TTL column of another type.
    """

    def __new__(
        cls,
        schema: pa.Schema,
        key: Sequence[str],
        *,
        block_rows_max: int = 4096,
        block_bytes_max: int = 65536,
        compression: Literal["lz4", "zstd"] | None = None,
        ttl_column: str | None = None,
    ) -> Self: ...
    @property
    def schema(self) -> pa.Schema:
        """Of the file: the table's columns, nullable but for the key, and the two of our own."""
    @property
    def nbytes(self) -> int:
        """Bytes given out so far."""
    @property
    def rows(self) -> int:
        """Rows added so far."""
    def add(
        self, batch: pa.RecordBatch, indexes: pa.UInt64Array, deleted: pa.BooleanArray | None = None
    ) -> list[pa.Buffer]:
        """Add rows behind those added before, and return what is ready of the file.

        Parameters
        ----------
        batch
            Rows of the table, by key; columns other than the key may be null. Must have passed ``validate(full=True)``.
        indexes
            Raft index of each row's write.
        deleted
            Which rows are tombstones; of these only the key is kept. None: no row is.

        Raises
        ------
        UsageError
            Wrong columns or lengths, a null or NaN in the key, keys that do not ascend strictly, or a writer that has
            finished. The writer is of no more use then.
        """
    def finish(self) -> tuple[pa.Buffer, SSTableInfo]:
        """Return the rest of the file, and what it holds.

        Raises
        ------
        UsageError
            No row was added: an sstable has at least one.
        """

@final
class SSTable:
    """One file, mapped. Immutable and safe to use in many threads at once; the GIL is released while it works.

    What it returns may share the mapping and keeps it alive.
    """

    @staticmethod
    def open(buffer: pa.Buffer, schema: pa.Schema, key: Sequence[str], cache: BlockCache, name: str = "") -> SSTable:
        """Take a file's bytes, and check all but its blocks; a block is checked when it is first read.

        Parameters
        ----------
        buffer
            The whole file. It is shared, and must never change.
        schema, key
            The table's, as for `SSTableWriter`.
        cache
            Keeps blocks that were read.
        name
            What errors call the file.

        Raises
        ------
        CorruptionError
            Naming file and offset.
        UsageError
            The file is sound, but of another schema or of a version that this marble does not know.
        """
    def mapped(self, schema: pa.Schema, key: Sequence[str], places: Sequence[int], defaults: pa.RecordBatch) -> SSTable:
        """Return the same file, shown in other columns. `places` count in the schema in which it was opened; see `Snapshot.mapped`.

        Nothing is read again, and nothing written: a block takes on the columns when it is read.
        """
    @property
    def info(self) -> SSTableInfo:
        """What the file says of itself; ``info.name`` is the `name` that it was opened with."""
    @property
    def schema(self) -> pa.Schema:
        """The table's columns, nullable but for the key."""
    def map_ahead(self, bytes_max: int) -> int:
        """Map what of the file's first `bytes_max` bytes is in memory already, so that nobody waits for page faults.

        Returns how many bytes those are: 0 where the system cannot tell. Nothing is read from the disk for it, but for what
        memory lacks within 256 KiB of which it has the first page.
        """
    def verify(self) -> str:
        """Read the whole file, check all there is to check, and return its name (XXH3-128 of it, as hex digits).

        Raises
        ------
        CorruptionError
            Naming file and offset.
        """
    def zone_maps(self) -> pa.RecordBatch:
        """Return what is known of each block: one row for each, in order.

        For column ``x`` there is ``x.nulls: uint64`` (a tombstone's are not counted) and, if its type has an order,
        ``x.min`` and ``x.max`` of its type. These two are null where nothing is known; strings are cut to 32 bytes, the largest
        upwards. Rows that are tombstones do not count.
        """
    def may_contain(self, keys: pa.RecordBatch) -> pa.BooleanArray:
        """Ask the bloom filter: false where no row has the key."""
    def get_many(self, keys: pa.RecordBatch) -> tuple[pa.RecordBatch, pa.BooleanArray, pa.UInt64Array]:
        """Look rows up by key.

        Returns
        -------
        tuple
            For each key, in their order: the row (null but for the key where it is not found), whether it was found and
            is no tombstone, and the Raft index of its write, a tombstone's too (null where the file has no such key).

        Raises
        ------
        UsageError
            Wrong columns, or a null or NaN.
        CorruptionError
            Naming file and offset.
        """
    def scan(
        self,
        columns: Sequence[str] | None = None,
        lower: bytes | None = None,
        upper: bytes | None = None,
        *,
        reverse: bool = False,
        versions: bool = False,
    ) -> SSTableScan:
        """Iterate over rows by key, a block at a time.

        Parameters
        ----------
        columns
            Names of the columns wanted, in that order; None for all.
        lower, upper
            Encoded keys (or beginnings of such): only rows with ``lower <= key < upper``.
        reverse
            From the largest key down.
        versions
            Give tombstones too, and the columns ``_marble_index`` and ``_marble_deleted`` behind the others.

        Raises
        ------
        UsageError
            An unknown or repeated column.
        CorruptionError
            Naming file and offset, from the iterator.
        """

@final
class SSTableScan:
    """Iterator over the rows of a file. Calls from several threads take turns; each row comes once."""

    @property
    def schema(self) -> pa.Schema:
        """Schema of the batches."""
    def __iter__(self) -> SSTableScan: ...
    def __next__(self) -> pa.RecordBatch: ...

# lsm/reader.pxi

@final
class Reader:
    """One table whose rows lie in memtables and in files: of each key the newest version counts.

    Immutable and safe to use in many threads at once; it keeps alive what it reads from.

    Parameters
    ----------
    memtables
        Newest first. While older rows lie in files, memtables must have kept their tombstones.
    files
        Levels, newest first, each a sequence of files whose keys do not overlap, in key order. A file that overlaps
        others, as in level 0, is a level of its own. Every row of a memtable or level is newer than the rows of those
        behind it with the same key.

    Raises
    ------
    UsageError
        Nothing to read from, tables that differ, or files of a level that overlap.
    """

    def __new__(cls, memtables: Iterable[Snapshot], files: Iterable[Sequence[SSTable]] = ()) -> Self: ...
    def with_memtables(self, memtables: Iterable[Snapshot]) -> Reader:
        """Return a reader of the same files behind other memtables. Quick, however many files there are.

        Raises
        ------
        UsageError
            A memtable of another table.
        """
    def scan_ranges(
        self,
        ranges: list[tuple[bytes, bytes | None]],
        batch_rows_max: int = 65536,
        columns: Sequence[str] | None = None,
        *,
        reverse: bool = False,
        limit_each: int | None = None,
        may_match: Callable[[pa.RecordBatch], pa.BooleanArray] | None = None,
        batch_bytes_max: int | None = None,
        expired: tuple[str, int] | None = None,
    ) -> RangesScan:
        """As `scan`, of `ranges` that are disjoint and ascend, with at most `limit_each` rows of each.

        `expired`: the TTL column, which is one of `columns`, and its highest value that has expired. Such rows come too, but do not
        count towards `limit_each`, and further rows may follow them.
        """
    @property
    def memtables(self) -> tuple[Snapshot, ...]:
        """As given."""
    @property
    def files(self) -> tuple[tuple[SSTable, ...], ...]:
        """As given, without empty levels."""
    @property
    def schema(self) -> pa.Schema:
        """The table's schema."""
    @property
    def key_schema(self) -> pa.Schema:
        """Fields of the key columns, in key order: what `get_many` takes."""
    @property
    def get_schema(self) -> pa.Schema:
        """Schema of what `get_many` returns: the table's, with every column outside of the key nullable."""
    @property
    def row_count(self) -> int:
        """Rows of the table. Keys are read where several sources have some of one range."""
    def count_rows(self, lower: bytes | None = None, upper: bytes | None = None) -> int:
        """Count the rows with ``lower <= key < upper``. Keys are read where that or a bound asks for it.

        Raises
        ------
        CorruptionError
            Naming file and offset.
        """
    @staticmethod
    def get_each(asked: Sequence[tuple[Reader, pa.RecordBatch]]) -> list[tuple[pa.RecordBatch, pa.BooleanArray]]:
        """As `get_many` of each reader with its keys. Python's lock is given up once for all."""
    def find_indexes(self, keys: pa.RecordBatch) -> pa.UInt64Array:
        """Which entry of the log wrote the row of each key; 0 where there is none. Raises as `get_many`."""
    def get_many(
        self, keys: pa.RecordBatch, columns: Sequence[str] | None = None
    ) -> tuple[pa.RecordBatch, pa.BooleanArray]:
        """Look rows up by key.

        Parameters
        ----------
        keys
            Columns of `key_schema`.
        columns
            Names of the columns wanted, in that order; None for all. With none, nothing but ``found`` is made.

        Returns
        -------
        tuple
            A batch with one row per key, in the order of `keys` (a missing row has its key and nulls), and for each key
            whether its row was found.

        Raises
        ------
        UsageError
            Wrong columns, or a null or NaN.
        OverflowError
            A column would have more than its offsets reach.
        CorruptionError
            Naming file and offset.
        """
    def get_row(
        self, names: tuple[str, ...], key: tuple[object, ...], ttl_column: int = -1, expired_until: int = 0
    ) -> dict[str, object] | Literal[False] | None:
        """Look one row up, without batches around it.

        Parameters
        ----------
        names
            What to call the columns, all of them in their order.
        key
            The values of the key columns, as Python has them.
        ttl_column, expired_until
            A row is not there whose column of this number has this value or less, in the column's unit.

        Returns
        -------
        dict or None
            The row as pyarrow's ``to_pylist`` gives it, or None where there is none. False if a value of `key`
            is not exactly of the Python type of its column, or has no place in it, or is of a type for which there is no
            short cut: `get_many` takes arrays of all types.

        Raises
        ------
        CorruptionError
            Naming file and offset.
        """
    def scan(
        self,
        batch_rows_max: int = 65536,
        columns: Sequence[str] | None = None,
        lower: bytes | None = None,
        upper: bytes | None = None,
        *,
        reverse: bool = False,
        limit: int | None = None,
        may_match: Callable[[pa.RecordBatch], pa.BooleanArray] | None = None,
        batch_bytes_max: int | None = None,
        dictionaries: Sequence[str] = (),
    ) -> Scan:
        """Iterate over rows in key order, in bounded memory.

        Parameters
        ----------
        batch_rows_max
            Most rows of a batch, at least 1. Batches may be smaller, never empty.
        columns
            Names of the columns wanted, in that order; None for all.
        lower, upper
            Encoded keys, or any bytes: only rows with ``lower <= key < upper``.
        reverse
            From the largest key down.
        limit
            Most rows of all.
        may_match
            Says of the zone maps of a file (`SSTable.zone_maps`) which blocks can have a row that the caller wants; null
            means yes. Rows of other blocks may be left out, and may be there: the caller still looks at each row.
        batch_bytes_max
            About how many bytes a batch has at most, of all columns, if the rows of each source (a batch in memory, a block of a file) are
            about as long as one another; at least one row. None: 64 MiB, which is never passed by more than a row.
        dictionaries
            Columns of texts that come as ``dictionary<int32, T>``. The next read that wants them so need not read the texts of files again:
            numbers are kept in up to half of the `BlockCache`.

        Raises
        ------
        UsageError
            An unknown or repeated column, a dictionary of what is no text, `batch_rows_max` below 1, `limit` below 0, or a bound that is
            not bytes.
        CorruptionError
            Naming file and offset; also from the iterator, which may be asked again once the file is mended.
        """
    def scan_parts(
        self,
        batch_rows_max: int = 65536,
        columns: Sequence[str] | None = None,
        lower: bytes | None = None,
        upper: bytes | None = None,
        *,
        may_match: Callable[[pa.RecordBatch], pa.BooleanArray] | None = None,
        dictionaries: Sequence[str] = (),
    ) -> ScanParts:
        """What `scan` gives, as several scans that threads can read at the same time.

        Parameters and errors are those of `scan`.
        """
    def scan_versions(
        self,
        batch_rows_max: int = 65536,
        lower: bytes | None = None,
        upper: bytes | None = None,
        *,
        drop_tombstones: bool = False,
    ) -> VersionScan:
        """Iterate over the newest version of each key in key order, tombstones too: what flush and compaction write.

        Parameters
        ----------
        batch_rows_max, lower, upper
            As in `scan`. Batches have a few MiB, and end at the same rows however these were written.
        drop_tombstones
            Leave tombstones out after all. Right only if no older version of any key lies outside of this reader.

        Raises
        ------
        UsageError
            As `scan`.
        CorruptionError
            Naming file and offset; also from the iterator.
        """

@final
class Scan:
    """Iterator over rows in key order. Calls from several threads take turns; each row comes once."""

    @property
    def schema(self) -> pa.Schema:
        """Schema of the batches."""
    def close(self) -> None:
        """Let go of memtables and files now; the iterator has ended then."""
    def __iter__(self) -> Scan: ...
    def __next__(self) -> pa.RecordBatch: ...

@final
class RangesScan:
    """The batches of `Reader.scan_ranges`."""

    def __iter__(self) -> Self: ...
    def __next__(self) -> pa.RecordBatch: ...

@final
class ScanParts:
    """Scans of ranges of keys that follow each other without a gap. For one thread at a time; the scans are independent."""

    @property
    def more(self) -> bool:
        """Whether there is another part."""
    def take(self, rows: int, rest: int | None = None) -> Scan | None:
        """Return the scan of the next part, None after the last. No block of a file is read for that.

        Parameters
        ----------
        rows
            About how many rows of files the part has. Where one level has all files, it has no more, or one block.
        rest
            If no more than so many would be left behind it, and these are not long, they belong to it. None: half of `rows`.
        """

@final
class VersionScan:
    """Iterator over versions in key order: what `marble._core.lsm.SSTableWriter.add` takes.

    Each item is a batch of `Reader.get_schema`, where a tombstone has its key and nulls; the log index of each row's
    write; and which rows are tombstones.
    """

    @property
    def schema(self) -> pa.Schema:
        """Schema of the batches."""
    def close(self) -> None:
        """Let go of memtables and files now; the iterator has ended then."""
    def __iter__(self) -> VersionScan: ...
    def __next__(self) -> tuple[pa.RecordBatch, pa.UInt64Array, pa.BooleanArray]: ...

# apply/change_parts.pxi

def encode_parts(
    parts: Sequence[tuple[int, int, pa.Buffer | pa.RecordBatch, Sequence[str] | int, int]], conditional: bool
) -> pa.Buffer:
    """The payload of a transaction. Raises UsageError if it is too long for an entry.

    Parameters
    ----------
    parts
        Of each condition, and then of each operation: kind, table, payload or what is in it, columns and since. Columns may be given as a
        number: then all of the batch from there on are meant.
    """

def encode_step_row(
    kind: int, transaction: int, group: int, times: Sequence[int], numbers: Sequence[int], sender: int
) -> pa.Buffer:
    """The payload of a row of `marble.lsm.payload.STEP_SCHEMA`."""

def read_step(payload: pa.Buffer) -> tuple[int, int, int, list[int], list[int], int] | None:
    """Those values, of the payload of a JOINT; None if it is malformed."""

def tables_of_parts(kind: int, payload: pa.Buffer, find: Callable[[int], PlainTable | None]) -> set[int] | None:
    """The tables of a transaction whose parts are right for them. None: others are to look at it."""
