"""The seam between the tables that a user sees and what carries out their calls, and the checks that stand before it.

Rule 1: whatever differs between one process and a cluster stands behind `Backend`; nothing else here knows of either.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager, ExitStack
from typing import Any, Final, Literal, NamedTuple, Protocol, Self, get_args, runtime_checkable

import pyarrow as pa
import pyarrow.compute as pc

from marble._core.rows import expression_type
from marble.database.indexes import is_integer
from marble.errors import NotLeaderError, OutcomeUnknownError, UnavailableError, UsageError
from marble.model.alteration import Alteration
from marble.model.batches import Batches
from marble.model.joint_changes import JointStep
from marble.model.leases import LeaseRequest
from marble.model.partitioning import Division
from marble.model.requests import ScanRequest, TableChange, TableCondition
from marble.model.schema import TableInfo, nearest
from marble.model.table_options import TableOptions
from marble.types import INDEX_MAX, EntryKind

Consistency = Literal["linearizable", "local"]
"""``linearizable``: a read sees every write that was acknowledged anywhere before the read began (Raft §8).
``local``: the read sees some state that the asked replica has reached, without asking anyone else."""


class Backend(Protocol):
    """What carries out the calls on a database: an embedded node, or a client of a cluster. Thread-safe.

    Arguments have been checked against the table as the caller knew it; the backend checks sizes (`UsageError` above
    ``max_entry_size``), and the replicas check everything again when they apply it. Futures always complete, with one
    of the errors of `marble.errors` where they fail. Entries of one thread are ordered as it called.
    """

    def create_table(
        self, name: str, schema: pa.Schema, key: Sequence[str], options: TableOptions, local: bool
    ) -> TableInfo:
        """Return the table once its creation is applied; also if it exists with the same definition.

        `local`: not replicated. Raises UsageError where there is no place for such tables.
        """
        ...

    def alter_table(self, table: TableInfo, change: Alteration) -> TableInfo:
        """Return what `table` has become once that is applied. Raises UsageError if it is not as it was known to the caller any more."""
        ...

    def alter_jointly(self, table: TableInfo, number: int, change: Alteration | None) -> int:
        """Take a step of `marble.model.whole_numbers`, about the id `number` that `table` is to get. May be repeated.

        Of a partition: have it promise what `change` needs. Of the catalog: make `change`; returns 0 if the table cannot get that id any
        more. Without a change that is so from then on; returns the next id that there is.
        """
        ...

    def index_table(self, table: TableInfo, columns: Sequence[str], *, dropped: bool) -> bool:
        """Add an index of `columns`, or drop it. Returns whether that changed anything."""
        ...

    def drop_table(self, table: TableInfo) -> int:
        """Return the index at which it is gone."""
        ...

    def tables(self) -> Sequence[TableInfo]:
        """All tables, in order of their names (linearizable)."""
        ...

    def find(self, name: str) -> TableInfo | None:
        """The table `name`, if there is one (linearizable)."""
        ...

    def write(self, table: TableInfo, batch: pa.RecordBatch) -> Future[int]:
        """Upsert `batch` (of the table's schema). The future gives the index once it is committed, durable and applied.

        Raises UnavailableError at once if no more can be accepted now; then nothing of the batch was replicated.
        """
        ...

    def delete(self, table: TableInfo, keys: pa.RecordBatch) -> Future[int]:
        """Delete by `keys` (of the table's key schema). Like `write`."""
        ...

    def change(self, changes: Sequence[TableChange], conditions: Sequence[TableCondition] = ()) -> Future[int]:
        """Do all of these at one index, or none. Their tables are all replicated, or all local. Like `write`.

        With `conditions` only if all of these hold at that index, else the future ends with ConditionError; there may be no changes then.
        """
        ...

    def lease(self, request: LeaseRequest, timeout_s: float | None) -> int:
        """What the log answers to `request`: see `marble.model.leases.LeaseAction`.

        Within `timeout_s` seconds; None: as long as a write may take. It may be sent again. Raises as the future of `write`.
        """
        ...

    def await_lease(
        self, name: str, free_s: float, timeout_s: float, waited_s: float = 0.0, detached: bool = False
    ) -> bool | Future[int]:
        """Wait until the lease may be free: it was given back, or was not renewed for `free_s` seconds.

        False if it is to be called again, at the latest after `timeout_s` seconds. Who has `waited_s` longest hears of it first.
        `detached`: give a future where the wait needs no thread. That may fail or never end, if the node goes.
        """
        ...

    def get_many(
        self, table: TableInfo, keys: pa.RecordBatch, consistency: Consistency, at_index: int | None
    ) -> pa.RecordBatch:
        """One row of `TableInfo.lookup_schema` for each of `keys` (of the table's key schema), in their order.

        Where no row has the key, every column is null, the key columns too. `at_index`: as of after that entry.
        """
        ...

    def get_many_indexed(
        self, table: TableInfo, keys: pa.RecordBatch, consistency: Consistency, at_index: int | None
    ) -> tuple[pa.RecordBatch, int]:
        """As `get_many`, and the index after which the table was so."""
        ...

    def scan(self, table: TableInfo, request: ScanRequest) -> Batches:
        """The rows of one state of the table in key order; `check_scan` has accepted what `request` asks for."""
        ...

    def status(self) -> dict[str, Any]: ...

    def checkpoint(self, path: str | os.PathLike[str]) -> int:
        """See `Database.checkpoint`."""
        ...

    def close(self) -> None:
        """Idempotent. Later calls raise UsageError."""
        ...


@runtime_checkable
class JointBackend(Backend, Protocol):
    """A `Backend` of the tables of one group, which can take part in transactions over several."""

    def change_jointly(
        self, step: JointStep, changes: Sequence[TableChange] = (), conditions: Sequence[TableCondition] = ()
    ) -> tuple[int, int]:
        """Take a step of `marble.model.joint_changes`. Returns its index, and what it answers; raises as the future of `write`."""
        ...


@runtime_checkable
class InProcessBackend(Protocol):
    """A `Backend` of this process, which has a shorter way to one row than through batches."""

    def get_row(
        self, table: TableInfo, names: tuple[str, ...], key: tuple[object, ...], consistency: Consistency
    ) -> dict[str, Any] | Literal[False] | None:
        """The row with the `key` (values in key order, of any types), its columns called `names`; None if there is none.

        False if this key must go through `Backend.get_many`; nothing has been checked of it then.
        """
        ...


@runtime_checkable
class ShortcutBackend(Protocol):
    """An `InProcessBackend` that is quicker for who reads one table again and again."""

    def shortcut(self) -> InProcessBackend:
        """One for each such table."""
        ...


def row_reader(backend: object) -> InProcessBackend | None:
    """What looks single rows of one table up in `backend`, if it can do that without batches."""
    if isinstance(backend, ShortcutBackend):
        return backend.shortcut()
    return backend if isinstance(backend, InProcessBackend) else None


AskedKeys = list[tuple[Sequence[int], Future[Any]]]
"""Places in a list of keys, and what will give a list with their rows, or False for all."""


@runtime_checkable
class AskingBackend(Protocol):
    """A `Backend` that can be asked for rows without anybody waiting for it."""

    def ask_each(self, table: TableInfo, keys: list[tuple[object, ...]], consistency: Consistency) -> AskedKeys:
        """What `InProcessBackend.get_row` gives for each key, later. Those that get no answer must go through `Backend.get_many`."""
        ...

    def ask_rows(self, table: TableInfo, keys: pa.RecordBatch, consistency: Consistency) -> Future[Any] | None:
        """What `Backend.get_many_indexed` gives, later. None now, or False then: that must be called."""
        ...


class AskedScan(NamedTuple):
    """A scan that was sent. ``finish`` gives its rows; it waits for nobody if ``answer`` has a result that is true."""

    answer: Future[Any]
    finish: Callable[[], Batches]


@runtime_checkable
class ScanAskingBackend(Protocol):
    """A `Backend` that can be asked for a scan without anybody waiting for it."""

    def ask_scan(self, table: TableInfo, request: ScanRequest) -> AskedScan | None:
        """None: `Backend.scan` must be called."""
        ...


RETRIED: Final = NotLeaderError, UnavailableError, OutcomeUnknownError
"""Errors of an attempt that say nothing against the change itself."""


class Begun(NamedTuple):
    """The first attempt at a change.

    Attributes
    ----------
    answer
        Its index, or its error.
    finish
        Called on a thread that may wait, if the error is one of `RETRIED` or there is no answer after `patience_s` seconds: it sees
        that the change takes effect once, and returns the index. None: `answer` is the last word.
    """

    answer: Future[int]
    finish: Callable[[], int] | None = None
    patience_s: float | None = None


@runtime_checkable
class BeginningBackend(Protocol):
    """A `Backend` that can be given a transaction without anybody waiting for it."""

    def begin_change(self, changes: Sequence[TableChange], conditions: Sequence[TableCondition]) -> Begun | None:
        """As `Backend.change`. None: that must be called, and nothing was done."""
        ...


class Replica(InProcessBackend, Protocol):
    """A partition as the node in this process has it."""

    def is_prompt(self, table: TableInfo, consistency: Consistency) -> bool:
        """See `PromptBackend`."""

    def get_each(
        self, asked: Sequence[tuple[Self, TableInfo, pa.RecordBatch]], consistency: Consistency
    ) -> list[pa.RecordBatch | None]:
        """As `Backend.get_many` of each of these, all at once. None: that must be called."""

    def scan_each(self, asked: Sequence[tuple[Self, TableInfo, ScanRequest]], consistency: str) -> list[Batches | None]:
        """The same of `Backend.scan`, of present states."""


@runtime_checkable
class HostedBackend(Protocol):
    """A partition of which this process may have a replica."""

    def replica_for(self, table: TableInfo, consistency: str) -> Replica | None:
        """That one, if such a read of `table` is to be tried there."""


@runtime_checkable
class CountingBackend(Protocol):
    """A `Backend` that knows how many rows there are without giving them."""

    def count_rows(self, table: TableInfo, consistency: Consistency) -> int | None:
        """None: they are to be counted."""
        ...


@runtime_checkable
class AnnouncedBackend(Protocol):
    """A `Backend` that keeps the state of a moment for a scan that comes after it."""

    def announce_moment(self, table: str, time_us: int) -> None:
        """Tell the leader to keep the state at `time_us`."""
        ...


@runtime_checkable
class JoiningBackend(Protocol):
    """Sends what is written into several partitions in few messages."""

    def together(self, table: TableInfo) -> AbstractContextManager[None]:
        """What is written into partitions of `table` in here, or asked of an `AskingBackend`, goes out with its end, at the latest."""


@runtime_checkable
class PromptBackend(Protocol):
    """A `Backend` that may know an answer without waiting for anybody."""

    def is_prompt(self, table: TableInfo, consistency: Consistency) -> bool:
        """Whether a read of `table` begins at once now."""
        ...


@runtime_checkable
class WaitingBackend(Protocol):
    """A `Backend` that has a shorter way for a caller who waits for one change than through a future."""

    def write_now(self, table: TableInfo, batch: pa.RecordBatch, timeout_s: float) -> int:
        """As `Backend.write`, but return the index, or raise what the write ended with.

        Raises OutcomeUnknownError if it has not ended after `timeout_s` seconds.
        """
        ...

    def delete_now(self, table: TableInfo, keys: pa.RecordBatch, timeout_s: float) -> int:
        """The same of `Backend.delete`."""
        ...


@runtime_checkable
class QueueingBackend(Protocol):
    """A `Backend` in which writes wait by the definition of their table, and keep their order only within that."""

    def settle_beside(self, table: TableInfo) -> None:
        """Wait for the writes from before the call in other definitions of `table`; see `marble.runtime.settling`."""
        ...


@runtime_checkable
class HistoryBackend(Protocol):
    """A `Backend` whose tables come with their latest few definitions only."""

    def history(self, name: str) -> TableInfo | None:
        """As `Backend.find`, with all of them, if the node tells."""
        ...


class TableWriter(Protocol):
    """The short ways of small writes into one table. Thread-safe."""

    def write(self, batch: pa.RecordBatch, timeout_s: float) -> int:
        """As `WaitingBackend.write_now`. `batch` was not looked at; 0: it must go another way."""
        ...

    def write_async(self, batch: object) -> Future[int] | None:
        """As `Backend.write`. `batch` was not looked at; None: it must go another way."""
        ...

    def delete(self, keys: pa.RecordBatch, timeout_s: float) -> int:
        """As `Backend.delete`, which is handed such keys, but waits as `write` does. 0: it must go another way."""
        ...


class FirstWriter(Protocol):
    """Takes the usual write of a caller before anybody has looked at it, or at him. A `TableWriter` may give one by ``shortcut``."""

    def write(self, data: object) -> int:
        """The index of a small batch or a dict that is right as it is, if nothing is to be waited for first. Else 0: nothing was done."""
        ...


class PartWriter(TableWriter, Protocol):
    """That of one partition."""

    def change_each(
        self, kind: EntryKind, parts: Sequence[tuple[Any, pa.RecordBatch]], timeout_s: float
    ) -> list[Future[int] | None]:
        """Write rows that are right, or delete keys, by such writers of several partitions at once, for a caller who waits for all.

        None: nothing was done in that partition, and its part must go another way.
        """
        ...


@runtime_checkable
class WritingBackend(Protocol):
    """A `Backend` that has shorter ways for small writes than through an entry of their own."""

    def writer(self, table: TableInfo) -> TableWriter | None:
        """None if there are none into this table."""
        ...


@runtime_checkable
class HoldingBackend(Protocol):
    """A `Backend` that can read several tables as they were after one entry of the log."""

    def hold(self, tables: Sequence[TableInfo], query: ExitStack) -> Callable[[TableInfo, ScanRequest], Batches]:
        """What does as `Backend.scan`, of the present state of `tables` (linearizable), until `query` ends.

        In a cluster one node has that state: if it goes, a scan may raise UsageError.
        """
        ...


@runtime_checkable
class PartitionedBackend(Protocol):
    """A `Backend` that may have tables whose rows are spread over partitions."""

    def create_partitioned(
        self,
        name: str,
        schema: pa.Schema,
        key: Sequence[str],
        options: TableOptions,
        division: Division,
    ) -> TableInfo:
        """As `Backend.create_table`. The partitions may still be on their way."""
        ...

    def partition(self, table: TableInfo, number: int) -> Backend:
        """Who has the rows of one partition, in a table of the same name. Raises UnavailableError if nobody has it yet."""
        ...


@runtime_checkable
class ReplicatedBackend(Protocol):
    """A `Backend` that finds a table without its leader, at whoever has it."""

    def known(self, name: str) -> TableInfo | None:
        """As `Backend.find`, of some replica, which may lack the latest."""
        ...


@runtime_checkable
class RetiringBackend(Protocol):
    """A `Backend` of a partition whose `Backend.close` would end the changes that it gives."""

    def retire(self) -> None:
        """Its tables were dropped. As `Backend.close`, but who follows them gets the rest, and it goes with him."""
        ...


@runtime_checkable
class LeadingBackend(Protocol):
    """A `Backend` of a node in this process, which may lead partitions."""

    def prefer(self, table: TableInfo, numbers: Sequence[int]) -> None:
        """Say that this node wants to lead these partitions of `table`, and no others of it. Returns when that is replicated.

        Raises UsageError if it can lead none.
        """
        ...

    def find_here(self, name: str) -> TableInfo | None:
        """The table of this name, as far as this node knows, while it runs."""
        ...

    def leads(self, table: TableInfo, number: int) -> bool:
        """Whether this node leads that partition of `table`, as far as it knows."""
        ...


class KeysApartError(UsageError):
    """One index was wanted for keys that are in several places."""


@runtime_checkable
class DividingBackend(Protocol):
    """A `Backend` that may have the rows of a table in several places, each with indexes of its own."""

    def divide(self, table: TableInfo, rows: pa.RecordBatch) -> Sequence[pa.RecordBatch]:
        """`rows`, or keys, that are in one place together."""
        ...


@runtime_checkable
class GatheringBackend(Protocol):
    """A `Backend` that gathers the changes of a call, to make them at one index."""

    def apart(self) -> None:
        """Make what is gathered, and from here on each change by itself: there are more than fit into one entry."""
        ...


def check_scan(
    table: TableInfo,
    columns: Sequence[str] | None,
    filter: pc.Expression | None,  # noqa: A002
) -> pa.Schema:
    """Check the projection and filter of a scan, and return the schema of its result.

    Raises
    ------
    UsageError
        For an unknown or repeated column, an empty projection, or a filter that is no boolean expression over the
        table.
    """
    where = f"table {table.name!r}"
    schema = table.schema
    if columns is not None:
        if isinstance(columns, str) or not isinstance(columns, Sequence) or not columns:
            raise UsageError(f"{where}: columns must be a list of at least one name, got {columns!r}")
        for name in columns:
            if name not in schema.names:
                raise UsageError(f"{where} has no column {name!r}{nearest(str(name), schema.names)}")
        if len(set(columns)) < len(columns):
            raise UsageError(f"{where}: a column stands twice in columns={list(columns)}")
    if filter is not None:
        if not isinstance(filter, pc.Expression):
            raise UsageError(
                f"{where}: the filter must be a pyarrow.compute.Expression such as pc.field('a') > 1, "
                f"got {type(filter).__name__}"
            )
        try:
            made = expression_type(filter, schema)
        except UsageError as error:
            raise UsageError(f"{where}: the filter does not fit the table: {error}") from error
        if made != pa.bool_():
            raise UsageError(f"{where}: the filter does not fit the table: it is {made} and not true or false")
    return schema if columns is None else pa.schema([schema.field(name) for name in columns])


def check_count(value: object, what: str, least: int = 0) -> int | None:
    """Return `value` if it is None or a whole number from `least` on, else raise UsageError."""
    if value is not None and (not is_integer(value) or not least <= value <= INDEX_MAX):
        raise UsageError(f"{what} must be a whole number from {least}, or None, not {value!r}")
    return value


_CONSISTENCIES: Final[dict[str, Consistency]] = {known: known for known in get_args(Consistency)}


def check_consistency(consistency: str) -> Consistency:
    """Return `consistency` if it is one, else raise UsageError."""
    known = _CONSISTENCIES.get(consistency) if isinstance(consistency, str) else None
    if known is not None:
        return known
    raise UsageError(f"consistency must be one of {', '.join(map(repr, get_args(Consistency)))}, got {consistency!r}")
