"""Keeps a node's engine thread from waiting for what only it can complete, as a user's `on_command` might."""

from __future__ import annotations

import threading
from typing import Any

from marble.errors import NotLeaderError, OutcomeUnknownError, UnavailableError, UsageError
from marble.runtime.threads import Outcome


class _Here(threading.local):
    is_engine = False


_here = _Here()


def mark_engine_thread() -> None:
    """The calling thread is an engine's."""
    _here.is_engine = True


def is_engine_thread() -> bool:
    return _here.is_engine


def check_may_wait() -> None:
    """Raise OutcomeUnknownError on an engine's thread."""
    if _here.is_engine:
        raise OutcomeUnknownError(
            "a callback on a node's own thread cannot wait for another call, which may still take effect: "
            "use write_async there, or make the call on a thread of your own"
        )


class EngineFuture(Outcome):
    """A future that an engine's thread completes, and therefore cannot wait for."""

    def result(self, timeout: float | None = None) -> Any:
        if not self.done():
            check_may_wait()
        return super().result(timeout)

    def exception(self, timeout: float | None = None) -> BaseException | None:
        if not self.done():
            check_may_wait()
        return super().exception(timeout)

    def set_exception(self, exception: BaseException | None) -> None:
        # A kept refusal would keep the frames that it was raised through, and with them tables that have long been replaced.
        if isinstance(exception, UsageError | NotLeaderError | UnavailableError):
            exception.__traceback__ = None
        super().set_exception(exception)
