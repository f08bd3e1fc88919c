"""Leases on a loop.

Rule 1: whoever stops waiting for a lease does not have it: if it is granted all the same, it is given back at once.
Rule 2: a task has a thread while it asks, and none while it waits.
Rule 3: it waits for that thread as long as those before it get answers, and else no longer than it would for an answer.
Rule 4: of a loop's tasks that want the same lease the first few ask. The others stand behind them here, and cost the nodes nothing.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from types import TracebackType
from typing import Any, Final

from marble import database
from marble._core.threads import acquired
from marble.aio.calls import Calls
from marble.aio.forgotten import AsyncOnly
from marble.database.lease import AGAIN_S, ONCE_S, LeaseKeeper, LeaseWait, keeper_id, place_of
from marble.errors import OutcomeUnknownError, UnavailableError, UsageError
from marble.model.leases import LeaseAction, LeaseRequest
from marble.runtime import deadlines
from marble.runtime.waiting_lines import WaitingLines

WAIT_S: Final = 4.0
"""How long a node is asked to wait at a time, and so keeps the place of a task that was cancelled."""

LATE_S: Final = 1.0
"""A node that has not answered so long after that may be gone."""

AT_THE_NODE: Final = 2
"""For rule 4. When one gets the lease, the next has his place in the node's line already."""


class _Turn(Future[None]):
    """A `marble.runtime.waiting_lines.Called`."""

    def set(self) -> None:
        if not self.done():
            self.set_result(None)


class _Known:
    """What all in one line know of their lease: see ``free`` of `LeaseWait`."""

    free = 0.0


class _Wanted:
    """The leases of a `LeaseKeeper`, for one who may give up waiting."""

    def __init__(self, backend: LeaseKeeper, calls: Calls) -> None:
        self._backend = backend
        self._calls = calls
        self.keeper_id = keeper_id(backend)
        self.await_lease = backend.await_lease
        self.is_given_up = False

    @property
    def place(self) -> tuple[int, int] | None:
        """See `marble.database.lease.place_of`."""
        return place_of(self._backend)

    def lease(self, request: LeaseRequest, timeout_s: float | None) -> int:
        if request.action is LeaseAction.TAKE:
            self._calls.check_open()  # All give up at once, and not each when closing comes to it.
            if self.is_given_up:
                raise UsageError(f"lease {request.name!r}: the request was cancelled")
        return self._backend.lease(request, timeout_s)


class _Attempt:
    """One task's way to the lease `plain`, whose keeper is `wanted`. `lost` is set if closing takes it away."""

    def __init__(self, plain: database.Lease, wanted: _Wanted, calls: Calls, lost: asyncio.Event) -> None:
        self._plain = plain
        self._wanted = wanted
        self._calls = calls
        self._lost = lost
        self.answers = calls.here
        self._asking = threading.Lock()
        self._woken = asyncio.Event()
        self.given_back: Future[None] | None = None

    async def take(self, wait: LeaseWait) -> None:
        self._calls.at_end(self, self._end)
        try:
            await self._stand_in_line(wait)
        except BaseException:
            self._wanted.is_given_up = True
            if not self._calls.is_closed:  # Else closing gives it back.
                self._withdraw(wait)
            raise

    def release(self) -> None:
        """On a thread. What is just being granted is given back, too, unless closing has no time left for it."""
        with acquired(self._asking, deadlines.left_s(threading.TIMEOUT_MAX)):
            self._plain.release()
        self._calls.at_end(self, None)

    def _withdraw(self, wait: LeaseWait) -> None:
        if self._asking.locked() or self._plain.token:
            subject = self._wanted.keeper_id, LeaseAction.RELEASE
            self.given_back = self._calls.lease_errands.submit(subject, wait.begun, self.release)
        else:
            self._calls.at_end(self, None)

    def _end(self) -> None:
        """The database is being closed."""
        self.answers.tell(self._woken.set)
        if self._plain.is_held:
            self.answers.tell(self._lost.set)  # A task may still work under it.
        self.release()

    def _ask(self, wait: LeaseWait) -> bool:
        with self._asking:
            try:
                return self._plain._take(wait)
            except BaseException as error:
                self._plain._give_up(error)
                raise

    async def _stand_in_line(self, wait: LeaseWait) -> None:
        lines, turn = self._calls.share("lines for leases", partial(WaitingLines, AT_THE_NODE)), _Turn()
        line, came = (self.answers, self._wanted.keeper_id, wait.name, wait.is_endless), wait.begun
        known = self._calls.share("ends of leases", weakref.WeakValueDictionary[object, _Known]).setdefault(
            line, _Known()
        )
        with lines.join(turn, line):
            try:
                if turn.done():
                    if pause_s := wait.pause_s:
                        await asyncio.sleep(pause_s)
                elif await self._ends(turn, wait.deadline - came) and lines.has(turn, line):
                    # To ask at once would pass those of other clients.
                    wait.free = known.free
                    await self._may_be_free(wait)
                    came = time.monotonic()
                while not await self._is_granted(wait, came):
                    known.free = wait.free
                    wait.check_time()
                    while not await self._may_be_free(wait):
                        wait.check_time()
                    came = time.monotonic()
                known.free = self._plain._held_until
            except UnavailableError, OutcomeUnknownError:
                if wait.is_endless:
                    lines.dissolve(line)  # Else each would wait out the silence after the one before.
                raise

    async def _is_granted(self, wait: LeaseWait, came: float) -> bool:
        calls, subject = self._calls, (self._wanted.keeper_id, LeaseAction.TAKE)
        calls.check_open()
        ask: Callable[[], bool] = partial(self._ask, wait)
        if wait.is_endless:
            ask, silence_s, end = partial(calls.patience.take_turn, came, ask), calls.patience.timeout_s, came
        else:
            came, silence_s, end = time.monotonic(), ONCE_S, wait.deadline
        asked = calls.lease_errands.submit(subject, wait.begun, partial(calls.patience.observe, ask))

        def left_s() -> float:
            return max(end, max(came, calls.lease_errands.succeeded_at(subject)) + silence_s) - time.monotonic()

        if not await self._has_run(asked, left_s):
            raise UnavailableError(
                f"lease {wait.name!r} was not asked for, since those before it have had no answer in time: is a node away?"
            )
        return asked.result()

    async def _may_be_free(self, wait: LeaseWait) -> bool:
        """Also if the node does not say: to ask for the lease finds another one, or raises."""
        end = min(wait.deadline, time.monotonic() + WAIT_S)
        joined = self._calls.lease_errands.submit(
            self._wanted.keeper_id, end, lambda: self._wanted.await_lease(*wait.question(WAIT_S), True)
        )
        if await self._has_run(joined, lambda: end - time.monotonic()):
            told = joined.result()
            if isinstance(told, bool):
                return told
            if await self._ends(told, min(wait.deadline - time.monotonic(), WAIT_S) + LATE_S):
                if told.exception() is None:
                    return bool(told.result())
                await asyncio.sleep(min(AGAIN_S, wait.deadline - time.monotonic()))
        return time.monotonic() < wait.deadline

    async def _has_run(self, errand: Future[Any], left_s: Callable[[], float]) -> bool:
        """Wait for its end. False: it had not begun when no time was left, and never will."""
        try:
            while not await self._ends(errand, left_s()):
                if left_s() <= 0:
                    return not errand.cancel() and await self._ends(errand, math.inf)
            return True
        finally:
            errand.cancel()

    async def _ends(self, source: Future[Any], timeout_s: float) -> bool:
        """Whether it does so in time. Raises UsageError as soon as the database is closed."""
        woken = self._woken = asyncio.Event()
        self._calls.check_open()
        source.add_done_callback(lambda _: self.answers.tell(woken.set))
        timer = None if timeout_s == math.inf else self.answers.loop.call_later(timeout_s, woken.set)
        try:
            await woken.wait()
        finally:
            if timer is not None:
                timer.cancel()
        self._calls.check_open()
        return source.done()


class Lease(AsyncOnly):
    """As `marble.database.Lease`, entered with ``async with``.

    Attributes
    ----------
    lost
        Set when the lease is no longer held, although it was not given back: ``await lease.lost.wait()``.
    """

    def __init__(
        self,
        backend: LeaseKeeper,
        calls: Calls,
        name: str,
        ttl_s: float,
        wait_s: float | None,
        on_lost: Callable[[], object] | None,
    ) -> None:
        self.lost = asyncio.Event()
        self._calls = calls
        self._on_lost = on_lost
        self._backend = backend
        self._terms = name, ttl_s, wait_s
        self._attempt: _Attempt | None = None
        self._begin()

    def _begin(self) -> None:
        self._wanted = _Wanted(self._backend, self._calls)
        self._plain = database.Lease(self._wanted, *self._terms, self._tell_of_loss)

    @property
    def name(self) -> str:
        """What it is for."""
        return self._plain.name

    @property
    def token(self) -> int:
        """Larger for each holder than for all before; 0 before it is held."""
        return self._plain.token

    @property
    def is_held(self) -> bool:
        """Whether it is held, as far as this process can know without asking."""
        return self._plain.is_held

    async def release(self) -> None:
        """Give it back now, so that the next one need not wait for its end. Idempotent."""
        if self._attempt is not None and self.token and not self._calls.is_closed:  # Closing gives it back, too.
            # Not `Calls.run`: a cancelled task must not keep the lease.
            with deadlines.within(self._calls.patience.timeout_s):
                released = self._calls.submit(deadlines.carried(self._attempt.release))
            await self._calls.wait(released)

    async def __aenter__(self) -> Lease:
        if self._attempt is not None and self._wanted.is_given_up:
            if self._attempt.given_back is not None:
                await self._calls.wait(self._attempt.given_back)
            self._begin()  # That one may have been granted, and given back.
        self._calls.check_open()
        wait = self._plain._want()
        self._attempt = _Attempt(self._plain, self._wanted, self._calls, self.lost)
        await self._attempt.take(wait)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.release()

    def _tell_of_loss(self) -> None:
        assert self._attempt is not None
        self._attempt.answers.tell(self._lose)

    def _lose(self) -> None:
        self.lost.set()
        if self._on_lost is not None:
            self._on_lost()
