"""Threads for blocking calls. Calls about different subjects get different ones: those about a partition that is away wait for long."""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import Final

CREWS_MAX: Final = 8
"""So many subjects have threads of their own at a time. A further one joins those with the fewest calls."""


@dataclass(slots=True)
class _Crew:
    pool: ThreadPoolExecutor
    subject: Hashable = None
    calls: int = 0


class Crews:
    """Each has up to `threads`, which begin when they are needed, and serves the next subject when it has no calls. Thread-safe."""

    def __init__(self, threads: int, name: str) -> None:
        self._lock = threading.Lock()
        self._plain = ThreadPoolExecutor(threads, name)
        self._crews = [_Crew(ThreadPoolExecutor(threads, name)) for _ in range(CREWS_MAX)]

    def submit[T](self, subject: Hashable, call: Callable[[], T]) -> Future[T]:
        """As `ThreadPoolExecutor.submit`. Calls without a subject (None) share their threads with no others."""
        if subject is None:
            return self._plain.submit(call)
        with self._lock:
            crew = min(self._crews, key=lambda each: (each.subject != subject, each.calls))
            if not crew.calls:
                crew.subject = subject
            crew.calls += 1
        try:
            future = crew.pool.submit(call)  # Without the lock: a pool that shuts down calls back under its own.
        except BaseException:
            self._count_off(crew)
            raise
        future.add_done_callback(lambda _: self._count_off(crew))
        return future

    def _count_off(self, crew: _Crew) -> None:
        with self._lock:
            crew.calls -= 1

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """As `ThreadPoolExecutor.shutdown`."""
        for pool in (self._plain, *(crew.pool for crew in self._crews)):
            pool.shutdown(wait, cancel_futures=cancel_futures)
