"""Serves the fetches of marble's own clients on the request stream (`marble.transport.wire.change_calls`) from the node's feed.

A waiting call uses no thread. Rights are checked when a call comes, before each answer with rows, and while it waits.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import pyarrow as pa

from marble._core.node import ClientCalls
from marble.errors import InvariantError, MarbleError, UnavailableError
from marble.node.feed import LocalFetch
from marble.node.local_replica import LocalReplica
from marble.runtime.later import later
from marble.server.change_streams import HEARTBEAT_S, LeaderCheck, subscribed_group, subscribed_table
from marble.server.stopped import abroad
from marble.transport.port.authentication import demand_lasting
from marble.transport.security.tokens import Access
from marble.transport.wire import change_calls as wire
from marble.transport.wire.acks import Ack, encode_ack

PROGRESS_S: Final = 10.0
"""How often a waiting client is told that its position has advanced. Each time wakes all its subscribers."""

READING_MAX_S: Final = 10.0
"""A fetch that has neither read an entry nor parked for so long is sent to another node: the disk may hang."""

UNSENT_BYTES_MAX: Final = 64 * 1024 * 1024
"""Bounds the memory of a client that sends fetches and does not read the answers."""

SNAPSHOTS_MAX: Final = 4096
"""Unfinished snapshots of one request stream. Each keeps a version of its tables."""

_log = logging.getLogger("marble.server")


@dataclass(eq=False)
class _Call:
    number: int
    backend: LocalReplica
    check_rights: Callable[[], None]
    leaders: LeaderCheck
    fetch: LocalFetch | None = None
    listener: Callable[[], None] | None = None
    index: int = -1
    checked: float = field(default_factory=time.monotonic)
    """When `index` was last compared with that of the fetch."""
    is_told: bool = False


class ChangeCalls:
    """The fetches of one request stream, whose call has this `context`. Thread-safe."""

    def __init__(self, backend: LocalReplica, context: Any) -> None:
        self._backend = backend
        self._context = context
        self._given = backend.node.metrics.counter("changes_bytes_given")
        self._calls: dict[int, _Call] = {}
        self._snapshots: dict[int, LocalFetch] = {}
        """The last part of each unfinished snapshot, by the number of its call."""
        self._lock = threading.Lock()
        self._beats = False

    def take(self, stream: ClientCalls, number: int, group: int, body: pa.Buffer) -> None:
        """Start or cancel a fetch. Runs on the thread that reads the stream, and does not block."""
        self._stream = stream
        self._snapshots.pop(number, None)
        if (former := self._calls.get(number)) is not None:
            self._remove(former)
        if len(body):
            try:
                self._open(number, group, body)
            except Exception as error:
                self._calls.pop(number, None)
                self._refuse(number, error)

    def _open(self, number: int, group: int, body: pa.Buffer) -> None:
        asked = wire.decode_fetch(body)
        check_rights = demand_lasting(self._context, Access.READ, [name for name, _ in asked.tables])
        backend = subscribed_group(self._backend, group)
        call = self._calls[number] = _Call(number, backend, check_rights, LeaderCheck(backend))
        with self._lock:
            if not self._beats:
                self._beats = later.call(self._beat, HEARTBEAT_S)
        start = partial(self._guarded, call, partial(self._start, call, asked))
        if max(id_ for _, id_ in asked.tables) < backend.machine.catalog.next_id:
            start()
        else:
            backend.node.feed.confirming.submit(start)

    def close(self) -> None:
        """Cancel all fetches: the stream has ended."""
        self._snapshots.clear()
        for call in [*self._calls.values()]:
            self._remove(call)
        later.cancel(self._beat)

    def _start(self, call: _Call, asked: wire.FetchRequest) -> None:
        # The names are those whose rights were checked; this refuses an id of another table.
        tables = tuple(subscribed_table(call.backend, name, id_) for name, id_ in asked.tables)
        request, after = asked.of(tables), None
        if asked.after is not None:
            after = self._snapshots.pop(asked.after, None)
            if after is None or [each.origin for each in after.request.tables] != [each.origin for each in tables]:
                raise UnavailableError("this node no longer has the rest of the snapshot: begin it again")
            request = asked.of(after.request.tables)
        call.fetch = (after.source if after else call.backend.change_source(tables[0])).fetch(request, after)
        call.listener = partial(self._guarded, call, partial(self._answer, call))
        self._answer(call)

    def _guarded(self, call: _Call, work: Callable[[], None]) -> None:
        """Do `work`, and answer `call` with what it raises."""
        try:
            work()
        except Exception as error:
            if self._remove(call):
                self._refuse(call.number, error)

    def _refuse(self, number: int, error: Exception) -> None:
        if not isinstance(error, MarbleError):
            _log.error("a fetch of changes failed", exc_info=error)
            error = InvariantError(f"{type(error).__name__}: {error}")
        self._stream.failed(number, encode_ack(Ack.of_error(abroad(error))))

    def _answer(self, call: _Call) -> None:
        """Send the step if the fetch has it, or else listen again."""
        fetch, listener = call.fetch, call.listener
        if fetch is None or listener is None or self._calls.get(call.number) is not call:
            return
        fetch.listeners.add(listener)
        if fetch.error is not None:
            raise fetch.error.with_traceback(None)
        if (step := fetch.step) is None:
            return
        call.check_rights()
        if self._stream.unsent_bytes > UNSENT_BYTES_MAX and step.batches:
            raise UnavailableError("this client has not read its earlier changes yet: retry")
        if step.index is None and len(self._snapshots) >= SNAPSHOTS_MAX:
            raise UnavailableError(f"this client has {SNAPSHOTS_MAX:,} unfinished snapshots: finish or close some")
        data = fetch.encoded = fetch.encoded or wire.encode_fetched(fetch.request.tables, step, fetch.tables)
        if self._remove(call):
            if step.index is None:
                self._snapshots[call.number] = fetch
            if step.batches:
                self._given.add(len(data))
            self._stream.tell_changes(call.number, wire.PART if step.index is None else wire.DONE, 0, data)

    def _remove(self, call: _Call) -> bool:
        """Forget `call`. Returns True once, so that it gets one last answer."""
        with self._lock:
            if self._calls.get(call.number) is not call:
                return False
            del self._calls[call.number]
        fetch, listener = call.fetch, call.listener
        call.fetch = call.listener = None
        if fetch is not None and listener is not None:
            fetch.listeners.discard(listener)
        return True

    def _beat(self) -> None:
        self._stream.tell_changes(wire.HEARTBEAT, wire.QUIET, 0, wire.NO_PAYLOAD)
        now = time.monotonic()
        for call in [*self._calls.values()]:
            self._guarded(call, partial(self._check, call, now))
        with self._lock:
            self._beats = bool(self._calls or self._snapshots) and later.call(self._beat, HEARTBEAT_S)

    def _check(self, call: _Call, now: float) -> None:
        """Report the progress of a waiting call, or raise if the client should try another node."""
        if (fetch := call.fetch) is None:
            return
        if not fetch.is_parked:
            if fetch.index != call.index or call.is_told:
                call.index, call.checked, call.is_told = fetch.index, now, False
            elif now - call.checked > READING_MAX_S:
                raise UnavailableError(f"this node has read no changes for {READING_MAX_S:g} s: ask another node")
            return
        call.leaders.check(now)
        if not call.is_told or now - call.checked >= PROGRESS_S:
            call.check_rights()
            if not call.is_told or fetch.index != call.index:
                self._stream.tell_changes(call.number, wire.QUIET, fetch.index, wire.NO_PAYLOAD)
            call.index, call.checked, call.is_told = fetch.index, now, True
