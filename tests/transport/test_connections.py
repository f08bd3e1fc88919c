"""The connections of a port, found among all descriptors of a process."""

from __future__ import annotations

import fcntl
import os
import socket
import subprocess
import sys
import threading
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from marble.runtime import descriptors
from marble.transport.port import connections
from marble.transport.port.connections import Connections, address_of, sockets

DEADLINE_S = 30.0


def is_ended(connection: socket.socket) -> bool:
    try:
        return connection.recv(1, socket.MSG_DONTWAIT) == b""
    except BlockingIOError:
        return False


@pytest.mark.parametrize(
    ("peer", "address"),
    [
        ("ipv4:127.0.0.1:50000", ("127.0.0.1", 50000)),
        ("ipv6:%5B::1%5D:50000", ("::1", 50000)),
        ("ipv6:[fe80::1%25eth0]:7", ("fe80::1", 7)),
        ("unix:/run/x", None),
        ("ipv4:127.0.0.1:x", None),
        ("", None),
    ],
)
def test_peers_are_found_by_their_address(peer: str, address: tuple[str, int] | None) -> None:
    assert address_of(peer) == address


def test_only_accepted_connections_of_a_port_are_dropped() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, closing(Connections(server.getsockname()[1])) as found:
        with socket.create_connection(server.getsockname(), DEADLINE_S) as caller, server.accept()[0] as accepted:
            assert found.drop({("127.0.0.1", 1)}) == 0
            assert found.drop({caller.getsockname()}) == 1
            assert caller.recv(1) == b""
            assert accepted.fileno() != -1
    assert found.relieve not in descriptors.relievers


def test_a_limit_that_is_lowered_below_the_spare_descriptor_fails_nobody_who_asks_for_relief() -> None:
    """He may be writing the log."""
    program = """
import resource, socket
from marble.transport.port.connections import Connections
server = socket.create_server(("127.0.0.1", 0))
found = Connections(server.getsockname()[1])
resource.setrlimit(resource.RLIMIT_NOFILE, (server.fileno() + 1,) * 2)
found.relieve()
"""
    done = subprocess.run([sys.executable, "-P", "-c", program], capture_output=True, text=True, timeout=DEADLINE_S)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize(("used", "dropped"), [(14, 0), (15, 3), (16, 4), (99, 5)])
def test_those_silent_longest_go_when_descriptors_are_short(
    monkeypatch: pytest.MonkeyPatch, used: int, dropped: int
) -> None:
    with ExitStack() as stack:
        server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        found = stack.enter_context(closing(Connections(server.getsockname()[1])))
        callers = [stack.enter_context(socket.create_connection(server.getsockname())) for _ in range(7)]
        accepted = [stack.enter_context(server.accept()[0]) for _ in callers]
        for caller, other in zip(callers[::-1], accepted[::-1], strict=True):
            threading.Event().wait(0.03)  # The kernel counts in steps of up to 10 ms.
            caller.send(b"a")
            assert other.recv(1) == b"a"
        monkeypatch.setattr(connections, "KEPT", 2)
        monkeypatch.setattr(descriptors, "count", lambda: used)
        monkeypatch.setattr(descriptors, "limit", lambda: 16)
        found.relieve()
        assert [is_ended(each) for each in accepted] == [False] * (7 - dropped) + [True] * dropped


def test_the_program_keeps_its_locks_and_its_blocking_sockets(tmp_path: Path) -> None:
    """SQLite and DuckDB lock their files so."""
    take = "import fcntl, sys; fcntl.lockf(open(sys.argv[1], 'a'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
    with (tmp_path / "locked").open("w") as file, socket.socket() as blocking:
        fcntl.lockf(file, fcntl.LOCK_EX)
        socket.setdefaulttimeout(DEADLINE_S)
        try:
            assert blocking.fileno() in [number for number, _ in sockets()]
        finally:
            socket.setdefaulttimeout(None)
        assert os.get_blocking(blocking.fileno())
        other = subprocess.run([sys.executable, "-c", take, file.name], capture_output=True, timeout=DEADLINE_S)
        assert b"BlockingIOError" in other.stderr
