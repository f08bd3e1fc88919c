"""The node in this process, as a router uses it: its replicas, and links for write queues."""

from __future__ import annotations

import os
import secrets
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Final

import pyarrow as pa

from marble._core.node import LocalConnection, LocalLink
from marble._core.raft import Proposal
from marble._core.router import Entry, Resend, WriteQueue, flush_answered
from marble.errors import MarbleError, NotLeaderError, OutcomeUnknownError, UnavailableError, UsageError
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.model.alteration import check_filled, filled_rows_max
from marble.model.partitioning import FIRST_GROUP, LOCAL_GROUP
from marble.model.refusals import too_large
from marble.model.schema import TableInfo
from marble.node.local_replica import LocalReplica
from marble.node.node import GROUP, Node
from marble.replica.futures import Committed, OfferStream
from marble.router.router import no_checkpoint
from marble.runtime.threads import Thread, are_greenlets
from marble.transport.wire.acks import Stamp, sequence_start
from marble.transport.wire.json_values import encode_json
from marble.types import NO_NODE, EntryKind, Role

ANY_ROWS: Final = 2**63 - 1


class NodeHost:
    """A `marble.router.connections.Host`. Thread-safe.

    Parameters
    ----------
    catalog
        Group 0 at the node; None while there is no node.
    entry_bytes_max
        Of the cluster, for as long as there is no node.
    is_guest
        The router is a worker's, which is a client of the cluster wherever its node cannot serve at once.
    writes
        False: the node is only read, since the router's caller must be authorized by the leaders.
    """

    def __init__(
        self, catalog: LocalReplica | None, entry_bytes_max: int = 0, *, is_guest: bool = False, writes: bool = True
    ) -> None:
        self.catalog = catalog
        self.entry_bytes_max = entry_bytes_max if catalog is None else catalog.entry_bytes_max
        self._is_guest = is_guest
        self._writes = writes
        self._replicas: dict[int, LocalReplica] = {}
        self._awaited_in_vain: int | None = None
        """A group whose backlog has outlasted a read."""
        self._lock = threading.RLock()
        self._connections: dict[Node, tuple[LocalConnection, Thread]] = {}
        self._closed = False

    def take(self, catalog: LocalReplica | None) -> None:
        """There is another node from now on, or none."""
        self.catalog, self._replicas = catalog, {}

    # -- replicas ------------------------------------------------------------------------------------------------------

    def replica(self, group: int) -> LocalReplica | None:
        catalog, replicas = self.catalog, self._replicas
        if catalog is None or group < FIRST_GROUP:
            return catalog if catalog is None or group == GROUP or catalog.own is not None else None
        machines = catalog.node.machines
        machine = machines.get(group)
        # A partition gets its table with its first entries.
        if not isinstance(machine, TableMachine) or machine.is_blank:
            return None
        known = replicas.get(group)
        if known is None or known.machine is not machine:
            for ended in replicas.copy().keys() - machines.keys():
                replicas.pop(ended, None)
            try:
                known = replicas[group] = catalog.replica_of(group)
            except UnavailableError:
                return None  # It has just gone.
        return known

    def remains(self, group: int) -> LocalReplica | None:
        return None if self.catalog is None else self.catalog.remains_of(group)

    def reader(self, group: int, table: TableInfo | None, consistency: str) -> LocalReplica | None:
        replica = self.replica(group)
        if replica is None or group == LOCAL_GROUP:
            return replica
        if consistency == "local":
            # It may not know yet that the table was made or altered.
            return replica if table is None or table.id < replica.machine.catalog.next_id else None
        if self._awaited_in_vain is not None and self._is_far_behind(group):
            return None
        standing, node = replica.replica, replica.node
        if standing.role is Role.LEADER or self.prefers_own(group):
            return replica
        # It may lack much, or be cut off. And it applies nothing that it has not written.
        is_usable = (
            standing.leader != NO_NODE and node.options.node_id in standing.members.voters and not node.is_stalled
        )
        return replica if is_usable else None

    def fails_over(self, group: int) -> bool:
        if self._is_behind(group):
            self._awaited_in_vain = group
        return not self.prefers_own(group) or self._is_far_behind(group)

    def prefers_own(self, group: int) -> bool:
        return group < FIRST_GROUP and not self._is_guest

    def _is_far_behind(self, group: int) -> bool:
        """Whether no read should wait for `group` here. Most backlogs are gone sooner than another node has sent the rows."""
        if (late := self._awaited_in_vain) is None or not self._is_behind(late):
            self._awaited_in_vain = None
            return False
        return self._is_behind(group)

    def _is_behind(self, group: int) -> bool:
        catalog = self.catalog
        return catalog is not None and catalog.node.is_behind(group)

    def leader(self, group: int) -> LocalReplica | None:
        replica = self.replica(group) if self._writes else None
        return replica if replica is not None and replica.replica.role is Role.LEADER else None

    def is_alone(self, group: int) -> bool:
        replica = self.replica(group) if self._writes else None
        if replica is None or self._is_guest:
            return False
        # A node that has stopped says so itself.
        return group == LOCAL_GROUP or replica.replica.alone or not replica.node.is_running

    def is_stalled(self) -> bool:
        return self.catalog is not None and self.catalog.node.is_stalled

    def check_running(self) -> None:
        if self.catalog is not None:
            self.catalog.node.decides_alone()

    # -- links ---------------------------------------------------------------------------------------------------------

    def attach(self, group: int, queue: WriteQueue, retried: tuple[type[Exception], ...], mode: int) -> None:
        replica = self.replica(group)
        if replica is None or not replica.node.is_running:
            raise UnavailableError(f"group {group} does not run at this node")
        if replica.only_read:
            queue.fail(UsageError(replica.only_read))
            raise UnavailableError(replica.only_read)
        # An entry that is lost with its term must not be retried after later ones have entered another term.
        term = replica.replica.leading_term if OutcomeUnknownError in retried else 0
        if OutcomeUnknownError in retried and not term:
            raise NotLeaderError("this node leads no more", replica.replica.leader_endpoint)
        machine, node = replica.own if group == LOCAL_GROUP else replica.machine, replica.node
        assert machine is not None
        check = partial(_check_write, replica, machine)
        if are_greenlets():
            queue.attach(_EngineLink(node, group, check), retried, self.entry_bytes_max, mode)
        else:
            link = LocalLink(self._connection(node), node.replicator(group), term, queue.ordered, check)
            queue.attach(link, retried, self.entry_bytes_max, mode)

    def _connection(self, node: Node) -> LocalConnection:
        with self._lock:
            if self._closed:
                raise UnavailableError("the database is closed")
            if node not in self._connections:
                self._disconnect([each for each in self._connections if not each.is_running])
                connection = LocalConnection(node.replication.replicators, self.entry_bytes_max, too_large)
                thread = Thread("marble-replies", connection.serve)
                thread.start()
                self._connections[node] = connection, thread
            return self._connections[node][0]

    def _disconnect(self, nodes: Sequence[Node]) -> None:
        for node in nodes:
            connection, thread = self._connections.pop(node)
            connection.close()
            if thread is not threading.current_thread():
                thread.join()

    def open_session(self, group: int, queue: WriteQueue) -> None:
        replica = self._leading(group)
        # Random, so that a request of another cluster's client never finds it.
        stamp = Stamp(secrets.randbits(62) + 1, 0)
        try:
            opened = replica.committed(replica.propose(EntryKind.OPEN_SESSION, 0, None, stamp=stamp))
        except OutcomeUnknownError as error:
            raise UnavailableError(f"no session was opened: {error}") from None
        queue.open_session(opened.value, sequence_start())

    def close_session(self, group: int, session: int) -> None:
        self._leading(group).propose(EntryKind.CLOSE_SESSION, 0, None, stamp=Stamp(session, 0))

    def _leading(self, group: int) -> LocalReplica:
        if (leader := self.leader(group)) is None:
            raise NotLeaderError("this node leads no more")
        return leader

    # -- the node ------------------------------------------------------------------------------------------------------

    def with_own(self, replicated: Sequence[TableInfo]) -> list[TableInfo]:
        return [*replicated] if self.catalog is None else self.catalog.with_own(replicated)

    def find_here(self, name: str) -> TableInfo | None:
        return None if self.catalog is None else self.catalog.find_here(name)

    def prefer(self, table: TableInfo, numbers: Sequence[int], order: Callable[[str, bytes], object] | None) -> None:
        catalog = self.catalog
        if catalog is None:
            raise UnavailableError(
                "other workers run all nodes of this machine that were not removed, so that this one cannot lead partitions"
            )
        own = catalog.node.options.node_id
        if numbers and own not in catalog.node.members().voters:
            # For a worker that passes, or it gets another node.
            raise (UnavailableError if self._is_guest else UsageError)(
                f"node {own} has no vote in the cluster, so it cannot lead partitions of table {table.name!r}: add it as a voter first"
            )
        if table.partitioning is None or table.partitioning.wished(own, numbers) == table.partitioning:
            return
        try:
            body = payload.encode_preference(table.home, own, numbers)
            catalog.committed(catalog.propose(EntryKind.PREFER_PARTITIONS, 0, body))
        except NotLeaderError:
            if order is None:
                raise
            order("prefer_partitions", encode_json({"name": table.name, "node": own, "partitions": numbers}))

    def checkpoint(self, path: str | os.PathLike[str]) -> int:
        if self.catalog is None:
            raise no_checkpoint()
        return self.catalog.checkpoint(path)

    def close(self) -> None:
        with self._lock:
            self._closed = True
            self._disconnect([*self._connections])


def _check_write(replica: LocalReplica, machine: TableMachine, table_id: int, rows: int) -> int:
    """See `marble._core.node.LocalLink`."""
    replica.check_known(table_id)
    try:
        present = machine.unlocked_table(table_id)
    except UsageError:
        return ANY_ROWS  # Apply refuses it, and says why.
    if present.id == table_id:
        return ANY_ROWS
    written = present.as_of(table_id)
    check_filled(rows, written, present)
    return filled_rows_max(written, present)


class _EngineLink:
    """A link for a program whose threads are greenlets, which must not wait outside of Python."""

    def __init__(self, node: Node, group: int, check: Callable[[int, int], int]) -> None:
        self._node = node
        self._group = group
        self._check = check
        self._lane = OfferStream()

    def send(
        self, entry: Entry, kind: int, table_id: int, session: int, sequence: int, data: pa.RecordBatch | pa.Buffer
    ) -> Exception | None:
        if self._lane.refusal is not None:
            return Resend("an earlier write was refused")
        has_rows = isinstance(data, pa.RecordBatch)
        proposal = Proposal(
            EntryKind(kind), table_id if has_rows else 0, payload.encode_rows(data) if has_rows else data
        )
        try:
            if table_id:
                self._check(table_id, data.num_rows if kind == EntryKind.WRITE else 0)
            self._node.propose(proposal, None, self._group, self._lane).add_done_callback(partial(_answer, entry))
        except MarbleError as refusal:
            return refusal
        return None

    def flush(self, mode: int) -> None:
        """The engine takes what was proposed."""


def _answer(entry: Entry, done: Future[Committed]) -> None:
    if (error := done.exception()) is None:
        entry.answer(done.result().index, done.result().value)
    else:
        entry.answer(None, 0, error)
    flush_answered([entry])
