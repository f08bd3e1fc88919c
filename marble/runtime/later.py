"""Threads that begin after a while, unless what they are for has ended by then: to start one, and to wait for its end, costs more than a
small call.

Threads: one for all ("marble-later"), while some wait. Thread-safe.
"""

from __future__ import annotations

import math
import operator
import os
import time
from collections.abc import Callable
from typing import Final

from marble.runtime.threads import Thread, call_back, has_begun
from marble.runtime.uninterrupted import Condition

AGAIN_S: Final = 0.2


class LaterThreads:
    """Those of one process."""

    def __init__(self) -> None:
        self._changed = Condition()
        self._due: dict[Thread, tuple[float, Callable[[], object]]] = {}
        self._next = math.inf
        """When the starter looks again."""
        self._starter: Thread | None = None

    def add(self, thread: Thread, delay_s: float, lacking: Callable[[], object] = lambda: None) -> None:
        """Start `thread` after so many seconds. `lacking` is called each time that the machine has none for it."""
        at = time.monotonic() + delay_s
        with self._changed:
            self._due[thread] = at, lacking
            if not has_begun(self._starter):
                self._next = at
                self._starter = Thread("marble-later", self._run)
                self._starter.start()
            elif at < self._next:
                self._next = at
                self._changed.notify()

    def cancel(self, thread: Thread) -> bool:
        """Do not start `thread`. False: it has begun."""
        with self._changed:
            return self._due.pop(thread, None) is not None

    def _run(self) -> None:
        while (lacking := self._start_next()) is not None:
            for tell in lacking:
                call_back(operator.call, tell)

    def _start_next(self) -> list[Callable[[], object]] | None:
        """Wait for those that are due next, and start them. Who is to hear that it could not be done; None: nobody waits any more."""
        with self._changed:
            if not self._due:
                self._starter = None
                return None
            self._changed.wait(max(0.0, self._next - time.monotonic()))
            now, lacking = time.monotonic(), []
            for thread in [thread for thread, (at, _) in self._due.items() if at <= now]:
                thread.start_if_possible()
                _, tell = self._due.pop(thread)
                if not has_begun(thread):
                    self._due[thread] = now + AGAIN_S, tell
                    lacking.append(tell)
            self._next = min((at for at, _ in self._due.values()), default=math.inf)
            return lacking


later = LaterThreads()


os.register_at_fork(after_in_child=later.__init__)  # type: ignore[misc]  # Its thread and its lock are the parent's.
