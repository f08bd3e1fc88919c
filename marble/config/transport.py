"""The way between the nodes: the table ``[cluster.transport]``."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from marble.config.values import check_int, shown
from marble.errors import UsageError

_MIB: Final = 2**20

COMPRESSIONS: Final = ("auto", "off", "lz4", "zstd")
SOCKETS: Final = ("auto", "tcp", "off")
UCX: Final = ("off", "auto", "on")

PROFILES: Final[Mapping[str, Mapping[str, int]]] = {
    "lan": {
        "connect_timeout_ms": 1_000,
        "silent_peer_ms": 5_000,
        "queue_bytes_max": 64 * _MIB,
        "snapshot_window_bytes_max": 16 * _MIB,
    },
    "wan": {
        # TCP, TLS and HTTP/2 take four round trips before the first byte, on a way that also loses packets.
        "connect_timeout_ms": 5_000,
        "silent_peer_ms": 15_000,
        # 320 MB/s at 200 ms.
        "queue_bytes_max": 128 * _MIB,
        "snapshot_window_bytes_max": 64 * _MIB,
    },
}
"""What a key means that is not given. Neither bounds what can be measured: windows grow and shrink by round trips."""


@dataclass(frozen=True, slots=True)
class TransportConfig:
    """Limits of the way between nodes: the table ``[cluster.transport]``. What is None comes from the profile.

    Invariants: after construction no field is None.

    Parameters
    ----------
    profile
        ``"lan"``, or ``"wan"`` for round trips of 50 to 200 ms, which also need a longer ``election_timeout_ms``.
    connect_timeout_ms
        Maximum time to connect to a peer. Most attempts end after a quarter of the election timeout.
    silent_peer_ms
        A stream is closed if the peer is unresponsive for this long, or for an election timeout if it usually responds
        much faster.
    queue_bytes_max
        Size of the send queue for each peer and kind of message.
    snapshot_window_bytes_max
        How much of a snapshot a node requests ahead while it fetches one.
    compression
        Compression of large payloads between nodes: ``"auto"`` (when it speeds up the transfer), ``"off"``, ``"lz4"``
        or ``"zstd"``.
    sockets
        Raw sockets for node and client streams, where they are directly reachable: ``"auto"`` (Unix sockets on the same
        machine, otherwise TCP), ``"tcp"``, or ``"off"`` (gRPC only).
    ucx
        UCX for streams that have a raw socket: ``"off"``, ``"auto"`` (if both machines have RDMA), or ``"on"`` (if both
        ends have the library). UCX cannot encrypt, so it is not used with TLS.
    ucx_spin_us
        How long a UCX receiver busy-polls before it sleeps. This lowers latency, but each active stream can use a whole
        CPU.

    Raises
    ------
    UsageError
        If a value is of the wrong type or out of bounds.
    """

    profile: str = "lan"
    connect_timeout_ms: int | None = None
    silent_peer_ms: int | None = None
    queue_bytes_max: int | None = None
    snapshot_window_bytes_max: int | None = None
    compression: str = "auto"
    sockets: str = "auto"
    ucx: str = "off"
    ucx_spin_us: int = 0

    def __post_init__(self) -> None:
        if not isinstance(self.profile, str) or self.profile not in PROFILES:
            known = " or ".join(f'"{name}"' for name in PROFILES)
            raise UsageError(f"[cluster.transport] profile must be {known}, not {shown(self.profile)}")
        if not isinstance(self.compression, str) or self.compression not in COMPRESSIONS:
            raise UsageError(
                f"[cluster.transport] compression must be one of {', '.join(COMPRESSIONS)}, not {shown(self.compression)}"
            )
        if not isinstance(self.sockets, str) or self.sockets not in SOCKETS:
            raise UsageError(
                f"[cluster.transport] sockets must be one of {', '.join(SOCKETS)}, not {shown(self.sockets)}"
            )
        if not isinstance(self.ucx, str) or self.ucx not in UCX:
            raise UsageError(f"[cluster.transport] ucx must be one of {', '.join(UCX)}, not {shown(self.ucx)}")
        for name, value in PROFILES[self.profile].items():
            if getattr(self, name) is None:
                object.__setattr__(self, name, value)
        where = "[cluster.transport] "
        check_int(f"{where}connect_timeout_ms", self.connect_timeout_ms, 10, 60_000)
        check_int(f"{where}ucx_spin_us", self.ucx_spin_us, 0, 1_000_000)
        check_int(f"{where}silent_peer_ms", self.silent_peer_ms, 100, 600_000)
        check_int(f"{where}queue_bytes_max", self.queue_bytes_max, _MIB, 2**40)
        check_int(f"{where}snapshot_window_bytes_max", self.snapshot_window_bytes_max, 2**16, 2**30)
