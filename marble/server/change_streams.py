"""Changes of tables for Flight clients: each stream reads this node's log as fast as its client takes what it gives.

Rule 1: a stream ends with an error unless there is no more to come: then the client goes on at another node.
Rule 2: a client that takes nothing costs what it was given last, and what lies in the buffers of its connection: nothing is read ahead.
Rule 3: whether the client may still read is asked with each message, of which there is one each `BEAT_S`.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import pyarrow as pa
import pyarrow.flight as flight

from marble.errors import MarbleError, UnavailableError, UsageError
from marble.model.changes import ChangesRequest, ChangeStep
from marble.model.schema import TableInfo, check_whole
from marble.node.changes import LocalChanges
from marble.node.local import LocalBackend
from marble.node.node import GROUP
from marble.node.shared_reads import SharedReads
from marble.server.write_streams import abroad
from marble.transport.wire.changes import ChangesTicket, encode_step, stream_schema
from marble.transport.wire.errors import to_flight_error

BEAT_S: Final = 1.0
"""So often a client hears of this node, whether there is something or not, and this node of a client that has gone."""

LEADERLESS_S: Final = 5.0
"""A stream ends that has had nothing for so long while this node knew no leader: others may go on without it."""


class ChangeStreams:
    """Those of one server. Thread-safe.

    Parameters
    ----------
    backend
        The node and its tables.
    counted
        Counts a stream while it is open.
    check_running
        Raises UnavailableError when the server stops.
    """

    def __init__(
        self,
        backend: LocalBackend,
        counted: Callable[[], contextlib.AbstractContextManager[None]],
        check_running: Callable[[], None],
    ) -> None:
        self._backend = backend
        self._counted = counted
        self._check_running = check_running
        self._given = backend.node.metrics.counter("changes_bytes_given")
        self._shared = SharedReads()
        self._lock = threading.Lock()
        self._open: set[LocalChanges] = set()

    def begin(
        self, asked: ChangesTicket, still: Callable[[], None], dropped: LocalBackend | None = None
    ) -> flight.GeneratorStream:
        """The stream that `asked` asks for, while `still` does not raise. Raises as `marble.node.changes.LocalChanges`.

        `dropped`: it is of this partition, which has no service of its own any more.
        """
        backend = dropped or self._backend
        tables = tuple(check_whole(self._table(backend, name, id_)) for name, id_ in asked.tables)
        request = ChangesRequest(
            tables, asked.since, asked.until, asked.timeout_s, asked.snapshot, asked.spans, asked.before
        )
        changes = backend.changes(request, beat_s=BEAT_S)
        if backend.group == GROUP:  # A partition has few tables, and a client's followers of each share a stream.
            changes.shared = self._shared
        schema = stream_schema([changes.columns_of(info) for info in tables], asked.before)
        return flight.GeneratorStream(schema, self._messages(changes, tables, schema, asked.before, still))

    def stop(self) -> None:
        """End all streams; the server says by now that it stops."""
        with self._lock:
            streams = list(self._open)
        for changes in streams:
            changes.close()

    def _table(self, backend: LocalBackend, name: str, id_: int | None) -> TableInfo:
        if id_ is None:
            backend.confirm()  # The name may be that of another table by now.
            return backend.machine.table(name)
        backend.await_definition(id_)
        present = backend.machine.catalog.by_name.get(name)  # First: it may go meanwhile.
        dropped = backend.machine.outcomes.dropped(id_)
        info = (present or backend.machine.table(name)) if dropped is None else dropped[1]
        if info.name != name or not any(each.id == id_ for each in info.definitions):
            raise UsageError(f"the table {name!r} that was followed has been dropped: look it up by name again")
        return info

    def _messages(
        self,
        changes: LocalChanges,
        tables: Sequence[TableInfo],
        schema: pa.Schema,
        before: bool,
        still: Callable[[], None],
    ) -> Iterator[tuple[pa.RecordBatch, bytes]]:
        with self._lock:
            self._open.add(changes)
        try:
            with self._counted():
                self._check_running()
                yield encode_step(tables, schema, ChangeStep({}, changes.index, changes.span))
                led = time.monotonic()
                while (step := next(changes, None)) is not None:
                    still()
                    if step.batches or self._knows_leaders():
                        led = time.monotonic()
                    elif time.monotonic() - led > LEADERLESS_S:
                        raise UnavailableError("this node knows no leader, and may be cut off: ask another one")
                    columns = [changes.columns_of(info) for info in tables]
                    if step.batches and stream_schema(columns, before) != schema:
                        raise UnavailableError("a table was altered: ask for the rest, which is in other columns")
                    self._given.add(sum(batch.nbytes for batch in step.batches.values()))
                    yield encode_step(tables, schema, step)
                if not changes.complete:
                    self._check_running()
                    raise UnavailableError("the node stops: ask another one")
        except MarbleError as error:
            raise to_flight_error(abroad(error)) from None
        finally:
            with self._lock:
                self._open.discard(changes)

    def _knows_leaders(self) -> bool:
        """Its own group's, and that of group 0: a partition that sleeps does not notice that it is cut off."""
        return None not in (self._backend.replica.leader_endpoint, self._backend.node.leader_endpoint)
