"""Blocking calls of which thousands may be due at once. With a thread each their process would be too busy to hear the answers.

Rule 1: errands about one subject hold up none about another, also if they hang.
Rule 2: threads end soon after the errands, and more than `WIDTH` begin only while none ends.
"""

from __future__ import annotations

import contextlib
import heapq
import itertools
import math
import queue
import threading
import time
import weakref
from collections import OrderedDict
from collections.abc import Callable, Hashable
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar

from marble.runtime.later import later
from marble.runtime.pool import carry_out
from marble.runtime.threads import LOOK_AGAIN_S, Outcome, Thread, has_begun

T = TypeVar("T")

WIDTH: Final = 32
"""So many errands about one subject are under way at a time."""

AT_ONCE: Final = 4
"""So many threads are started by who brings errands. He waits for that, and may be an event loop."""

PACE_S: Final = 0.002
"""Between the starts of further ones."""

LINGER_S: Final = 0.02
"""How long a thread waits for another errand: to start one costs as much as a small call."""


@dataclass(slots=True)
class _Line:
    waiting: list[tuple[float, int, Future[Any], Callable[[], Any]]] = field(default_factory=list)
    running: int = 0
    succeeded_at: float = -math.inf


class Errands:
    """With threads called `name`. Thread-safe."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._lock = threading.Lock()
        self._count = itertools.count()
        self._lines: dict[Hashable, _Line] = {}
        self._ready: OrderedDict[Hashable, _Line] = OrderedDict()
        """Those of which an errand may begin. They take turns."""
        self._threads: weakref.WeakSet[Thread] = weakref.WeakSet()
        self._working = 0
        self._idle: list[queue.SimpleQueue[None]] = []
        """What wakes each of them that lingers."""
        self._hires = self._one_has_ended = False

    def submit(self, subject: Hashable, rank: float, errand: Callable[[], T]) -> Future[T]:
        """Have `errand` run, before those about `subject` with a higher `rank`.

        While the machine has no thread, it waits. Raises RuntimeError if there is not even one that could try again.
        """
        future: Future[T] = Outcome()
        with self._lock:
            line = self._lines.setdefault(subject, _Line())
            heapq.heappush(line.waiting, (rank, next(self._count), future, errand))
            self._file(subject, line)
            if self._idle:
                self._idle.pop().put(None)
            elif not (self._working < AT_ONCE and self._start()) and not self._hires:
                self._hires = later.call(self._hire, PACE_S, surely=True)
        return future

    def succeeded_at(self, subject: Hashable) -> float:
        """When the last errand about `subject` ended without an error (``time.monotonic()``), if there are still others."""
        line = self._lines.get(subject)
        return -math.inf if line is None else line.succeeded_at

    def join(self) -> None:
        """Wait until there is no thread."""
        while True:
            with self._lock:
                thread = next((each for each in self._threads if each.is_alive()), None)
            if thread is None:
                return
            thread.join()

    def _file(self, subject: Hashable, line: _Line) -> None:
        if line.waiting and line.running < WIDTH:
            self._ready[subject] = line
        elif not line.running:
            del self._lines[subject]

    def _start(self) -> bool:
        thread = Thread(self._name, self._work)
        try:
            thread.start_if_possible()
        finally:
            if has_begun(thread):
                self._working += 1
                self._threads.add(thread)
        return has_begun(thread)

    def _hire(self) -> None:
        with self._lock:
            is_needed = self._working < WIDTH or not self._one_has_ended
            self._hires, self._one_has_ended = bool(self._ready), False
            if self._hires:
                later.call(self._hire, LOOK_AGAIN_S if is_needed and not self._start() else PACE_S)

    def _work(self) -> None:
        bell = queue.SimpleQueue[None]()
        while True:
            while self._run_one(bell):
                pass
            with contextlib.suppress(queue.Empty):
                bell.get(timeout=LINGER_S)
            with self._lock:
                if bell in self._idle:
                    self._idle.remove(bell)
                if not self._ready:
                    self._working -= 1
                    return

    def _run_one(self, bell: queue.SimpleQueue[None]) -> bool:
        """False: none may begin, and `bell` tells of the next."""
        with self._lock:
            if not self._ready:
                self._idle.append(bell)
                return False
            subject, line = self._ready.popitem(last=False)
            _, _, future, errand = heapq.heappop(line.waiting)
            line.running += 1
            self._file(subject, line)
        carry_out(future, errand)
        with self._lock:
            if not future.cancelled() and future.exception() is None:
                line.succeeded_at = time.monotonic()
            self._one_has_ended = True
            line.running -= 1
            self._file(subject, line)
        return True
