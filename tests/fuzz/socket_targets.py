"""What comes on a plain socket, at both ends: a node's answers to its client, and calls of somebody who has a ticket."""

from __future__ import annotations

import contextlib
import queue
import socket
import struct
import threading
from collections.abc import Sequence
from functools import cache, partial
from typing import Any

import pyarrow as pa
import pyarrow.flight as fl
from fuzz.target import Finding, Target

from marble._core.net import SCHEME
from marble.errors import MarbleError, ProtocolError
from marble.transport.port.connections import sockets
from marble.transport.port.limits import ServerLimits
from marble.transport.wire.errors import STREAM_ERRORS, from_flight_error


def frame(kind: int, body: bytes) -> bytes:
    """One of `marble.transport.sockets`."""
    return struct.pack("<IBBH", len(body), kind, 0, 0) + body


def texts(*said: bytes) -> bytes:
    """A list of them."""
    return b"".join(struct.pack("<I", len(text)) + text for text in said)


WORDS, MESSAGE, END = 2, 0, 1
_NAME, _KEY, _COMMAND = b"who", b"key", b"answer me"


def _answers() -> list[bytes]:
    chunk = frame(MESSAGE, b"\x1a\x05hello")
    refusal = texts(b"11", b"no room", b"5", b"no room", b"Unavailable", b"{}")
    return [
        chunk * 3 + frame(END, texts(b"0", b"", b"0", b"", b"", b"")),
        chunk + frame(END, refusal),
        frame(END, refusal),
    ]


class _Offers(fl.FlightServerBase):  # type: ignore[misc]  # pyarrow has no type hints
    """Names a plain socket of somebody else's."""

    def __init__(self, port: int) -> None:
        super().__init__("grpc://127.0.0.1:0")
        self._offer = texts(b"unix", b"", b"tcp", str(port).encode(), b"name", _NAME, b"key", _KEY)

    def do_action(self, context: Any, action: Any) -> list[bytes]:
        return [self._offer]


@cache
def _exchange_server() -> tuple[fl.FlightClient, queue.SimpleQueue[bytes], _Offers]:
    """A client, and what whoever it calls next answers, whatever it is told."""
    answers: queue.SimpleQueue[bytes] = queue.SimpleQueue()
    listener = socket.create_server(("127.0.0.1", 0))

    def serve() -> None:
        while True:
            connection, _ = listener.accept()
            with connection:
                asked, said = b"", frame(WORDS, _KEY)
                connection.sendall(said)
                while _COMMAND not in asked:
                    asked += connection.recv(1 << 16)
                connection.sendall(answers.get())
                connection.shutdown(socket.SHUT_WR)
                while connection.recv(1 << 16):
                    pass

    threading.Thread(target=serve, name="fuzz-exchange", daemon=True).start()
    offers = _Offers(listener.getsockname()[1])
    return fl.FlightClient(f"{SCHEME}://127.0.0.1:{offers.port}"), answers, offers


def _parse_answers(data: bytes) -> None:
    """Raises a MarbleError unless the call ends well."""
    client, answers, _ = _exchange_server()
    answers.put(data)
    size = 0
    writer, reader = client.do_exchange(fl.FlightDescriptor.for_command(_COMMAND))
    try:
        while True:
            size += len(reader.read_chunk().app_metadata or b"")
    except StopIteration:
        pass
    except STREAM_ERRORS as error:
        known = from_flight_error(error)
        if str(known).startswith("no room"):
            return  # A refusal that was understood.
        raise known from None
    finally:
        with contextlib.suppress(*STREAM_ERRORS):
            writer.close()
    assert size <= len(data)


class _Echo(fl.FlightServerBase):  # type: ignore[misc]
    """Gives metadata back."""

    def do_exchange(self, context: Any, descriptor: Any, reader: Any, writer: Any) -> None:
        for chunk in reader:
            writer.write_metadata(chunk.app_metadata.to_pybytes())

    def do_get(self, context: Any, ticket: Any) -> fl.FlightDataStream:
        return fl.RecordBatchStream(pa.table({"a": [1]}))


@cache
def _offered() -> tuple[int, bytes, bytes, object]:
    """Port, name and key of a socket."""
    limits = ServerLimits(1 << 20, sockets="tcp", ucx="on")
    server = _Echo(limits.location("127.0.0.1:0", tls=False))
    client = fl.FlightClient(f"grpc://127.0.0.1:{server.port}")
    ask = partial(client.do_action, options=fl.FlightCallOptions(timeout=30))
    list(ask(fl.Action("marble.sockets", b"")))
    ends = [f"ipv4:127.0.0.1:{own}" for own, peer in (_ends(each) for _, each in sockets()) if peer == server.port]
    (answer,) = ask(fl.Action("marble.sockets", " ".join(ends).encode()))
    said, found = answer.body.to_pybytes(), []
    while said:
        size = 4 + int.from_bytes(said[:4], "little")
        found.append(said[4:size])
        said = said[size:]
    offer = dict(zip(found[::2], found[1::2], strict=True))
    return int(offer[b"tcp"]), offer[b"name"], offer[b"key"], (limits, server, client)


def _ends(connection: socket.socket) -> tuple[int, int]:
    """Its own port and the other one."""
    try:
        return int(connection.getsockname()[1]), int(connection.getpeername()[1])
    except OSError:
        return 0, 0


def _calls() -> list[bytes]:
    begin = frame(WORDS, texts(b"DoExchange", b"", b"x-one", b"1"))
    first, chunk = frame(MESSAGE, b"\x0a\x05\x08\x02\x12\x01x"), frame(MESSAGE, b"\x1a\x05hello")
    ucx = frame(WORDS, texts(b"ucx", b"an address", b"1", b"2"))
    return [begin + first + chunk * 2 + frame(END, b""), ucx + frame(WORDS, texts(b"DoGet", b"t")) + frame(END, b"")]


def _parse_calls(data: bytes) -> None:
    """What a client may say that has a ticket: each time the node ends the call, in words unless nothing was understood."""
    port, name, key, _ = _offered()
    with socket.create_connection(("127.0.0.1", port), 30) as connection:
        connection.sendall(frame(WORDS, name) + data)
        connection.shutdown(socket.SHUT_WR)
        said = b""
        with contextlib.suppress(ConnectionResetError):
            while more := connection.recv(1 << 16):
                said += more
    if not said.startswith(frame(WORDS, key)):
        raise Finding("a ticket is not known")
    if not said.endswith(texts(b"0", b"", b"0", b"", b"", b"")):
        raise ProtocolError("refused")


SOCKET_TARGETS: Sequence[Target] = (
    Target("answers on a socket", _answers, _parse_answers, (MarbleError,)),
    Target("calls on a socket", _calls, _parse_calls, (ProtocolError,)),
)
