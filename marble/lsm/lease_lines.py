"""Those who wait at one replica until a lease may be free. They cost no thread, and are no part of the replicated state.

Rule 1: one at a time is told. All would ask for the lease, each by a log entry, and all but one in vain.
Rule 2: it is who has waited longest. He says for how long, and so keeps his place from call to call, and from leader to leader.
Rule 3: nobody depends on who was told before him: that one may never ask. While none does, more and more are told at a time.
"""

from __future__ import annotations

import heapq
import math
import secrets
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from marble._core.threads import undisturbed
from marble.errors import LimitError
from marble.runtime.later import later
from marble.runtime.threads import Event

WAITERS_MAX: Final = 131_072
"""For the leases of one group."""

HEAD_START_S: Final = 0.025
"""How long who was told has to ask for the lease, before the next one is told."""

LOOK_S: Final = 1.0


@dataclass(eq=False, slots=True)
class _Waiter:
    """Times are those of ``time.monotonic()``. ``expected``: when the lease is over, for all that he knows."""

    name: str
    tell: Callable[[bool], object]
    since: float
    expected: float
    timeout_s: float


@dataclass(slots=True)
class _Line:
    """``due``: when the next one is told. ``is_exact``: that follows from what was seen here, and not from what a waiter says.

    ``told``: how many were since the last entry.
    """

    look: Callable[[], None]
    due: float = math.inf
    is_exact: bool = False
    told: int = 0
    waiters: set[_Waiter] = field(default_factory=set)


class LeaseLines:
    """One for each lease that somebody waits for. `note`, `tell` and `tell_all` belong to the applying thread, the others to any.

    `left_s`: how many seconds a lease has yet by the log's time; 0 if nobody has it.
    """

    def __init__(self, left_s: Callable[[str], float]) -> None:
        self._left_s = left_s
        self._lock = threading.Lock()
        self._lines: dict[str, _Line] = {}
        self._ends: dict[_Waiter, Callable[[], None]] = {}
        self._changed: set[str] = set()

    def join(
        self, name: str, free_s: float, timeout_s: float, waited_s: float | None, tell: Callable[[bool], object]
    ) -> Callable[[], None]:
        """Have `tell` called once, on any thread, with what `marble.database.Backend.await_lease` gives. It must not wait.

        Without `waited_s` the place is drawn. What is returned ends the wait sooner. Raises UnavailableError beyond `WAITERS_MAX`.
        """
        now = time.monotonic()
        waiter = _Waiter(name, tell, now - (waited_s or 0.0), now + free_s, timeout_s)
        self._add(waiter, waited_s is None)
        return partial(self._end, waiter)

    def wait(
        self, name: str, free_s: float, timeout_s: float, waited_s: float | None, look: Callable[[], object]
    ) -> bool:
        """The same on this thread. `look` is called every `LOOK_S`, and ends the wait by what it raises."""
        over, free, deadline = Event(), Event(), time.monotonic() + timeout_s

        def tell(may_ask: bool) -> None:
            if may_ask:
                free.set()
            over.set()

        end = self.join(name, free_s, timeout_s, waited_s, tell)
        try:
            while (left_s := deadline - time.monotonic()) > 0 and not over.wait(min(left_s, LOOK_S)):
                look()
                self._look(name)  # The machine may have had no thread for `later`.
        finally:
            end()
        return free.is_set()

    def note(self, name: str) -> None:
        """An entry about `name` is being applied."""
        self._changed.add(name)

    def tell(self) -> None:
        """What was noted can be read now."""
        if self._changed:
            names, self._changed = self._changed, set()
            with self._lock:
                self._count_anew(names, self._left_s)

    def tell_all(self) -> None:
        """Anything may be otherwise now."""
        with self._lock:
            self._count_anew([*self._lines], lambda name: 0.0)

    @undisturbed
    def _add(self, waiter: _Waiter, by_lot: bool) -> None:
        with self._lock:
            if len(self._ends) >= WAITERS_MAX:
                raise LimitError.of(
                    "lease_waiters", f"{WAITERS_MAX:,} wait for leases at this node already: retry later"
                )
            end = self._ends[waiter] = partial(self._end, waiter)
            later.call(end, waiter.timeout_s)
            line = self._lines.setdefault(waiter.name, _Line(partial(self._look, waiter.name)))
            line.waiters.add(waiter)
            if by_lot:
                waiter.since = math.nextafter(secrets.choice([*line.waiters]).since, -math.inf)
            if not line.is_exact:  # The log's time stands still while nothing is written.
                line.due = min(line.due, waiter.expected, time.monotonic() + self._left_s(waiter.name))
            self._go_on(line)

    def _count_anew(self, names: Iterable[str], left_s: Callable[[str], float]) -> None:
        for name in names:
            if (line := self._lines.get(name)) is not None:
                line.due, line.is_exact, line.told = time.monotonic() + left_s(name), True, 0
                self._go_on(line)

    @undisturbed
    def _look(self, name: str) -> None:
        with self._lock:
            if (line := self._lines.get(name)) is not None:
                self._go_on(line)

    def _go_on(self, line: _Line) -> None:
        now = time.monotonic()
        if now >= line.due:
            line.due, line.is_exact = now + HEAD_START_S, True
            for waiter in heapq.nsmallest(1 + line.told // 2, line.waiters, key=lambda each: each.since):
                line.told += 1
                self._answer(waiter, line, True)
        if line.waiters:
            later.call(line.look, line.due - now)

    @undisturbed
    def _end(self, waiter: _Waiter) -> None:
        with self._lock:
            line = self._lines.get(waiter.name)
            if line is not None and waiter in line.waiters:
                # Another holder may have less time, which the next wait has to count.
                is_sooner = waiter.timeout_s > 0 and line.due < waiter.expected - LOOK_S
                self._answer(waiter, line, is_sooner or self._left_s(waiter.name) <= 0)

    def _answer(self, waiter: _Waiter, line: _Line, may_ask: bool) -> None:
        waiter.tell(may_ask)
        line.waiters.remove(waiter)
        later.cancel(self._ends.pop(waiter))
        if not line.waiters:
            del self._lines[waiter.name]
            later.cancel(line.look)
