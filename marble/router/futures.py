"""A pending change as a `concurrent.futures.Future`."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from concurrent.futures import Future, InvalidStateError
from functools import partial
from typing import Any, Final

from marble._core.router import Pending
from marble.router.tasks import Tasks
from marble.runtime.threads import Outcome, call_back

_STATE: Final = frozenset(("_condition", "_state", "_result", "_exception", "_waiters", "_done_callbacks"))
_making = threading.Lock()


class ChangeFuture(Future[int]):
    """Cannot be cancelled. It makes the state of a `Future` only for code that needs it, such as `concurrent.futures.wait`."""

    def __init__(self, change: Pending, tasks: Tasks) -> None:
        self._change = change
        self._tasks = tasks

    def __getattr__(self, name: str) -> Any:
        if name not in _STATE:
            raise AttributeError(name)
        with _making:
            if name not in self.__dict__:
                state = Outcome()
                state.set_running_or_notify_cancel()
                self.__dict__.update(state.__dict__)  # In one step: no thread may find half of it.
        self._change.then(self._copy_result)
        return self.__dict__[name]

    def _copy_result(self, change: Pending) -> None:
        with contextlib.suppress(InvalidStateError):  # Two threads may have made the state.
            if (error := self._error()) is None:
                self.set_result(change.result())
            else:
                self.set_exception(error)

    def _error(self) -> BaseException | None:
        if self._change.error is None:
            return None
        try:
            self._change.result()
        except BaseException as error:
            return error
        return None

    def done(self) -> bool:
        return self._change.done

    def running(self) -> bool:
        return not self._change.done

    def cancelled(self) -> bool:
        return False

    def result(self, timeout: float | None = None) -> int:
        if not self._change.done:
            self._wait(timeout)
        index: int = self._change.result()
        return index

    def exception(self, timeout: float | None = None) -> BaseException | None:
        if not self._change.done:
            self._wait(timeout)
        return self._error()

    def _wait(self, timeout: float | None) -> None:
        if timeout is None:
            self._change.join()
        else:
            super().exception(timeout)  # It keeps short timeouts more exactly.

    def add_done_callback(self, fn: Callable[[Future[int]], object]) -> None:
        if self._change.done:
            call_back(fn, self)
        else:
            self._change.then(lambda _: self._tasks.call_back(partial(fn, self)))
