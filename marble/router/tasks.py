"""The threads of a router. They start when there is work, and end when there has been none for a while."""

from __future__ import annotations

import queue
import secrets
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from marble._core.router import Pending, WriteQueue
from marble._core.threads import undisturbed
from marble.errors import UnavailableError
from marble.runtime import main_thread
from marble.runtime.deadlines import carried, within
from marble.runtime.engine_thread import is_engine_thread
from marble.runtime.later import later
from marble.runtime.pool import Pool
from marble.runtime.threads import call_back

CALLS_MAX: Final = 16
"""How many partitions are asked at a time, and how many look for their leaders."""

EXPIRY_INTERVAL_S: Final = 0.25
"""How late a change may fail whose caller does not wait for it."""

CALLBACKS: Final = "marble-callbacks"


def is_calling_back() -> bool:
    """Whether this thread runs a user's callback, and so cannot wait for its database's threads to end."""
    return is_engine_thread() or threading.current_thread().name == CALLBACKS


class Tasks:
    """Thread-safe."""

    def __init__(self) -> None:
        self._partitions = Pool("marble-partition", CALLS_MAX)
        # Group 0 must not wait for partitions whose nodes are away.
        self._connecting = Pool("marble-connect", 2), Pool("marble-connect", CALLS_MAX)
        self._calling_back = Pool(CALLBACKS)
        self._callbacks: queue.SimpleQueue[Callable[[], object]] = queue.SimpleQueue()
        self._calls_back = False
        self._lock = threading.Lock()
        self._watched: list[WriteQueue] = []
        self._delayed: set[Callable[[], object]] = set()

    # Transactions take time, timers and random numbers from here, so that the simulator can run them.
    now = staticmethod(time.monotonic)

    def after(self, action: Callable[[], object], delay_s: float) -> None:
        later.call(action, delay_s)

    def cancel(self, action: Callable[[], object]) -> None:
        later.cancel(action)

    def transaction_number(self) -> int:
        return secrets.randbits(63) + 1

    def each[N, T](self, act: Callable[[N], T], items: Sequence[N], at_once: bool = False) -> list[T]:
        """What `act` gives for each item, several at a time or all `at_once`. Raises the first error."""
        # When the main thread has ended, Python starts no more threads.
        if len(items) < 2 or main_thread.has_ended():
            return [act(item) for item in items]
        if not at_once:
            return self._partitions.each(carried(act), items)
        threads = Pool("marble-partition-moment", len(items))
        try:
            return threads.each(carried(act), items)
        finally:
            threads.end()  # An error's traceback would keep them.

    def call(self, function: Callable[[], object]) -> Pending:
        """A step of a `Procedure` that runs `function`, which may block until the step's deadline."""

        def run(step: Pending) -> object:
            with within(step.deadline - time.monotonic()):
                return function()

        def start(step: Pending) -> None:
            self._partitions.submit(partial(run, step)).add_done_callback(
                lambda done: step.finish(None if done.exception() else done.result(), done.exception())
            )

        return Pending(start)

    def pause(self, seconds: float) -> Pending:
        """A step of a `Procedure` that waits. It fails at once if its deadline would pass."""

        def start(step: Pending) -> None:
            if time.monotonic() + seconds > step.deadline:
                raise UnavailableError("no time is left for another attempt")
            later.call(step.finish, seconds, surely=True)

        return Pending(start)

    def connect(
        self, attempt: Callable[[], object], refused: Callable[[RuntimeError], object], delay_s: float, is_catalog: bool
    ) -> None:
        """Run an `attempt` to reach a leader, after `delay_s` seconds. It is `refused` if no thread can be started."""

        def submit() -> None:
            self._delayed.discard(submit)
            try:
                self._connecting[not is_catalog].submit(attempt)
            except RuntimeError as no_thread:
                refused(no_thread)

        if delay_s:
            self._delayed.add(submit)
            later.call(submit, delay_s, surely=True)
        else:
            submit()

    def call_back(self, callback: Callable[[], object]) -> None:
        """Run a user's callback, after those before it. It has a thread of its own, so it may wait for other calls."""
        self._callbacks.put(callback)
        if not self._calls_back:
            self._calls_back = True
            if self._calling_back.submit(self._run_callbacks).done():
                self._run_callbacks()  # The pool may have ended.

    def _run_callbacks(self) -> None:
        self._calls_back = False  # First, so that no callback is left behind.
        while True:
            try:
                callback = self._callbacks.get_nowait()
            except queue.Empty:
                return
            call_back(lambda call: call(), callback)

    @undisturbed
    def watch(self, waiting: WriteQueue) -> None:
        """Expire the requests of a queue until it has none."""
        with self._lock:
            self._watched.append(waiting)
            if len(self._watched) == 1:
                later.call(self._expire, EXPIRY_INTERVAL_S)

    def _expire(self) -> None:
        with self._lock:
            watched, self._watched = self._watched, []
        now = time.monotonic()
        for each in dict.fromkeys(watched):
            if each.expire(now):
                self.watch(each)

    def close(self, timeout_s: float | None) -> None:
        """End the threads. Waits for all callbacks, and up to `timeout_s` seconds for calls to other nodes."""
        for function in (self._expire, *self._delayed):
            later.cancel(function)
        pools = self._partitions, *self._connecting
        for pool in (*pools, self._calling_back):
            pool.end()
        begun = time.monotonic()
        for pool in pools:
            pool.join(None if timeout_s is None else max(0.0, begun + timeout_s - time.monotonic()))
        self._calling_back.join()
