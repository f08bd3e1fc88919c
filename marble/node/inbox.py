"""What others ask of a node's engine: actions for its thread, in order, and within bounds as far as they bring writes."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from marble._core.threads import Actions
from marble.errors import LimitError, MarbleError
from marble.runtime.threads import are_greenlets


class Inbox:
    """Any thread may put something in; the engine's takes it out.

    Parameters
    ----------
    bytes_max
        Of the proposals that may wait.
    check_running
        Raises if nobody takes anything out any more.
    """

    def __init__(self, bytes_max: int, check_running: Callable[[], None]) -> None:
        # A greenlet that waited outside of Python would stop all others.
        self.actions: Actions | queue.SimpleQueue[Callable[[], None]] = (
            queue.SimpleQueue() if are_greenlets() else Actions()
        )
        self.lock = threading.Lock()
        """Held while the engine ends: nothing comes in behind its back."""
        self._bytes_max = bytes_max
        self._check_running = check_running
        self._bytes = 0

    def post(self, action: Callable[[], None], future: Future[Any]) -> None:
        """Have `action` run; `future` hears of it if that cannot be."""
        with self.lock:
            try:
                self._check_running()
            except MarbleError as error:
                future.set_exception(error)
                return
            self.actions.put(action)

    def offer(self, nbytes: int, action: Callable[[], None], *, needs_room: bool = True) -> None:
        """Have `action` run, which proposes `nbytes`. Raises UnavailableError if it `needs_room`, and too much waits already."""
        with self.lock:
            self._check_running()
            if needs_room:
                self._check_room(nbytes)
            self._bytes += nbytes  # No call may come between these two: Ctrl-C could.
            self.actions.put(action)

    def release(self, nbytes: int) -> None:
        """So many bytes of what was offered wait no longer."""
        with self.lock:
            self._bytes -= nbytes

    def _check_room(self, nbytes: int) -> None:
        if self._bytes and self._bytes + nbytes > self._bytes_max:
            raise LimitError.of(
                "proposals", "too many proposals wait on this node: retry later, or keep fewer writes in flight"
            )
