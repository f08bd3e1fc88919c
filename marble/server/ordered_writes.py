"""Writes of this process into one table of a partition: straight into its group where this node leads that, else by a client.

Invariants:
- no write takes effect after a later one. All that is under way goes one way, under one leadership: another way is taken when nothing is;
- what this node's group refused, and so did not replicate, goes out again, in order, before all that came after it;
- nothing else is sent again here: what may have taken effect ends in OutcomeUnknownError.

Threads: any thread may write. One of its own ("marble-partition-writes") sends what had to wait, and ends with the last of it.
Another one of that name tells those whose time is over.
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import pyarrow as pa

from marble._core.threads import Condition
from marble.database.window import undecided
from marble.errors import LimitError, MarbleError, NotLeaderError, UnavailableError
from marble.replica.futures import OfferStream
from marble.runtime.deadlines import left_s, until, within
from marble.runtime.lazy_future import LazyFuture
from marble.runtime.settling import is_calling_back
from marble.runtime.threads import ADVICE, LACKING, Thread, has_begun
from marble.transport.stream import limits

Send = Callable[[pa.RecordBatch], Future[int]]

Join = Callable[[object, Future[int]], bool]


def as_unavailable(refusal: MarbleError) -> MarbleError:
    """`refusal`, for a caller who writes whoever leads."""
    return (
        UnavailableError(f"nobody took the write in time: {refusal}")
        if isinstance(refusal, NotLeaderError)
        else refusal
    )


class Leading(NamedTuple):
    """This node leads: in which term, and what takes a write under that alone, in a stream without gaps.

    ``join``: as `marble.node.inbox.Inbox.join`.
    """

    term: int
    offer: Callable[[pa.RecordBatch, int, OfferStream], Future[int]]
    join: Join = lambda batch, sent: False


@dataclass(slots=True, eq=False)
class _Write:
    number: int
    batch: pa.RecordBatch
    futures: list[Future[int]]
    deadline: float
    refusal: MarbleError | None = None
    expired: bool = False
    joined: list[pa.RecordBatch] = field(default_factory=list)
    """Rows of later ones that went out with it, each with one of the `futures`."""

    def end(self, error: BaseException | None, index: int = 0) -> None:
        for future in self.futures:
            if error is None:
                future.set_result(index)
            else:
                future.set_exception(error)


class OrderedWrites:
    """Thread-safe. ``_order`` is held while sending, and never taken by who holds ``_state``, or by who hears of an outcome.

    Parameters
    ----------
    leading
        Whether this node leads now.
    client
        Sends a write to whoever leads. What it answers is final.
    timeout_s
        How long a write may wait to be sent, and for this node's answer.
    """

    def __init__(self, leading: Callable[[], Leading | None], client: Send, timeout_s: float) -> None:
        self._leading = leading
        self._client = client
        self._timeout_s = timeout_s
        self._order = threading.RLock()  # Who hears of an outcome while others are sent may write, too.
        self._lock = threading.RLock()
        self._state = Condition(self._lock)
        self._join: Join | None = None
        self._last: tuple[_Write, Future[int]] | None = None
        """The latest write, and what it was sent as, while that has no outcome."""
        self._count = 0
        self._waiting: deque[_Write] = deque()
        self._waiting_bytes = 0
        self._refused: list[_Write] = []
        self._under_way: dict[int, _Write] = {}
        """By their numbers."""
        self._term = 0
        """Under which leadership of this node that is; 0: by the client."""
        self._lane = OfferStream()
        self._thread: threading.Thread | None = None
        self._stopped = False

    @property
    def is_settled(self) -> bool:
        """Whether nothing is under way, or waits to be sent."""
        with self._lock:
            return not self._under_way and self._thread is None

    def write(self, batch: pa.RecordBatch) -> Future[int]:
        """Send `batch`; the future ends with its index, or an error. Raises LimitError if there is no room in time."""
        future: Future[int] = LazyFuture()
        deadline = until(self._timeout_s)
        if self._waiting and not is_calling_back():
            with self._state:
                if not self._state.wait_for(self._has_room, left_s(self._timeout_s)):
                    raise LimitError.of(
                        "writes_in_flight", "too many writes wait to be sent: nothing was written; retry later"
                    )
        with self._order:
            self._count = number = self._count + 1
            try:
                with self._state:
                    if self._stopped:
                        raise UnavailableError("the server has stopped: nothing was written")
                    self._last = None
                    write = _Write(number, batch, [future], deadline)
                    send = self._way() if self._thread is None else None
                    if send is None:
                        if not self._mend():
                            raise UnavailableError(f"{LACKING}, so nothing was written: {ADVICE}")
                        self._waiting_bytes += batch.nbytes
                        self._waiting.append(write)
                        return future
                    self._under_way[number] = write
                self._send(send, write)
            except BaseException:
                with self._state:  # After Ctrl-C its outcome may never be heard of.
                    self._end(number)
                raise
        return future

    def join(self, batch: object) -> Future[int] | None:
        """As `write`, of what nobody has looked at, if it can share the entry of the latest write. None: it cannot."""
        with self._lock:
            if self._last is None or self._join is None or self._stopped:
                return None
            write, sent = self._last
            if not self._join(batch, sent):
                return None
            write.joined.append(batch)
            write.futures.append(future := LazyFuture())
            return future

    def expire(self, now: float) -> float:
        """End what this node has not decided in time; returns the next deadline. A client looks after its own.

        Later writes cannot overtake these: they queue behind them here, or belong to a later term.
        """
        with self._state:
            deadlines = [write.deadline for write in self._here()]
        if any(deadline <= now for deadline in deadlines):
            # Their callbacks may take long.
            Thread("marble-partition-writes", partial(self._give_up, now)).start_if_possible()
        return min((deadline for deadline in deadlines if deadline > now), default=math.inf)

    def _give_up(self, now: float) -> None:
        with self._state:
            late = [write for write in self._here() if write.deadline <= now]
            for write in late:
                write.expired = True
                self._end(write.number)
        for write in late:
            write.end(undecided(self._timeout_s))

    def stop(self, timeout_s: float) -> None:
        """Take no more, and wait up to `timeout_s` seconds for what is under way. Idempotent."""
        with self._state:
            self._stopped = True
            self._state.notify_all()
            self._state.wait_for(lambda: not self._under_way, timeout_s)
            thread = self._thread
        if thread is not None:
            thread.join(timeout_s)

    # -- under `_state` ------------------------------------------------------------------------------------------------

    def _here(self) -> Iterable[_Write]:
        """What is under way at this node."""
        return self._under_way.values() if self._term else ()

    def _has_room(self) -> bool:
        waiting = len(self._waiting)
        full = waiting >= limits.IN_FLIGHT_BATCHES_MAX or self._waiting_bytes >= limits.IN_FLIGHT_BYTES_MAX
        return self._stopped or not full

    def _way(self) -> Send | None:
        """How the next write goes; None: not before all that is under way has an outcome."""
        leading = self._leading()
        term = 0 if leading is None else leading.term
        if self._under_way and term != self._term:
            return None
        if not self._under_way:
            self._term, self._lane = term, OfferStream()
        self._join = None if leading is None else leading.join
        if leading is None:
            return self._client
        offer, lane = leading.offer, self._lane
        return lambda batch: offer(batch, term, lane)

    def _end(self, number: int) -> None:
        self._under_way.pop(number, None)
        if number == self._count:
            self._last = None
        if not self._under_way:
            self._state.notify_all()

    def _mend(self) -> bool:
        """Have a thread for what waits. False: there is none just now, and the engine, which may be calling, must not wait for one."""
        if self._thread is None:
            self._thread = thread = Thread("marble-partition-writes", self._run)
            thread.start_if_possible()
            if not has_begun(thread):
                self._thread = None
        return self._thread is not None

    # -- sending -------------------------------------------------------------------------------------------------------

    def _send(self, send: Send, write: _Write) -> None:
        """Called under ``_order``."""
        here = send is not self._client
        try:
            sent = send(write.batch)
        except Exception as error:
            self._hear(write, here, error, 0)
            return
        with self._lock:
            if write.number == self._count and not write.expired:
                self._last = write, sent
        sent.add_done_callback(
            lambda done: self._hear(write, here, done.exception(), 0 if done.exception() else done.result())
        )

    def _hear(self, write: _Write, here: bool, error: BaseException | None, index: int) -> None:
        with self._state:
            if write.expired:
                return
            again = here and isinstance(error, NotLeaderError | UnavailableError) and write.number in self._under_way
            self._end(write.number)
            if again := again and self._mend():
                write.batch, write.joined = pa.concat_batches([write.batch, *write.joined]), []
                assert isinstance(error, MarbleError)
                write.refusal = as_unavailable(error)
                self._refused.append(write)
        if not again:
            write.end(error, index)

    # -- its own thread ------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        pause_s = 0.0
        while True:
            with self._state:
                self._state.wait_for(lambda: not self._under_way)
                refused, self._refused = sorted(self._refused, key=lambda write: write.number), []
                if refused:
                    pause_s = limits.longer(pause_s)
                    self._state.wait_for(lambda: self._stopped, pause_s)
                self._waiting.extendleft(reversed(refused))
                self._waiting_bytes += sum(write.batch.nbytes for write in refused)
                late = self._take_late()
            for write in late:
                write.end(
                    write.refusal or UnavailableError("the write could not be sent in time: nothing was written; retry")
                )
            if self._send_waiting():
                return

    def _take_late(self) -> list[_Write]:
        """What is not sent any more: what has waited for too long, and all when the server stops."""
        now = time.monotonic()
        late = [write for write in self._waiting if self._stopped or write.deadline <= now]
        if late:
            self._waiting = deque(write for write in self._waiting if not self._stopped and write.deadline > now)
            self._waiting_bytes = sum(write.batch.nbytes for write in self._waiting)
        return late

    def _send_waiting(self) -> bool:
        """Send what waits, as far as it can go now. Returns whether that is all: then this thread is not needed any more."""
        with self._order:
            while True:
                with self._state:
                    if self._refused:
                        return False
                    if not self._waiting:
                        self._thread = None
                        return True
                    send = self._way()
                    if send is None or self._stopped:
                        return False
                    write = self._waiting.popleft()
                    self._waiting_bytes -= write.batch.nbytes
                    self._under_way[write.number] = write
                    self._state.notify_all()
                with within(write.deadline - time.monotonic()):
                    self._send(send, write)
