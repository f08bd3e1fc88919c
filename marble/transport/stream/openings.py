"""Few of a client's streams of writes look for a node at a time. While none leads, each of thousands of tables would have a thread."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Final

OPENING_MAX: Final = 32

Begin = Callable[[], None]
"""Stands for a stream, and has it ask again."""


class Openings:
    """Those to one group, which all wait for the same. It keeps alive who waits. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._opening: set[Begin] = set()
        self._waiting: dict[Begin, None] = {}

    def admit(self, begin: Begin, *, anyway: bool = False) -> bool:
        """Whether this stream may have a thread now, which is to `leave`. If not, `begin` is called when another one has."""
        with self._lock:
            if not (anyway or begin in self._opening or len(self._opening) < OPENING_MAX):
                self._waiting[begin] = None
                return False
            self._opening.add(begin)
            self._waiting.pop(begin, None)
            return True

    def leave(self, begin: Begin) -> None:
        """It has found a node, or looks no more. Idempotent."""
        with self._lock:
            self._opening.discard(begin)
        while (following := self._take_next()) is not None:
            following()

    def _take_next(self) -> Begin | None:
        with self._lock:
            if not self._waiting or len(self._opening) >= OPENING_MAX:
                return None
            following = next(iter(self._waiting))
            del self._waiting[following]
            return following
