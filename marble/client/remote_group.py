"""One Raft group at other nodes: links for its write queues, changes of its catalog, leases and its change feed."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Final

import pyarrow as pa

from marble._core.client import RemoteLink
from marble._core.router import Resend, WriteQueue
from marble.client.call_streams import CallStreams
from marble.client.changes import RemoteSource
from marble.client.endpoints import PROBE_TIMEOUT_S, Presence
from marble.client.group_nodes import ClientOptions
from marble.client.leader_client import (
    RETRY_WAIT_MAX_S,
    LeaderClient,
    as_object,
    open_session,
)
from marble.client.remote_reads import RemoteReads
from marble.client.timeouts import FIRST_ATTEMPT_S
from marble.errors import (
    MarbleError,
    NotLeaderError,
    OutcomeUnknownError,
    UnavailableError,
)
from marble.model.alteration import Alteration
from marble.model.changes import ChangesRequest
from marble.model.partitioning import Division
from marble.model.refusals import is_of_stranger
from marble.model.schema import TableInfo
from marble.model.table_options import TableOptions
from marble.router.connections import RETRIED
from marble.router.subscription import Failover, Subscription
from marble.runtime.deadlines import in_time, until, within
from marble.runtime.main_thread import interruptible
from marble.runtime.threads import check_real
from marble.transport.link.pool import GroupClients
from marble.transport.wire.acks import sequence_start
from marble.transport.wire.errors import is_refusal
from marble.transport.wire.json_values import encode_json
from marble.transport.wire.tables import (
    decode_table_info,
    decode_tables,
    encode_alteration,
    encode_creation,
)

CLOSE_SESSION_TIMEOUT_S: Final = 1.0
"""How long `close` waits for the end of a session, which would also end by itself."""

LEASE_SEEK_S: Final = 1.0
"""How long who waits for a lease looks for the leader, where the others stand in line."""

LEASE_WAIT_S: Final = 4.0
"""How long a node is asked to wait for a lease at a time, and so may be gone unnoticed; it answers as soon as that may be free."""


class RemoteGroup(RemoteReads):
    """A `marble.router.connections.Remote`."""

    def __init__(
        self,
        group: int,
        endpoints: Sequence[str],
        options: ClientOptions,
        presence: Presence,
        clients: GroupClients,
        streams: CallStreams,
    ) -> None:
        super().__init__(group, endpoints, options, presence, clients, streams)
        self._leader_client = LeaderClient(self._locate, options.timeout_s, self._closed)
        self._is_followed = False
        self._feed = RemoteSource(
            group,
            streams,
            self._tracker,
            options.timeout_s,
            self._seek_leader,
            self._look_around,
            self._check_not_dropped,
        )

    # -- changes of rows -----------------------------------------------------------------------------------------------

    def link(self, queue: WriteQueue) -> RemoteLink:
        check_real("a client that writes")
        self._start_watch()
        deadline, error = until(self._options.timeout_s), queue.last_error
        failed = queue.failures > 0 and not isinstance(error, Resend)
        if failed and isinstance(error, NotLeaderError) and error.leader:
            self._tracker.suggest(error.leader)
            failed = False
        leader = self._leader(deadline, failed)
        try:
            if not queue.session:
                # A node that led a moment ago may pass this on to one that is gone.
                session = open_session(
                    self._client(leader), deadline if failed else min(deadline, until(FIRST_ATTEMPT_S))
                )
                queue.open_session(session, sequence_start())
            stream = self._call_streams.open(leader)
        except MarbleError as refusal:
            if not failed and is_of_stranger(refusal):  # The search for a leader decides whether all nodes say so.
                raise UnavailableError(str(refusal)) from None
            raise
        if queue.ordered:
            self._written = lambda: None if queue.is_idle or stream.ended else (leader, stream)
        return RemoteLink(stream, self._group, queue.ordered)

    def close_session(self, session: int) -> None:
        if session and (leader := self._tracker.leader) is not None:
            self._action(leader, "close_session", encode_json({"session": session}), CLOSE_SESSION_TIMEOUT_S)

    # -- the catalog ---------------------------------------------------------------------------------------------------

    def create_table(
        self,
        name: str,
        schema: pa.Schema,
        key: Sequence[str],
        options: TableOptions,
        division: Division | None = None,
        local: bool = False,
    ) -> TableInfo:
        body = encode_creation(name, schema, key, options, division)
        return decode_table_info(self._leader_client.change("create_table", body))

    @in_time
    def alter_table(self, table: TableInfo, change: Alteration) -> TableInfo:
        body = encode_json({"name": table.name, "id": table.id, "change": encode_alteration(change)})
        return decode_table_info(self._leader_client.change("alter_table", body))

    @in_time
    def alter_jointly(self, table: TableInfo, number: int, change: Alteration | None) -> int:
        asked = {"name": table.name, "id": table.id if change else 0, "number": number}
        body = encode_json({**asked, "change": encode_alteration(change or Alteration())})
        return int(as_object(self._leader_client.change("alter_jointly", body))["value"])

    @in_time
    def index_table(self, table: TableInfo, columns: Sequence[str], *, dropped: bool) -> bool:
        body = encode_json({"name": table.name, "id": table.id, "columns": list(columns), "dropped": dropped})
        return bool(as_object(self._leader_client.change("index_table", body))["changed"])

    def drop_table(self, table: TableInfo) -> int:
        return int(as_object(self._leader_client.change("drop_table", encode_json({"name": table.name})))["index"])

    def order(self, name: str, body: bytes) -> dict[str, Any]:
        """The leader's answer to an action that changes something; see `LeaderClient.once`."""
        self._check_open()
        try:
            return as_object(self._leader_client.once(name, body))
        except OutcomeUnknownError:
            self._tracker.leader = None  # Who tries again is not to meet the same end.
            raise

    def tables(self) -> Sequence[TableInfo]:
        return decode_tables(self._call(lambda endpoint, left: self._action(endpoint, "tables", b"", left)))

    @in_time
    def find(self, name: str) -> TableInfo | None:
        reads = self._small_reads
        return reads.or_else(partial(reads.find, name), partial(self._find, name, "linearizable"))

    def known(self, name: str) -> TableInfo | None:
        return self._find(name, "local")

    @in_time
    def history(self, name: str) -> TableInfo | None:
        return self._find(name, "linearizable", history=True)

    def status(self) -> dict[str, Any]:
        return as_object(
            self._call(lambda endpoint, left: self._action(endpoint, "status", b"", left), self._replicas("local"))
        )

    def await_lease(
        self, name: str, free_s: float, timeout_s: float, waited_s: float = 0.0, detached: bool = False
    ) -> bool | Future[int]:
        self._check_open()
        begun = time.monotonic()
        if self._tracker.leader is None and timeout_s > LEASE_SEEK_S:
            with contextlib.suppress(UnavailableError):  # Other nodes have lines, too.
                self._locate(until(LEASE_SEEK_S), False)
        leader, spent_s = self._tracker.leader, time.monotonic() - begun
        endpoint = leader or self._tracker.candidates()[0]
        wait_s = max(0.0, min(timeout_s - spent_s, LEASE_WAIT_S))
        body = encode_json(
            {"name": name, "free_s": max(0.0, free_s - spent_s), "wait_s": wait_s, "waited_s": waited_s + spent_s}
        )

        def by_action() -> bool:
            ask = partial(self._action, endpoint, "await_lease", body, wait_s + PROBE_TIMEOUT_S)
            return bool(as_object(interruptible(ask, "marble-await-lease"))["free"])

        try:
            with within(LEASE_SEEK_S):
                calls = None if leader is None else self._call_streams.at(leader, wait_s < LEASE_SEEK_S)
            told = None if calls is None else calls.await_lease(self._group, body)
            if told is None:
                return by_action()
            return told if detached else bool(told.result(wait_s + PROBE_TIMEOUT_S))
        except (*RETRIED, TimeoutError):
            # That node has gone, or its lead. To ask for the lease finds the next one, or raises if there is none.
            self._tracker.refused(endpoint)
            self._closed.wait(max(0.0, min(min(free_s, timeout_s) - (time.monotonic() - begun), RETRY_WAIT_MAX_S)))
            self._check_open()
            return time.monotonic() - begun < timeout_s

    def changes(self, request: ChangesRequest, failover: Failover | None = None) -> Subscription:
        return Subscription(self.change_source(), request)

    def change_source(self) -> RemoteSource:
        """The change feed of this group in the cluster."""
        self._is_followed = True
        return self._feed

    # -- the end -------------------------------------------------------------------------------------------------------

    def retire(self, table: str) -> None:
        self._dropped = table
        if not self._is_followed:
            self.close()

    def close(self) -> None:
        """Idempotent."""
        if self._call_streams.is_inherited or self._closed.is_set():
            return
        self._feed.close()
        self._closed.set()
        self._watchdog.join()


class RemotePartition(RemoteGroup):
    """One partition of a table. It may move to any node."""

    def _refresh(self) -> None:
        self._tracker.learn_all(self._tracker.presence.nodes())

    def _replicas(self, consistency: str) -> None:
        """Any: no user has named its nodes, and it may have left them."""

    def _look_around(self) -> None:
        # All of its nodes may have been removed since it was made.
        self._refresh()

    def status(self) -> dict[str, Any]:
        endpoint, status = self._call(
            lambda endpoint, left: (endpoint, as_object(self._action(endpoint, "status", b"", left)))
        )
        if not status["leader_id"] or status.get("lacks_space"):
            # It may never hear that the partition has left it: another one is asked next.
            self._tracker.refused(endpoint)
        return status if status["role"] == "leader" else self._leader_status(status["leader_endpoint"]) or status

    def _leader_status(self, endpoint: str | None) -> dict[str, Any] | None:
        """None unless the node at `endpoint` answers, leads and has space. A follower may still list members that have left."""
        if not endpoint or self._tracker.is_silent(endpoint):
            return None
        try:
            status = as_object(self._action(endpoint, "status", b"", PROBE_TIMEOUT_S))
        except MarbleError as error:
            if isinstance(error, UnavailableError) and not is_refusal(error):
                self._tracker.fell_silent(endpoint)
            return None
        if status["role"] != "leader" or status.get("lacks_space"):
            return None
        self._tracker.leader = endpoint
        return status
