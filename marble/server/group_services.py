"""A client's call for the group that it names: group 0 has all tables but those with partitions, of which each has a group of its own.

Rule 1: a node that does not hold a partition says who does. It never answers for it. Of one that was dropped it gives the last changes.
Rule 2: a client that has outlived its cluster is refused by the next one at that address.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import pyarrow.flight as flight

from marble.errors import MarbleError, UnavailableError
from marble.model.known_cluster import check_meant
from marble.node.local_replica import LocalReplica
from marble.node.node import GROUP
from marble.server.caller_partitions import CallerPartitions
from marble.server.change_streams import not_held
from marble.server.service import TablesService
from marble.sql.processes import QueryProcesses
from marble.transport.link.pool import ClientPool, GroupClients
from marble.transport.security.files import Credentials
from marble.transport.wire.calls import CallHeaders
from marble.transport.wire.errors import to_flight_error
from marble.web.monitoring import Monitoring


class GroupServices:
    """A `marble.transport.port.port.FlightService` that hands each call on to that of its group. Thread-safe.

    Parameters
    ----------
    backend
        The node and the tables of group 0.
    watch, credentials, sql, partitions
        As of `TablesService`.
    """

    def __init__(
        self,
        backend: LocalReplica,
        watch: Monitoring,
        credentials: Callable[[], Credentials],
        sql: QueryProcesses | None = None,
        partitions: CallerPartitions | None = None,
    ) -> None:
        self._backend = backend
        self._watch = watch
        self._credentials = credentials
        self._clients = ClientPool(credentials)
        self.main = TablesService(backend, watch, credentials, GroupClients(self._clients, GROUP), sql, partitions)
        self._lock = threading.Lock()
        self._services: dict[int, tuple[object, TablesService]] = {}
        self._stopped = False

    def finish(self, timeout_s: float) -> None:
        """Let streams of writes end that others answer, within `timeout_s` seconds."""
        deadline = time.monotonic() + timeout_s
        for service in (self.main, *(service for _, service in [*self._services.values()])):
            service.finish(deadline)

    def stop(self) -> None:
        """End all waits and streams, and let none begin. Idempotent."""
        self.main.stop()
        with self._lock:
            self._stopped = True
            services = [service for _, service in self._services.values()]
        for service in services:
            service.stop()
        self._clients.close()

    def end_streams(self) -> None:
        """See `TablesService.end_streams`."""
        for service in (self.main, *(service for _, service in [*self._services.values()])):
            service.end_streams()

    def peer_lost(self, peer: int) -> None:
        """Nothing reaches node `peer` any more. Returns at once."""
        self._backend.node.unreachable(peer)
        self.unreachable(peer)

    def way_lost(self, peer: int, carried: bool) -> None:
        """One of several ways to node `peer` broke, and whether entries were under way on it. Returns at once."""
        if carried:
            self._backend.node.way_lost(peer)
        self.unreachable(peer)

    def unreachable(self, peer: int) -> None:
        """A stream to node `peer` broke. Returns at once."""
        self.main.unreachable(peer)
        for _, service in [*self._services.values()]:
            service.unreachable(peer)

    def list_flights(self, context: Any, criteria: bytes) -> Iterator[flight.FlightInfo]:
        return self._of(context).list_flights(context, criteria)

    def get_flight_info(self, context: Any, descriptor: flight.FlightDescriptor) -> flight.FlightInfo:
        return self._of(context).get_flight_info(context, descriptor)

    def get_schema(self, context: Any, descriptor: flight.FlightDescriptor) -> flight.SchemaResult:
        return self._of(context).get_schema(context, descriptor)

    def do_get(self, context: Any, ticket: flight.Ticket) -> flight.FlightDataStream:
        try:
            return self._of(context).do_get(context, ticket)
        except flight.FlightError:
            dropped = self._dropped(context)  # Only now: it may have ended during the call.
            if dropped is None:
                raise
        return self.main.do_get(context, ticket, dropped)

    def _dropped(self, context: Any) -> LocalReplica | None:
        """What is left of the partition that this call is for, if it has ended with its tables."""
        headers: CallHeaders | None = context.get_middleware(CallHeaders.KEY)
        if headers is None:
            return None
        try:
            self._check_known(headers)
            return self._backend.remains_of(headers.group())
        except MarbleError:
            return None

    def do_put(self, context: Any, descriptor: flight.FlightDescriptor, reader: Any, writer: Any) -> None:
        self._of(context).do_put(context, descriptor, reader, writer)

    def do_exchange(self, context: Any, descriptor: flight.FlightDescriptor, reader: Any, writer: Any) -> None:
        self._of(context).do_exchange(context, descriptor, reader, writer)

    def do_action(self, context: Any, action: flight.Action) -> Iterable[bytes]:
        return self._of(context).do_action(context, action)

    def list_actions(self, context: Any) -> Sequence[tuple[str, str]]:
        return self._of(context).list_actions(context)

    def _of(self, context: Any) -> TablesService:
        """Who answers this call. Raises the Flight error that its client is told."""
        headers: CallHeaders | None = context.get_middleware(CallHeaders.KEY)
        if headers is None:
            return self.main
        try:
            self._check_known(headers)
            group = headers.group()
            service, node = self.main if group == GROUP else self._service(group), self._backend.node
            if headers.has_choice and node.is_behind(group):
                raise UnavailableError(f"node {node.options.node_id} has yet to catch up")
            return service
        except MarbleError as error:
            raise to_flight_error(error) from None

    def _check_known(self, headers: CallHeaders) -> None:
        if headers.incarnations:
            node, applied = self._backend.node, self._backend.machine.applied_index
            known = ",".join(headers.incarnations)
            check_meant(known, node.options.cluster_id, node.options.node_id, node.incarnations.text, applied)

    def _service(self, group: int) -> TablesService:
        machine = self._backend.node.machines.get(group)
        known = self._services.get(group)
        if known is not None and known[0] is machine:
            return known[1]
        with self._lock:
            machines = self._backend.node.machines
            for ended in [each for each, (its, _) in self._services.items() if machines.get(each) is not its]:
                self._services.pop(ended)[1].stop(group_ended=True)
            known, machine = self._services.get(group), machines.get(group)
            if machine is None:
                raise not_held(self._backend, group)
            if known is not None:
                return known[1]
            service = self._make(group)
            if self._stopped:
                service.stop()
            self._services[group] = machine, service
            return service

    def _make(self, group: int) -> TablesService:
        # What it hands on to the leader is for the same group.
        clients = GroupClients(self._clients, group)
        return TablesService(self._backend.replica_of(group), self._watch, self._credentials, clients)
