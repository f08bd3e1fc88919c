"""The tables for the process that embeds a server: read here, and changed by whoever leads.

Rule 1: what nobody else could lead, the node's own tables and those of a cluster of one, is changed here as in `marble.open`.
Rule 2: others are read only when this node has been too far behind for a read, or has yet to hear of the table.
"""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Concatenate

import pyarrow as pa

from marble.client.client import RemoteBackend
from marble.database import Backend, Database
from marble.database.backend import Begun, TableWriter
from marble.database.subscription import Failover, Subscription
from marble.database.window import outcome
from marble.errors import ForbiddenError, MarbleError, NotLeaderError, UnauthenticatedError, UnavailableError
from marble.lsm.machine import TableMachine
from marble.model.batches import Batches
from marble.model.changes import ChangesRequest
from marble.model.joint_changes import JointStep
from marble.model.leases import LeaseRequest
from marble.model.refusals import DISK_STALLED
from marble.model.requests import ScanRequest, TableChange, TableCondition
from marble.model.schema import TableInfo
from marble.node.local import LocalBackend
from marble.node.node import GROUP
from marble.server.partition_clients import NodePartition
from marble.server.running import RunningServer
from marble.transport.wire.json_values import encode_json


class ServerDatabase(Database):
    """One that all users of a server share, since it keeps the order of their writes into partitions."""

    def close(self) -> None:
        """It ends with the server."""

    def end_threads(self) -> None:
        """The server has stopped."""
        self._partitions.end_threads()


class LeaderTables(LocalBackend):
    """Those without partitions are changed only while this node leads. Closing them leaves the server running."""

    def __init__(self, running: RunningServer, machine: TableMachine) -> None:
        super().__init__(running.node, machine, running.local_tables, lease_reads=running.node.options.lease_reads)
        self._partitions = running.partitions
        self._ask_leader = running.ask_leader
        self.timeout_s = running.partitions.timeout_s
        """Of a call about partitions, with all its steps; see `marble.runtime.deadlines.in_time`."""

    def lease(self, request: LeaseRequest, timeout_s: float | None) -> int:
        """Leases are for all workers of the cluster, whoever leads."""
        try:
            return super().lease(request, timeout_s)
        except NotLeaderError:
            return self._partitions.get(GROUP).lease(request, timeout_s)

    def changes(self, request: ChangesRequest, failover: Failover | None = None) -> Subscription:
        """They end with the server, and continue at other nodes if its disk hangs."""
        cluster = Failover(lambda: self._partitions.get(GROUP).change_source(), _is_stall)
        return super().changes(request, failover or cluster)

    def _wish(self, table: TableInfo, node: int, numbers: Sequence[int]) -> None:
        try:
            super()._wish(table, node, numbers)
        except NotLeaderError:
            body = {"name": table.name, "node": node, "partitions": numbers}
            self._ask_leader("prefer_partitions", encode_json(body))

    def partition(self, table: TableInfo, number: int) -> Backend:
        """Its leader may be any node."""
        return self._partitions.get(table.group(number))

    def together(self, table: TableInfo) -> contextlib.AbstractContextManager[None]:
        return self._partitions.together(table)

    def close(self) -> None:
        """Nothing is held: the server owns the node."""


def _of_catalog[**P, T](method: Callable[Concatenate[LocalBackend, P], T]) -> Callable[Concatenate[ServerTables, P], T]:
    """`method`, which changes what tables there are, done by whoever leads."""

    @functools.wraps(method)
    def change(self: ServerTables, /, *args: P.args, **kwargs: P.kwargs) -> T:
        self._anywhere.settle()
        try:
            return method(self, *args, **kwargs)
        except NotLeaderError:
            done: T = getattr(self._anywhere, method.__name__)(*args, **kwargs)
        # Reads that ask nobody are to find it, too.
        if not self._partitions.replicas.is_far_behind(GROUP):
            with contextlib.suppress(MarbleError):
                self.confirm()
        return done

    return change


class ServerTables(LeaderTables):
    """All are changed whoever leads, each in the order of the calls."""

    def __init__(self, running: RunningServer, machine: TableMachine) -> None:
        super().__init__(running, machine)
        self._anywhere: NodePartition = running.partitions.get(GROUP)

    def changes_here(self, table: TableInfo) -> bool:
        """Whether nobody else could change `table`, and nothing is on its way to others. A node that has stopped says so itself."""
        return table.local or (self.replica.alone and self._anywhere.is_settled) or not self.node.is_running

    def writer(self, table: TableInfo) -> TableWriter | None:  # type: ignore[override]  # not always a `LocalWriter`
        here = super().writer(table)
        if here is None or table.local:
            return here
        anywhere = self._anywhere.writer(table)
        return None if anywhere is None else _Writer(functools.partial(self.changes_here, table), here, anywhere)

    def settle_beside(self, table: TableInfo) -> None:
        if not table.local:
            self._anywhere.settle_beside(table)

    def write(self, table: TableInfo, batch: pa.RecordBatch) -> Future[int]:
        return super().write(table, batch) if self.changes_here(table) else self._anywhere.write(table, batch)

    def delete(self, table: TableInfo, keys: pa.RecordBatch) -> Future[int]:
        return super().delete(table, keys) if self.changes_here(table) else self._anywhere.delete(table, keys)

    def write_now(self, table: TableInfo, batch: pa.RecordBatch, timeout_s: float) -> int:
        if self.changes_here(table):
            return outcome(super().write(table, batch), timeout_s)
        return self._anywhere.write_now(table, batch, timeout_s)

    def delete_now(self, table: TableInfo, keys: pa.RecordBatch, timeout_s: float) -> int:
        if self.changes_here(table):
            return outcome(super().delete(table, keys), timeout_s)
        return self._anywhere.delete_now(table, keys, timeout_s)

    def change(self, changes: Sequence[TableChange], conditions: Sequence[TableCondition] = ()) -> Future[int]:
        here = self.changes_here((conditions[0] if conditions else changes[0]).table)
        return super().change(changes, conditions) if here else self._anywhere.change(changes, conditions)

    def begin_change(self, changes: Sequence[TableChange], conditions: Sequence[TableCondition]) -> Begun | None:
        if self.changes_here((conditions[0] if conditions else changes[0]).table):
            return super().begin_change(changes, conditions)
        return self._anywhere.begin_change(changes, conditions)

    def change_jointly(
        self, step: JointStep, changes: Sequence[TableChange] = (), conditions: Sequence[TableCondition] = ()
    ) -> tuple[int, int]:
        self._anywhere.settle()
        return self._anywhere.change_jointly(step, changes, conditions)

    create_table = _of_catalog(LocalBackend.create_table)
    create_partitioned = _of_catalog(LocalBackend.create_partitioned)
    alter_table = _of_catalog(LocalBackend.alter_table)
    alter_jointly = _of_catalog(LocalBackend.alter_jointly)
    index_table = _of_catalog(LocalBackend.index_table)
    _drop_table = _of_catalog(LocalBackend.drop_table)

    def drop_table(self, table: TableInfo) -> int:
        index = self._drop_table(table)
        if not table.local:
            self._anywhere.forget(table)
        return index

    # -- reads ---------------------------------------------------------------------------------------------------------

    def _read[T](
        self,
        consistency: str,
        tables: Sequence[TableInfo],
        here: Callable[..., T],
        afar: Callable[..., T],
        *args: object,
    ) -> T:
        """What `here` makes of `args`, or `afar`: see rule 2."""
        replicas, waits = self._partitions.replicas, consistency == "linearizable"
        passes = replicas.is_far_behind(GROUP) if waits else any(map(self._is_unheard_of, tables))
        if not passes:
            try:
                return here(*args)
            except UnavailableError:
                replicas.read_failed(GROUP)
                if not replicas.is_far_behind(GROUP):
                    raise
        if not any(table.local for table in tables):
            with contextlib.suppress(UnauthenticatedError, ForbiddenError):  # Who only reads needs no token.
                return afar(*args)
        return here(*args)

    def _is_unheard_of(self, table: TableInfo) -> bool:
        return not table.local and table.id >= self.machine.catalog.next_id

    def is_prompt(self, table: TableInfo, consistency: str) -> bool:
        return super().is_prompt(table, consistency) and not self._is_unheard_of(table)

    def tables(self) -> Sequence[TableInfo]:
        return self._read("linearizable", (), super().tables, lambda: self._with_own(self._anywhere.tables()))

    def find(self, name: str) -> TableInfo | None:
        known = self.find_here(name)
        return self._read("linearizable", [known] if known else [], super().find, self._anywhere.find, name)

    def count_rows(self, table: TableInfo, consistency: str) -> int | None:
        return self._read(consistency, [table], super().count_rows, self._anywhere.count_rows, table, consistency)

    def get_many(
        self, table: TableInfo, keys: pa.RecordBatch, consistency: str, at_index: int | None
    ) -> pa.RecordBatch:
        here, afar = super().get_many, self._anywhere.get_many
        return self._read(consistency, [table], here, afar, table, keys, consistency, at_index)

    def get_many_indexed(
        self, table: TableInfo, keys: pa.RecordBatch, consistency: str, at_index: int | None
    ) -> tuple[pa.RecordBatch, int]:
        here, afar = super().get_many_indexed, self._anywhere.get_many_indexed
        return self._read(consistency, [table], here, afar, table, keys, consistency, at_index)

    def scan(self, table: TableInfo, request: ScanRequest) -> Batches:
        return self._read(request.consistency, [table], super().scan, self._anywhere.scan, table, request)

    def changes(self, request: ChangesRequest, failover: Failover | None = None) -> Subscription:
        here = functools.partial(super().changes, failover=failover)
        afar = functools.partial(RemoteBackend.changes, self._anywhere)
        return self._read("linearizable", request.tables, here, afar, request)

    def await_lease(
        self, name: str, free_s: float, timeout_s: float, waited_s: float = 0.0, detached: bool = False
    ) -> bool | Future[int]:
        begun = time.monotonic()

        def afar() -> bool | Future[int]:
            spent_s = time.monotonic() - begun
            return RemoteBackend.await_lease(
                self._anywhere, name, max(0.0, free_s - spent_s), timeout_s - spent_s, waited_s + spent_s, detached
            )

        here = functools.partial(super().await_lease, name, free_s, timeout_s, waited_s, detached)
        return self._read("linearizable", (), here, afar)

    def hold(
        self, tables: Sequence[TableInfo], query: contextlib.ExitStack | None = None
    ) -> Callable[[TableInfo, ScanRequest], Batches]:
        if query is None:
            return super().hold(tables)  # Nobody would let go of them elsewhere.
        return self._read("linearizable", tables, super().hold, self._anywhere.hold, tables, query)


class _Writer:
    """A `TableWriter`: the one for `here` while the table `changes_here`, else the one for `anywhere`."""

    def __init__(self, changes_here: Callable[[], bool], here: TableWriter, anywhere: TableWriter) -> None:
        self._changes_here = changes_here
        self._here = here
        self._anywhere = anywhere

    def _now(self) -> TableWriter:
        return self._here if self._changes_here() else self._anywhere

    def write(self, batch: pa.RecordBatch, timeout_s: float) -> int:
        return self._now().write(batch, timeout_s)

    def write_async(self, batch: object) -> Future[int] | None:
        # That one only takes what joins a write under way, whose way is the right one then. To ask takes longer than to join.
        future = self._anywhere.write_async(batch)
        return self._here.write_async(batch) if future is None and self._changes_here() else future

    def delete(self, keys: pa.RecordBatch, timeout_s: float) -> int:
        return self._now().delete(keys, timeout_s)


def _is_stall(error: MarbleError) -> bool:
    return isinstance(error, UnavailableError) and DISK_STALLED in str(error)
