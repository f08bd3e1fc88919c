"""A node's path for requests: proposal queue, log buffer, streams to peers, and the request streams of clients."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, Protocol, Self, TypedDict, final, type_check_only

import pyarrow as pa
import pyarrow.flight as fl

from marble._core.apply import Applier
from marble._core.lsm import Reader
from marble._core.raft import FrameAppender, Proposal
from marble._core.replication import Replication
from marble._core.router import Entry
from marble._core.rows import PlainTable
from marble.model.machine import Result
from marble.runtime.env import Clock
from marble.runtime.metrics import Counter

AWAIT_LEASE: Final[int]
REFUSED: Final[int]
"""The last answer of a line whose unacknowledged writes had no effect."""
UNKNOWN: Final[int]
"""The last answer of a line whose unacknowledged writes may have had one."""

@type_check_only
class Owner(Protocol):
    """What `Replicators` asks of Python, on any thread."""

    def lane_of(self, group: int) -> int:
        """Groups of one lane share a stream to each peer."""

    def notifier(self, group: int) -> Callable[[], None]:
        """Returns what makes the engine look at `group`. A `marble._core.threads.Reminder` needs no GIL."""

    def roll(self, full: int) -> None:
        """Segment `full` of the log has no room."""

    def failed(self, error: BaseException) -> None:
        """The node must stop."""

    def receive(self, sender: int, messages: Sequence[_PeerMessage]) -> None:
        """Give the engine messages that change a term or a role, or are malformed. Raises ProtocolError."""

@type_check_only
class WritesOwner(Protocol):
    """What `ClientWrites` asks of Python."""

    def find_target(self, group: int, table: int, kind: int) -> tuple[Replicator, int, PlainTable] | None:
        """The group, its catalog version, and the table as of that. None if the client may not write there, or it is not here."""

    def check_call(self, kind: int, group: int, table: int, body: pa.Buffer) -> tuple[Replicator, pa.Buffer]:
        """Check a call and the client's rights, and return its payload. What it raises is the answer."""

    def explain(self, error: Exception) -> bytes:
        """The payload of the answer to a failed call."""

@type_check_only
class MessageHead(TypedDict):
    group: int
    kind: int
    flags: int
    priority: int
    term: int
    log_index: int
    log_term: int
    commit: int
    reject_hint: int
    context: int

type _PeerMessage = tuple[MessageHead, pa.RecordBatch | None]
"""A Raft message and its rows."""
type _Route = tuple[int, int, int]
"""The checksum of the cluster id, the sender and the receiver."""

@type_check_only
class PacketCompressor[P](Protocol):
    """What `LinkQueue` needs of `marble.transport.wire.compression.Compressor`."""

    def wrap(self, metadata: bytes, batch: pa.RecordBatch | None) -> P: ...
    def wrote(self, nbytes: int, seconds: float) -> None: ...

def encode_packets(
    route: _Route, messages: Iterable[_PeerMessage], batch_bytes_min: int
) -> list[tuple[bytes, pa.RecordBatch | None]]:
    """Metadata and batch of each packet: see ``node/packet.hpp``. Appends with less than `batch_bytes_min` are packed."""

def decode_packet(
    route: _Route, metadata: pa.Buffer, batch: pa.RecordBatch | None, entry_bytes_max: int
) -> list[_PeerMessage]:
    """The messages of a packet, with validated and aligned rows. Raises ProtocolError."""

@final
class LinkQueue[P]:
    """The Raft messages for one stream of a link: see ``node/peer_queue.hpp``. A `marble.transport.link.interfaces.SendQueue`.

    `sent` and `dropped` count messages. For `in_flight_s` after an append was written, its repetition has no entries.
    """

    def __new__(
        cls,
        route: _Route,
        compressor: PacketCompressor[P],
        clock: Clock,
        sent: Counter,
        dropped: Counter,
        *,
        bytes_max: int,
        messages_max: int,
        in_flight_s: float,
    ) -> Self: ...
    def put(self, messages: Iterable[_PeerMessage]) -> bool:
        """Queue all of `messages`, or none. Never waits. False: their groups must resend all appends in flight."""

    def drop_all(self) -> int:
        """Drop what is queued, and return how many messages that were. The caller tells their groups."""

    @property
    def queued_bytes(self) -> int:
        """What was accepted and is neither written nor dropped."""

    def accept(self) -> None: ...
    def refuse(self) -> None: ...
    def wake(self) -> None: ...
    def take(self, timeout_s: float) -> bool: ...
    def packets(self) -> list[P]: ...
    def written(self, seconds: float) -> None: ...
    def give_up(self) -> int: ...

@final
class QueuedWrite:
    """A write that waits for the engine, which proposes or refuses it."""

    @property
    def proposal(self) -> Proposal: ...
    @property
    def term(self) -> int | None:
        """The only term in which it may enter the log."""

    @property
    def is_of_line(self) -> bool: ...
    @property
    def follows_refusal(self) -> bool:
        """Whether an earlier write of its ordered stream has failed."""

    def skip(self) -> None:
        """Refuse it because it `follows_refusal`."""

    def set_exception(self, error: BaseException) -> None:
        """Refuse it."""

@final
class Replicator(Replication):
    """One group at a node: see ``node/replicator.pxi``. Unless a method says otherwise, it is the engine thread's."""

    paused: bool
    """Whether all messages of streams go to the engine."""
    catalog_version: int
    """When it changes, clients' ordered streams look their tables up again."""
    observer: Callable[[pa.RecordBatch, list[tuple[int, int]]], None] | None
    """Shows the simulator what a committing thread has applied: the entries, and the value and index of each result."""

    @property
    def group(self) -> int: ...
    @property
    def host(self) -> Replicators: ...
    def start(self, driver: Any, applier: Applier) -> None:
        """Begin to run for a `marble.replica.driver.Driver`, after `open`."""

    def stop(self, error: BaseException) -> None:
        """Reply to all requests. Those that are not in the log, and later ones, get `error`. Idempotent."""

    def settle(
        self,
        open_term: int,
        open_bytes_max: int,
        clock: Callable[[], int],
        engine_waits: bool,
        quiesced_index: int | None,
    ) -> None:
        """The engine has finished its turn.

        While this node leads `open_term` and at most `open_bytes_max` are uncommitted, writes enter the log at once, dated
        by `clock`. The engine is notified of each apply and ReadIndex round if `engine_waits`, and when the log grows
        beyond `quiesced_index`.
        """

    def notification_taken(self) -> None:
        """The engine is about to look, so the next event must notify it again."""

    @property
    def needs_write(self) -> bool:
        """Whether entries wait for the disk, and no thread is writing any."""

    def buffered(self, first: int, end: int) -> pa.RecordBatch | None:
        """Those entries in ``[first, end)`` that are in memory: they are the last ones. Any thread."""

    def clip(self, first: int, end: int, bytes_max: int) -> int:
        """As `marble._core.replication.TermIndex.clip`. Any thread."""

    def take_queued(self) -> list[QueuedWrite]:
        """The writes that could not enter the log at once. The queue stays closed until `settle`."""

    def propose(self, writes: Iterable[tuple[Proposal, object, float | None]], time_us: int) -> int:
        """Append writes, each with its future or `QueuedWrite` and when it arrived. Returns the first index."""

    def submit(self, proposal: Proposal, future: object) -> None:
        """Take a write as a stream's thread does. `Replicators.flush` must follow."""

    def submit_read(self, future: object) -> None:
        """The same for a read."""

    def take_replies(self) -> list[tuple[Any, tuple[int, int, int] | BaseException]]:
        """Futures whose requests have ended, each with index, term and value, or with its error."""

    @property
    def has_writes(self) -> bool: ...
    @property
    def has_reads(self) -> bool: ...
    def expire(self, now: float, timeout_s: float) -> None:
        """Once a tick: end the requests that earlier calls have seen for `timeout_s`."""

    def release_resenders(self) -> None:
        """This node no longer leads: tell the clients that will resend their writes to the next leader."""

    def begin_apply(self) -> bool:
        """Become the one thread that applies. False: another one is, and notifies the engine when it has finished."""

    def complete(self, first: int, results: Sequence[Result]) -> None:
        """Reply to the writes from index `first` on. Those before it were covered by a snapshot."""

    def end_apply(self, inline_limit: int) -> None:
        """Committing threads may apply again, up to index `inline_limit`."""

    def take_inline(self) -> tuple[int, int]:
        """How many entries and bytes committing threads have applied since the last call."""

@final
class Channel:
    """A stream that passes each message to a function. For the simulator."""

    def __new__(cls, send: Callable[[MessageHead, pa.RecordBatch | None], None]) -> Self: ...
    @property
    def broken(self) -> bool: ...

@final
class Replicators:
    """What the groups of a node share: see ``node/replicators.pxi``. Thread-safe.

    Unless it `has_clock`, entries get exactly the time that `Replicator.settle` was told.
    """

    def __new__(cls, node: int, appender: FrameAppender, owner: Owner, has_clock: bool = True) -> Self: ...
    def get(self, group: int) -> Replicator: ...
    def flush(self, replicators: Iterable[Replicator], by_engine: bool = True) -> None:
        """Send what these have for their streams. Any other thread than the engine also applies, and delegates the rest."""

    def sync(self, replicators: Iterable[Replicator]) -> bool:
        """Write and sync their entries, unless another thread is doing so. False if the disk has failed."""

    def request_sync(self, replicator: Replicator) -> bool:
        """Leave that to the sync thread. False if there is none."""

    def run_syncs(self) -> None:
        """Be the sync thread, until `stop_syncs`."""

    def stop_syncs(self) -> None: ...
    def take_written(self) -> bool:
        """Whether a write of entries has begun since the last call."""

    def serve(
        self,
        peer: int,
        lane: int | None,
        codec: Any,
        reader: fl.MetadataRecordBatchReader,
        writer: fl.MetadataRecordBatchWriter,
    ) -> None:
        """Handle a stream with `peer` until it ends. `lane` is None if the peer has opened it. Raises ProtocolError."""

    def break_stuck(self) -> None:
        """Break the streams on which one write has lasted since the previous call."""

    def connect(self, peer: int, lane: int, channel: Channel) -> None: ...
    def disconnect(self, lane: int, channel: Channel) -> None: ...
    def deliver(self, sender: int, head: MessageHead, rows: pa.RecordBatch | None, channel: Channel) -> bool:
        """Step a message that has arrived on `channel`, without writing. False: it is for the engine."""

    def take_counts(
        self,
    ) -> tuple[list[tuple[float, float, int, int]], list[tuple[float, int]], dict[int, tuple[int, int]]]:
        """Since the last call: writes (seconds, seconds to commit, count, bytes), reads (seconds, count), and for each
        peer the messages sent and received.
        """

@final
class LogWrite:
    """The steps of `Replicators.sync`, between which the simulator lets other events happen."""

    def __new__(cls, host: Replicators, replicators: Iterable[Replicator]) -> Self: ...
    @property
    def entries(self) -> list[pa.RecordBatch]: ...
    def run(self) -> bool: ...
    def finish(self) -> None: ...

@final
class LocalConnection:
    """A router's connection to this node. `too_large` makes the error for an entry's size and the limit."""

    def __new__(cls, host: Replicators, entry_bytes_max: int, too_large: Callable[[int, int], Exception]) -> Self: ...
    def serve(self) -> None:
        """Deliver replies on this thread until `close`."""

    def close(self) -> None: ...

@final
class LocalLink:
    """A `marble._core.router.Link` to a group of this node. Entries enter the log only in `term`; 0: in any.

    `check` gets a table id and a number of rows. It raises their refusal, or returns the most rows of one write.
    """

    def __new__(
        cls,
        connection: LocalConnection,
        replicator: Replicator,
        term: int,
        ordered: bool,
        check: Callable[[int, int], int],
    ) -> Self: ...
    def send(
        self, entry: Entry, kind: int, table_id: int, session: int, sequence: int, data: pa.RecordBatch | pa.Buffer
    ) -> Exception | None: ...
    def flush(self, mode: int) -> None: ...

def confirm(replicators: Iterable[Replicator], timeout_s: float) -> list[int]:
    """Wait until a read of each group is confirmed and its index applied. Returns these indexes; 0 for a failed read."""

@final
class ClientWrites:
    """The writes of one client's stream: see ``node/client_writes.pxi``."""

    def __new__(cls, host: Replicators, owner: WritesOwner, entry_bytes_max: int) -> Self: ...
    def write(self, writes: Iterable[tuple[int, int, int, int, int, int, pa.RecordBatch]]) -> None:
        """Take writes, each with line, session, sequence, group, table, whether the line begins, and rows."""

    def call(
        self,
        number: int,
        queue: int,
        begins: bool,
        session: int,
        sequence: int,
        group: int,
        table: int,
        kind: int,
        payload: pa.Buffer,
    ) -> None:
        """Take a call with these fields of its header."""

    def take_call_answers(self) -> tuple[bytes, bool]:
        """The answers as they are sent; and whether writes are still pending."""

    def flush(self) -> None:
        """Send and sync what was taken."""

    def wait(self) -> None:
        """Wait for a reply, or for `wake`."""

    def wake(self) -> None: ...
    def take_line_answers(self) -> tuple[list[tuple[int, int]], bool]:
        """Each line with an index, `REFUSED` or `UNKNOWN`; and whether writes are still pending."""

    def close(self) -> None:
        """No answer will be taken any more."""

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
    - ``take(stream, calls)`` takes the calls that neither read nor write, each ``(number, kind, group, table, session, sequence,
      payload)``, and returns soon. `done` or `failed` answers each, once.
    """

    def __new__(cls, writes: ClientWrites, owner: object) -> Self: ...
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
        """Ask the client to reconnect. Any thread."""

def scan_small(
    reader: Reader, columns: list[int], lower: bytes, upper: bytes | None, reverse: bool, limit: int
) -> pa.RecordBatch | None:
    """All rows of a scan; None if they are too many for a small call, take too long to find, or cannot be read."""
