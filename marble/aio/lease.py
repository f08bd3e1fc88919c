"""Leases on a loop.

Rule 1: whoever stops waiting for a lease does not have it: if it is granted all the same, it is given back at once.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from functools import partial
from types import TracebackType
from typing import Final

from marble import database
from marble.aio.answers import Answers
from marble.aio.calls import Calls
from marble.aio.forgotten import AsyncOnly
from marble.database.lease import LeaseKeeper, place_of
from marble.errors import UsageError
from marble.model.leases import LeaseAction, LeaseRequest
from marble.runtime.deadlines import carried, within

WAIT_S: Final = 2.0
"""How long the wait for a lease can go on after it was cancelled."""


class _Waiting:
    """The leases of a `LeaseKeeper`, for one who may give up waiting."""

    def __init__(self, backend: LeaseKeeper, calls: Calls, name: str) -> None:
        self._backend = backend
        self._calls = calls
        self._name = name
        self.given_up = threading.Event()

    @property
    def place(self) -> tuple[int, int] | None:
        """See `marble.database.lease.place_of`."""
        return place_of(self._backend)

    def lease(self, request: LeaseRequest, timeout_s: float | None) -> int:
        if request.action is LeaseAction.TAKE:
            self._check_wanted()
        return self._backend.lease(request, timeout_s)

    def await_lease(self, name: str, free_s: float, timeout_s: float, waited_s: float = 0.0) -> bool:
        self._check_wanted()
        return self._backend.await_lease(name, free_s, min(timeout_s, WAIT_S), waited_s)

    def _check_wanted(self) -> None:
        self._calls.check_open()  # All give up at once, and not each when closing comes to it.
        if self.given_up.is_set():
            raise UsageError(f"lease {self._name!r}: nobody waits for it any more")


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
        self._taken: Future[database.Lease] | None = None
        self._answers: Answers
        self._waiting = _Waiting(backend, calls, name)
        self._make = partial(database.Lease, self._waiting, name, ttl_s, wait_s, lambda: self._answers.tell(self._lose))
        self._plain = self._make()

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
        if not self._calls.is_closed:  # Closing gives it back, too.
            # Not `Calls.run`: a cancelled task must not keep the lease.
            with within(self._calls.patience.timeout_s):
                released = self._calls.submit(carried(self._release))
            await self._calls.wait(released)

    async def __aenter__(self) -> Lease:
        if self._taken is not None and self._waiting.given_up.is_set():
            with contextlib.suppress(Exception):  # That was told to the attempt before.
                await self._calls.wait(self._taken)
            self._plain = self._make()  # That one may have been granted, and given back.
            self._waiting.given_up.clear()
        self._calls.check_open()
        self._answers = self._calls.here
        # It may wait for ever, so it has a thread of its own.
        lane = self._calls.lane("marble-aio-lease")
        taken = self._taken = lane.submit(self._plain.__enter__)
        self._calls.at_end(self, self._end)
        lane.end()
        try:
            await self._calls.wait(taken)
            self._calls.check_open()  # What closing has given back was not taken.
        except BaseException as error:
            self._waiting.given_up.set()
            if isinstance(error, asyncio.CancelledError):
                taken.add_done_callback(self._give_back)
            if not self._calls.is_closed:
                self._calls.at_end(self, None)
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.release()

    def _release(self) -> None:
        self._plain.release()
        self._calls.at_end(self, None)

    def _give_back(self, taken: Future[database.Lease]) -> None:
        if taken.exception() is None:
            taken.result().release()

    def _end(self) -> None:
        """The database is being closed. What is just being granted is given back, too."""
        self._waiting.given_up.set()
        if self._taken is not None:
            wait([self._taken])
        if self._plain.is_held and self._answers is not None:
            self._answers.tell(self.lost.set)  # A task may still work under it.
        self._plain.release()

    def _lose(self) -> None:
        self.lost.set()
        if self._on_lost is not None:
            self._on_lost()
