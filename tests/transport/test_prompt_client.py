"""Flight's client with marble's own streams does what Arrow's does: each of these is tried with both."""

from __future__ import annotations

import queue
import socket
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.flight as fl
import pytest
from machine import need_ucx

from marble._core.net import SCHEME, way_to
from marble.transport.link.options import SOCKETS
from marble.transport.port.limits import ServerLimits
from marble.transport.wire.errors import STREAM_ERRORS

DEADLINE_S = 30.0
SCHEMA = pa.schema(
    [("a", pa.int64()), ("b", pa.binary()), ("c", pa.dictionary(pa.int32(), pa.string()))], {"made": "by hand"}
)
ROWS = pa.record_batch([[1, None, 3], [b"x", b"", b"\0" * 100], pa.array(["u", "v", "u"]).dictionary_encode()], SCHEMA)

LARGE = pa.record_batch(
    [range(50_000), [b"%d" % n for n in range(50_000)], pa.array(["u", "v"] * 25_000).dictionary_encode()], SCHEMA
)
LAST_WORDS = [b"%04d" % number + b"." * 1000 for number in range(5)]


class Server(fl.FlightServerBase):  # type: ignore[misc]  # pyarrow has no type hints
    """Answers each chunk with what was in it, until it is told to do something else."""

    def __init__(self, location: str) -> None:
        super().__init__(location, middleware={"headers": _Factory()})
        self.begun: queue.SimpleQueue[None] = queue.SimpleQueue()
        self.go_on = threading.Event()
        self.had_a_stream = False

    def do_exchange(self, context: Any, descriptor: Any, reader: Any, writer: Any) -> None:
        self.had_a_stream = True
        if descriptor.command == b"headers":
            headers = context.get_middleware("headers").headers
            writer.write_metadata(str([headers.get("x-one"), headers.get("x-two")]).encode())
        if descriptor.command == b"thread":
            name = Path(f"/proc/self/task/{threading.get_native_id()}/comm").read_bytes().strip()
            writer.write_metadata(name + b" of " + context.peer().encode().partition(b":")[0])
            return
        if descriptor.command == b"last words":
            for words in LAST_WORDS:
                writer.write_metadata(words)
            return
        if descriptor.command == b"refuses":
            raise fl.FlightUnavailableError("kein Platz: 100 %, \u00fcberall", b"\0extra")
        if descriptor.command == b"waits":
            self.begun.put(None)
            self.go_on.wait(DEADLINE_S)
            return
        for chunk in reader:
            metadata = b"" if chunk.app_metadata is None else chunk.app_metadata.to_pybytes()
            if metadata == b"break":
                raise fl.FlightServerError("broken")
            for known in (ROWS, LARGE):
                if chunk.data is not None and chunk.data.num_rows == known.num_rows:
                    assert chunk.data.equals(known)
                    assert chunk.data.schema.metadata == SCHEMA.metadata
            writer.write_metadata(b"%d %s" % (-1 if chunk.data is None else chunk.data.num_rows, metadata[:8]))

    def list_actions(self, context: Any) -> list[tuple[str, str]]:
        return [("one", "and only")]


class _Headers(fl.ServerMiddleware):  # type: ignore[misc]
    def __init__(self, headers: dict[str, list[str]]) -> None:
        self.headers = headers


class _Factory(fl.ServerMiddlewareFactory):  # type: ignore[misc]
    def start_call(self, info: Any, headers: dict[str, list[str]]) -> _Headers:
        return _Headers(headers)


class _Sends(fl.ClientMiddlewareFactory):  # type: ignore[misc]
    def start_call(self, info: Any) -> Any:
        class Sent(fl.ClientMiddleware):  # type: ignore[misc]
            def sending_headers(self) -> dict[str, str]:
                return {"x-one": "1"}

        return Sent()


@pytest.fixture(params=["grpc", SCHEME, "tcp", "auto", "ucx"])
def way(request: pytest.FixtureRequest) -> str:
    """Arrow's own client; marble's; and marble's with a server that has plain sockets, and UCX beside them."""
    if request.param == "ucx":
        need_ucx()
    return str(request.param)


@pytest.fixture
def server(way: str) -> Iterator[Server]:
    sockets, ucx = ("auto", "on") if way == "ucx" else (way if way in SOCKETS else "off", "off")
    limits = ServerLimits(1 << 30, sockets=sockets, ucx=ucx)
    with Server(limits.location("127.0.0.1:0", tls=False)) as made:
        assert [bool(place) for place in limits.sockets] == [sockets != "off", sockets == "auto"]
        yield made
        # Without one, what is told is of whoever had this port before.
        if way == "ucx" and made.had_a_stream:
            carrier, why = way_to("127.0.0.1", made.port)
            assert carrier == "ucx", why
        made.go_on.set()
    limits.close()


@pytest.fixture
def client(way: str, server: Server) -> Iterator[fl.FlightClient]:
    scheme = "grpc" if way == "grpc" else SCHEME
    # Who is not greeted within the time to connect goes on over gRPC, and a busy machine may take seconds.
    patient = [("grpc.min_reconnect_backoff_ms", int(1000 * DEADLINE_S))]
    with fl.FlightClient(f"{scheme}://127.0.0.1:{server.port}", middleware=[_Sends()], generic_options=patient) as made:
        yield made


def call(client: fl.FlightClient, command: bytes = b"", options: fl.FlightCallOptions | None = None) -> Any:
    writer, reader = client.do_exchange(fl.FlightDescriptor.for_command(command), options)
    writer.begin(SCHEMA)
    return writer, reader


def said(reader: Any) -> bytes:
    return bytes(reader.read_chunk().app_metadata.to_pybytes())


def test_chunks_arrive_whole_and_in_order(client: fl.FlightClient) -> None:
    writer, reader = call(client)
    writer.write_metadata(b"alone")
    assert said(reader) == b"-1 alone"
    writer.write_with_metadata(ROWS, b"both")
    assert said(reader) == b"3 both"
    writer.write_batch(ROWS)
    assert said(reader) == b"3 "
    writer.write_with_metadata(LARGE, b"large")
    assert said(reader) == b"50000 large"
    writer.done_writing()
    with pytest.raises(StopIteration):
        reader.read_chunk()
    writer.close()


def test_one_thread_writes_more_than_fits_under_way(client: fl.FlightClient) -> None:
    """Nobody reads meanwhile, so who writes has to hear that there is room again."""
    writer, reader = call(client)
    large = pa.record_batch([[0], [b"x" * 30_000_000], pa.array(["u"]).dictionary_encode()], SCHEMA)
    for _ in range(3):
        writer.write_with_metadata(large, b"large")
    assert [said(reader) for _ in range(3)] == [b"1 large"] * 3
    writer.close()


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize(("count", "size"), [(5000, 1000), (400, 1_000_000)])
def test_two_threads_write_and_read(client: fl.FlightClient, count: int, size: int) -> None:
    """With large ones the server finds out how much the connection holds, and changes its mind about the room that it gives."""
    writer, reader = call(client)

    def write() -> None:
        for number in range(count):
            writer.write_metadata(b"%d" % number + b"." * (number % 7 * size))

    thread = threading.Thread(target=write)
    thread.start()
    assert [int(said(reader)[3:].split(b".")[0]) for _ in range(count)] == list(range(count))
    thread.join()
    writer.close()


def test_what_a_server_says_at_the_end(client: fl.FlightClient) -> None:
    writer, reader = client.do_exchange(fl.FlightDescriptor.for_command(b"refuses"))
    with pytest.raises(fl.FlightUnavailableError, match="kein Platz: 100 %, \u00fcberall") as refused:
        reader.read_chunk()
    assert refused.value.extra_info == b"\0extra"
    with pytest.raises(fl.FlightUnavailableError):
        writer.close()


def test_who_writes_hears_of_the_end(client: fl.FlightClient) -> None:
    """Nobody reads: what is written after the end would be lost in silence."""
    writer, _ = call(client)

    def write_on() -> None:
        while True:
            writer.write_metadata(b"break")

    with pytest.raises(fl.FlightServerError, match="broken"):
        write_on()


def test_who_writes_after_the_end_still_reads_what_came_before_it(way: str, client: fl.FlightClient) -> None:
    writer, reader = client.do_exchange(fl.FlightDescriptor.for_command(b"last words"))

    def write_on() -> None:
        writer.begin(SCHEMA)
        while True:
            writer.write_batch(ROWS)

    with pytest.raises(STREAM_ERRORS):
        write_on()
    # Arrow's own client drops them.
    assert [bytes(chunk.app_metadata) for chunk in reader] == ([] if way == "grpc" else LAST_WORDS)


def test_cancelling_ends_who_waits(client: fl.FlightClient, server: Server) -> None:
    writer, reader = call(client, b"waits")
    ended: queue.SimpleQueue[BaseException] = queue.SimpleQueue()

    def repeat(work: Any) -> None:
        try:
            while True:
                work()
        except BaseException as error:
            ended.put(error)

    for work in (lambda: writer.write_metadata(b"x" * 1_000_000), reader.read_chunk):
        threading.Thread(target=repeat, args=(work,), daemon=True).start()
    server.begun.get(timeout=DEADLINE_S)
    assert ended.empty()
    reader.cancel()
    for _ in range(2):
        assert isinstance(ended.get(timeout=DEADLINE_S), STREAM_ERRORS)


def test_headers_arrive(client: fl.FlightClient) -> None:
    _, reader = call(client, b"headers", fl.FlightCallOptions(headers=[(b"x-two", b"2" * 200)]))
    assert said(reader) == str([["1"], ["2" * 200]]).encode()


def test_a_call_takes_the_shortest_way(way: str, client: fl.FlightClient) -> None:
    for _ in range(2):
        _, reader = client.do_exchange(fl.FlightDescriptor.for_command(b"thread"))
        name, _, family = said(reader).partition(b" of ")
        assert (name == b"marble-socket", family) == (
            way in (*SOCKETS, "ucx"),
            b"unix" if way in ("auto", "ucx") else b"ipv4",
        )


def test_a_call_with_a_deadline_ends_in_time(client: fl.FlightClient) -> None:
    _, reader = call(client, b"waits", fl.FlightCallOptions(timeout=0.2))
    with pytest.raises(fl.FlightTimedOutError):
        reader.read_chunk()


def test_other_methods_are_there(client: fl.FlightClient) -> None:
    assert [action.type for action in client.list_actions()] == ["one"]


@pytest.mark.parametrize("scheme", ["grpc", SCHEME])
@pytest.mark.parametrize(
    ("host", "why"), [("127.0.0.1", "Connection refused"), ("no-such-host.invalid", "lookup|resol")]
)
def test_nobody_is_there(scheme: str, host: str, why: str) -> None:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        client = fl.FlightClient(
            f"{scheme}://{host}:{free.getsockname()[1]}", generic_options=[("grpc.min_reconnect_backoff_ms", 5000)]
        )
        with pytest.raises(fl.FlightUnavailableError, match=why):
            call(client)


def test_who_takes_no_connection_is_given_up() -> None:
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        silent.listen(0)
        place = silent.getsockname()
        with socket.create_connection(place):  # The queue is full: nobody else is answered.
            client = fl.FlightClient(
                f"{SCHEME}://{place[0]}:{place[1]}", generic_options=[("grpc.min_reconnect_backoff_ms", 200)]
            )
            with pytest.raises(fl.FlightUnavailableError, match=r"timed out|handshaker shutdown"):
                client.do_exchange(fl.FlightDescriptor.for_command(b""))
