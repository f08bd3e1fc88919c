"""Authenticates requests to the HTTP port with the tokens and certificates of the node's Flight port.

Health needs no credentials, because supervisors have none. Everything else needs what the Flight port would demand.
"""

from __future__ import annotations

import datetime
import ipaddress
import ssl
from collections.abc import Callable, Mapping
from typing import Any

from marble.errors import UnauthenticatedError
from marble.runtime.metrics import Metrics
from marble.transport.security.exposure import Callers, check_exposure
from marble.transport.security.files import Security, Tls, bearer_token
from marble.transport.security.tokens import ANYONE, Principal


class HttpAccess:
    """The access rules of the HTTP port at `endpoint`. Thread-safe.

    Parameters
    ----------
    security
        Returns the node's current certificates and tokens.
    metrics
        Counts wrong tokens as ``transport_unauthenticated``, as the Flight port does.

    Raises
    ------
    UsageError, socket.gaierror
        As `check_exposure`.
    """

    def __init__(
        self, endpoint: str, security: Callable[[], Security], metrics: Metrics, *, trusted_network: bool
    ) -> None:
        self.exposure = check_exposure(endpoint, security(), Callers.CLIENTS, trusted_network=trusted_network)
        self.needs_tls = self.exposure.untrusted or security().demands_certificates
        """Whether only health is served without TLS."""
        self._security = security
        self._refused = metrics.counter("transport_unauthenticated")
        self._context: tuple[Tls, ssl.SSLContext] | None = None

    def tls_context(self) -> ssl.SSLContext | None:
        """The context for HTTPS with the current certificate. None if the node has no TLS."""
        tls, known = self._security().tls, self._context
        if tls is None:
            return None
        if known is None or known[0] != tls:
            known = self._context = tls, tls.server_context()
        return known[1]

    def principal(self, authorization: str | None, certificate: Mapping[str, Any] | None) -> Principal:
        """The client with this ``Authorization`` header and this verified certificate. Raises UnauthenticatedError if it is unknown."""
        security = self._security()
        if security.demands_certificates and not certificate:
            raise UnauthenticatedError("this node demands a client certificate")
        if security.tokens is None:
            return ANYONE
        now = datetime.datetime.now(datetime.UTC)
        if authorization is None and certificate:
            found = security.tokens.find_certificate(_name_in(certificate), now)
        else:
            found = security.tokens.find(bearer_token(authorization or "") or "", now)
        if found is None:
            self._refused.add(authorization is not None)
            raise UnauthenticatedError("send a token: Authorization: Bearer ...")
        return found


def _name_in(certificate: Mapping[str, Any]) -> str:
    """The name that gRPC reports for a certificate: its first alternative name, or else its common name."""
    for kind, name in certificate.get("subjectAltName", ()):
        if kind == "IP Address":
            return str(ipaddress.ip_address(name))
        if kind in ("DNS", "URI", "email"):
            return str(name)
    return next((name for part in certificate["subject"] for key, name in part if key == "commonName"), "")
