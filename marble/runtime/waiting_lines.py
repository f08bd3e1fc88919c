"""Threads that would all do the same at the same moment do it one after another."""

from __future__ import annotations

import contextlib
import itertools
import secrets
import threading
from collections import OrderedDict
from collections.abc import Hashable, Iterator


class WaitingLines:
    """One for each name, in which the first `width` have their turn. `by_lot`: the next first one is drawn. Thread-safe."""

    def __init__(self, width: int = 1, *, by_lot: bool = False) -> None:
        self._width = width
        self._by_lot = by_lot
        self._lock = threading.Lock()
        self._lines: dict[Hashable, OrderedDict[threading.Event, None]] = {}

    @contextlib.contextmanager
    def join(self, called: threading.Event, name: Hashable = "") -> Iterator[None]:
        """Stand in that line in here. `called` is set when the turn comes."""
        try:
            with self._lock:
                self._lines.setdefault(name, OrderedDict())[called] = None
                self._call(name)
            yield
        finally:
            with self._lock:
                self._lines.setdefault(name, OrderedDict()).pop(called, None)
                self._call(name)

    def first(self, name: Hashable) -> threading.Event | None:
        """Who stands at the head of that line."""
        with self._lock:
            return next(iter(self._lines.get(name, ())), None)

    def dissolve(self, name: Hashable) -> None:
        """Call all of that line at once."""
        with self._lock:
            for called in self._lines.pop(name, ()):
                called.set()

    def _call(self, name: Hashable) -> None:
        line = self._lines[name]
        if not line:
            del self._lines[name]
        elif self._by_lot and not next(iter(line)).is_set():
            line.move_to_end(secrets.choice([*line]), last=False)
        for called in itertools.islice(line, self._width):
            called.set()
