"""Flight's client with marble's own streams does what Arrow's does: each of these is tried with both."""

from __future__ import annotations

import contextlib
import fcntl
import queue
import socket
import struct
import termios
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.flight as fl
import pytest
from fuzz.port_targets import frame, header
from machine import need_ucx

from marble.transport.http2._client import SCHEME, way_to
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


@pytest.mark.parametrize("scheme", ["grpc", SCHEME])
def test_who_waits_for_room_goes_on_when_the_server_changes_its_settings(scheme: str) -> None:
    """That may be all that it says: it counts on our answer, and has room from there on."""
    size, full = 300_000, threading.Event()

    def serve() -> None:
        connection, _ = listener.accept()
        begin = connection.recv(1 << 16)
        if b"DoAction" in begin:
            # Marble's client asks for plain sockets first.
            connection.close()
            connection, _ = listener.accept()
            begin = b""
        with connection:
            connection.sendall(frame(4, 0, b"", 0) + frame(8, 0, struct.pack(">I", 1 << 20), 0))
            came = len(begin)
            while came < size:
                if came > 65535 and not full.is_set():
                    connection.sendall(frame(4, 0, struct.pack(">HI", 4, 1 << 20), 0))
                    full.set()
                came += len(connection.recv(1 << 16))

    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = threading.Thread(target=serve, daemon=True)
        server.start()
        with fl.FlightClient(f"{scheme}://127.0.0.1:{listener.getsockname()[1]}") as client:
            writer, reader = call(client)
            alarm = threading.Timer(DEADLINE_S, reader.cancel)
            alarm.start()
            writer.write_metadata(b"x" * size)
            server.join(DEADLINE_S)
            alarm.cancel()
            assert full.is_set()
            assert not server.is_alive()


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


def told(scheme: str, port: int) -> tuple[type[BaseException], str]:
    """What becomes of a call."""
    client = fl.FlightClient(f"{scheme}://127.0.0.1:{port}")
    with pytest.raises(STREAM_ERRORS) as ended:
        client.do_exchange(fl.FlightDescriptor.for_command(b""))[1].read_chunk()
    text, _, _ = str(ended.value).partition(" gRPC client debug context")
    return ended.type, text.partition("message: ")[2].partition(" Client context")[0]


@contextlib.contextmanager
def answering(
    answers: Callable[[], bytes], closed: queue.SimpleQueue[None] | None = None, *, arrived: bool = True
) -> Iterator[int]:
    """The port of a server that ends each call with these frames, and then, with `closed`, the connection.

    `arrived`: when all of them have arrived.
    """

    def serve(connection: socket.socket) -> None:
        with connection:
            connection.sendall(frame(4, 0, b"", 0))
            asked = b""
            while b"DoExchange" not in asked:
                asked += connection.recv(1 << 16)
                if b"DoAction" in asked:
                    # It has no plain sockets.
                    return
            connection.sendall(frame(4, 1, b"", 0) + answers())
            while closed is None and connection.recv(1 << 16):
                pass
            if not arrived:
                # Else the system would say at once that nobody listens here.
                connection.setblocking(False)
                with contextlib.suppress(BlockingIOError):
                    while connection.recv(1 << 16):
                        pass
            # Who still writes destroys what has not.
            while closed is not None and arrived and fcntl.ioctl(connection, termios.TIOCOUTQ, bytes(4)) != bytes(4):
                threading.Event().wait(0.001)
        if closed is not None:
            closed.put(None)

    def accept() -> None:
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=serve, args=listener.accept()[:1], daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=accept, daemon=True).start()
        yield listener.getsockname()[1]
        listener.shutdown(socket.SHUT_RDWR)


def test_codes_of_grpc_mean_the_same() -> None:
    """Those that servers give who are no marble nodes, a proxy say."""
    code = 0

    def answers() -> bytes:
        said = header(b"content-type", b"application/grpc") + header(b"grpc-message", b"that%20is%20why.")
        return frame(1, 5, b"\x88" + said + header(b"grpc-status", b"%d" % code))

    with answering(answers) as port:
        for code in range(1, 18):
            assert told(SCHEME, port) == told("grpc", port), f"status {code}"


def test_a_proxy_may_write_headers_its_own_way() -> None:
    """This is what another program, the package hpack, makes of an error: in Huffman's code, and binary values in base64."""
    block = bytes.fromhex(
        "20885f8b1d75d0620d263d4c4d656440889acac8b21234da8f820b5f40899acac8b5254207317fa2ea5354a881ae81a7ddc54400800a880a89bfa53ffbfffbfe"
        "7ffbfff3feffff87ff9f408af2b0ecb0fe1642469b51816f4093f2b0ecb0fe1642469b50b525420731568cd57fa018b8d719aeec8f161017a1e6d1be1f192f70"
        "464c6dbb2e303dae8f25c9a353df4092f2b0ecb0fe1642469b50b48548cd42d19aaf8ce3c9b9e4a70d71e2c268f17040909acac8b21234da85a42a466a10b466"
        "ab8c2facbd2316da32743cda3f01"
    )
    with answering(lambda: frame(1, 5, block)) as port:
        client = fl.FlightClient(f"{SCHEME}://127.0.0.1:{port}")
        with pytest.raises(fl.FlightUnavailableError) as ended:
            client.do_exchange(fl.FlightDescriptor.for_command(b""))[1].read_chunk()
    assert str(ended.value).startswith("kein Platz: 100 %, ~{|}<>\\^ \u00fc. ")
    assert ended.value.extra_info == b'{"code": 1}'


def last_words(count: int) -> tuple[list[bytes], bytes]:
    """Messages, and the frames that bring them, with the end of the call and of all others."""
    sent = [b"%04d" % number + b"." * 1000 for number in range(count)]
    messages = b"".join(b"\0" + struct.pack(">I", 1007) + b"\x1a\xec\x07" + metadata for metadata in sent)
    answer = frame(1, 4, b"\x88" + header(b"content-type", b"application/grpc"))
    answer += b"".join(frame(0, 0, messages[at : at + (1 << 14)]) for at in range(0, len(messages), 1 << 14))
    return sent, answer + frame(1, 5, header(b"grpc-status", b"0")) + frame(7, 0, struct.pack(">II", 1, 0), 0)


@pytest.mark.parametrize("count", [3, 300, 3000])
def test_a_server_closes_behind_its_last_words(count: int) -> None:
    """Nothing may be said to it that has to wait until all is read, or what is still under way is lost."""
    sent, answer = last_words(count)
    with answering(lambda: answer, queue.SimpleQueue(), arrived=False) as port:
        _, reader = fl.FlightClient(f"{SCHEME}://127.0.0.1:{port}").do_exchange(fl.FlightDescriptor.for_command(b""))
        assert [said(reader) for _ in sent] == sent
        with pytest.raises(StopIteration):
            reader.read_chunk()


def test_who_writes_after_the_end_still_reads_what_came_before_it() -> None:
    sent, answer = last_words(5)
    with answering(lambda: answer) as port:
        client = fl.FlightClient(f"{SCHEME}://127.0.0.1:{port}")
        writer, reader = client.do_exchange(fl.FlightDescriptor.for_command(b""))
        said_all = said(reader)
        with pytest.raises(STREAM_ERRORS, match="server disconnect"):
            writer.begin(SCHEMA)
        assert [said_all, *(said(reader) for _ in sent[1:])] == sent
        with pytest.raises(StopIteration):
            reader.read_chunk()


def test_half_a_message_is_no_good_end() -> None:
    answer = frame(1, 4, b"\x88") + frame(0, 0, b"\0\0\0\0\x09half") + frame(1, 5, header(b"grpc-status", b"0"))
    with answering(lambda: answer) as port:
        assert told(SCHEME, port) == (fl.FlightUnavailableError, "the answer ended in the middle of a message.")


def test_what_came_before_the_connection_was_closed_is_read() -> None:
    """A server may send so many messages to somebody who does not read yet, and who writes in vain then. Arrow's client loses them."""
    sent, answer = last_words(40)
    closed: queue.SimpleQueue[None] = queue.SimpleQueue()
    written = threading.Event()
    with answering(lambda: answer if written.wait(DEADLINE_S) else b"", closed) as port:
        client = fl.FlightClient(f"{SCHEME}://127.0.0.1:{port}")
        writer, reader = client.do_exchange(fl.FlightDescriptor.for_command(b""))
        writer.done_writing()
        written.set()
        closed.get(timeout=DEADLINE_S)
        assert [said(reader) for _ in sent] == sent
        with pytest.raises(StopIteration):
            reader.read_chunk()


@pytest.mark.parametrize("scheme", ["grpc", SCHEME])
def test_a_call_that_was_not_taken_ends(scheme: str) -> None:
    """A server that is about to stop says which calls it still answers, and may keep the connection for them."""
    with answering(lambda: frame(7, 0, struct.pack(">II", 0, 0), 0)) as port:
        assert told(scheme, port)[0] is fl.FlightUnavailableError


def test_who_takes_no_connection_is_given_up() -> None:
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        silent.listen(0)
        place = silent.getsockname()
        with socket.create_connection(place):  # The queue is full: nobody else is answered.
            client = fl.FlightClient(
                f"{SCHEME}://{place[0]}:{place[1]}", generic_options=[("grpc.min_reconnect_backoff_ms", 200)]
            )
            with pytest.raises(fl.FlightUnavailableError, match="timed out"):
                client.do_exchange(fl.FlightDescriptor.for_command(b""))
