"""Threads that begin while a node or a client is at work, and what callers wait for of them.

A process may have only so many, and lacks one mostly for a moment. A caller may be interrupted: see `marble._core.threads`.
"""

from __future__ import annotations

import concurrent.futures.thread  # noqa: F401  pyarrow imports pandas late, and pandas this, which fails once the main thread has ended.
import contextlib
import functools
import logging
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import CancelledError, Future
from typing import Any, Final, Protocol, TypeGuard

from marble._core.threads import Condition, undisturbed
from marble.errors import UsageError

WAIT_S: Final = 10.0
"""How long a start waits for a thread."""

LOOK_AGAIN_S: Final = 0.02
"""The kernel tells nobody when there is room for one."""

LACKING: Final = "can't start new thread"
"""Python's words, and those of `marble/_core/net/dialer/flight_client.hpp`."""

GRPC_BEGINS_WITH: Final = 10
"""Those of gRPC itself, and of a channel or a server."""

ADVICE: Final = "raise the limit on threads (`ulimit -u`, TasksMax of systemd, a container's limit on pids)"

_log = logging.getLogger("marble.client")


def patiently[T](starting: Callable[[], T]) -> T:
    """What `starting` gives, which begins a thread, and may be repeated if it finds none. After `WAIT_S` that is a RuntimeError."""
    deadline = time.monotonic() + WAIT_S
    while True:
        try:
            return starting()
        except Exception as error:
            if not is_lacking(error):
                raise
        if time.monotonic() >= deadline:
            raise RuntimeError(f"{LACKING} for {WAIT_S:g} s: {ADVICE}")
        time.sleep(LOOK_AGAIN_S)


def is_lacking(error: Exception) -> bool:
    """Whether `error` says that this process can have no more threads."""
    return LACKING in str(error)


def are_greenlets() -> bool:
    """Whether gevent has made greenlets of threads. One of these that waits outside of Python stops all others."""
    return str(getattr(threading.get_ident, "__module__", "")).startswith("gevent")


def check_real(what: str) -> None:
    """Raise UsageError if `what`, which waits outside of Python on a thread of its own, would stop the program for ever."""
    if are_greenlets():
        raise UsageError(
            f"{what} needs real threads, and gevent has replaced them: "
            "call gevent.monkey.patch_all(thread=False, queue=False), or use workers with threads or asyncio"
        )


class Thread(threading.Thread):
    """A daemon that does `work`, and starts `patiently`, also if who starts it is interrupted."""

    def __init__(self, name: str, work: Callable[[], object]) -> None:
        super().__init__(name=name, daemon=True)
        self._work = [work]

    def run(self) -> None:
        self._work.pop()()  # What it refers to goes with its end.

    @undisturbed
    def start(self) -> None:
        patiently(self._start_once)

    @undisturbed
    def start_if_possible(self) -> None:
        """For who must not wait. Unless it `has_begun` then, there is no thread just now, and it may be tried again."""
        try:
            self._start_once()
        except RuntimeError as error:
            if not is_lacking(error):
                raise

    def _start_once(self) -> None:
        try:
            super().start()
        except RuntimeError as error:
            if is_lacking(error):  # Python would not try it again as it is.
                super().__init__(name=self.name, daemon=self.daemon)
            raise


def check_enough_for_grpc() -> None:
    """Raise RuntimeError unless gRPC can begin now, which would abort the process."""
    tried, done = [], Event()
    try:
        for _ in range(GRPC_BEGINS_WITH):
            tried.append(Thread("marble-trial", done.wait))
            tried[-1].start_if_possible()
            if not has_begun(tried[-1]):
                raise RuntimeError(f"{LACKING}: {ADVICE}")
    finally:
        done.set()
        for thread in filter(has_begun, tried):
            thread.join()


def set_aside(name: str, work: Callable[[], object]) -> None:
    """Have a thread of that name do `work`, for which nobody waits. When Python ends there is none, and the caller does it."""
    try:
        Thread(name, work).start()
    except RuntimeError:
        work()


class _Closing(Protocol):
    @property
    def closed(self) -> bool: ...

    def close(self) -> None: ...


def close_with(owner: object, stream: _Closing) -> Callable[[], object]:
    """Close `stream` when `owner` has gone; returns what calls that off. Not on the collector's thread, which may hold a lock of it."""

    def close() -> None:
        if not stream.closed:
            set_aside("marble-forgotten", stream.close)

    return weakref.finalize(owner, close).detach


def has_begun(thread: threading.Thread | None) -> TypeGuard[threading.Thread]:
    """Whether there is one, and its start has not failed."""
    return thread is not None and thread.ident is not None


class Event(threading.Event):
    """One that nobody leaves locked."""

    def __init__(self) -> None:
        super().__init__()
        self._cond = Condition(threading.Lock())


class Outcome(Future[Any]):
    """A future that nobody leaves locked, and whose callbacks harm nobody: see `call_back`."""

    def __init__(self) -> None:
        super().__init__()
        self._condition = Condition()

    def add_done_callback(self, fn: Callable[[Future[Any]], object]) -> None:
        super().add_done_callback(functools.partial(call_back, fn))


def call_back[T](callback: Callable[[T], object], argument: T) -> None:
    """Call what a user has given, and log what it raises. Not even ``sys.exit()`` ends a thread that others need, but for the main one."""
    try:
        callback(argument)
    except BaseException as error:
        if not isinstance(error, Exception) and threading.current_thread() is threading.main_thread():
            raise
        _log.exception("a callback failed")


def wait_for_all(futures: Iterable[Future[Any]], timeout_s: float) -> None:
    """Return when they have ended, or after `timeout_s`. Ctrl-C in `concurrent.futures.wait` can leave them locked."""
    deadline = time.monotonic() + timeout_s
    for future in futures:
        with contextlib.suppress(TimeoutError, CancelledError):
            future.exception(deadline - time.monotonic())


@contextlib.contextmanager
def alarm(name: str, after_s: float, act: Callable[[], object]) -> Iterator[None]:
    """Have a thread call `act` if the block has not ended after so many seconds."""
    ended = Event()
    try:
        Thread(name, lambda: ended.wait(after_s) or act()).start()
        yield
    finally:
        ended.set()
