"""Flight transports and limits, user messages, replication to peers, and request streams at the node."""

import weakref
from collections.abc import Buffer
from typing import Any, Final, final

import pyarrow as pa
import pyarrow.flight as fl

# net/packing.pxi

MESSAGE_SCHEMA: pa.Schema
"""Of a batch of messages: one column ``bytes`` of uint8, without nulls."""

QUEUED: Final = 0
"""It is in the queue."""
WAKE: Final = 1
"""It is in the queue, and whoever waits to take it must be woken."""
FULL: Final = 2
"""There is no room: try again when `Outbox.fed` has returned True to whoever releases."""
CLOSED: Final = 3
"""Nothing is taken now."""

@final
class Outbox:
    """A bounded queue of messages that somebody takes away many at a time. Any thread; never waits.

    Parameters
    ----------
    bytes_max, count_max
        Of all that was put and not yet released. One message alone may be larger.
    """

    def __new__(cls, bytes_max: int, count_max: int) -> Outbox: ...
    @property
    def nbytes(self) -> int: ...
    @property
    def count(self) -> int: ...
    @property
    def accepting(self) -> bool: ...
    def put(self, data: bytes | pa.Buffer) -> int:
        """Queue `data`, bytes or an immutable buffer; returns QUEUED, WAKE, FULL or CLOSED."""

    def put_many(self, messages: list[bytes | pa.Buffer], first: int) -> tuple[int, bool, bool]:
        """Queue `messages` from the number `first` on until one is refused.

        Returns how many were queued, whether whoever waits to take them must be woken, and whether one was refused.
        """

    def open(self) -> None:
        """Take messages, as it is at first."""

    def close(self) -> None:
        """Take no more."""

    def begin_wait(self) -> bool:
        """Whether there is nothing to take; if so, the next `put` returns WAKE, once."""

    def end_wait(self) -> bool:
        """Give up waiting. False if a `put` or `interrupt` has said meanwhile that this taker must be woken."""

    def interrupt(self) -> bool:
        """Whether somebody waits, who must be woken now, once; if not, the next `begin_wait` returns False."""

    def take(self, bytes_max: int, count_max: int) -> list[bytes | pa.Buffer]:
        """The next messages, at least one if there is any, else within both limits. They count until `release`."""

    def release(self, taken: list[bytes | pa.Buffer]) -> int:
        """Forget what was taken; returns how many bytes that were. Then ask `fed`."""

    def fed(self) -> bool:
        """Whether a `put` has found no room since this was last asked, so that somebody may wait for it."""

    def drain(self) -> list[bytes | pa.Buffer]:
        """Take everything."""

def batch_of_bytes(bytes_: pa.Buffer) -> pa.RecordBatch:
    """A batch of `MESSAGE_SCHEMA` with these bytes, not copied."""

def bytes_of_batch(batch: pa.RecordBatch) -> pa.Buffer:
    """The bytes of a batch of which nothing was checked before, not copied.

    Raises
    ------
    ProtocolError
        It is not of `MESSAGE_SCHEMA`, or lacks some of its bytes.
    """

def pack_messages(items: list[bytes | pa.Buffer], out: Buffer) -> bytes:
    """Copy `items` into `out`, which they fill exactly; return their lengths as uint32."""

@final
class ReceivedMessage:
    """One message of a peer. Immutable; offers the buffer protocol, and ``bytes(message)`` copies.

    It shares the memory of the packet that it came in, at most a few MiB: copy what you keep for long.
    """

    @property
    def sender(self) -> int:
        """The node that sent it."""

    @property
    def data(self) -> memoryview:
        """Its bytes, not copied."""

    def __len__(self) -> int: ...
    def __bytes__(self) -> bytes: ...
    def __buffer__(self, flags: int, /) -> memoryview: ...

def unpack_messages(run: Buffer, lengths: Buffer, sender: int, skip: int = 0) -> list[ReceivedMessage]:
    """The messages of a packed run but the first `skip`, sharing its memory.

    Raises
    ------
    ProtocolError
        The lengths do not add up to the bytes of `run`.
    """

# net/dialer/flight_client.pxi

SCHEME: Final[str]
"""Of the locations of such a client, where ``grpc`` stands in those of Arrow's own."""

@final
class Beginning:
    """Of one DoGet."""

    def do_get(
        self, client: fl.FlightClient, ticket: fl.Ticket, options: fl.FlightCallOptions
    ) -> fl.FlightStreamReader:
        """As that of `client`, which waits for the first answer."""

    def cancel(self) -> None:
        """End the call, also before or during that wait. On any thread."""

def way_to(host: str, port: int) -> tuple[str, str]:
    """What the last stream to a node took: ``unix``, ``tcp`` or ``grpc``, and why nothing quicker, or ``ucx``, and what that uses.

    Both are empty if there was none.
    """

def open_ways(host: str, port: int) -> list[tuple[str, str]]:
    """The same for each exchange that this process has open there."""

def spin_ucx(microseconds: int) -> None:
    """Set how long this process polls UCX for a message before it sleeps."""

# net/port/gate.pxi

def register_gates() -> None:
    """Tell Arrow of the schemes ``marble`` and ``marble+tls``. Once in a process.

    Raises
    ------
    RuntimeError
        They are taken.
    """

def add_gate(
    number: int,
    message_bytes_max: int,
    unpacked_bytes_max: int,
    schema_bytes_max: int,
    reuse_port: bool,
    slow_reader_ms: int,
    sockets: str,
    ucx: str,
) -> None:
    """Make gate `number`: the location of its server ends in ``?gate=number``.

    Parameters
    ----------
    message_bytes_max
        Bytes of one gRPC message; below 2**31.
    unpacked_bytes_max
        Bytes of a record batch, and of all dictionaries of a stream, when they are unpacked.
    schema_bytes_max
        Bytes of the message that has a stream's schema.
    reuse_port
        Whether another server may listen on the same port.
    slow_reader_ms
        A client on a plain socket that takes nothing for so long is dropped.
    sockets
        Which plain sockets there are: ``auto`` for all, ``tcp``, ``off``.
    ucx
        Whether UCX goes beside them: ``on``, ``auto`` where both ends have RDMA, ``off``.
    """

def drop_gate(number: int) -> None:
    """Forget gate `number`. Its server, if it still runs, keeps its limits."""

def ask_gate(number: int) -> tuple[int, int, int, int]:
    """Refused messages; whether gRPC's builder and the last call's reader were as known: 1 yes, -1 no, 0 there was none.

    Last, how many clients of plain sockets were dropped because they took nothing.
    """

def gate_sockets(number: int) -> tuple[int, bytes]:
    """Where the plain sockets of this gate's server are: the port of one of TCP, or 0, and the name of a Unix socket, or nothing."""

def break_sockets(number: int) -> None:
    """Break off the calls on plain sockets of a server that waits for their end."""

def slow_peers(number: int, seconds: float) -> list[str]:
    """Who has kept a write of this gate's server waiting for longer than `seconds`, as gRPC names them (``ipv4:host:port``)."""

# net/port/shutdown.pxi

def shut_down(server: fl.FlightServerBase, grace_s: float) -> None:
    """Refuse new calls, wait up to `grace_s` seconds for open ones, cancel the rest, return when all have ended.

    A handler that is stuck in its own code and never looks at its stream is not interrupted: call this on a thread of
    its own if you cannot wait for that. Does nothing once the server's finalizer has run.

    Raises
    ------
    RuntimeError
        Arrow could not do it.
    """

def finalizer_of(server: fl.FlightServerBase) -> weakref.finalize[Any, Any]:
    """The ``weakref.finalize`` that pyarrow runs at exit; it waits for open calls without a deadline."""

def immortalize(value: object) -> None:
    """Keep `value`, and all that it holds, from ever being destroyed: for what would hang in its destructor."""

# net/replication/replicator.pxi
