"""Waiting for work that cannot be interrupted. Signals reach the main thread only while it runs Python, or waits for a lock of Python's."""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future

from marble.runtime.threads import Outcome, Thread


def is_main() -> bool:
    """Whether this is the main thread."""
    return threading.current_thread() is threading.main_thread()


def has_ended() -> bool:
    """Whether the main thread is at the end of the program, as in a function of `atexit`: some Pythons start no thread then."""
    # Not `is_alive`, which holds for as long as it waits for the threads of pools.
    return bool(getattr(threading, "_SHUTTING_DOWN", False))


def interruptible[T](work: Callable[[], T], name: str, leave: Callable[[], object] | None = None) -> T:
    """What `work` gives, which may stand in C for long. Ctrl-C ends the wait for it at once, or after `leave`.

    In the main thread it is done by a thread `name`, which goes on to its end if the wait does not. It may begin only after `leave`.
    """
    if not is_main() or has_ended():
        return work()
    done: Future[T] = Outcome()
    try:
        beside(work, name, done)
        return done.result()
    finally:
        if leave is not None and not done.done():
            leave()


@contextlib.contextmanager
def ctrl_c_put_off() -> Iterator[None]:
    """For work with a deadline that must stay on this thread: in a handler of a signal, another one may wait for a lock that this has."""
    if not is_main() or signal.getsignal(signal.SIGINT) is not signal.default_int_handler:
        yield
        return
    heard: list[int] = []
    try:
        signal.signal(signal.SIGINT, lambda number, _: heard.append(number))
        yield
    finally:
        signal.signal(signal.SIGINT, signal.default_int_handler)
        if heard:
            raise KeyboardInterrupt


def beside[T](work: Callable[[], T], name: str, done: Future[T]) -> None:
    """Give `done` the outcome of `work`, by a thread `name`. That goes on to its end, whether anybody waits or not."""

    def run() -> None:
        try:
            found = work()
        except BaseException as error:
            done.set_exception(error)
        else:
            done.set_result(found)

    Thread(name, run).start()
