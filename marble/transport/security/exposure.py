"""Decides whether a port may be opened with the security that its node has.

Invariant: a port that other machines can reach encrypts and authenticates, unless the user has declared the network trusted.
Every listener calls `check_exposure` before it binds. Plain sockets listen on the host of the Flight port, so that check covers them.
"""

from __future__ import annotations

import enum
import ipaddress
import socket
from dataclasses import dataclass
from typing import Final

from marble.errors import UsageError
from marble.transport.security.files import Security

TLS: Final = "TLS ([cluster] enable_ssl and [node.tls])"
PEER_AUTHENTICATION: Final = "authentication of nodes ([node] secret_file)"
CLIENT_AUTHENTICATION: Final = "authentication of clients ([node.tokens], or [node.tls] client_certificates)"


class Callers(enum.Flag):
    """Which callers a port serves."""

    PEERS = enum.auto()
    CLIENTS = enum.auto()
    ALL = PEERS | CLIENTS


@dataclass(frozen=True, slots=True)
class Exposure:
    """How far a port reaches, and which protections it lacks."""

    endpoint: str
    loopback: bool
    trusted_network: bool
    missing: tuple[str, ...]

    @property
    def untrusted(self) -> bool:
        """Whether callers on a network that is not trusted can reach the port."""
        return not self.loopback and not self.trusted_network


def check_exposure(endpoint: str, security: Security, callers: Callers, *, trusted_network: bool) -> Exposure:
    """Describe the port at `endpoint` (``host:port``).

    Raises
    ------
    UsageError
        If it must not be opened.
    socket.gaierror
        If its host has no address.
    """
    exposure = Exposure(endpoint, _is_loopback(endpoint), trusted_network, _missing(security, callers))
    if exposure.untrusted and exposure.missing:
        raise UsageError(
            f"refusing to listen on {endpoint}, which other machines can reach, without {', '.join(exposure.missing)}. "
            "Secure the node (`marble init DIR HOST...` writes all that it needs), or listen on 127.0.0.1. If everything that can reach "
            "this address may read and drop all data, set trusted_network = true in [cluster] (in Python: trusted_network=True)"
        )
    return exposure


def check_without_limits(exposure: Exposure, security: Security, callers: Callers, cause: str) -> None:
    """Raise UsageError if unauthenticated callers could send to a Flight port that cannot limit the size of messages."""
    if exposure.untrusted and not security.demands_certificates:
        # gRPC has read the whole request of a call by the time its token is checked.
        needed = "[node.tls] client_certificates = true"
    else:
        needed = " and ".join(each for each in _missing(security, callers) if each != TLS)
    if needed:
        raise UsageError(
            f"refusing to serve unauthenticated callers on {exposure.endpoint} without limits on their messages: {cause}. "
            f"Install that pyarrow, or add {needed}"
        )


def _missing(security: Security, callers: Callers) -> tuple[str, ...]:
    tls, certified = security.tls, security.demands_certificates
    # Any certificate can stand for a node only while it gives all rights anyway, that is without a tokens file.
    knows_peers = security.secret is not None or (
        tls is not None and certified and (bool(tls.peer_names) or security.tokens is None)
    )
    lacks = {
        TLS: tls is None,
        PEER_AUTHENTICATION: Callers.PEERS in callers and not knows_peers,
        CLIENT_AUTHENTICATION: Callers.CLIENTS in callers and security.tokens is None and not certified,
    }
    return tuple(name for name, lacking in lacks.items() if lacking)


def _is_loopback(endpoint: str) -> bool:
    """Whether all addresses of the host are loopback addresses: gRPC listens on each of them."""
    host = endpoint.rpartition(":")[0].strip("[]")
    try:
        found = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
    except UnicodeError as error:
        raise socket.gaierror(socket.EAI_NONAME, str(error)) from None
    return all(ipaddress.ip_address(address[0]).is_loopback for *_, address in found)
