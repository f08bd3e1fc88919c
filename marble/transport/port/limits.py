"""What a stranger may send and for how long one may keep a node waiting: the limits that Arrow's server has no setting for.

``gate.pxi`` applies them inside the server, on the layouts of one release of Arrow; `ServerLimits` is its Python side,
and knows on which releases that was tried.

Rule 1: on any other release, and wherever Arrow or gRPC are not laid out as known, the server is Arrow's own: messages of any size
are taken, and compressed batches are unpacked before they are measured. Such a server must authenticate its callers.
Rule 2: who does not read what it asked for is dropped with its connection: gRPC lets nobody else cancel a call that waits in a write.
"""

from __future__ import annotations

import itertools
from typing import Final

import pyarrow as pa

from marble._core.net import (
    add_gate,
    ask_gate,
    break_sockets,
    drop_gate,
    gate_sockets,
    register_gates,
    slow_peers,
    spin_ucx,
)

TRIED: Final = ("27.0.",)
"""Releases of pyarrow on which the gate was tried."""

NO_LIMITS: Final = f"they need pyarrow {TRIED[-1]}x as PyPI builds it, and this {pa.__version__} is different"
"""Why the limits do not hold, if they do not."""

MESSAGE_MARGIN_BYTES: Final = 4 * 1024 * 1024
"""What a gRPC message holds beside the buffers of its batch: headers of columns, and ``app_metadata``."""

SCHEMA_BYTES_MAX: Final = 4 * 1024 * 1024
"""The message of a schema: twice what the largest table's takes (4096 fields with names of 256 bytes), the rest is for metadata,
which is dropped. Arrow's objects for a schema of as many fields as fit take some 20 MiB."""

MESSAGE_BYTES_MAX: Final = 2**31 - 1
"""gRPC counts in a C int."""

_numbers = itertools.count(1)
_registered: list[bool] = []


class ServerLimits:
    """Limits of one server, from before it is made until `close`.

    Parameters
    ----------
    unpacked_bytes_max
        Bytes of a record batch when it is unpacked; a message that is not compressed has `MESSAGE_MARGIN_BYTES` more.
    shares_port
        Whether it takes over a port from another server of this process; see `marble.transport.port.connections.share_port`.
    sockets
        Which plain sockets its clients may use, see `TransportOptions`.
    ucx
        Whether UCX goes beside them, see there.
    ucx_spin_us
        How long who waits for a message over UCX, in this process, asks for it again and again before he sleeps.
    slow_reader_s
        After this long a client of its plain sockets that takes nothing is dropped. See `slow` for others.
    """

    def __init__(
        self,
        unpacked_bytes_max: int,
        *,
        shares_port: bool = False,
        sockets: str = "auto",
        ucx: str = "off",
        ucx_spin_us: int = 0,
        slow_reader_s: float = 120.0,
    ) -> None:
        self._number = next(_numbers)
        self._used = pa.__version__.startswith(TRIED)
        if self._used:
            if not _registered:
                register_gates()
                _registered.append(True)
            message_bytes_max = min(MESSAGE_BYTES_MAX, unpacked_bytes_max + MESSAGE_MARGIN_BYTES)
            if ucx != "off":
                spin_ucx(ucx_spin_us)
            slow_ms = max(1, round(slow_reader_s * 1000))
            add_gate(
                self._number,
                message_bytes_max,
                unpacked_bytes_max,
                SCHEMA_BYTES_MAX,
                shares_port,
                slow_ms,
                sockets,
                ucx,
            )

    def location(self, endpoint: str, *, tls: bool) -> str:
        """Where a server with these limits is to listen: a Flight URI."""
        if not self._used:
            return f"{'grpc+tls' if tls else 'grpc'}://{endpoint}"
        return f"{'marble+tls' if tls else 'marble'}://{endpoint}?gate={self._number}"

    @property
    def holds(self) -> bool:
        """Whether gRPC took the limits; asked when the server is made."""
        return self._used and ask_gate(self._number)[1] == 1

    @property
    def looks_inside(self) -> bool:
        """Whether the last stream that came in is looked at before it is unpacked."""
        return self._used and ask_gate(self._number)[2] == 1

    @property
    def missed_stream(self) -> bool:
        """Whether the last stream that came in could not be looked at, because its reader has an unknown layout."""
        return self._used and ask_gate(self._number)[2] == -1

    @property
    def refused(self) -> int:
        """Messages that were refused before they were unpacked."""
        return ask_gate(self._number)[0] if self._used else 0

    @property
    def dropped(self) -> int:
        """Clients of plain sockets that were dropped because they took nothing."""
        return ask_gate(self._number)[3] if self._used else 0

    @property
    def sockets(self) -> tuple[int, bytes]:
        """Where its clients find plain sockets: a port of TCP, or 0, and the name of a Unix socket, or nothing."""
        return gate_sockets(self._number) if self._used else (0, b"")

    def break_sockets(self) -> None:
        """Break off the calls on plain sockets, of a server that waits for their end."""
        if self._used:
            break_sockets(self._number)

    def slow(self, seconds: float) -> list[str]:
        """Who has kept this server waiting in a write for longer than `seconds`, as gRPC names them."""
        return slow_peers(self._number, seconds) if self._used else []

    def close(self) -> None:
        """Forget the limits. Idempotent."""
        if self._used:
            drop_gate(self._number)
