"""A client's reads that are small calls: rows by their keys, scans of few rows, and the definition of a table.

Rule 1: what gets no answer here is asked for by a call of Flight, which any node answers, and which has the errors.
Rule 2: few ask so at a time. Such a call costs a node far more than a small one, and a thousand of them can swamp it.
Rule 3: a local read goes to the node that such a call would ask first.
"""

from __future__ import annotations

import functools
import struct
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any, Final, NamedTuple

import pyarrow as pa

from marble._core.client import CallStream, CallTable
from marble._core.threads import Semaphore, acquired
from marble.client.call_streams import SILENT_S, WITHOUT_S, CallStreams
from marble.client.endpoints import EndpointTracker
from marble.errors import MarbleError
from marble.model.alteration import names_agree
from marble.model.batches import Batches
from marble.model.requests import ScanRequest
from marble.model.schema import TableInfo, found_rows
from marble.model.selection import filter_rows
from marble.router.connections import AskedKeys, Row
from marble.runtime.deadlines import left_s, until
from marble.transport.wire.tables import decode_tables
from marble.transport.wire.tickets import encode_ticket

KEYS_MAX: Final = 16_384
"""More are looked up in a stream of their own, where their rows need not be in one message."""

BOUNDS_BYTES_MAX: Final = 16 * 1024
"""Of the two ends of a scan's keys, and those of its ranges in an index."""

ELSEWHERE_S: Final = 0.2
"""For how long a table is read in another way when a node has refused that."""

ELSEWHERE_MAX: Final = 32
"""So many threads read in another way at a time. Others wait for their turn, for up to half of their time."""

SEEK_AGAIN_S: Final = 3.0
"""For how long at most look-ups go to any node when the leader was not found: perhaps only this client does not reach it."""

DEFINITIONS_FEW: Final = 8
"""Who asks for no more is worth no stream. Transactions in partitions ask again and again, and may want nothing else of group 0."""

LARGE_S: Final = 10.0
"""For how long it is believed that all rows of a table are too many for a call."""

REPLACED_S: Final = 10.0
"""For how long it is believed that another table has the name of one."""

PLACES_MAX: Final = 16_384
"""For so many tables it is kept how they are read. Nobody tells a client which are dropped."""

_SCAN: Final = struct.Struct("<QIIII")
_NO_LIMIT: Final = 2**64 - 1


class _Place:
    """One definition of a table, as calls know it. Times are those of ``time.monotonic()``."""

    def __init__(self, group: int, info: TableInfo, local: bool) -> None:
        self.info = info
        self.local = local
        self.table = CallTable(group, info.id, info.key_schema, info.lookup_schema, local)
        self.schema = info.schema.remove_metadata()
        self.elsewhere_until = 0.0
        """0: nothing was refused since its definition was known to be the present one."""
        self.large_until = 0.0

    def chosen(self, names: Sequence[str] | None) -> tuple[pa.Schema, list[int]] | None:
        """These columns, or all, and their places; None: it lacks one."""
        if names is None:
            return self.schema, [*range(len(self.schema))]
        columns = [self.schema.get_field_index(name) for name in names]
        return None if min(columns, default=-1) < 0 else (pa.schema(map(self.schema.field, columns)), columns)


class ScanCall(NamedTuple):
    """A scan as a small call: see `CallStream.scan`. ``whole``: it is of all rows."""

    stream: CallStream
    place: _Place
    payload: bytes
    by_index: bool
    schema: pa.Schema
    whole: bool

    def ask(self) -> Future[Any] | None:
        """Send it without waiting for anything."""
        return self.stream.scan_async(self.place.table, self.payload, self.by_index, self.schema)

    def rows(self, found: tuple[pa.RecordBatch, int] | None) -> Batches | None:
        """Those of an answer; None if they are too many."""
        if found is None:
            if self.whole:
                self.place.large_until = time.monotonic() + LARGE_S
            return None
        rows, index = found
        return Batches(self.schema, [rows] if rows.num_rows else [], index, self.place.info.id)


class SmallReads:
    """Those of the tables of one group. Thread-safe.

    Parameters
    ----------
    group, streams, tracker
        The group, the client's streams of calls, and what it knows of the group's nodes.
    locate
        Lets `tracker` know the leader, until the given moment; raises if it cannot.
    check_open
        Raises if the connection is closed, or another process's.
    timeout_s
        How long a call may take.
    """

    def __init__(
        self,
        group: int,
        streams: CallStreams,
        tracker: EndpointTracker,
        locate: Callable[[float], object],
        check_open: Callable[[], None],
        timeout_s: float,
    ) -> None:
        self._group = group
        self._streams = streams
        self._tracker = tracker
        self._locate = locate
        self._check_open = check_open
        self._timeout_s = timeout_s
        self._brief_s = min(SILENT_S, timeout_s / 4)
        """For what comes before a call's time begins to count."""
        self._places: dict[tuple[int, str], _Place] = {}
        """By the id that a caller knows, which may be a former one, and the consistency."""
        self._elsewhere = Semaphore(ELSEWHERE_MAX)
        self._seeking = threading.Lock()
        self._in_vain: tuple[float, float] | None = None
        """From when until when the leader was sought and not reached."""
        self._definitions = 0

    def or_else[T](self, small: Callable[[], T | None], by_flight: Callable[[], T], local: bool = False) -> T:
        """What a `small` call gives, or else the same `by_flight`, which must not come here again.

        A `local` read needs no leader, and does not wait behind those that do.
        """
        if (found := small()) is not None:
            return found
        if local:
            return by_flight()
        with acquired(self._elsewhere, 0) as is_free:
            if is_free:
                return by_flight()
        with acquired(self._elsewhere, left_s(self._timeout_s) / 2):
            found = small()  # There may be a leader by now.
            return by_flight() if found is None else found

    def get_row(self, table: TableInfo, key: tuple[object, ...], consistency: str) -> Row:
        place, calls = self._way(table, consistency, self._brief_s)
        if calls is None:
            return False
        row = calls.get_row(place.table, key, self._brief_s)
        if row is False:
            self._refused(place)
        return False if row is NotImplemented else row

    def get_many(self, table: TableInfo, keys: pa.RecordBatch, consistency: str) -> tuple[pa.RecordBatch, int] | None:
        """A row for each key, and the index of their state."""
        found = self._look_up(table, keys, consistency)
        return None if found is None else found[1:]

    def scan_keys(self, table: TableInfo, request: ScanRequest, keys: pa.RecordBatch) -> Batches | None:
        """As `scan`, of the rows with these `keys` alone, in their order."""
        found = self._look_up(table, keys, request.consistency)
        if found is None or (chosen := found[0].chosen(request.columns)) is None:
            return None
        (place, rows, index), (schema, columns) = found, chosen
        rows = filter_rows(rows.select(columns), found_rows(rows, place.info))
        batches = [pa.record_batch(rows.columns, schema=schema)] if rows.num_rows else []
        return Batches(schema, batches, index, place.info.id)

    def _look_up(
        self, table: TableInfo, keys: pa.RecordBatch, consistency: str
    ) -> tuple[_Place, pa.RecordBatch, int] | None:
        if keys.num_rows > KEYS_MAX:
            return None
        place, calls = self._way(table, consistency, self._brief_s)
        if calls is None:
            return None
        found = calls.get_many(place.table, keys, self._patience_s())
        if found is None:
            self._refused(place)
            return None
        rows, index = found
        return None if rows is None else (place, rows, index)

    def ask_each(self, table: TableInfo, keys: list[tuple[object, ...]], consistency: str) -> AskedKeys:
        """See `marble.router.connections.Remote`."""
        place, calls = self._way(table, consistency, None)
        asked = None if calls is None else calls.get_each_async(place.table, keys)
        return [] if asked is None else [(range(len(keys)), asked)]

    def ask_rows(self, table: TableInfo, keys: pa.RecordBatch, consistency: str) -> Future[Any] | None:
        """See `marble.router.connections.Remote`."""
        place, calls = self._way(table, consistency, None)
        return None if calls is None else calls.get_many_async(place.table, keys)

    def scan(self, table: TableInfo, request: ScanRequest) -> Batches | None:
        """The rows that a `request` without a filter asks for, if they are few."""
        call = self.scan_call(table, request, waits=True)
        if call is None:
            return None
        found = call.stream.scan(call.place.table, call.payload, call.by_index, call.schema, self._patience_s())
        if found is False:
            self._refused(call.place)
            return None
        return call.rows(found)

    def scan_call(self, table: TableInfo, request: ScanRequest, *, waits: bool) -> ScanCall | None:
        """How to ask for these; None: not by a small call. `waits`: for a leader, a stream or a definition, if need be."""
        lower, upper = request.lower or b"", request.upper or b""
        # Between two keys no node looks into an index.
        entries = None if lower and upper else request.entries
        ends = [lower, upper, *(end or b"" for pair in (entries.ranges if entries else ()) for end in pair)]
        if request.ranges:
            return None
        if request.at_index is not None or request.moment is not None or sum(map(len, ends)) > BOUNDS_BYTES_MAX:
            return None
        limit = _NO_LIMIT if request.limit is None else min(request.limit, _NO_LIMIT)
        whole, now = not (lower or entries) and request.upper is None and limit == _NO_LIMIT, time.monotonic()
        # Who only reads whole tables stays at the node that he has chosen, and no scan waits long for a leader.
        seeks = not whole and self._may_seek(WITHOUT_S)
        place, calls = self._way(table, request.consistency, (self._brief_s if seeks else 0.0) if waits else None)
        if calls is None or (whole and now < place.large_until):
            return None
        if entries is not None and place.info.id != table.id and not names_agree(table, place.info):
            return None  # The index is of a column that has another name now.
        if (chosen := place.chosen(request.columns)) is None:
            return None
        schema, columns = chosen
        if entries is None:
            flags = request.reverse | (request.upper is not None) << 1
            head = _SCAN.pack(limit, flags, len(columns), len(lower), len(upper))
            payload = head + struct.pack(f"<{len(columns)}I", *columns) + lower + upper
        else:
            payload = encode_ticket(table.name, request)
        return ScanCall(calls, place, payload, entries is not None, schema, whole)

    def find(self, name: str) -> TableInfo | None:
        """The table of this name as it is now."""
        return _table_in(self._definition(name)) if name else None

    def catalog_mark(self) -> bytes | None:
        """Changes with any definition, and with this client's rights, and never comes back."""
        return self._definition("")

    def _definition(self, name: str) -> bytes | None:
        self._check_open()
        self._definitions += 1
        seeks = self._definitions > DEFINITIONS_FEW and self._may_seek(WITHOUT_S)
        calls = self._to_leader(self._brief_s if seeks else None)
        return None if calls is None else calls.definition(self._group, name.encode(), False, self._patience_s())

    def _patience_s(self) -> float:
        """Leaves time for the other way."""
        return min(SILENT_S, left_s(self._timeout_s) / 2)

    def _way(self, table: TableInfo, consistency: str, seek_s: float | None) -> tuple[_Place, CallStream | None]:
        """How `table` is read, and on which stream, if on any. `seek_s`: how long to look for a leader; None: nothing may wait."""
        self._check_open()
        known = table.id, consistency
        place = self._places.get(known)
        if place is None:
            if len(self._places) >= PLACES_MAX:
                self._places.clear()
            place = self._places[known] = _Place(self._group, table, consistency == "local")
        if place.elsewhere_until and (seek_s is None or time.monotonic() < place.elsewhere_until):
            return place, None
        calls = self._to_replica(seek_s) if place.local else self._to_leader(seek_s)
        if calls is None or not place.elsewhere_until:
            return place, calls
        # Somebody else may have altered the table. Its caller goes on with the former id, and gets the present columns.
        now = _table_in(calls.definition(self._group, table.name.encode(), place.local, self._patience_s()))
        if now is None:
            self._refused(place)
            return place, None
        if now.origin != table.origin or not now.key_schema.equals(table.key_schema):
            place.elsewhere_until = time.monotonic() + REPLACED_S
            return place, None
        place = self._places[known] = _Place(self._group, now, place.local)
        return place, calls

    def _to_leader(self, seek_s: float | None) -> CallStream | None:
        if (leader := self._tracker.leader) is None and seek_s:
            self._seek(until(seek_s))
            leader = self._tracker.leader
        calls = None if leader is None else self._streams.at(leader, connected=seek_s is None)
        if calls is not None:
            self._in_vain = None
        return calls

    def _may_seek(self, pause_max_s: float) -> bool:
        """A pause is as long as all has been in vain: mostly that was an election, which is over by now."""
        since, last = self._in_vain or (0.0, 0.0)
        return time.monotonic() >= last + min(last - since, pause_max_s)

    def _seek(self, deadline: float) -> None:
        """One asks for all: the questions of a thousand threads would take longer than any of them waits."""
        with acquired(self._seeking, max(0.0, deadline - time.monotonic())) as held:
            if held and self._tracker.leader is None and self._may_seek(SEEK_AGAIN_S):
                since, _ = self._in_vain or (time.monotonic(), 0.0)
                try:
                    self._locate(deadline)
                except MarbleError:
                    self._in_vain = since, time.monotonic()

    def _to_replica(self, seek_s: float | None) -> CallStream | None:
        tracker = self._tracker
        endpoint = tracker.willing_first(tracker.given)[0]
        # The other way finds out sooner whether it is there.
        return self._streams.at(endpoint, connected=seek_s is None or not tracker.node_is_fresh(endpoint))

    def _refused(self, place: _Place) -> None:
        """A call about this table got no answer; perhaps who was asked leads no more."""
        place.elsewhere_until = time.monotonic() + ELSEWHERE_S
        if not place.local:
            self._tracker.leader = None


@functools.lru_cache(maxsize=256)
def _table_in(said: bytes | None) -> TableInfo | None:
    return None if said is None else next(iter(decode_tables(said)), None)
