"""The tables of a node for any Arrow Flight client, on the port that peers use too.

Rule 1: everything from a client is untrusted: names, sizes, JSON and batches are checked here, before the log sees
them, and whatever is wrong is one error to that client and nothing else.
Rule 2: no handler waits without end, so that the server can stop: every wait ends with `TablesService.stop`, with the
call, or with a deadline.

The verbs (see `marble.transport.wire.tables` for the JSON in them):

- DoPut ``[table]`` or ``[table, "upsert"]``, and ``[table, "delete"]`` (key columns only): each batch is one entry of
  the log and gets one ack, in order. A batch that is wrong gets an error for its ack, and the stream goes on; after a
  batch that was refused ("unavailable", "not_leader") all that follows in the stream is, too: open another. At the end the
  first of these errors is the status of the call as well, for clients that read no acks.
- DoGet: a ticket, or the name of a table; or a ticket for changes (`marble.transport.wire.changes`).
- DoExchange ``[table, "get"]``, ``[table, "get", "local"]`` or ``[table, "get", consistency, index]``, the last for a past
  state: for each batch of keys one batch of rows; with "upsert" or "delete" like DoPut, the acks as metadata without rows.
  With a stamp (`marble.transport.wire.acks.Stamp`) as its ``app_metadata`` a batch takes effect once, however often it comes.
- ListFlights, GetFlightInfo and GetSchema of ``[table]``; ListActions; DoAction of `marble.server.actions.ACTIONS`.
- Commands, tickets and actions of Flight SQL: see `marble.server.flight_sql`.

What changes something is relayed to the leader if this node does not lead, unless the call has the header
``marble-forward: never``. Reads are answered by every node.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from typing import Any, Final, NamedTuple

import pyarrow as pa
import pyarrow.flight as flight

from marble.config import addresses_of
from marble.database import check_scan
from marble.database.rows import conform_keys
from marble.errors import (
    MarbleError,
    UnavailableError,
    UsageError,
)
from marble.lsm.view import TableView
from marble.model.batches import Batches
from marble.model.refusals import table_dropped
from marble.model.requests import ScanRequest
from marble.model.schema import TableInfo, check_table_name
from marble.node.held_reads import read_settled
from marble.node.latency import CallMetrics
from marble.node.local_replica import ANSWER_MARGIN_S, LocalReplica, scan_view
from marble.node.node import GROUP
from marble.server.actions import ACTIONS, Actions
from marble.server.caller_partitions import CallerPartitions
from marble.server.change_streams import ChangeStreams
from marble.server.client_streams import ClientStreams
from marble.server.flight_sql import ACTIONS as SQL_ACTIONS
from marble.server.flight_sql import FlightSql
from marble.server.stopped import abroad
from marble.server.write_streams import WriteStreams, chunks_of
from marble.sql.processes import QueryProcesses
from marble.transport.link.pool import GroupClients
from marble.transport.port.acks import Acks
from marble.transport.port.authentication import demand, demand_lasting, may
from marble.transport.port.relay import Authority, Relays
from marble.transport.security.files import Credentials
from marble.transport.security.tokens import ANYWHERE, Access
from marble.transport.wire import json_values
from marble.transport.wire import tables as wire
from marble.transport.wire.acks import ACKS_MAX
from marble.transport.wire.calls import CallHeaders
from marble.transport.wire.changes import decode_changes_ticket
from marble.transport.wire.errors import NoRoomError, Unsupported, to_flight_error
from marble.transport.wire.flight_sql import is_sql
from marble.transport.wire.tickets import decode_ticket, encode_ticket
from marble.types import INDEX_MAX, Change
from marble.web.monitoring import Monitoring

logger = logging.getLogger("marble.server")


STREAMS_MAX: Final = 1024
"""Streams of writes, look-ups and rows open at a time. Each holds a thread, and perhaps a window of batches. Small calls need none."""

FOLLOWERS_MAX: Final = 4096
"""Streams of changes open at a time. Each holds a thread, also while it has nothing to tell. Marble's clients use none."""

READ_BATCH_BYTES_MAX: Final = 4 * 1024 * 1024
"""What one message of a scan holds at most, unless a single row is larger. A client that reads slowly keeps about so much in memory."""

KEYS_MAX: Final = 1024 * 1024
"""Keys in one batch of a lookup; its rows are gathered at once."""


def _answering[Method: Callable[..., Any]](method: Method) -> Method:
    """Let what `method` raises reach the client as an error of Flight that names its kind."""

    @functools.wraps(method)
    def answer(self: TablesService, *arguments: Any) -> Any:
        begun, outcome = time.monotonic(), "ok"
        try:
            self.check_running()
            return method(self, *arguments)
        except Unsupported:
            outcome = "unsupported"
            raise
        except (MarbleError, pa.ArrowException, flight.FlightError) as error:
            outcome = type(error).__name__
            raise to_flight_error(abroad(error)) from None
        except OSError as error:
            # So says Arrow of a stream whose client has gone.
            outcome = "gone"
            raise flight.FlightUnavailableError(f"the stream broke: {error}") from None
        except Exception as error:
            outcome = "failed"
            logger.exception("%s failed", method.__name__)
            raise to_flight_error(error) from error
        finally:
            self._calls.ended(_called(method.__name__, arguments), outcome, time.monotonic() - begun)

    return answer  # type: ignore[return-value]


def _called(method: str, arguments: Sequence[Any]) -> str:
    """What was called, in one of few words: what clients invent counts as one."""
    if method != "do_action":
        return method
    kind = arguments[1].type
    return f"do_action/{kind if kind in ACTIONS else 'unknown'}"


class OpenStreams:
    """Counts streams while they are open, up to a number of them. Thread-safe."""

    def __init__(self, limit: str, most: int, what: str) -> None:
        self._limit = limit
        self._most = most
        self._what = what
        self._free = threading.BoundedSemaphore(most)

    @contextlib.contextmanager
    def one(self) -> Iterator[None]:
        """Another one is open in here. Raises LimitError if that is one too many."""
        if not self._free.acquire(blocking=False):
            raise NoRoomError.of(
                self._limit, f"this node has {self._most} {self._what} open: close some, or retry later"
            )
        try:
            yield
        finally:
            self._free.release()


class TablesService:
    """Answers Flight clients out of a node in this process: a `marble.transport.port.port.FlightService`. Thread-safe.

    Parameters
    ----------
    backend
        The node and its tables.
    watch
        Knows how the node is.
    credentials, clients
        What this node brings to others, and its connections to them.
    sql
        What queries may take. None: there are none.
    partitions
        Where those find the rows of tables with partitions. None: there are no queries.
    """

    def __init__(
        self,
        backend: LocalReplica,
        watch: Monitoring,
        credentials: Callable[[], Credentials],
        clients: GroupClients,
        sql: QueryProcesses | None = None,
        partitions: CallerPartitions | None = None,
    ) -> None:
        self._backend = backend
        self._credentials = credentials
        self._node = backend.node
        self._replica = backend.replica
        self._machine = backend.machine
        self._timeout_s = backend.node.options.propose_timeout_s
        self._calls = CallMetrics(backend.node.metrics)
        self._relays = Relays(self._find_leader, self._timeout_s, clients, backend.node.metrics.failures)
        self._stopped: Future[None] = Future()
        self._group_ended = False
        self._lock = threading.Lock()
        self._streams = OpenStreams("streams", STREAMS_MAX, "streams")
        followers = OpenStreams("change_streams", FOLLOWERS_MAX, "streams of changes")
        self._actions = Actions(backend, self._relays, self._result, self._confirm, watch, self._stopped)
        self._writes = WriteStreams(backend, self._relays, self._actions.not_leader)
        self._client_streams = ClientStreams(backend)
        self._changes = ChangeStreams(backend, followers.one, self.check_running)
        self._sql = None if sql is None or partitions is None else FlightSql(backend, self._act, sql, partitions)

    def finish(self, deadline: float) -> None:
        """See `marble.server.write_streams.WriteStreams.finish`."""
        self._writes.finish(deadline)

    def stop(self, *, group_ended: bool = False) -> None:
        """End all waits and streams: what is under way is answered with OutcomeUnknownError. Idempotent.

        `group_ended`: the node goes on, and so do scans, which have their rows, and changes, as far as the log has them.
        """
        with self._lock:
            if self._stopped.done():
                return
            self._group_ended = group_ended
            self._stopped.set_result(None)
        self.end_streams()
        if self._sql is not None:
            self._sql.stop()
        self._writes.stop()
        self._client_streams.stop()
        if not group_ended:
            self._changes.stop()
        self._relays.stop()

    def end_streams(self) -> None:
        """Have clients whose writes are taken in without Python begin anew, with the rights that they have now.

        All other streams ask for each batch.
        """
        self._client_streams.end()

    def ask_leader(self, name: str, body: bytes, authority: Authority = ()) -> bytes:
        """Have the leader do an action that may be repeated, for this process."""
        return self._relays.action(name, body, repeatable=True, authority=authority)

    def check_change(
        self, changes: Sequence[Change], endpoints: Mapping[int, str], authority: Authority, *, force: bool
    ) -> list[str]:
        """See `marble.server.admission.check_change`."""
        return self._actions.check_change(changes, endpoints, authority, force=force)

    def unreachable(self, peer: int) -> None:
        """A stream to node `peer` broke. Returns at once."""
        endpoint = self._node.endpoints.get(peer)
        if endpoint is not None:
            self._relays.renew(endpoint)

    def check_running(self) -> None:
        """Raise UnavailableError after `stop`."""
        if self._stopped.done():
            why = "does not hold this partition any more" if self._group_ended else "stops"
            raise UnavailableError(f"node {self._node.options.node_id} {why}: ask another one")

    # -- streams -----------------------------------------------------------------------------------------------------

    @_answering
    def do_put(self, context: Any, descriptor: flight.FlightDescriptor, reader: Any, writer: Any) -> None:
        """Take a stream of batches; see the module's head."""
        if _is_command(descriptor):
            with self._streams.one():
                self._flight_sql(context).do_put(context, descriptor.command, reader, writer)
            return
        name, verb, _ = _path(descriptor, (wire.UPSERT, wire.DELETE))
        still = demand_lasting(context, Access.WRITE, [name])
        with Acks(name, writer.write) as acks, self._streams.one():
            failure = self._writes.take(context, still, (name, verb or wire.UPSERT), reader, acks.put)
            if failure is None:
                self.check_running()
        if failure is not None:
            # Most clients read no acks: to them, only the call's own status says that something was not written.
            raise failure

    @_answering
    def do_exchange(self, context: Any, descriptor: flight.FlightDescriptor, reader: Any, writer: Any) -> None:
        """Look up keys, or take a stream of batches, or of calls; see the module's head."""
        if tuple(descriptor.path or ()) == wire.CALLS:
            if self._backend.group != GROUP:
                # Whoever means this group by 0 would write into group 0, or take its answers for this one's.
                raise UsageError(
                    "each call of a request stream names its group: open their stream without the header marble-group"
                )
            self._client_streams.take_calls(context, reader, writer)
            return
        name, verb, rest = _path(descriptor, (wire.GET, wire.UPSERT, wire.DELETE, wire.UPSERT_PARTS))
        if not verb:
            raise UsageError(f'DoExchange needs a path of table and verb: [{name!r}, "get"], "upsert" or "delete"')
        still = demand_lasting(context, Access.READ if verb == wire.GET else Access.WRITE, [name])
        if verb == wire.GET:
            meant = self._await_table(context)
            with self._streams.one():
                self._look_up(name, meant, still, _state(rest), reader, writer)
        elif verb == wire.UPSERT_PARTS:
            wire.check_texts(reader.schema)
            with self._streams.one():
                self._client_streams.take_parts(context, name, reader, writer)
        else:
            with self._streams.one():
                failure = self._writes.take(
                    context,
                    still,
                    (name, verb),
                    reader,
                    lambda told: writer.write_metadata(pa.py_buffer(told)),
                    ACKS_MAX,
                )
            if failure is None:
                self.check_running()

    @_answering
    def do_get(
        self, context: Any, ticket: flight.Ticket, dropped: LocalReplica | None = None
    ) -> flight.GeneratorStream:
        """Stream the rows of a table in key order, or the changes of tables; of a partition that was `dropped` only these."""
        if dropped is None and is_sql(ticket.ticket):
            with self._streams.one():
                return self._flight_sql(context).do_get(context, ticket.ticket)
        followed = decode_changes_ticket(ticket.ticket)
        if followed is not None:
            still = demand_lasting(context, Access.READ, [name for name, _ in followed.tables])
            return self._changes.begin(followed, still, dropped)
        if dropped is not None:
            raise table_dropped()
        asked = decode_ticket(ticket.ticket)
        demand(context, Access.READ, asked.table)
        meant = self._await_table(context)
        view = self._view(asked.table, asked.request.consistency, asked.request.at_index, asked.request.moment)
        self._backend.check_meant(view.info, meant)
        check_scan(view.info, asked.request.columns, None)
        reader = scan_view(view, asked.request, READ_BATCH_BYTES_MAX)
        said = {wire.INDEX_KEY: view.index, wire.DEFINITION_KEY: view.info.id, wire.JOINT_KEY: view.joint_index}
        schema = reader.schema.with_metadata({key: wire.encode_index(number) for key, number in said.items()})
        return flight.GeneratorStream(schema, self._rows(reader))

    def _look_up(
        self,
        name: str,
        meant: int | None,
        still: Callable[[], None],
        state: _State,
        reader: Any,
        writer: Any,
    ) -> None:
        schema: pa.Schema | None = None
        wire.check_texts(reader.schema)
        for chunk in chunks_of(reader):
            self.check_running()
            still()
            keys = chunk.data
            if keys is None or keys.num_rows > KEYS_MAX:
                raise UsageError(f"table {name!r}: look up 1 to {KEYS_MAX} keys with each batch")
            view = self._view(name, state.consistency, state.at_index, state.moment, keys)
            self._backend.check_meant(view.info, meant)
            rows = view.get_many(conform_keys(keys, view.info))
            if schema is None:
                writer.begin(rows.schema)
                schema = rows.schema
            elif not schema.equals(rows.schema):
                raise UnavailableError(f"table {name!r} was dropped and recreated meanwhile: open another stream")
            told = (
                wire.encode_state(view.index, view.joint_index) if state.tells_joint else wire.encode_index(view.index)
            )
            writer.write_with_metadata(rows, pa.py_buffer(told))

    def _rows(self, reader: Batches) -> Iterator[pa.RecordBatch]:
        """The batches of a scan in messages of bounded size."""
        try:
            with self._streams.one():
                for batch in reader:
                    rows = max(1, batch.num_rows * READ_BATCH_BYTES_MAX // max(1, batch.nbytes))
                    for first in range(0, batch.num_rows, rows):
                        if not self._group_ended:
                            self.check_running()
                        yield batch.slice(first, rows)
        except MarbleError as error:
            raise to_flight_error(abroad(error)) from None

    # -- tables ------------------------------------------------------------------------------------------------------

    @_answering
    def list_flights(self, context: Any, criteria: bytes) -> Iterator[flight.FlightInfo]:
        """One flight for each table."""
        if criteria:
            raise UsageError("ListFlights takes no criteria: it lists all tables")
        demand(context, Access.READ, ANYWHERE)
        self._confirm()
        tables = [table for table in self._machine.tables() if may(context, Access.READ, table.name)]
        return iter([self._listed(table) for table in tables])

    @_answering
    def get_flight_info(self, context: Any, descriptor: flight.FlightDescriptor) -> flight.FlightInfo:
        """Schema, rows and ticket of a table."""
        if _is_command(descriptor):
            return self._flight_sql(context).get_flight_info(context, descriptor)
        name, _, rest = _path(descriptor, (wire.GET,))
        demand(context, Access.READ, name)
        meant, (consistency, at_index, _, _) = self._await_table(context), _state(rest)
        view = self._view(name, consistency, at_index)
        self._backend.check_meant(view.info, meant)
        return self._info(view, ScanRequest(consistency=consistency, at_index=at_index))

    @_answering
    def get_schema(self, context: Any, descriptor: flight.FlightDescriptor) -> flight.SchemaResult:
        """Schema of a table."""
        if _is_command(descriptor):
            return self._flight_sql(context).get_schema(context, descriptor)
        name, _, _ = _path(descriptor, ())
        demand(context, Access.READ, name)
        return flight.SchemaResult(self._view(name, "linearizable").info.schema)

    def _listed(self, table: TableInfo) -> flight.FlightInfo:
        if table.partitioning is None:
            return self._info(self._machine.read(table.id), ScanRequest())
        # Where its rows are is known from its partitions.
        return flight.FlightInfo(table.schema, flight.FlightDescriptor.for_path(table.name), [], -1, -1)

    def _info(self, view: TableView, request: ScanRequest) -> flight.FlightInfo:
        known = self._node.endpoints
        mine = known.get(self._node.options.node_id)
        # Every node can answer; this one is named first, as the client has found it already.
        nodes = sorted(known.values(), key=lambda endpoint: endpoint != mine)
        addresses = [address for endpoint in nodes for address in addresses_of(endpoint)]
        scheme = "grpc+tls" if self._credentials().tls else "grpc+tcp"
        # Not by host and port: Flight would leave out the brackets of an IPv6 address.
        locations = [flight.Location(f"{scheme}://{address}") for address in addresses]
        endpoint = flight.FlightEndpoint(encode_ticket(view.info.name, request), locations)
        descriptor = flight.FlightDescriptor.for_path(view.info.name)
        rows, told = -1 if view.is_restoring else view.row_count, wire.encode_state(view.index, view.joint_index)
        return flight.FlightInfo(view.info.schema, descriptor, [endpoint], rows, -1, app_metadata=told)

    def _view(
        self,
        name: str,
        consistency: str,
        at_index: int | None = None,
        moment: int | None = None,
        keys: pa.RecordBatch | None = None,
    ) -> TableView:
        check_table_name(name)
        views, group = self._node.held_views, self._backend.group
        if (at_index or moment) and (held := views.find(group, name, at_index, time.monotonic(), moment)):
            return held
        if moment is not None:
            return self._backend.views_at_moment([name], moment)[0]
        if consistency == "linearizable" and (at_index is None or at_index > self._machine.applied_index):
            self._confirm()
        if consistency == "linearizable" and at_index is None:
            keys = None if keys is None else conform_keys(keys, self._machine.table(name))
            return read_settled(self._node, self._backend.group, self._machine, name, keys)
        return self._machine.read(name, at_index)

    def _await_table(self, context: Any) -> int | None:
        """The id of the table that a reader says he means, once that is here: its name may still be another one's."""
        headers: CallHeaders | None = context.get_middleware(CallHeaders.KEY)
        definition = None if headers is None else headers.definition()
        if definition is not None:
            self._backend.await_definition(definition)
        return definition

    def _confirm(self) -> None:
        """Wait until what this node has applied is at least what was committed anywhere when the call came."""
        group, lease = self._backend.group, self._backend.lease_reads
        if not self._node.confirm_quickly(group, lease):
            self._result(self._node.read_index(group, lease), self._node.options.read_timeout_s, UnavailableError)

    # -- actions -----------------------------------------------------------------------------------------------------

    @_answering
    def list_actions(self, context: Any) -> Sequence[tuple[str, str]]:
        """What DoAction can do."""
        demand(context, Access.READ, ANYWHERE)
        return [*ACTIONS.items(), *(() if self._sql is None else SQL_ACTIONS.items())]

    @_answering
    def do_action(self, context: Any, action: flight.Action) -> Iterator[bytes]:
        """Do one of `marble.server.actions.ACTIONS`; one result."""
        if action.type in SQL_ACTIONS:
            return self._flight_sql(context).do_action(context, action)
        return iter([self._actions.do(context, action)])

    def _act(self, context: Any, name: str, body: bytes) -> bytes:
        return self._actions.do(context, flight.Action(name, body))

    def _flight_sql(self, context: Any) -> FlightSql:
        """Who answers Flight SQL, for whoever may read at all."""
        demand(context, Access.READ, ANYWHERE)
        if self._sql is None:
            raise Unsupported("this node does not answer SQL: add [node.sql] to its config")
        return self._sql

    # -- waiting -----------------------------------------------------------------------------------------------------

    def _result[T](self, future: Future[T], timeout_s: float, late: type[MarbleError]) -> T:
        """The result of `future`. If the engine is silent or the server stops, raises `late`."""
        either: list[Future[Any]] = [future, self._stopped]
        wait(either, timeout_s + ANSWER_MARGIN_S, FIRST_COMPLETED)
        if future.done():
            return future.result()
        why = "the node stops" if self._stopped.done() else "the engine does not answer (a slow disk?)"
        raise late(f"{why}: the call has no answer")

    def _find_leader(self, timeout_s: float) -> str | None:
        if self._replica.leader_endpoint is None and self._node.options.node_id not in self._node.endpoints:
            # It was removed, and nobody will tell it who leads: its clients must not wait for that.
            raise self._actions.not_leader()
        with contextlib.suppress(UnavailableError):
            self._node.wait_for_leader(timeout_s, self._backend.group)
        return self._replica.leader_endpoint


def _is_command(descriptor: flight.FlightDescriptor) -> bool:
    """Whether `descriptor` holds a command of Flight SQL."""
    return descriptor.descriptor_type is flight.DescriptorType.CMD and is_sql(descriptor.command)


def _path(descriptor: flight.FlightDescriptor, verbs: Sequence[str]) -> tuple[str, str, list[str]]:
    """Table, verb ("" if there is none) and what follows a "get" in the path of `descriptor`."""
    known = ", ".join(f'"{verb}"' for verb in verbs)
    wanted = "a path [table]" + (f" or [table, verb] with a verb of {known}" if verbs else "")
    if descriptor.descriptor_type is not flight.DescriptorType.PATH or not descriptor.path:
        raise UsageError(f"the descriptor must be {wanted}")
    # Bytes that are not UTF-8 fail the check of the name, and are shown escaped.
    name, *rest = [part.decode("utf-8", "backslashreplace") for part in descriptor.path]
    check_table_name(name)
    verb = rest[0] if rest else ""
    if len(rest) > (3 if verb == wire.GET else 1) or (rest and verb not in verbs):
        raise UsageError(f"the descriptor must be {wanted}, not {str([name, *rest])[:200]}")
    return name, verb, rest[1:]


class _State(NamedTuple):
    """Which state a read wants. ``tells_joint``: answers carry `wire.encode_state`."""

    consistency: str
    at_index: int | None = None
    moment: int | None = None
    tells_joint: bool = False


def _state(rest: Sequence[str]) -> _State:
    """What follows a "get" in a path: a consistency, and then a log index, "@" for the present, or "@" and a timestamp."""
    consistency = json_values.check_consistency(rest[0]) if rest else "linearizable"
    if len(rest) < 2 or rest[1] == "@":
        return _State(consistency, tells_joint=len(rest) > 1)
    digits = rest[1].removeprefix("@")
    if len(digits) > 20 or not (digits.isascii() and digits.isdigit()) or int(digits) > INDEX_MAX:
        raise UsageError(f"the index of a read must be an integer below 2**63, not {rest[1][:80]!r}")
    return _State(consistency, int(digits)) if digits == rest[1] else _State(consistency, None, int(digits), True)
