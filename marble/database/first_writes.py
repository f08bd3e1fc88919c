"""The first writes into partitions: who has one must be found, and a stream opened to it.

Invariants:
- nobody else waits for that: neither who writes, who may be an event loop, nor those who write into other partitions;
- what is written into a partition goes out in the order in which it came;
- few streams are opened at a time, each of which takes several threads.

Thread-safe. Threads ("marble-partition-first", until `close`) wait for what is to be found. What is not found soon is left to
others of them, so that the next has its turn.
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
Find = Callable[[], Send]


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
        self._pools: tuple[Pool, Pool] | None = None
        """For a first search, and for one until the deadline."""
        self._waiting: dict[Place, deque[_Write]] = {}
        self._begun: set[Place] = set()
        self._under_way = threading.Semaphore(UNDER_WAY_MAX)
        self._hang = False
        """Whether none of those under way has ended since somebody waited for that in vain: then nobody waits again."""

    def has_been(self, place: Place) -> bool:
        """Whether something was written there, and nothing waits, so that the next write may go out at once."""
        return place in self._begun

    def forget(self, place: Place) -> None:
        """Its table is gone."""
        self._begun.discard(place)

    def write(self, place: Place, rows: pa.RecordBatch, find: Find) -> Future[int]:
        """Write `rows` when `find` has found who takes them, which may take long. The future ends as that does, or the write."""
        write = _Write(rows, Outcome(), until(self._timeout_s))
        with self._lock:
            if place in self._waiting:
                self._waiting[place].append(write)
                return write.answer
            if self._pools is None:
                self._pools = Pool("marble-partition-first", THREADS_MAX), Pool("marble-partition-first", THREADS_MAX)
            first, patient = self._pools
            # It may have begun since the caller looked: the next write must not pass this one.
            self._begun.discard(place)
            waiting = deque([write])
            first.submit(partial(self._seek, patient, partial(self._go, place, waiting), find, write.deadline))
            self._waiting[place] = waiting
        return write.answer

    def close(self) -> None:
        """End the threads. What still waits hears of it from `find`."""
        with self._lock:
            pools, self._pools = self._pools, None
        for pool in pools or ():
            pool.end()
            pool.join()

    def _seek(self, patient: Pool, go: Callable[[Find], None], find: Find, deadline: float) -> None:
        try:
            with within(min(PATIENCE_S, deadline - time.monotonic())):
                send = find()
        except Exception:
            try:
                patient.submit(partial(go, find))
            except RuntimeError:  # No thread is to be had.
                go(find)
        else:
            go(lambda: send)

    def _go(self, place: Place, waiting: deque[_Write], find: Find) -> None:
        """Send all that is `waiting` for `place`."""
        with self._lock:
            if self._waiting.get(place) is not waiting:
                return  # Who wrote was interrupted.
        send: Send | None = None
        failure: Exception | None = None
        while (write := self._next(place, send is not None)) is not None:
            if send is None and failure is not None and write.deadline <= time.monotonic():
                write.answer.set_exception(failure)  # Even a search without time takes some, and thousands may wait.
                continue
            try:
                with within(write.deadline - time.monotonic()):
                    first = send is None
                    send = send or find()
                    sent = self._send_first(send, write.rows) if first else send(write.rows)
            except Exception as error:
                failure = error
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
