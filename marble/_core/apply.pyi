"""The applier: executes data entries, and deduplicates requests by session. See docs/design/apply.md."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol, Self, disjoint_base, final, type_check_only

import pyarrow as pa

from marble._core.lsm import Memtable, Snapshot
from marble._core.rows import PlainTable
from marble.errors import MarbleError
from marble.model.leases import HeldLease
from marble.model.machine import Result

# apply/sessions.pxi

_Session = tuple[int, int, int, bytes, list[tuple[int, str, str]]]
"""Its id, when it was last used, its floor, its packed results, and sequence, code and message of those that are errors."""

@final
class CapturedSessions:
    """The sessions at one time, least recently used first. Any thread may read them."""

    def __len__(self) -> int: ...
    def __getitem__(self, position: int, /) -> _Session: ...

@disjoint_base
class SessionTable:
    """The sessions of one group, with the limits that `marble.model.sessions` has when it is created.

    One thread at a time changes it. Any thread may call `len` and `used_us`.
    """

    def __len__(self) -> int: ...
    @property
    def cost(self) -> int:
        """What all sessions count against `ANSWERS_MAX`."""
    def used_us(self, session_id: int, time_us: int) -> int | None:
        """When this session was last used; None if it does not exist, or has expired by `time_us`."""
    def open(self, session_id: int, time_us: int) -> Result:
        """Open a session. Returns `session_id`, or an error if that is in use."""
    def close(self, session_id: int) -> bool:
        """Remove a session. Returns whether it existed."""
    def recall(self, session_id: int, sequence: int, time_us: int) -> Result | None:
        """Mark the session as used, and return the result that this request must get; None if it is new.

        A duplicate gets the first result, with that entry's index. If that is no longer known, it gets ``session_expired``.
        """
    def remember(self, session_id: int, sequence: int, index: int, result: Result) -> None:
        """Keep the result, which may be an error, of a request for which `recall` has just returned None."""
    def capture(self) -> CapturedSessions: ...
    def load(self, time_us: int, sessions: list[_Session]) -> None:
        """Replace all sessions by these, which the caller has validated."""

# apply/tables.pxi

class Refusal(NamedTuple):
    """Why an entry has no effect. `marble.lsm.refusals` says what the values mean for each ``code``."""

    code: str
    column: int = -1
    number: int = 0
    given: pa.RecordBatch | None = None
    stored: pa.RecordBatch | None = None
    text: str = ""

@final
class TableWriter:
    """The applier's side of one table. For the applying thread, except for `set_layers` and reading `memory_bytes`."""

    memory_bytes: int
    watermark_us: int
    """The highest watermark so far, in microseconds since 1970."""
    def define(
        self,
        table: PlainTable,
        origin: int,
        defaults: pa.RecordBatch,
        *,
        readable: tuple[bytes, bytes | None] | None,
        integer_limits: Sequence[tuple[int, int]],
        before_limits: tuple[int, int] | None,
    ) -> None:
        """Describe the table.

        Parameters
        ----------
        defaults
            One row of `TableInfo.lookup_schema`: what an update gives the other columns of a new row.
        readable
            The keys that conditions may read; None: all.
        integer_limits
            Columns that are about to become floats, each with the largest magnitude that it accepts.
        before_limits
            The most bytes of before-images for one operation, and for one range delete; None: it keeps none.
        """
    def add_previous(self, table: PlainTable, places: Sequence[int], defaults: pa.RecordBatch) -> None:
        """Describe a previous schema version; see `marble.model.alteration.mapping`."""
    def set_memtable(
        self, memtable: Memtable, indexes: Iterable[tuple[Memtable, Sequence[int]]], index_room: int
    ) -> None:
        """`indexes`: the entries and columns of each secondary index. After `index_room` rows, `take_stale` names the table."""
    def set_layers(self, frozen: Iterable[Snapshot], runs: Iterable[Iterable[Any]]) -> None:
        """The frozen memtables, and the sorted runs of `marble.lsm.files.TableFile`, both newest first."""

_PartKeys = tuple[int, list[bytes], list[tuple[bytes, bytes | None]]]

def keys_of_parts(kind: int, table: int, payload: pa.Buffer, find: Callable[[int], PlainTable]) -> list[_PartKeys]:
    """The table, encoded keys and key ranges of each part of a data entry. Raises UsageError if it is malformed."""

def merge_rows(table: PlainTable, stored: pa.RecordBatch, written: pa.RecordBatch) -> pa.RecordBatch | Refusal:
    """See `marble.lsm.merge.merge`."""

# apply/two_phase.pxi

@final
class PreparedTransaction:
    """A distributed transaction that is prepared in this group. Immutable."""

    @property
    def transaction(self) -> int: ...
    @property
    def index(self) -> int:
        """Of the entry that prepared it, or of the snapshot that it was restored from."""
    def describe(self) -> tuple[int, int, pa.Buffer, list[_PartKeys], bool]:
        """Its coordinator, when it was prepared, the payload of that entry, and what each part locks, by original table id.

        The last item says whether it is staged and not yet sealed. Of a staged one, the time is that of its latest step.
        """

@final
class TwoPhaseState:
    """The prepared transactions and the decisions of one group, which may be ahead of the published state."""

    def decisions(self) -> list[tuple[int, int, tuple[int, ...]]]:
        """Each transaction, with the fields of a `marble.lsm.joint_changes.Decision`. Any thread."""
    def ended(self) -> list[tuple[int, int]]:
        """The latest transactions that were prepared here, each with the time of its commit decision, or 0. Any thread."""
    def restore_decision(self, transaction: int, time_us: int, groups: Sequence[int]) -> None: ...
    def locks(self, origin: int, key: bytes | None = None) -> bool:
        """Whether this key, or any, of the table with this original id is locked. For the applying thread."""

# apply/publication.pxi

@final
class Publication:
    """The state that the applier has published. Any thread may read it."""

    @property
    def applied_index(self) -> int: ...
    def position(self) -> tuple[int, int]:
        """The applied index, and the log's time there."""
    def since(
        self, known: int
    ) -> tuple[int, int, int, list[tuple[int, list[Snapshot], int]], list[PreparedTransaction] | None]:
        """The applied index, the time, the number of sessions, and the tables that have changed after index `known`.

        Each table has its id, snapshots of its memtable and then of each secondary index, and its watermark.
        The last item is all prepared transactions, or None if they have not changed.
        """
    def forget(self) -> None:
        """Release the snapshots, which Python has wrapped. For the applying thread."""

@final
class TimeGate:
    """Keeps `Applier` from passing a timestamp at which a reader wants the state. Any thread."""

    def hold(self, time_us: int) -> int:
        """Await `time_us`, unless it has been reached. Returns the highest timestamp reached."""
    def advance(self, time_us: int, awaited: Collection[int]) -> None:
        """Entries up to `time_us` are about to be applied, and these timestamps are still awaited."""

# apply/applier.pxi

@final
class CommittedEntries:
    """A batch of entries whose checksums have been verified. Raises CorruptionError if one does not match."""

    def __new__(cls, batch: pa.RecordBatch) -> Self: ...
    @property
    def first(self) -> int: ...
    @property
    def last(self) -> int: ...
    @property
    def latest_us(self) -> int: ...
    def time_us(self, row: int) -> int: ...

@disjoint_base
class Applier:
    """What native code applies entries through; see ``apply.pxd``."""

    def apply_without_gil(self, batch: pa.RecordBatch) -> list[Result]:
        """Apply and publish the entries before the first one that needs Python, as a native thread does."""

@type_check_only
class _Host(Protocol):
    """See `marble.lsm.working_state.WorkingState`."""

    def register_previous(self, id_: int, /) -> bool: ...
    def drop_files(self, names: Mapping[int, Collection[str]], /) -> bool: ...
    def explain(self, refusal: Refusal, part: Iterable[Any], position: int | None, /) -> MarbleError: ...
    def collect_notes(self) -> None: ...
    def begin_staging(self, transaction: int, index: int, origins: Collection[int], /) -> None: ...
    def end_staging(self, transaction: int, index: int, committed: bool, /) -> None: ...

_KeptRows = list[tuple[int, pa.Buffer, pa.RecordBatch]]
"""The original id of a table, the log index of each row, and the rows."""

@final
class TableApplier(Applier):
    """The applier of one group. For the applying thread, except for `publication`, `take_notes` and `memory_bytes`."""

    feature_level: int
    dated_from: int
    """From this log index on, every replica knows which entry wrote each row."""
    joint_index: int
    """No entry after this one has committed a part of a distributed transaction. Any thread may read it."""
    needs_python: bool
    """Whether `apply_without_gil` leaves all entries to `run`."""
    failed: bool
    """Whether an apply has begun and not finished, so that the state cannot be trusted."""

    def __new__(cls, sessions: SessionTable, gate: TimeGate, leases: PlainTable) -> Self: ...
    @property
    def publication(self) -> Publication: ...
    @property
    def two_phase(self) -> TwoPhaseState: ...
    @property
    def time_us(self) -> int:
        """The highest timestamp of the entries so far, published or not."""
    @property
    def memory_bytes(self) -> int:
        """Of the memtables of all tables."""
    def run(
        self,
        committed: CommittedEntries,
        results: list[Result],
        end: int,
        host: _Host,
        execute_other: Callable[[int, int, int, int, pa.Buffer], Result],
    ) -> None:
        """Apply the rows from ``len(results)`` up to `end`, and append their results. Publishes nothing.

        `execute_other` gets kind, index, session, table and payload of each entry that is no data entry.
        Raises CorruptionError if a file is corrupt; the entry that needed it has had no effect then.
        """
    def restore_prepared(self, payload: pa.Buffer, index: int, time_us: int, is_open: bool, host: _Host) -> None:
        """Lock the keys of a transaction that a JOINT with this payload prepared at `time_us`, at or before `index`."""
    def execute_operations(self, payload: pa.Buffer, index: int, host: _Host) -> None:
        """Execute the operations of a JOINT, ignoring its step, its conditions and all locks. Raises its refusal."""
    def purge(self, table: int, lower: bytes, index: int, host: _Host) -> None:
        """Delete the keys from `lower` on, which have moved to another partition."""
    def publish(self, index: int) -> None: ...
    def set_staged_commits(self, commits: Iterable[tuple[int, int, int]]) -> None:
        """See `marble.lsm.staging.StagedCommit`."""
    def reach(self, level: int, index: int) -> None:
        """Raise the feature level, because of the entry at `index`."""
    def reset(self, sessions: SessionTable, time_us: int) -> None:
        """Remove all tables and distributed transactions, and continue with these sessions."""
    def add_table(self, table: int, writer: TableWriter) -> None:
        """Register a table under its current id, or under that of a previous schema version that `writer` knows."""
    def remove_table(self, writer: TableWriter) -> None: ...
    def set_lease(self, name: str, lease: HeldLease | None) -> int:
        """Returns the number of leases."""
    def clear_leases(self) -> None: ...
    def note_idle(self, index: int) -> None:
        """The entry at `index` has no effect on tables, although it is not refused."""
    def take_notes(self) -> tuple[list[int], list[tuple[int, int]], _KeptRows, int, _KeptRows] | None:
        """What change feeds need about the entries since the last call; None if there is nothing.

        That is: the entries without effect; those that ran late, with their time; the rows that additions left; the last entry whose
        before-images were too many, or 0; and the before-images after it.
        """
    def forget_notes(self, index: int) -> None:
        """The state is now that after entry `index`."""
    def take_stale(self) -> Collection[int]:
        """The ids of the tables whose secondary indexes are due to be rebuilt."""
