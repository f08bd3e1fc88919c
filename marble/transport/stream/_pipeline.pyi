"""The hot part of a client's stream of writes. Layout, ownership and invariants: head of ``_pipeline.pyx``."""

from collections.abc import Callable, Iterable
from concurrent.futures import Future
from typing import Literal, Self, final

import pyarrow as pa
import pyarrow.flight as fl

from marble._core.plain_table import PlainTable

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
