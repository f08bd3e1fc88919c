"""Flight transports and limits, user messages, replication to peers, and request streams at the node."""

import weakref
from collections.abc import Buffer, Callable, Iterable, Sequence
from typing import Any, Final, Literal, Self, final

import pyarrow as pa
import pyarrow.flight as fl

from marble._core.lsm import Reader
from marble._core.raft import FrameAppender, Proposal
from marble._core.rows import PlainTable
from marble.model.machine import Result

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

def join_packets(packets: Sequence[pa.Buffer]) -> pa.Buffer:
    """One message of several packets, as peers are sent them."""

def split_packets(message: pa.Buffer) -> list[pa.Buffer]:
    """The packets of such a message; none if it is no such message."""

def confirm(replicators: Iterable[Replicator], patience_s: float) -> list[int]:
    """Of each the entry that a read must see applied, once a majority has said that the leader still is one. 0: the core is to ask."""

def write_own(
    entries: Iterable[tuple[Replicator, tuple[tuple[PlainTable, pa.RecordBatch], ...], int]], entry_bytes_max: int
) -> list[tuple[int, int, bool] | None]:
    """Make these entries for a caller of this process, all with one sync.

    Parameters
    ----------
    entries
        At most one for each group: its changes, and the entry that had been applied when their tables were looked at.

    Returns
    -------
    list
        Of each its index and term, and whether it is committed and certain to take effect. If not, the core will have heard of it
        (`Replicator.take_left`) by its next turn. None: it must take another way.
    """

@final
class PeerStreams:
    """Streams between this node and its peers, on which its groups replicate.

    `owner` has the methods ``changed()``, ``receive(sender, metadata, rows)`` and ``refused(sender, error)``, called on any thread.
    Replicators that use these are to be kept until the last stream has ended.
    """

    owner: Any

    def __new__(cls, node: int, cluster: int, entry_bytes_max: int, owner: object) -> Self: ...
    def read_answers(
        self,
        node: int,
        lane: int,
        writer: fl.FlightStreamWriter,
        reader: fl.FlightStreamReader,
    ) -> None:
        """Use this stream to `node` for the groups of `lane`, and hear its answers until it ends."""

    def serve(self, sender: int, reader: fl.MetadataRecordBatchReader, writer: fl.MetadataRecordBatchWriter) -> None:
        """Take in what `sender` sends on this stream, until it ends."""

    def break_stuck(self) -> None:
        """End the streams on which one write has lasted since this was last called. For one thread."""

    def sync_for_callers(self) -> None:
        """Sync what other threads leave to this one (``callers_syncs.hpp``), until `end_syncs`."""

    def end_syncs(self) -> None: ...

@final
class Replicator:
    """A `marble.replica.lending.Borrower` with threads, files and streams.

    `owner` has the methods ``news()``, ``roll(full)`` and ``failed(error)``; they are called on any thread. No answer waits for
    Python's lock if the first is a `marble._core.threads.Reminder`. `streams` are those to peers, of which this uses `lane`; None:
    there are none.
    """

    owner: Any

    def __new__(
        cls,
        group: int,
        node: int,
        segment: FrameAppender,
        owner: object,
        streams: PeerStreams | None = None,
        lane: int = 0,
    ) -> Self: ...
    def hold(self) -> None: ...
    def release(self) -> None: ...
    def lead(self, term: int, last: int, commit: int, voters: int, message_bytes_max: int) -> None: ...
    def follow(self, leader: int, term: int, last: int, last_term: int, commit: int) -> None: ...
    def stop(self) -> int: ...
    def take_left(self) -> list[int]: ...
    def append(self, proposals: Sequence[Proposal], time_us: int) -> int: ...
    def add_peer(self, node: int, votes: bool, match: int) -> bool: ...
    def drop_peer(self, node: int) -> None: ...
    def matched(self, node: int, votes: bool, index: int) -> None: ...
    def take(
        self,
    ) -> tuple[list[pa.RecordBatch], int, int, dict[int, int], list[int], bool, bool] | None: ...
    def take_counts(
        self,
    ) -> tuple[list[tuple[float, int, int]], list[tuple[float, int]], dict[int, tuple[int, int]]]:
        """Since the last call: seconds, writes and bytes of what was answered together; seconds and number of reads that were
        confirmed; messages sent to each node, and received.
        """

    def applied(self, first: int, results: Sequence[Result]) -> None:
        """The entries from `first` on have been applied here: whoever called for one of them is told what it gave."""

    def reaches(self) -> bool: ...
    def take_heard(self) -> bool:
        """Whether the leader was heard since this was last asked. Any thread."""

    def accept(self, accepts: bool, clock: Callable[[], int]) -> None:
        """Set whether clients' writes are taken without Python, and set their timestamps by `clock`, in microseconds. Hold the state."""

    def rest(self, asleep: bool) -> None:
        """Whether the group sleeps: no tick looks then, so the engine is to hear of the next entry at once. For who holds the state."""

    def watch(self, by: int) -> None:
        """`by` more wait for whatever is committed next, so the engine is to hear of it at once; -1: one waits no longer."""

    @property
    def answered(self) -> int:
        """Up to where writes were answered that may not have been applied here."""

    def last_write(self, index: int, table: int, keys: Sequence[bytes]) -> int:
        """An entry after which the rows with these encoded keys are as after entry `index`, or that one. Not for its holder."""

    def end_clients(self) -> None:
        """The node stops: writes of clients that are under way have no answer here."""

    def take_writes(
        self,
        table: PlainTable,
        entry_bytes_max: int,
        known_at: int,
        session: int,
        sequence: int,
        used_us: int,
        term: int,
        reader: fl.MetadataRecordBatchReader,
        writer: fl.MetadataRecordBatchWriter,
    ) -> tuple[Literal["closed", "lost", "broken", "other"], pa.RecordBatch | None, pa.Buffer | None]:
        """Take a client's writes into `table` as long as nothing about them is Python's to decide.

        Parameters
        ----------
        table, known_at
            The table as it was when entry `known_at` had been applied here.
        entry_bytes_max
            What an entry may have.
        session, sequence
            The stamp of the client's last write, which was applied then.
        used_us
            When that session was last used, by the log's time.
        term
            In which this node leads.

        Returns
        -------
        tuple
            Why that ended: the client closed the stream; or the outcome of its last writes is "lost"; or the stream is "broken"; or
            another batch came, which is the rest of the tuple, with its metadata, when all before it had been answered.
        """
    def send(self) -> bool: ...
    def sync(self) -> bool: ...

# net/replication/client_streams.pxi

AWAIT_LEASE: int
"""The kind of such a call."""

REFUSED: int
"""In place of an index: nothing was done, nor will be."""
UNKNOWN: int
"""The same: nobody here can tell."""

def scan_small(
    reader: Reader, columns: list[int], lower: bytes, upper: bytes | None, reverse: bool, limit: int
) -> pa.RecordBatch | None:
    """All rows of a scan; None if they are too many for a small call, take too long to find, or cannot be read."""

@final
class PartitionWrites:
    """One client's stream of writes into many partitions that this node leads: see ``partition_writes.hpp``.

    `owner` has the methods ``open_line(group, table, session, kind)``, which gives a `marble.server.client_streams.Line`, or None if
    that partition is not to be written to here by entries of `kind`, and ``write(writes)``, which writes what has something to decide, each
    ``(kind, group, table, session, sequence, rows, term)``, and returns the indexes, or `REFUSED` or `UNKNOWN`. They are called
    on the thread that serves, and raise nothing.
    """

    owner: Any

    def __new__(cls, owner: object) -> Self: ...
    def serve(self, reader: fl.MetadataRecordBatchReader, writer: fl.MetadataRecordBatchWriter) -> None:
        """Take in what the client sends until it ends the stream. Raises ArrowInvalid if that is at fault."""

    def stop(self) -> None:
        """The node stops: the client is told to end the stream. Any thread."""

@final
class ClientCalls:
    """All small calls of one client: see ``client_calls.hpp``.

    `owner` has these methods, which are called on threads of the stream, and raise nothing:

    - ``open(group, table)`` gives the `Replicator` of a group, or None if calls about that table are not answered here;
    - ``present(group, table, index)`` gives a `marble.server.call_reads.Present` that does not come before `index`; or None if the table
      is not to be read here. The next two are asked for what that cannot answer;
    - ``find(group, table, keys, index)`` gives the rows of these encoded keys and the index of their state, or None;
    - ``scan(group, table, asked, index)`` does the same for the arguments of `scan_small`, with None for rows that need a stream;
    - ``scan_index(group, table, ticket, index)`` does so for a ticket that names entries of an index;
    - ``definition(group, name, index)`` gives that of a table as JSON, without a name the catalog's mark, or None. ``open`` is asked about
      table 0 for it;
    - ``open_changed(group, table, session, kind)`` is as ``open_line`` of `PartitionWrites`, for whatever else changes a table; one that
      is not plain has no `PlainTable`;
    - ``take(stream, calls)`` takes of these what kernels leave, each ``(number, kind, group, table, session, sequence, payload)``, and
      returns soon. `done` or `failed` answers each, once;
    - those of `PartitionWrites`, for plain writes.
    """

    owner: Any

    def __new__(cls, owner: object) -> Self: ...
    def serve(self, reader: fl.MetadataRecordBatchReader, writer: fl.MetadataRecordBatchWriter) -> None:
        """Take calls until the client ends the stream. Raises UsageError if it is at fault, InvariantError if there is no thread left."""

    def done(self, number: int, index: int, value: int) -> None:
        """What call `number` wanted is done. Any thread."""

    def tell_changes(self, number: int, outcome: int, index: int, payload: pa.Buffer) -> None:
        """Queue an answer to a subscriber. The size of `payload` is a multiple of 8. Any thread; never blocks."""

    @property
    def unsent_bytes(self) -> int:
        """The bytes that `tell_changes` has queued and the connection has not taken yet."""

    def failed(self, number: int, why: bytes) -> None:
        """It is not, or nobody knows: `why` is an ack (`marble.transport.wire.acks`). Any thread."""

    def stop(self) -> None:
        """The client is to begin anew. Any thread."""
