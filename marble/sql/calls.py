"""Calls into DuckDB, which end when the user or the program does.

DuckDB calls Python back out of C++ for the rows of a table. When the interpreter ends, CPython stops daemon threads where they next want
its lock: within such a call, they keep for good what DuckDB has locked.

Rule 1: when the interpreter ends, no call is under way. Rule 2: the main thread waits for a call in Python, where signals reach it.
Rule 3: a statement that is stopped has changed nothing, or is not stopped.

Thread safety: any number of threads.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final

from marble.errors import MarbleError, UnavailableError
from marble.runtime.deadlines import CalledOff
from marble.runtime.later import later
from marble.runtime.main_thread import interruptible, is_main
from marble.runtime.threads import Event

if TYPE_CHECKING:
    import duckdb

INTERRUPT_S: Final = 0.02
"""Between two interruptions of a call. DuckDB forgets them when it goes on to the next step of a query."""

LEAVE_S: Final = 1.0
"""How long Ctrl-C waits for the end of a call. After that it ends by itself, once a read that it waits for does."""

EXIT_S: Final = 5.0
"""The same for the end of the program."""

INTERRUPTED: Final = "Query interrupted"
"""So DuckDB says that a signal's handler raised in the main thread, in place of what was raised."""


class Stop:
    """Lets any thread end the statement that `run` carries out, as long as that only reads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._stopped = False
        self._changes = False
        self._over = Event()

    def run[**P, T](self, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """What `work` gives, which is one statement. Raises UnavailableError if that was stopped."""
        _here.stop = self
        try:
            return work(*args, **kwargs)
        except MarbleError:
            self.check()
            raise
        finally:
            _here.stop = None
            self._over.set()

    def stop(self) -> bool:
        """End it soon, without waiting for that. False if it has begun to change something: then it goes on. Idempotent."""
        with self._lock:
            if self._changes or self._stopped:
                return self._stopped
            self._stopped = True
        later.call(self._interrupt, INTERRUPT_S, surely=True)
        return True

    def check(self) -> None:
        """Raise UnavailableError if it was stopped."""
        if self._stopped:
            raise CalledOff("the statement was stopped: its caller has cancelled it")

    def begin_change(self) -> None:
        """From here on it goes to its end. Raises as `check`."""
        with self._lock:
            self.check()
            self._changes = True

    def _interrupt(self) -> None:
        if not self._over.is_set():
            for call in list(_calls):
                if call.stop is self:
                    call.interrupt()
            later.call(self._interrupt, INTERRUPT_S)


class _Here(threading.local):
    """What the present thread is at."""

    stop: Stop | None = None


_here = _Here()


def begin_change() -> None:
    """The statement of this thread is to change something now. Raises UnavailableError if it was stopped."""
    if _here.stop is not None:
        _here.stop.begin_change()


class _Call:
    """One use of a connection, or of DuckDB as a whole if there is none."""

    def __init__(self, own: duckdb.DuckDBPyConnection | None) -> None:
        self.own = own
        self.stop = _here.stop
        # Which one carries it out for the main thread. It has objects of DuckDB's to free after the call.
        self._thread: threading.Thread | None = None
        self._lock = threading.Lock()
        self._over = Event()

    def begin(self, thread: threading.Thread | None = None) -> None:
        """It is under way from here on, by a `thread` that is only for it, if one is given.

        Raises UnavailableError if the query was cancelled, or the program ends and would not wait for this thread.
        """
        if self.stop is not None:
            self.stop.check()
        with self._lock:
            if self._over.is_set():
                raise UnavailableError("the query was cancelled")
            self._thread = thread
            # In this order: see `_exit`.
            _calls.add(self)
        if _exiting and not is_main():
            self.end()
            raise UnavailableError("the program ends")

    def leave(self) -> None:
        """Nobody waits for it any more: it does not begin, or ends soon."""
        with self._lock:
            if self not in _calls:
                self._over.set()
        self.break_off(time.monotonic() + LEAVE_S)

    def end(self) -> None:
        """It is over: from here on the connection may be closed."""
        with self._lock:
            self._over.set()
        _calls.discard(self)

    def break_off(self, deadline: float) -> None:
        """Interrupt it until it is over, and the thread that was only for it has ended."""
        while not self._over.wait(INTERRUPT_S) and time.monotonic() < deadline:
            self.interrupt()
        if self._thread is not None:
            self._thread.join(max(0.0, deadline - time.monotonic()))

    def interrupt(self) -> None:
        """Interrupt it once, if it is not over."""
        with self._lock:
            if self.own is not None and not self._over.is_set():
                self.own.interrupt()


_calls: set[_Call] = set()
_exiting = False


@contextlib.contextmanager
def under_way(own: duckdb.DuckDBPyConnection | None = None) -> Iterator[None]:
    """In here the connection is used, or DuckDB is loaded and connected to."""
    call = _Call(own)
    call.begin()
    try:
        yield
    except RuntimeError as error:
        if str(error) != INTERRUPTED:
            raise
        raise KeyboardInterrupt from None
    finally:
        call.end()


def is_used(own: duckdb.DuckDBPyConnection) -> bool:
    """Whether a call is under way, which may have been left behind by Ctrl-C."""
    return any(call.own is own for call in list(_calls))


def wait_for[T](own: duckdb.DuckDBPyConnection, work: Callable[[], T]) -> T:
    """What `work` gives, which uses the connection. A signal that raises in the main thread breaks it off."""
    if _exiting or not is_main():
        with under_way(own):
            return work()
    call = _Call(own)

    def run() -> T:
        call.begin(threading.current_thread())
        try:
            return work()
        finally:
            call.end()

    return interruptible(run, "marble-sql", call.leave)


@contextlib.contextmanager
def statement() -> Iterator[None]:
    """In here the program runs a statement.

    A daemon thread in which that fails because the program ends stays here, as CPython keeps it a moment later. Else it would report
    that, and a thread that writes to stderr at the end may abort the process, too.
    """
    try:
        with under_way():
            yield
    except Exception:
        # DuckDB refuses to read tables from the moment on at which the main thread is done.
        if threading.current_thread().daemon and not threading.main_thread().is_alive():
            Event().wait()
        raise


def is_exiting() -> bool:
    """Whether the program ends."""
    return _exiting


def _exit() -> None:
    global _exiting
    _exiting = True
    deadline = time.monotonic() + EXIT_S
    # Those with a connection first: the others wait for them.
    for call in sorted(_calls, key=lambda call: call.own is None):
        call.break_off(deadline)


atexit.register(_exit)
# A child has none of the threads that would end them.
os.register_at_fork(after_in_child=_calls.clear)
