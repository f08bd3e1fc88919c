"""The way to the rows of one schema version of a table."""

from __future__ import annotations

import abc
import copy
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any

import pyarrow as pa

from marble._core.plain import checked_keys, checked_table
from marble._core.router import Pending, Request
from marble._core.rows import PlainTable
from marble.model.batches import Batches
from marble.model.changes import ChangesRequest
from marble.model.requests import ScanRequest
from marble.model.schema import TableInfo
from marble.router.connections import AskedKeys, Remote, Row
from marble.router.group import Group
from marble.router.subscription import Subscription
from marble.types import EntryKind


class Route(abc.ABC):
    """Thread-safe. Rows and keys have been checked against `table`.

    `owner` is kept alive while the route is in use. `check_open` raises if its database is closed.
    """

    def __init__(self, table: TableInfo, owner: object, check_open: Callable[[], None]) -> None:
        self.table = table
        self.names = tuple(table.schema.names)
        self.plain = checked_table(table)
        """Validates rows of the table."""
        self._owner = owner
        self._check_open = check_open

    @abc.abstractmethod
    def change_rows(self, kind: EntryKind, rows: pa.RecordBatch) -> Pending:
        """A WRITE of `rows`, or a DELETE of these keys, that is not started yet. A merge is atomic over all partitions."""

    def in_order(self, change: Pending, rows: pa.RecordBatch) -> Pending:
        """`change`, which is about `rows` only, in order with the writes of their keys. A write queue does that by itself."""
        return change

    def as_of(self, table: TableInfo) -> Route:
        """The same for reads of a state in which the table had the schema version `table`."""
        former = copy.copy(self)
        former.table = table
        return former

    def divide(self, rows: pa.RecordBatch) -> Sequence[pa.RecordBatch]:
        """`rows`, or keys, by the group that has them."""
        return [rows]

    @abc.abstractmethod
    def get_row(self, key: tuple[object, ...], consistency: str) -> Row:
        """See `marble.router.connections.GroupTables.get_row`."""

    @abc.abstractmethod
    def get_many(self, keys: pa.RecordBatch, consistency: str, at_index: int | None) -> tuple[pa.RecordBatch, int]:
        """One row of `TableInfo.lookup_schema` for each key, all null where there is none; and the log index of that state."""

    @abc.abstractmethod
    def scan(self, request: ScanRequest) -> Batches: ...

    @abc.abstractmethod
    def count_rows(self, consistency: str) -> int | None:
        """None: the rows must be counted by a scan."""

    @abc.abstractmethod
    def is_prompt(self, consistency: str, key: tuple[object, ...] | None = None) -> bool:
        """Whether a read, of `key` or of any rows, waits for no other node."""

    @abc.abstractmethod
    def ask_each(self, keys: list[tuple[object, ...]], consistency: str) -> AskedKeys:
        """Send look-ups to other nodes without blocking. Keys that get no answer must be read by `get_row`."""

    @abc.abstractmethod
    def ask_rows(self, keys: pa.RecordBatch, consistency: str) -> Future[Any] | None:
        """The future of `get_many`, without blocking. None now, or False then: that must be called."""


class GroupRoute(Route):
    """To a table without partitions, or to one partition.

    Parameters
    ----------
    table
        As `group` knows it.
    check_exists
        Of a partition: raises UsageError if its table is gone.
    """

    def __init__(
        self,
        table: TableInfo,
        group: Group,
        owner: object,
        check_open: Callable[[], None],
        check_exists: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__(table, owner, check_open)
        self.group = group
        self.check_exists = check_exists
        self._batching = Batching(table, self.plain)
        # A client has nothing to choose, and its look-ups are too quick to ask.
        self._only = group.remote if group.host is None else None

    def change_rows(self, kind: EntryKind, rows: pa.RecordBatch) -> Pending:
        group = self.group
        return Request(group.changes, kind, self.table.id, rows, self, self._batching[kind], group.number)

    def get_row(self, key: tuple[object, ...], consistency: str) -> Row:
        if self._only is not None:
            return self._only.get_row(self.table, self.names, key, consistency)
        self._check_open()
        table, names = self.table, self.names
        return self.group.read(lambda tables: tables.get_row(table, names, key, consistency), table, consistency)

    def get_many(self, keys: pa.RecordBatch, consistency: str, at_index: int | None) -> tuple[pa.RecordBatch, int]:
        self._check_open()
        table = self.table
        return self.group.read(lambda tables: tables.get_many(table, keys, consistency, at_index), table, consistency)

    def scan(self, request: ScanRequest) -> Batches:
        self._check_open()
        if request.moment is not None:
            return self.group.read_at_leader(lambda tables: tables.scan(self.table, request))
        return self.group.read(lambda tables: tables.scan(self.table, request), self.table, request.consistency)

    def count_rows(self, consistency: str) -> int | None:
        self._check_open()
        return self.group.read(lambda tables: tables.count_rows(self.table, consistency), self.table, consistency)[0]

    def subscribe(self, request: ChangesRequest) -> Subscription:
        """The changes of tables of its group."""
        self._check_open()
        return self.group.subscribe(request)

    def is_prompt(self, consistency: str, key: tuple[object, ...] | None = None) -> bool:
        replica = self.group.reader(self.table, consistency)
        return replica is not None and replica.is_prompt(self.table, consistency)

    def ask_each(self, keys: list[tuple[object, ...]], consistency: str) -> AskedKeys:
        remote = self._asked(consistency)
        return [] if remote is None else remote.ask_each(self.table, keys, consistency)

    def ask_rows(self, keys: pa.RecordBatch, consistency: str) -> Future[Any] | None:
        remote = self._asked(consistency)
        return None if remote is None else remote.ask_rows(self.table, keys, consistency)

    def _asked(self, consistency: str) -> Remote | None:
        """The other nodes, unless the own one is to answer."""
        return self.group.remote if self.group.reader(self.table, consistency) is None else None


class Batching(dict[EntryKind, PlainTable | None]):
    """By kind of change, what lets small ones share an entry. Writes do not if the values of one could fail the others."""

    def __init__(self, table: TableInfo, plain: PlainTable) -> None:
        self._table = table
        self[EntryKind.WRITE] = None if table.options.merge or table.promised is not None else plain

    def __missing__(self, kind: EntryKind) -> PlainTable | None:
        return self.setdefault(kind, checked_keys(self._table))
