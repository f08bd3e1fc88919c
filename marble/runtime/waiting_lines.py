"""Threads that would all do the same at the same moment do it one after another."""

from __future__ import annotations

import contextlib
import itertools
import threading
from collections import OrderedDict
from collections.abc import Hashable, Iterator
from typing import Protocol


class Called(Protocol):
    """Who stands in line; an event, say."""

    def set(self) -> None:
        """His turn has come, which he may hear more than once."""
        ...


class WaitingLines:
    """One for each name, in which the first `width` have their turn. Thread-safe."""

    def __init__(self, width: int = 1) -> None:
        self._width = width
        self._lock = threading.RLock()  # A place that was forgotten is left by whoever collects garbage.
        self._lines: dict[Hashable, OrderedDict[Called, None]] = {}

    @contextlib.contextmanager
    def join(self, called: Called, name: Hashable = "") -> Iterator[None]:
        """Stand in that line in here. `called` is set when the turn comes."""
        try:
            with self._lock:
                self._lines.setdefault(name, OrderedDict())[called] = None
                self._call(name)
            yield
        finally:
            try:
                self._leave(called, name)
            except BaseException:  # Ctrl-C would keep him in line for ever.
                self._leave(called, name)
                raise

    def first(self, name: Hashable) -> Called | None:
        """Who stands at the head of that line."""
        with self._lock:
            return next(iter(self._lines.get(name, ())), None)

    def has(self, called: Called, name: Hashable) -> bool:
        """Whether he stands there: not after `dissolve`."""
        return called in self._lines.get(name, ())

    def dissolve(self, name: Hashable) -> None:
        """Call all of that line at once."""
        with self._lock:
            for called in self._lines.pop(name, ()):
                called.set()

    def _leave(self, called: Called, name: Hashable) -> None:
        with self._lock:
            self._lines.get(name, OrderedDict()).pop(called, None)
            self._call(name)

    def _call(self, name: Hashable) -> None:
        line = self._lines.get(name)
        if not line:
            self._lines.pop(name, None)
        for called in [*itertools.islice(line or (), self._width)]:
            called.set()
