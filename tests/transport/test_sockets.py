"""Plain sockets beside gRPC: who gets one, who does not, and what becomes of those who misuse one."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow.flight as fl
import pytest
from machine import machine_lacks, need_ucx
from relay import RelayProcess

from marble._core.net import way_to
from marble.commands.demo.processes import find_free_ports
from marble.errors import UsageError
from marble.transport.link.options import TransportOptions
from marble.transport.port.limits import ServerLimits
from marble.transport.security.files import PLAIN
from marble.transport.wire.errors import STREAM_ERRORS, from_flight_error

DEADLINE_S = 30.0
LIMIT = 1 << 20
SLOW_S = 0.3


class Echo(fl.FlightServerBase):  # type: ignore[misc]  # pyarrow has no type hints
    """Gives metadata back; "flood" gets more than fits under way."""

    def do_exchange(self, context: Any, descriptor: Any, reader: Any, writer: Any) -> None:
        for chunk in reader:
            said = chunk.app_metadata.to_pybytes()
            for _ in range(1000 if said == b"flood" else 1):
                writer.write_metadata(said if said != b"flood" else bytes(LIMIT // 2))


class Node:
    """A server and its limits, which may be started anew at the same port."""

    def __init__(self, sockets: str) -> None:
        self.sockets = sockets
        (self.port,) = find_free_ports(1)  # One of the system's choice may go to another between two starts.
        self.start()

    def start(self) -> None:
        ucx = self.sockets == "ucx"
        self.limits = ServerLimits(
            LIMIT, sockets="auto" if ucx else self.sockets, ucx="on" if ucx else "off", slow_reader_s=SLOW_S
        )
        self.server = Echo(self.limits.location(f"127.0.0.1:{self.port}", tls=False))

    def stop(self) -> None:
        self.server.shutdown()
        self.limits.close()

    def way(self) -> str:
        return way_to("127.0.0.1", self.port)[0]


@pytest.fixture(params=["tcp", "auto", "ucx"])
def node(request: pytest.FixtureRequest) -> Iterator[Node]:
    if request.param == "ucx":
        need_ucx()
    made = Node(request.param)
    yield made
    made.stop()


def echo(endpoint: str, said: bytes) -> bytes:
    with PLAIN.client(endpoint) as client:
        writer, reader = client.do_exchange(fl.FlightDescriptor.for_command(b""))
        writer.write_metadata(said)
        answer: bytes = reader.read_chunk().app_metadata.to_pybytes()
        writer.close()
        return answer


def connect(node: Node) -> socket.socket:
    """As anybody may who does not know the words."""
    port, name = node.limits.sockets
    if not name:
        return socket.create_connection(("127.0.0.1", port), DEADLINE_S)
    made = socket.socket(socket.AF_UNIX)
    made.settimeout(DEADLINE_S)
    made.connect(b"\0" + name)
    return made


def test_headers_are_limited_as_those_of_grpc(node: Node) -> None:
    endpoint = f"127.0.0.1:{node.port}"
    assert echo(endpoint, b"1") == b"1"
    with PLAIN.client(endpoint) as client:

        def call() -> None:
            options = fl.FlightCallOptions(headers=[(b"a", b"")] * 1000)
            writer, reader = client.do_exchange(fl.FlightDescriptor.for_command(b""), options)
            with writer:
                writer.write_metadata(b"2")
                reader.read_chunk()

        with pytest.raises(fl.FlightError, match="headers of more than 16 KiB"):
            call()


def test_a_node_that_was_started_anew_is_found_again(node: Node) -> None:
    endpoint = f"127.0.0.1:{node.port}"
    assert echo(endpoint, b"1") == b"1"
    quick = {"tcp": "tcp", "auto": "unix", "ucx": "ucx"}[node.sockets]
    assert node.way() == quick, PLAIN.way_to(endpoint)
    node.stop()
    node.start()
    assert echo(endpoint, b"2") == b"2"
    assert node.way() == quick, PLAIN.way_to(endpoint)


def test_a_node_that_comes_back_with_sockets_gets_its_streams_there() -> None:
    """As in an upgrade: a stream that began over gRPC would stay there, between nodes for good."""
    node = Node("off")
    endpoint = f"127.0.0.1:{node.port}"
    assert (echo(endpoint, b"1"), node.way()) == (b"1", "grpc")
    node.stop()
    node.sockets = "auto"
    node.start()
    assert (echo(endpoint, b"2"), node.way()) == (b"2", "unix")
    node.stop()


SERVER = """
import sys
import pyarrow.flight as fl
from marble.transport.port.limits import ServerLimits

class Echo(fl.FlightServerBase):
    def do_exchange(self, context, descriptor, reader, writer):
        for chunk in reader:
            writer.write_metadata(chunk.app_metadata)

server = Echo(ServerLimits(1 << 20, sockets=sys.argv[1]).location("127.0.0.1:0", tls=False))
print(server.port, flush=True)
sys.stdin.read()
"""


@pytest.mark.slow
@pytest.mark.parametrize("sockets", ["tcp", "auto"])
def test_who_stands_still_for_a_while_keeps_its_sockets(sockets: str) -> None:
    """A stream that began over gRPC meanwhile would wait there, and stay."""
    command = [sys.executable, "-P", "-c", SERVER, sockets]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        port = int(process.stdout.readline())
        endpoint = f"127.0.0.1:{port}"
        assert echo(endpoint, b"1") == b"1"
        quick = way_to("127.0.0.1", port)
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)  # Its threads may answer until they have all stopped.
        with pytest.raises(STREAM_ERRORS) as failed:
            echo(endpoint, b"2")
        process.send_signal(signal.SIGCONT)
        assert "no answer in time" in str(from_flight_error(failed.value))
        assert echo(endpoint, b"3") == b"3"
        assert way_to("127.0.0.1", port) == quick
        assert quick[0] == {"tcp": "tcp", "auto": "unix"}[sockets]
        process.kill()


BY_NAME = """
import contextlib, sys
import pyarrow as pa
from transport.test_sockets import LIMIT, PLAIN, Echo, ServerLimits, fl, way_to

limits = ServerLimits(LIMIT, sockets="tcp")
with Echo(limits.location("twice.test:0", tls=False)) as server:
    for host in sys.argv[1:]:
        with PLAIN.client(f"{host}:{server.port}") as client:
            with contextlib.suppress(pa.ArrowNotImplementedError):
                client.list_actions()  # It connects, so that the question for sockets takes no time.
            client.do_exchange(fl.FlightDescriptor.for_command(b""))[0].close()
        print(*way_to(host, server.port), sep="")
"""


def test_names_that_are_slow_or_have_several_addresses(tmp_path: Path) -> None:
    compiler, library = shutil.which("g++") or machine_lacks("there is no g++"), tmp_path / "slow_names.so"
    here = Path(__file__)
    subprocess.run([compiler, "-shared", "-fPIC", "-o", library, here.with_name("slow_names.cc")], check=True)
    environment = {"LD_PRELOAD": str(library), "PYTHONPATH": str(here.parents[1]), "GRPC_DNS_RESOLVER": "native"}
    hosts = ["127.0.0.1", "127.0.0.2", "twice.test"]
    command = [sys.executable, "-P", "-c", BY_NAME, *hosts]
    ended = subprocess.run(command, env=os.environ | environment, capture_output=True, text=True, timeout=DEADLINE_S)
    assert ended.stdout.splitlines() == ["tcp"] * len(hosts), ended.stderr


WITHOUT_DESCRIPTORS = """
import contextlib, os, resource, sys
import pyarrow as pa
import pyarrow.flight as fl
from marble._core.net import way_to
from marble.transport.security.files import PLAIN

with PLAIN.client(sys.argv[1]) as client:
    with contextlib.suppress(pa.ArrowNotImplementedError):
        client.list_actions()  # It connects.
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
    with contextlib.suppress(OSError):
        while True:
            os.dup(1)
    writer, reader = client.do_exchange(fl.FlightDescriptor.for_command(b""))
    print(way_to("127.0.0.1", int(sys.argv[1].rpartition(":")[2]))[0])
    writer.close()
"""


def test_a_client_without_free_descriptors_stays_on_grpc(node: Node) -> None:
    command = [sys.executable, "-P", "-c", WITHOUT_DESCRIPTORS, f"127.0.0.1:{node.port}"]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S)
    assert ended.stdout == "grpc\n", ended.stderr


def test_who_comes_through_something_in_between_stays_there(node: Node) -> None:
    with RelayProcess(f"127.0.0.1:{node.port}") as relay:
        assert echo(relay.endpoint, b"x") == b"x"
        host, _, port = relay.endpoint.rpartition(":")
        assert way_to(host, int(port)) == ("grpc", "a proxy or a translated address stands in between")


def test_a_node_may_offer_none() -> None:
    node = Node("off")
    assert echo(f"127.0.0.1:{node.port}", b"x") == b"x"
    assert way_to("127.0.0.1", node.port) == ("grpc", "the node offers no plain sockets")
    node.stop()
    with pytest.raises(UsageError, match="sockets must be one of auto, tcp, off, not 'udp'"):
        TransportOptions(sockets="udp")


@pytest.mark.parametrize(
    "said", [b"", b"GET / HTTP/1.1\r\n\r\n", struct.pack("<IBBH", 32, 2, 0, 0) + b"0" * 32, b"\xff" * 64]
)
def test_strangers_hear_nothing(node: Node, said: bytes) -> None:
    with connect(node) as stranger:
        stranger.sendall(said)
        stranger.shutdown(socket.SHUT_WR)
        try:
            assert stranger.recv(100) == b""
        except ConnectionResetError:
            pass  # It had not read all of it.
    assert echo(f"127.0.0.1:{node.port}", b"x") == b"x"


def test_silent_strangers_keep_nobody_out(node: Node) -> None:
    """Beyond 256 of them others go on over gRPC."""
    silent = [connect(node) for _ in range(260)]
    assert echo(f"127.0.0.1:{node.port}", b"x") == b"x"
    for each in silent:
        each.close()


def test_metadata_of_any_length_comes_whole_and_ends_aligned(node: Node) -> None:
    with PLAIN.client(f"127.0.0.1:{node.port}") as client:
        writer, reader = client.do_exchange(fl.FlightDescriptor.for_command(b""))
        for nbytes in (1, 127, 128, 129, 16383, 16384, 70_001, LIMIT - 100):
            said = os.urandom(nbytes)
            writer.write_metadata(said)
            answer = reader.read_chunk().app_metadata
            assert answer.to_pybytes() == said
            assert (answer.address + nbytes) % 64 == 0
        writer.close()


@pytest.mark.parametrize("node", ["tcp", "auto", "ucx", "off"], indirect=True)
def test_a_message_has_a_largest_size(node: Node) -> None:
    with pytest.raises(STREAM_ERRORS) as refused:
        echo(f"127.0.0.1:{node.port}", bytes(8 * LIMIT))
    told = from_flight_error(refused.value)
    assert isinstance(told, UsageError)
    assert "at most; send smaller batches" in str(told)


# Over UCX in a process of its own: see test_ucx.py.
@pytest.mark.parametrize("node", ["tcp", "auto"], indirect=True)
def test_who_does_not_read_is_dropped(node: Node) -> None:
    with PLAIN.client(f"127.0.0.1:{node.port}") as client:
        writer, reader = client.do_exchange(fl.FlightDescriptor.for_command(b""))
        writer.write_metadata(b"flood")
        end = threading.Event()
        for _ in range(int(DEADLINE_S / 0.05)):
            if node.limits.dropped:
                break
            end.wait(0.05)
        assert node.limits.dropped == 1
        with pytest.raises(STREAM_ERRORS):
            reader.read_all()
        with pytest.raises(STREAM_ERRORS):
            writer.close()


def test_a_node_stops_while_a_forked_child_lives(node: Node) -> None:
    """The child has copies of all that the node's threads wait for."""
    assert echo(f"127.0.0.1:{node.port}", b"x") == b"x"
    ours, theirs = os.pipe()
    child = os.fork()
    if child == 0:
        os.close(theirs)
        os.read(ours, 1)
        os._exit(0)
    stopping = threading.Thread(target=node.stop, daemon=True)
    stopping.start()
    stopping.join(DEADLINE_S)
    hangs = stopping.is_alive()
    os.close(theirs)
    os.waitpid(child, 0)
    assert not hangs
    node.start()


def test_the_other_end_of_the_benchmark_serves_without_a_terminal() -> None:
    """As under nohup or a batch system, which is how programs get onto machines with RDMA."""
    program = Path(__file__).resolve().parents[2] / "bench" / "links.py"
    command = [sys.executable, "-P", str(program), "--serve", "127.0.0.1:0"]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as server:
        try:
            assert server.stdout is not None
            endpoint = f"127.0.0.1:{int(server.stdout.readline())}"
            with pytest.raises(subprocess.TimeoutExpired):
                server.wait(1.0)
            assert echo(endpoint, b"x") == b"x"
        finally:
            server.kill()
