"""Being the only one, among all workers of a cluster, who does something.

Rule 1: the log decides who has a lease, by its own time. What a holder knows of it here is careful: it counts from when it asked, so that
it takes the lease for lost before others take it for free, as far as clocks go at the same rate. Where that is not enough (a process that
was paused), `marble.database.Transaction.require` fences it off.
Rule 2: who waits asks again only when the lease may be free: the nodes say so, or its time is over.
Rule 3: who has just given it back lets those who wait ask first. He knows before them that it is free, and would win each time.
Rule 4: the leases that are held share a few threads. Who has the least time left is renewed first, and a loss is told on time by a timer.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import logging
import math
import operator
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable, Hashable
from concurrent.futures import Future
from types import TracebackType
from typing import Final, Protocol

import pyarrow as pa

from marble._core.threads import mended_by
from marble.errors import MarbleError, OutcomeUnknownError, UnavailableError, UsageError
from marble.model.conditions import ConditionKind
from marble.model.leases import LEASES, LeaseAction, LeaseGoneError, LeaseRequest, check_request
from marble.model.requests import TableCondition
from marble.runtime import deadlines
from marble.runtime.errands import Errands
from marble.runtime.later import later
from marble.runtime.threads import Event, call_back, wait_for_all

RENEWALS: Final = 3
"""So often a lease is renewed within its time: two attempts may fail."""

AGAIN_S: Final = 0.2
"""Between attempts at a renewal that failed."""

ANSWER_S: Final = 10.0
"""How long an attempt to renew a lease, or to give it back, waits at most: whoever leaves the block waits for it, too."""

ONCE_S: Final = 0.5
"""How long it may take to ask for it once, and to give back what was perhaps granted, however short the time to wait is."""

GIVE_BACK_S: Final = 120.0
"""For how long it is tried to give back what was perhaps granted, unless the lease is shorter."""

YIELD_SHARE: Final = 0.05
YIELD_MIN_S: Final = 0.001
YIELD_MAX_S: Final = 0.01
"""For rule 3 he pauses for that share of the time that he has had it. Less is not worth it: others then get many chances."""

logger = logging.getLogger("marble.client")

_yielded: dict[str, float] = {}
"""Until when leases are left to others, by their names."""

_here = threading.local()
"""``tells``: this is one of the threads that call ``on_lost``."""

_errands = Errands("marble-lease")
os.register_at_fork(after_in_child=functools.partial(Errands.__init__, _errands, "marble-lease"))


class LeaseKeeper(Protocol):
    """What decides who has a lease: group 0, or one partition."""

    def lease(self, request: LeaseRequest, timeout_s: float | None) -> int:
        """See `marble.router.group.Group.lease`."""
        ...

    def await_lease(
        self, name: str, free_s: float, timeout_s: float, waited_s: float = 0.0, detached: bool = False
    ) -> bool | Future[int]:
        """See `marble.router.group.Group.await_lease`."""
        ...


def place_of(keeper: LeaseKeeper) -> tuple[int, int] | None:
    """Which partition it is; see `marble.model.requests.TableCondition.place`."""
    found: tuple[int, int] | None = getattr(keeper, "place", None)
    return found


def keeper_id(keeper: LeaseKeeper) -> Hashable:
    """The same for all keepers that fall silent together. Unlike `place_of` it asks nobody."""
    return getattr(keeper, "keeper_id", id(keeper))


def _leave_to_others(name: str, held_s: float) -> None:
    global _yielded
    now, pause_s = time.monotonic(), min(held_s * YIELD_SHARE, YIELD_MAX_S)
    if pause_s >= YIELD_MIN_S:
        _yielded = {each: until for each, until in _yielded.items() if until > now} | {name: now + pause_s}


@functools.cache
def _owner(process: int) -> str:
    """To ask for the host's name gives Python's lock away."""
    return f"{socket.gethostname()}:{process}"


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


def _give_back(keeper: LeaseKeeper, release: LeaseRequest, deadline: float) -> None:
    if time.monotonic() < deadline:
        with contextlib.suppress(MarbleError):  # It ends by itself.
            _insist(keeper, release, deadline)


@dataclasses.dataclass(slots=True)
class LeaseWait:
    """Somebody wants a lease. Times are of ``time.monotonic()``; ``free``: when that of its holder is over, unless he renews it."""

    name: str
    begun: float
    deadline: float
    free: float = 0.0

    @property
    def is_endless(self) -> bool:
        return self.deadline == math.inf

    @property
    def pause_s(self) -> float:
        """For how long others may ask first."""
        return max(0.0, min(_yielded.get(self.name, 0.0), self.deadline) - time.monotonic())

    def question(self, most_s: float = math.inf) -> tuple[str, float, float, float]:
        """What `LeaseKeeper.await_lease` is asked now."""
        now = time.monotonic()
        return self.name, max(0.0, self.free - now), min(self.deadline - now, most_s), now - self.begun

    def check_time(self) -> None:
        """Raise UnavailableError if there is none left."""
        if time.monotonic() >= self.deadline:
            raise UnavailableError(f"lease {self.name!r} is held by another: it did not become free in time")


class Lease:
    """A cluster-wide lock with a time to live. Entering the block acquires it, and leaving releases it.

    It is renewed while it is held. Thread-safe, except that one thread enters and leaves.
    Made by `marble.database.Database.lease`.

    Attributes
    ----------
    name
        The lease's name.
    token
        A fencing token, which increases with each holder; 0 before it is held.
    lost
        Set when the lease is no longer held, although it was not released.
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
        self._lock = threading.RLock()
        self._is_kept = False
        self._told: Future[None] | None = None
        """Ends when the holder has been told of the loss."""
        self._process = os.getpid()
        owner = _owner(self._process)
        self._request = LeaseRequest(LeaseAction.TAKE, name, _new_holder(), int(ttl_s * 1_000_000), owner)
        check_request(self._request)

    @property
    def is_held(self) -> bool:
        """Whether it is held, as far as this process can know without asking."""
        is_own = self._is_kept and self._process == os.getpid()
        return is_own and not self.lost.is_set() and time.monotonic() < self._held_until

    def _let_go(self) -> None:
        """Somebody was interrupted: it is to end by itself, if it is not given back."""
        self._stop.set()

    def __enter__(self) -> Lease:
        wait = self._want()
        try:
            if pause_s := wait.pause_s:
                self._stop.wait(pause_s)
            while not self._take(wait):
                while not self._backend.await_lease(*wait.question()):
                    wait.check_time()
        except BaseException as error:
            self._give_up(error)
            raise
        return self

    @mended_by(_let_go)
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.release()

    def release(self) -> None:
        """Release it now, so that the next holder need not wait for it to expire. Idempotent."""
        if self._process != os.getpid():
            return  # It stays the parent's.
        was_kept = self._keep_no_longer()
        if self._told is not None and not getattr(_here, "tells", False):  # Two would wait for each other.
            wait_for_all([self._told], deadlines.left_s(threading.TIMEOUT_MAX / 2))
        if was_kept and not self.lost.is_set():
            now = time.monotonic()
            try:
                self._ask(LeaseAction.RELEASE, max(AGAIN_S, self._held_until - now))
                _leave_to_others(self.name, now - self._held_since)
            except MarbleError as failure:
                # It ends by itself.
                logger.info("lease %r could not be given back and ends by itself: %s", self.name, failure)

    def _end(self) -> None:
        """Its database is being closed. It is not given back: another thread may still work under it."""
        if self._process == os.getpid() and self._is_kept and self._keep_no_longer():
            self.lost.set()

    def _keep_no_longer(self) -> bool:
        """Whether it was being renewed. A renewal that is under way does no harm: it gets nothing back that was given up."""
        with self._lock:
            self._stop.set()
            was_kept, self._is_kept = self._is_kept, False
            later.cancel(self._look)
            _errands.dismiss(self)
        return was_kept

    def _give_up(self, error: BaseException) -> None:
        """Taking it has ended so. Nobody would have what was given to somebody who does not know of it."""
        if isinstance(error, MarbleError) and not isinstance(error, OutcomeUnknownError):
            return
        if self._is_kept:
            self._keep_no_longer()
        release = dataclasses.replace(self._request, action=LeaseAction.RELEASE)
        # That may arrive late, and is not to take away what another attempt has got by then.
        self._request = dataclasses.replace(self._request, holder=_new_holder())
        try:
            self._backend.lease(release, ONCE_S)
        except MarbleError:
            deadline = time.monotonic() + min(GIVE_BACK_S, self._ttl_s)
            self._send(LeaseAction.RELEASE, deadline, functools.partial(_give_back, self._backend, release, deadline))

    def _send(self, action: LeaseAction, deadline: float, errand: Callable[[], None]) -> None:
        _errands.submit((keeper_id(self._backend), action), deadline, errand)

    def _ask(self, action: LeaseAction, timeout_s: float) -> int:
        request = self._request
        asked = LeaseRequest(action, request.name, request.holder, request.ttl_us, request.owner)
        return self._backend.lease(asked, min(timeout_s, ANSWER_S))

    def _want(self) -> LeaseWait:
        if self.token:
            raise UsageError(f"lease {self.name!r} is used once: ask for another one")
        now = time.monotonic()
        return LeaseWait(self.name, now, math.inf if self._timeout_s is None else now + self._timeout_s)

    def _take(self, wait: LeaseWait) -> bool:
        """Whether it is held from now on; else `wait` knows more. After an error `_give_up` is to follow."""
        while True:
            asked, answer = _insist(self._backend, self._request, wait.deadline)
            now = time.monotonic()
            if answer <= 0:
                wait.free = now - answer / 1_000_000
                return False
            self.token, self._held_until = answer, asked + self._ttl_s
            if self._held_until > now:  # Else the answer took longer than the lease lasts.
                self._held_since, self._is_kept = now, True
                later.call(self._look, (self._held_until - now) / RENEWALS, surely=True)
                return True

    def _look(self) -> None:
        """It is to be renewed, or its time is over."""
        left_s = self._held_until - time.monotonic()
        with self._lock:
            if left_s > 0 and self._look_in(left_s):
                self._send(LeaseAction.RENEW, self._held_until, self._renew)
                _errands.retain(self)
                return
        self._lose()

    def _look_in(self, delay_s: float) -> bool:
        """False: nobody keeps it any more."""
        with self._lock:
            return not self._stop.is_set() and later.call(self._look, delay_s)

    def _renew(self) -> None:
        asked = time.monotonic()
        if self._stop.is_set() or asked >= self._held_until:
            return
        try:
            is_held = bool(self._ask(LeaseAction.RENEW, self._held_until - asked))
        except LeaseGoneError:
            is_held = False
        except Exception as failure:
            if self._look_in(min(AGAIN_S, self._held_until - time.monotonic())) or self._told is not None:
                known = isinstance(failure, MarbleError)
                logger.warning("lease %r could not be renewed: %s", self.name, failure, exc_info=not known)
            return
        if is_held:
            self._held_until = asked + self._ttl_s
            self._look_in((self._held_until - time.monotonic()) / RENEWALS)
        else:
            self._lose()

    def _lose(self) -> None:
        with self._lock:
            if self._stop.is_set():
                _errands.dismiss(self)
                return
            self._stop.set()
            self.lost.set()
            told = self._told = _errands.submit(self, 0, self._tell_of_loss)
            self._keep_no_longer()
        if _errands.is_lacking and told.cancel():
            self._tell_of_loss()

    def _tell_of_loss(self) -> None:
        _here.tells = True
        logger.error("lease %r is lost: another may have it from now on", self.name)
        if self._on_lost is not None:
            call_back(operator.call, self._on_lost)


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
