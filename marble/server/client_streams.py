"""Clients' streams that need Python seldom: small calls about any table, and writes into many partitions of one.

Rule 1: who may not, or asks for what is not here, is sent another way, which has all answers.
Rule 2: a write that has something to decide, say because its partition sleeps, is written as any other, and holds up the stream for a
moment only. If that does not do, it comes again in a stream of its partition's own; at once, if a transaction holds its rows, whose next
step may be behind it.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import Future
from typing import Any, Final

import pyarrow as pa

from marble._core.net import REFUSED, UNKNOWN, ClientCalls, PartitionWrites, Replicator
from marble._core.plain import given_as, is_free, plain_keys
from marble._core.rows import PlainTable
from marble.errors import MarbleError, OutcomeUnknownError, SessionExpiredError, UnavailableError, UsageError
from marble.model.features import LEVEL_OF
from marble.model.leases import LEASES
from marble.node.local import LocalBackend
from marble.node.node import GROUP
from marble.replica.futures import Committed, OfferStream
from marble.server.call_changes import CallChanges, demand_leases
from marble.server.call_reads import CallReads, or_elsewhere
from marble.server.change_calls import ChangeCalls
from marble.server.entry_calls import EntryCalls
from marble.transport.port.authentication import demand, demand_known
from marble.transport.security.tokens import Access
from marble.transport.wire.acks import Stamp
from marble.transport.wire.change_calls import FETCH, FOLLOW
from marble.types import EntryKind

SLOW_S: Final = 0.5
"""For how long a stream waits for writes that have something to decide."""

Line = tuple[Replicator, PlainTable | None, int, int, int, int, int]
"""Of a partition: its replicator, and its table, if that is plain; the most bytes of an entry; the entry up to which all this is known; of
the session the last number and when it was used, by the log's time; and the term in which this node leads."""


class ClientStreams:
    """Takes the streams of all clients. Thread-safe."""

    def __init__(self, backend: LocalBackend) -> None:
        self._backend = backend
        self._lock = threading.Lock()
        self._streams: set[PartitionWrites | ClientCalls] = set()
        self._stopped = False

    def take_calls(self, context: Any, reader: Any, writer: Any) -> None:
        """Answer the calls of a client, until it ends the stream."""
        demand_known(context)  # Else his stream would stay open, and be of no use.
        tables = _Tables(self._backend, context)
        with contextlib.closing(tables.fetches), contextlib.closing(tables.entries):
            self._serve(ClientCalls(tables), reader, writer)

    def take_parts(self, context: Any, name: str, reader: Any, writer: Any) -> None:
        """Take what a client writes into partitions of the table `name`, until it ends the stream."""
        try:
            self._serve(PartitionWrites(_Lines(self._backend, context, name)), reader, writer)
        except UsageError as error:
            raise UsageError(f"table {name!r}: {error}") from None

    def _serve(self, stream: PartitionWrites | ClientCalls, reader: Any, writer: Any) -> None:
        with self._lock:
            if self._stopped:
                raise UnavailableError(f"node {self._backend.node.options.node_id} stops: ask another one")
            self._streams.add(stream)
        try:
            stream.serve(reader, writer)
        except pa.ArrowInvalid as error:
            raise UsageError(str(error)) from None
        except OSError as error:
            raise UnavailableError(f"this node takes no further stream: {error}") from None
        finally:
            with self._lock:
                self._streams.discard(stream)

    def stop(self) -> None:
        """Have clients end their streams. Idempotent."""
        with self._lock:
            self._stopped = True
        self.end()

    def end(self) -> None:
        """Have clients begin anew."""
        with self._lock:
            streams = list(self._streams)
        for stream in streams:
            stream.stop()


class _Lines:
    """What one stream asks for plain writes. `name`: of the table that they are for; None: any."""

    def __init__(self, backend: LocalBackend, context: Any, name: str | None = None) -> None:
        self._backend = backend
        self._node = backend.node
        self._context = context
        self._name = name

    def open_line(self, group: int, table: int, session: int, kind: int) -> Line | None:
        opened = self.open_changed(group, table, session, kind)
        return None if opened is None or opened[1] is None else opened

    @or_elsewhere
    def open_changed(self, group: int, table: int, session: int, kind: int) -> Line | None:
        node = self._node
        machine, replicator = self._backend.shared_machine(group), node.replicator(group)
        if replicator is None:
            return None
        if machine.feature_level < LEVEL_OF.get(EntryKind(kind), 0):
            return None  # The first entry of a level goes through Python.
        term, known_at = node.requests(group).leading_term, machine.applied_index
        used_us, sequence = machine.session_used_us(session), machine.last_sequence(session)
        info = LEASES if table == LEASES.id else machine.table(self._name or table)
        if info is LEASES:
            demand_leases(self._context, group, machine)
        else:
            demand(self._context, Access.WRITE, info.name)
        written = info.definition(table)
        if not term or used_us is None or written is None:
            return None
        plain = None
        if info is not LEASES and is_free(info):  # Conditions name the leases; nobody writes into them.
            plain = plain_keys(info) if kind == EntryKind.DELETE else given_as(info, written)
        if plain is None and written is not info:
            return None  # Reads would not know which table it changes.
        return replicator, plain, node.options.entry_bytes_max, known_at, sequence, used_us, term

    def write(self, writes: Sequence[tuple[int, int, int, int, int, pa.RecordBatch, int]]) -> list[int]:
        # What follows a refused write of a line is refused, too. Each has a session of its own.
        streams: defaultdict[int, OfferStream] = defaultdict(lambda: OfferStream(patient=False))
        begun = [
            self._begin(kind, group, table, Stamp(session, sequence), rows, term, streams[session])
            for kind, group, table, session, sequence, rows, term in writes
        ]
        deadline = time.monotonic() + SLOW_S
        indexes = [_index(each, deadline) for each in begun]
        # To refuse is to say that nothing after it was done, either.
        done: set[int] = set()
        for at in reversed(range(len(writes))):
            session = writes[at][3]
            if indexes[at] == REFUSED and session in done:
                indexes[at] = UNKNOWN
            elif indexes[at] != REFUSED:
                done.add(session)
        return indexes

    def _begin(
        self, kind: int, group: int, table: int, stamp: Stamp, rows: pa.RecordBatch, term: int, stream: OfferStream
    ) -> Future[Committed] | MarbleError:
        """`term`: in which this node must lead; 0: in any."""
        try:
            partition = self._backend if group == GROUP else self._backend.replica_of(group)
            info, term = partition.machine.table(self._name or table), term or partition.replica.leading_term
            if not term or (written := info.definition(table)) is None:
                return UnavailableError("this is for another node, or another table of that name")
            offer = partition.delete_entry if kind == EntryKind.DELETE else partition.write_entry
            return offer(written, rows, term, stamp, stream)
        except MarbleError as error:
            return error


class _Tables(_Lines, CallReads):
    """What one stream of calls asks about tables."""

    def __init__(self, backend: LocalBackend, context: Any) -> None:
        _Lines.__init__(self, backend, context)
        CallReads.__init__(self, backend, context)
        self.fetches, self.entries = ChangeCalls(backend, context), EntryCalls(backend, context)
        self._changes = CallChanges(backend, context)

    def take(self, stream: ClientCalls, calls: Sequence[tuple[int, int, int, int, int, int, pa.Buffer]]) -> None:
        """See `ClientCalls`."""
        for number, kind, group, table, session, sequence, body in calls:
            if kind == FETCH:
                self.fetches.take(stream, number, group, body)
            elif kind == FOLLOW:
                self.entries.take(stream, number, group, table, sequence, body)
            else:
                self._changes.take(stream, [(number, kind, group, session, sequence, body)])


def _index(begun: Future[Committed] | MarbleError, deadline: float) -> int:
    try:
        if isinstance(begun, MarbleError):
            raise begun
        return begun.result(max(0.0, deadline - time.monotonic())).index
    except SessionExpiredError:
        return REFUSED  # This attempt did nothing, and its client knows of others.
    except OutcomeUnknownError, TimeoutError:
        return UNKNOWN
    except MarbleError:
        return REFUSED
