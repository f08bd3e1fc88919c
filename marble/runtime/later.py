"""Threads that begin after a while, unless what they are for has ended by then: to start one, and to wait for its end, costs more than a
small call.

Threads: one for all ("marble-later"), while some wait. Thread-safe.
"""

from __future__ import annotations

import math
import os
import threading
import time
from typing import Final

from marble.runtime.threads import Thread, has_begun
from marble.runtime.uninterrupted import Condition

AGAIN_S: Final = 0.2


class LaterThreads:
    """Those of one process."""

    def __init__(self) -> None:
        self._changed = Condition()
        self._due: dict[threading.Thread, float] = {}
        self._next = math.inf
        """When the starter looks again."""
        self._starter: threading.Thread | None = None

    def add(self, thread: threading.Thread, delay_s: float) -> None:
        """Start `thread` after so many seconds."""
        at = time.monotonic() + delay_s
        with self._changed:
            self._due[thread] = at
            if not has_begun(self._starter):
                self._next = at
                self._starter = Thread("marble-later", self._run)
                self._starter.start()
            elif at < self._next:
                self._next = at
                self._changed.notify()

    def cancel(self, thread: threading.Thread) -> bool:
        """Do not start `thread`. False: it has begun."""
        with self._changed:
            return self._due.pop(thread, None) is not None

    def _run(self) -> None:
        with self._changed:
            while self._due:
                self._changed.wait(max(0.0, self._next - time.monotonic()))
                now = time.monotonic()
                for thread in [thread for thread, at in self._due.items() if at <= now]:
                    try:
                        thread.start()
                        del self._due[thread]
                    except RuntimeError:
                        self._due[thread] = now + AGAIN_S  # The machine has no more threads just now.
                self._next = min(self._due.values(), default=math.inf)
            self._starter = None


later = LaterThreads()


os.register_at_fork(after_in_child=later.__init__)  # type: ignore[misc]  # Its thread and its lock are the parent's.
