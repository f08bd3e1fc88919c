"""Work on what a source gives, done by threads ahead of who reads the results.

Rule 1: results come in the order in which the source gave their items, whichever thread was faster. An error has its place in that order.
Rule 2: no more than `ahead_max` items are worked on or wait for the reader.
Rule 3: a reader whose next result is not ready works on an item himself before he waits.
Rule 4: threads end by themselves once the source has ended, it failed, or nobody reads any more. Nobody waits for them: when the
interpreter ends, they never answer.

Thread safety: `take` is called by one thread at a time, `work` by several at once. One thread reads.
"""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import TYPE_CHECKING, Final

from marble._core.threads import Condition
from marble.errors import UsageError
from marble.runtime.threads import Outcome

if TYPE_CHECKING:
    import pyarrow as pa

THREAD_NAME: Final = "marble-scan"

READERS: Final = max(1, min(8, len(os.sched_getaffinity(0)) - 1))
"""Threads of one reader: so many as work at the same time beside him."""

THREADS_MAX: Final = 8 * READERS
"""Of all readers of the process: more would only wait for one another. Who gets none works himself."""

AHEAD_BYTES_MAX: Final = 64 << 20
"""About how much of one scan is on its way to its reader."""

ALONE_ROWS: Final = 32_768
"""Who has read no more of a table mostly wants no more: before that no thread begins."""

_running: set[object] = set()
"""A token for each thread. Without a lock, which a forked child could find taken for ever: a step on a set is one for the interpreter."""

os.register_at_fork(after_in_child=_running.clear)


def alone_first[B](
    batches: Iterator[pa.RecordBatch], work: Callable[[pa.RecordBatch], B], rest: Callable[[int], Iterator[B]]
) -> Iterator[B]:
    """`work` of the first `ALONE_ROWS` rows, done by the reader, and what `rest` gives of those behind them, if there are any.

    `rest` is told how many bytes the last batch had.
    """
    seen = nbytes = 0
    while seen < ALONE_ROWS:
        batch = next(batches, None)
        if batch is None:
            return
        seen += batch.num_rows
        nbytes = batch.nbytes
        yield work(batch)
    yield from rest(nbytes)


def ahead_within(nbytes: int) -> int:
    """How many results of about `nbytes` may be on their way."""
    return max(1, min(2 * READERS, AHEAD_BYTES_MAX // max(1, nbytes)))


def read_ahead[A, B](
    take: Callable[[], A | None],
    work: Callable[[A], B],
    *,
    ahead_max: int,
    threads: int = READERS,
    at_once: Callable[[A], B] | None = None,
) -> Iterator[B]:
    """Give `work` of each item that `take` gives, until that is None.

    Threads, at most so many, start with the first result that is asked for. What the reader needs next and nobody has begun, he does
    himself, by `at_once`, which may leave work to whoever uses the result.
    """
    process = os.getpid()
    at_once = at_once or work
    line = _Line(take, work, at_once, ahead_max)
    try:
        if line.start(threads) == 0:
            while (item := take()) is not None:
                yield at_once(item)
            return
        while (result := line.next()) is not None:
            yield result.pop()
            if os.getpid() != process:
                raise UsageError("this scan was begun before a fork, and its threads are the parent's: start it again")
    finally:
        # In a forked child locks are as somebody held them, for ever.
        if os.getpid() == process:
            line.close()


class _Line[A, B]:
    """What threads share with their reader."""

    def __init__(
        self, take: Callable[[], A | None], work: Callable[[A], B], at_once: Callable[[A], B], ahead_max: int
    ) -> None:
        self._source: tuple[Callable[[], A | None], Callable[[A], B], Callable[[A], B]] | None = take, work, at_once
        self._ahead_max = ahead_max
        self._lock = threading.Lock()
        self._room = Condition(self._lock)
        """For threads: an item may be taken, or none ever again."""
        self._news = Condition(self._lock)
        """For the reader: something is ready, or an item may be taken."""
        # With `_lock`:
        self._results: deque[Future[list[B] | None]] = deque()
        """In the source's order: a list of one, which the reader empties, or None at the end."""
        self._taking = False
        """Whether somebody takes the item of the last of them."""
        self._open = True
        """Whether more may be taken."""

    def start(self, threads: int) -> int:
        """Return how many there are: there may be no more to have."""
        for started in range(threads):
            token = object()
            if len(_running) >= THREADS_MAX:
                return started
            _running.add(token)
            try:
                threading.Thread(target=self._run, args=(token,), name=THREAD_NAME, daemon=True).start()
            except RuntimeError:
                _running.discard(token)
                return started
        return threads

    def next(self) -> list[B] | None:
        """The next result, None after the last; raises what `take` or `work` raised."""
        while True:
            with self._lock:
                self._news.wait_for(lambda: self._is_ready() or self._may_take())
                if self._is_ready():
                    first = self._results.popleft()
                    self._room.notify()
                    return first.result()
            self._work_on_next(reader=True)

    def close(self) -> None:
        """Nobody reads any more."""
        with self._lock:
            self._open = False
            self._source = None
            self._results.clear()
            self._room.notify_all()

    def _is_ready(self) -> bool:
        return len(self._results) > 0 and self._results[0].done()

    def _may_take(self) -> bool:
        return self._open and not self._taking and len(self._results) < self._ahead_max

    def _run(self, token: object) -> None:
        try:
            while self._await_room():
                self._work_on_next()
        finally:
            _running.discard(token)

    def _await_room(self) -> bool:
        with self._lock:
            self._room.wait_for(lambda: not self._open or self._may_take())
            return self._open

    def _work_on_next(self, *, reader: bool = False) -> None:
        """Take an item and work on it, unless somebody else was faster. An error comes in its place, but an interrupt at once."""
        kept = Exception if reader else BaseException
        with self._lock:
            source = self._source
            if source is None or not self._may_take():
                return
            self._taking = True
            take, work, at_once = source
            if reader and not self._results:
                work = at_once
            later: Future[list[B] | None] = Outcome()
            self._results.append(later)
        item = None
        try:
            item = take()
            if item is None:
                later.set_result(None)
        except kept as error:
            later.set_exception(error)
        finally:
            with self._lock:
                self._taking = False
                self._open = self._open and item is not None
                self._room.notify() if self._open else self._room.notify_all()
                self._news.notify()
        if item is None:
            return
        try:
            later.set_result([work(item)])
        except kept as error:
            later.set_exception(error)
        with self._lock:
            self._news.notify()
