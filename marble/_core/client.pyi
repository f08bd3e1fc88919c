"""The client's end of write streams and request streams."""

from collections.abc import Callable, Iterable
from concurrent.futures import Future
from typing import Any, Literal, Self, final

import pyarrow as pa
import pyarrow.flight as fl

from marble._core.rows import PlainTable
from marble.model.schema import TableInfo

# client/pipeline.pxi

FLIGHT_ERRORS: tuple[type[fl.FlightError], ...]
"""By the codes of Flight's statuses."""

def any_pending() -> bool:
    """False if `Pipeline.pending` is empty for all of this process."""

@final
class Message:
    """One batch on its way, of one write or of several that share its fate.

    - ``session``, ``sequence``: its stamp; a ``sequence`` of 0 says that it has none yet.
    - ``open``: some attempt under its stamp may have taken effect, or may do so still.
    - ``deadline``: when its first write must have an answer, by the monotonic clock.
    """

    @property
    def session(self) -> int: ...
    @property
    def sequence(self) -> int: ...
    @property
    def deadline(self) -> float: ...
    open: bool
    def renumber(self) -> None:
        """No attempt under its stamp was carried out, so that it may have another."""

@final
class Pipeline:
    """Writes of many callers on one stream at a time. `next` and all below it belong to the stream's own thread.

    `at_end` is called, on any thread, when a stream of others takes its writes no more; `start`, before a write that needs that
    thread; `wake`, after one that has come while it `sleeps`, when the thread may be about to end. `timeout_s` and `table`: as of
    `marble.transport.stream.writes.WriteStream`.
    """

    def __new__(
        cls,
        timeout_s: float,
        at_end: Callable[[], None],
        start: Callable[[], None],
        wake: Callable[[], None],
        table: PlainTable | None = None,
    ) -> Self: ...
    def write(self, batch: pa.RecordBatch, patience_s: float) -> int:
        """Write `batch` and return its index. Waits while too much is in flight.

        Raises what it ended with, UnavailableError if there is no room in time, UsageError after `close`, or
        OutcomeUnknownError after `patience_s` seconds.
        """

    def write_async(self, batch: pa.RecordBatch) -> Future[int]:
        """Write `batch`; the future gets its index. Raises as `write` does if there is no room."""

    def write_plain(self, table: PlainTable, batch: pa.RecordBatch, patience_s: float) -> int:
        """As `write`, of a batch that nobody has looked at. 0: it is large, or not right for `table` as it is."""

    def write_plain_async(self, table: PlainTable, batch: object) -> Future[int] | None:
        """As `write_async`, with None where `write_plain` returns 0."""

    def pending(self) -> list[Future[int]]:
        """What `write_async` returned and has not ended yet, oldest first."""

    def close(self, abort: bool = False) -> None:
        """Take no more; what waits still goes out, unless `abort`."""

    def cancel(self) -> None:
        """Break the stream that is open, if there is one."""

    @property
    def aborted(self) -> bool:
        """Whether `close` was told so."""

    def owed(self) -> tuple[float, float, int] | None:
        """Of an open stream that owes answers: the first deadline, when the last answer came, and bytes without one. Else None."""

    def next(self) -> Literal["open", "ended", "closed", "rests"]:
        """Answer writes until there is something else to do: "open" a stream, settle one that has "ended", or all is "closed"; or nothing,
        as it "rests": on a stream of others, or without writes.
        """

    @property
    def rests(self) -> bool:
        """Whether others read its answers, and a thread of its own has nothing to do until its line ends."""

    @property
    def sleeps(self) -> bool:
        """Whether no write has come since `fall_asleep`."""

    def fall_asleep(self, leave_line: bool = False) -> bool:
        """Whether it has nothing to do and no line, or has left it. Then it `sleeps` until the next write."""

    def attach(
        self, writer: fl.FlightStreamWriter, reader: fl.FlightStreamReader, session: int, sequence: int, gather_max: int
    ) -> None:
        """Use this stream from now on, in which `sequence` is the last number that `session` has given.

        Small writes are gathered into batches of at most `gather_max` bytes; 0: none are.
        """

    @property
    def refused(self) -> bool:
        """Whether the last stream was a shared one that refused what it had not answered: nothing of that was done."""

    def renew(self) -> None:
        """End a stream that is not shared when it has answered all, so that another one is opened. Any thread."""

    def detach(self) -> tuple[list[Message], bytes | None, Exception | None, int]:
        """Use the stream no more.

        Returns
        -------
        tuple
            What it owes, in order; an answer that was no plain one; what broke the stream; the last number that was given.
        """

    def put_back(self, messages: Iterable[Message]) -> None:
        """Send these first in the next stream, in order, as they were."""

    def take_waiting(self) -> list[Message]:
        """Everything that waits for a stream, in order."""

    def first_deadline(self) -> float:
        """When the first of what waits for a stream must have its answer."""

    def succeed(self, message: Message, index: int) -> None:
        """`message` was written at `index`."""

    def fail(self, message: Message, error: Exception) -> None:
        """`message` ends with `error`."""

    def pause(self, seconds: float) -> None:
        """Wait before a stream is opened again."""

# client/calls.pxi

@final
class CallTable:
    """A table as its reads know it: the group that it is in, its id there, and the schemas of its keys and of what is found.

    `local`: it is read as the node has it, whoever leads.
    """

    def __new__(
        cls, group: int, table: int, key_schema: pa.Schema, lookup_schema: pa.Schema, local: bool = False
    ) -> Self: ...

@final
class FetchCall:
    """An open fetch of changes. Dropping it cancels the fetch."""

    @property
    def number(self) -> int: ...

@final
class CallStream:
    """One stream to a node. One thread calls `hear` until that returns False; any thread may call the others."""

    ended: bool

    def __new__(cls, writer: fl.FlightStreamWriter, reader: fl.FlightStreamReader) -> Self: ...
    def get_row(
        self, table: CallTable, key: tuple[object, ...], patience_s: float
    ) -> dict[str, object] | Literal[False] | None:
        """The row with this key, or None. False if it is to be asked for elsewhere, or did not come for so long.

        NotImplemented for a key that `get_many` is to be asked for.
        """

    def get_many(
        self, table: CallTable, keys: pa.RecordBatch, patience_s: float
    ) -> tuple[pa.RecordBatch | None, int] | None:
        """A row for each of these keys, all null where there is none, and the index of their state. None as False of `get_row`.

        No rows if they need a stream of their own, to the same node: they are too large, or a transaction holds one.
        """

    def scan(
        self, table: CallTable, payload: bytes, by_index: bool, schema: pa.Schema, patience_s: float
    ) -> tuple[pa.RecordBatch, int] | Literal[False] | None:
        """The rows of `schema` that `payload` asks for, and the index of their state. None: they need a stream. False: there is no answer.

        `by_index`: `payload` is a ticket that names entries of an index.
        """

    def scan_async(self, table: CallTable, payload: bytes, by_index: bool, schema: pa.Schema) -> Future[Any] | None:
        """What `scan` gives, later; None if this has ended. After `hold` it goes out with `release`."""

    def definition(self, group: int, name: bytes, local: bool, patience_s: float) -> bytes | None:
        """The table of this name, as the action ``tables`` tells it, or without a name the catalog's mark. None as `get_many`."""

    def change(
        self, kind: int, group: int, session: int, sequence: int, payload: pa.Buffer, first: bool, patience_s: float
    ) -> tuple[int, int] | None:
        """Have an entry of `kind` with this payload committed in `group`, under a stamp: its index, and of a lease its token.

        `first`: nobody was sent this stamp before. None: it is to be sent in another way, under the same stamp.

        Raises what it answers, and OutcomeUnknownError if that does not come for so long.
        """

    def change_async(
        self, kind: int, group: int, session: int, sequence: int, payload: pa.Buffer
    ) -> Future[int] | None:
        """The index that `change` gives for a new stamp, later, or its error; UnavailableError for its None. None if this has ended."""

    def await_lease(self, group: int, payload: bytes) -> Future[int] | None:
        """1 when a lease may be free, 0 when the time in `payload` is up, or an error as of `change_async`. None if this has ended."""

    def fetch(
        self, group: int, payload: bytes, callback: Callable[[int, int, int, pa.Buffer], object]
    ) -> FetchCall | None:
        """Send a fetch of changes without blocking. None if this stream has ended.

        `callback` gets the number of the call and the outcome, index and payload of each answer. Outcome 1: the stream has ended.
        """

    def get_each_async(self, table: CallTable, keys: list[tuple[object, ...]]) -> Future[Any] | None:
        """What `get_row` gives for each key, or False for all, later; None if none is asked for. Held as `get_many_async`."""

    def get_many_async(self, table: CallTable, keys: pa.RecordBatch) -> Future[Any] | None:
        """What `get_many` gives, or False, later; None if this has ended. After `hold` it goes out with `release`."""

    def attach(
        self, pipeline: Pipeline, kind: int, group: int, table: int, session: int, sequence: int, gather_max: int
    ) -> bool:
        """Have `pipeline` send entries of `kind` about `table` of `group` here, as `Pipeline.attach` does. False if this has ended."""

    def leave(self, line: int) -> None:
        """Nobody writes on that line any more."""

    def hold(self) -> None:
        """Keep plain writes back until `release`, so that they go out together."""

    def release(self) -> None: ...
    def hear(self) -> bool:
        """Wait for answers, and tell who is owed them. False: the stream has ended."""

    def end(self) -> None:
        """Ask nothing here any more: what has no answer is asked for elsewhere."""

    def let_go(self) -> None:
        """Give up the connection, after the end. For the thread that has called `hear`."""

    def cancel(self) -> None:
        """Break it off."""

    @property
    def silent_s(self) -> float:
        """For how long answers have been owed, and none came."""

# client/shortcuts.pxi

def forget_choices() -> None:
    """Have every shortcut of this process choose anew: a client is closed."""

@final
class ReadShortcut:
    """A `marble.database.backend.InProcessBackend` for who reads one table again and again.

    `choose` is given the table, the consistency and `patience_s`. It returns a place, whose ``table`` is a `CallTable`, and the stream,
    if there is one. `refused` is given that place when a look-up got no answer within `patience_s` seconds.
    """

    def __new__(
        cls,
        choose: Callable[[TableInfo, str, float], tuple[Any, CallStream | None]],
        refused: Callable[[Any], None],
        patience_s: float,
    ) -> Self: ...
    def get_row(
        self, table: TableInfo, names: tuple[str, ...], key: tuple[object, ...], consistency: str
    ) -> dict[str, Any] | Literal[False] | None: ...

@final
class WriteShortcut:
    """A `marble.database.backend.FirstWriter` of `table` in `database`.

    `choose` returns the ``write_plain`` of a pipeline; None: there is no shortcut for now.
    """

    def __new__(
        cls,
        choose: Callable[[], Callable[[PlainTable, pa.RecordBatch, float], int] | None],
        table: PlainTable,
        database: object,
        patience_s: float,
    ) -> Self: ...
    def write(self, data: object) -> int: ...
