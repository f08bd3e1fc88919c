"""Serves the DoGet ticket for changes (docs/reference/flight.md, "Changes"): an adapter over a subscription to the node's feed.

A stream ends with an error unless there is no more to come, so that its client continues at another node. Rights are checked with each
message. The lookups here also serve `marble.server.change_calls`.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Final

import pyarrow as pa
import pyarrow.flight as flight

from marble.errors import MarbleError, NotLeaderError, UnavailableError, UsageError
from marble.model.changes import INDEX, ChangesRequest, ChangeStep
from marble.model.partitioning import LOCAL_GROUP, partition_of
from marble.model.refusals import table_dropped
from marble.model.schema import TableInfo, check_whole
from marble.node.local_replica import LocalReplica
from marble.node.node import GROUP
from marble.router.subscription import Subscription
from marble.server.stopped import abroad
from marble.transport.wire.changes import ChangesTicket, encode_step, stream_schema
from marble.transport.wire.errors import to_flight_error

HEARTBEAT_S: Final = 1.0
"""A subscriber gets a message at least this often, so that each side notices when the other is gone."""

LEADERLESS_S: Final = 5.0
"""An idle subscriber is sent away after this node has known no leader for so long: the others may continue without it."""


class LeaderCheck:
    """Notices that the node of `backend` may be cut off from the cluster."""

    def __init__(self, backend: LocalReplica) -> None:
        self._backend = backend
        self._led = time.monotonic()

    def check(self, now: float) -> None:
        """Raise UnavailableError after `LEADERLESS_S`. Group 0 counts too: a quiesced partition does not notice that it is cut off."""
        if None not in (self._backend.replica.leader_endpoint, self._backend.node.leader_endpoint):
            self._led = now
        elif now - self._led > LEADERLESS_S:
            raise UnavailableError("this node knows no leader, and may be cut off: ask another one")


def not_held(backend: LocalReplica, group: int) -> MarbleError:
    """Why this node does not answer for `group`."""
    home, number = partition_of(group)
    own = backend.node.options.node_id
    catalog = backend.machine.catalog  # Once: the table may be made meanwhile.
    info = next((each for each in catalog.tables() if each.home == home), None)
    if info is None or info.partitioning is None or number >= info.partitioning.count:
        if home < catalog.next_id:
            return table_dropped()
        return UnavailableError(f"node {own} does not know of group {group} yet: retry")
    voters = info.partitioning.voters[number]
    if own in voters:
        return UnavailableError(f"node {own} is about to begin with partition {number} of {info.name!r}: retry")
    endpoint = backend.node.endpoints.get(voters[0])
    return NotLeaderError(f"node {own} does not hold partition {number} of table {info.name!r}", endpoint)


def subscribed_group(backend: LocalReplica, group: int) -> LocalReplica:
    """This node's replica of `group`, also after its tables were dropped. Raises `not_held` if there is none."""
    if group == GROUP:
        return backend
    if group == LOCAL_GROUP or group in backend.node.machines:
        with contextlib.suppress(UnavailableError):  # It may end meanwhile.
            return backend.replica_of(group)
    dropped = backend.remains_of(group)
    if dropped is None:
        raise not_held(backend, group)
    return dropped


def subscribed_table(backend: LocalReplica, name: str, id_: int | None) -> TableInfo:
    """The table that a subscriber names, also after its drop. Blocks only if this replica may not know it yet."""
    if id_ is None:
        backend.confirm()  # The name may be that of another table by now.
        return check_whole(backend.machine.table(name))
    backend.await_definition(id_)
    present = backend.machine.catalog.by_name.get(name)  # First: it may be dropped meanwhile.
    dropped = backend.machine.outcomes.dropped(id_)
    info = (present or backend.machine.table(name)) if dropped is None else dropped[1]
    if info.name != name or not any(each.id == id_ for each in info.definitions):
        raise UsageError(f"the table {name!r} that was followed has been dropped: look it up by name again")
    return check_whole(info)


class ChangeStreams:
    """The DoGet streams of one group at one server. Thread-safe.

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
        backend: LocalReplica,
        counted: Callable[[], contextlib.AbstractContextManager[None]],
        check_running: Callable[[], None],
    ) -> None:
        self._backend = backend
        self._counted = counted
        self._check_running = check_running
        self._given = backend.node.metrics.counter("changes_bytes_given")
        self._lock = threading.Lock()
        self._open: set[Subscription] = set()

    def begin(
        self, asked: ChangesTicket, still: Callable[[], None], dropped: LocalReplica | None = None
    ) -> flight.GeneratorStream:
        """The stream for `asked`, which lasts while `still` does not raise. `dropped`: it is of this partition, which has ended."""
        backend = dropped or self._backend
        tables = tuple(subscribed_table(backend, name, id_) for name, id_ in asked.tables)
        request = ChangesRequest(
            tables, asked.since, asked.until, asked.timeout_s, asked.snapshot, asked.spans, asked.before
        )
        source = backend.change_source(tables[0])
        changes = Subscription(source, request)
        start = source.cursor(replace(request, since=changes.index, snapshot=True))
        schema = stream_schema([start.columns_of(info) for info in tables], asked.before)
        return flight.GeneratorStream(schema, self._messages(changes, tables, schema, still))

    def stop(self) -> None:
        """End all streams. `check_running` raises by now."""
        with self._lock:
            streams = list(self._open)
        for changes in streams:
            changes.close()

    def _messages(
        self, changes: Subscription, tables: Sequence[TableInfo], schema: pa.Schema, still: Callable[[], None]
    ) -> Iterator[tuple[pa.RecordBatch, bytes]]:
        with self._lock:
            self._open.add(changes)
        try:
            with self._counted():
                self._check_running()
                yield encode_step(tables, schema, ChangeStep({}, changes.index, changes.span))
                for step in self._steps(changes, tables, schema):
                    still()
                    self._given.add(sum(batch.nbytes for batch in step.batches.values()))
                    yield encode_step(tables, schema, step)
                if not changes.complete:
                    self._check_running()
                    raise UnavailableError("the node stops: ask another one")
        except MarbleError as error:
            raise to_flight_error(abroad(error)) from None
        finally:
            changes.close()
            with self._lock:
                self._open.discard(changes)

    def _steps(self, changes: Subscription, tables: Sequence[TableInfo], schema: pa.Schema) -> Iterator[ChangeStep]:
        """The steps of `changes` and heartbeats, as long as they fit `schema`: a Flight stream has only one."""
        leaders = LeaderCheck(self._backend)
        types = [pa.struct(schema)] if len(tables) == 1 else [field.type.value_type for field in schema]
        expected = {info.id: type_ for info, type_ in zip(tables, types, strict=True)}
        while True:
            position = changes.index
            try:
                step = changes.wait(HEARTBEAT_S) or ChangeStep({}, position)
            except StopIteration:
                return
            if not step.batches:
                leaders.check(time.monotonic())
            if any(pa.struct(batch.schema) != expected[id_] for id_, batch in step.batches.items()):
                if position is not None and step.index is not None:  # The next stream must begin right before them.
                    yield ChangeStep({}, min(batch[INDEX][0].as_py() for batch in step.batches.values()) - 1)
                raise UnavailableError("a table was altered: ask for the rest, which is in other columns")
            yield step
