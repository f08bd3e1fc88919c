"""The servers at a node's port: one, and while certificates change more, of which only the newest takes new connections.

Rule 1: calls and streams that are open stay where they are until they end. A server that was replaced listens no more; it goes when
the last of its calls has ended, or after `DRAIN_S`, or with `PortListener.stop`.
Rule 2: the new server listens before the old one stops to: both have SO_REUSEPORT then (`share_port`), and the
kernel hands all connections to the newer one. At other times no second server can listen there. Where Arrow's server cannot be
told so, the old one gives the port up first, and connections of these milliseconds are refused: clients and peers try again.
Rule 3: what cannot be opened changes nothing: the old server goes on.
Rule 4: `PortListener.stop` returns within its deadline, whoever keeps a stream open.

Threads: "marble-drain-…", one for each server that was replaced, until it has gone; "marble-port-…" from `watch` to `stop`, drops those
who do not read, and silent ones when descriptors are short.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from typing import Any, Final

import pyarrow as pa
import pyarrow.flight as fl

from marble._core.net import finalizer_of, immortalize, shut_down
from marble.errors import UnavailableError, UsageError
from marble.runtime import descriptors, threads
from marble.runtime.env import Clock
from marble.runtime.failures import attempt
from marble.runtime.metrics import Metrics
from marble.runtime.ports import why_not_bound
from marble.runtime.threads import check_real
from marble.transport.link.options import TransportOptions
from marble.transport.link.peers import host_of
from marble.transport.port.authentication import Authenticator, CallIdentityFactory, Greeting
from marble.transport.port.connections import (
    Connections,
    address_of,
    count_listeners,
    keep_alive,
    leave_connections,
    prefer_newest,
    share_port,
)
from marble.transport.port.limits import NO_LIMITS, ServerLimits
from marble.transport.port.port import Port, PortOwner
from marble.transport.security.exposure import Callers, check_exposure, check_without_limits
from marble.transport.security.files import Security
from marble.transport.wire.errors import to_flight_error

DRAIN_S: Final = 6 * 3600.0
"""After this long a server that was replaced cancels what is still open there: no stream keeps an old certificate for ever.

Half of it for each that was replaced before and is still there, so that certificates may change every few minutes."""

DRAINS_MAX: Final = 8
"""Servers that may be waited for at a time; certificates that change more often are taken up later."""

HANDSHAKE_S: Final = 1.0
"""How long a server that was replaced finishes with the connections that it had been given."""

REBIND_S: Final = 5.0
"""How long a new server may try to get the port that the old one gives up."""

WATCH_S: Final = 1.0
"""How late a client that does not read may be noticed."""

_REBIND_WAIT_S: Final = 0.005
_ERRORS: Final = (fl.FlightError, pa.ArrowException, OSError)
_log = logging.getLogger("marble.transport")


class _Server:
    """One Flight server with its limits."""

    def __init__(
        self,
        endpoint: str,
        owner: PortOwner,
        authenticator: Authenticator,
        security: Security,
        unpacked_bytes_max: int,
        shares_port: bool,
        limits: TransportOptions,
        check_unlimited: Callable[[], None],
    ) -> None:
        self._check_unlimited = check_unlimited
        self.server_limits = ServerLimits(
            unpacked_bytes_max,
            shares_port=shares_port,
            sockets=limits.sockets,
            ucx=limits.ucx,
            ucx_spin_us=limits.ucx_spin_us,
            slow_reader_s=limits.slow_reader_s,
        )
        tls = security.tls
        location = self.server_limits.location(endpoint, tls=tls is not None)
        options: dict[str, Any] = {} if tls is None else dict(tls.server_options())
        # Where it is there, gRPC does not say whose certificate a caller has.
        if security.tokens is not None and (tls is None or not tls.client_certificates):
            options["auth_handler"] = Greeting()
        try:
            port = Port(location, owner, CallIdentityFactory(authenticator), options, self._check_stream)
        except BaseException:
            self.server_limits.close()
            raise
        self._port: Port | None = port
        self.number = int(port.port)
        keep_alive(self.number, self.server_limits.sockets[0])
        self.drain: threading.Thread | None = None

    def _check_stream(self) -> None:
        # The layout of a stream's reader shows only when one comes in.
        if self.server_limits.missed_stream:
            try:
                self._check_unlimited()
            except UsageError as error:
                raise to_flight_error(error) from None

    def shut_down(self, grace_s: float) -> None:
        """Listen no more, wait for calls, cancel them at last, and give everything back."""
        if (port := self._port) is None:
            return
        shut_down(port, grace_s)
        # Breaks the cycle between the Python and the C++ server.
        finalizer_of(port)()
        self.server_limits.close()
        # Another one leads through its middleware, unseen by Python, and would keep the whole node.
        self._port = None

    def leave(self) -> bool:
        """Never touch it again: pyarrow would wait, at exit or in its destructor, for what has not ended. False: it has."""
        if (port := self._port) is not None:
            finalizer_of(port).detach()
            immortalize(port)
        return port is not None


class PortListener:
    """Listens from construction on.

    Parameters
    ----------
    endpoint
        ``host:port`` to listen on; port 0 takes a free one.
    owner
        Gets what comes in.
    security
        Gives what counts now.
    options, clock, metrics
        Limits; time; counts ``transport_messages_oversized`` and ``transport_slow_readers_dropped``.
    cluster_id, node_id
        Of this node.
    callers, trusted_network
        As for `check_exposure`.

    Raises
    ------
    UsageError
        `endpoint` is not one, or must not be opened with this security; or gevent has replaced threads.
    UnavailableError
        It cannot be listened on.
    """

    def __init__(
        self,
        endpoint: str,
        owner: PortOwner,
        security: Callable[[], Security],
        *,
        cluster_id: str,
        options: TransportOptions,
        clock: Clock,
        metrics: Metrics,
        node_id: int,
        callers: Callers,
        trusted_network: bool,
    ) -> None:
        check_real("a node with a port")
        self._owner = owner
        self._authenticator = Authenticator(security, cluster_id, node_id, metrics, clock)
        self._security = security
        self._options = options
        self._clock = clock
        self._node_id = node_id
        self._callers = callers
        self.host = host_of(endpoint)
        self._lock = threading.Lock()
        self._stopping = threading.Event()
        self._older: list[_Server] = []
        self._reopening = threading.Lock()
        self._owed = False
        """Whether a new certificate waits until one of those has gone, or for threads."""
        self._failures = metrics.failures
        self._oversized = metrics.counter("transport_messages_oversized")
        self._slow = metrics.counter("transport_slow_readers_dropped")
        self._seen = self._gone = 0
        self._thread: threading.Thread | None = None
        descriptors.raise_limit()
        descriptors.check_enough_for_grpc()
        threads.patiently(threads.check_enough_for_grpc)
        try:
            self.exposure = check_exposure(endpoint, security(), callers, trusted_network=trusted_network)
            self._server = self._open(endpoint)
        except _ERRORS as error:
            why = why_not_bound(self.host, int(endpoint.rpartition(":")[2]))
            raise UnavailableError(f"cannot listen on {endpoint}: {why or error}") from None
        if not self._server.server_limits.holds:
            try:
                self._check_unlimited()
            except UsageError:
                self._server.shut_down(0.0)
                raise
            _log.warning("node %d does not limit the messages of authenticated callers: %s", node_id, NO_LIMITS)
        self.port = self._server.number
        self._connections = Connections(self.port)

    def _check_unlimited(self) -> None:
        check_without_limits(self.exposure, self._security(), self._callers, NO_LIMITS)

    def _open(self, endpoint: str, *, shares_port: bool = False) -> _Server:
        security = self._security()
        limit = max(self._options.entry_bytes_max, self._options.message_bytes_max)
        return _Server(
            endpoint,
            self._owner,
            self._authenticator,
            security,
            limit,
            shares_port,
            self._options,
            self._check_unlimited,
        )

    def watch(self) -> None:
        """Begin to drop those who do not read."""
        self._thread = threading.Thread(target=self._watch, name=f"marble-port-{self._node_id}", daemon=True)
        self._thread.start()

    def take_up(self, before: Security, after: Security) -> None:
        """Certificates, tokens or the secret are others now."""
        if before.tls != after.tls:
            self.reopen()

    def reopen(self) -> bool:
        """Let a new server, with the certificates that count now, take all new connections; whether it does."""
        with self._reopening:
            why = self._hindrance()
            self._failures.set("the change to a new certificate", why)
            if why and not self._owed:
                _log.warning("node %d keeps its certificate for now: %s", self._node_id, why)
            self._owed = bool(why)
            return not self._owed and not self._stopping.is_set() and self._replace()

    def _hindrance(self) -> str:
        """Why no new server can be opened now, if that is so."""
        with self._lock:
            if len(self._older) >= DRAINS_MAX:
                return f"{len(self._older)} servers still have streams open"
        try:
            threads.check_enough_for_grpc()
        except RuntimeError as error:
            return str(error)
        return ""

    def _replace(self) -> bool:
        old, endpoint = self._server, f"{self.host}:{self.port}"
        try:
            if old.server_limits.holds:
                self._wait_for_one_listener()
                share_port(self.port)
                fresh = self._open(endpoint, shares_port=True)
                prefer_newest(self.port)
                self._retire(old)
            else:
                self._retire(old, at_once=True)
                fresh = self._open_when_free(endpoint)
        except _ERRORS as error:
            _log.error("node %d cannot listen with its new certificate: %s", self._node_id, error)
            return False
        self._server = fresh
        return True

    def _wait_for_one_listener(self) -> None:
        """Until the server before the last has stopped to listen: of three, nobody could tell the kernel which is the newest."""
        end = self._clock.monotonic() + HANDSHAKE_S + REBIND_S
        while count_listeners(self.port) > 1 and self._clock.monotonic() < end:
            if self._stopping.wait(_REBIND_WAIT_S):
                break

    def _open_when_free(self, endpoint: str) -> _Server:
        end = self._clock.monotonic() + REBIND_S
        while True:
            try:
                return self._open(endpoint)
            except _ERRORS:
                if self._clock.monotonic() >= end or self._stopping.wait(_REBIND_WAIT_S):
                    raise

    def _retire(self, server: _Server, *, at_once: bool = False) -> None:
        """Let `server` listen no more, and go when its calls have ended."""
        with self._lock:
            grace_s = DRAIN_S / 2 ** len(self._older)
            self._older.append(server)

        def drain() -> None:
            # Connections that it was given may still be shaking hands.
            self._stopping.wait(0.0 if at_once else HANDSHAKE_S)
            server.shut_down(grace_s)
            with self._lock:
                self._older.remove(server)

        server.drain = threads.Thread(f"marble-drain-{self._node_id}", drain)
        server.drain.start()

    def stop(self, end: float) -> bool:
        """Cancel all calls and free the port, until `end` of the clock; False if a handler hangs in its own code."""
        self._stopping.set()
        with self._reopening, self._lock:
            older = list(self._older)
        # A thread of its own waits for the handlers, since one of them may never look at its stream.
        stopper = threads.Thread(f"marble-stop-{self._node_id}", lambda: self._server.shut_down(0.0))
        stopper.start_if_possible()
        if not threads.has_begun(stopper):
            self._server.shut_down(0.0)
        if older:
            # Their calls cannot be cancelled any more: they are in a shutdown that waits. Their connections can be broken.
            self._connections.drop()
            for server in older:
                server.server_limits.break_sockets()
        ended = True
        for server, thread in [(self._server, stopper), *((each, each.drain) for each in older)]:
            if not threads.has_begun(thread):
                continue
            thread.join(max(0.0, end - self._clock.monotonic()))
            if thread.is_alive():
                server.leave()
                _log.warning("node %d stops although a handler of its port has not ended", self._node_id)
                ended = False
        if self._thread is not None:
            self._thread.join(max(0.0, end - self._clock.monotonic()))
        self._connections.close()
        return ended

    def abandon(self) -> None:
        """In a forked child: gRPC's threads are not here, so that every destructor would hang."""
        self._connections.abandon()
        for server in (self._server, *self._older):
            if server.leave():
                leave_connections(self.port, server.server_limits.sockets)

    def _watch(self) -> None:
        while not self._stopping.wait(WATCH_S):
            attempt("the watch over the port", self.check, self._failures)
            if self._owed:
                attempt("the watch over the port", self.reopen, self._failures)

    def check(self) -> None:
        """Count what was refused, and drop who does not read, or is one too many."""
        self._connections.relieve()
        with self._lock:
            servers = [self._server, *self._older]
            refused = sum(server.server_limits.refused for server in servers)
            more, self._seen = max(0, refused - self._seen), refused
            self._oversized.add(more)
            gone = sum(server.server_limits.dropped for server in servers)
            dropped, self._gone = gone - self._gone, gone
        if more:
            _log.warning(
                "node %d refused messages that are too large (%d so far)", self._node_id, self._oversized.value
            )
        if dropped > 0:
            self._note_slow(dropped)
        slow = [peer for server in servers for peer in server.server_limits.slow(self._options.slow_reader_s)]
        addresses = {address for peer in slow if (address := address_of(peer)) is not None}
        if addresses:
            self._note_slow(self._connections.drop(addresses))

    def _note_slow(self, dropped: int) -> None:
        self._slow.add(dropped)
        _log.warning(
            "node %d dropped %d connections whose client has not read for %.0f s", self._node_id, dropped, self._options.slow_reader_s
        )  # fmt: skip
