"""The HTTP port of a node. `marble.web.application` answers its requests, one for each connection, within `HttpLimits`."""

from __future__ import annotations

import socket
from collections.abc import Callable
from typing import Final

from marble.config import HttpConfig, format_endpoint, parse_endpoint
from marble.errors import UnavailableError, UsageError
from marble.runtime.ports import said_of
from marble.transport.security.files import Security
from marble.web.application import Application, Data, HttpLimits
from marble.web.authority import HttpAccess
from marble.web.observer import Observer
lazy from marble.web.listener import Listener


class HttpServer:
    """The port of one node. `start` and `stop` belong to one caller.

    Parameters
    ----------
    observer
        The source of health, metrics and status.
    config
        Where to listen, and links to the others' pages.
    security
        Returns the node's current certificates and tokens; see `HttpAccess`.
    limits
        The resources that untrusted clients can take.
    trusted_network
        Whether the port may listen beyond loopback without TLS and authentication.

    Raises
    ------
    UsageError
        If the endpoint is malformed, names an address that this machine does not have, or must not be opened with this security.
    UnavailableError
        If the port is in use.
    """

    def __init__(
        self,
        observer: Observer,
        config: HttpConfig,
        security: Callable[[], Security] = Security,
        limits: HttpLimits | None = None,
        *,
        trusted_network: bool = False,
    ) -> None:
        host, port = parse_endpoint(config.endpoint, free_port=True)
        name, limits = f"marble-http-{observer.node_id}", limits or HttpLimits()
        refused = observer.metrics.counter("http_refused")
        try:
            access = HttpAccess(config.endpoint, security, observer.metrics, trusted_network=trusted_network)
            self._application = Application(observer, config.pages, access, limits)
            self._listener = Listener(name, (host, port), self._application, access.tls_context, limits, refused)
        except OSError as error:
            kind = UsageError if isinstance(error, socket.gaierror) or "assign" in str(error) else UnavailableError
            raise kind(f"cannot listen on {config.endpoint} for HTTP: {said_of(error)}") from None
        self._access = access
        self.exposure: Final = access.exposure
        self.endpoint: Final = format_endpoint(host, self._listener.bind_addr[1])
        """``host:port``, with the port that was taken."""

    def show(self, data: Data) -> None:
        """Let the page show tables, too."""
        self._application.data = data

    @property
    def url(self) -> str:
        """Of the page."""
        host, port = parse_endpoint(self.endpoint)
        scheme = "https" if self._access.needs_tls else "http"
        # A wildcard address includes loopback.
        return f"{scheme}://{format_endpoint({'0.0.0.0': '127.0.0.1', '::': '::1'}.get(host, host), port)}/"

    def start(self) -> None:
        """Answer, on threads of its own."""
        self._listener.start()

    def stop(self, timeout_s: float = 2.0) -> None:
        """Free the port and close what is open. Idempotent."""
        self._listener.stop(timeout_s)
