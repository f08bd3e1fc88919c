"""What is done after a while, unless what it is for has ended by then: to start a thread that waits, and to wait for its end, costs more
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

from marble._core.threads import BriefLock, Condition
from marble.runtime.threads import Thread, call_back, has_begun

IDLE_S: Final = 5.0
"""The thread ends within so long when all was cancelled."""

_Function = Callable[[], object]


class LaterCalls:
    """Those of one process."""

    def __init__(self) -> None:
        self._changed = Condition(BriefLock())
        self._count = itertools.count()
        self._numbers: dict[_Function, int] = {}
        self._due: dict[int, _Function] = {}
        self._times: list[tuple[float, int]] = []
        """A heap, in which numbers stay that were cancelled: so the thread is not woken for each that comes and goes."""
        self._thread: Thread | None = None

    def call(self, function: _Function, delay_s: float, *, surely: bool = False) -> bool:
        """Call `function`, which must not wait, after so many seconds instead of when it was due.

        False: the machine has no thread, so it comes only after a further `call`. `surely`: see `Thread.start` instead.
        """
        with self._changed:
            at, number = time.monotonic() + delay_s, next(self._count)
            if not self._times or at < self._times[0][0]:
                self._changed.notify()
            if len(self._times) > 2 * len(self._due) + 256:
                self._times = sorted(each for each in self._times if each[1] in self._due)
            heapq.heappush(self._times, (at, number))
            self._due.pop(self._numbers.get(function, -1), None)
            self._numbers[function], self._due[number] = number, function
            if not has_begun(self._thread):
                self._thread = Thread("marble-later", self._run)
                (self._thread.start if surely else self._thread.start_if_possible)()
            return has_begun(self._thread)

    def cancel(self, function: _Function) -> bool:
        """Do not call it. False: it is too late."""
        with self._changed:
            return self._due.pop(self._numbers.pop(function, -1), None) is not None

    def _run(self) -> None:
        while (functions := self._next()) is not None:
            while functions:
                call_back(operator.call, functions.pop())

    def _next(self) -> list[_Function] | None:
        """Wait for those that are due next; the earliest comes last. None: nobody waits any more."""
        with self._changed:
            if not self._due:
                self._thread, self._times = None, []
                return None
            self._changed.wait(min(max(0.0, self._times[0][0] - time.monotonic()), IDLE_S))
            now, functions = time.monotonic(), []
            while self._times and (self._times[0][0] <= now or self._times[0][1] not in self._due):
                if (function := self._due.pop(heapq.heappop(self._times)[1], None)) is not None:
                    self._numbers.pop(function, None)
                    functions.append(function)
            return functions[::-1]


later = LaterCalls()


os.register_at_fork(after_in_child=later.__init__)  # type: ignore[misc]  # Its thread and its lock are the parent's.
