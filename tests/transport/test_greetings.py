"""How a call on a plain socket begins: nothing is said to who lacks the ticket's key, and neither end waits for the other for ever."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import socket
import ssl
import struct
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pyarrow.flight as fl
import pytest
from transport.pki import DEADLINE_S, LOCAL, Files, authority, client

from marble.commands.certs import issue
from marble.commands.demo.processes import find_free_ports
from marble.errors import UsageError
from marble.transport.link.open_transports import slowest_transport
from marble.transport.port.limits import ServerLimits
from marble.transport.security.files import PLAIN, Credentials
from marble.transport.wire.channel import CONNECT_MS
from marble.transport.wire.errors import STREAM_ERRORS, to_flight_error

TOKEN = "a-token-for-the-node-alone"
BEGINNINGS = {False: struct.pack("<IBBH", 256, 2, 0, 0), True: b"\x16\x03\x03\x10\x00"}
"""Of a frame of words, and of a record of TLS, whose rest takes longer than `DEADLINE_S` to trickle in."""


class Echo(fl.FlightServerBase):  # type: ignore[misc]  # pyarrow has no type hints
    """Without a gate before it, it answers the question for sockets itself, with `offer`."""

    def __init__(self, location: str, **offer: str) -> None:
        certificates = [issue(authority(), LOCAL, serves=True)] if "+tls" in location else None
        super().__init__(location, tls_certificates=certificates)
        self.endpoint, self._offer = f"127.0.0.1:{self.port}", offer

    def do_action(self, context: Any, action: fl.Action) -> Iterator[bytes]:
        offer = {"client": context.peer(), "uid": str(os.geteuid())} | self._offer
        if "unix" in offer and context.peer().encode() not in action.body.to_pybytes().split():
            offer = {}  # As a node does, so that the client asks again once it knows its end of the connection.
        yield b"".join(struct.pack("<I", len(text)) + text.encode() for pair in offer.items() for text in pair)

    def do_exchange(self, context: Any, descriptor: Any, reader: Any, writer: Any) -> None:
        for chunk in reader:
            writer.write_metadata(chunk.app_metadata)


@contextlib.contextmanager
def node_at(endpoint: str, sockets: str, tls: bool) -> Iterator[tuple[str, Any]]:
    """Its endpoint, and the address of its nearest plain socket."""
    with contextlib.closing(ServerLimits(1 << 20, sockets=sockets)) as limits:
        with Echo(limits.location(endpoint, tls=tls)) as node:
            port, name = limits.sockets
            yield node.endpoint, b"\0" + name if name else ("127.0.0.1", port)


@contextlib.contextmanager
def program_at(address: Any, serve: Callable[[socket.socket], Any]) -> Iterator[tuple[Any, Future[Any]]]:
    """Another program, which takes one connection: its address, and what `serve` makes of that."""

    def run() -> Any:
        with listener.accept()[0] as connection:
            listener.close()
            connection.settimeout(DEADLINE_S)
            return serve(connection)

    family = socket.AF_UNIX if isinstance(address, bytes) else socket.AF_INET
    with socket.create_server(address, family=family) as listener, ThreadPoolExecutor(1) as pool:
        listener.settimeout(DEADLINE_S)
        yield listener.getsockname(), pool.submit(run)


def carrier(endpoint: str, credentials: Credentials) -> tuple[str, str]:
    """Of a message and its echo."""
    with credentials.client(endpoint) as made:
        writer, reader = made.do_exchange(fl.FlightDescriptor.for_command(b""))
        writer.write_metadata(b"x")
        assert reader.read_chunk().app_metadata == b"x"
        writer.close()
    return credentials.way_to(endpoint)


def showing_a_certificate(directory: Path) -> Callable[[socket.socket], bytes]:
    """As any server of TLS does, which passes over a key that it does not know. Gives what it was told."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*Files(directory).pair("other", issue(authority("other"), ("elsewhere",), serves=True)))

    def hear(connection: socket.socket) -> bytes:
        with contextlib.suppress(OSError), context.wrap_socket(connection, server_side=True) as encrypted:
            return encrypted.recv(4096)
        return b""

    return hear


def is_dropped_while_it_trickles(connection: socket.socket, tls: bool) -> bool:
    end, pause = time.monotonic() + DEADLINE_S, threading.Event()
    try:
        connection.sendall(BEGINNINGS[tls])
        while time.monotonic() < end:
            connection.sendall(b"0")
            pause.wait(0.2)
    except ConnectionError:
        return True
    return False


def test_who_has_got_a_nodes_socket_since_its_restart_hears_no_token(tmp_path: Path) -> None:
    credentials = client(token=lambda: TOKEN)
    with node_at("127.0.0.1:0", "auto", True) as (endpoint, former):
        assert carrier(endpoint, credentials)[0] == "unix"
    with node_at(endpoint, "auto", True), program_at(former, showing_a_certificate(tmp_path)) as (_, heard):
        try:
            assert carrier(endpoint, credentials)[0] == "unix"
        finally:
            assert heard.result() == b""


def test_who_answers_at_the_port_in_the_place_of_the_node_hears_no_token(tmp_path: Path) -> None:
    with program_at(("127.0.0.1", 0), showing_a_certificate(tmp_path)) as ((_, port), heard):
        with Echo("grpc+tls://127.0.0.1:0", tcp=str(port), name="n", key="k" * 64, tls="1") as node:
            try:
                assert carrier(node.endpoint, client(token=lambda: TOKEN))[0] == "grpc"
            finally:
                assert heard.result() == b""


def test_a_node_that_went_while_it_was_asked_gets_streams_on_its_sockets_when_it_is_back() -> None:
    """They took gRPC for a second or more, and stayed there for good."""
    (port,) = find_free_ports(1)
    endpoint = f"127.0.0.1:{port}"
    with program_at(("127.0.0.1", port), lambda connection: connection.recv(4096)):
        with pytest.raises(fl.FlightUnavailableError):
            carrier(endpoint, PLAIN)
    with node_at(endpoint, "tcp", False):
        assert carrier(endpoint, PLAIN)[0] == "tcp"


@pytest.mark.parametrize("tls", [False, True])
@pytest.mark.parametrize(
    ("error", "why"),
    [
        (fl.FlightCancelledError("it stops"), "the node gave no answer"),
        (to_flight_error(UsageError("there is no action")), "the node refuses to name its sockets"),
    ],
    ids=["broke", "refused"],
)
def test_a_stream_uses_grpc_if_the_request_for_sockets_fails(error: Exception, why: str, tls: bool) -> None:
    class Failing(Echo):
        def do_action(self, context: Any, action: fl.Action) -> Iterator[bytes]:
            raise error

    with Failing(f"grpc{'+tls' * tls}://127.0.0.1:0") as node:
        assert carrier(node.endpoint, client() if tls else PLAIN) == ("grpc", why)


def test_a_socket_that_was_not_reached_says_nothing_of_the_next_node_at_that_place() -> None:
    port, closed = find_free_ports(2)
    with Echo(f"grpc://127.0.0.1:{port}", tcp=str(closed), name="n", key="k" * 64) as former:
        assert carrier(former.endpoint, PLAIN)[0] == "grpc"
    with node_at(former.endpoint, "tcp", False):
        assert carrier(former.endpoint, PLAIN)[0] == "tcp"


@pytest.mark.parametrize("tls", [False, True])
def test_a_stream_over_grpc_is_known_for_as_long_as_it_is_open(tls: bool) -> None:
    with (
        node_at("127.0.0.1:0", "off", tls) as (endpoint, _),
        (client() if tls else PLAIN).client(endpoint) as made,
    ):
        writer, _reader = made.do_exchange(fl.FlightDescriptor.for_command(b""))
        with writer:
            assert slowest_transport([endpoint]) == ("grpc", "the node offers no plain sockets")
        assert slowest_transport([endpoint]) == ("", "")


def test_a_quick_stream_does_not_hide_a_slow_one_that_began_before_it() -> None:
    def greet(connection: socket.socket) -> None:
        connection.recv(4096)
        connection.sendall(struct.pack("<IBBH", 64, 2, 0, 0) + b"k" * 64)
        while connection.recv(4096):
            continue

    (closed,) = find_free_ports(1)
    with (
        Echo("grpc://127.0.0.1:0", tcp=str(closed), name="n", key="k" * 64) as node,
        program_at(("127.0.0.1", 0), greet) as ((_, port), _),
        program_at(f"\0marble-test-{port}".encode(), lambda connection: None),
        PLAIN.client(node.endpoint) as made,
        contextlib.ExitStack() as streams,
    ):

        def begin() -> fl.FlightStreamReader:
            writer, reader = made.do_exchange(fl.FlightDescriptor.for_command(b""))
            streams.callback(pytest.raises, fl.FlightCancelledError, writer.close)
            streams.callback(reader.cancel)
            return reader

        slow = begin()
        node._offer |= {"tcp": str(port), "unix": f"marble-test-{port}"}
        with ThreadPoolExecutor(1) as pool:
            pool.submit(begin).result()
        way, why = slowest_transport([node.endpoint])
        assert (way, why.split(",")[0]) == ("grpc", f"1 of 2 streams: its port {closed}")
        slow.cancel()
        assert slowest_transport([node.endpoint]) == ("tcp", "its Unix socket did not answer when the stream began")


@pytest.mark.parametrize(("uid", "way"), [(os.geteuid(), "unix"), (os.geteuid() + 1, "grpc")])
def test_a_unix_socket_is_used_only_if_the_user_of_the_node_owns_it(uid: int, way: str) -> None:
    def greet(connection: socket.socket) -> bytes:
        if not connection.recv(4096):
            return b""
        connection.sendall(struct.pack("<IBBH", 64, 2, 0, 0) + b"k" * 64)
        return connection.recv(4096)

    name = f"marble-test-{os.getpid()}-{uid}"
    with program_at(f"\0{name}".encode(), greet) as (_, call):
        with Echo("grpc://127.0.0.1:0", unix=name, uid=str(uid), name="n", key="k" * 64) as node:
            with contextlib.suppress(*STREAM_ERRORS):  # Nothing serves the call on that socket.
                carrier(node.endpoint, Credentials(token=lambda: TOKEN))
        assert PLAIN.way_to(node.endpoint)[0] == way
        assert (TOKEN.encode() in call.result()) == (way == "unix")


def test_a_slow_answer_to_the_question_leaves_the_greeting_its_time() -> None:
    """A busy node was taken for one behind a firewall."""

    def dawdle() -> None:
        threading.Event().wait(0.55 * CONNECT_MS / 1000)

    class Busy(Echo):
        def do_action(self, context: Any, action: fl.Action) -> Iterator[bytes]:
            dawdle()
            yield from super().do_action(context, action)

    def greet(connection: socket.socket) -> bytes:
        connection.recv(4096)
        dawdle()
        connection.sendall(struct.pack("<IBBH", 64, 2, 0, 0) + b"k" * 64)
        return connection.recv(4096)

    with program_at(("127.0.0.1", 0), greet) as ((_, port), call):
        with Busy("grpc://127.0.0.1:0", tcp=str(port), name="n", key="k" * 64) as node:
            with pytest.raises(STREAM_ERRORS):  # Nothing serves the call.
                carrier(node.endpoint, PLAIN)
        assert PLAIN.way_to(node.endpoint) == ("tcp", "")
        assert call.result()


def test_who_asked_for_tls_takes_no_socket_without() -> None:
    """A node offers such behind a proxy that ends TLS and keeps its clients' addresses."""
    with socket.create_server(("127.0.0.1", 0)) as bare:
        with Echo("grpc+tls://127.0.0.1:0", tcp=str(bare.getsockname()[1]), name="n", key="k" * 64) as node:
            way = carrier(node.endpoint, client())
        assert select.select([bare], [], [], 0)[0] == []
    assert way == ("grpc", "its plain sockets are not encrypted: a proxy ends TLS before it")


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("tls", [False, True])
def test_a_client_leaves_a_socket_whose_answer_trickles(tls: bool) -> None:
    with program_at(("127.0.0.1", 0), lambda each: is_dropped_while_it_trickles(each, tls)) as ((_, port), dropped):
        with Echo(f"grpc{'+tls' * tls}://127.0.0.1:0", tcp=str(port), name="n", key="k" * 64, tls="1" * tls) as node:
            assert carrier(node.endpoint, client() if tls else PLAIN)[0] == "grpc"
        assert dropped.result()


@pytest.mark.slow
@pytest.mark.parametrize("tls", [False, True])
def test_a_node_drops_a_greeting_that_trickles_and_no_stream_that_is_quiet_for_as_long(tls: bool) -> None:
    with (
        node_at("127.0.0.1:0", "tcp", tls) as (endpoint, address),
        (client() if tls else PLAIN).client(endpoint) as made,
    ):
        writer, reader = made.do_exchange(fl.FlightDescriptor.for_command(b""))
        with writer:
            with socket.create_connection(address, DEADLINE_S) as stranger:
                assert is_dropped_while_it_trickles(stranger, tls)
            for said in (b"1", b"2", b"3"):
                writer.write_metadata(said)
                assert reader.read_chunk().app_metadata == said


@pytest.mark.slow
def test_signals_do_not_lengthen_the_wait_for_a_silent_node() -> None:
    """A profiler sends them all the time."""
    caller, given_up = threading.get_ident(), threading.Event()

    def interrupt(_: socket.socket) -> bool:
        end = time.monotonic() + DEADLINE_S
        while not given_up.wait(0.05) and time.monotonic() < end:
            signal.pthread_kill(caller, signal.SIGURG)
        return given_up.is_set()

    before = signal.signal(signal.SIGURG, lambda *_: None)
    try:
        with program_at(("127.0.0.1", 0), interrupt) as ((_, port), in_time):
            with pytest.raises(fl.FlightUnavailableError):
                carrier(f"127.0.0.1:{port}", PLAIN)
            given_up.set()
            assert in_time.result()
    finally:
        signal.signal(signal.SIGURG, before)
