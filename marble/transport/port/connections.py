"""The sockets of a node's port, which gRPC owns and does not show: they are found among the descriptors of this process.

Rule 1: the program around the node notices nothing of that search.
Rule 2: gRPC accepts any number of connections. Before they leave no descriptor for files, those are dropped that have been silent longest:
mostly no call is open there, and their clients connect again when they have one.
Rule 3: a machine that vanishes closes nothing. The kernel asks after silent connections, and ends those whose other end does not answer.
"""

from __future__ import annotations

import contextlib
import ctypes
import logging
import os
import socket
import stat
import struct
import threading
import urllib.parse
from collections.abc import Iterator
from typing import Final

from marble.runtime import descriptors, forks

CROWDED: Final = 7 / 8
RELIEVED: Final = 3 / 4
"""Shares of the descriptors that the process may have. With more than the first, connections are dropped until it has the second."""

KEPT: Final = 32
"""So many stay whatever else takes the descriptors. Those of peers are among them, for their heartbeats."""

PROBE_AFTER_S: Final = 10
PROBE_EVERY_S: Final = 2
PROBES: Final = 10
"""Of TCP's keepalive. gRPC has the kernel give up after 20 s, and by then several must have been sent: one may be lost."""

_SO_ATTACH_REUSEPORT_CBPF: Final = 51
_BPF_RETURN: Final = 0x06
"""Linux's names for them; Python has none."""

_LAST_DATA_RECV: Final = struct.Struct("52xI")
"""Of Linux's ``tcp_info``: milliseconds since something came."""

_TCP: Final = (socket.AF_INET, socket.AF_INET6)
_log = logging.getLogger("marble.transport")

Address = tuple[str, int]


class _Spare:
    """A descriptor to copy others to, one at a time. That works also when the process has no more."""

    def __init__(self) -> None:
        self._nothing = os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC)
        try:
            self._copy = os.dup(self._nothing)
        except OSError:
            os.close(self._nothing)
            raise

    def sockets(self, families: tuple[int, ...]) -> Iterator[tuple[int, socket.socket]]:
        """See `sockets`."""
        for number in descriptors.numbers():
            try:
                # Closing the copy of a file would end the locks that a library of the program holds on it.
                if not stat.S_ISSOCK(os.fstat(number).st_mode):
                    continue
                os.dup2(number, self._copy, inheritable=False)
                # With that flag Python leaves the socket as it is; else it would apply the program's default timeout.
                found = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=self._copy)
            except OSError:
                self._clear()  # The number means something else by now.
                continue
            try:
                if found.family in families and found.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE) == found.type:
                    yield number, found
            finally:
                found.detach()
                self._clear()

    def _clear(self) -> None:
        with contextlib.suppress(OSError):  # The process's limit was lowered below its number.
            os.dup2(self._nothing, self._copy, inheritable=False)

    def close(self) -> None:
        os.close(self._copy)
        os.close(self._nothing)


def sockets(*families: int) -> Iterator[tuple[int, socket.socket]]:
    """This process's stream sockets of `families`, else those of TCP: each descriptor, and a copy that holds until the next."""
    with contextlib.closing(_Spare()) as spare:
        yield from spare.sockets(families or _TCP)


class Connections:
    """Those that this process has accepted at `port`. Thread-safe. To be closed; from then on it does nothing."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._lock = threading.Lock()
        self._spare: _Spare | None = _Spare()
        descriptors.relievers.append(self.relieve)

    def drop(self, peers: set[Address] | None = None) -> int:
        """Break those with `peers`, or all; how many these were. Whoever reads or writes there, gRPC in this case, sees them end."""
        with self._lock:
            return self._drop(peers)

    def relieve(self) -> None:
        """Keep rule 2."""
        with self._lock:
            used, limit = descriptors.count(), descriptors.limit()
            if used <= limit * CROWDED:
                return
            silent = sorted(((_silent_ms(each), peer) for peer, each in self._each()), reverse=True)
            dropped = self._drop({peer for _, peer in silent[:-KEPT][: used - int(limit * RELIEVED)]})
        if dropped:
            _log.warning("%d connections were dropped, those idle longest: %s", dropped, descriptors.advice())

    def close(self) -> None:
        """Idempotent."""
        with self._lock:
            self.abandon()

    def abandon(self) -> None:
        """`close` in a forked child, where the lock may be held for ever."""
        spare, self._spare = self._spare, None
        if spare is not None:
            descriptors.relievers.remove(self.relieve)
            spare.close()

    def _drop(self, peers: set[Address] | None) -> int:
        dropped = 0
        for peer, connection in self._each():
            if peers is None or peer in peers:
                with contextlib.suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)
                    dropped += 1
        return dropped

    def _each(self) -> Iterator[tuple[Address, socket.socket]]:
        for _, connection in () if self._spare is None else self._spare.sockets(_TCP):
            try:
                name, other = connection.getsockname(), connection.getpeername()
            except OSError:
                continue  # It listens, or is gone by now.
            if name[1] == self._port:
                yield (other[0].removeprefix("::ffff:"), other[1]), connection


def _silent_ms(connection: socket.socket) -> int:
    try:
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_DATA_RECV.size)
        return int(_LAST_DATA_RECV.unpack(info)[0])
    except OSError, struct.error:
        return 0  # A sandbox may not say.


def address_of(peer: str) -> Address | None:
    """Host and port of a `peer` as gRPC names one: ``ipv4:127.0.0.1:50000``, ``ipv6:%5B::1%5D:50000``. None for others."""
    family, _, rest = peer.partition(":")
    host, _, port = urllib.parse.unquote(rest).rpartition(":")
    if family not in ("ipv4", "ipv6") or not port.isascii() or not port.isdigit():
        return None
    return host.strip("[]").partition("%")[0], int(port)


def keep_alive(*ports: int) -> None:
    """Keep rule 3 at these `ports`: for the connections that are there, and, by those that listen, for all that come."""
    with contextlib.suppress(OSError):  # There is no descriptor to look with: the server is worth more.
        for _, found in sockets():
            with contextlib.suppress(OSError):  # It is gone by now, or a sandbox knows no such thing.
                if found.getsockname()[1] in set(ports) - {0}:
                    found.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, PROBE_AFTER_S)
                    found.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, PROBE_EVERY_S)
                    found.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, PROBES)
                    found.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)


def share_port(port: int) -> None:
    """Let the server of this process that listens at `port` be joined by another one.

    It began without SO_REUSEPORT, so that no other process could listen there too by accident. Linux lets it be set later.
    """
    for listener in _listeners(port):
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)


def prefer_newest(port: int) -> None:
    """Of two servers that listen at `port`, let the newer one get all connections from now on.

    The kernel would spread them, and those that it gave to the older one would be cut when that one stops to listen. A filter for the
    group of sockets says which is chosen: always the second. Where there is none of that number any more, the kernel takes another.
    """
    choose_second = ctypes.create_string_buffer(struct.pack("HBBI", _BPF_RETURN, 0, 0, 1))
    program = struct.pack("HP", 1, ctypes.addressof(choose_second))
    for listener in _listeners(port):
        with contextlib.suppress(OSError):
            listener.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_REUSEPORT_CBPF, program)


def count_listeners(port: int) -> int:
    """How many sockets of this process listen at `port`, at most at one address."""
    addresses = [listener.getsockname()[0] for listener in _listeners(port)]
    return max(map(addresses.count, addresses), default=0)


def _listeners(port: int) -> Iterator[socket.socket]:
    for _, found in sockets():
        if found.getsockname()[1] == port and found.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            yield found


def leave_connections(port: int, plain: tuple[int, bytes] = (0, b"")) -> None:
    """In a forked child: give up its copies of what listens at `port` and at the `plain` sockets, and of what was accepted there.

    The parent's stay as they are.
    """
    ports = {port, plain[0]} - {0}
    for descriptor, found in sockets(*_TCP, socket.AF_UNIX):
        with contextlib.suppress(OSError):
            own = found.getsockname()
            if own == b"\0" + plain[1] if found.family == socket.AF_UNIX else own[1] in ports:
                # No other thread is here yet that could give the number another meaning.
                forks.leave(descriptor)
