"""Locks that Ctrl-C cannot break, and a queue that native threads can wake."""

import threading
from collections.abc import Callable
from typing import Any, Self, final

# threads/uninterrupted.pxi

@final
class BriefLock:
    """For a `Condition` that many threads have for a moment each. Reentrant; to wait for it cannot be interrupted.

    Who gets one of Python's after a wait keeps it while he waits for the interpreter, so that the next ones wait, too: beside a thread
    that computes, each turn takes 5 ms from then on. This one is only taken by who runs.
    """

    def acquire(self) -> bool: ...
    def release(self) -> None: ...
    def locked(self) -> bool: ...

class Condition(threading.Condition):
    def __init__(self, lock: threading.Lock | threading.RLock | BriefLock | None = None) -> None: ...

class Semaphore:
    """So many places, for `acquired`."""

    def __init__(self, places: int) -> None: ...
    def acquire(self, blocking: bool, timeout: float) -> bool: ...
    def release(self) -> None: ...

@final
class acquired:  # noqa: N801  (used as a function)
    """Has `lock` in here, if it is to be had within `timeout_s` seconds, and says whether it is so."""

    def __init__(self, lock: threading.Lock | threading.RLock | Semaphore, timeout_s: float) -> None: ...
    def __enter__(self) -> bool: ...
    def __exit__(self, kind: object, error: object, traceback: object) -> None: ...

@final
class assigned:  # noqa: N801
    """The attribute `name` of `owner` is `value` in here."""

    def __init__(self, owner: object, name: str, value: object) -> None: ...
    def __enter__(self) -> None: ...
    def __exit__(self, kind: object, error: object, traceback: object) -> None: ...

@final
class between:  # noqa: N801
    """Calls each of `begins` before the block, and each of `ends` behind it. None of them is written in Python, or fails."""

    def __init__(self, begins: list[Callable[[], object]], ends: list[Callable[[], object]]) -> None: ...
    def __enter__(self) -> None: ...
    def __exit__(self, kind: object, error: object, traceback: object) -> None: ...

def mended_by[Method: Callable[..., Any]](mend: Callable[[Any], object]) -> Callable[[Method], Method]:
    """For a method: if it raises anything, even before its first line, ``mend(self)`` is called first."""

def undisturbed[Method: Callable[..., Any]](method: Method) -> Method:
    """For a short method that gives nothing. In the main thread another one carries it out, and handlers of signals run afterwards."""

# threads/actions.pxi

@final
class Actions:
    """Any thread may put; one gets. A `Reminder` puts a call of ``reminded`` with its number."""

    reminded: Callable[[int], None]

    def put(self, action: Callable[[], None]) -> None: ...
    def get(self, timeout: float = 0.0) -> Callable[[], None]:
        """The oldest. Raises `queue.Empty` if none comes within so many seconds, or sooner."""

    def qsize(self) -> int:
        """How many can be had at once, at least."""

@final
class Reminder:
    """To call it runs no Python, and so no handler of a signal. Native threads do without Python's lock, too."""

    def __new__(cls, actions: Actions, number: int) -> Self: ...
    def __call__(self) -> None: ...
