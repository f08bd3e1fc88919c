"""A cluster seen from outside: `marble.connect` finds the leader, follows it, and retries what is safe to retry.

Rule 1: reads are repeated freely until their deadline. What changes something carries a stamp: its number in a session, which the
replicas know. It is repeated under the same stamp until its deadline, over lost answers and changes of leader, and takes effect once.
`OutcomeUnknownError` is left for what has no answer even then.

There is a session for each stream of writes (a table, or its deletes) and one for actions, so that none waits for another. They open
with the first write, are closed by `close`, and end by themselves when nothing was written for an hour: a new one is then opened.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import math
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Literal

import pyarrow as pa
import pyarrow.flight as fl

from marble._core.client import any_pending, forget_choices
from marble._core.filters import columns_read, filter_batches
from marble._core.plain import checked_table
from marble._core.raft import decode_payload, encode_payload
from marble._core.threads import acquired
from marble.client.call_streams import CallStreams
from marble.client.changes import RemoteSource
from marble.client.endpoints import FAREWELL_S, PROBE_TIMEOUT_S, EndpointTracker, Presence
from marble.client.leader_client import (
    ATTEMPT_TIMEOUT_S,
    BRIEF,
    LONG_BYTES,
    RETRY_WAIT_MAX_S,
    RETRY_WAIT_MIN_S,
    Backoff,
    LeaderClient,
    Tried,
    act,
    as_object,
    first_attempt_s,
    no_leader,
    open_session,
    unanswered,
)
from marble.client.moving_scan import MovingScan
from marble.client.small_reads import KEYS_MAX, PLACES_MAX, SmallReads
from marble.client.table_writer import RemoteWriter
from marble.client.watchdog import REFRESH_S, Leave, OpenScan, StreamWatchdog
from marble.config import parse_url
from marble.config.cluster import ENTRY_BYTES_MAX
from marble.database import Database
from marble.database.backend import RETRIED, AskedKeys, AskedScan, Begun, InProcessBackend, check_scan
from marble.database.entries import USUAL_BYTES_MAX
from marble.database.subscription import Subscription
from marble.database.window import outcome
from marble.database.write_gathering import size_of
from marble.errors import (
    CorruptionError,
    ForbiddenError,
    MarbleError,
    NotLeaderError,
    OutcomeUnknownError,
    ProtocolError,
    UnauthenticatedError,
    UnavailableError,
    UsageError,
)
from marble.lsm import payload
from marble.lsm.indexes import IndexShape, entries_for, shapes_of
from marble.lsm.keyrange import KeyRange
from marble.lsm.pushdown import Listed, named_keys, push_down
from marble.model.alteration import Alteration, names_agree
from marble.model.batches import Batches, BrokenScanError, first_rows
from marble.model.changes import ChangesRequest
from marble.model.definitions import WrittenDefinitions
from marble.model.joint_changes import JointStep
from marble.model.leases import LeaseAction, LeaseRequest
from marble.model.partitioning import Division
from marble.model.refusals import TABLE_DROPPED, is_of_stranger, table_dropped
from marble.model.requests import ScanRequest, TableChange, TableCondition
from marble.model.schema import TableInfo
from marble.model.table_options import TableOptions
from marble.runtime import forks
from marble.runtime.deadlines import check_timeout, in_time, left_s, until, within
from marble.runtime.lazy_future import LazyFuture
from marble.runtime.main_thread import interruptible
from marble.runtime.settling import is_telling
from marble.runtime.threads import Event
from marble.transport.link.pool import ClientPool, GroupClients
from marble.transport.security.credentials import credentials_for
from marble.transport.security.files import PLAIN, Credentials
from marble.transport.stream.limits import FIRST_ATTEMPT_S
from marble.transport.stream.openings import Openings
from marble.transport.stream.writes import Shared, WriteStream
from marble.transport.wire.acks import Stamp
from marble.transport.wire.calls import call_options, check_versions, having_choice
from marble.transport.wire.channel import CONNECT_MS
from marble.transport.wire.codec import HELLO_VERSION
from marble.transport.wire.errors import STREAM_ERRORS, from_flight_error, is_refusal
from marble.transport.wire.json_values import encode_json
from marble.transport.wire.tables import (
    DEFINITION_KEY,
    DELETE,
    GET,
    INDEX_KEY,
    UPSERT,
    CatalogDecoder,
    decode_index,
    decode_table_info,
    decode_tables,
    encode_alteration,
    encode_creation,
)
from marble.transport.wire.tickets import BOUND_BYTES_MAX, RANGES_MAX, encode_ticket
from marble.types import EntryKind

SCAN_TIMEOUT_S: Final = 3600.0
"""How long a scan may take in all."""

FOLLOW_MAX: Final = 3
"""How often a node's word about who leads is followed before all are asked anew."""

CLOSE_SESSION_TIMEOUT_S: Final = 1.0
"""How long `close` waits for the end of a session, which would also end by itself."""

REFRESH_TIMEOUT_S: Final = 1.0

NODES_KNOWN_S: Final = 1.0
"""For how long it is believed where the nodes are. Who has moved since is found through the others."""

ACTIONS_OF: Final = {
    EntryKind.TRANSACTION: "transaction",
    EntryKind.CONDITIONAL: "transact_if",
    EntryKind.ADJUSTMENT: "adjust",
    EntryKind.JOINT: "take_step",
    EntryKind.LEASE: "lease",
}
"""The actions that do the same as calls of these kinds."""

LEASE_SEEK_S: Final = 1.0
"""How long who waits for a lease looks for the leader, where the others stand in line."""

LEASE_WAIT_S: Final = 4.0
"""How long a node is asked to wait for a lease at a time, and so may be gone unnoticed; it answers as soon as that may be free."""


@dataclass(frozen=True, slots=True)
class ClientOptions:
    """Deadlines of a client, in seconds, and who it is."""

    timeout_s: float = 30.0
    """After this a read ends in UnavailableError, and a write in UnavailableError (nothing was written) or OutcomeUnknownError."""

    credentials: Credentials = PLAIN
    """What the client brings to the nodes, and what it wants of them."""


class RemoteBackend:
    """What `marble.database.Database` does, done over Flight. Thread-safe.


    Parameters
    ----------
    endpoints
        ``host:port`` of some or all nodes. Others are learnt from them, for writes and linearizable reads.
    options
        Deadlines.
    credentials
        Gives those of now, in place of those of `options`.
    presence
        What is known of the nodes elsewhere, too.
    clients
        Connections that it shares with others, in place of its own.
    """

    _group = 0
    """Of which its tables are."""

    _is_followed = False
    """Whether anybody has asked for changes."""

    def __init__(
        self,
        endpoints: Sequence[str],
        options: ClientOptions,
        credentials: Callable[[], Credentials] | None = None,
        presence: Presence | None = None,
        clients: GroupClients | None = None,
    ) -> None:
        self._tracker = EndpointTracker(endpoints, presence=presence or Presence(self._all_nodes))
        self._gather_bytes_max = 0
        self._nodes_known: tuple[Mapping[str, str], float] = {}, 0.0
        self._catalog_known: tuple[object, list[TableInfo]] = None, []
        """The last list of all tables, with its mark: each statement of SQL and each transaction of a task asks."""
        self._dropped: str | None = None
        """Of a partition: the table with which it ends."""
        self._catalog_decoder = CatalogDecoder()
        self._shapes: dict[int, tuple[TableInfo, Sequence[IndexShape]]] = {}
        self._refreshed = -REFRESH_S
        self._refreshing = threading.Lock()
        self._options = options
        self.timeout_s: float | None = options.timeout_s
        """See `marble.runtime.deadlines.in_time`."""
        self._lock = threading.Lock()
        self._owns_clients = clients is None
        self._clients = clients or GroupClients(ClientPool(credentials or options.credentials.current), 0)
        self._puts: weakref.WeakValueDictionary[tuple[int, str], WriteStream] = weakref.WeakValueDictionary()
        self._openings = Openings()
        """Each is kept by its thread, its line, or a `Table`: so those of dropped tables go."""
        self._written = WrittenDefinitions()
        self._closing = False  # No stream of writes is opened any more: `close` would not end it.
        self._closed = Event()
        self._leader_client = LeaderClient(self._locate, options.timeout_s, self._closed)
        forks.check_grpc()
        self._forked = False
        """Whether this is the copy in a child: the connections are the parent's."""
        _live.add(self)
        self._own_calls = CallStreams(self._client, self._start_watch)
        self._call_on(self._own_calls)
        refresh: Callable[[], None] | None = self._refresh
        if isinstance(self, RemotePartition):
            self._own_calls.close()  # Small calls name their group, which it knows by `share` alone.
            refresh = None  # It looks around only when none of its nodes can help.
        self._watchdog = StreamWatchdog(
            self._tracker,
            self._clients,
            self._closed,
            self._open_puts,
            refresh,
            self._own_calls.silent,
            lambda: self._call_streams.forsaken,
            self._expire_own,
        )

    def _call_on(self, streams: CallStreams) -> None:
        self._call_streams = streams
        self._feed = RemoteSource(
            self._group,
            streams,
            self._tracker,
            self._options.timeout_s,
            self._seek_leader,
            self._look_around,
            self._check_not_dropped,
        )
        self._small_reads = SmallReads(
            self._group,
            streams,
            self._tracker,
            lambda deadline: self._locate(deadline, False),
            self._check_open,
            self._options.timeout_s,
        )

    # -- writes ------------------------------------------------------------------------------------------------------

    @property
    def entry_bytes_max(self) -> int:
        return 2 * self._gather_bytes_max or USUAL_BYTES_MAX

    def write(self, table: TableInfo, batch: pa.RecordBatch) -> Future[int]:
        if is_telling():
            return self.change([TableChange(EntryKind.WRITE, table, batch)])
        _check_sendable(size_of(batch), "a row or batch")
        return self._stream(table, UPSERT, table.schema).write_async(batch)

    def write_now(self, table: TableInfo, batch: pa.RecordBatch, timeout_s: float) -> int:
        if is_telling():
            return self.write(table, batch).result()
        return self._stream(table, UPSERT, table.schema).write(batch, timeout_s)

    def delete_now(self, table: TableInfo, keys: pa.RecordBatch, timeout_s: float) -> int:
        return outcome(self.delete(table, keys), timeout_s)

    def writer(self, table: TableInfo) -> RemoteWriter | None:
        return RemoteWriter(
            table,
            lambda: self._stream(table, UPSERT, table.schema),
            lambda: self._stream(table, DELETE, table.key_schema),
            lambda: not (any_pending() and self._unsettled((table,), (UPSERT,))),
            self._check_open,
            partial(self.together, table),
        )

    @in_time
    def delete(self, table: TableInfo, keys: pa.RecordBatch) -> Future[int]:
        if is_telling():
            return self.change([TableChange(EntryKind.DELETE, table, keys)])
        _check_sendable(size_of(keys), "a key")
        self._settle(table, verbs=(UPSERT,))
        return self._stream(table, DELETE, table.key_schema).write_async(keys)

    def _settle(self, *tables: TableInfo, verbs: Sequence[str] = (UPSERT, DELETE)) -> None:
        """What goes another way into these tables comes after what has no answer yet."""
        if streams := self._unsettled(tables, verbs):
            with within(self._options.timeout_s):
                for stream in streams:
                    stream.settle(self._options.timeout_s)

    def _unsettled(self, tables: Iterable[TableInfo], verbs: Sequence[str] = (UPSERT, DELETE)) -> list[WriteStream]:
        return [
            stream
            for table in tables
            for id_ in self._written.of(table)
            for verb in verbs
            if (stream := self._puts.get((id_, verb))) is not None and not stream.is_settled
        ]

    def settle_beside(self, table: TableInfo) -> None:
        """See `marble.database.backend.QueueingBackend`."""
        for id_ in self._written.beside(table) if any_pending() else ():
            if (stream := self._puts.get((id_, UPSERT))) is not None:
                stream.settle(self._options.timeout_s)

    def _stream(self, table: TableInfo, verb: str, schema: pa.Schema) -> WriteStream:
        with self._lock:
            self._check_open(begins=True)
            stream = self._puts.get((table.id, verb))
            if stream is None:
                self._written.note(table, self._has_queue)
                stream = self._puts[table.id, verb] = WriteStream(
                    (table.name, verb),
                    schema,
                    self._locate,
                    self._options.timeout_s,
                    open_session,
                    # A value that does not fit what is there already must not fail the writes of others.
                    (lambda: 0) if table.options.merge else (lambda: self._gather_bytes_max),
                    table.id,
                    self._sharing(table, EntryKind.WRITE if verb == UPSERT else EntryKind.DELETE),
                    checked_table(table) if verb == UPSERT else None,
                    self._openings,
                )
            self._watchdog.start()
        return stream

    def _has_queue(self, id_: int) -> bool:
        """Whether there may be writes in this definition of a table."""
        return (id_, UPSERT) in self._puts or (id_, DELETE) in self._puts

    def _sharing(self, table: TableInfo, kind: EntryKind) -> Callable[[], Shared | None]:
        """As `share` of `WriteStream`."""

        def share() -> Shared | None:
            leader = self._tracker.leader
            stream = None if leader is None else self._call_streams.at(leader)
            return None if stream is None else (stream, kind, self._group, table.id)

        return share

    def together(self, table: TableInfo) -> contextlib.AbstractContextManager[None]:
        """See `marble.database.backend.JoiningBackend`."""
        return self._call_streams.together()

    def _locate(self, deadline: float, failed: bool) -> fl.FlightClient:
        """The client of the leader. `failed`: the last guess did not work out."""
        tracker = self._tracker
        if failed:
            tracker.leader = None
        elif (leader := tracker.leader) is not None and tracker.is_fresh(leader):
            # It led a moment ago. If it does no longer, it relays, or says so.
            return self._client(leader)
        backoff, why = Backoff(deadline, self._closed), ""
        while True:
            with tracker.presence.searching(deadline, self._group):
                if (leader := tracker.leader) is not None and tracker.is_fresh(leader):
                    return self._client(leader)  # Another thread has found it meanwhile.
                leader, found = self._seek_leader(deadline)
            if leader is not None:
                return self._client(leader)
            if not why or time.monotonic() < deadline:  # Without time for an answer every node looks silent.
                why = found
            self._look_around()
            backoff.wait(UnavailableError(f"no node took the write: {why}"))

    def _seek_leader(self, deadline: float) -> tuple[str | None, str]:
        """Ask around once who leads: its endpoint, if it says so itself, or else why there is none.

        Raises what all who answer have against this client.
        """
        tracker = self._tracker
        silent: list[str] = []
        followed, hope, unreached = 0, False, None
        lasting: MarbleError | None = None
        candidates = tracker.candidates()
        while candidates:
            endpoint = candidates.pop(0)
            try:
                status = self._ask_who_leads(endpoint, deadline)
            except MarbleError as failure:
                # Waiting does not give the client other rights, nor bring back the table whose partition this was.
                if isinstance(failure, UnauthenticatedError | ForbiddenError | UsageError):
                    lasting = failure
                else:
                    hope |= is_refusal(failure)
                silent.append(str(failure))
                if not is_refusal(failure):
                    self._watchdog.lose(endpoint)
                elif not isinstance(failure, NotLeaderError):
                    tracker.refused(endpoint)
                elif failure.leader and followed < FOLLOW_MAX:
                    # It does not hold that partition, and knows who does.
                    followed += 1
                    candidates = [failure.leader, *(each for each in candidates if each != failure.leader)]
                continue
            if status is None:
                silent.append(f"{endpoint}: does not answer")
                continue
            hope = True
            tracker.answered(endpoint)
            self._learn(status)
            if status["role"] == "leader":
                tracker.helped(endpoint)  # Whatever it refused before: only who is asked first is found to be gone.
                tracker.leader, tracker.term = endpoint, status["term"]
                return endpoint, ""
            named = status["leader_endpoint"]
            # Its followers may not have noticed yet that it is gone.
            if named and tracker.is_silent(named):
                unreached = named
            elif named and followed < FOLLOW_MAX:
                # Ask it next; nodes whose news is old may name one another for a while.
                followed += 1
                candidates = [named, *(each for each in candidates if each != named)]
        tracker.leader = None
        # A node that was removed never hears that a table went.
        if lasting is not None and (not hope or TABLE_DROPPED in str(lasting)):
            raise lasting
        return None, no_leader(tracker.candidates(), silent, unreached)

    def _ask_who_leads(self, endpoint: str, deadline: float) -> dict[str, Any] | None:
        """The node's status; None if somebody else waits for it already, in vain so far."""
        timeout_s = max(RETRY_WAIT_MIN_S, min(self._tracker.patience_s(endpoint), deadline - time.monotonic()))
        with self._tracker.presence.asking(endpoint) as asks:
            if not asks:
                return None
            status = as_object(self._action(endpoint, "status", BRIEF, timeout_s))
        # Nodes of version 1 neither report their version nor check the client's.
        check_versions(HELLO_VERSION, status.get("protocol_version", 1))
        return status

    def _learn(self, status: dict[str, Any]) -> None:
        self._tracker.learn(status)
        self._clients.pool.meet(status)
        self._gather_bytes_max = status.get("max_entry_size", 0) // 2

    # -- catalog and actions -------------------------------------------------------------------------------------------

    def create_table(
        self, name: str, schema: pa.Schema, key: Sequence[str], options: TableOptions, local: bool
    ) -> TableInfo:
        if local:
            raise UsageError(
                f"table {name!r}: a client of a cluster cannot have tables that are not replicated: replicated=False is for "
                "marble.open and RaftServer.database"
            )
        return self._create(name, schema, key, options)

    def _create(
        self,
        name: str,
        schema: pa.Schema,
        key: Sequence[str],
        options: TableOptions,
        division: Division | None = None,
    ) -> TableInfo:
        body = encode_creation(name, schema, key, options, division)
        return decode_table_info(self._leader_client.change("create_table", body))

    def create_partitioned(
        self, name: str, schema: pa.Schema, key: Sequence[str], options: TableOptions, division: Division
    ) -> TableInfo:
        return self._create(name, schema, key, options, division)

    @in_time
    def partition(self, table: TableInfo, number: int) -> RemotePartition:
        assert table.partitioning is not None
        nodes = self._nodes()
        voters = [nodes[str(node)] for node in table.partitioning.voters[number] if str(node) in nodes]
        self._start_watch()  # It hears of new nodes for all partitions.
        made = RemotePartition(
            voters or list(nodes.values()),
            self._options,
            presence=self._tracker.presence,
            clients=GroupClients(self._clients.pool, table.group(number)),
        )
        made.share(self._call_streams, table.group(number))
        return made

    def _nodes(self) -> Mapping[str, str]:
        """Where the nodes are, by their ids, as somebody said a moment ago: who needs one partition soon needs the next."""
        known, until = self._nodes_known
        if time.monotonic() > until:
            known = self.ask("status", BRIEF)["nodes"]
            self._nodes_known = known, time.monotonic() + NODES_KNOWN_S
        return known

    def _all_nodes(self) -> list[str]:
        """For hundreds of partitions that want to know it from time to time: one of them asks for all, and not for long."""
        with acquired(self._refreshing, 0) as held:
            if held and time.monotonic() > self._refreshed + REFRESH_S / 2:
                self._refresh()
                self._refreshed = time.monotonic()
        self._look_around()
        return self._tracker.candidates()

    @in_time
    def alter_table(self, table: TableInfo, change: Alteration) -> TableInfo:
        self._settle(table)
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
        if self._group:
            self._dropped = table.name
        return int(as_object(self._leader_client.change("drop_table", encode_json({"name": table.name})))["index"])

    def change(self, changes: Sequence[TableChange], conditions: Sequence[TableCondition] = ()) -> Future[int]:
        self._check_open(begins=True)
        deadline = until(self._options.timeout_s)
        if any_pending():
            self._settle(*_tables_of(changes, conditions))
        kind, body = payload.encode_together(changes, conditions)
        answer = LazyFuture()  # Nobody has it before it has ended.
        try:
            answer.set_result(self._order(kind, body, deadline)[0])
        except MarbleError as error:
            answer.set_exception(error)
        return answer

    def begin_change(self, changes: Sequence[TableChange], conditions: Sequence[TableCondition]) -> Begun | None:
        """See `marble.database.backend.BeginningBackend`."""
        self._check_open(begins=True)
        leader = self._tracker.leader
        calls = None if leader is None else self._call_streams.at(leader, connected=True)
        if calls is None or (any_pending() and self._unsettled(_tables_of(changes, conditions))):
            return None
        batches = [part.batch for parts in (changes, conditions) for part in parts if part.batch is not None]
        if sum(map(size_of, batches)) >= LONG_BYTES:
            return None  # It would be encoded here, and again on its other way.
        kind, body = payload.encode_together(changes, conditions)
        stamp = self._leader_client.stamp_at_once() if body.size < LONG_BYTES else None
        answer = None if stamp is None else calls.change_async(kind, self._group, stamp.session, stamp.sequence, body)
        if stamp is None or answer is None:
            return None
        deadline = until(self._options.timeout_s)

        def finish() -> int:
            error = answer.exception() if answer.done() else OutcomeUnknownError("no answer in time")
            if not isinstance(error, RETRIED):
                return answer.result()
            return self._insist(kind, body, deadline, tried=Tried.ending_in(error, stamp))[0]

        return Begun(answer, finish, min(FIRST_ATTEMPT_S, self._options.timeout_s))

    def change_jointly(
        self, step: JointStep, changes: Sequence[TableChange] = (), conditions: Sequence[TableCondition] = ()
    ) -> tuple[int, int]:
        self._check_open()
        return self._order(*payload.encode_together(changes, conditions, step), until(self._options.timeout_s))

    def _order(self, kind: EntryKind, body: pa.Buffer, deadline: float) -> tuple[int, int]:
        """The index of an entry that takes effect once, and what it gave."""
        _check_sendable(body.size, "the transaction")
        # Others would wait for what is long, and if a proxy on the way refuses it, only an action of its own says so.
        small = body.size < LONG_BYTES and not is_telling()
        leader, tried = self._tracker.leader, None
        # Who leads no more refuses a small call sooner than he would answer whether he does.
        calls = self._call_streams.at(leader, connected=True) if small and leader else None
        if leader and calls is not None and (stamp := self._leader_client.stamp_at_once()) is not None:
            patience_s = first_attempt_s(body.size, deadline)
            try:
                done = calls.change(kind, self._group, stamp.session, stamp.sequence, body, True, patience_s)
            except RETRIED as error:
                self._tracker.leader, tried = None, Tried.ending_in(error, stamp)
                if self._closed.is_set() or time.monotonic() + RETRY_WAIT_MIN_S >= deadline:
                    raise (
                        unanswered(ACTIONS_OF[kind], error) if tried.unresolved else UnavailableError(str(error))
                    ) from None
            else:
                if done is not None:
                    self._tracker.answered(leader)
                    return done
                small, tried = False, Tried(stamp, False)
        return self._insist(kind, body, deadline, tried, small)

    def _insist(
        self, kind: EntryKind, body: pa.Buffer, deadline: float, tried: Tried | None, small: bool = False
    ) -> tuple[int, int]:
        """The same with whatever it takes: a leader, a session, further attempts. `small`: on a stream of calls, if there is one."""
        name = ACTIONS_OF[kind]
        last = None if tried is None else tried.stamp

        def send(client: fl.FlightClient, stamp: Stamp, left_s: float) -> tuple[int, int]:
            nonlocal last
            first, last = stamp is not last, stamp
            leader = self._tracker.leader
            calls = None if leader is None or not small else self._call_streams.at(leader)
            if calls is not None:
                done = calls.change(kind, self._group, stamp.session, stamp.sequence, body, first, left_s)
                if done is not None:
                    return done
            answer = as_object(act(client, name, body.to_pybytes(), left_s, stamp))
            return int(answer["index"]), int(answer["value"])

        timeout_s = deadline - time.monotonic()
        with within(timeout_s):
            done = self._leader_client.send(name, send, timeout_s, body.size, tried)
        leader = self._tracker.leader
        if leader is not None:
            self._tracker.answered(leader)
        return done

    def lease(self, request: LeaseRequest, timeout_s: float | None) -> int:
        self._check_open()
        return self._order(EntryKind.LEASE, payload.encode_lease(request), until(self._lease_s(request, timeout_s)))[1]

    def _lease_s(self, request: LeaseRequest, timeout_s: float | None) -> float:
        """How long `request` may take. Only who takes a lease can ask for more time than other calls have."""
        if timeout_s is None:
            return self._options.timeout_s
        return timeout_s if request.action is LeaseAction.TAKE else min(timeout_s, self._options.timeout_s)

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
                calls = None if leader is None or is_telling() else self._call_streams.at(leader, wait_s < LEASE_SEEK_S)
            told = None if calls is None else calls.await_lease(self._group, body)
            if told is None:
                return by_action()
            return told if detached else bool(told.result(wait_s + PROBE_TIMEOUT_S))
        except (*RETRIED, TimeoutError):
            # That node has gone, or its lead. To ask for the lease finds the next one, or raises if there is none.
            self._tracker.refused(endpoint)
            self._closed.wait(max(0.0, min(min(free_s, timeout_s) - (time.monotonic() - begun), RETRY_WAIT_MAX_S)))
            self._check_open(begins=True)
            return time.monotonic() - begun < timeout_s

    @in_time
    def tables(self) -> Sequence[TableInfo]:
        token = self._options.credentials.token
        mark: tuple[bytes | None, object] = None, None

        def kept() -> list[TableInfo] | None:
            nonlocal mark
            # First: the list is then that of this mark, or the mark has changed for good.
            mark = self._small_reads.catalog_mark(), token and token()
            known_mark, tables = self._catalog_known
            return None if mark[0] is None or mark != known_mark else tables

        def fetch() -> list[TableInfo]:
            text = self._call(lambda endpoint, left: self._action(endpoint, "tables", b"", left))
            tables = self._catalog_decoder.decode(text)
            self._catalog_known = mark, tables
            self._learn_limit()
            return tables

        return [*self._small_reads.or_else(kept, fetch)]

    def checkpoint(self, path: str | os.PathLike[str]) -> int:
        raise UsageError(
            "a checkpoint is made by the process that has the data: use marble.backup.operations.backup for a cluster"
        )

    def _find(self, name: str, consistency: str, **more: object) -> TableInfo | None:
        body = encode_json({"consistency": consistency, "name": name, **more})
        found = decode_tables(self._call(lambda endpoint, left: self._action(endpoint, "tables", body, left)))
        return next((info for info in found if info.name == name), None)

    @in_time
    def find(self, name: str) -> TableInfo | None:
        self._start_watch()  # Who does nothing else must hear of new nodes, too.
        reads = self._small_reads
        found = reads.or_else(partial(reads.find, name), partial(self._find, name, "linearizable"))
        self._learn_limit()
        return found

    @in_time
    def history(self, name: str) -> TableInfo | None:
        """See `marble.database.backend.HistoryBackend`."""
        return self._find(name, "linearizable", history=True)

    def _learn_limit(self) -> None:
        """Who has a table may write next, and is to cut his rows by the size of an entry."""
        if not self._gather_bytes_max:
            self._refresh()

    def status(self) -> dict[str, Any]:
        return as_object(
            self._call(lambda endpoint, left: self._action(endpoint, "status", b"", left), self._tracker.given)
        )

    def ask(self, name: str, body: bytes) -> dict[str, Any]:
        """The answer of any node to an action that changes nothing."""
        return as_object(self._call(lambda endpoint, left: self._action(endpoint, name, body, left)))

    def ask_one(self, endpoint: str, name: str, body: bytes, timeout_s: float | None = None) -> dict[str, Any]:
        """The answer of the node at `endpoint`, however long it takes within `timeout_s`, or this client's deadline."""
        return as_object(self._action(endpoint, name, body, timeout_s or self._options.timeout_s))

    def hear_of(self, endpoints: Iterable[str]) -> None:
        """There are nodes here, too."""
        self._tracker.learn_more(endpoints)

    def reconnect(self, endpoint: str) -> None:
        """Let the next call there have a new connection: gRPC repeats the failure of the last one for a while."""
        self._clients.renew(endpoint)

    def ask_bytes(self, endpoint: str, name: str, body: bytes) -> bytes:
        """As `ask_one`, of an answer that is no JSON."""
        return self._action(endpoint, name, body, self._options.timeout_s)

    def order(self, name: str, body: bytes) -> dict[str, Any]:
        """The leader's answer to an action that changes something; see `LeaderClient.once`."""
        self._check_open()
        try:
            return as_object(self._leader_client.once(name, body))
        except OutcomeUnknownError:
            self._tracker.leader = None  # Who tries again is not to meet the same end.
            raise

    # -- reads -------------------------------------------------------------------------------------------------------

    def get_row(
        self, table: TableInfo, names: tuple[str, ...], key: tuple[object, ...], consistency: str
    ) -> dict[str, object] | Literal[False] | None:
        """See `marble.database.backend.InProcessBackend`."""
        return self._small_reads.shortcut().get_row(table, names, key, consistency)

    def shortcut(self) -> InProcessBackend:
        """See `marble.database.backend.ShortcutBackend`."""
        return self._small_reads.shortcut()

    def count_rows(self, table: TableInfo, consistency: str) -> int | None:
        """See `marble.database.backend.CountingBackend`."""
        path = (table.name,) if consistency == "linearizable" else (table.name, GET, consistency)

        def ask(endpoint: str, left: float) -> int | None:
            descriptor, options = fl.FlightDescriptor.for_path(*path), call_options(left, definition=table.origin)
            count = int(self._client(endpoint).get_flight_info(descriptor, options).total_records)
            return None if count < 0 else count

        return self._call(ask, self._replicas(consistency))

    def announce_moment(self, table: str, time_us: int) -> None:
        """See `marble.database.backend.AnnouncedBackend`."""
        body = encode_json({"name": table, "moment": time_us})
        # A moment is never further ahead than one attempt lasts.
        self._call(
            lambda node, left: self._action(node, "announce_moment", body, min(left, FIRST_ATTEMPT_S)), watched=True
        )

    def ask_each(self, table: TableInfo, keys: list[tuple[object, ...]], consistency: str) -> AskedKeys:
        """See `marble.database.backend.AskingBackend`."""
        return self._small_reads.ask_each(table, keys, consistency)

    def ask_rows(self, table: TableInfo, keys: pa.RecordBatch, consistency: str) -> Future[Any] | None:
        """See `marble.database.backend.AskingBackend`."""
        return self._small_reads.ask_rows(table, keys, consistency)

    def get_many(
        self, table: TableInfo, keys: pa.RecordBatch, consistency: str, at_index: int | None
    ) -> pa.RecordBatch:
        return self._look_up(table, keys, consistency, at_index)[0]

    def get_many_indexed(
        self, table: TableInfo, keys: pa.RecordBatch, consistency: str, at_index: int | None
    ) -> tuple[pa.RecordBatch, int]:
        return self._look_up(table, keys, consistency, at_index)

    @in_time
    def _look_up(
        self, table: TableInfo, keys: pa.RecordBatch, consistency: str, at_index: int | None
    ) -> tuple[pa.RecordBatch, int]:
        by_flight = partial(self._exchange_keys, table, keys, consistency, at_index)
        if at_index is not None:
            return by_flight()
        small = partial(self._small_reads.get_many, table, keys, consistency)
        return self._small_reads.or_else(small, by_flight, consistency == "local")

    def _exchange_keys(
        self, table: TableInfo, keys: pa.RecordBatch, consistency: str, at_index: int | None
    ) -> tuple[pa.RecordBatch, int]:
        path = (table.name, GET, consistency) if at_index is None else (table.name, GET, consistency, str(at_index))

        def read(endpoint: str, left: float) -> tuple[pa.RecordBatch, int]:
            descriptor = fl.FlightDescriptor.for_path(*path)
            writer, reader = self._client(endpoint).do_exchange(descriptor, call_options(left, definition=table.origin))
            with writer, self._watched(reader, left, endpoint):
                writer.begin(keys.schema)
                writer.write_batch(keys)
                writer.done_writing()
                chunk = reader.read_chunk()
            batch = chunk.data
            if batch is None or batch.num_rows != keys.num_rows:
                raise ProtocolError(f"{endpoint} did not answer one row for each key")
            if (index := decode_index(chunk.app_metadata)) is None:
                raise ProtocolError(f"{endpoint} answered without the log index of its rows")
            return batch, index

        return self._call(read, self._replicas(consistency), watched=True)

    @in_time
    def scan(self, table: TableInfo, request: ScanRequest) -> Batches:
        asked = self._without_filter(table, request)
        filtered = partial(self._filtered, table, request, asked)
        if request.at_index is not None or request.moment is not None:
            return filtered(None)

        def small() -> Batches | None:
            few = self._small_reads.scan(table, asked)
            return None if few is None else filtered(few)

        return self._small_reads.or_else(small, partial(filtered, None), request.consistency == "local")

    def ask_scan(self, table: TableInfo, request: ScanRequest) -> AskedScan | None:
        """See `marble.database.backend.ScanAskingBackend`."""
        asked = self._without_filter(table, request)
        call = self._small_reads.scan_call(table, asked, waits=False)
        answer = None if call is None else call.ask()
        if call is None or answer is None:
            return None

        def finish() -> Batches:
            found: Any = answer.result() if answer.done() else False
            return (
                self.scan(table, request) if found is False else self._filtered(table, request, asked, call.rows(found))
            )

        return AskedScan(answer, finish)

    def _without_filter(self, table: TableInfo, request: ScanRequest) -> ScanRequest:
        """What a node is asked for."""
        if request.filter is None:
            return request
        # The filter runs here; the columns that it looks at must travel too, but only the rows that it leaves possible.
        chosen = request.columns and tuple(columns_read(table.schema, request.columns, request.filter))
        keys = KeyRange(request.lower or b"", request.upper) & push_down(table, request.filter).keys
        return dataclasses.replace(
            request,
            columns=chosen,
            filter=None,
            limit=None,
            lower=keys.lower or None,
            upper=keys.upper,
            entries=next(iter(entries_for(request.filter, table, self._shapes_of(table))), None),
        )

    def _filtered(self, table: TableInfo, request: ScanRequest, asked: ScanRequest, few: Batches | None) -> Batches:
        """What `request` wants of the rows that a node gives for `asked`, which are `few` if a small call has brought them."""
        if few is None and request.filter is not None:
            pushed = push_down(table, request.filter)
            if (few := self._named_rows(table, pushed.choices, asked)) is None:
                asked = _with_ranges(asked, pushed.listed)
        source, cancel = self._streamed(table, asked) if few is None else (few, few.close)
        if request.filter is None:
            return source
        chosen = asked.columns
        if source.schema.types != _types_of(table, chosen) or source.schema.names != [*(chosen or table.schema.names)]:
            unread = [field for field in table.key_schema if field.name not in source.schema.names]
            try:  # It was altered.
                check_scan(
                    dataclasses.replace(table, schema=pa.schema([*source.schema, *unread])), None, request.filter
                )
            except UsageError:
                cancel()
                raise
        # What comes in a message begins anywhere in memory, and kernels need it aligned.
        aligned = (decode_payload(encode_payload(batch), source.schema) for batch in source)
        kept = filter_batches(Batches(source.schema, aligned), request.columns, request.filter)
        rows = kept if request.limit is None else first_rows(kept, request.limit, cancel)
        return Batches(kept.schema, rows, source.index, source.definition)

    def _named_rows(self, table: TableInfo, choices: Sequence[pa.Array], asked: ScanRequest) -> Batches | None:
        """Those that are `asked` for and whose keys a filter names, if it does and a small call brings them."""
        if asked.at_index is not None or asked.moment is not None or not 1 < math.prod(map(len, choices)) <= KEYS_MAX:
            return None
        keys = [*named_keys(table, choices).scan(KEYS_MAX, None, asked.lower, asked.upper, reverse=asked.reverse)]
        return self._small_reads.scan_keys(table, asked, pa.concat_batches(keys)) if keys else None

    def _shapes_of(self, table: TableInfo) -> Sequence[IndexShape]:
        if not table.indexes:
            return ()
        known = self._shapes.get(table.id)
        if known is None or known[0] is not table:  # Tables that are equal may have other indexes.
            if len(self._shapes) >= PLACES_MAX:
                self._shapes.clear()
            known = self._shapes[table.id] = table, shapes_of(table)
        return known[1]

    def _streamed(self, table: TableInfo, request: ScanRequest) -> tuple[Batches, Callable[[], None]]:
        """The rows as a node gives them by Flight, and what ends them early."""
        scan, batches = self._begin_scan(table, request)
        said = scan.schema.metadata or {}
        index, definition = decode_index(said.get(INDEX_KEY)), decode_index(said.get(DEFINITION_KEY))
        if definition not in (None, table.id) and (request.lower or request.upper or request.ranges or request.entries):
            # A ticket names the table. Its bounds are bytes, which mean other rows with another key or other columns.
            present = self._find(table.name, "linearizable")
            if present is None or not (present.is_same_table(table) or _is_alike(present, table)):
                scan.cancel()
                raise table_dropped(table.name)
            read = present.definition(definition)
            if request.entries and (read is None or not names_agree(table, read)):
                scan.cancel()
                return self._streamed(table, dataclasses.replace(request, entries=None))
        return Batches(scan.schema.remove_metadata(), batches, index, definition), scan.cancel

    def _begin_scan(self, table: TableInfo, request: ScanRequest) -> tuple[OpenScan, Iterator[pa.RecordBatch]]:
        """The stream of a node that has given its first rows, and all of its batches. Until then any node may take its place."""
        ticket = fl.Ticket(encode_ticket(table.name, request))
        deadline = until(self._options.timeout_s)

        def begin(endpoint: str, left: float) -> tuple[str, OpenScan]:
            # Flight's deadline covers the whole of a scan, so it is generous, and the watch ends a scan that stands still.
            options = call_options(SCAN_TIMEOUT_S, definition=table.origin)
            return endpoint, self._do_get(endpoint, ticket, options, left, deadline)

        nodes = self._replicas(request.consistency)
        if request.holder is not None:
            nodes = tuple(dict.fromkeys([request.holder, *self._tracker.candidates()]))
        backoff = Backoff(deadline, self._closed)
        while True:
            endpoint, scan = self._call(begin, nodes, watched=True)
            try:
                # Finding them may take longer than one attempt of a call.
                first = next(self._batches(scan, endpoint), None)
            except UnavailableError as error:
                self._tracker.refused(endpoint)
                backoff.wait(UnavailableError(str(error)))  # By then others have been tried.
            else:
                if first is None:
                    return scan, iter(())
                index = decode_index((scan.schema.metadata or {}).get(INDEX_KEY))
                # By an index, or at a moment, the same state need not give the same rows.
                if request.repeatable or index is None or request.entries or request.moment is not None:
                    rest = self._batches(scan, endpoint if request.repeatable else None)
                    return scan, itertools.chain([first], rest)
                again = partial(self._begin_scan, table, dataclasses.replace(request, at_index=index, holder=None))
                moving = MovingScan(scan, again, min(self._options.timeout_s, ATTEMPT_TIMEOUT_S))
                own = itertools.chain([first], self._batches(scan, endpoint, moving.leave))
                return scan, moving.batches(own)

    def _do_get(
        self, endpoint: str, ticket: fl.Ticket, options: fl.FlightCallOptions, share_s: float, deadline: float
    ) -> OpenScan:
        """See `StreamWatchdog.do_get`. A node that is there gets more than its share of the time: it may search an index first."""
        self._start_watch()
        if share_s < CONNECT_MS / 1000:
            self._watchdog.ping(endpoint, share_s)  # An attempt to connect cannot be cut short.
        return self._watchdog.do_get(endpoint, ticket, options, deadline)

    @in_time
    def hold(
        self, tables: Sequence[TableInfo], query: contextlib.ExitStack
    ) -> Callable[[TableInfo, ScanRequest], Batches]:
        body = encode_json({"ids": [table.id for table in tables]})

        def ask(endpoint: str, left: float) -> tuple[str, int]:
            held = self.ask_one(endpoint, "hold_tables", body, left)
            query.callback(self._release, endpoint, held["token"])
            return endpoint, int(held["index"])

        holder, index = self._call(ask)
        return lambda table, request: self.scan(table, dataclasses.replace(request, at_index=index, holder=holder))

    def _release(self, endpoint: str, token: str) -> None:
        """End a `hold`. It also ends by itself, so a silent node is not waited for, least of all for each partition."""
        try:
            if not self._tracker.is_silent(endpoint):
                self._action(endpoint, "release_tables", encode_json({"token": token}), PROBE_TIMEOUT_S)
        except MarbleError as error:
            if isinstance(error, UnavailableError) and not is_refusal(error):
                self._tracker.fell_silent(endpoint)

    def changes(self, request: ChangesRequest) -> Subscription:
        self._check_open()
        return Subscription(self.change_source(), request)

    def change_source(self) -> RemoteSource:
        """The change feed of this group in the cluster."""
        self._is_followed = True
        return self._feed

    def _check_not_dropped(self) -> None:
        if self._dropped is not None:
            raise table_dropped(self._dropped)

    def _replicas(self, consistency: str) -> tuple[str, ...] | None:
        """Whom to ask: about one replica's own state only those whom the user named."""
        return None if consistency == "linearizable" else self._tracker.given

    def _batches(self, scan: OpenScan, endpoint: str | None = None, leave: Leave = None) -> Iterator[pa.RecordBatch]:
        """The batches of a Flight stream; a break comes out as a MarbleError. `endpoint` and `leave`: see `StreamWatchdog.watched`."""
        while True:
            asked = time.monotonic()
            try:
                with self._watched(scan.stream(), self._options.timeout_s, endpoint, leave):
                    batch = scan.stream().read_chunk().data
            except StopIteration:
                return
            except STREAM_ERRORS as failure:
                self._check_open()
                silent = isinstance(failure, fl.FlightCancelledError)
                error = UnavailableError("no more rows have come in time") if silent else from_flight_error(failure)
                if isinstance(error, UnavailableError) and time.monotonic() - asked < self._options.timeout_s / 2:
                    raise BrokenScanError(f"the scan broke off ({error}): begin it again") from None
                raise error from None
            yield batch

    # -- plumbing ----------------------------------------------------------------------------------------------------

    def close(self) -> None:
        self.close_within(self._options.timeout_s)

    def close_within(self, timeout_s: float) -> None:
        """As `close`; what is not written after `timeout_s` seconds is given up."""
        if self._forked or self._closed.is_set():
            return
        puts = self._end_puts(timeout_s)
        self._close_sessions([*(put.session for put in puts), self._leader_client.session])
        self._feed.close()
        self._own_calls.close()
        self._closed.set()
        forget_choices()
        self._watchdog.join()
        if self._owns_clients:
            self._clients.pool.close()

    def _end_puts(self, timeout_s: float) -> list[WriteStream]:
        """End the streams of writes, which it returns, and let none begin."""
        with self._lock:
            self._closing = True
            puts = list(self._puts.values())
        deadline = time.monotonic() + timeout_s
        for put in puts:
            put.close(max(0.0, deadline - time.monotonic()))
        return puts

    def leave(self) -> None:
        """In a forked child: gRPC's threads are not here, so that every destructor would hang."""
        self._forked, self._lock = True, threading.Lock()
        forks.keep_for_ever((self, *self._puts.values()))

    def _close_sessions(self, sessions: Sequence[int]) -> None:
        leader = self._tracker.leader
        if leader is None:
            return
        # The first that fails is the last: they all end by themselves, and nobody is to wait for them.
        deadline = time.monotonic() + FAREWELL_S
        with contextlib.suppress(MarbleError):
            for session in filter(None, sessions):
                if time.monotonic() > deadline:
                    return
                self._action(leader, "close_session", encode_json({"session": session}), CLOSE_SESSION_TIMEOUT_S)

    def _check_open(self, begins: bool = False) -> None:
        """`begins`: something begins that `close` waits for."""
        if self._forked:
            # gRPC's threads did not come along: any call would hang, whatever its deadline.
            raise UsageError(
                'this connection was made before a fork: start the process with multiprocessing\'s "spawn" or "forkserver", and '
                "connect there"
            )
        if self._closed.is_set() or (begins and self._closing):
            self._check_not_dropped()
            raise UsageError("the connection is closed")

    def _expire_own(self, now: float) -> float:
        """See ``expire`` of `StreamWatchdog`: here all writes go by streams."""
        return math.inf

    def _open_puts(self) -> list[WriteStream]:
        with self._lock:
            return list(self._puts.values())

    def _start_watch(self) -> None:
        with self._lock:
            self._check_open()
            self._watchdog.start()

    def _watched(
        self, reader: fl.FlightStreamReader, timeout_s: float, endpoint: str | None = None, leave: Leave = None
    ) -> contextlib.AbstractContextManager[None]:
        """See `StreamWatchdog.watched`."""
        self._start_watch()
        return self._watchdog.watched(reader, timeout_s, endpoint, leave)

    def _refresh(self) -> None:
        """Ask the likely leader which nodes there are, and another node the next time if it does not say."""
        endpoint = self._tracker.candidates()[0]
        try:
            status = as_object(self._action(endpoint, "status", BRIEF, REFRESH_TIMEOUT_S))
            self._learn(status)
        except MarbleError:
            if not self._tracker.is_fresh(endpoint):
                self._tracker.refused(endpoint)
            return
        if status.get("role") != "leader" and self._tracker.leader == endpoint:
            self._tracker.leader = None  # It passes everything on, so that no call would find that out.

    def _look_around(self) -> None:
        """No node that is known could help: others may be known elsewhere, also by one that was removed."""
        if not self._tracker.presence.named and not self._tracker.is_silent(self._tracker.candidates()[0]):
            self._refresh()
        self._tracker.learn_more(self._tracker.presence.named)

    def _client(self, endpoint: str) -> fl.FlightClient:
        self._check_open()
        return self._clients.get(endpoint)

    def _action(self, endpoint: str, name: str, body: bytes, timeout_s: float) -> bytes:
        """One action at one node; what Flight raises comes out as a MarbleError."""
        return act(self._client(endpoint), name, body, timeout_s, peer=endpoint)

    def _call[T](
        self, attempt: Callable[[str, float], T], only: Sequence[str] | None = None, watched: bool = False
    ) -> T:
        """Run `attempt`, which may be repeated, at one node after the other until one answers or the time is up.

        It gets an endpoint (of `only`, if given) and how many seconds it may take. `watched`: it leaves a silent node by itself.
        """
        deadline = until(self._options.timeout_s)

        def at(endpoint: str, has_choice: bool, timeout_s: float) -> T:
            with within(max(RETRY_WAIT_MIN_S, min(timeout_s, deadline - time.monotonic()))), having_choice(has_choice):
                return attempt(endpoint, max(RETRY_WAIT_MIN_S, left_s(timeout_s)))

        backoff, chooses = Backoff(deadline, self._closed), only is None
        while True:
            error: MarbleError = UnavailableError("no node answers")
            refused: dict[str, None] = {}
            damage: CorruptionError | None = None
            stranger: MarbleError | None = None
            hope = False
            tracker = self._tracker
            candidates = tracker.candidates() if only is None else tracker.willing_first(only)
            for number, endpoint in enumerate(candidates):
                self._check_open()
                # Its share of the time that is left: one that hangs must not use up the others'.
                share_s = max(RETRY_WAIT_MIN_S, (deadline - time.monotonic()) / (len(candidates) - number))
                share_s = min(share_s, ATTEMPT_TIMEOUT_S)
                call = partial(at, endpoint, chooses and endpoint != candidates[-1])
                try:
                    answer = self._watchdog.ask(endpoint, call, share_s, watched) if candidates[1:] else call(share_s)
                    tracker.helped(endpoint)
                    return answer
                except (MarbleError, *STREAM_ERRORS) as failure:
                    error = from_flight_error(failure, peer=endpoint)
                if isinstance(error, NotLeaderError):
                    tracker.leader = error.leader
                elif isinstance(error, CorruptionError):
                    damage = error  # That of one replica, which may be fetching the file.
                elif isinstance(error, UnavailableError | OutcomeUnknownError) or is_of_stranger(error):
                    tracker.refused(endpoint)
                    refused[str(error)] = None
                else:
                    raise error
                if is_of_stranger(error):
                    stranger = error
                else:
                    hope |= is_refusal(error)
            if damage is not None:
                raise damage
            if stranger is not None and not hope:
                raise stranger
            if refused and not isinstance(error, OutcomeUnknownError):
                error = UnavailableError(f"{'; '.join(refused)}; see `marble doctor {','.join(candidates)}`")
            if only is None:
                self._look_around()
            backoff.wait(error)
            chooses = False  # One that catches up is better than none.


class RemotePartition(RemoteBackend):
    """One partition of a table. Its nodes change, so that whoever has it may tell of it."""

    def share(self, streams: CallStreams, group: int) -> None:
        """Make small calls about `group`, of which this is the table, on `streams`. Without this it makes none."""
        self._group = group
        self._call_on(streams)

    def retire(self) -> None:
        """See `marble.database.backend.RetiringBackend`."""
        if self._is_followed:
            self._end_puts(self._options.timeout_s)
        else:
            self.close()

    def _refresh(self) -> None:
        self._tracker.learn_all(self._tracker.presence.nodes())

    def _replicas(self, consistency: str) -> None:
        """Any: no user has named its nodes, and it may have left them."""

    def _look_around(self) -> None:
        # All of its nodes may have been removed since it was made.
        self._refresh()

    def _close_sessions(self, sessions: Sequence[int]) -> None:
        presence = self._tracker.presence
        if presence.farewell_s > 0:
            begun = time.monotonic()
            super()._close_sessions(sessions)
            presence.farewell_s -= time.monotonic() - begun

    def status(self) -> dict[str, Any]:
        endpoint, status = self._call(lambda endpoint, left: (endpoint, self.ask_one(endpoint, "status", b"", left)))
        if not status["leader_id"] or status.get("lacks_space"):
            # It may never hear that the partition has left it: another one is asked next.
            self._tracker.refused(endpoint)
        return status

    def find(self, name: str) -> TableInfo | None:
        # Others hear of new nodes, and a table may have a thousand partitions.
        return self._small_reads.find(name) or self._find(name, "linearizable")

    def known(self, name: str) -> TableInfo | None:
        """See `marble.database.backend.ReplicatedBackend`."""
        return self._find(name, "local")


def _tables_of(changes: Sequence[TableChange], conditions: Sequence[TableCondition]) -> Iterable[TableInfo]:
    return {part.table.id: part.table for parts in (changes, conditions) for part in parts}.values()


def _types_of(table: TableInfo, columns: Sequence[str] | None) -> list[pa.DataType]:
    return [table.schema.field(name).type for name in columns or table.schema.names]


def _is_alike(one: TableInfo, other: TableInfo) -> bool:
    return bool(one.key == other.key and one.schema == other.schema)


def _with_ranges(asked: ScanRequest, listed: Listed | None) -> ScanRequest:
    """`asked`, with the ranges of `listed` if a ticket holds them."""
    if listed is None or len(listed.values) > RANGES_MAX or asked.entries is not None:
        return asked
    ranges = tuple((each.lower, each.upper) for each in listed.ranges())
    nbytes = sum(len(lower) + len(upper or b"") for lower, upper in ranges)
    return dataclasses.replace(asked, ranges=ranges) if nbytes <= BOUND_BYTES_MAX else asked


def _check_sendable(nbytes: int, what: str) -> None:
    """Refuse what no node accepts. A node drops so large a message unread, which would leave the outcome unknown."""
    if nbytes > ENTRY_BYTES_MAX:
        raise UsageError(
            f"{what} has {nbytes:,} bytes, more than max_entry_size, which is {ENTRY_BYTES_MAX:,} at most: nothing was sent; split it"
        )


def connect(
    url: str,
    *,
    timeout_s: float = 30.0,
    token: str | None = None,
    token_file: str | os.PathLike[str] | None = None,
    tls_ca: str | os.PathLike[str] | None = None,
    tls_cert: str | os.PathLike[str] | None = None,
    tls_key: str | os.PathLike[str] | None = None,
) -> Database:
    """Connect to a cluster.

    Parameters
    ----------
    url, timeout_s
        ``grpc://host:port,…`` or, if its nodes encrypt, ``grpc+tls://…``; how many seconds a call may take.
    token, token_file
        The bearer token, or a file with it, which is read again when it changes. None: the file that MARBLE_TOKEN_FILE names.
    tls_ca, tls_cert, tls_key
        PEM files: who signs the nodes' certificates (None: MARBLE_CA, or else whom this machine trusts), and the client's own
        certificate and key, where the cluster wants one (None: MARBLE_CERT and MARBLE_KEY).

    Returns
    -------
    Database
        To be closed, or used with ``with``. Nothing is sent before the first call.

    Raises
    ------
    UsageError
        If `url` is not of that form, or `timeout_s` or a file is not what it should be.
    """
    options = ClientOptions(
        check_timeout(timeout_s), credentials_for(url, token, token_file, tls_ca, tls_cert, tls_key)
    )
    backend = RemoteBackend(parse_url(url), options)
    database = Database(backend)
    weakref.finalize(database, setattr, backend._own_calls, "forsaken", True)
    return database


_live: weakref.WeakSet[RemoteBackend] = weakref.WeakSet()


def _after_fork_in_child() -> None:
    for backend in list(_live):
        backend.leave()


os.register_at_fork(after_in_child=_after_fork_in_child)
