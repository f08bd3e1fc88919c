"""The tables of a node in this process: `marble.open`, and what the Flight server answers from.

Rule 1: nothing is proposed that apply would refuse for its form. Whatever a caller can get wrong is a UsageError here, before
the log sees it; what depends on the order of the log (a table dropped meanwhile) is decided by apply, alike on every replica.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Final, Literal, NamedTuple

import pyarrow as pa

from marble._core.lsm import BlockCache
from marble._core.raft import Proposal
from marble.backup.checkpoint import is_backup
from marble.backup.looking import looked_into
from marble.config import HttpConfig
from marble.config.values import check_bool, check_int, check_seconds, check_written_out
from marble.database import Backend, Database, check_scan
from marble.database.backend import Begun
from marble.database.partitions import Partitions
from marble.database.rows import conform_keys, conform_rows
from marble.database.subscription import Failover, Subscription
from marble.database.window import LATE_CAUSES, outcome
from marble.errors import MarbleError, NotLeaderError, UnavailableError, UsageError
from marble.lsm import payload
from marble.lsm.files import TableFiles
from marble.lsm.keyrange import KeyRange
from marble.lsm.machine import TableMachine
from marble.lsm.store import StorePolicy
from marble.lsm.view import TableView
from marble.memory import FreedMemory
from marble.model.alteration import Alteration, check_filled
from marble.model.batches import Batches
from marble.model.changes import ChangesRequest
from marble.model.joint_changes import JointStep
from marble.model.leases import LeaseRequest
from marble.model.partitioning import LOCAL_GROUP, Division, Partitioning
from marble.model.refusals import table_dropped
from marble.model.requests import ScanRequest, TableChange, TableCondition
from marble.model.schema import TableInfo
from marble.model.table_options import TableOptions
from marble.node.checkpointing import place_whole
from marble.node.feed import LocalSource
from marble.node.held_reads import at_moment, read_settled
from marble.node.local_writes import LocalTransactions, LocalWriter
from marble.node.node import GROUP, Node
from marble.node.options import NodeOptions
from marble.node.page_data import PageData
from marble.node.partition_reads import look_up, views_of
from marble.node.pending_requests import PendingRequests
from marble.placement.plan import place
from marble.replica.futures import Committed, IndexFuture, OfferStream
from marble.replica.identity import EMBEDDED
from marble.runtime.deadlines import left_s
from marble.runtime.env import Files, SystemFiles
from marble.runtime.memory_files import IN_MEMORY, MemoryFiles
from marble.runtime.memory_shares import LOG_CACHE_BYTES_MAX, MEMORY_BYTES_MIN, MemoryShares
from marble.runtime.threads import set_aside
from marble.transport.wire.acks import Stamp
from marble.types import EntryKind, Role
from marble.web.monitoring import Monitoring

ANSWER_MARGIN_S: Final = 2.0
"""How much longer a caller waits than the engine's own deadlines, which give the better error."""

OPEN_TIMEOUT_MAX_S: Final = 86_400.0
"""Longer than a day nobody waits on purpose."""

FINISH_S: Final = 10.0
"""How long `close` waits for writes that are under way."""

MOMENT_TIMEOUT_S: Final = 5.0
"""How far the log's time may be behind that of whoever wants the state of a moment."""

MOMENT_WAIT_S: Final = 0.005


def scan_view(view: TableView, request: ScanRequest, batch_bytes_max: int | None = None) -> Batches:
    """What `request` asks for of `view`."""
    if view.is_restoring:
        raise UsageError(
            f"table {view.info.name!r} lacks rows, since it is being restored: wait for that. If that was killed, drop the table; if this "
            "is a backup of that time, take another"
        )
    keys = KeyRange(request.lower or b"", request.upper)
    batches = view.scan(
        request.columns,
        request.filter,
        keys=keys,
        reverse=request.reverse,
        limit=request.limit,
        batch_bytes_max=batch_bytes_max,
        dictionaries=request.dictionaries,
        entries=request.entries,
        ranges=[KeyRange(*each) for each in request.ranges],
    )
    batches.index, batches.definition = view.index, view.info.id
    return batches


def _scan(view: TableView, table: TableInfo, request: ScanRequest) -> Batches:
    """As `scan_view`, for a caller who knows the table as `table`."""
    if view.info.id != table.id:  # He knows other columns.
        check_scan(view.info, request.columns, request.filter)
    return scan_view(view, request)


def _placed(info: TableInfo, local: bool) -> TableInfo:
    return dataclasses.replace(info, local=local)


class _Group(NamedTuple):
    """One that has tables at this node."""

    number: int
    machine: TableMachine
    replica: PendingRequests
    transactions: LocalTransactions

    @staticmethod
    def at(node: Node, number: int, machine: TableMachine) -> _Group:
        replica = node.requests(number)
        return _Group(number, machine, replica, LocalTransactions(node, replica, machine))


class LocalBackend:
    """What `marble.database.Database` does, done on a node in this process. Thread-safe.

    Parameters
    ----------
    node
        A started node whose machine is `machine`.
    machine
        The tables.
    own
        The tables that are not replicated, the machine of group `LOCAL_GROUP`. None: there are none.
    lease_reads
        Whether a leader may answer linearizable reads out of its lease.
    watch
        What stops with the node, if somebody looks at it.
    group
        Which of the node's groups the tables are of.
    """

    def __init__(
        self,
        node: Node,
        machine: TableMachine,
        own: TableMachine | None = None,
        *,
        lease_reads: bool = False,
        watch: Monitoring | None = None,
        group: int = GROUP,
    ) -> None:
        self.node = node
        self.machine = machine
        self.own = own
        self.lease_reads = lease_reads
        self._watch = watch
        self.group = group
        self._shared = _Group.at(node, group, machine)
        self._own = None if own is None else _Group.at(node, LOCAL_GROUP, own)
        self.replica = self._shared.replica
        """How this node stands in that group."""
        self.only_read = ""
        """Why nothing can be written, if that is so."""
        self.at_end: Callable[[], object] | None = None
        """Called when the database has been closed."""
        self._listed: tuple[object, object, list[TableInfo]] = None, None, []
        """The last list of all tables, behind the catalogs that it was made of: each transaction of a task asks."""
        self._closed = False

    def propose(
        self,
        kind: EntryKind,
        table_id: int,
        body: pa.Buffer | None,
        term: int | None = None,
        stamp: Stamp | None = None,
        lane: OfferStream | None = None,
        *,
        local: bool = False,
        future: Future[Any] | None = None,
    ) -> Future[Any]:
        """Offer one entry of `kind` for the log; see `Node.propose` for the rest. `stamp`: the client's, if any."""
        self._check_open()
        if self.only_read:
            raise UsageError(self.only_read)
        session, sequence = (0, 0) if stamp is None else (stamp.session, stamp.sequence)
        proposal = Proposal(kind, table_id, body, session, sequence)
        return self.node.propose(proposal, term, LOCAL_GROUP if local else self.group, lane, future)

    def write_entry(
        self,
        table: TableInfo,
        batch: pa.RecordBatch,
        term: int | None = None,
        stamp: Stamp | None = None,
        lane: OfferStream | None = None,
    ) -> Future[Committed]:
        """Upsert the rows of `batch`, whoever it came from, as one entry."""
        body = self._encode_written(table, conform_rows(batch, table))
        return self.propose(EntryKind.WRITE, table.id, body, term, stamp, lane)

    def _encode_written(self, table: TableInfo, rows: pa.RecordBatch) -> pa.Buffer:
        present = self._machine_of(table.local).catalog.by_name.get(table.name)
        if present is not None and present.id > table.id and present.origin == table.origin:
            check_filled(rows.num_rows, table, present)
        return payload.encode_rows(rows)

    def delete_entry(
        self,
        table: TableInfo,
        keys: pa.RecordBatch,
        term: int | None = None,
        stamp: Stamp | None = None,
        lane: OfferStream | None = None,
    ) -> Future[Committed]:
        """Delete the rows with these `keys`, whoever they came from, as one entry."""
        body = payload.encode_rows(conform_keys(keys, table))
        return self.propose(EntryKind.DELETE, table.id, body, term, stamp, lane)

    def writer(self, table: TableInfo) -> LocalWriter | None:
        group = self._group_of(table.local)
        return None if self.only_read else LocalWriter(self.node, group.replica, group.machine, table, self._check_open)

    @property
    def entry_bytes_max(self) -> int:
        return self.node.options.entry_bytes_max

    def write(self, table: TableInfo, batch: pa.RecordBatch) -> Future[int]:
        # `Table` has conformed what it hands over.
        return self._changed(EntryKind.WRITE, table, self._encode_written(table, batch))

    def delete(self, table: TableInfo, keys: pa.RecordBatch) -> Future[int]:
        return self._changed(EntryKind.DELETE, table, payload.encode_rows(keys))

    def change(self, changes: Sequence[TableChange], conditions: Sequence[TableCondition] = ()) -> Future[int]:
        # Not a single change: it may be one of many, each for a partition, and the wait would hold the others up.
        if len(changes) > 1 and not (conditions or self.only_read):
            self._check_open()
            timeout_s = left_s(self.node.options.propose_timeout_s + ANSWER_MARGIN_S)
            if (made := self._group_of(changes[0].table.local).transactions.make(changes, timeout_s)) is not None:
                return made
        return self.offer_change(changes, conditions)

    def offer_change(self, changes: Sequence[TableChange], conditions: Sequence[TableCondition]) -> Future[int]:
        """As `change`, without any wait."""
        kind, table, body = payload.encode_changes(changes, conditions)
        local = (conditions[0] if conditions else changes[0]).table.local
        return self.propose(kind, table, body, local=local, future=IndexFuture())

    def begin_change(self, changes: Sequence[TableChange], conditions: Sequence[TableCondition]) -> Begun | None:
        """See `marble.database.backend.BeginningBackend`."""
        return Begun(self.offer_change(changes, conditions))

    def change_jointly(
        self, step: JointStep, changes: Sequence[TableChange] = (), conditions: Sequence[TableCondition] = ()
    ) -> tuple[int, int]:
        done = self._committed(self.propose(EntryKind.JOINT, 0, payload.encode_together(changes, conditions, step)[1]))
        return done.index, done.value

    def _changed(self, kind: EntryKind, table: TableInfo, body: pa.Buffer) -> Future[int]:
        return self.propose(kind, table.id, body, local=table.local, future=IndexFuture())

    def lease(self, request: LeaseRequest, timeout_s: float | None) -> int:
        return self._committed(self.propose(EntryKind.LEASE, 0, payload.encode_lease(request)), timeout_s).value

    def await_lease(
        self, name: str, free_s: float, timeout_s: float, waited_s: float = 0.0, detached: bool = False
    ) -> bool | Future[int]:
        def look() -> None:
            self._check_open()
            self.node.decides_alone(self.group)  # raises if it has stopped

        look()
        self.confirm()
        if not detached:
            return self.machine.lease_lines.wait(name, free_s, timeout_s, waited_s, look)
        told: Future[int] = Future()
        self.machine.lease_lines.join(name, free_s, timeout_s, waited_s, told.set_result)
        return told

    def create_table(
        self, name: str, schema: pa.Schema, key: Sequence[str], options: TableOptions, local: bool
    ) -> TableInfo:
        machine = self._machine_of(local)
        body = payload.encode_create_table(name, schema, key, options)
        committed = self._committed(self.propose(*payload.creation_of(body), body, local=local))
        return _placed(machine.table(committed.value), local)

    def alter_table(self, table: TableInfo, change: Alteration) -> TableInfo:
        kind, body = payload.encode_alteration_of(table, change)
        committed = self._committed(self.propose(kind, table.id, body, local=table.local))
        return _placed(self._machine_of(table.local).table(committed.value).as_of(committed.value), table.local)

    def alter_jointly(self, table: TableInfo, number: int, change: Alteration | None) -> int:
        body = payload.encode_alter_partitioned(change or Alteration(), number)
        return self._committed(self.propose(EntryKind.ALTER_JOINTLY, table.id if change else 0, body)).value

    def index_table(self, table: TableInfo, columns: Sequence[str], *, dropped: bool) -> bool:
        body = payload.encode_index(columns, dropped=dropped)
        return self._committed(self.propose(EntryKind.INDEX_TABLE, table.id, body, local=table.local)).value > 0

    def drop_table(self, table: TableInfo) -> int:
        body = payload.encode_drop_table(table.name)
        return self._committed(self.propose(EntryKind.DROP_TABLE, 0, body, local=table.local)).index

    def tables(self) -> Sequence[TableInfo]:
        self._check_open()
        self.confirm()
        replicated, own = self.machine.catalog, None if self.own is None else self.own.catalog
        of_replicated, of_own, tables = self._listed
        if of_replicated is not replicated or of_own is not own:
            tables = self._with_own(replicated.by_name.values())
            self._listed = replicated, own, tables
        return [*tables]

    def _with_own(self, replicated: Iterable[TableInfo]) -> list[TableInfo]:
        own = [] if self.own is None else [_placed(info, True) for info in self.own.catalog.by_name.values()]
        # Others cannot see which names this node's tables have, and may give them, too. Here they mean what they did.
        known = {info.name: info for info in (*replicated, *own)}
        return [known[name] for name in sorted(known)]

    def find(self, name: str) -> TableInfo | None:
        # A table of this node is found without asking others, who may not be there.
        if (known := self.find_here(name)) is not None and known.local:
            return known
        self.confirm()
        return self.machine.catalog.by_name.get(name)

    def find_here(self, name: str) -> TableInfo | None:
        """See `marble.database.backend.LeadingBackend`."""
        self._check_open()
        mine = None if self.own is None else self.own.catalog.by_name.get(name)
        if mine is not None:
            return _placed(mine, True)
        return self.machine.catalog.by_name.get(name) if self.node.is_running and not self.node.is_elsewhere else None

    def view(
        self, table: TableInfo, consistency: str, at_index: int | None = None, keys: pa.RecordBatch | None = None
    ) -> TableView:
        """The table as of now: of the whole cluster ("linearizable") or of what this replica has applied ("local").

        `at_index`: as it was after that entry instead. What is linearizable then is only that this is known here. `keys`: all that will be
        looked up.
        """
        self._check_open()
        group, machine, _, _ = self._group_of(table.local)
        if consistency == "linearizable" and (at_index is None or at_index > machine.applied_index):
            self.confirm(group)
        if consistency == "linearizable" and at_index is None:
            return read_settled(self.node, self.group, machine, table.id, keys)
        return machine.read(table.id, at_index)

    def get_row(
        self, table: TableInfo, names: tuple[str, ...], key: tuple[object, ...], consistency: str
    ) -> dict[str, Any] | Literal[False] | None:
        # As `view` does, step by step: a call costs about as much as finding the row.
        if self._closed:
            self._check_open()
        group, machine, replica, _ = self._group_of(True) if table.local else self._shared
        if consistency == "linearizable" and not replica.alone:
            if self.node.is_behind(group):
                return False  # Another node may have to answer.
            self.confirm(group)
        try:
            view = machine.read(table.id)
        except UsageError:
            return False  # Another node may know the table.
        if view.info.id != table.id:
            names = tuple(view.info.schema.names)
        return False if view.info.held else view.get_row(names, key)

    def is_prompt(self, table: TableInfo, consistency: str) -> bool:
        return consistency != "linearizable" or self._group_of(table.local).replica.alone

    def count_rows(self, table: TableInfo, consistency: str) -> int | None:
        view = self.view(table, consistency)
        return None if view.is_restoring else view.row_count

    def get_many(
        self, table: TableInfo, keys: pa.RecordBatch, consistency: str, at_index: int | None
    ) -> pa.RecordBatch:
        return self.view(table, consistency, at_index, keys).get_many(keys)

    def replica_for(self, table: TableInfo, consistency: str) -> LocalBackend | None:
        """See `marble.database.backend.HostedBackend`."""
        return None if self._closed else self

    def get_each(
        self, asked: Sequence[tuple[LocalBackend, TableInfo, pa.RecordBatch]], consistency: str
    ) -> list[pa.RecordBatch | None]:
        """See `marble.database.backend.Replica`."""
        own = {each.group: (each.machine, table.id, keys) for each, table, keys in asked if each.node is self.node}
        found = look_up(self.node, own, consistency == "linearizable", self.lease_reads)
        return [found.get(each.group) for each, _, _ in asked]

    def scan_each(
        self, asked: Sequence[tuple[LocalBackend, TableInfo, ScanRequest]], consistency: str
    ) -> list[Batches | None]:
        """See `marble.database.backend.Replica`."""
        own = {each.group: (each.machine, table.id, None) for each, table, _ in asked if each.node is self.node}
        views = views_of(self.node, own, consistency == "linearizable", self.lease_reads)
        try:
            return [
                _scan(views[each.group], table, request) if each.group in views else None
                for each, table, request in asked
            ]
        except MarbleError:
            return [None] * len(asked)

    def get_many_indexed(
        self, table: TableInfo, keys: pa.RecordBatch, consistency: str, at_index: int | None
    ) -> tuple[pa.RecordBatch, int]:
        view = self.view(table, consistency, at_index, keys)
        return view.get_many(keys), view.index

    def view_moment(self, table: int | str, time_us: int) -> TableView:
        """The table as it is when the log's time is `time_us`, with all that was acknowledged before the call. At the leader.

        Raises
        ------
        UsageError
            That moment is over already: see `marble.model.requests.MOMENT_OVER`.
        UnavailableError
            It does not come in time.
        """
        self._confirm_lead()
        moment = self.machine.moments.wait_for(time_us)
        deadline = time.monotonic() + MOMENT_TIMEOUT_S
        wait_s = max(0, time_us - self.node.time_us(self.group)) / 1e6
        while time.monotonic() + wait_s < deadline:
            with contextlib.suppress(TimeoutError):
                moment.state.exception(wait_s)
                return at_moment(self.node, self.group, self.machine, table, moment)
            # Nobody writes: an entry that does nothing brings its time.
            self._committed(self.propose(EntryKind.COMMAND, 0, payload.encode_command(b"")))
            wait_s = MOMENT_WAIT_S
        raise self._clock_is_behind()

    def announce_moment(self, table: str, time_us: int) -> None:
        """Let `view_moment` find that state, of all tables here, also when it is over. At the leader; raises as that."""
        self._confirm_lead()
        if time_us - self.node.time_us(self.group) > MOMENT_TIMEOUT_S * 1e6:
            raise self._clock_is_behind()
        self.machine.moments.announce(time_us)

    def _confirm_lead(self) -> None:
        self._check_open()
        if self.replica.role is not Role.LEADER:
            raise NotLeaderError("the log's time goes on where the leader is", self.replica.leader_endpoint)
        self.confirm()

    def _clock_is_behind(self) -> UnavailableError:
        return UnavailableError(
            f"node {self.node.options.node_id} has a clock that is behind, or too much load: see `marble doctor`"
        )

    def scan(self, table: TableInfo, request: ScanRequest) -> Batches:
        if request.moment is not None:
            return _scan(self.view_moment(table.id, request.moment), table, request)
        return _scan(self.view(table, request.consistency, request.at_index), table, request)

    def hold(
        self, tables: Sequence[TableInfo], query: contextlib.ExitStack | None = None
    ) -> Callable[[TableInfo, ScanRequest], Batches]:
        self._check_open()
        views: dict[tuple[bool, int], TableView] = {}
        for local in {table.local for table in tables}:
            self.confirm(LOCAL_GROUP if local else self.group)
            held = self.views([table.id for table in tables if table.local == local], local=local)
            views.update(((local, id_), view) for id_, view in held.items())
        return lambda table, request: _scan(views[table.local, table.id], table, request)

    def views(self, ids: Sequence[int], *, local: bool = False) -> dict[int, TableView]:
        """These tables after one entry, when the transactions have ended that hold rows of them now. Comes after `confirm`."""
        machine = self._machine_of(local)
        for id_ in ids:
            read_settled(self.node, self.group, machine, id_)
        return machine.read_all(ids)

    def changes(self, request: ChangesRequest, failover: Failover | None = None) -> Subscription:
        self._check_open()
        return Subscription(self.change_source(request.tables[0]), request, failover)

    def change_source(self, table: TableInfo) -> LocalSource:
        """The feed of the group that has `table`."""
        group = LOCAL_GROUP if table.local else self.group
        confirm, check_end = partial(self.confirm, group), partial(self._check_end, table.name)
        return LocalSource(self.node.feed, self.node, group, self._machine_of(table.local), confirm, check_end)

    def _check_end(self, table: str) -> None:
        """A group has ended. A node without peers gives no partition away: unless it stops, the table was dropped."""
        if self.node.options.cluster_id == EMBEDDED:
            with contextlib.suppress(UnavailableError):
                self.node.decides_alone()
                raise table_dropped(table)

    def _machine_of(self, local: bool) -> TableMachine:
        return self._group_of(local).machine

    def _group_of(self, local: bool) -> _Group:
        if not local:
            return self._shared
        if self._own is None:
            raise UsageError(
                "this node has no tables of its own: replicated=False is for marble.open and RaftServer.database"
            )
        return self._own

    def status(self) -> dict[str, Any]:
        return self.node.status(self.group) | ({} if self._watch is None else {"page": self._watch.url})

    def checkpoint(self, path: str | os.PathLike[str]) -> int:
        self._check_open()
        if self.node.options.cluster_id == EMBEDDED:
            return self.node.checkpoints.place(path)
        try:
            return place_whole(self.node, self.machine, self.confirm, path)
        except UnavailableError as error:
            raise UnavailableError(
                f"this node may lack what was acknowledged ({error}): retry; RaftServer.checkpoint copies what it has"
            ) from error

    def close(self) -> None:
        self._closed = True
        if self._watch is not None and not self.node.is_elsewhere:
            self._watch.stop()
        self.node.finish_writes(FINISH_S)
        self.node.stop()
        if self.at_end is not None:
            self.at_end()

    def create_partitioned(
        self, name: str, schema: pa.Schema, key: Sequence[str], options: TableOptions, division: Division
    ) -> TableInfo:
        definition = payload.encode_create_table(name, schema, key, options)
        body = self.encode_partitioned(definition, name, division)
        committed = self._committed(self.propose(*payload.creation_of(definition, division.creation), body))
        return self.machine.table(committed.value)

    def encode_partitioned(self, definition: pa.Buffer, name: str, division: Division) -> pa.Buffer:
        """The payload of a `Division.creation` whose partitions are on the nodes that take part now, or where others are."""
        if division.home:
            return payload.encode_create_together(definition, division.by, division.home)
        tables = {info.home: info.partitioning for info in self.machine.tables() if info.partitioning is not None}
        replicas = division.replicas or self.node.options.replicas
        hosts = self.node.members().voters
        voters = place(name, division.partitions, replicas, hosts, tables, set(filter(self.node.misses, hosts)))
        return payload.encode_partitioned(definition, Partitioning(division.by, voters, voters, replicas))

    def prefer(self, table: TableInfo, numbers: Sequence[int]) -> None:
        own = self.node.options.node_id
        if numbers and own not in self.node.members().voters:
            raise UsageError(
                f"node {own} has no vote in the cluster, so it cannot lead partitions of table {table.name!r}: add it as a voter first"
            )
        if table.partitioning is not None and table.partitioning.wished(own, numbers) != table.partitioning:
            self._wish(table, own, numbers)

    def leads(self, table: TableInfo, number: int) -> bool:
        try:
            return self.node.requests(table.group(number)).role is Role.LEADER
        except UnavailableError:
            return False  # This node does not hold it.

    def _wish(self, table: TableInfo, node: int, numbers: Sequence[int]) -> None:
        body = payload.encode_preference(table.home, node, numbers)
        self._committed(self.propose(EntryKind.PREFER_PARTITIONS, 0, body))

    def partition(self, table: TableInfo, number: int) -> Backend:
        return self.remains_of(table.group(number)) or self.replica_of(table.group(number))

    def remains_of(self, group: int) -> DroppedPartition | None:
        """What this node can still tell of a partition whose tables were dropped, if anything."""
        machine = self.node.dropped_machine(group)
        return None if machine is None else DroppedPartition(self.node, machine, group)

    def shared_machine(self, group: int) -> TableMachine:
        """The tables of a group that a client names. Raises UnavailableError if they are not here, UsageError if they are not for him."""
        machine, node = self.node.machines.get(group), self.node.options.node_id
        if group == LOCAL_GROUP:
            raise UsageError(f"group {group} has tables of node {node} alone: use them in the process that runs it")
        if not isinstance(machine, TableMachine):
            raise UnavailableError(f"node {node} does not hold group {group}")
        return machine

    def replica_of(self, group: int) -> PartitionBackend:
        """The tables of a partition's group at this node. Raises as `shared_machine`."""
        found = PartitionBackend(self.node, self.shared_machine(group), lease_reads=self.lease_reads, group=group)
        found.only_read = self.only_read
        return found

    def confirm(self, group: int | None = None) -> None:
        """Wait until this node has applied what was committed anywhere when the call came."""
        group = self.group if group is None else group
        if self.node.decides_alone(group) or self.node.confirm_quickly(group, self.lease_reads):
            return
        try:
            self.node.read_index(group, lease=self.lease_reads).result(
                left_s(self.node.options.read_timeout_s + ANSWER_MARGIN_S)
            )
        except TimeoutError:
            raise UnavailableError(f"the engine does not answer the read in time {LATE_CAUSES}") from None

    def await_definition(self, definition: int) -> None:
        """Wait until this node knows of the table with this id, which a caller has seen elsewhere: a new leader may lag, too."""
        if definition >= self.machine.catalog.next_id:
            self.confirm()

    def check_meant(self, present: TableInfo, definition: int | None) -> None:
        """Raise UsageError if a caller means a former table of that name: he has chosen this partition by how that was divided."""
        if self.group != GROUP and definition is not None and definition < present.origin:
            raise table_dropped(present.name)

    def _committed(self, future: Future[Committed], timeout_s: float | None = None) -> Committed:
        longest_s = 2 * self.node.options.propose_timeout_s + ANSWER_MARGIN_S
        return outcome(future, left_s(longest_s) if timeout_s is None else timeout_s)

    def _check_open(self) -> None:
        if self._closed:
            raise UsageError("the database is closed")


class PartitionBackend(LocalBackend):
    """The tables of one partition's group; closing them leaves the node running."""

    _dropped: str | None = None
    """The table with which it has ended."""

    def row_count(self, table: TableInfo) -> int:
        """How many rows this replica has."""
        return self.view(table, "local").row_count

    def drop_table(self, table: TableInfo) -> int:
        self._dropped = table.name
        return super().drop_table(table)

    def _check_open(self) -> None:
        if self._closed and self._dropped is not None:
            raise table_dropped(self._dropped)
        super()._check_open()

    def close(self) -> None:
        self._closed = True


class DroppedPartition(PartitionBackend):
    """A partition that has ended with its tables: it has none, and gives their last changes."""

    def __init__(self, node: Node, machine: TableMachine, group: int) -> None:
        super().__init__(node, machine)  # The node stands in no such group any more: `replica` is that of group 0.
        self.group, self._shared = group, self._shared._replace(number=group)

    def confirm(self, group: int | None = None) -> None:
        """Nothing more is committed anywhere."""


def check_backup(tables: Sequence[TableInfo]) -> None:
    """Raise UsageError if the files of one node may not hold all rows of `tables`."""
    divided = [table.name for table in tables if table.partitioning is not None]
    if divided:
        raise UsageError(
            f"the rows of {', '.join(map(repr, divided))} are spread over partitions, and a copy of one node lacks those of others: "
            "make one of the running cluster, with the `marble backup` of this version"
        )


def _give_back(node: Node, resources: contextlib.ExitStack) -> None:
    """A database has gone, or its process ends. In a forked child it is the parent's, which goes on with it."""
    if node.is_elsewhere:
        return
    if threading.current_thread().name.startswith("marble"):
        set_aside("marble-close", resources.close)  # The collector runs on any thread, and none waits for its own end.
    else:
        resources.close()


def _files_at(path: str | os.PathLike[str], timeout_s: float) -> Files:
    """Raises UsageError for what would silently become an unintended directory."""
    text = os.fspath(path)
    if text == IN_MEMORY:
        return MemoryFiles()
    check_written_out("the path", text)
    return SystemFiles(path, lock_timeout_s=timeout_s)


def open(  # noqa: A001
    path: str | os.PathLike[str],
    *,
    max_log_size: int | None = None,
    max_entry_size: int = 16 * 1024 * 1024,
    snapshot_distance: int = 10_000,
    retention: int = 0,
    changes_bytes_max: int | None = None,
    changes_age_max_s: float = 0,
    http: str | None = None,
    trusted_network: bool = False,
    timeout_s: float = 0.0,
    memory_bytes_max: int | None = None,
) -> Database:
    """Open a database in a directory of this machine: a Raft cluster of one, no server.

    The log and the guarantees are those of a cluster: a write that has returned is on the disk.

    Parameters
    ----------
    path
        The data directory, made if missing. One process at a time may have it open. ``":memory:"``: none; each such database is one of
        its own, and gone when it is closed.
    max_log_size
        In bytes; writes are refused with UnavailableError while the log is larger. None: no limit.
    max_entry_size
        In bytes; a larger batch is refused with UsageError.
    snapshot_distance
        Entries between two snapshots, which let the log forget what lies behind them.
    retention
        For how many entries back the tables can be read as they were (``at_index=``). It keeps their memory and files, too.
    changes_bytes_max
        How much of the log is kept for `Table.changes`, in bytes. None: 64 MiB. Those since the last snapshot are always there.
    changes_age_max_s
        What is older than this goes with the next snapshot. 0: however old it is.
    http
        ``host:port`` for health, metrics and a page in a browser, e.g. ``"127.0.0.1:0"`` for any free port; its URL is the
        ``page`` of `Database.status`. None: no such port.
    trusted_network
        Allow `http` to be an address beyond loopback. Everything that can reach it can then read all tables.
    timeout_s
        For how many seconds to wait while another process has the directory open.
    memory_bytes_max
        What tables in memory and caches may take together. None: a quarter of the machine's memory, or of the container's, 1 GiB at most.

    Returns
    -------
    Database
        To be closed, or used with ``with``. That of a backup or a checkpoint can only be read, and leaves it as it is.

    Raises
    ------
    UnavailableError
        If the directory is in use, still after `timeout_s`; the error names the process.
    UsageError
        If the directory belongs to a node of a cluster, or cannot be made.
    CorruptionError
        If the log is damaged: names the file and the offset.
    """
    check_bool("trusted_network", trusted_network)
    files = _files_at(path, check_seconds("timeout_s", timeout_s, OPEN_TIMEOUT_MAX_S))
    if is_backup(files):
        return _open_backup(path, retention, http, trusted_network)
    if memory_bytes_max is not None:
        check_int("memory_bytes_max", memory_bytes_max, MEMORY_BYTES_MIN, 2**50)
    memory = MemoryShares.of(memory_bytes_max, max_entry_size, LOG_CACHE_BYTES_MAX)
    cache = BlockCache(memory.block_bytes)
    # What a program keeps of freed memory is its own affair, unless it says what it wants.
    policy = StorePolicy(memory=None if memory_bytes_max is None else FreedMemory(memory_bytes_max))

    def make(group: int, settled: bool = True) -> TableMachine:
        return TableMachine(files=TableFiles(files, group, cache, settled=settled), policy=policy, retention=retention)

    machine, own = make(GROUP, settled=False), make(LOCAL_GROUP, settled=False)
    machine.outcomes.durable = own.outcomes.durable = True
    options = NodeOptions(
        cluster_id=EMBEDDED,
        node_id=1,
        endpoints={1: "embedded"},
        log_bytes_max=max_log_size,
        entry_bytes_max=max_entry_size,
        snapshot_distance=snapshot_distance,
        changes_bytes_max=None
        if changes_bytes_max is None
        else check_int("changes_bytes_max", changes_bytes_max, 0, 2**40),
        changes_age_max_s=check_seconds("changes_age_max_s", changes_age_max_s, 366 * 86_400),
        cache_bytes_max=memory.log_bytes,
        memory=memory,
    )
    try:
        node = Node(options, files, {GROUP: machine, LOCAL_GROUP: own}, alone=(LOCAL_GROUP,), partitions=make)
    except (FileNotFoundError, NotADirectoryError, FileExistsError, PermissionError) as error:
        raise UsageError(f"{os.fspath(path)!r} cannot be a data directory: {error.strerror}") from None
    with contextlib.ExitStack() as stack:
        stack.callback(node.stop)
        node.start()
        stack.callback(node.finish_writes, FINISH_S)
        watch = None
        if http is not None:
            watch = Monitoring(node, options.node_id, path, http=HttpConfig(http), trusted_network=trusted_network)
            stack.callback(watch.stop)
            watch.start()
        backend = LocalBackend(node, machine, own, watch=watch)
        if watch is not None:
            # Not `backend` itself, which goes when its database does.
            shown = LocalBackend(node, machine, own)
            watch.show(PageData(shown, lambda _: contextlib.closing(Partitions(shown))))
        # Whoever forgets to close, but drops the database and its tables, gives the directory back all the same.
        weakref.finalize(backend, _give_back, node, stack.pop_all())
    return Database(backend, os.fspath(path))


def _open_backup(path: str | os.PathLike[str], retention: int, http: str | None, trusted_network: bool) -> Database:
    """A backup as a database that cannot be written; it stays as it is."""
    with contextlib.ExitStack() as stack:
        database = open(
            stack.enter_context(looked_into(path)), retention=retention, http=http, trusted_network=trusted_network
        )
        backend = database._backend
        assert isinstance(backend, LocalBackend)
        backend.only_read = (
            f"{os.fspath(path)} is a backup, which stays as it is: `marble restore` makes a database of it"
        )
        # At the end of the process this comes first, and the node is to go before its directory.
        running = contextlib.ExitStack()
        running.callback(backend.node.stop)
        stack.callback(_give_back, backend.node, running)
        backend.at_end = weakref.finalize(backend, stack.pop_all().close)
    return database
