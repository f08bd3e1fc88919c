"""Serves a WSGI function on a port that speaks both HTTP and HTTPS. cheroot parses the requests and writes the responses.

cheroot's accept loop is not used. It does the TLS handshake on the accepting thread, where one idle client delays every health
probe, and it has no deadline for a whole request.

Threads: ``NAME`` accepts; ``NAME-call`` (one for each open connection) answers.
"""

from __future__ import annotations

import contextlib
import logging
import math
import select
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final
from wsgiref.types import WSGIApplication

from cheroot import wsgi
from cheroot.server import HTTPConnection, HTTPRequest

from marble.runtime import descriptors, forks
from marble.runtime.metrics import Counter
from marble.runtime.pool import Pool
from marble.web.application import PEER_CERTIFICATE, HttpLimits

logger = logging.getLogger("marble.server")

TLS_HANDSHAKE: Final = b"\x16"
"""The first byte that a TLS client sends. HTTP and HTTPS share the port, so that health probes need no certificates."""

DEADLINE_CHECK_MS: Final = 200


class Listener(wsgi.Server):
    """Listens at `place` from its creation until `stop`. Raises OSError if it cannot."""

    software = "marble"
    can_add_keepalive_connection = False

    def __init__(
        self,
        name: str,
        place: tuple[str, int],
        application: WSGIApplication,
        tls_context: Callable[[], ssl.SSLContext | None],
        limits: HttpLimits,
        refused: Counter,
    ) -> None:
        family, _, _, _, address = socket.getaddrinfo(*place, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)[0]
        self.socket = socket.create_server(address, family=family, dualstack_ipv6=family == socket.AF_INET6)
        forks.hold(self.socket.fileno())
        super().__init__(self.socket.getsockname()[:2], application, server_name=self.software)
        # cheroot's registry of statistics would keep the node in memory for ever.
        vars(logging)["statistics"].pop(f"Cheroot HTTPServer {id(self)}")
        self.ready = True
        self.max_request_header_size = limits.request_bytes_max
        self._tls_context = tls_context
        self._limits = limits
        self._refused = refused
        self._open: dict[socket.socket, float] = {}
        """The deadline of each open connection."""
        self._acceptor = threading.Thread(target=self.serve, name=name, daemon=True)
        self._threads = Pool(f"{name}-call", limits.connections_max)

    def start(self) -> None:
        """Answer on threads of its own."""
        self._acceptor.start()

    def serve(self) -> None:
        # Under gevent, `accept` can wait only on the thread that created the socket.
        waiting = select.poll()
        waiting.register(self.socket, select.POLLIN)
        while self.ready:
            try:
                if waiting.poll(DEADLINE_CHECK_MS) and self.ready:
                    self._admit(self.socket.accept()[0])
            except OSError:
                time.sleep(descriptors.LOOK_AGAIN_S)  # No event tells of a free descriptor.
            self._cut_overdue(time.monotonic())
        self._cut_overdue(math.inf)

    def stop(self, timeout_s: float = 2.0) -> None:
        """Free the port, cut open connections, and wait at most `timeout_s` for each kind of thread. Idempotent."""
        self.ready = False
        _cut(self.socket)  # Wakes `serve`.
        if self._acceptor.is_alive():
            self._acceptor.join(timeout_s)
        forks.release(self.socket.fileno())
        self.socket.close()
        self._threads.end()
        self._threads.join(timeout_s)

    def error_log(self, msg: str = "", level: int = 0, traceback: int = False) -> None:
        """cheroot reports the faults of clients here. They are untrusted input, and stay out of the normal log."""
        logger.debug("an HTTP request failed: %a", msg)

    def _admit(self, client: socket.socket) -> None:
        if len(self._open) >= self._limits.connections_max:
            self._refused.add()
            with self._connection(client) as connection:
                HTTPRequest(self, connection).simple_response("503 Service Unavailable")
            return
        self._open[client] = time.monotonic() + self._limits.request_s_max
        try:
            self._threads.submit(partial(self._answer, client))
        except RuntimeError:
            logger.exception("an HTTP connection was closed unanswered")
            del self._open[client]
            client.close()

    def _answer(self, client: socket.socket) -> None:
        try:
            # A copy, because wrapping detaches a socket, and because gevent ties one to the thread that created it.
            with client.dup() as stream:
                context, environment = self._tls_context(), {}
                if context is not None and stream.recv(1, socket.MSG_PEEK) == TLS_HANDSHAKE:
                    stream = context.wrap_socket(stream, server_side=True)
                    environment[PEER_CERTIFICATE] = stream.getpeercert()
                with self._connection(stream) as connection:
                    connection.ssl_env = environment
                    connection.communicate()
        except OSError as error:
            self.error_log(str(error))
        except Exception:
            logger.exception("a request could not be answered")
        finally:
            del self._open[client]
            client.close()

    def _cut_overdue(self, now: float) -> None:
        for client, deadline in self._open.copy().items():
            if deadline <= now:
                _cut(client)

    @contextlib.contextmanager
    def _connection(self, stream: socket.socket) -> Iterator[HTTPConnection]:
        # cheroot leaves `wfile` to the garbage collector, which would print the error of a failed write.
        with contextlib.closing(HTTPConnection(self, stream)) as connection, connection.wfile:
            yield connection


def _cut(stream: socket.socket) -> None:
    with contextlib.suppress(OSError):
        stream.shutdown(socket.SHUT_RDWR)
