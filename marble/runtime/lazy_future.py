"""A future that costs next to nothing until somebody waits for it: many are made for each that is."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from concurrent.futures import Future, InvalidStateError
from typing import TYPE_CHECKING, Any, Final

from marble.runtime.threads import Outcome, call_back

_NOT_YET: Final[Any] = object()

_making = threading.Lock()


class LazyFuture(Outcome):
    """A `concurrent.futures.Future` that cannot be cancelled, and makes what `Future` consists of when that is first asked for.

    Rule 1: the outcome is stored before anybody looks whether the rest is there, and the rest is made before anybody looks for the
    outcome. So one of the two threads sees both, and ends the future; perhaps both do, and the second finds it done.
    Rule 2: the first callback needs none of that. Whoever takes it away calls it, and it is looked for after the outcome is stored, and the
    outcome after it.
    """

    # As long as nobody asks for its ``__dict__`` Python makes none, which would cost more than all the rest.
    _outcome: Any = _NOT_YET
    _failure: BaseException | None = _NOT_YET
    _first: Callable[[Future[Any]], object] | None = None
    _is_made = False

    if not TYPE_CHECKING:
        __init__ = object.__init__  # Not that of `Future`, and no call of Python.

    def __getattr__(self, name: str) -> Any:
        # Called for what is not there: an attribute of `Future`, before it was made.
        if name not in ("_condition", "_state", "_result", "_exception", "_waiters", "_done_callbacks"):
            raise AttributeError(name)
        with _making:
            if not self._is_made:
                made = Outcome()
                made.set_running_or_notify_cancel()
                # In one step: nobody may meet half of it.
                self.__dict__.update(made.__dict__, _is_made=True)
        self._end()
        return self.__dict__[name]

    def set_result(self, result: Any) -> None:
        """Once only, as `set_exception`."""
        self._outcome = result
        if self._first is not None:
            self._call_first()
        if self._is_made:
            self._end()

    def set_exception(self, exception: BaseException | None) -> None:
        self._failure = exception
        self._call_first()
        if self._is_made:
            self._end()

    def add_done_callback(self, fn: Callable[[Future[Any]], object]) -> None:
        if self._is_made or self._first is not None or self.__dict__.setdefault("_first", fn) is not fn:
            super().add_done_callback(fn)
        elif self.done():
            self._call_first()

    def _call_first(self) -> None:
        callback = self.__dict__.pop("_first", None)
        if callback is not None:
            call_back(callback, self)

    def cancelled(self) -> bool:
        return False

    def exception(self, timeout: float | None = None) -> BaseException | None:
        if self._outcome is not _NOT_YET:
            return None
        return super().exception(timeout) if self._failure is _NOT_YET else self._failure

    def result(self, timeout: float | None = None) -> Any:
        outcome = self._outcome
        return super().result(timeout) if outcome is _NOT_YET else outcome

    def done(self) -> bool:
        return self._outcome is not _NOT_YET or self._failure is not _NOT_YET

    def _end(self) -> None:
        with contextlib.suppress(InvalidStateError):
            if self._outcome is not _NOT_YET:
                super().set_result(self._outcome)
            elif self._failure is not _NOT_YET:
                super().set_exception(self._failure)
