"""All of this package for one node: made, started and stopped together.

Rule 1: whoever embeds a node holds a `Monitoring`, not its parts. Without a configured port there is none, and the rest works.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Callable, Mapping
from typing import Any

from marble.config import HttpConfig
from marble.transport.security.exposure import Exposure
from marble.transport.security.files import Security
from marble.transport.security.validity import Validity
from marble.web import prometheus
from marble.web.application import Data, picture
from marble.web.health import Check
from marble.web.http import HttpServer
from marble.web.observer import ObservedNode, ObservedTransport, Observer


class Monitoring:
    """Health, metrics and perhaps the HTTP port of one node. `start` and `stop` belong to one caller; the rest is thread-safe.

    Parameters
    ----------
    node, node_id, directory, links, certificates
        As of `marble.web.observer.Observer`.
    http
        The port, which is taken at once; None: no port.
    security, trusted_network
        As for `HttpServer`.
    flight_port
        How far the node's Flight port is exposed, if it has one.

    Raises
    ------
    UsageError, UnavailableError
        If the port cannot be had.
    """

    def __init__(
        self,
        node: ObservedNode,
        node_id: int,
        directory: str | os.PathLike[str],
        links: ObservedTransport | None = None,
        *,
        http: HttpConfig | None = None,
        security: Callable[[], Security] = Security,
        trusted_network: bool = False,
        flight_port: Exposure | None = None,
        certificates: Callable[[], Mapping[str, Validity]] = dict,
    ) -> None:
        self._observer = Observer(node, node_id, directory, links, certificates=certificates)
        self._pages = {} if http is None else dict(http.pages)
        self._server = (
            None if http is None else HttpServer(self._observer, http, security, trusted_network=trusted_network)
        )
        self._ports = [] if flight_port is None else [flight_port]
        if self._server is not None and not self._server.exposure.loopback:
            self._ports.append(self._server.exposure)

    def start(self) -> None:
        """Look at the node, which must have been started, and answer."""
        self._observer.start()
        if self._server is not None:
            self._server.start()

    def show(self, data: Data) -> None:
        """Let the page, if there is one, show tables."""
        if self._server is not None:
            self._server.show(data)

    def stop(self) -> None:
        """Free the port and end all threads. Idempotent."""
        if self._server is not None:
            self._server.stop()
        self._observer.stop()

    @property
    def url(self) -> str | None:
        """Of the page, if there is one."""
        return None if self._server is None else self._server.url

    def health(self) -> dict[str, Check]:
        """How each component is, as of now."""
        return self._observer.health()

    def metrics_text(self) -> str:
        """All metrics, as Prometheus reads them."""
        return prometheus.text(self._observer)

    def picture(self, after: float = -1.0, names: bool = True) -> dict[str, Any]:
        """What the page shows, as values for JSON; of the history what is later than `after` (``uptime_s``)."""
        open_ports = [dataclasses.asdict(port) for port in self._ports if port.missing]
        return picture(self._observer, after, self._pages, names) | {"open_ports": open_ports}
