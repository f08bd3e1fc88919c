"""Threads that do jobs. Unlike those of `concurrent.futures` they outlast a caller who is interrupted while he gives them one."""

from __future__ import annotations

import contextlib
import os
import queue
import threading
import time
import weakref
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from functools import partial
from typing import Any, Final

from marble.errors import UsageError
from marble.runtime.threads import Outcome, Thread

PATIENCE_S: Final = 0.1

IDLE_S: Final = 5.0
"""A thread that has had no job for so long ends, unless its pool has an `idle_s`."""


class Pool:
    """Jobs begin in order, on as many threads as they need and `most` at most, until `end` or until nobody has the pool. Thread-safe."""

    def __init__(self, name: str, most: int = 1, idle_s: float | None = None) -> None:
        self._name = name
        self._most = most
        self._idle_s = idle_s
        self._refusal: Callable[[], Exception] | None = None
        self._begin()

    def _begin(self) -> None:
        self._process = os.getpid()
        self._work = _Work()
        weakref.finalize(self, self._work.jobs.put, None).atexit = False

    def submit[T](self, job: Callable[[], T]) -> Future[T]:
        """Have `job` done. After `end` the future has an error."""
        future: Future[T] = Outcome()
        if self._process != os.getpid():
            self._begin()  # A forked child has none of the threads.
        work = self._work
        with work.lock:
            if self._refusal is not None:
                future.set_exception(self._refusal())
                return future
            if len(work.threads) < min(self._most, len(work.undone) + 1):
                thread = Thread(self._name, partial(work.run, self._idle_s))
                thread.start()
                work.threads.append(thread)
            work.undone.add(future)
            work.jobs.put((future, job))
        return future

    def each[N, T](self, act: Callable[[N], T], items: Iterable[N]) -> list[T]:
        """What `act` gives for each of `items`. Raises the first error; what has not begun by then never does.

        What finds no thread within `PATIENCE_S` the caller does himself: the jobs of others may hang.
        """
        jobs = [partial(act, item) for item in items]
        futures = [self.submit(job) for job in jobs]
        found, patience_s = [], PATIENCE_S
        try:
            for job, future in zip(jobs, futures, strict=True):
                with contextlib.suppress(TimeoutError):
                    future.exception(patience_s)
                is_left = future.cancel()
                found.append(job() if is_left else future.result())
                patience_s = 0.0 if is_left else patience_s
            return found
        except BaseException:
            for future in futures:
                future.cancel()
            raise

    def end(self, refusal: Callable[[], Exception] = lambda: UsageError("it is closed")) -> None:
        """Let the threads end once what they have is done; later jobs get a `refusal`. Does not wait; idempotent."""
        with self._work.lock:
            self._refusal = refusal
            self._work.jobs.put(None)

    def join(self, timeout_s: float | None = None) -> None:
        """Wait until they have ended, or for so long."""
        begun = time.monotonic()
        for thread in [*self._work.threads]:
            thread.join(None if timeout_s is None else max(0.0, begun + timeout_s - time.monotonic()))


class _Work:
    """What the threads know of their pool."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.jobs: queue.SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None] = queue.SimpleQueue()
        self.threads: list[threading.Thread] = []
        self.undone: set[Future[Any]] = set()
        """The queue's size leaves out the jobs that it has handed to threads which have not woken yet."""

    def run(self, idle_s: float | None) -> None:
        this = threading.current_thread()
        with self.lock:
            if this not in self.threads:
                return  # Who started it was interrupted.
        while True:
            try:
                job = self.jobs.get(timeout=idle_s or IDLE_S)
            except queue.Empty:
                with self.lock:
                    if self.jobs.empty():
                        self.threads.remove(this)
                        return
                continue
            if job is None:
                break
            carry_out(*job)
            self.undone.discard(job[0])
            del job  # What came of it is not kept until the next one comes.
        self.jobs.put(None)


def carry_out[T](future: Future[T], job: Callable[[], T]) -> None:
    """Let `future` have what comes of `job`, unless it was cancelled."""
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(job())
        except BaseException as error:
            future.set_exception(error)
