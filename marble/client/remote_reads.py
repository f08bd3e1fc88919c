"""Reads of one Raft group's tables at other nodes. They are repeated freely until their deadline.

A read goes on the request stream. If the node redirects it, or does not answer, it becomes a Flight call, which any node
answers, at any size.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import math
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Final

import pyarrow as pa
import pyarrow.flight as fl

from marble._core.filters import columns_read, filter_batches
from marble._core.raft import decode_payload, encode_payload
from marble.client.call_streams import CallStreams
from marble.client.endpoints import PROBE_TIMEOUT_S, Presence
from marble.client.group_nodes import ClientOptions, GroupNodes
from marble.client.leader_client import (
    ATTEMPT_TIMEOUT_S,
    Backoff,
    as_object,
)
from marble.client.moving_scan import MovingScan
from marble.client.small_reads import KEYS_MAX, PLACES_MAX, SmallReads
from marble.client.timeouts import FIRST_ATTEMPT_S
from marble.client.watchdog import Leave, OpenScan
from marble.database import check_scan
from marble.errors import (
    MarbleError,
    ProtocolError,
    UnavailableError,
    UsageError,
)
from marble.lsm.indexes import IndexShape, entries_for, shapes_of
from marble.lsm.keyrange import KeyRange
from marble.lsm.pushdown import Listed, named_keys, push_down
from marble.model.alteration import names_agree
from marble.model.batches import Batches, BrokenScanError, first_rows
from marble.model.joint_changes import state_index
from marble.model.refusals import table_dropped
from marble.model.requests import ScanRequest
from marble.model.schema import TableInfo
from marble.router.connections import AskedKeys, AskedScan, Row
from marble.runtime.deadlines import in_time, until
from marble.transport.link.pool import GroupClients
from marble.transport.wire.calls import call_options
from marble.transport.wire.channel import CONNECT_MS
from marble.transport.wire.errors import STREAM_ERRORS, from_flight_error, is_refusal
from marble.transport.wire.json_values import encode_json
from marble.transport.wire.tables import (
    DEFINITION_KEY,
    GET,
    INDEX_KEY,
    JOINT_KEY,
    decode_index,
    decode_state,
    decode_tables,
)
from marble.transport.wire.tickets import encode_ticket

SCAN_TIMEOUT_S: Final = 3600.0
"""How long a scan may take in all."""


class RemoteReads(GroupNodes):
    """The reads of `marble.router.connections.Remote`."""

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
        self._shapes: dict[int, tuple[TableInfo, Sequence[IndexShape]]] = {}
        self._small_reads = SmallReads(
            group,
            streams,
            self._tracker,
            lambda deadline: self._locate(deadline, False),
            self._check_open,
            options.timeout_s,
        )

    def _find(self, name: str, consistency: str, **more: object) -> TableInfo | None:
        body = encode_json({"consistency": consistency, "name": name, **more})
        found = decode_tables(self._call(lambda endpoint, left: self._action(endpoint, "tables", body, left)))
        return next((info for info in found if info.name == name), None)

    def get_row(self, table: TableInfo, names: tuple[str, ...], key: tuple[object, ...], consistency: str) -> Row:
        return self._small_reads.get_row(table, key, consistency)

    def count_rows(self, table: TableInfo, consistency: str) -> tuple[int | None, int]:
        path = (table.name,) if consistency == "linearizable" else (table.name, GET, consistency)

        def ask(endpoint: str, left: float) -> tuple[int | None, int]:
            descriptor, options = fl.FlightDescriptor.for_path(*path), call_options(left, definition=table.origin)
            info = self._client(endpoint).get_flight_info(descriptor, options)
            return None if info.total_records < 0 else int(info.total_records), decode_state(info.app_metadata)

        return self._call(ask, self._replicas(consistency))

    def announce_moment(self, table: str, time_us: int) -> None:
        body = encode_json({"name": table, "moment": time_us})
        # A moment is never further ahead than one attempt lasts.
        self._call(
            lambda node, left: self._action(node, "announce_moment", body, min(left, FIRST_ATTEMPT_S)), watched=True
        )

    def ask_each(self, table: TableInfo, keys: list[tuple[object, ...]], consistency: str) -> AskedKeys:
        return self._small_reads.ask_each(table, keys, consistency)

    def ask_rows(self, table: TableInfo, keys: pa.RecordBatch, consistency: str) -> Future[Any] | None:
        return self._small_reads.ask_rows(table, keys, consistency)

    @in_time
    def get_many(
        self, table: TableInfo, keys: pa.RecordBatch, consistency: str, at_index: int | None
    ) -> tuple[pa.RecordBatch, int]:
        by_flight = partial(self._exchange_keys, table, keys, consistency, "@" if at_index is None else str(at_index))
        if at_index is not None:
            return by_flight()
        small = partial(self._small_reads.get_many, table, keys, consistency)
        return self._small_reads.or_else(small, by_flight, consistency == "local")

    @in_time
    def get_at_moment(self, table: TableInfo, keys: pa.RecordBatch, time_us: int) -> tuple[pa.RecordBatch, int]:
        return self._exchange_keys(table, keys, "linearizable", f"@{time_us}")

    def _exchange_keys(
        self, table: TableInfo, keys: pa.RecordBatch, consistency: str, state: str
    ) -> tuple[pa.RecordBatch, int]:
        path = table.name, GET, consistency, state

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
            return batch, decode_state(chunk.app_metadata)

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
        joint = decode_index(said.get(JOINT_KEY)) or 0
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
        return Batches(
            scan.schema.remove_metadata(), batches, index and state_index(index, joint), definition
        ), scan.cancel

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
        self, tables: Sequence[TableInfo], query: contextlib.ExitStack, moment: int | None = None
    ) -> Callable[[TableInfo, ScanRequest], Batches]:
        body = encode_json({"ids": [table.id for table in tables], "moment": moment})

        def ask(endpoint: str, left: float) -> tuple[str, int]:
            held = as_object(self._action(endpoint, "hold_tables", body, left))
            query.callback(self._release, endpoint, held["token"])
            return endpoint, int(held["index"])

        holder, index = self._call(ask)
        state: dict[str, Any] = {"at_index": index} if moment is None else {"moment": moment}
        return lambda table, request: self.scan(table, dataclasses.replace(request, holder=holder, **state))

    def _release(self, endpoint: str, token: str) -> None:
        """End a `hold`. It also ends by itself, so a silent node is not waited for, least of all for each partition."""
        try:
            if not self._tracker.is_silent(endpoint):
                self._action(endpoint, "release_tables", encode_json({"token": token}), PROBE_TIMEOUT_S)
        except MarbleError as error:
            if isinstance(error, UnavailableError) and not is_refusal(error):
                self._tracker.fell_silent(endpoint)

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


def _types_of(table: TableInfo, columns: Sequence[str] | None) -> list[pa.DataType]:
    return [table.schema.field(name).type for name in columns or table.schema.names]


def _is_alike(one: TableInfo, other: TableInfo) -> bool:
    return bool(one.key == other.key and one.schema == other.schema)


def _with_ranges(asked: ScanRequest, listed: Listed | None) -> ScanRequest:
    """`asked`, with the ranges of `listed`."""
    if listed is None or asked.entries is not None:
        return asked
    return dataclasses.replace(asked, ranges=tuple(listed.ranges()))
