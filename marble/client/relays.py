"""One stream of a partition's changes for all followers of a client who are about as far. With one each they would swamp it."""

from __future__ import annotations

import bisect
import threading
import time
from collections.abc import Callable, Hashable
from functools import partial
from typing import Final, Protocol

import pyarrow.compute as pc

from marble._core.threads import Condition
from marble.model.changes import INDEX, ChangeStep, ChangeStream
from marble.model.selection import filter_rows
from marble.runtime.pool import Pool
from marble.runtime.threads import Thread, has_begun

KEPT_BYTES_MAX: Final = 8 * 1024 * 1024
KEPT_STEPS_MAX: Final = 8192
"""Of a relay's latest steps, for members who have not taken them yet."""

SPARE_BYTES_MAX: Final = 128 * 1024
"""Of those that all members have taken, for who joins a moment later."""

NEAR_ENTRIES: Final = 64
"""Who is further ahead of a relay does not wait for it to catch up."""

LINGER_S: Final = 0.05
"""A relay's thread waits so long for more to do: to start one for each step would slow a busy table's followers."""

THREADS: Final = "marble-partition-changes"


class RelayedStream(ChangeStream, Protocol):
    """What a relay takes from."""

    def ask_soon(self) -> bool:
        """Its next step is wanted from now on. Returns whether that comes without waiting for news."""
        ...


class Relay:
    """One `stream`, which has all after entry `since` and no states, for members with a position each. Thread-safe.

    Rule 1: a step is fetched only when a member waits for it, and the latest are kept for the others.
    Rule 2: no member takes from the stream, so that an interrupt of one loses nothing for the others. The threads of `pool` do; it has
    one of its own only while the stream waits for news and cannot rest.
    """

    def __init__(self, stream: RelayedStream, since: int, pool: Pool) -> None:
        self._stream = stream
        self._pool = pool
        self._errand: object = None
        """Stands for the job that it has there."""
        self._changed = Condition()
        self._since = self.head = since
        """What is kept: the entries behind the one, up to the other."""
        self._steps: list[tuple[int, int, ChangeStep]] = []
        """Each with its index and its bytes."""
        self._bytes = 0
        self._members: dict[object, int] = {}
        self._waiters: dict[object, Callable[[], None]] = {}
        self._thread: Thread | None = None
        self._rests = self._has_rested = False
        self.end: Exception | None = None
        """What it has ended with; StopIteration if that was no error."""

    def join(self, member: object, index: int) -> bool:
        """`member`, new or not, has all up to `index`. False: this is of no use to him."""
        with self._changed:
            if self.end is not None or not self._since <= index <= self.head + NEAR_ENTRIES:
                return False
            self._members[member] = index
            return True

    def has_last_steps(self, index: int) -> bool:
        """Whether it has ended, and still has some behind `index`. No other may get these: the table may be gone."""
        with self._changed:
            return self.end is not None and self._since <= index < self.head

    def leave(self, member: object) -> None:
        """It ends with the last one. Idempotent."""
        with self._changed:
            self._members.pop(member, None)
            self._waiters.pop(member, None)
            if self._members:
                return
            self.end = self.end or StopIteration()
            self._steps, self._bytes, self._since = [], 0, self.head
            self._changed.notify()
        self._stream.close()

    def rest(self, member: object, index: int, wake: Callable[[], None]) -> None:
        """Have `wake` called once, when there may be something behind `index`. Raises RuntimeError without a thread."""
        with self._changed:
            if index < self.head or self.end is not None:
                wake()
                return
            if has_begun(self._thread):
                self._changed.notify()
            elif self._errand is None and not self._rests:
                self._start()
            self._waiters[member] = wake

    def _start(self) -> None:
        if self._stream.ask_soon():
            errand = object()
            self._pool.submit(partial(self._run_errand, errand))
            self._errand = errand
        else:
            self._thread = Thread(THREADS, self._run)
            self._thread.start()

    def take(self, index: int) -> ChangeStep:
        """The step behind `index`; an empty one if that is not here. After the last, raises `end`."""
        with self._changed:
            if index >= self.head and self.end is not None:
                raise self.end.with_traceback(None)
            steps = self._steps
            if not self._since <= index < self.head:
                return ChangeStep({}, index)
            place = bisect.bisect_right(steps, index, key=lambda each: each[0])
            before, step = steps[place - 1][0] if place else self._since, steps[place][2]
        if index == before:
            return step
        rest = {id_: filter_rows(batch, pc.greater(batch[INDEX], index)) for id_, batch in step.batches.items()}
        return ChangeStep({id_: batch for id_, batch in rest.items() if batch.num_rows}, step.index, step.span)

    def _run(self) -> None:
        while self._is_wanted():
            self._fetch()

    def _run_errand(self, errand: object) -> None:
        with self._changed:
            if self._errand is not errand:
                return  # Who gave it was interrupted.
        self._fetch()
        with self._changed:
            self._errand = None
            self._trim()
            if not self._rests:
                self._wake()  # Who still waits asks again.

    def _fetch(self) -> None:
        try:
            self._keep((self._stream.take_ready() if self._has_rested else None) or next(self._stream))
            self._rests = True  # First: news may come at once.
            self._has_rested = self._stream.rest(self._hear)
            if not self._has_rested:
                self._rests = False
        except Exception as error:
            with self._changed:
                self.end = self.end or error
                self._wake()
            self._stream.close()

    def _is_wanted(self) -> bool:
        """Whether the thread is to fetch a step; else it is to end."""
        deadline = time.monotonic() + LINGER_S
        with self._changed:
            while self.end is None and (self._rests or not self._waiters):
                if (remaining_s := deadline - time.monotonic()) <= 0:
                    self._trim()
                    self._thread = None
                    return False
                self._changed.wait(remaining_s)
            return self.end is None

    def _hear(self) -> None:
        with self._changed:
            self._rests = False
            if has_begun(self._thread):
                self._changed.notify()
            else:
                self._wake()  # A member starts it: the thread that hears all answers must not wait for that.

    def _keep(self, step: ChangeStep) -> None:
        assert step.index is not None
        size = sum(batch.get_total_buffer_size() for batch in step.batches.values())
        with self._changed:
            if step.index > self.head and self.end is None:
                self._steps.append((step.index, size, step))
                self.head, self._bytes = step.index, self._bytes + size
                self._trim()
                self._wake()

    def _trim(self) -> None:
        taken = min(self._members.values(), default=self.head)
        while self._steps and (
            len(self._steps) > KEPT_STEPS_MAX
            or (self._bytes > KEPT_BYTES_MAX and len(self._steps) > 1)
            or (self._bytes > SPARE_BYTES_MAX and self._steps[0][0] <= taken)
        ):
            self._since, size, _ = self._steps.pop(0)
            self._bytes -= size

    def _wake(self) -> None:
        while self._waiters:
            self._waiters.popitem()[1]()


class Relays:
    """Those of one group at one client, which share so many `threads`. Thread-safe."""

    def __init__(self, threads: int) -> None:
        self._pool = Pool(THREADS, threads, LINGER_S)
        self._lock = threading.Lock()
        self._relays: dict[Hashable, list[Relay]] = {}
        """By their subjects. Those that have ended go whenever there are twice as many subjects."""
        self._forgets_above = 0

    def join(self, member: object, subject: Hashable, index: int, make: Callable[[], RelayedStream]) -> Relay:
        """The one about `subject` that is furthest, so that all come together there; or a new one, with what `make` gives at once."""
        with self._lock:
            if len(self._relays) > self._forgets_above:
                self._relays = {about: left for about, each in self._relays.items() if (left := _running(each))}
                self._forgets_above = 2 * len(self._relays)
            relays = self._relays[subject] = _running(self._relays.get(subject, []))
            for relay in sorted(relays, key=lambda each: -each.head):
                if relay.join(member, index):
                    return relay
            relay = Relay(make(), index, self._pool)
            relay.join(member, index)
            relays.append(relay)
            return relay


def _running(relays: list[Relay]) -> list[Relay]:
    return [each for each in relays if each.end is None]
