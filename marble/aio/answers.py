"""The way of answers back to the loop that waits for them.

Rule 1: whoever ends a future, on whatever thread, only puts it down here, and wakes the loop unless it was woken already: one wake-up
brings all answers that have come by then.
Rule 2: look-ups of one turn of the loop are asked for together: what each would cost by itself is more than all the rest of it.
"""

from __future__ import annotations

import asyncio
import copy
import functools
import logging
import time
from collections import deque
from collections.abc import Callable, Collection
from concurrent.futures import Future
from itertools import takewhile
from typing import Any, Final, Literal

from marble._core.router import Pending
from marble.aio.patience import Patience
from marble.errors import UnavailableError, UsageError
from marble.router.connections import AskedKeys

READ_PATIENCE_S: Final = 2.0
"""After so long, or half of its time, a look-up is asked for on a thread, which tries other nodes, and ends in the time of a call."""

KEYS_TOGETHER: Final = 256
"""So many look-ups go out before the loop's turn ends: the node works on them meanwhile."""

Ask = Callable[[list[tuple[object, ...]], float], AskedKeys]
"""Asks for the rows with these keys, for tasks that came then (``time.monotonic()``)."""

Ways = tuple[Ask, ...]
"""What one leaves without an answer, or is late with, goes the next. The last one keeps their time by itself."""

GivenUp = Callable[[Any], object]
"""Hears of a source for which nobody waits any more, perhaps twice."""

_ENDED: Final[Future[None]] = Future()
_ENDED.set_result(None)

_log = logging.getLogger("marble.client")


class _Waiter[T](asyncio.Future[T]):
    """Says at once that its task is cancelled. The task itself hears it a turn of the loop later, when the next change may have begun."""

    __slots__ = ("given_up", "source")
    given_up: GivenUp
    source: object

    def cancel(self, msg: object = None) -> bool:
        self.given_up(self.source)
        return super().cancel(msg)


class _Rows:
    """Stands for the waiters of look-ups that share an answer. `otherwise` is called if they get none."""

    def __init__(
        self, waiters: list[asyncio.Future[Any]], owed: dict[Any, float], otherwise: Callable[[], None]
    ) -> None:
        self._waiters = waiters
        self._owed = owed
        self._otherwise = otherwise

    def done(self) -> bool:
        return not self._waiters

    def set_result(self, rows: list[Any] | Literal[False]) -> None:
        waiters = self._end()
        if rows is False:
            self._otherwise()
            return
        for waiter, row in zip(waiters, rows, strict=True):
            if not waiter.done():
                waiter.set_result(row)

    def set_exception(self, error: BaseException) -> None:
        """Any but that nobody answers may be about one of the keys."""
        if not isinstance(error, UnavailableError):
            self.set_result(False)
            return
        for waiter in self._end():
            if not waiter.done():
                waiter.set_exception(copy.copy(error))

    def _end(self) -> list[asyncio.Future[Any]]:
        self._owed.pop(self, None)
        waiters, self._waiters = self._waiters, []
        return waiters


class Answers:
    """To one loop. Used on its thread, except where it says otherwise.

    Attributes
    ----------
    loop
        Whose they are.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, patience: Patience) -> None:
        self.loop: Final = loop
        self._patience = patience
        self._done: deque[tuple[Any, Future[Any]]] = deque()
        self._gathered: dict[Ways, tuple[list[tuple[object, ...]], list[asyncio.Future[Any]]]] = {}
        self._woken = False
        self._reads = _Deadlines(loop, lambda waiter: waiter.set_result(False))

    async def wait[T](self, source: Future[T], given_up: GivenUp | None = None) -> T:
        """The result of `source`, which goes on if this is cancelled."""
        waiter = self.loop.create_future() if given_up is None else self._waiter(source, given_up)
        source.add_done_callback(functools.partial(self._put, waiter))
        result: T = await waiter
        return result

    def done(self, change: Pending, given_up: GivenUp) -> asyncio.Future[None]:
        """Ends when `change` is done."""
        waiter = self._waiter(change, given_up)
        change.then(lambda _: self._put(waiter, _ENDED))
        return waiter

    async def rows(self, asked: Future[Any]) -> Any:
        """As `wait`, for a look-up. False if it is late: a node whose disk hangs still says that it is there."""
        waiter = self.loop.create_future()
        self._expect(waiter, asked, may_be_late=True)
        try:
            return await waiter
        finally:
            del self._reads.owed[waiter]

    def row(self, ways: Ways, key: tuple[object, ...]) -> asyncio.Future[Any]:
        """What one of `ways` finds for `key`. False if they are late, or it is to be asked for by itself."""
        waiter: asyncio.Future[Any] = self.loop.create_future()
        gathered = self._gathered.get(ways)
        # Who may be alone would only lose time.
        is_first = gathered is None and not self._reads.owed
        if gathered is None:
            if not self._gathered:
                self.loop.call_soon(self._ask_gathered)
            gathered = self._gathered[ways] = [], []
        keys, waiters = gathered
        keys.append(key)
        waiters.append(waiter)
        if is_first or len(keys) == KEYS_TOGETHER:
            self._gathered[ways] = [], []
            self._ask(ways, keys, waiters, time.monotonic())
        return waiter

    def _ask_gathered(self) -> None:
        gathered, self._gathered = self._gathered, {}
        for ways, (keys, waiters) in gathered.items():
            self._ask(ways, keys, waiters, time.monotonic())

    def _ask(self, ways: Ways, keys: list[tuple[object, ...]], waiters: list[asyncio.Future[Any]], came: float) -> None:
        if not (ways and keys):
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_result(False)
            return

        def otherwise(places: Collection[int]) -> None:
            self._ask(ways[1:], [keys[at] for at in places], [waiters[at] for at in places], came)

        left = set(range(len(keys)))
        try:
            for places, asked in ways[0](keys, came):
                rows = _Rows([waiters[at] for at in places], self._reads.owed, functools.partial(otherwise, places))
                self._expect(rows, asked, may_be_late=len(ways) > 1)
                left.difference_update(places)
        except Exception:
            _log.debug("look-ups could not be asked for together; each one meets its own error", exc_info=True)
        if left:
            otherwise(left)

    def _expect(self, waiter: Any, asked: Future[Any], *, may_be_late: bool) -> None:
        if may_be_late:
            self._reads.watch(waiter, min(READ_PATIENCE_S, self._patience.timeout_s / 2))
        asked.add_done_callback(functools.partial(self._put, waiter))

    def _waiter(self, source: object, given_up: GivenUp) -> asyncio.Future[Any]:
        waiter: _Waiter[Any] = _Waiter(loop=self.loop)
        waiter.source, waiter.given_up = source, given_up
        return waiter

    def wake(self, waiter: asyncio.Future[None]) -> None:
        """End `waiter` unless it has ended. On any thread. Many of these wake the loop once."""
        self._put(waiter, _ENDED)

    def tell(self, function: Callable[[], object]) -> None:
        """Have the loop call `function`. On any thread."""
        try:
            self.loop.call_soon_threadsafe(function)
        except RuntimeError:
            # The loop has been closed: nobody waits for it.
            self._done.clear()

    def end(self) -> None:
        """The database is closed: no timer is needed any more."""
        self._reads.end()

    def _put(self, waiter: asyncio.Future[Any], source: Future[Any]) -> None:
        """`source` has ended. On any thread."""
        self._done.append((waiter, source))
        # Looked at only now, and taken back before the answers are taken: none stays behind.
        if not self._woken:
            self._woken = True
            self.tell(self._deliver)

    def _deliver(self) -> None:
        self._woken = False
        while self._done:
            waiter, source = self._done.popleft()
            error = closed() if source.cancelled() else source.exception()
            if error is not None:
                self._patience.note(error)
            if waiter.done():
                continue
            if error is not None:
                waiter.set_exception(error)
            else:
                waiter.set_result(source.result())


class _Deadlines:
    """Waiters that `late` ends in the order in which they came, with one timer for all. Who has his answer leaves ``owed``."""

    def __init__(self, loop: asyncio.AbstractEventLoop, late: Callable[[asyncio.Future[Any]], None]) -> None:
        self.owed: Final[dict[asyncio.Future[Any], float]] = {}
        self._loop = loop
        self._late = late
        self._timer: asyncio.TimerHandle | None = None

    def watch(self, waiter: asyncio.Future[Any], seconds: float) -> asyncio.Future[Any]:
        self.owed[waiter] = self._loop.time() + seconds
        if self._timer is None:
            self._timer = self._loop.call_later(seconds, self._expire)
        return waiter

    def end(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _expire(self) -> None:
        now = self._loop.time()
        for waiter in [*takewhile(lambda each: self.owed[each] <= now, self.owed)]:
            if not waiter.done():
                self._late(waiter)
        deadline = next((each for each in self.owed.values() if each > now), None)
        self._timer = None if deadline is None else self._loop.call_at(deadline, self._expire)


def closed() -> UsageError:
    return UsageError("the database is closed")
