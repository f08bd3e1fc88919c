"""The tables of one Raft group at the node in this process: what its router and its Flight server answer from.

Invariant: nothing is proposed that apply would refuse for its form. What depends on the order of the log, such as a table
that was dropped meanwhile, is decided by apply, alike on every replica.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Final, Literal, NamedTuple

import pyarrow as pa

from marble._core.raft import Proposal
from marble._core.router import Resend
from marble.database import check_scan
from marble.database.rows import conform_keys, conform_rows
from marble.database.window import LATE_CAUSES, outcome
from marble.errors import MarbleError, NotLeaderError, UnavailableError, UsageError
from marble.lsm import payload
from marble.lsm.keyrange import KeyRange
from marble.lsm.machine import TableMachine
from marble.lsm.view import TableView
from marble.model.alteration import Alteration, check_filled
from marble.model.batches import Batches
from marble.model.changes import ChangesRequest
from marble.model.joint_changes import JointStep, StepKind
from marble.model.partitioning import LOCAL_GROUP, Division, Partitioning
from marble.model.refusals import table_dropped
from marble.model.requests import ScanRequest
from marble.model.schema import TableInfo
from marble.model.table_options import TableOptions
from marble.node.checkpointing import place_whole
from marble.node.feed import LocalSource
from marble.node.held_reads import at_moment, read_settled
from marble.node.node import GROUP, Node
from marble.node.partition_reads import look_up, views_of
from marble.node.pending_requests import PendingRequests
from marble.placement.plan import place
from marble.replica.futures import Committed, OfferStream
from marble.replica.identity import EMBEDDED
from marble.router.subscription import Failover, Subscription
from marble.runtime.deadlines import left_s
from marble.transport.wire.acks import Stamp
from marble.types import EntryKind, Role
from marble.web.monitoring import Monitoring

ANSWER_MARGIN_S: Final = 2.0
"""How much longer a caller waits than the engine's own deadlines, which give the better error."""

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
        ranges=request.ranges,
        limit_each=request.limit_each,
    )
    batches.index, batches.definition = view.state_index, view.info.id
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

    @staticmethod
    def at(node: Node, number: int, machine: TableMachine) -> _Group:
        return _Group(number, machine, node.requests(number))


class LocalReplica:
    """A `marble.router.connections.Replica`. Thread-safe.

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
        self._listed: tuple[object, Sequence[TableInfo]] = None, ()
        """The last list of all tables, with its catalog: each transaction of a task asks."""
        self.replica = self._shared.replica
        """How this node stands in that group."""
        self.only_read = ""
        """Why nothing can be written, if that is so."""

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

    @property
    def entry_bytes_max(self) -> int:
        return self.node.options.entry_bytes_max

    def await_lease(
        self, name: str, free_s: float, timeout_s: float, waited_s: float = 0.0, detached: bool = False
    ) -> bool | Future[int]:
        look = partial(self.node.decides_alone, self.group)  # It raises if the node has stopped.
        look()
        self.confirm()
        if not detached:
            return self.machine.lease_lines.wait(name, free_s, timeout_s, waited_s, look)
        told: Future[int] = Future()
        self.machine.lease_lines.join(name, free_s, timeout_s, waited_s, told.set_result)
        return told

    def create_table(
        self,
        name: str,
        schema: pa.Schema,
        key: Sequence[str],
        options: TableOptions,
        division: Division | None = None,
        local: bool = False,
    ) -> TableInfo:
        machine, body = self._machine_of(local), payload.encode_create_table(name, schema, key, options)
        if division is None:
            created = self.propose(*payload.creation_of(body), body, local=local)
        else:
            kind = payload.creation_of(body, division.creation)
            created = self.propose(*kind, self.encode_partitioned(body, name, division))
        return _placed(machine.table(self.committed(created).value), local)

    def alter_table(self, table: TableInfo, change: Alteration) -> TableInfo:
        kind, body = payload.encode_alteration_of(table, change)
        committed = self.committed(self.propose(kind, table.id, body, local=table.local))
        return _placed(self._machine_of(table.local).table(committed.value).as_of(committed.value), table.local)

    def alter_jointly(self, table: TableInfo, number: int, change: Alteration | None) -> int:
        body = payload.encode_alter_partitioned(change or Alteration(), number)
        return self.committed(self.propose(EntryKind.ALTER_JOINTLY, table.id if change else 0, body)).value

    def index_table(self, table: TableInfo, columns: Sequence[str], *, dropped: bool) -> bool:
        body = payload.encode_index(columns, dropped=dropped)
        return self.committed(self.propose(EntryKind.INDEX_TABLE, table.id, body, local=table.local)).value > 0

    def drop_table(self, table: TableInfo) -> int:
        body = payload.encode_drop_table(table.name)
        return self.committed(self.propose(EntryKind.DROP_TABLE, 0, body, local=table.local)).index

    def tables(self) -> Sequence[TableInfo]:
        self.confirm()
        catalog, listed = self.machine.catalog, self._listed
        if listed[0] is not catalog:
            listed = self._listed = catalog, catalog.tables()
        return listed[1]

    def with_own(self, replicated: Sequence[TableInfo]) -> list[TableInfo]:
        """These tables and those of this node alone, in order of their names."""
        if self.own is None or not self.own.catalog.by_name:
            return [*replicated]
        # Others cannot see which names this node's tables have, and may give them, too. Here they mean what they did.
        own = [_placed(info, True) for info in self.own.catalog.by_name.values()]
        known = {info.name: info for info in (*replicated, *own)}
        return [known[name] for name in sorted(known)]

    def known(self, name: str) -> TableInfo | None:
        return self.machine.catalog.by_name.get(name)

    def find(self, name: str) -> TableInfo | None:
        self.confirm()
        return self.machine.catalog.by_name.get(name)

    def find_here(self, name: str) -> TableInfo | None:
        """The table `name`, as far as this node knows while it runs."""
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
        group, machine, _ = self._group_of(table.local)
        if consistency == "linearizable" and (at_index is None or at_index > machine.applied_index):
            self.confirm(group)
        if consistency == "linearizable" and at_index is None:
            return read_settled(self.node, self.group, machine, table.id, keys)
        return machine.read(table.id, at_index)

    def get_row(
        self, table: TableInfo, names: tuple[str, ...], key: tuple[object, ...], consistency: str
    ) -> dict[str, Any] | Literal[False] | None:
        # As `view` does, step by step: a call costs about as much as finding the row.
        group, machine, replica = self._group_of(True) if table.local else self._shared
        if consistency == "linearizable" and not replica.alone:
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

    def count_rows(self, table: TableInfo, consistency: str) -> tuple[int | None, int]:
        view = self.view(table, consistency)
        return None if view.is_restoring else view.row_count, view.state_index

    def get_each(
        self, asked: Sequence[tuple[LocalReplica, TableInfo, pa.RecordBatch]], consistency: str
    ) -> list[tuple[pa.RecordBatch, int] | None]:
        """See `marble.router.connections.Replica`."""
        own = {each.group: (each.machine, table.id, keys) for each, table, keys in asked if each.node is self.node}
        found = look_up(self.node, own, consistency == "linearizable", self.lease_reads)
        return [found.get(each.group) for each, _, _ in asked]

    def scan_each(
        self, asked: Sequence[tuple[LocalReplica, TableInfo, ScanRequest]], consistency: str
    ) -> list[Batches | None]:
        """See `marble.router.connections.Replica`."""
        own = {each.group: (each.machine, table.id, None) for each, table, _ in asked if each.node is self.node}
        views = views_of(self.node, own, consistency == "linearizable", self.lease_reads)
        try:
            return [
                _scan(views[each.group], table, request) if each.group in views else None
                for each, table, request in asked
            ]
        except MarbleError:
            return [None] * len(asked)

    def get_many(
        self, table: TableInfo, keys: pa.RecordBatch, consistency: str, at_index: int | None
    ) -> tuple[pa.RecordBatch, int]:
        view = self.view(table, consistency, at_index, keys)
        return view.get_many(keys), view.state_index

    def get_at_moment(self, table: TableInfo, keys: pa.RecordBatch, time_us: int) -> tuple[pa.RecordBatch, int]:
        [view] = self.views_at_moment([table.id], time_us)
        return view.get_many(keys), view.index

    def views_at_moment(self, tables: Sequence[int | str], time_us: int) -> list[TableView]:
        """The tables as they are when the log's time is `time_us`, with all that was acknowledged before the call. At the leader.

        Raises
        ------
        UsageError
            That moment is over already.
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
                return [at_moment(self.node, self.group, self.machine, table, moment) for table in tables]
            # The group is idle: an entry without effect advances its time.
            self.committed(self.propose(EntryKind.JOINT, 0, payload.encode_step(JointStep(StepKind.FORGET))))
            wait_s = MOMENT_WAIT_S
        raise self._clock_is_behind()

    def announce_moment(self, table: str, time_us: int) -> None:
        """Let `views_at_moment` find that state, of all tables here, also when it is over. At the leader; raises as that."""
        self._confirm_lead()
        if time_us - self.node.time_us(self.group) > MOMENT_TIMEOUT_S * 1e6:
            raise self._clock_is_behind()
        self.machine.moments.announce(time_us)

    def _confirm_lead(self) -> None:
        if self.replica.role is not Role.LEADER:
            raise NotLeaderError("the log's time goes on where the leader is", self.replica.leader_endpoint)
        self.confirm()

    def _clock_is_behind(self) -> UnavailableError:
        return UnavailableError(
            f"node {self.node.options.node_id} has a clock that is behind, or too much load: see `marble doctor`"
        )

    def scan(self, table: TableInfo, request: ScanRequest) -> Batches:
        if request.moment is not None:
            return _scan(self.views_at_moment([table.id], request.moment)[0], table, request)
        return _scan(self.view(table, request.consistency, request.at_index), table, request)

    def hold(
        self, tables: Sequence[TableInfo], query: contextlib.ExitStack | None = None, moment: int | None = None
    ) -> Callable[[TableInfo, ScanRequest], Batches]:
        views: dict[tuple[bool, int], TableView] = {}
        for local in {table.local for table in tables}:
            self.confirm(LOCAL_GROUP if local else self.group)
            held = self.views([table.id for table in tables if table.local == local], local=local, moment=moment)
            views.update(((local, id_), view) for id_, view in held.items())
        return lambda table, request: _scan(views[table.local, table.id], table, request)

    def views(self, ids: Sequence[int], *, local: bool = False, moment: int | None = None) -> dict[int, TableView]:
        """These tables after one entry, when the transactions have ended that hold rows of them now. Comes after `confirm`."""
        if moment is not None:
            return dict(zip(ids, self.views_at_moment(ids, moment), strict=True))
        machine = self._machine_of(local)
        for id_ in ids:
            read_settled(self.node, self.group, machine, id_)
        return machine.read_all(ids)

    def changes(self, request: ChangesRequest, failover: Failover | None = None) -> Subscription:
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
        if self.node.options.cluster_id == EMBEDDED:
            return self.node.checkpoints.place(path)
        try:
            return place_whole(self.node, self.machine, self.confirm, path)
        except UnavailableError as error:
            raise UnavailableError(
                f"this node may lack what was acknowledged ({error}): retry; RaftServer.checkpoint copies what it has"
            ) from error

    def encode_partitioned(self, definition: pa.Buffer, name: str, division: Division) -> pa.Buffer:
        """The payload of a `Division.creation` whose partitions are on the nodes that take part now, or where others are."""
        if division.home:
            return payload.encode_create_together(definition, division.by, division.home)
        tables = {info.home: info.partitioning for info in self.machine.tables() if info.partitioning is not None}
        replicas = division.replicas or self.node.options.replicas
        hosts = self.node.members().voters
        voters = place(name, division.partitions, replicas, hosts, tables, set(filter(self.node.misses, hosts)))
        return payload.encode_partitioned(definition, Partitioning(division.by, voters, voters, replicas))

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

    def replica_of(self, group: int) -> LocalReplica:
        """The tables of a partition's group at this node. Raises as `shared_machine`."""
        found = LocalReplica(self.node, self.shared_machine(group), lease_reads=self.lease_reads, group=group)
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

    def check_known(self, definition: int) -> None:
        """Raise Resend if this is a partition that has yet to get the schema version with this id."""
        if self.group != GROUP and definition >= self.machine.catalog.next_id:
            raise Resend(f"partition group {self.group} does not have this schema version of its table yet: retry")

    def check_meant(self, present: TableInfo, definition: int | None) -> None:
        """Raise UsageError if a caller means a former table of that name: he has chosen this partition by how that was divided."""
        if self.group != GROUP and definition is not None and definition < present.origin:
            raise table_dropped(present.name)

    def committed(self, future: Future[Committed]) -> Committed:
        """Wait for a proposal."""
        longest_s = 2 * self.node.options.propose_timeout_s + ANSWER_MARGIN_S
        return outcome(future, left_s(longest_s))


class DroppedPartition(LocalReplica):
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
