"""The streams of changes of many partitions, for one taker, who takes from whichever has a step. He needs no thread to wait for it.

Rule 1: a stream is asked for its next step only when the one before has been taken.
Rule 2: one that rests costs no thread. Those that are behind share `SHARED_THREADS`. Only one that waits for news and cannot rest has a
thread to itself, or it would hold up the others.

Threads ("marble-partition-changes") end when they have nothing to fetch, and with `FollowedStreams.close`.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import queue
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from marble.errors import UsageError
from marble.model.changes import ChangeStep, ChangeStream
from marble.model.key_ranges import KeyRanges
from marble.runtime.later import later
from marble.runtime.threads import Thread

SHARED_THREADS: Final = 4


Wake = Callable[[], object]


class NoNews(Exception):
    """In the place of waiting. ``rest`` takes what is to be called once, on any thread, when it is worth asking again."""

    def __init__(self, rest: Callable[[Wake], object]) -> None:
        self.rest = rest


class Found(NamedTuple):
    """What partition `number` gave: a step, an error, or None at its end. `ranges`: the catalog's, for a state that says its keys."""

    number: int
    step: ChangeStep | Exception | None
    ranges: KeyRanges | None = None


class FollowedStreams:
    """It knows nothing of the iterator, so that this can go. Any thread may `close`; the rest is the taker's.

    Parameters
    ----------
    ranges
        Where partitions have ranges of keys: gives them as the catalog has them when it knows of so many splits.
    """

    def __init__(self, ranges: Callable[[int], KeyRanges] | None) -> None:
        self.closed = False
        self._ranges = ranges
        self._process = os.getpid()
        self._found: queue.SimpleQueue[Found | int | None] = queue.SimpleQueue()
        """Or the number of a partition that has rested, or None when this is closed."""
        self._ahead: list[Found | int | None] = []
        """The first of these, between `wait` and `take`."""
        self._taker: deque[Wake] = deque()
        """Wakes him, while he rests. Whoever takes it out calls it."""
        self._resting: dict[int, ChangeStream] = {}
        self._deadline = math.inf
        """None of those that rest has an earlier one."""
        self._lock = threading.Lock()
        """Guards what follows."""
        self._streams: dict[int, ChangeStream] = {}
        self._behind: deque[int] = deque()
        self._sharing = 0

    def follow(self, number: int, stream: ChangeStream) -> None:
        """Follow partition `number`."""
        self._keep(number, stream)
        self.go_on(number)

    def follow_later(self, number: int, begin: Callable[[], ChangeStream]) -> None:
        """Follow partition `number` by what `begin` returns, which may take long."""
        self._start(number, partial(self._begin, number, begin))

    @property
    def ready(self) -> int:
        """How often there is something to `take` already."""
        return len(self._ahead) + self._found.qsize()

    def wait(self, blocks: bool = True) -> None:
        """Until there is something to `take`. An interrupt loses nothing of it. Unless it `blocks`, it raises `NoNews` instead."""
        if os.getpid() != self._process:
            raise UsageError("these changes were begun before a fork and are the parent's: follow them anew")
        while not self._ahead:
            left_s = self._wake_due()
            if not blocks and self._found.empty():
                raise NoNews(partial(self._rest, left_s))
            with contextlib.suppress(queue.Empty):
                # One call both gets and keeps it, so that no signal's handler runs between the two.
                self._ahead.extend(itertools.starmap(self._found.get, [(True, left_s)]))

    def take(self) -> Found | None:
        """What `wait` has found, in any partition; None: nothing after all, or this is closed. `go_on` follows a step."""
        found = self._ahead.pop()
        if not isinstance(found, int):
            return found
        stream = self._resting.pop(found, None)
        if stream is None:
            return None  # Both its deadline and news have woken it.
        try:
            step = stream.take_ready()
        except Exception as error:
            return Found(found, error)
        if step is not None:
            return Found(found, step)
        self._ask(found)
        return None

    def go_on(self, number: int) -> None:
        """The next step of partition `number` may come."""
        stream = self._streams[number]
        if stream.rest(partial(self._tell, number)):
            self._resting[number] = stream
            self._deadline = min(self._deadline, stream.deadline)
        else:
            self._ask(number)

    def close(self) -> None:
        """Idempotent."""
        if os.getpid() != self._process:
            return  # The lock and the threads are the parent's.
        self.closed = True
        with self._lock:
            streams = [*self._streams.values()]
            self._behind.clear()
        for stream in streams:
            stream.close()
        self._tell(None)

    def _rest(self, left_s: float | None, wake: Wake) -> None:
        if left_s is not None:
            later.call(self._wake_taker, left_s, surely=True)
        self._taker.append(wake)
        # Only now: what has come since he looked found nobody to wake, and nor did the time.
        if not self._found.empty() or self._deadline <= time.monotonic():
            self._wake_taker()

    def _tell(self, found: Found | int | None) -> None:
        self._found.put(found)
        self._wake_taker()

    def _wake_taker(self) -> None:
        try:
            wake = self._taker.pop()
        except IndexError:
            return
        later.cancel(self._wake_taker)
        wake()

    def _wake_due(self) -> float | None:
        """Wake those that rest beyond their deadlines. Seconds until the next one; None: there is none."""
        now = time.monotonic()
        if self._deadline <= now:
            earliest = math.inf
            for number, stream in self._resting.items():
                if stream.deadline <= now:
                    self._found.put(number)
                else:
                    earliest = min(earliest, stream.deadline)
            self._deadline = earliest
        return None if self._deadline == math.inf else self._deadline - now

    def _keep(self, number: int, stream: ChangeStream) -> None:
        with self._lock:
            self._streams[number] = stream
        if self.closed:
            stream.close()

    def _ask(self, number: int) -> None:
        """Have a thread fetch the next step."""
        if not self._streams[number].is_behind:
            self._start(number, partial(self._fetch, number))
            return
        with self._lock:
            self._behind.append(number)
            if self._sharing == SHARED_THREADS:
                return
            self._sharing += 1
        self._start(number, self._fetch_behind)

    def _start(self, number: int, work: Callable[[], None]) -> None:
        try:
            Thread("marble-partition-changes", work).start()
        except RuntimeError as error:
            self._tell(Found(number, error))  # Or the others would go on as if this partition had no changes.

    def _fetch_behind(self) -> None:
        while True:
            with self._lock:
                if not self._behind:
                    self._sharing -= 1
                    return
                number = self._behind.popleft()
            if self._streams[number].is_behind:
                self._fetch(number)
            else:
                self._start(number, partial(self._fetch, number))  # Its node has fallen silent meanwhile.

    def _begin(self, number: int, begin: Callable[[], ChangeStream]) -> None:
        try:
            self._keep(number, begin())
        except Exception as error:
            self._tell(Found(number, error))
        else:
            self._fetch(number)

    def _fetch(self, number: int) -> None:
        try:
            step, ranges = next(self._streams[number], None), None
            if self._ranges is not None and step is not None and step.index is None and step.span is not None:
                ranges = self._ranges(step.span.step // 2)
        except Exception as error:
            self._tell(Found(number, error))
        else:
            self._tell(Found(number, step, ranges))


class PolledStream:
    """The steps of one stream, each fetched when it is asked for. It raises `NoNews` where that would wait."""

    def __init__(self, stream: ChangeStream) -> None:
        self._streams = FollowedStreams(None)
        self._streams.follow(0, stream)
        self._is_asked = True

    def __next__(self) -> ChangeStep:
        if not self._is_asked:
            self._is_asked = True
            self._streams.go_on(0)
        found = None
        while found is None and not self._streams.closed:
            self._streams.wait(blocks=False)
            found = self._streams.take()
        if found is None or found.step is None:
            self.close()
            raise StopIteration
        if isinstance(found.step, Exception):
            raise found.step
        self._is_asked = False
        return found.step

    def close(self) -> None:
        """Any thread; idempotent."""
        self._streams.close()
