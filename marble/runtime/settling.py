"""What comes after writes that have no answer yet, and must not overtake them.

Writes of one kind go out in the order in which they came. A deletion or a transaction goes another way, so whoever sends one waits first
until the writes from before it have ended.

Rule 1: who tells of outcomes does not wait for any. A callback of a client's write may make any call: that goes out by itself. On the
engine's thread, one that would have to wait for more than entries to be applied fails at once.
Rule 2: a change whose caller was interrupted is still sent, and sent again. So his next change of that database waits for its end.
Rule 3: a change that reads first, as those of SQL do, would miss writes that nobody has waited for. Each thread keeps its last one into
each log of a table, with which all before it have ended.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from typing import Any, Final

from marble.errors import NotLeaderError, OutcomeUnknownError, UnavailableError, UsageError
from marble.runtime.deadlines import left_s
from marble.runtime.threads import Outcome

TELLING_WAIT_S: Final = 5.0
"""How long a callback of a client's write waits for a future. That of another client ends; one of its own never would."""

SENT_FEW: Final = 64
"""So many writes of Rule 3 a thread keeps, although they have ended."""


class _Here(threading.local):
    """What is known of the calling thread."""

    tells = False
    completes = False
    database = 0
    """The id of the one that it has changed last."""
    abandoned: tuple[tuple[int, Future[Any]], ...] = ()
    """The changes of Rule 2, each with the id of its database."""

    def __init__(self) -> None:
        self.sent: dict[str, Future[Any]] = {}
        """The writes of Rule 3. Those that have ended go whenever there are twice as many."""
        self.sent_max = 0


_here = _Here()
THIS_THREAD: Final = _here
"""For kernels, to which the functions here would cost too much."""


def tells_outcomes() -> None:
    """The calling thread is one that does."""
    _here.tells = True


def is_telling() -> bool:
    """Whether the calling thread is one that does: what others are told by it would never come."""
    return _here.tells


def completes_calls() -> None:
    """The calling thread is an engine's: calls into its node end there."""
    _here.completes = True


def is_completing() -> bool:
    """Whether the calling thread is one. It must not wait for a write or a read that it may have to complete itself."""
    return _here.completes


def is_calling_back() -> bool:
    """Whether the caller is a callback of a write. It can wait neither for room nor for an end: its own thread brings these about."""
    return _here.tells or _here.completes


class EngineFuture(Outcome):
    """One that an engine's thread ends, and therefore cannot wait for."""

    _is_an_engines = True

    def result(self, timeout: float | None = None) -> Any:
        self._check_wait(timeout)
        return super().result(timeout)

    def exception(self, timeout: float | None = None) -> BaseException | None:
        self._check_wait(timeout)
        return super().exception(timeout)

    def set_exception(self, exception: BaseException | None) -> None:
        # Who keeps a refusal would keep the frames that it was raised through, and with them tables that have long been replaced.
        if isinstance(exception, UsageError | NotLeaderError | UnavailableError):
            exception.__traceback__ = None
        super().set_exception(exception)

    def _check_wait(self, timeout: float | None) -> None:
        is_in_vain = _here.completes and self._is_an_engines
        if _here.tells and (timeout is None or timeout > TELLING_WAIT_S):
            is_in_vain = True
            with contextlib.suppress(TimeoutError):
                super().exception(TELLING_WAIT_S)
        if is_in_vain and not self.done():
            raise OutcomeUnknownError(
                "a callback of a write cannot wait for another call, which ends on the same thread: what was asked for may still take "
                "effect; use write_async there, or make the call on a thread of your own"
            )


def settle(writes: Iterable[Future[Any]], timeout_s: float) -> None:
    """Wait until `writes`, oldest first, have ended, whatever came of them. Raises UnavailableError after `timeout_s` seconds."""
    if is_telling():
        return
    deadline = time.monotonic() + timeout_s
    # They end in their order, so that there is one wait.
    for write in reversed([*writes]):
        if write.done():
            continue
        try:
            write.exception(max(0.0, deadline - time.monotonic()))
        except TimeoutError:
            raise UnavailableError(
                f"writes from before it have had no answer for {timeout_s:g} s: nothing was done; retry later"
            ) from None


def abandon(change: Future[Any]) -> None:
    """The calling thread was interrupted while it waited for `change`, before which it has called `settle_abandoned`."""
    _here.abandoned += ((_here.database, change),)


def settle_abandoned(database: object, timeout_s: float) -> None:
    """The calling thread is to change `database`: see Rule 2. Raises as `settle`."""
    here = _here
    here.database = id(database)
    if here.abandoned:
        settle([change for owner, change in here.abandoned if owner == here.database], left_s(timeout_s))
        here.abandoned = tuple(each for each in here.abandoned if not each[1].done())


def note_sent(place: str, write: Future[Any]) -> None:
    """The calling thread goes on without waiting for `write`: see Rule 3. `place` begins with what `settle_sent` is to get."""
    if not write.done():
        sent = _here.sent
        sent[place] = write
        if len(sent) > SENT_FEW and len(sent) > _here.sent_max:
            _here.sent = {each: last for each, last in sent.items() if not last.done()}
            _here.sent_max = 2 * len(_here.sent)


def settle_sent(table: str, timeout_s: float) -> None:
    """The calling thread is to change `table` by what it reads there. Raises as `settle`."""
    settle([write for place, write in _here.sent.items() if place.startswith(table)], left_s(timeout_s))


class PendingWrites:
    """Those that have no answer yet. Thread-safe."""

    def __init__(self) -> None:
        self._writes: dict[Future[Any], Any] = {}

    def add(self, write: Future[Any], about: object = None) -> None:
        """Another one was sent; `about` is for `settle`."""
        try:
            self._writes[write] = about
            write.add_done_callback(self.discard)
        except BaseException:
            self.discard(write)  # Ctrl-C: else it would stay for ever.
            raise

    @property
    def is_empty(self) -> bool:
        """Whether there are none."""
        return not self._writes

    def settle(self, timeout_s: float, matters: Callable[[Any], bool] | None = None) -> None:
        """Wait for all from before the call, or those about which `matters` says so; see `settle`."""
        writes = self._writes.copy()
        settle(writes if matters is None else [write for write, about in writes.items() if matters(about)], timeout_s)

    def discard(self, write: Future[Any]) -> None:
        """Nobody need wait for it."""
        self._writes.pop(write, None)
