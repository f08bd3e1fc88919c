"""A change that was begun without a thread, until its outcome is known.

Rule 1: it needs neither a task nor a loop: who began it may have been cancelled, and later changes wait for it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Final

from marble.database.backend import RETRIED
from marble.errors import OutcomeUnknownError, UsageError
from marble.runtime.lazy_future import ClientFuture


class Finishing:
    """Waits for `answer`, and has `submit` run `finish` if that is not the last word; see `marble.database.backend.Begun`. Thread-safe."""

    def __init__(
        self, answer: Future[int], finish: Callable[[], int], submit: Callable[[Callable[[], int]], Future[int]]
    ) -> None:
        self.outcome: Final[Future[int]] = ClientFuture()
        self._answer = answer
        self._finish = finish
        self._submit = submit
        self._once = threading.Lock()
        answer.add_done_callback(self.go_on)

    def go_on(self, _: object = None) -> None:
        """The answer has come, or is late."""
        if not self._once.acquire(blocking=False):
            return
        if self._answer.done() and not isinstance(self._answer.exception(), RETRIED):
            self._end(self._answer)
            return
        try:
            self._submit(self._finish).add_done_callback(self._end)
        except (UsageError, RuntimeError) as error:
            self._leave_open(str(error))

    def _end(self, source: Future[int]) -> None:
        if source.cancelled():
            self._leave_open("the database is closed")
        elif (error := source.exception()) is not None:
            self.outcome.set_exception(error)
        else:
            self.outcome.set_result(source.result())

    def _leave_open(self, why: str) -> None:
        self.outcome.set_exception(OutcomeUnknownError(f"the transaction was sent, and may take effect: {why}"))
