"""What begins after a while, unless what it is for has ended by then: to start a thread that waits, and to wait for its end, costs more
than a small call.

Threads: one for all ("marble-later"), while some wait. Thread-safe.
"""

from __future__ import annotations

import heapq
import itertools
import operator
import os
import time
from collections.abc import Callable
from typing import Final

from marble.runtime.threads import Thread, call_back, has_begun
from marble.runtime.uninterrupted import Condition

AGAIN_S: Final = 0.2

IDLE_S: Final = 5.0
"""The thread ends within so long when all was cancelled."""

_Function = Callable[[], object]


class LaterThreads:
    """Those of one process."""

    def __init__(self) -> None:
        self._changed = Condition()
        self._count = itertools.count()
        self._numbers: dict[Thread | _Function, int] = {}
        self._due: dict[int, tuple[Thread | _Function, _Function]] = {}
        self._times: list[tuple[float, int]] = []
        """A heap, in which numbers stay that were cancelled: so the starter is not woken for each that comes and goes."""
        self._starter: Thread | None = None

    def add(self, thread: Thread, delay_s: float, lacking: _Function = lambda: None) -> None:
        """Start `thread` after so many seconds. `lacking` is called each time that the machine has none for it."""
        with self._changed:
            self._put(thread, delay_s, lacking, Thread.start)

    def call(self, function: _Function, delay_s: float) -> None:
        """Call `function`, which must not wait, after so many seconds instead of when it was due. Later, if the machine has no thread."""
        with self._changed:
            self._put(function, delay_s, function, Thread.start_if_possible)

    def cancel(self, what: Thread | _Function) -> bool:
        """Do not begin it. False: it has begun."""
        with self._changed:
            return self._due.pop(self._numbers.pop(what, -1), None) is not None

    def _put(self, what: Thread | _Function, delay_s: float, tell: _Function, start: Callable[[Thread], None]) -> None:
        at, number = time.monotonic() + delay_s, next(self._count)
        if not self._times or at < self._times[0][0]:
            self._changed.notify()
        if len(self._times) > 2 * len(self._due) + 256:
            self._times = sorted(each for each in self._times if each[1] in self._due)
        heapq.heappush(self._times, (at, number))
        self._due.pop(self._numbers.get(what, -1), None)
        self._numbers[what], self._due[number] = number, (what, tell)
        if not has_begun(self._starter):
            self._starter = Thread("marble-later", self._run)
            start(self._starter)

    def _run(self) -> None:
        while (functions := self._start_next()) is not None:
            while functions:
                call_back(operator.call, functions.pop())

    def _start_next(self) -> list[_Function] | None:
        """Wait for those that are due next, and start them. What is to be called now; None: nobody waits any more."""
        with self._changed:
            if not self._due:
                self._starter, self._times = None, []
                return None
            self._changed.wait(min(max(0.0, self._times[0][0] - time.monotonic()), IDLE_S))
            now, functions = time.monotonic(), []
            while self._times and (self._times[0][0] <= now or self._times[0][1] not in self._due):
                if (due := self._due.pop(heapq.heappop(self._times)[1], None)) is None:
                    continue
                what, tell = due
                self._numbers.pop(what, None)
                if isinstance(what, Thread):
                    what.start_if_possible()
                    if has_begun(what):
                        continue
                    self.add(what, AGAIN_S, tell)
                functions.append(tell)
            return functions


later = LaterThreads()


os.register_at_fork(after_in_child=later.__init__)  # type: ignore[misc]  # Its thread and its lock are the parent's.
