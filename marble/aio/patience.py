"""How long tasks wait for their turn at a thread.

Rule 1: while calls are answered, a task waits for as long as it takes. A program may begin a million at once.
Rule 2: once a call has got no answer, the time of all who wait counts from when they came. Else each would wait out those before it.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from concurrent.futures import Future

from marble.errors import MarbleError, OutcomeUnknownError, UnavailableError
from marble.runtime.deadlines import CalledOff, within


class Patience:
    """That of all tasks with one database. Thread-safe. Times are of ``time.monotonic()``."""

    def __init__(self) -> None:
        self.timeout_s = math.inf
        self._unanswered_at = -math.inf

    @property
    def brief_s(self) -> float:
        """So much sooner or later a call may end."""
        return self.timeout_s / 10

    def note(self, error: BaseException | None) -> None:
        """A call has ended so. Comes before the next one has its turn."""
        if isinstance(error, UnavailableError | OutcomeUnknownError) and not isinstance(error, CalledOff):
            self._unanswered_at = time.monotonic()

    def observe[T](self, call: Callable[[], T]) -> T:
        """What `call` gives, and a `note` of how it has ended. Some tell that by a future."""
        try:
            found = call()
        except MarbleError as error:
            self.note(error)
            raise
        if isinstance(found, Future) and found.done():
            self.note(found.exception())
        return found

    def take_turn[T](self, came: float, call: Callable[[], T]) -> T:
        """What `call` gives, for a task that came then. Raises UnavailableError if its time is over."""
        # Who has hardly waited gets no deadline for the whole: rows that are coming may go on.
        if self._unanswered_at <= came or time.monotonic() < came + self.brief_s:
            return call()
        return call_before(came + self.timeout_s, call)


def call_before[T](deadline: float, call: Callable[[], T]) -> T:
    """What `call` gives, which is to end by then. Raises UnavailableError if it is too late to begin."""
    left_s = deadline - time.monotonic()
    if left_s <= 0:
        raise UnavailableError("calls before this one have had no answer in time, so nothing was done: is a node away?")
    with within(left_s):
        return call()
