"""A thread for what may wait without end: it would keep others from a shared one."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, TypeVar

from marble.errors import UsageError
from marble.runtime.threads import Thread

T = TypeVar("T")


class Lane:
    """One thread that does jobs in order, from the first one until `end`. Any thread may call."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._jobs: queue.SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._ended = False
        self._thread: threading.Thread | None = None

    def submit(self, job: Callable[[], T]) -> Future[T]:
        """Have `job` done. After `end` the future has a UsageError."""
        future: Future[T] = Future()
        with self._lock:
            if self._ended:
                future.set_exception(UsageError("it is closed"))
                return future
            if self._thread is None:
                self._thread = Thread(self._name, self._run)
                self._thread.start()
            self._jobs.put((future, job))
        return future

    def end(self) -> None:
        """Let the thread end once what it has is done. Does not wait; idempotent."""
        with self._lock:
            self._ended = True
            self._jobs.put(None)

    def join(self) -> None:
        """Wait until it has ended."""
        if self._thread is not None:
            self._thread.join()

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            future, function = job
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function())
                except BaseException as error:
                    future.set_exception(error)
            del job, future, function  # What came of it is not kept until the next one comes.
