"""What can be found out about a port without a call of Flight."""

from __future__ import annotations

import socket
import ssl
from collections.abc import Callable
from contextlib import AbstractContextManager

from marble.config import parse_endpoint


def takes_connections(address: str, timeout_s: float) -> bool:
    """Whether anybody listens at ``host:port``."""
    try:
        socket.create_connection(parse_endpoint(address), timeout_s).close()
    except OSError:
        return False
    return True


def answers_tls(connect: Callable[[], AbstractContextManager[socket.socket]]) -> bool:
    """Whether a TLS handshake succeeds on a new connection, nothing checked."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    try:
        with connect() as plain, context.wrap_socket(plain):
            return True
    except ssl.SSLError as error:
        # A peer that insists on our certificate has shown that it speaks TLS.
        return "ALERT" in (error.reason or "") and "WRONG_VERSION" not in (error.reason or "")
    except OSError:
        return False
