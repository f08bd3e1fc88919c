"""Until when the caller of a call waits.

One call may take several steps: where a partition is, who leads it, what that one answers. Each has a limit of its own, and none may go
beyond the caller's.

Rule 1: whoever begins a call says how long it may take (`within`, `in_time`); whoever waits on the way asks how long he may (`until`,
`left_s`).
Rule 2: what a call does on another thread takes its deadline along (`carried`).
"""

from __future__ import annotations

import functools
import math
import numbers
import threading
import time
from collections.abc import Callable
from typing import Any, Concatenate, Final, Protocol

from marble._core.threads import assigned
from marble.errors import UnavailableError, UsageError

TIMEOUT_MAX_S: Final = 366 * 86_400.0
"""Longer than a year is without end."""


class CalledOff(UnavailableError):
    """A call ends because its caller has cancelled it."""


class _Here(threading.local):
    deadline = math.inf
    given_up: threading.Event | None = None


_here = _Here()
THIS_CALL: Final = _here
"""For kernels, to which the functions here would cost too much."""


def check_timeout(timeout_s: object) -> float:
    """What a user gives as the time of each call, up to `TIMEOUT_MAX_S`. Raises UsageError if that is no time."""
    if not isinstance(timeout_s, numbers.Real) or not float(timeout_s) >= 0:
        raise UsageError(f"timeout_s must be 0 or more seconds, such as 30 or math.inf, not {timeout_s!r:.80}")
    return min(float(timeout_s), TIMEOUT_MAX_S)


def until(timeout_s: float) -> float:
    """When (``time.monotonic()``) a step ends that may take `timeout_s` seconds: no later than the call that it is a part of."""
    return min(time.monotonic() + timeout_s, _here.deadline)


def left_s(timeout_s: float) -> float:
    """How many seconds such a step has; 0 if the call's time is over."""
    deadline = _here.deadline
    return timeout_s if deadline == math.inf else max(0.0, min(timeout_s, deadline - time.monotonic()))


def within(timeout_s: float) -> assigned:
    """What this thread does in here has `timeout_s` seconds, or less if the call that it is a part of has."""
    return assigned(_here, "deadline", until(timeout_s))


def wanted_until(given_up: threading.Event) -> assigned:
    """What this thread does in here is for somebody who sets `given_up` when he waits no more."""
    return assigned(_here, "given_up", given_up)


def check_wanted() -> None:
    """Raise CalledOff if nobody waits any more for what this thread does."""
    if _here.given_up is not None and _here.given_up.is_set():
        raise CalledOff("the caller was cancelled")


class Timed(Protocol):
    """Whose calls have a deadline: after `timeout_s` seconds; None: each step its own."""

    @property
    def timeout_s(self) -> float | None: ...


def in_time[S: Timed, **P, T](method: Callable[Concatenate[S, P], T]) -> Callable[Concatenate[S, P], T]:
    """Let `method` end within the ``timeout_s`` of its object, whatever it does on the way."""

    @functools.wraps(method)
    def call(self: S, /, *args: P.args, **kwargs: P.kwargs) -> T:
        timeout_s = self.timeout_s
        if timeout_s is None:
            return method(self, *args, **kwargs)
        with within(timeout_s):
            return method(self, *args, **kwargs)

    return call


def carried[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """`function`, for another thread, with the deadline of the call that is under way here."""
    deadline = _here.deadline
    if deadline == math.inf:
        return function

    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> Any:
        with within(deadline - time.monotonic()):
            return function(*args, **kwargs)

    return call
