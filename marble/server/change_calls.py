"""Serves calls of kind 129 on the request stream from applied entries (docs/reference/flight.md, "Changes by calls")."""

from __future__ import annotations

import contextlib
import struct
import threading
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import pyarrow as pa
import pyarrow.compute as pc

from marble._core.net import ClientCalls
from marble._core.plain import plain_table
from marble._core.raft import encode_payload, touched_tables
from marble.errors import MarbleError, UsageError
from marble.model.changes import INDEX, ChangesRequest, ChangeStep
from marble.model.schema import TableInfo
from marble.node.changes import LocalChanges
from marble.node.local import LocalBackend
from marble.node.node import GROUP
from marble.runtime.later import later
from marble.runtime.pool import Pool
from marble.transport.port.authentication import demand, may
from marble.transport.security.tokens import Access
from marble.types import EntryKind

FOLLOW: Final = 129
DONE, ENDED, QUIET = 0, 1, 4
WINDOW_BYTES: Final = 256 * 1024
HEARTBEAT_S: Final = 1.0

_EMPTY: Final = pa.py_buffer(b"")


@dataclass(eq=False)
class _Call:
    backend: LocalBackend
    changes: LocalChanges
    plain: TableInfo | None
    kinds: set[int]
    sent: int = 0
    taken: int = 0
    waits: bool = False


class ChangeCalls:
    """The calls of one request stream. Thread-safe."""

    def __init__(self, backend: LocalBackend, context: Any) -> None:
        self._backend = backend
        self._context = context
        self._lock = threading.Lock()
        self._calls: dict[int, _Call] = {}
        self._pool = Pool("marble-feed")

    def take(self, stream: ClientCalls, number: int, group: int, table: int, sequence: int, body: pa.Buffer) -> None:
        """Begin a call, or take the acknowledgement or the end of an earlier one."""
        self._stream = stream
        with self._lock:
            if not sequence and len(body) >= 8:
                self._forget(number)
                try:
                    self._calls[number] = call = self._open(group, table, body)
                except MarbleError:
                    self._end(number)
                    return
                stream.tell_changes(number, QUIET, call.changes.index or 0, _EMPTY)
                self._wake(number, call)
                if len(self._calls) == 1:
                    later.call(self._beat, HEARTBEAT_S)
            elif len(body) == 8 and sequence in self._calls:
                call = self._calls[sequence]
                (call.taken,) = struct.unpack("<Q", body)
                if not call.waits:
                    self._wake(sequence, call)
            else:
                self._forget(sequence)

    def close(self) -> None:
        """End all calls."""
        later.cancel(self._beat)
        self._pool.end()
        with self._lock:
            for number in [*self._calls]:
                self._forget(number)

    def _open(self, group: int, table: int, body: pa.Buffer) -> _Call:
        since, *ids = struct.unpack_from(f"<Q{(len(body) - 8) // 4}I", body)
        backend = self._backend if group == GROUP else self._backend.replica_of(group)
        infos = tuple(backend.machine.table(id_) for id_ in ids if id_)
        if not infos or not backend.replica.leading_term:
            raise UsageError("ask with a ticket")
        for info in infos:
            demand(self._context, Access.READ, info.name)
        first = infos[0]
        is_plain = table and len(infos) == 1 and first.id == ids[0] and first.span is None and plain_table(first)
        is_plain = is_plain and (first.lineage is None or first.lineage.since <= since)
        kinds: set[int] = {EntryKind.WRITE, EntryKind.DELETE}
        if may(self._context, Access.READ, None):  # A transaction also holds rows of other tables.
            kinds.add(EntryKind.TRANSACTION)
        changes = LocalBackend.changes(backend, ChangesRequest(infos, since))
        return _Call(backend, changes, first if is_plain else None, kinds)

    def _forget(self, number: int) -> None:
        if (call := self._calls.pop(number, None)) is not None:
            call.changes.close()

    def _end(self, number: int) -> None:
        self._forget(number)
        self._stream.tell_changes(number, ENDED, 0, _EMPTY)

    def _wake(self, number: int, call: _Call) -> None:
        call.waits = True
        self._pool.submit(partial(self._send, number, call))

    def _send(self, number: int, call: _Call) -> None:
        with self._lock:
            if self._calls.get(number) is not call:
                return
            if call.sent > call.taken + WINDOW_BYTES:
                call.waits = False
                return
            with contextlib.suppress(MarbleError):
                step = call.changes.take_ready()
                is_told = step is not None and (not step.batches or self._tell(number, call, step))
                if is_told and call.changes.rest(partial(self._wake, number, call)):
                    return
            self._end(number)

    def _tell(self, number: int, call: _Call, step: ChangeStep) -> bool:
        """Send the log entries of `step`. False if they alone do not say what changed."""
        if call.plain is None or step.index is None:
            return False
        indexes = pc.unique(step.batches[call.plain.id][INDEX]).cast(pa.uint64())
        first, end = indexes[0].as_py(), indexes[-1].as_py() + 1
        entries = call.backend.node.log.read(call.backend.group, first, end, 1 << 40)
        entries = entries.filter(pc.is_in(entries["index"], indexes))
        former = {each.id for each in call.plain.definitions} - {call.plain.id}
        if not call.kinds.issuperset(entries["kind"].to_pylist()) or former & (touched_tables(entries) or former):
            return False
        data = encode_payload(entries)
        call.sent += len(data)
        self._stream.tell_changes(number, DONE, step.index, data)
        return True

    def _beat(self) -> None:
        self._pool.submit(self._tell_positions)

    def _tell_positions(self) -> None:
        with self._lock:
            for number, call in [*self._calls.items()]:
                if call.backend.replica.leading_term:
                    self._stream.tell_changes(number, QUIET, call.changes.index or 0, _EMPTY)
                else:
                    self._end(number)
            if self._calls:
                later.call(self._beat, HEARTBEAT_S)
