"""The first writes into partitions: who has one must be found, and a stream opened to it.

Invariants:
- nobody else waits for that: neither who writes, who may be an event loop, nor those who write into other partitions, unless
  `THREADS_MAX` are sought at that time;
- what is written into a partition goes out in the order in which it came;
- few streams are opened at a time, each of which takes several threads.

Thread-safe. Threads ("marble-partition-first", until `close`) wait for what is to be found.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Final, NamedTuple

import pyarrow as pa

from marble.runtime.deadlines import until, within
from marble.runtime.pool import Pool
from marble.runtime.threads import Outcome

UNDER_WAY_MAX: Final = 64
"""Into so many partitions the first write may be under way at a time."""

PATIENCE_S: Final = 1.0
"""For how long those hold up the next: one of them may have no leader."""

THREADS_MAX: Final = 16

Place = tuple[int, int]
"""The id with which a table was created, and the number of a partition."""

Send = Callable[[pa.RecordBatch], Future[int]]


class _Write(NamedTuple):
    rows: pa.RecordBatch
    answer: Future[int]
    deadline: float


class FirstWrites:
    """See the head of this module.

    Parameters
    ----------
    timeout_s
        How long a write may wait.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._lock = threading.Lock()
        self._pool: Pool | None = None
        self._waiting: dict[Place, deque[_Write]] = {}
        self._begun: set[Place] = set()
        self._under_way = threading.Semaphore(UNDER_WAY_MAX)
        self._hang = False
        """Whether none of those under way has ended since somebody waited for that in vain: then nobody waits again."""

    def has_been(self, place: Place) -> bool:
        """Whether something was written there, and nothing waits, so that the next write may go out at once."""
        return place in self._begun

    def write(self, place: Place, rows: pa.RecordBatch, find: Callable[[], Send]) -> Future[int]:
        """Write `rows` when `find` has found who takes them, which may take long. The future ends as that does, or the write."""
        write = _Write(rows, Outcome(), until(self._timeout_s))
        with self._lock:
            if place in self._waiting:
                self._waiting[place].append(write)
                return write.answer
            if self._pool is None:
                self._pool = Pool("marble-partition-first", THREADS_MAX)
            # It may have begun since the caller looked: the next write must not pass this one.
            self._begun.discard(place)
            waiting = deque([write])
            self._pool.submit(partial(self._go, place, waiting, find))
            self._waiting[place] = waiting
        return write.answer

    def close(self) -> None:
        """End the threads. What still waits hears of it from `find`."""
        with self._lock:
            pool, self._pool = self._pool, None
        if pool is not None:
            pool.end()
            pool.join()

    def _go(self, place: Place, waiting: deque[_Write], find: Callable[[], Send]) -> None:
        """Send all that is `waiting` for `place`."""
        with self._lock:
            if self._waiting.get(place) is not waiting:
                return  # Who wrote was interrupted.
        send: Send | None = None
        while (write := self._next(place, send is not None)) is not None:
            try:
                with within(write.deadline - time.monotonic()):
                    first = send is None
                    send = send or find()
                    sent = self._send_first(send, write.rows) if first else send(write.rows)
            except Exception as error:
                write.answer.set_exception(error)
            else:
                sent.add_done_callback(partial(_pass_on, write.answer))

    def _next(self, place: Place, found: bool) -> _Write | None:
        with self._lock:
            waiting = self._waiting[place]
            if waiting:
                return waiting.popleft()
            # Whoever comes from now on goes out after all of these.
            del self._waiting[place]
            if found:
                self._begun.add(place)
            return None

    def _send_first(self, send: Send, rows: pa.RecordBatch) -> Future[int]:
        """As `send`, when few others are under way. It does not count as one if those hang."""
        counts = self._under_way.acquire(timeout=0 if self._hang else PATIENCE_S)
        self._hang = not counts
        try:
            sent = send(rows)
        except BaseException:
            if counts:
                self._end_first()
            raise
        if counts:
            sent.add_done_callback(self._end_first)
        return sent

    def _end_first(self, _: object = None) -> None:
        self._hang = False
        self._under_way.release()


def _pass_on(answer: Future[int], sent: Future[int]) -> None:
    error = sent.exception()
    if error is None:
        answer.set_result(sent.result())
    else:
        answer.set_exception(error)
