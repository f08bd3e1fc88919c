"""Being the only one, among all workers of a cluster, who does something.

Rule 1: the log decides who has a lease, by its own time. What a holder knows of it here is careful: it counts from when it asked, so that
it takes the lease for lost before others take it for free, as far as clocks go at the same rate. Where that is not enough (a process that
was paused), `marble.database.Transaction.require` fences it off.
Rule 2: who waits asks again only when the lease may be free: the nodes say so, or its time is over.
Rule 3: who has just given it back lets those who wait ask first. He knows before them that it is free, and would win each time.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import logging
import math
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable
from types import TracebackType
from typing import Final, Protocol

import pyarrow as pa

from marble.errors import MarbleError, OutcomeUnknownError, UnavailableError, UsageError
from marble.model.conditions import ConditionKind
from marble.model.leases import LEASES, LeaseAction, LeaseGoneError, LeaseRequest, check_request
from marble.model.requests import TableCondition
from marble.runtime import deadlines
from marble.runtime.later import later
from marble.runtime.threads import Event, Thread, has_begun
from marble.runtime.uninterrupted import mended_by

RENEWALS: Final = 3
"""So often a lease is renewed within its time: two attempts may fail."""

AGAIN_S: Final = 0.2
"""Between attempts at a renewal that failed."""

ANSWER_S: Final = 10.0
"""How long an attempt to renew a lease, or to give it back, waits at most: whoever leaves the block waits for it, too."""

ONCE_S: Final = 0.5
"""How long it may take to ask for it once, and to give back what was perhaps granted, however short the time to wait is."""

GIVE_BACK_S: Final = 120.0
"""For how long a thread goes on trying to give back what was perhaps granted, unless the lease is shorter."""

YIELD_SHARE: Final = 0.05
YIELD_MIN_S: Final = 0.001
YIELD_MAX_S: Final = 0.01
"""For rule 3 he pauses for that share of the time that he has had it. Less is not worth it: others then get many chances."""

logger = logging.getLogger("marble.client")

_yielded: dict[str, float] = {}
"""Until when leases are left to others, by their names."""


class LeaseKeeper(Protocol):
    """What decides who has a lease: a `Backend`, or one partition."""

    def lease(self, request: LeaseRequest, timeout_s: float | None) -> int:
        """See `Backend.lease`."""
        ...

    def await_lease(self, name: str, free_s: float, timeout_s: float, waited_s: float = 0.0) -> bool:
        """See `Backend.await_lease`."""
        ...


def place_of(keeper: LeaseKeeper) -> tuple[int, int] | None:
    """Which partition it is; see `marble.model.requests.TableCondition.place`."""
    found: tuple[int, int] | None = getattr(keeper, "place", None)
    return found


def _leave_to_others(name: str, held_s: float) -> None:
    global _yielded
    now, pause_s = time.monotonic(), min(held_s * YIELD_SHARE, YIELD_MAX_S)
    if pause_s >= YIELD_MIN_S:
        _yielded = {each: until for each, until in _yielded.items() if until > now} | {name: now + pause_s}


def _new_holder() -> int:
    return secrets.randbits(63) + 1


def _insist(keeper: LeaseKeeper, request: LeaseRequest, deadline: float) -> tuple[float, int]:
    """When `request` was last asked, and the answer. It is repeated until `deadline`, if there is one, while nobody answers."""
    if deadline == math.inf:
        return time.monotonic(), keeper.lease(request, None)
    unknown: OutcomeUnknownError | None = None
    while True:
        asked = time.monotonic()
        try:
            return asked, keeper.lease(request, min(max(ONCE_S, deadline - asked), ANSWER_S))
        except MarbleError as error:
            unknown = error if isinstance(error, OutcomeUnknownError) else unknown
            now = time.monotonic()
            # What fails at once, as a node does that has stopped, would do so again.
            was_silence = isinstance(error, UnavailableError | OutcomeUnknownError) and now - asked >= AGAIN_S
            if was_silence and deadlines.left_s(deadline - now) > ONCE_S:
                continue
            if unknown is None or unknown is error:
                raise
            raise unknown from error


def _give_back(keeper: LeaseKeeper, release: LeaseRequest) -> None:
    with contextlib.suppress(MarbleError):  # It ends by itself.
        _insist(keeper, release, time.monotonic() + min(GIVE_BACK_S, release.ttl_us / 1_000_000))


class Lease:
    """The right to be the only one; a context manager: entering waits for it, leaving gives it back.

    Once it is held for long, a thread of its own (``marble-lease-NAME``) renews it. Thread-safe, except that one thread enters and leaves.
    Made by `marble.database.Database.lease`.

    Attributes
    ----------
    name
        What it is for.
    token
        Larger for each holder than for all before; 0 before it is held.
    lost
        Set when the lease is no longer held, although it was not given back.
    """

    def __init__(
        self,
        backend: LeaseKeeper,
        name: str,
        ttl_s: float,
        wait_s: float | None,
        on_lost: Callable[[], object] | None,
    ) -> None:
        for what, value in (("ttl_s", ttl_s), ("timeout_s", 0 if wait_s is None else wait_s)):
            number = isinstance(value, int | float) and not isinstance(value, bool)
            if not number or math.isnan(value) or (value == math.inf and what == "ttl_s"):
                raise UsageError(f"lease {name!a}: {what} must be a number of seconds, not {value!r}")
        self.name = name
        self.token = 0
        self.lost = Event()
        self._backend = backend
        self._ttl_s = float(ttl_s)
        self._timeout_s = wait_s
        self._on_lost = on_lost
        self._held_since = self._held_until = 0.0
        self._stop = Event()
        self._thread: Thread | None = None
        self._process = os.getpid()
        owner = f"{socket.gethostname()}:{self._process}"
        self._request = LeaseRequest(LeaseAction.TAKE, name, _new_holder(), int(ttl_s * 1_000_000), owner)
        check_request(self._request)

    @property
    def is_held(self) -> bool:
        """Whether it is held, as far as this process can know without asking."""
        is_own = self._thread is not None and self._process == os.getpid()
        return is_own and not self.lost.is_set() and time.monotonic() < self._held_until

    def _let_go(self) -> None:
        """Somebody was interrupted: it is to end by itself, if it is not given back."""
        self._stop.set()

    def __enter__(self) -> Lease:
        if self.token:
            raise UsageError(f"lease {self.name!r} is used once: ask for another one")
        try:
            self._take()
            self._held_since = time.monotonic()
            self._thread = Thread(f"marble-lease-{self.name}", self._renew)
            # It counts from the question, whose answer may have been long in coming.
            later.add(self._thread, (self._held_until - self._held_since) / RENEWALS, self._go_unrenewed)
        except BaseException as error:
            if isinstance(error, OutcomeUnknownError) or not isinstance(error, MarbleError):
                self._give_up()
            raise
        return self

    @mended_by(_let_go)
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.release()

    def release(self) -> None:
        """Give it back now, so that the next one need not wait for its end. Idempotent."""
        if self._process != os.getpid():
            return  # It stays the parent's.
        self._stop.set()
        thread, self._thread = self._thread, None
        if thread is None or thread is threading.current_thread():
            return
        if not later.cancel(thread) and has_begun(thread):  # `_end` may have called it off.
            thread.join(deadlines.left_s(threading.TIMEOUT_MAX))
        if not self.lost.is_set():
            now = time.monotonic()
            try:
                self._ask(LeaseAction.RELEASE, max(AGAIN_S, self._held_until - now))
                _leave_to_others(self.name, now - self._held_since)
            except MarbleError as failure:
                # It ends by itself.
                logger.info("lease %r could not be given back and ends by itself: %s", self.name, failure)

    def _end(self) -> None:
        """Its database is being closed. It is not given back: another thread may still work under it."""
        thread = self._thread
        if thread is not None and self._process == os.getpid():
            self._stop.set()
            self.lost.set()
            if later.cancel(thread):
                self._thread = None

    def _give_up(self) -> None:
        """Nobody would have what was given to somebody who does not know of it."""
        thread, self._thread = self._thread, None
        if thread is not None:
            self._stop.set()
            later.cancel(thread)
        release = dataclasses.replace(self._request, action=LeaseAction.RELEASE)
        # That may arrive late, and is not to take away what another attempt has got by then.
        self._request = dataclasses.replace(self._request, holder=_new_holder())
        try:
            self._backend.lease(release, ONCE_S)
        except MarbleError:
            Thread(
                f"marble-lease-{self.name}", functools.partial(_give_back, self._backend, release)
            ).start_if_possible()

    def _ask(self, action: LeaseAction, timeout_s: float) -> int:
        request = self._request
        asked = LeaseRequest(action, request.name, request.holder, request.ttl_us, request.owner)
        return self._backend.lease(asked, min(timeout_s, ANSWER_S))

    def _take(self) -> None:
        begun = time.monotonic()
        deadline = math.inf if self._timeout_s is None else begun + self._timeout_s
        if (pause_s := min(_yielded.get(self.name, 0.0), deadline) - time.monotonic()) > 0:
            self._stop.wait(pause_s)
        while True:
            asked, answer = _insist(self._backend, self._request, deadline)
            if answer > 0:
                self.token, self._held_until = answer, asked + self._ttl_s
                if self._held_until > time.monotonic():
                    return
                continue  # The answer took longer than the lease lasts.
            # Its time goes on over several calls: one that is longer than a call may wait would never be over.
            now = time.monotonic()
            free = now - answer / 1_000_000
            while not self._backend.await_lease(self.name, max(0.0, free - now), deadline - now, now - begun):
                if (now := time.monotonic()) >= deadline:
                    raise UnavailableError(f"lease {self.name!r} is held by another: it did not become free in time")

    def _renew(self) -> None:
        pause_s = 0.0
        while not self._stop.wait(pause_s):
            asked = time.monotonic()
            left_s = self._held_until - asked
            if left_s <= 0:
                break
            try:
                if not self._ask(LeaseAction.RENEW, left_s):
                    break
                self._held_until, pause_s = asked + self._ttl_s, self._ttl_s / RENEWALS
            except LeaseGoneError:
                break
            except Exception as failure:
                if self.lost.is_set():
                    return
                # A fault of ours, too, must not keep the holder from hearing that the lease is lost.
                known = isinstance(failure, MarbleError)
                logger.warning("lease %r could not be renewed: %s", self.name, failure, exc_info=not known)
                pause_s = max(0.0, min(AGAIN_S, self._held_until - time.monotonic()))
        else:
            return
        self._lose()

    def _go_unrenewed(self) -> None:
        """There is no thread that renews it."""
        thread = self._thread
        if thread is not None and time.monotonic() >= self._held_until and later.cancel(thread):
            self._lose()

    def _lose(self) -> None:
        self.lost.set()
        logger.error("lease %r is lost: another may have it from now on", self.name)
        if self._on_lost is not None:
            self._on_lost()


def holding(lease: Lease) -> TableCondition:
    """That `lease` is held by whom got it. Raises UsageError if nobody did."""
    if not lease.token:
        raise UsageError(f"lease {lease.name!r} is not held yet: with db.lease(...) as lease: ...")
    row = _lease_row(lease.name, lease.token)
    return TableCondition(ConditionKind.EQUALS, LEASES, row, place=place_of(lease._backend))


@functools.lru_cache(maxsize=1024)
def _lease_row(name: str, token: int) -> pa.RecordBatch:
    """A worker asks for the same with each transaction."""
    return pa.RecordBatch.from_arrays([pa.array([name]), pa.array([token], pa.uint64())], schema=LEASES.schema)
