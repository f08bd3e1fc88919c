"""Interrupts a call at each place where a signal's handler can run, as Ctrl-C does or a time limit by SIGALRM: at one place a time."""

from __future__ import annotations

import _thread
import gc
import signal
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from types import FrameType

import marble

_SIGNAL = signal.SIGUSR1
_OURS = str(Path(marble.__file__).parent)
_VISITS = 2
"""So many times a place counts as another one within one call: a wait is interrupted before and after its answer."""


class Interrupted(BaseException):
    """What the handler raises, as Ctrl-C does."""


class _Again:
    """``_Again()[signal]`` lets `signal` be pending. After a call in its place the handler would run at once, within itself."""

    __getitem__ = staticmethod(_thread.interrupt_main)


class Interruptions:
    """Keeps a signal pending all through a call, so that its handler sees each place. For the main thread.

    `chosen` is asked once for each place whether to raise there. Places are those that are reached from the files `within`.
    """

    def __init__(self, chosen: Callable[[], bool] = lambda: True, within: str = _OURS) -> None:
        self.count = 0
        self._within = within
        self._raised: Interrupted | None = None
        self._chosen = chosen
        self._known: set[object] = set()
        self._visits: Counter[object] | None = None

    def next(self, call: Callable[[], object]) -> Interrupted | None:
        """Make `call`, and interrupt it at a place where it has not been. None: it has met none."""
        before, self._raised = signal.signal(_SIGNAL, self._handle), None
        gc.disable()  # Python drops what is raised in the collector's callbacks.
        try:
            self._visits = Counter()
            _Again()[_SIGNAL]
            call()
            if self._raised is not None:
                raise AssertionError("the caller has not heard of his interruption") from self._raised
        except Interrupted:
            pass
        finally:
            self._visits = None
            signal.signal(_SIGNAL, before)
            gc.enable()
        return self._raised

    def _handle(self, _: int, frame: FrameType | None) -> None:
        if self._visits is None:
            return
        if place := _place(frame, self._within):
            self._visits[place] = visit = min(self._visits[place] + 1, _VISITS)
            if (place, visit) not in self._known:
                self._known.add((place, visit))
                if self._chosen():
                    self.count += 1
                    self._raised = Interrupted()
                    raise self._raised
        _Again()[_SIGNAL]


def _place(frame: FrameType | None, within: str) -> tuple[object, ...]:
    """Where `frame` is, and the two innermost places `within` that led there. Empty without any, and where Python drops errors."""
    if frame is None:
        return ()
    first, ours = (frame.f_code, frame.f_lasti), []
    while frame is not None:
        code = frame.f_code
        if code.co_name == "__del__" or "weakref" in code.co_filename or "importlib" in code.co_filename:
            return ()
        if code.co_filename.startswith(within):
            ours.append((code, frame.f_lasti))
        frame = frame.f_back
    return (first, *ours[:2]) if ours else ()
