"""The port: garbage, strangers and clients come in; it stops in time whatever they do."""

from __future__ import annotations

import contextlib
import os
import queue
import socket
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pyarrow as pa
import pyarrow.flight as fl
import pytest

from marble._core.raft import ENTRY_SCHEMA, Proposal, build_entries, encode_payload, entry_span
from marble.errors import NotLeaderError, UnavailableError, UsageError
from marble.raft.messages import Message, MessageKind
from marble.transport.link.options import TransportOptions
from marble.transport.link.peer_stream import RAFT_COMMAND
from marble.transport.port.flight import FlightTransport
from marble.transport.wire.codec import Codec, Envelope
from marble.transport.wire.errors import from_flight_error
from marble.types import EntryKind

DEADLINE_S = 30.0
CODEC = Codec("c", 2, 1 << 20)


class Service:
    """Answers every method of Flight so that a test can tell who was asked."""

    def __init__(self) -> None:
        self.entered = threading.Event()
        self.release = threading.Event()

    def list_flights(self, context: Any, criteria: bytes) -> Iterator[fl.FlightInfo]:
        yield self.get_flight_info(context, fl.FlightDescriptor.for_path("t"))
        if criteria == b"fail":
            raise UsageError("no more flights")

    def get_flight_info(self, context: Any, descriptor: fl.FlightDescriptor) -> fl.FlightInfo:
        if descriptor.path == [b"elsewhere"]:
            raise NotLeaderError("ask node 3", "h:3")
        return fl.FlightInfo(pa.schema([("a", pa.int64())]), descriptor, [], 3, -1)

    def get_schema(self, context: Any, descriptor: fl.FlightDescriptor) -> fl.SchemaResult:
        raise UsageError("there is no such table")

    def do_get(self, context: Any, ticket: fl.Ticket) -> fl.FlightDataStream:
        if ticket.ticket == b"bug":
            raise KeyError("bug")
        return fl.RecordBatchStream(pa.table({"a": [1, 2, 3]}))

    def do_put(self, context: Any, descriptor: fl.FlightDescriptor, reader: Any, writer: Any) -> None:
        for chunk in reader:
            writer.write(pa.py_buffer(str(chunk.data.num_rows).encode()))

    def do_exchange(self, context: Any, descriptor: fl.FlightDescriptor, reader: Any, writer: Any) -> None:
        writer.write_metadata(descriptor.path[0])

    def do_action(self, context: Any, action: fl.Action) -> Iterator[bytes]:
        if action.type == "hang":
            self.entered.set()
            self.release.wait(DEADLINE_S)
        yield b"did " + action.type.encode()
        if action.type == "fail":
            raise UsageError("no such action")

    def list_actions(self, context: Any) -> list[tuple[str, str]]:
        return [("do", "something")]


class Port:
    """Node 1 of cluster c, which knows node 2 (that is the test), and keeps what it receives."""

    def __init__(self, options: TransportOptions | None = None) -> None:
        self.received: list[Envelope] = []
        self.changed = threading.Condition()
        self.transport = FlightTransport("127.0.0.1:0", "c", 1, options=options)
        self.transport.set_peers({1: self.transport.endpoint, 2: "127.0.0.1:1"})
        self.service = Service()

    def start(self) -> Port:
        self.transport.start(self.receive, self.service)
        return self

    def receive(self, envelopes: list[Envelope]) -> None:
        with self.changed:
            self.received.extend(envelopes)
            self.changed.notify_all()

    def wait_for(self, count: int) -> list[Envelope]:
        with self.changed:
            assert self.changed.wait_for(lambda: len(self.received) >= count, DEADLINE_S)
        return self.received

    def client(self) -> fl.FlightClient:
        return fl.FlightClient(
            f"grpc://{self.transport.endpoint}", generic_options=[("grpc.use_local_subchannel_pool", 1)]
        )

    def count(self, name: str) -> int:
        return self.transport.metrics.counter(f"transport_{name}").value


@pytest.fixture
def port() -> Iterator[Port]:
    made = Port().start()
    yield made
    assert made.transport.stop(5.0)


def heartbeat(commit: int = 0) -> Envelope:
    return Envelope(0, Message(MessageKind.HEARTBEAT, 2, 1, 1, commit=commit))


def append() -> Envelope:
    payload = encode_payload(pa.record_batch({"a": [1]}))
    batch = build_entries(0, 1, 1, [Proposal(EntryKind.WRITE, 1, payload)] * 2)
    message = Message(MessageKind.APPEND_ENTRIES, 2, 1, 1, entries=entry_span(batch))
    return Envelope(0, message, batch)


def to(peer: int) -> Envelope:
    return Envelope(0, Message(MessageKind.HEARTBEAT_RESPONSE, 1, peer, 1))


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline
        threading.Event().wait(0.002)


class Stream:
    """A stream to a port, driven by hand. A write may or may not notice that the server has ended the call."""

    def __init__(self, port: Port, *, hello: bytes | None = None, schema: pa.Schema = ENTRY_SCHEMA) -> None:
        self.client = port.client()
        self.failure: pa.ArrowException | None = None
        try:
            self.writer, self.reader = self.client.do_exchange(fl.FlightDescriptor.for_command(RAFT_COMMAND))
        except pa.ArrowException as error:
            self.writer, self.failure = None, error
            return
        self._try(lambda: self.writer.begin(schema))
        self.write(CODEC.hello(1) if hello is None else hello)

    def write(self, metadata: bytes | None, batch: pa.RecordBatch | None = None) -> None:
        if batch is None:
            self._try(lambda: self.writer.write_metadata(metadata))
        elif metadata is None:
            self._try(lambda: self.writer.write_batch(batch))
        else:
            self._try(lambda: self.writer.write_with_metadata(batch, metadata))

    def _try(self, write: Callable[[], None]) -> None:
        try:
            write()
        except pa.ArrowException as error:
            self.failure = self.failure or error

    def error(self) -> str:
        """What the server says when it ends the call."""
        failure = self.failure
        if failure is None:
            with pytest.raises(pa.ArrowException) as caught:
                self.read_to_the_end()
            failure = caught.value
        with contextlib.suppress(pa.ArrowException, AttributeError):
            self.writer.close()
        self.client.close()
        return str(from_flight_error(failure))

    def read_to_the_end(self) -> None:
        # Past the answer to the hello, if there was one.
        while True:
            self.reader.read_chunk()

    def close(self) -> None:
        self.reader.cancel()
        with pytest.raises(pa.ArrowException):
            self.writer.close()
        self.client.close()


def test_messages_come_in(port: Port) -> None:
    stream = Stream(port)
    for packet in CODEC.encode(1, [heartbeat(7), append(), heartbeat(8)]):
        stream.write(*packet)
    got = port.wait_for(3)
    assert [envelope.message.commit for envelope in got] == [7, 0, 8]
    assert got[1].batch is not None
    assert got[1].batch.equals(append().batch)
    stream.close()


def test_stream_that_ends_by_itself_is_no_error(port: Port) -> None:
    stream = Stream(port)
    stream.write(*CODEC.encode(1, [heartbeat()])[0])
    stream.writer.done_writing()
    assert CODEC.check_hello(stream.reader.read_chunk().app_metadata.to_pybytes()).sender == 1
    with pytest.raises(StopIteration):
        stream.reader.read_chunk()
    stream.writer.close()
    assert port.count("protocol_errors") == 0
    assert len(port.wait_for(1)) == 1


def test_a_node_that_is_not_named_is_answered_while_its_stream_is_open(port: Port) -> None:
    options = TransportOptions(idle_check_s=0.05)
    with contextlib.ExitStack() as stack:
        visitor = FlightTransport("127.0.0.1:0", "c", 7, options=options)
        stack.callback(visitor.stop, 5.0)
        answers: queue.SimpleQueue[list[Envelope]] = queue.SimpleQueue()
        visitor.set_peers({1: port.transport.endpoint})
        assert not port.transport.send(7, [to(7)])
        visitor.start(answers.put)
        visitor.send(1, [Envelope(0, Message(MessageKind.HEARTBEAT, 7, 1, 1))])
        assert port.wait_for(1)[0].message.sender == 7
        # Its stream is open, so there is a way back, whether or not the members are told anew meanwhile.
        port.transport.set_peers({2: "127.0.0.1:1"})
        assert port.transport.send(7, [to(7)])
        assert answers.get(timeout=DEADLINE_S)[0].message.to == 7
    wait_until(lambda: not port.transport.send(7, [to(7)]))


def test_a_visitor_that_becomes_a_member_keeps_its_link(port: Port) -> None:
    with contextlib.ExitStack() as stack:
        visitor = FlightTransport("127.0.0.1:0", "c", 7)
        stack.callback(visitor.stop, 5.0)
        visitor.set_peers({1: port.transport.endpoint})
        visitor.start(lambda envelopes: None)
        visitor.send(1, [Envelope(0, Message(MessageKind.HEARTBEAT, 7, 1, 1))])
        port.wait_for(1)
        link = port.transport._peers.links[7]
        port.transport.set_peers({2: "127.0.0.1:1", 7: visitor.endpoint})
        assert port.transport._peers.links[7] is link
    wait_until(lambda: not port.transport._peers.visitors)
    assert port.transport._peers.links[7] is link


@pytest.mark.parametrize(
    ("hello", "message"),
    [
        (b"h", "does not open with a hello"),
        (b"x" * 100, "does not open with a hello"),
        (Codec("other", 2, 1).hello(1), "this node is of cluster 'c', not 'other'"),
        (Codec("c", 2, 1).hello(3), "this is node 1, not 3"),
        (Codec("c", 9, 1).hello(1), "node 9 is not a peer of node 1"),
        (Codec("c", 9, 1).hello(1, "nowhere"), "endpoint"),
    ],
)
def test_strangers_are_refused_and_counted(port: Port, hello: bytes, message: str) -> None:
    assert message in Stream(port, hello=hello).error()
    assert port.count("protocol_errors") == 1


def test_garbage_ends_that_stream_and_nothing_else(port: Port) -> None:
    good = Stream(port)
    metadata, batch = CODEC.encode(1, [append()])[0]
    empty = CODEC.encode(1, [heartbeat()])[0].metadata
    damaged = bytearray(metadata)
    damaged[8] ^= 1
    chunks: list[tuple[bytes | None, pa.RecordBatch | None]] = [
        (b"garbage", None),
        (bytes(damaged), batch),
        (metadata, None),
        (metadata, batch.slice(1)),
        (empty, batch),
        (None, batch),
    ]
    answers = []
    for chunk in chunks:
        bad = Stream(port)
        bad.write(*chunk)
        answers.append(bad.error())
    assert answers == [
        "a packet with 7 bytes of metadata",
        "a packet from node 2 does not match its checksum",
        "a packet announces 2 rows and brings others",
        "a packet announces 2 rows and brings others",
        "a packet announces 0 rows and brings others",
        "entries without messages from node 2",
    ]
    other = Stream(port, schema=pa.schema([("x", pa.int64())]))
    other.write(metadata, pa.record_batch({"x": [1, 2]}))
    assert other.error() == "not a batch of log entries"
    assert port.count("protocol_errors") == len(chunks) + 1
    good.write(*CODEC.encode(1, [heartbeat(5)])[0])
    assert [envelope.message.commit for envelope in port.wait_for(1)] == [5]
    good.close()


def test_raw_bytes_on_the_port_do_no_harm(port: Port) -> None:
    for data in (b"GET / HTTP/1.1\r\n\r\n", os.urandom(4096), b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(100)):
        with socket.create_connection(("127.0.0.1", port.transport.port)) as connection:
            connection.sendall(data)
            connection.settimeout(DEADLINE_S)
            while connection.recv(4096):
                pass
    assert port.client().do_get(fl.Ticket(b"t")).read_all().num_rows == 3


def test_clients_get_answers_from_the_service(port: Port) -> None:
    client = port.client()
    descriptor = fl.FlightDescriptor.for_path("t")
    assert [info.total_records for info in client.list_flights()] == [3]
    assert client.get_flight_info(descriptor).total_records == 3
    assert client.do_get(fl.Ticket(b"t")).read_all().num_rows == 3
    assert [result.body.to_pybytes() for result in client.do_action(fl.Action("do", b""))] == [b"did do"]
    assert [action.type for action in client.list_actions()] == ["do"]
    writer, metadata = client.do_put(descriptor, pa.schema([("a", pa.int64())]))
    writer.write_batch(pa.record_batch({"a": [1, 2]}))
    assert metadata.read().to_pybytes() == b"2"
    writer.close()
    writer, reader = client.do_exchange(descriptor)
    assert reader.read_chunk().app_metadata.to_pybytes() == b"t"
    writer.close()


def test_errors_of_the_service_reach_the_client(port: Port) -> None:
    client = port.client()
    with pytest.raises(fl.FlightUnavailableError) as caught:
        client.get_flight_info(fl.FlightDescriptor.for_path("elsewhere"))
    error = from_flight_error(caught.value)
    assert isinstance(error, NotLeaderError)
    assert (str(error), error.leader) == ("ask node 3", "h:3")
    with pytest.raises(pa.ArrowException) as late:
        list(client.do_action(fl.Action("fail", b"")))
    assert type(from_flight_error(late.value)) is UsageError
    with pytest.raises(pa.ArrowException) as listed:
        list(client.list_flights(b"fail"))
    assert type(from_flight_error(listed.value)) is UsageError
    # pyarrow 26 forgets to pass on a Flight error that get_schema raises: only its text arrives. It would add a traceback,
    # and with it the paths of the node's machine.
    with pytest.raises(pa.ArrowInvalid, match="there is no such table") as shown:
        client.get_schema(fl.FlightDescriptor.for_path("t"))
    assert ".py" not in str(shown.value)
    with pytest.raises(fl.FlightInternalError, match="KeyError"):
        client.do_get(fl.Ticket(b"bug"))
    assert port.count("internal_errors") == 1
    assert port.count("protocol_errors") == 0


def test_calls_before_the_start_are_refused() -> None:
    early = Port()
    for call in (
        lambda: early.client().do_get(fl.Ticket(b"t")),
        lambda: list(early.client().do_action(fl.Action("do", b""))),
    ):
        with pytest.raises(fl.FlightUnavailableError) as caught:
            call()
        assert "does not take calls now" in str(from_flight_error(caught.value))
    assert "does not take messages now" in Stream(early).error()
    assert early.count("calls_refused") == 3
    early.start()
    with pytest.raises(UsageError):
        early.start()
    assert early.client().do_get(fl.Ticket(b"t")).read_all().num_rows == 3
    assert early.transport.stop(5.0)


def test_calls_at_once_are_bounded() -> None:
    port = Port(TransportOptions(calls_max=1)).start()
    client = port.client()
    hanging = threading.Thread(target=lambda: list(client.do_action(fl.Action("hang", b""))))
    hanging.start()
    assert port.service.entered.wait(DEADLINE_S)
    with pytest.raises(fl.FlightUnavailableError, match=r"it serves 1 already \(limit: calls_max\)"):
        port.client().do_get(fl.Ticket(b"t"))
    port.service.release.set()
    hanging.join()
    assert port.transport.stop(5.0)


def test_silent_strangers_are_bounded() -> None:
    port = Port(TransportOptions(strangers_max=1)).start()
    silent = port.client()
    writer, reader = silent.do_exchange(fl.FlightDescriptor.for_command(RAFT_COMMAND))
    writer.begin(ENTRY_SCHEMA)
    deadline = time.monotonic() + DEADLINE_S
    while port.transport._handshake._strangers == 0:
        assert time.monotonic() < deadline
        threading.Event().wait(0.002)
    assert "too many streams" in Stream(port).error()
    reader.cancel()
    assert port.transport.stop(5.0)
    # Else Arrow prints it, when the writer is collected.
    with contextlib.suppress(fl.FlightError):
        writer.close()


def test_an_endpoint_belongs_to_one() -> None:
    first = FlightTransport("127.0.0.1:0", "c", 1)
    with pytest.raises(UnavailableError, match="cannot listen"):
        FlightTransport(first.endpoint, "c", 1)
    assert first.stop(5.0)
    second = FlightTransport(first.endpoint, "c", 1)
    assert second.endpoint == first.endpoint
    assert second.stop(5.0)


@pytest.mark.parametrize("endpoint", ["", "host", "host:", ":5", "host:99999", "host:5x", "host:٣"])
def test_endpoints_are_checked(endpoint: str) -> None:
    with pytest.raises(UsageError, match="expected host:port"):
        FlightTransport(endpoint, "c", 1)


def test_stop_with_open_streams_and_a_silent_client() -> None:
    before = set(threading.enumerate())
    port = Port().start()
    stream = Stream(port)
    stream.write(*CODEC.encode(1, [heartbeat()])[0])
    port.wait_for(1)
    client = port.client()
    writer, metadata = client.do_put(fl.FlightDescriptor.for_path("t"), pa.schema([("a", pa.int64())]))
    writer.write_batch(pa.record_batch({"a": [1]}))
    assert metadata.read().to_pybytes() == b"1"
    began = time.monotonic()
    assert port.transport.stop(1.0)
    assert time.monotonic() - began < DEADLINE_S
    assert port.transport.stop(1.0)
    assert set(threading.enumerate()) <= before
    with socket.socket() as free:
        free.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        free.bind(("127.0.0.1", port.transport.port))
    port.transport.set_peers({2: "127.0.0.1:1"})  # Too late to mean anything.
    assert not port.transport.send(2, [Envelope(0, Message(MessageKind.HEARTBEAT, 1, 2, 1))])
    stream.close()
    with pytest.raises(pa.ArrowException):
        writer.close()


def test_stop_leaves_a_handler_that_hangs() -> None:
    port = Port().start()
    client = port.client()
    outcomes: list[BaseException] = []

    def call() -> None:
        try:
            list(client.do_action(fl.Action("hang", b"")))
        except pa.ArrowException as error:
            outcomes.append(error)

    hanging = threading.Thread(target=call)
    hanging.start()
    assert port.service.entered.wait(DEADLINE_S)
    assert not port.transport.stop(0.5)
    hanging.join(DEADLINE_S)
    assert len(outcomes) == 1
    port.service.release.set()
