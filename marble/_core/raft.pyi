"""Log entries and log frames."""

from collections.abc import Buffer, Iterable, Mapping, MutableSequence, Sequence
from types import TracebackType
from typing import Final, Self, final

import pyarrow as pa

from marble._core.replication import EntrySpan
from marble._core.rows import PlainTable
from marble.runtime.env import InjectedSegment
from marble.types import EntryKind

ENTRY_SCHEMA: pa.Schema

@final
class Proposal:
    """An entry as its proposer makes it: all but its place in the log. Immutable.

    Parameters
    ----------
    kind
        Any kind of entry: not HARD_STATE, not SNAPSHOT.
    table
        Id of the table, 0 where there is none.
    payload
        What `encode_payload` returned; kept, not copied. None exactly for NOOP, OPEN_SESSION and CLOSE_SESSION.
    session, sequence
        Who proposes and its how-manieth proposal this is; 0 for no session. A CLOSE_SESSION names its session.

    Raises
    ------
    UsageError
        The kind cannot be proposed, or the payload does not fit it.
    """

    def __new__(
        cls,
        kind: EntryKind | int,
        table: int = 0,
        payload: pa.Buffer | None = None,
        session: int = 0,
        sequence: int = 0,
    ) -> Self: ...
    @property
    def kind(self) -> EntryKind: ...
    @property
    def table(self) -> int: ...
    @property
    def payload(self) -> pa.Buffer | None: ...
    @property
    def session(self) -> int: ...
    @property
    def sequence(self) -> int: ...
    @property
    def checksum(self) -> int: ...
    @property
    def nbytes(self) -> int:
        """Bytes of the payload: what every limit on the bytes of entries counts."""

def entry_checksum(
    kind: EntryKind | int, session: int, sequence: int, table: int, payload: pa.Buffer | None = None
) -> int:
    """XXH3-64 over little-endian ``struct "<BxxxIQQ"`` of (kind, table, session, sequence), then the payload."""

def encode_payload(batch: pa.RecordBatch) -> pa.Buffer:
    """One uncompressed IPC record-batch message with the rows of `batch`, zero-filled to a whole number of 64 bytes.

    Raises UsageError if Arrow cannot write the batch.
    """

def decode_payload(buffer: pa.Buffer, schema: pa.Schema) -> pa.RecordBatch:
    """The rows of a payload that `encode_payload` made of a batch of `schema`.

    Shares the memory of `buffer` if that starts 8-byte aligned, else of one copy of it. The message and the lengths of
    all buffers are checked; offsets and values are not: call ``validate(full=True)`` before you trust them.

    Raises
    ------
    ProtocolError
        Not a whole, uncompressed record-batch message of IPC V5 with the columns of `schema`.
    """

def build_entries(
    group: int, first_index: int, term: int, proposals: Iterable[Proposal], time_us: int = 0
) -> pa.RecordBatch:
    """The `proposals` as entries ``first_index, first_index + 1, ...`` of `term` (schema `ENTRY_SCHEMA`).

    All of them were taken in at `time_us`, microseconds since 1970 UTC on the leader's clock. A single proposal's
    payload is not copied. Raises UsageError if the payloads together exceed 2 GiB.
    """

def snapshot_row(
    group: int, index: int, term: int, session: int, sequence: int, payload: pa.Buffer | None = None
) -> pa.RecordBatch:
    """One row of kind SNAPSHOT, with its checksum. What its numbers mean is said where such rows are used.

    `payload_at` is None or a whole number of 64 bytes, and is not copied. Raises InvariantError if a number is out of
    range.
    """

def verify_entries(batch: pa.RecordBatch) -> None:
    """Recompute the checksum of every entry. Raises CorruptionError that names the first entry that is damaged."""

def check_contiguous(batch: pa.RecordBatch) -> None:
    """Check that the rows are a run of one group's log, fit to come from a peer; an empty batch is.

    Raises
    ------
    ProtocolError
        Wrong schema, a null, indexes not consecutive or out of range, several groups, a kind that no entry has (unknown,
        HARD_STATE, SNAPSHOT), falling or zero terms, a time out of range, a CLOSE_SESSION without session, or a payload
        that is no whole number of 64 bytes or that the kind may not have.
    """

def membership_changes(batch: pa.RecordBatch) -> tuple[int, ...]:
    """Indexes, ascending, of the entries of `batch` that change the membership (kind MEMBERSHIP)."""

def entry_heads(batch: pa.RecordBatch) -> list[tuple[int, int, int, int, int, int]]:
    """``(index, kind, session, sequence, time_us, table)`` of each entry of `batch`."""

def admit_entries(batch: pa.RecordBatch, bytes_max: int, snapshot: bool = False) -> pa.RecordBatch:
    """Check everything about a batch that a peer has sent; return a copy of it in one 64-byte aligned allocation.

    Checked: schema, at least one row, at most `bytes_max` bytes in all buffers, ``validate(full=True)``,
    `check_contiguous` and `verify_entries`. Because the copy is aligned, its payloads decode without another one.

    With `snapshot`, what stands in the place of `check_contiguous` is that there is exactly one row, of kind SNAPSHOT:
    index and term in range, neither time nor table, a payload of whole 64 bytes or none.

    Raises
    ------
    ProtocolError
        Something is wrong with the batch.
    """

def pack_entries(batch: pa.RecordBatch, front: bytes) -> pa.Buffer:
    """The bytes `front` and, behind them, the entries of `batch`, as a peer sends a few small ones."""

def unpack_entries(packed: bytes | pa.Buffer, rows: int, bytes_max: int) -> pa.RecordBatch:
    """So many entries, which a peer has packed. Raises as `admit_entries`."""

def group_of_entries(batch: pa.RecordBatch) -> int:
    """The group of the first entry. Raises UsageError if there is none."""

def payload_at(batch: pa.RecordBatch, row: int) -> pa.Buffer:
    """The payload of row `row`, sharing the batch's memory. Raises IndexError."""

def followed_runs(
    batch: pa.RecordBatch, tables: dict[int, PlainTable | None], refused: Iterable[int]
) -> list[int | tuple[int, int, pa.RecordBatch, bytes]]:
    """What the entries whose indexes are not `refused` did to `tables`, by their ids, in the order of each table.

    Small writes, or deletes, are put together: kind, table, rows or keys, and for each the index of its entry, as uint64. Any other entry
    that may concern them is given by its row, as are those of a table for which there is None.
    """

def touched_tables(batch: pa.RecordBatch) -> set[int] | None:
    """The ids of the tables whose rows or columns the entries may change. None: any table, as with a drop."""

def entry_span(batch: pa.RecordBatch) -> EntrySpan:
    """Indexes, terms and payload bytes of rows that `check_contiguous` accepts. Raises UsageError if there are none."""

def places_checksum(batch: pa.RecordBatch, seed: int = 0) -> int:
    """XXH3-64 with `seed` over the values of the columns index, term, time_us and checksum, one column after the other."""

def concat_entries(batches: Iterable[pa.RecordBatch]) -> pa.RecordBatch:
    """The rows of all `batches` in one batch with contiguous buffers; a single batch is returned as it is.

    Raises UsageError if there is none, if one is not of `ENTRY_SCHEMA`, or if payloads together exceed 2 GiB.
    """

# raft/frame.pxi

FRAME_ALIGNMENT: Final[int]
"""Frames are multiples of this many bytes."""

FRAME_METADATA_BYTES_MAX: Final[int]
"""No frame's metadata, in which the seal stands, is longer."""

SEAL_MAGIC: Final[bytes]
"""What every seal's text begins with."""

SEAL_BYTES: Final[int]
"""Length of a seal's text: the magic, then length, segment, position, synced, chain and checksum of 16 hex digits
each."""

FRAME_OVERHEAD_BYTES_MAX: Final[int]
"""Bytes of a frame besides its rows, at most."""

FRAME_ROW_BYTES_MAX: Final[int]
"""Bytes of a row besides its payload, at most."""

@final
class Seal:
    """What a sound frame says of itself. Made by `check_frame` only."""

    @property
    def length(self) -> int:
        """Bytes of the frame; the next one starts behind them."""

    @property
    def segment(self) -> int:
        """Number of the segment that it was written to."""

    @property
    def position(self) -> int:
        """Where in that segment it starts."""

    @property
    def synced(self) -> int:
        """All bytes of the segment below this offset were durable before the frame was written; ``<= position``."""

    @property
    def chain(self) -> int:
        """Checksum of the frame before it; 0 in the header of the first segment."""

    @property
    def checksum(self) -> int:
        """Its own checksum: the chain of the frame behind it."""

    @property
    def metadata_bytes(self) -> int:
        """Bytes of the frame in front of its body."""

def encode_header(version: str, segment: int, chain: int) -> tuple[pa.Buffer, int]:
    """The first frame of a segment, which holds the schema, and its checksum."""

def encode_frame(
    hard_states: list[tuple[int, int, int, int]],
    ranges: list[tuple[pa.RecordBatch, int, int]],
    segment: int,
    position: int,
    synced: int,
    chain: int,
    snapshots: Sequence[tuple[int, int, int, int]] = ...,
) -> tuple[pa.Buffer, pa.RecordBatch, int]:
    """One frame of all the rows: first the hard states, then the snapshots' positions, then the ranges.

    Parameters
    ----------
    hard_states
        ``(group, term, vote, commit)``.
    ranges
        ``(batch, row, end)``: rows ``[row, end)`` of a batch that `check_entries` accepted.
    segment, position, synced, chain
        As in `Seal`.
    snapshots
        ``(group, index, term, last)``: everything up to ``index`` is in a snapshot, and of the entries before this frame
        those up to ``last`` stay.

    Returns
    -------
        The frame; the same rows as a batch that shares the frame's memory; the frame's checksum.

    Raises
    ------
    InvariantError
        There are no rows, or the payloads exceed 2 GiB.
    """

def check_frame(data: Buffer, offset: int, segment: int, position: int, bytes_max: int) -> Seal | int:
    """Look for a frame at `offset` of `data` that claims to stand at `position` of `segment`.

    Returns its seal if it is sound; 0 if there is no such frame; otherwise the number of bytes from `offset` on, more
    than there are, that it takes to tell. `bytes_max` bounds that number and the length of a frame.
    """

def copy_frame(data: Buffer, offset: int, seal: Seal) -> pa.Buffer:
    """The frame that `check_frame` found at `offset`, in memory of its own, aligned to 64 bytes."""

def decode_frame(data: Buffer, offset: int, seal: Seal) -> pa.RecordBatch:
    """The rows of the record batch frame that `check_frame` found at `offset`, in memory of their own, aligned to 64 bytes.

    Raises CorruptionError if the sound frame does not hold a batch of `marble.model.schema.ENTRY_SCHEMA`.
    """

def check_entries(batch: pa.RecordBatch, group: int) -> tuple[int, int, int, int, int]:
    """Check that `batch` is a run of entries of `group` that may be encoded.

    Returns ``(first index, first term, last term, payload bytes, bytes of the largest payload)``. Raises
    InvariantError if it has another schema, nulls, no rows, rows of another group or rows that are no entries, or
    if indexes have gaps or terms fall.
    """

def frame_runs(batch: pa.RecordBatch) -> list[tuple[int, int, int, int, int]]:
    """Split a decoded batch into ``(group, state, row, end, index of row)``.

    A row that is no entry is a run of its own, and ``state`` is its kind, HARD_STATE or SNAPSHOT; entries have state 0 and
    are together as long as the group is the same and indexes follow each other.
    Raises CorruptionError if indexes or terms are out of range or terms fall within a run.
    """

def terms_and_sizes(batch: pa.RecordBatch, row: int, end: int) -> tuple[bytes, bytes]:
    """Terms and payload sizes of rows ``[row, end)`` as native uint64."""

@final
class EntryGatherer:
    """Makes one batch of the entries of `group` from `first` on, out of many frames: at least one, else `bytes_max` of payloads at most."""

    def __init__(self, group: int, first: int, bytes_max: int) -> None: ...
    @property
    def end(self) -> int:
        """The index of the entry that is to come next."""

    @property
    def full(self) -> bool:
        """Whether no more is to be added."""

    def add(self, source: pa.RecordBatch | pa.Buffer, row: int, count: int) -> None:
        """Take what fits of `count` rows from `row` on, of a batch or of a sound frame in aligned memory.

        Raises InvariantError if they are not the next entries, and as `decode_frame`. Nothing is taken then.
        """

    def batch(self) -> pa.RecordBatch:
        """All that were taken. Those of a single source are not copied."""

# raft/frame_appender.pxi

def zeros_behind(end: int, room: int, nbytes: int, segment_bytes_max: int) -> int:
    """How many zeros are to be written behind a frame of `nbytes` at `end` of a segment that has `room`."""

def rows_of_frame(frame: pa.Buffer) -> pa.RecordBatch:
    """The entries in the bytes of a frame that `FrameAppender.take_written` gave."""

@final
class FrameAppender:
    """The log's writer: encodes frames, writes them to the last segment and syncs them.

    Used as a context manager, it locks out all other writers; methods marked "Locked" need that. A `file` is a descriptor, which
    the appender then owns, or an `InjectedSegment`. `hard_states`, `snapshots` and `ranges` are as in `encode_frame`. A method that
    writes raises as `raise_failure`, and nothing can be written afterwards.
    """

    def __new__(cls, segment_bytes_max: int, frame_bytes_max: int) -> Self: ...
    def __enter__(self) -> FrameAppender: ...
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...
    def open(self, file: int | InjectedSegment, segment: int, offset: int, chain: int, opening: int) -> None:
        """Locked. Continue `segment` at `offset`. Its opening has `opening` bytes."""

    def create(
        self,
        file: int | InjectedSegment,
        version: str,
        segment: int,
        chain: int,
        hard_states: Sequence[tuple[int, int, int, int]],
        snapshots: Sequence[tuple[int, int, int, int]],
    ) -> None:
        """Locked. Start `segment` over the old contents of `file`: write and sync its header and, if rows are given, its base."""

    def close(self) -> None:
        """Locked. Close the file. Idempotent."""

    def end(self) -> tuple[int, int, int]:
        """Locked. The end of the durable log: segment, offset and the checksum of the last frame."""

    @property
    def room(self) -> int:
        """Locked. Preallocated bytes after the end."""

    @property
    def begun(self) -> bool:
        """Locked. Whether the segment has enough after its opening to be worth sealing."""

    def write_locked(
        self,
        hard_states: Sequence[tuple[int, int, int, int]],
        snapshots: Sequence[tuple[int, int, int, int]],
        ranges: Sequence[tuple[pa.RecordBatch, int, int]],
    ) -> list[tuple[int, tuple[int, int, int, int, int, int], pa.Buffer]] | None:
        """Locked. Write and sync the rows; None, with nothing written, if they need a new segment.

        Returns for each part of a range: the range's number, (first index, end, segment, offset, length, row), and the frame.
        """

    def write_entries(self, batches: Sequence[pa.RecordBatch]) -> bool:
        """Write and sync consecutive entries of one group, as ``Write`` does for native callers. False: they need a new segment."""

    def write_states(self, hard_states: Sequence[tuple[int, int, int, int]]) -> bool:
        """Write hard states, and sync them together with entries that are waiting. False: they need a new segment."""

    def take_written(
        self, by_group: Mapping[int, MutableSequence[tuple[tuple[int, ...], int, int, pa.Buffer]]]
    ) -> None:
        """Append the frames of ``Write`` since the last call to `by_group`: (place as in `write_locked`, first term, last term, bytes).

        It runs no Python code if `by_group` is a `defaultdict`, so a signal handler cannot make it lose a frame.
        """

    def durable_end(self) -> tuple[int, int, int]:
        """As `end`, but takes the lock itself, and does not hold it while it waits for the GIL."""

    def fail(self, why: str) -> None:
        """Let nothing be written from now on. The first reason stays."""

    @property
    def failure(self) -> str:
        """Why nothing can be written any more; empty if that is not so."""

    def raise_failure(self) -> None:
        """If the log has failed, raise the injected file's exception, OSError for a system call, or else InvariantError."""

    def wait_for_space(self, wait: bool) -> None:
        """Whether a write waits from now on while the disk is full, instead of failing."""

    @property
    def lacks_space(self) -> bool:
        """Whether a write waits for that."""

    def take_syncs(self) -> tuple[int, float]:
        """How many syncs there were since the last call, and how long they took in all, in seconds."""
