"""Serves calls of kind 129, which bring log entries to other Flight clients (docs/reference/flight.md, "Changes by calls").

It is an adapter over a subscription to the node's feed: each step names the entries to send.
"""

from __future__ import annotations

import struct
import threading
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import pyarrow as pa
import pyarrow.compute as pc

from marble._core.node import ClientCalls
from marble._core.plain import plain_table
from marble._core.raft import encode_payload, touched_tables
from marble.errors import MarbleError, NotLeaderError, UsageError
from marble.model.changes import DELETE, INDEX, OPERATION, WRITE, ChangesRequest, ChangeStep
from marble.model.schema import TableInfo
from marble.node.local_replica import LocalReplica
from marble.node.node import GROUP
from marble.router.subscription import Subscription
from marble.runtime.later import later
from marble.server.change_streams import HEARTBEAT_S
from marble.transport.port.authentication import demand, may
from marble.transport.security.tokens import Access
from marble.transport.wire.change_calls import DONE, ENDED, NO_PAYLOAD, QUIET
from marble.types import EntryKind

WINDOW_BYTES: Final = 256 * 1024
"""Entries are sent until so many bytes are unacknowledged."""


@dataclass(eq=False)
class _Call:
    backend: LocalReplica
    changes: Subscription
    table: TableInfo | None
    """The table whose entries the client gets. None: the first change ends the call."""
    kinds: set[int]
    sent: int = 0
    taken: int = 0


class EntryCalls:
    """The calls of one request stream, whose call has this `context`. Thread-safe."""

    def __init__(self, backend: LocalReplica, context: Any) -> None:
        self._backend = backend
        self._context = context
        self._given = backend.node.metrics.counter("changes_bytes_given")
        self._lock = threading.RLock()
        self._calls: dict[int, _Call] = {}

    def take(self, stream: ClientCalls, number: int, group: int, table: int, sequence: int, body: pa.Buffer) -> None:
        """Begin a call, or take the acknowledgement or the end of call `sequence`."""
        self._stream = stream
        with self._lock:
            if not sequence and len(body) >= 8:
                self._begin(number, group, table, body)
            elif len(body) == 8 and sequence in self._calls:
                (self._calls[sequence].taken,) = struct.unpack("<Q", body)
                self._send(sequence)
            else:
                self._forget(sequence)

    def close(self) -> None:
        """End all calls: the stream has ended."""
        with self._lock:
            later.cancel(self._beat_soon)
            for number in [*self._calls]:
                self._forget(number)

    def _begin(self, number: int, group: int, table: int, body: pa.Buffer) -> None:
        self._forget(number)
        try:
            self._calls[number] = call = self._open(group, table, body)
        except MarbleError, RuntimeError:  # The latter: there is no thread.
            self._end(number)
            return
        self._stream.tell_changes(number, QUIET, call.changes.index or 0, NO_PAYLOAD)
        if len(self._calls) == 1:
            later.call(self._beat_soon, HEARTBEAT_S)
        self._send(number)

    def _open(self, group: int, table: int, body: pa.Buffer) -> _Call:
        since, *ids = struct.unpack_from(f"<Q{(len(body) - 8) // 4}I", body)
        backend = self._backend if group == GROUP else self._backend.replica_of(group)
        infos = tuple(backend.machine.table(id_) for id_ in dict.fromkeys(ids) if id_)
        if not infos:
            raise UsageError("the call names no table")
        if not backend.replica.leading_term:
            raise NotLeaderError("only the leader serves this call", None)
        for info in infos:
            demand(self._context, Access.READ, info.name)
        first = infos[0]
        is_plain = table != 0 and len(infos) == 1 and first.id in ids and plain_table(first) is not None
        is_plain = is_plain and first.span is None and (first.lineage is None or first.lineage.since <= since)
        kinds: set[int] = {EntryKind.WRITE, EntryKind.DELETE}
        if may(self._context, Access.READ, None):  # A transaction also holds rows of other tables.
            kinds.add(EntryKind.TRANSACTION)
        changes = Subscription(backend.change_source(first), ChangesRequest(infos, since, first=ChangeStep({}, since)))
        return _Call(backend, changes, first if is_plain else None, kinds)

    def _forget(self, number: int) -> None:
        if (call := self._calls.pop(number, None)) is not None:
            call.changes.close()

    def _end(self, number: int) -> None:
        self._forget(number)
        self._stream.tell_changes(number, ENDED, 0, NO_PAYLOAD)

    def _send(self, number: int) -> None:
        """Send what is ready, as far as the window allows."""
        with self._lock:
            while (call := self._calls.get(number)) is not None and call.sent <= call.taken + WINDOW_BYTES:
                try:
                    step = call.changes.poll(partial(self._send, number))
                    if step is None:
                        return
                    if step.batches and not self._send_entries(number, call, step):
                        self._end(number)
                except MarbleError, RuntimeError, StopIteration:
                    self._end(number)

    def _send_entries(self, number: int, call: _Call, step: ChangeStep) -> bool:
        """Send the log entries of `step`. False if they alone do not tell the client what changed."""
        if call.table is None or step.index is None:
            return False
        batch = step.batches[call.table.id]
        if not {WRITE, DELETE}.issuperset(pc.unique(batch[OPERATION]).to_pylist()):
            return False
        indexes = pc.unique(batch[INDEX]).cast(pa.uint64())
        first, end = indexes[0].as_py(), indexes[-1].as_py() + 1
        entries = call.backend.node.feed.cache.read(call.backend.group, first, end, 1 << 40)
        entries = entries.filter(pc.is_in(entries["index"], indexes))
        former = {each.id for each in call.table.definitions} - {call.table.id}
        if not call.kinds.issuperset(entries["kind"].to_pylist()) or former & (touched_tables(entries) or former):
            return False
        data = encode_payload(entries)
        call.sent += len(data)
        self._given.add(len(data))
        self._stream.tell_changes(number, DONE, step.index, data)
        return True

    def _beat_soon(self) -> None:
        self._backend.node.feed.reading.submit(self._beat)

    def _beat(self) -> None:
        with self._lock:
            for number, call in [*self._calls.items()]:
                if call.backend.replica.leading_term:
                    self._stream.tell_changes(number, QUIET, call.changes.index or 0, NO_PAYLOAD)
                else:
                    self._end(number)
            if self._calls:
                later.call(self._beat_soon, HEARTBEAT_S)
