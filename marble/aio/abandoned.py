"""Changes that are at work although their tasks were cancelled."""

from __future__ import annotations

import threading
from concurrent.futures import Future
from typing import Any


class Abandoned:
    """Each goes when it has ended. If what it gives is a future, as from a thread that only sends, that takes its place. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._changes: dict[Future[Any], None] = {}

    def __bool__(self) -> bool:
        return bool(self._changes)

    def add(self, change: Future[Any]) -> None:
        """Idempotent."""
        with self._lock:
            self._changes[change] = None
        change.add_done_callback(self._forget)

    def latest(self) -> Future[Any] | None:
        """Mostly they end in their order, so that who waits for this one waits once."""
        with self._lock:
            return next(reversed(self._changes), None)

    def _forget(self, change: Future[Any]) -> None:
        if not change.cancelled() and change.exception() is None and isinstance(sent := change.result(), Future):
            self.add(sent)
        with self._lock:
            self._changes.pop(change, None)
