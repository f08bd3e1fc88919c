"""Serves the request streams of clients, and their writes into many partitions."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Sequence
from typing import Any

import pyarrow as pa

from marble._core.node import ClientCalls, ClientWrites, Replicator
from marble._core.plain import checked_keys, checked_table
from marble._core.rows import PlainTable
from marble.errors import UnavailableError, UsageError
from marble.node.local_replica import LocalReplica
from marble.server.call_changes import CallChanges, explain
from marble.server.call_reads import CallReads, or_elsewhere
from marble.server.change_calls import ChangeCalls
from marble.server.entry_calls import EntryCalls
from marble.server.part_writes import PartWrites
from marble.transport.port.authentication import demand, demand_known
from marble.transport.security.tokens import Access
from marble.transport.wire.change_calls import FETCH, FOLLOW
from marble.types import EntryKind


class ClientStreams:
    """Takes the streams of all clients. Thread-safe."""

    def __init__(self, backend: LocalReplica) -> None:
        self._backend = backend
        self._lock = threading.Lock()
        self._streams: set[PartWrites | ClientCalls] = set()
        self._stopped = False

    def take_calls(self, context: Any, reader: Any, writer: Any) -> None:
        """Answer the calls of a client, until it ends the stream."""
        demand_known(context)  # Otherwise a useless stream would stay open.
        calls = _Calls(self._backend, context)
        writes = _Writes(self._backend, context).open()
        with contextlib.closing(calls.fetches), contextlib.closing(calls.entries):
            self._serve(ClientCalls(writes, calls), reader, writer)

    def take_parts(self, context: Any, name: str, reader: Any, writer: Any) -> None:
        """Take what a client writes into partitions of the table `name`, until it ends the stream."""
        try:
            self._serve(PartWrites(_Writes(self._backend, context, name=name).open()), reader, writer)
        except UsageError as error:
            raise UsageError(f"table {name!r}: {error}") from None

    def _serve(self, stream: PartWrites | ClientCalls, reader: Any, writer: Any) -> None:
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


class _Writes:
    """The `marble._core.node.WritesOwner` of one stream. `name`: of the only table that it may write into."""

    explain = staticmethod(explain)

    def __init__(self, backend: LocalReplica, context: Any, name: str | None = None) -> None:
        self.check_call = CallChanges(backend, context).check_call
        self._backend = backend
        self._context = context
        self._name = name

    def open(self) -> ClientWrites:
        node = self._backend.node
        return ClientWrites(node.replication.replicators, self, node.options.entry_bytes_max)

    @or_elsewhere
    def find_target(self, group: int, table: int, kind: int) -> tuple[Replicator, int, PlainTable] | None:
        machine = self._backend.shared_machine(group)
        version, info = machine.catalog_version, machine.table(self._name or table)
        demand(self._context, Access.WRITE, info.name)
        written = info.definition(table)
        if written is None or info.partitioning is not None:
            return None
        rows = checked_keys(written) if kind == EntryKind.DELETE else checked_table(written, info)
        return self._backend.node.replicator(group), version, rows


class _Calls(CallReads):
    """The owner of one `ClientCalls`."""

    def __init__(self, backend: LocalReplica, context: Any) -> None:
        super().__init__(backend, context)
        self.fetches, self.entries = ChangeCalls(backend, context), EntryCalls(backend, context)
        self._changes = CallChanges(backend, context)

    def take(self, stream: ClientCalls, calls: Sequence[tuple[int, int, int, int, int, int, pa.Buffer]]) -> None:
        for number, kind, group, table, _, sequence, body in calls:
            if kind == FETCH:
                self.fetches.take(stream, number, group, body)
            elif kind == FOLLOW:
                self.entries.take(stream, number, group, table, sequence, body)
            else:
                self._changes.take(stream, number, kind, group, body)
