"""Blocking calls of which thousands may be due at once. With a thread each their process would be too busy to hear the answers.

Rule 1: errands about one subject hold up none about another, also if they hang.
Rule 2: threads end soon after the errands, unless they are retained. More than `WIDTH` begin only while no errand ends.
Rule 3: who brings an errand waits for no thread's start, which takes long in a busy process. He may be an event loop, or `later`.
"""

from __future__ import annotations

import _thread
import contextlib
import heapq
import itertools
import math
import queue
import time
import weakref
from collections import OrderedDict
from collections.abc import Callable, Hashable
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any, Final

from marble._core.threads import BriefLock, Condition
from marble.runtime.later import later
from marble.runtime.pool import carry_out
from marble.runtime.threads import LOOK_AGAIN_S, Outcome, Thread, has_begun

WIDTH: Final = 32
"""So many errands about one subject are under way at a time."""

PACE_S: Final = 0.002
"""Between the starts of more threads than that."""

LINGER_S: Final = 0.02
"""How long a thread waits for another errand: to start one costs as much as a small call."""

RETAINED_S: Final = 5.0
"""The same of one that is retained, which then looks whether it still is."""


@dataclass(slots=True)
class _Line:
    waiting: list[tuple[float, int, Future[Any], Callable[[], Any]]] = field(default_factory=list)
    running: int = 0
    succeeded_at: float = -math.inf


class Errands:
    """With threads called `name`. Thread-safe. ``is_lacking``: the last one could not be started."""

    def __init__(self, name: str) -> None:
        self.is_lacking = False
        self._name = name
        self._lock = Condition(BriefLock())
        self._count = itertools.count()
        self._lines: dict[Hashable, _Line] = {}
        self._ready: OrderedDict[Hashable, _Line] = OrderedDict()
        """Those of which an errand may begin. They take turns."""
        self._threads: weakref.WeakSet[Thread] = weakref.WeakSet()
        self._working = 0
        self._retainers: set[object] = set()
        self._idle: list[queue.SimpleQueue[None]] = []
        """What wakes each of them that lingers."""
        self._hires = self._one_has_ended = False

    def submit[T](self, subject: Hashable, rank: float, errand: Callable[[], T]) -> Future[T]:
        """Have `errand` run, before those about `subject` with a higher `rank`. It waits while the machine has no thread."""
        future: Future[T] = Outcome()
        with self._lock:
            line = self._lines.setdefault(subject, _Line())
            heapq.heappush(line.waiting, (rank, next(self._count), future, errand))
            self._file(subject, line)
            if self._idle:
                self._idle.pop().put(None)
            elif self._working < WIDTH:
                self._start()
            else:
                self._hire_soon()
        return future

    def retain(self, owner: object) -> None:
        """Have a thread stand by for each owner, up to `WIDTH`: when his errand is due, none may be had in time. Idempotent."""
        with self._lock:
            self._retainers.add(owner)
            if self._surplus < 0:
                self._start()

    def dismiss(self, owner: object) -> None:
        """Undo `retain`. Idempotent."""
        if owner in self._retainers:
            with self._lock:
                self._retainers.discard(owner)
                if self._idle and self._surplus > 0:
                    self._idle.pop(0).put(None)

    def succeeded_at(self, subject: Hashable) -> float:
        """When the last errand about `subject` ended without an error (``time.monotonic()``), if there are still others."""
        line = self._lines.get(subject)
        return -math.inf if line is None else line.succeeded_at

    def join(self) -> None:
        """Wait until there is no thread."""
        with self._lock:
            self._lock.wait_for(lambda: not self._working)
            threads = [*self._threads]
        for thread in filter(has_begun, threads):
            thread.join()

    @property
    def _surplus(self) -> int:
        return self._working - min(len(self._retainers), WIDTH)

    def _file(self, subject: Hashable, line: _Line) -> None:
        if line.waiting and line.running < WIDTH:
            self._ready[subject] = line
        elif not line.running:
            del self._lines[subject]

    def _start(self) -> None:
        self._threads.add(thread := Thread(self._name, self._work))
        self._working += 1
        try:
            _thread.start_new_thread(self._launch, (thread,))
        except RuntimeError:
            self._do_without()

    def _launch(self, thread: Thread) -> None:
        with contextlib.suppress(RuntimeError):  # Python is ending.
            thread.start_if_possible()
        if has_begun(thread):
            self.is_lacking = False
        else:
            self._do_without()

    def _do_without(self) -> None:
        with self._lock:
            self.is_lacking = True
            self._count_off()
            self._hire_soon()

    def _count_off(self) -> None:
        self._working -= 1
        self._lock.notify_all()

    def _hire_soon(self) -> None:
        if self._ready and not self._hires:
            with contextlib.suppress(RuntimeError):  # Python is ending.
                self._hires = later.call(self._hire, LOOK_AGAIN_S if self.is_lacking else PACE_S)

    def _hire(self) -> None:
        with self._lock:
            is_needed = self._working < WIDTH or not self._one_has_ended
            self._hires = self._one_has_ended = False
            if is_needed and self._ready:
                self._start()
            self._hire_soon()

    def _work(self) -> None:
        bell = queue.SimpleQueue[None]()
        while True:
            while self._run_one(bell):
                pass
            with contextlib.suppress(queue.Empty):
                bell.get(timeout=LINGER_S if self._surplus > 0 else RETAINED_S)
            with self._lock:
                if bell in self._idle:
                    self._idle.remove(bell)
                if not self._ready and self._surplus > 0:
                    self._count_off()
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
