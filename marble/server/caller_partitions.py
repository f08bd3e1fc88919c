"""Partitions as somebody may use them who asks a node in SQL, or looks at its page, whoever holds them.

Rule 1: a node lends nobody its rights. What it has itself it reads for those who have shown that they may; whatever else is read, and all
that is written, is asked of other nodes with the caller's own token, and they judge it again.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import replace
from typing import Final, Self

import pyarrow as pa
import pyarrow.flight as flight

from marble.client.client import ClientOptions, RemotePartition
from marble.client.endpoints import Presence
from marble.database import Backend
from marble.database.partitions import Partitions
from marble.database.window import outcome
from marble.errors import UnavailableError
from marble.model.joint_changes import JointStep
from marble.model.requests import TableChange, TableCondition
from marble.model.schema import TableInfo
from marble.node.local import LocalBackend, PartitionBackend
from marble.runtime.deadlines import carried, within
from marble.runtime.pool import Pool
from marble.transport.security.files import TOKEN_HEADER, Credentials
from marble.transport.wire.calls import GROUP_HEADER, call_options
from marble.types import EntryKind

CALLERS_MAX: Final = 32
"""Whose connections are kept for their next calls."""

WRITES_MAX: Final = 16
"""How many partitions are written at a time, by all callers together."""

TIMEOUT_S: Final = 30.0
"""How long a partition may take to answer, if a query may take so long."""

VIEW_TIMEOUT_S: Final = 3.0
"""The same for who looks at the page, whose requests end soon."""

END_S: Final = 1.0


def _stops() -> UnavailableError:
    return UnavailableError("the node stops")


class _Client(RemotePartition):
    """One partition for one caller. It writes by actions: streams would stay open at the leaders, one for each caller and partition."""

    writers: Pool

    def writer(self, table: TableInfo) -> None:
        """It has no streams."""

    def write(self, table: TableInfo, batch: pa.RecordBatch) -> Future[int]:
        return self._later(TableChange(EntryKind.WRITE, table, batch))

    def delete(self, table: TableInfo, keys: pa.RecordBatch) -> Future[int]:
        return self._later(TableChange(EntryKind.DELETE, table, keys))

    def _later(self, change: TableChange) -> Future[int]:
        with within(self._options.timeout_s):  # Also while it waits for a thread.
            return self.writers.submit(carried(lambda: outcome(self.change([change]))))

    def row_count(self, table: TableInfo) -> int:
        """How many rows some replica has."""
        descriptor = flight.FlightDescriptor.for_path(table.name)
        found = self._call(
            lambda endpoint, left: self._client(endpoint).get_flight_info(descriptor, call_options(left))
        )
        return max(0, int(found.total_records))

    def close(self) -> None:
        """It is kept for the caller's next call."""

    def _check_open(self, begins: bool = False) -> None:
        """Its caller has closed nothing, and is to try another node."""
        if self._closed.is_set() or (begins and self._closing):
            raise _stops()


class _Held(PartitionBackend):
    """A partition that this node holds: read here, and written by whoever leads it."""

    client: Callable[[], _Client]

    def find(self, name: str) -> TableInfo | None:
        # It came with the group.
        return self.machine.catalog.by_name.get(name) or super().find(name)

    def write(self, table: TableInfo, batch: pa.RecordBatch) -> Future[int]:
        return self.client().write(table, batch)

    def delete(self, table: TableInfo, keys: pa.RecordBatch) -> Future[int]:
        return self.client().delete(table, keys)

    def change(self, changes: Sequence[TableChange], conditions: Sequence[TableCondition] = ()) -> Future[int]:
        return self.client().change(changes, conditions)

    def change_jointly(
        self, step: JointStep, changes: Sequence[TableChange] = (), conditions: Sequence[TableCondition] = ()
    ) -> tuple[int, int]:
        return self.client().change_jointly(step, changes, conditions)


class _Tables(LocalBackend):
    """The node's tables, and the way to the partitions for one caller."""

    clients: Callable[[int], _Client]

    def partition(self, table: TableInfo, number: int) -> Backend:
        group = table.group(number)
        with contextlib.suppress(UnavailableError):
            here = self.replica_of(group)
            if self.node.options.node_id in here.replica.members.voters:
                held = _Held(self.node, here.machine, lease_reads=self.lease_reads, group=group)
                held.client = lambda: self.clients(group)
                return held
        return self.clients(group)


class _Caller:
    """What is kept of one caller."""

    def __init__(self, presence: Presence) -> None:
        self.presence = presence
        self.calls = 0
        self.clients: dict[int, _Client] = {}


class CallerPartitions:
    """The partitions for the callers of one node. Thread-safe.

    Parameters
    ----------
    backend
        The node and its tables.
    credentials
        What this process brings to other nodes beside the caller's token.
    timeout_s
        How long a call may take; `TIMEOUT_S` counts as well.
    """

    def __init__(self, backend: LocalBackend, credentials: Callable[[], Credentials], timeout_s: float) -> None:
        self._backend = backend
        self._credentials = credentials
        self._timeout_s = min(TIMEOUT_S, timeout_s)
        self._lock = threading.Lock()
        self._callers: dict[str | None, _Caller] | None = {}
        self._in_use: set[Partitions] = set()
        self._writers = Pool("marble-partition-write", WRITES_MAX)

    @contextlib.contextmanager
    def of(self, authorization: str | None) -> Iterator[Partitions]:
        """All tables of the node for who brought this header, for the length of a call. What he may do has been looked at."""
        tables = _Tables(self._backend.node, self._backend.machine, lease_reads=self._backend.lease_reads)
        # A new partition is waited for. Who has asked in vain for as long as that may take does not ask again.
        partitions = Partitions(tables, self._timeout_s / 2)
        caller = self._take(authorization, partitions)
        tables.clients = lambda group: self._client(caller, authorization, group)
        try:
            yield partitions
        finally:
            partitions.close()
            self._give_back(caller, partitions)

    def _take(self, authorization: str | None, partitions: Partitions) -> _Caller:
        with self._lock:
            if self._callers is None:
                raise _stops()
            caller = (
                self._callers.pop(authorization)
                if authorization in self._callers
                else _Caller(Presence(lambda: self._backend.node.endpoints.values()))
            )
            self._callers[authorization] = caller  # In the order of their last calls.
            caller.calls += 1
            self._in_use.add(partitions)
            return caller

    def _give_back(self, caller: _Caller, partitions: Partitions) -> None:
        with self._lock:
            caller.calls -= 1
            self._in_use.discard(partitions)
            known = self._callers or {}
            idle = [each for each, found in known.items() if not found.calls]
            gone = [known.pop(each) for each in idle[: max(0, len(known) - CALLERS_MAX)]]
        _end(gone)

    def _client(self, caller: _Caller, authorization: str | None, group: int) -> _Client:
        with self._lock:
            if self._callers is None:
                raise _stops()  # Nobody would close another one.
            client = caller.clients.get(group)
            if client is None:
                headers = [(GROUP_HEADER, str(group))]
                if authorization is not None:
                    headers.append((TOKEN_HEADER, authorization))
                credentials = replace(self._credentials(), headers=tuple(headers))
                endpoints = list(self._backend.node.endpoints.values())
                client = caller.clients[group] = _Client(
                    endpoints,
                    ClientOptions(self._timeout_s, credentials),
                    presence=caller.presence,
                )
                client.writers = self._writers
            return client

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self) -> None:
        """End everything. Idempotent."""
        with self._lock:
            callers, self._callers = list((self._callers or {}).values()), None
            for partitions in self._in_use:
                partitions.give_up(_stops)
        _end(callers)
        self._writers.end(_stops)
        self._writers.join()


def _end(callers: list[_Caller]) -> None:
    for caller in callers:
        for client in caller.clients.values():
            client.close_within(END_S)
