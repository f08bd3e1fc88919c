"""A client in the process of a node: what the node has and leads is read and written in this process, the rest goes to other nodes.

Rule 1: what changes something is done by the leader alone, and again only after a refusal: then nothing was done.
Rule 2: a read that this node cannot answer now is answered by another one.
Rule 3: the node may come, and go, while the client is in use.
Rule 4: ``timeout_s`` holds for this node as for any other. Of a read's time it gets half, so that others can still answer.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Final, Literal, Self

import pyarrow as pa

from marble._core.plain import free_table
from marble._core.rows import PlainTable
from marble.client.client import ClientOptions, RemoteBackend
from marble.client.endpoints import Presence
from marble.client.leader_client import Backoff
from marble.database.backend import AskedKeys, Begun
from marble.database.subscription import Failover, Subscription
from marble.database.window import outcome
from marble.errors import (
    CorruptionError,
    MarbleError,
    NotLeaderError,
    UnavailableError,
    UsageError,
)
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.model.batches import Batches
from marble.model.changes import ChangesRequest, is_too_old
from marble.model.joint_changes import JointStep
from marble.model.leases import LeaseRequest
from marble.model.requests import ScanRequest, TableChange, TableCondition
from marble.model.schema import TableInfo
from marble.node.local import LocalBackend, PartitionBackend
from marble.node.node import GROUP
from marble.replica.futures import IndexFuture, OfferStream, promise
from marble.runtime.deadlines import in_time, left_s, until, within
from marble.runtime.settling import PendingWrites, is_telling
from marble.server.node_writer import NodeWriter
from marble.server.ordered_writes import Leading, OrderedWrites, Send, as_unavailable
from marble.transport.link.pool import GroupClients
from marble.transport.security.files import Credentials
from marble.types import NO_NODE, EntryKind, Role

TRY_LEADER_S: Final = 1.0
"""Between two attempts to make look-ups that cannot wait work again."""


class Replicas:
    """What the node in this process has, if there is one now. Thread-safe."""

    def __init__(self, backend: LocalBackend | None = None) -> None:
        self._backend = backend
        self._known: dict[int, tuple[object, PartitionBackend]] = {}
        self._awaited_in_vain: int | None = None
        """A group whose backlog has outlasted a read."""

    @property
    def backend(self) -> LocalBackend | None:
        """The node."""
        return self._backend

    def take(self, backend: LocalBackend | None) -> None:
        """There is another node from now on, or none."""
        self._backend, self._known = backend, {}

    def find(self, group: int) -> PartitionBackend | None:
        """The node's replica of `group`, if it has one that can be asked."""
        backend, every = self._backend, self._known
        machine = None if backend is None else backend.node.machines.get(group)
        # A partition gets its table with its first entries.
        if backend is None or not isinstance(machine, TableMachine) or (machine.is_blank and group != GROUP):
            return None
        known = every.get(group)
        if known is None or known[0] is not machine:
            for ended in every.copy().keys() - backend.node.machines.keys():
                every.pop(ended, None)
            try:
                every[group] = known = machine, backend.replica_of(group)
            except UnavailableError:
                return None  # It has just gone.
        return known[1]

    def read_failed(self, group: int) -> None:
        """The node's replica of `group` could not answer."""
        if self._is_behind(group):
            self._awaited_in_vain = group

    def is_far_behind(self, group: int) -> bool:
        """Whether no read should wait for `group` here. Most backlogs are gone sooner than another node has sent the rows."""
        if (late := self._awaited_in_vain) is None:
            return False
        if not self._is_behind(late):
            self._awaited_in_vain = None
            return False
        return self._is_behind(group)

    def _is_behind(self, group: int) -> bool:
        backend = self._backend
        return backend is not None and backend.node.is_behind(group)


class NodeClient(RemoteBackend):
    """The tables of one group, for the process of a node.

    Parameters
    ----------
    replicas
        What the node has.
    endpoints, options, credentials, presence, clients
        As for `RemoteBackend`.
    """

    def __init__(
        self,
        replicas: Replicas,
        endpoints: Sequence[str],
        options: ClientOptions,
        credentials: Callable[[], Credentials] | None,
        presence: Presence | None = None,
        clients: GroupClients | None = None,
    ) -> None:
        self._near = replicas
        self._writes: dict[tuple[int, EntryKind], OrderedWrites] = {}
        self._forgets_at = 0
        self._pending = PendingWrites()
        self._attended = PendingWrites()
        """Those for which their callers wait. Only the end comes after them."""
        self._asked_afar, self._leader_tried = False, -TRY_LEADER_S
        super().__init__(endpoints, options, credentials, presence, clients)

    # -- where ---------------------------------------------------------------------------------------------------------

    def _here(self) -> PartitionBackend | None:
        return self._near.find(self._group)

    def _leader(self) -> PartitionBackend | None:
        here = self._here()
        return here if here is not None and here.replica.role is Role.LEADER else None

    def replica_for(self, table: TableInfo | None, consistency: str) -> PartitionBackend | None:
        """See `marble.database.backend.HostedBackend`; None: of no table in particular."""
        replica = self._here()
        if replica is not None and table and consistency == "local" and not replica.machine.catalog.has(table.id):
            return None  # It has not heard yet that the table was altered.
        if replica is not None and consistency == "linearizable":
            standing, own = replica.replica, replica.node.options.node_id
            if standing.leader == NO_NODE or own not in standing.members.voters:
                return None  # It may lack much, or hear nothing.
            if standing.leader != own and replica.node.is_stalled:
                return None  # It applies nothing that it has not written.
            if self._near.is_far_behind(self._group):
                return None
        return replica

    def _read[T](
        self,
        consistency: str,
        here: Callable[[PartitionBackend], T],
        client: Callable[[], T],
        table: TableInfo | None = None,
    ) -> T:
        """What `here` reads of this node's replica, if that can answer, else what `client` does."""
        replica = self.replica_for(table, consistency)
        if replica is None:
            return client()
        begun, timeout_s = time.monotonic(), self._options.timeout_s
        try:
            if consistency == "local" or replica.replica.alone:
                return here(replica)  # It waits for no other node.
            with within(left_s(timeout_s) / 2):
                return here(replica)
        except NotLeaderError, UnavailableError:
            self._near.read_failed(self._group)  # It has gone, is cut off, or catches up.
        except CorruptionError:
            with contextlib.suppress(UnavailableError):
                return client()  # Others may have the file.
            raise
        with within(begun + timeout_s - time.monotonic()):
            return client()

    @in_time
    def _change[T](self, here: Callable[[PartitionBackend], T], client: Callable[[], T]) -> T:
        """What `here` does at this node while it leads, else what `client` does."""
        backoff = Backoff(until(self._options.timeout_s), self._closed)
        while (leader := self._leader()) is not None:
            try:
                return here(leader)
            except (NotLeaderError, UnavailableError) as error:
                backoff.wait(as_unavailable(error))
        return client()

    # -- writes --------------------------------------------------------------------------------------------------------

    @property
    def is_settled(self) -> bool:
        """Whether all writes have their answers."""
        return self._pending.is_empty

    def settle(self) -> None:
        """Wait for those from before the call; see `marble.runtime.settling`."""
        self._pending.settle(left_s(self._options.timeout_s))

    def settle_beside(self, table: TableInfo) -> None:
        for id_ in self._written.beside(table):
            if (writes := self._writes.get((id_, EntryKind.WRITE))) is not None and not writes.is_settled:
                self.settle()

    def writer(self, table: TableInfo) -> NodeWriter | None:  # type: ignore[override]  # one `TableWriter` for another
        client = super().writer(table)
        if client is None:
            return None
        return NodeWriter(table, self._leader, client, self._pending, self._writes, self._options.timeout_s)

    def write(self, table: TableInfo, batch: pa.RecordBatch) -> Future[int]:
        if is_telling():
            return self.change([TableChange(EntryKind.WRITE, table, batch)])
        written = self._ordered(EntryKind.WRITE, table).write(batch)
        self._pending.add(written)
        return written

    def write_now(self, table: TableInfo, batch: pa.RecordBatch, timeout_s: float) -> int:
        return self._attend(self.write(table, batch), timeout_s)

    def delete_now(self, table: TableInfo, keys: pa.RecordBatch, timeout_s: float) -> int:
        return self._attend(self.delete(table, keys), timeout_s)

    def _attend(self, change: Future[int], timeout_s: float) -> int:
        """Nothing comes after `change` while its caller waits. Threads that kept behind each other would stay on the long way."""
        try:
            self._attended.add(change)
            self._pending.discard(change)
            return outcome(change, timeout_s)
        finally:
            if not change.done():
                self._pending.add(change)

    @in_time
    def delete(self, table: TableInfo, keys: pa.RecordBatch) -> Future[int]:
        if is_telling():
            return self.change([TableChange(EntryKind.DELETE, table, keys)])
        self.settle()
        deleted = self._ordered(EntryKind.DELETE, table).write(keys)
        self._pending.add(deleted)
        return deleted

    def _ordered(self, kind: EntryKind, table: TableInfo) -> OrderedWrites:
        found = self._writes.get((table.id, kind))
        if found is None:
            with self._lock:
                self._check_open()
                self._watchdog.start()
                self._forget_dropped()
                self._written.note(table, self._has_queue)
                write, delete = partial(super().write, table), partial(super().delete, table)
                client: Send = write if kind is EntryKind.WRITE else delete
                plain = free_table(table) if kind is EntryKind.WRITE and self._group == GROUP else None
                found = self._writes.setdefault(
                    (table.id, kind),
                    OrderedWrites(lambda: self._leading(kind, table.id, plain), client, self._options.timeout_s),
                )
        return found

    def _has_queue(self, id_: int) -> bool:
        here = (id_, EntryKind.WRITE) in self._writes or (id_, EntryKind.DELETE) in self._writes
        return here or super()._has_queue(id_)

    def _forget_dropped(self) -> None:
        """Nobody tells of tables that others drop. Under the lock; looks whenever twice as many have been written."""
        if len(self._writes) < self._forgets_at or (here := self._here()) is None:
            return
        catalog = here.machine.catalog
        for (id_, kind), writes in [*self._writes.items()]:
            if id_ < catalog.next_id and not catalog.has(id_) and writes.is_settled:
                del self._writes[id_, kind]
        self._forgets_at = 2 * len(self._writes)

    def _expire_own(self, now: float) -> float:
        return min((each.expire(now) for each in self._writes.copy().values()), default=math.inf)

    def _leading(self, kind: EntryKind, table: int, plain: PlainTable | None) -> Leading | None:
        """`plain`: the table, if small writes may share an entry."""
        leader = self._leader()
        term = 0 if leader is None else leader.replica.leading_term
        if leader is None or not term:
            return None

        def offer(batch: pa.RecordBatch, term: int, lane: OfferStream) -> Future[int]:
            gathered = None if plain is None else leader.node.gather(GROUP, plain, batch, term, lane)
            return gathered or leader.propose(
                kind, table, payload.encode_rows(batch), term, None, lane, future=IndexFuture()
            )

        return Leading(term, offer, leader.node.inbox.join)

    @in_time
    def change(self, changes: Sequence[TableChange], conditions: Sequence[TableCondition] = ()) -> Future[int]:
        self.settle()
        client = super().change
        answer: Future[int] = promise()
        try:
            answer.set_result(
                self._change(
                    lambda leader: outcome(leader.change(changes, conditions), left_s(math.inf)),
                    lambda: client(changes, conditions).result(),
                )
            )
        except MarbleError as error:
            answer.set_exception(error)
        return answer

    def begin_change(self, changes: Sequence[TableChange], conditions: Sequence[TableCondition]) -> Begun | None:
        if not self.is_settled:
            return None
        if (leader := self._leader()) is None:
            return super().begin_change(changes, conditions)
        try:
            answer = leader.offer_change(changes, conditions)
        except NotLeaderError, UnavailableError:
            return None

        deadline = until(self._options.timeout_s)

        def finish() -> int:
            with contextlib.suppress(NotLeaderError, UnavailableError):  # Then nothing was done.
                return outcome(answer, max(0.0, deadline - time.monotonic()))
            return self.change(changes, conditions).result()

        return Begun(answer, finish, self._options.timeout_s)

    def change_jointly(
        self, step: JointStep, changes: Sequence[TableChange] = (), conditions: Sequence[TableCondition] = ()
    ) -> tuple[int, int]:
        client = super().change_jointly
        return self._change(
            lambda leader: leader.change_jointly(step, changes, conditions), lambda: client(step, changes, conditions)
        )

    def lease(self, request: LeaseRequest, timeout_s: float | None) -> int:
        leader = self._leader()
        if leader is not None:
            with contextlib.suppress(NotLeaderError, UnavailableError):  # Then nothing was done.
                return leader.lease(request, self._lease_s(request, timeout_s))
        return super().lease(request, timeout_s)

    # -- reads ---------------------------------------------------------------------------------------------------------

    def tables(self) -> Sequence[TableInfo]:
        return self._read("linearizable", lambda here: here.tables(), super().tables)

    def find(self, name: str) -> TableInfo | None:
        return self._read("linearizable", lambda here: here.find(name), partial(super().find, name))

    def status(self) -> dict[str, Any]:
        if self._near.is_far_behind(self._group) and (own := self._here()) is not None:
            return own.status()  # It tells how far.
        return self._read("linearizable", lambda here: here.status(), super().status)

    def get_row(
        self, table: TableInfo, names: tuple[str, ...], key: tuple[object, ...], consistency: str
    ) -> dict[str, object] | Literal[False] | None:
        client = super().get_row
        if self._asked_afar and self._tries_leader(consistency):
            row = client(table, names, key, consistency)
            if row is not False:
                return row
        return self._read(
            consistency,
            lambda here: here.get_row(table, names, key, consistency),
            lambda: client(table, names, key, consistency),
            table,
        )

    def shortcut(self) -> Self:
        """Each look-up finds out whether this node can answer it."""
        return self

    def count_rows(self, table: TableInfo, consistency: str) -> int | None:
        client = super().count_rows
        return self._read(
            consistency, lambda here: here.count_rows(table, consistency), lambda: client(table, consistency), table
        )

    def announce_moment(self, table: str, time_us: int) -> None:
        client = super().announce_moment
        self._read("linearizable", lambda here: here.announce_moment(table, time_us), lambda: client(table, time_us))

    def ask_each(self, table: TableInfo, keys: list[tuple[object, ...]], consistency: str) -> AskedKeys:
        return super().ask_each(table, keys, consistency) if self._reads_afar(consistency) else []

    def ask_rows(self, table: TableInfo, keys: pa.RecordBatch, consistency: str) -> Future[Any] | None:
        return super().ask_rows(table, keys, consistency) if self._reads_afar(consistency) else None

    def _reads_afar(self, consistency: str) -> bool:
        self._asked_afar = afar = (self._leader() if consistency == "linearizable" else self._here()) is None
        return afar

    def _tries_leader(self, consistency: str) -> bool:
        """Whether a look-up that may wait goes to the leader, now and then, although this node could answer.

        It may be one that was asked for there in vain, and only who may wait finds a leader, a stream, and a table's present definition.
        """
        now = time.monotonic()
        if consistency != "linearizable" or now < self._leader_tried + TRY_LEADER_S:
            return False
        self._asked_afar, self._leader_tried = False, now
        return self._leader() is None

    def get_many(
        self, table: TableInfo, keys: pa.RecordBatch, consistency: str, at_index: int | None
    ) -> pa.RecordBatch:
        if self._asked_afar and at_index is None and self._tries_leader(consistency):
            found = self._small_reads.get_many(table, keys, consistency)
            if found is not None:
                return found[0]
        client = super().get_many
        return self._read(
            consistency,
            lambda here: here.get_many(table, keys, consistency, at_index),
            lambda: client(table, keys, consistency, at_index),
            table,
        )

    def get_many_indexed(
        self, table: TableInfo, keys: pa.RecordBatch, consistency: str, at_index: int | None
    ) -> tuple[pa.RecordBatch, int]:
        client = super().get_many_indexed
        return self._read(
            consistency,
            lambda here: here.get_many_indexed(table, keys, consistency, at_index),
            lambda: client(table, keys, consistency, at_index),
            table,
        )

    def scan(self, table: TableInfo, request: ScanRequest) -> Batches:
        client = super().scan
        return self._read(
            request.consistency,
            lambda here: here.scan(table, request),
            lambda: client(table, request),
            table,
        )

    def hold(
        self, tables: Sequence[TableInfo], query: contextlib.ExitStack
    ) -> Callable[[TableInfo, ScanRequest], Batches]:
        client = super().hold
        return self._read("linearizable", lambda here: here.hold(tables, query), lambda: client(tables, query))

    def changes(self, request: ChangesRequest) -> Subscription:
        client, self._is_followed = super().changes, True

        def follow(here: PartitionBackend) -> Subscription:
            return here.changes(request, Failover(self.change_source, _is_about_replica))

        node = self._near.backend
        dropped = None if node is None else node.remains_of(self._group)
        try:
            if dropped is not None:
                return follow(dropped)
            return self._read("linearizable", follow, lambda: client(request))
        except UsageError as error:
            if not is_too_old(error):
                raise
            return client(request)  # Another node may keep more.

    def forget(self, table: TableInfo) -> None:
        """`table` has been dropped."""
        with self._lock:
            for definition in table.definitions:
                for kind in (EntryKind.WRITE, EntryKind.DELETE):
                    self._writes.pop((definition.id, kind), None)

    # -- its end -------------------------------------------------------------------------------------------------------

    def _settle_all(self) -> None:
        """As `settle`, with those that other threads wait for."""
        with within(self._options.timeout_s):
            self.settle()
            self._attended.settle(left_s(self._options.timeout_s))

    def _stop_writes(self, timeout_s: float) -> None:
        """Take no more writes; those that are under way may take so long."""
        with self._lock:
            writes = list(self._writes.values())
        deadline = time.monotonic() + timeout_s
        for each in writes:
            each.stop(max(0.0, deadline - time.monotonic()))


def _is_about_replica(error: MarbleError) -> bool:
    """Whether other nodes may have the changes that this one could not give."""
    return isinstance(error, UnavailableError) or is_too_old(error)
