"""Signals that end a command, which is to clean up first."""

from __future__ import annotations

import contextlib
import signal
import sys
import threading
import weakref
from collections.abc import Iterator
from types import FrameType
from typing import Final

from marble.runtime.threads import Event, set_aside

AGAIN_S: Final = 0.05
"""Before a signal is repeated: by then the code has gone on from where it was lost."""


class Stopped(BaseException):
    """A signal asks the process to end. Not an Exception, so that nothing on the way out mistakes it for a failure."""

    def __init__(self, number: int) -> None:
        super().__init__(number)
        self.number = number


class _Interrupted(KeyboardInterrupt):
    """One whose end can be watched."""


@contextlib.contextmanager
def signals_raise() -> Iterator[None]:
    """Let SIGTERM and SIGHUP unwind the stack as Ctrl-C does, so that what was started is stopped.

    What a handler raises within a finalizer, or within some native code, is dropped. Then the signal comes again.
    """
    ended, main, complain = Event(), threading.get_ident(), sys.unraisablehook

    def complain_of_others(dropped: sys.UnraisableHookArgs) -> None:
        if not isinstance(dropped.exc_value, Stopped | _Interrupted):
            complain(dropped)

    def repeat(number: int) -> None:
        if not ended.wait(AGAIN_S):
            signal.pthread_kill(main, number)

    def lose(number: int) -> None:
        if not ended.is_set():
            set_aside("marble-signal", lambda: repeat(number))

    def watched(number: int) -> BaseException:
        error = _Interrupted() if number == signal.SIGINT else Stopped(number)
        weakref.finalize(error, lose, number)
        return error

    def stop(number: int, frame: FrameType | None) -> None:
        raise watched(number)  # No variable has it: that would keep it alive, by its own traceback.

    # Under nohup the end of the terminal is to be ignored, and stays so.
    numbers = [each for each in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(each) is not signal.SIG_IGN]
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        numbers.append(signal.SIGINT)
    if threading.current_thread() is not threading.main_thread():
        numbers = []  # No other one hears signals.
    before = {number: signal.signal(number, stop) for number in numbers}
    sys.unraisablehook = complain_of_others
    try:
        yield
    finally:
        ended.set()
        sys.unraisablehook = complain
        for number, handler in before.items():
            signal.signal(number, handler)
