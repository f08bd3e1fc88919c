"""What the router needs of the node in its own process, and of the other nodes of a cluster.

Arguments have been checked against the table as the caller knows it. Everything is thread-safe.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager, ExitStack
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, Protocol, Self

import pyarrow as pa

from marble.errors import NotLeaderError, OutcomeUnknownError, UnavailableError
from marble.model.alteration import Alteration
from marble.model.batches import Batches
from marble.model.changes import ChangesRequest
from marble.model.partitioning import Division
from marble.model.requests import ScanRequest
from marble.model.schema import TableInfo
from marble.model.table_options import TableOptions
from marble.router.subscription import ChangeSource, Failover, Subscription

if TYPE_CHECKING:
    from marble._core.router import Link, WriteQueue

RETRIED: Final = NotLeaderError, UnavailableError, OutcomeUnknownError
"""Errors of an attempt that say nothing against the change itself."""

type Row = dict[str, Any] | Literal[False] | None
"""A row by column name; None if there is none. False: the key must be looked up as Arrow data."""

type Read = Callable[[TableInfo, ScanRequest], Batches]

type AskedKeys = list[tuple[Sequence[int], Future[Any]]]
"""Positions in a list of keys, and the future of a list with their rows. That gives False if they must be asked again."""


class AskedScan(NamedTuple):
    """A scan that was sent. ``finish`` gives its rows, without blocking if the result of ``answer`` is true."""

    answer: Future[Any]
    finish: Callable[[], Batches]


class GroupTables(Protocol):
    """The tables of one Raft group, at one node or at any. Changes of rows do not come this way, but through a link."""

    def tables(self) -> Sequence[TableInfo]:
        """All tables, in order of their names (linearizable)."""

    def find(self, name: str) -> TableInfo | None:
        """The table `name`, if there is one (linearizable)."""

    def known(self, name: str) -> TableInfo | None:
        """As `find`, of one replica, which may lag."""

    def get_row(self, table: TableInfo, names: tuple[str, ...], key: tuple[object, ...], consistency: str) -> Row:
        """The row with `key`, whose values are in key order and unchecked. `names`: of the table's columns."""

    def get_many(
        self, table: TableInfo, keys: pa.RecordBatch, consistency: str, at_index: int | None
    ) -> tuple[pa.RecordBatch, int]:
        """One row of `TableInfo.lookup_schema` for each key, all null where there is none; and the log index of that state."""

    def scan(self, table: TableInfo, request: ScanRequest) -> Batches:
        """The rows of one state of the table, in key order."""

    def count_rows(self, table: TableInfo, consistency: str) -> tuple[int | None, int]:
        """The number of rows, or None if they must be counted by a scan; and the log index of that state."""

    def hold(self, tables: Sequence[TableInfo], query: ExitStack, moment: int | None = None) -> Read:
        """Scans the present state of `tables` (linearizable), or that at the timestamp `moment`, until `query` ends."""

    def get_at_moment(self, table: TableInfo, keys: pa.RecordBatch, time_us: int) -> tuple[pa.RecordBatch, int]:
        """As `get_many`, of the state at a timestamp. Only the leader knows that."""

    def announce_moment(self, table: str, time_us: int) -> None:
        """Tell the leader to keep the state at the timestamp `time_us` for a later scan."""

    def await_lease(
        self, name: str, free_s: float, timeout_s: float, waited_s: float = 0.0, detached: bool = False
    ) -> bool | Future[int]:
        """Wait until the lease may be free: it was released, or was not renewed for `free_s` seconds.

        False if it is to be called again, at the latest after `timeout_s` seconds. The caller that has `waited_s` longest is
        told first. `detached`: return a future where the wait needs no thread. That may fail or never end, if the node goes.
        """

    def changes(self, request: ChangesRequest, failover: Failover | None = None) -> Subscription:
        """`failover`: where the subscription of a single replica goes on."""

    def status(self) -> dict[str, Any]: ...

    def create_table(
        self,
        name: str,
        schema: pa.Schema,
        key: Sequence[str],
        options: TableOptions,
        division: Division | None = None,
        local: bool = False,
    ) -> TableInfo:
        """Return the table once its creation is applied, also if it exists with the same definition. `local`: not replicated."""

    def alter_table(self, table: TableInfo, change: Alteration) -> TableInfo:
        """Return what `table` has become. Raises UsageError if it is no longer as the caller knows it."""

    def alter_jointly(self, table: TableInfo, number: int, change: Alteration | None) -> int:
        """Take a step of `marble.model.whole_numbers`, about the id `number` that `table` is to get. May be repeated.

        A partition promises what `change` needs. The catalog makes `change`, and returns 0 if the table cannot get that id any
        more. Without a change it gives that id up, and returns the next one.
        """

    def index_table(self, table: TableInfo, columns: Sequence[str], *, dropped: bool) -> bool:
        """Add a secondary index of `columns`, or drop it. Returns whether that changed anything."""

    def drop_table(self, table: TableInfo) -> int:
        """Return the log index at which it is gone."""


class Replica(GroupTables, Protocol):
    """A group at the node in this process."""

    def is_prompt(self, table: TableInfo, consistency: str) -> bool:
        """Whether a read of `table` waits for no other node."""

    def confirm(self) -> None:
        """Wait until it has applied all that was committed before the call."""

    def get_each(
        self, asked: Sequence[tuple[Self, TableInfo, pa.RecordBatch]], consistency: str
    ) -> list[tuple[pa.RecordBatch, int] | None]:
        """As `get_many` of several replicas, with one ReadIndex message. None for one that cannot answer at once."""

    def scan_each(self, asked: Sequence[tuple[Self, TableInfo, ScanRequest]], consistency: str) -> list[Batches | None]:
        """The same for scans of present states."""


class Host(Protocol):
    """The node in this process. In a worker it may come and go."""

    entry_bytes_max: int

    def replica(self, group: int) -> Replica | None:
        """None if the node does not hold `group`."""

    def remains(self, group: int) -> Replica | None:
        """Of a partition that has ended with its tables: what still gives their last changes."""

    def reader(self, group: int, table: TableInfo | None, consistency: str) -> Replica | None:
        """The replica, if such a read is to be tried there and not at other nodes."""

    def fails_over(self, group: int) -> bool:
        """A read of `group` has failed here. Returns whether other nodes are to be asked."""

    def prefers_own(self, group: int) -> bool:
        """Whether `group` is served here for as long as the node can, even while it knows no leader."""

    def leader(self, group: int) -> Replica | None:
        """The replica, if it leads and this router may change it directly."""

    def is_alone(self, group: int) -> bool:
        """Whether no other node could take a change of `group`."""

    def attach(self, group: int, queue: WriteQueue, retried: tuple[type[Exception], ...], mode: int) -> None:
        """Link `queue` to the replica, without blocking. Raises UnavailableError if there is none."""

    def open_session(self, group: int, queue: WriteQueue) -> None:
        """Give `queue` a session of `group`, which this node leads."""

    def close_session(self, group: int, session: int) -> None:
        """End it, without waiting."""

    def is_stalled(self) -> bool:
        """Whether its disk hangs or is full."""

    def check_running(self) -> None:
        """Raise why the node has stopped, if it has."""

    def with_own(self, replicated: Sequence[TableInfo]) -> list[TableInfo]:
        """These tables and the node's own, in order of their names."""

    def find_here(self, name: str) -> TableInfo | None:
        """The table `name`, as far as the node knows."""

    def prefer(self, table: TableInfo, numbers: Sequence[int], order: Callable[[str, bytes], object] | None) -> None:
        """Ask that this node lead these partitions of `table`, and no others. `order` sends an action to another leader."""

    def checkpoint(self, path: str | os.PathLike[str]) -> int: ...

    def close(self) -> None:
        """Idempotent."""


class Remote(GroupTables, Protocol):
    """A group, at whichever other node can serve it."""

    def history(self, name: str) -> TableInfo | None:
        """As `find`, with all former schema versions and not only the latest few."""

    def ask_each(self, table: TableInfo, keys: list[tuple[object, ...]], consistency: str) -> AskedKeys:
        """Send look-ups without blocking. Keys that are left out must be read by `get_row`."""

    def ask_rows(self, table: TableInfo, keys: pa.RecordBatch, consistency: str) -> Future[Any] | None:
        """The future of `get_many`, without blocking. None now, or False then: that must be called."""

    def ask_scan(self, table: TableInfo, request: ScanRequest) -> AskedScan | None:
        """Send a scan without blocking. None: `scan` must be called."""

    def change_source(self) -> ChangeSource: ...

    def link(self, queue: WriteQueue) -> Link:
        """Look once for the leader, and give `queue` a session if it has none."""

    def close_session(self, session: int) -> None: ...

    def order(self, name: str, body: bytes) -> dict[str, Any]:
        """Have the leader do an action that must not be repeated."""

    def retire(self, table: str) -> None:
        """The group has ended with `table`. Subscribers still get its last changes."""

    def close(self) -> None: ...


class Cluster(Remote, Protocol):
    """The other nodes. It is also group 0 at them."""

    @property
    def entry_bytes_max(self) -> int: ...

    def group(self, number: int, voters: Sequence[int]) -> Remote:
        """A partition's group, without blocking. `voters`: the nodes that probably hold it."""

    def together(self) -> AbstractContextManager[None]:
        """Reads that are asked for in here go to each node in one message."""
