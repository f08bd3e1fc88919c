"""Flight clients by endpoint, one each, made on first use. Thread-safe.

A node that is found at several addresses is called at the first that takes connections; while it is called, it is seen every
now and then whether it still does.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

import pyarrow.flight as fl

from marble.errors import UnavailableError
from marble.model.known_cluster import KnownCluster
from marble.runtime import descriptors
from marble.transport.link.probes import takes_connections
from marble.transport.security.files import PLAIN, Credentials
from marble.transport.wire.calls import GROUP_HEADER, INCARNATIONS_HEADER, CallOptions, connect

LOOK_S: Final = 1.0
"""How old the knowledge may be that one of several addresses takes connections."""

ANSWER_S: Final = 0.5
"""How long an address may take to accept a connection before the next one is tried."""

Headers = tuple[tuple[bytes, bytes], ...]


class ClientPool:
    """A client keeps its connection, and mends it by itself; so one for each node is enough, for all threads.

    Parameters
    ----------
    credentials
        Gives what to bring. When that is something else than before, new clients are made; streams of the old ones go on.
    """

    def __init__(self, credentials: Callable[[], Credentials] = lambda: PLAIN) -> None:
        self._credentials = credentials
        self._used = credentials()
        self._lock = threading.Lock()
        self._clients: dict[str, fl.FlightClient] = {}
        self._last: fl.FlightClient | None = None
        """Keeps gRPC running while there is no other: it may find no descriptors to begin again."""
        self._chosen: dict[str, tuple[str, float]] = {}
        self._called: dict[str, str] = {}
        self._lent: weakref.WeakValueDictionary[tuple[int, Headers], _GroupClient] = weakref.WeakValueDictionary()
        self._closed = False
        self._cluster = KnownCluster()
        self.headers: Headers = ()
        """What `GroupClients` sends with each call."""

    def meet(self, status: Mapping[str, Any]) -> None:
        """A node has told its status. Those of other clusters will refuse all calls."""
        with self._lock:
            self._cluster = self._cluster.after(status)
            if text := self._cluster.text():
                self.headers = ((INCARNATIONS_HEADER.encode(), text.encode()),)

    def get(self, endpoint: str) -> fl.FlightClient:
        """The client of the node at `endpoint`, which may be several addresses. Raises UnavailableError after `close`.

        With several addresses it may take `ANSWER_S` for each that does not answer.
        """
        address = self._choose(endpoint) if "," in endpoint else endpoint
        with self._lock:
            if self._closed:
                raise UnavailableError("the connections are closed")
            if (now := self._credentials()) is not self._used and now != self._used:
                self._used = now
                self._drop(*self._clients)
            client = self._clients.get(address)
            if client is None:
                if not self._clients and self._last is None:
                    descriptors.check_enough_for_grpc()
                client = self._clients[address] = connect(address, self._used)
                self._last = None
            self._called[address] = endpoint
            return client

    def lend(self, endpoint: str, headers: Headers) -> fl.FlightClient:
        """As `get`, for calls with these headers, and only until `close`: the traceback of an error is not to keep a socket."""
        client = self.get(endpoint)
        with self._lock:
            return self._lent.setdefault((id(client), headers), _GroupClient(client, headers))

    def _drop(self, *addresses: str) -> None:
        for address in addresses:
            dropped = self._clients.pop(address, None)
            if dropped is not None and not self._clients:
                self._last = dropped

    def _choose(self, endpoint: str) -> str:
        addresses = endpoint.split(",")
        now = time.monotonic()
        chosen, seen = self._chosen.get(endpoint, (addresses[0], -LOOK_S))
        if now - seen < LOOK_S:
            return chosen
        # The one in use first: what is under way there goes on.
        for address in sorted(addresses, key=lambda address: address != chosen):
            if takes_connections(address, ANSWER_S):
                self._chosen[endpoint] = (address, now)
                return address
        return chosen

    def renew(self, endpoint: str) -> None:
        """Connect anew with the next call: the connection that there is may stand still. Streams on it go on."""
        with self._lock:
            self._drop(endpoint, *endpoint.split(","))

    def forget(self, client: fl.FlightClient) -> str | None:
        """As `renew`, of the node that `client` calls: its endpoint, as `get` had it, or None if others have taken its place already."""
        with self._lock:
            for address, each in self._clients.items():
                if each is client:
                    self._drop(address)
                    # With the next call it is seen where it takes connections now.
                    endpoint = self._called.pop(address, address)
                    self._chosen.pop(endpoint, None)
                    return endpoint
        return None

    def close(self) -> None:
        """Give no more; calls that are under way go on. Idempotent.

        A client ends its connection when nobody has it any more. To close one that somebody is calling would end the process.
        """
        with self._lock:
            self._closed = True
            self._clients, self._last = {}, None
            for each in self._lent.values():
                each.shared = None


class GroupClients:
    """As `ClientPool`, for the calls about one group: a connection for each of a thousand partitions would cost a thread, too."""

    def __init__(self, pool: ClientPool, group: int) -> None:
        self.pool = pool
        self._headers = ((GROUP_HEADER.encode(), b"%d" % group),) if group else ()
        self.renew = pool.renew

    def get(self, endpoint: str) -> fl.FlightClient:
        return self.pool.lend(endpoint, (*self._headers, *self.pool.headers))

    def is_of(self, client: fl.FlightClient, endpoint: str) -> bool:
        """Whether `client`, one of these, is the one that `get` gives."""
        return client.shared is self.pool.get(endpoint)

    def forget(self, client: fl.FlightClient) -> str | None:
        return self.pool.forget(client.shared)


@dataclass(eq=False)
class _GroupClient:
    """What marble's client needs of a `pyarrow.flight.FlightClient`."""

    shared: fl.FlightClient | None
    headers: Headers

    def _open(self) -> fl.FlightClient:
        if (shared := self.shared) is None:
            raise UnavailableError("the connections are closed")
        return shared

    def do_action(self, action: fl.Action, options: CallOptions) -> Any:
        return self._open().do_action(action, options.with_headers(self.headers))

    def do_get(self, ticket: fl.Ticket, options: CallOptions) -> Any:
        return self._open().do_get(ticket, options.with_headers(self.headers))

    def do_exchange(self, descriptor: fl.FlightDescriptor, options: CallOptions) -> Any:
        return self._open().do_exchange(descriptor, options.with_headers(self.headers))

    def get_flight_info(self, descriptor: fl.FlightDescriptor, options: CallOptions) -> Any:
        return self._open().get_flight_info(descriptor, options.with_headers(self.headers))
