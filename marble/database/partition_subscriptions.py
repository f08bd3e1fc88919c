"""Merges the subscriptions to many partitions for one subscriber, which takes a step from whichever partition has one.

Waiting uses no thread. A short-lived one ("marble-partition-changes") asks the cluster when a range of keys has split.
"""

from __future__ import annotations

import itertools
import os
import queue
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from marble.errors import UsageError
from marble.model.changes import ChangeStep
from marble.model.key_ranges import KeyRanges
from marble.router.subscription import Subscription, Wake
from marble.runtime.threads import Thread


class Found(NamedTuple):
    """What partition `number` gave: a step, an error, or None at its end. `ranges`: the catalog's, for a snapshot that names its keys."""

    number: int
    step: ChangeStep | Exception | None
    ranges: KeyRanges | None = None


class PartitionSubscriptions:
    """Any thread may `close` it; the rest is for the subscriber. It does not refer to the iterator, so that this can be collected.

    Parameters
    ----------
    ranges
        Where partitions have ranges of keys: returns them as the catalog has them after so many splits. It may block.
    """

    def __init__(self, ranges: Callable[[int], KeyRanges] | None) -> None:
        self.closed = False
        self._ranges = ranges
        self._process = os.getpid()
        self._ready: queue.SimpleQueue[Found | int | None] = queue.SimpleQueue()
        """A number is a partition that may have a step. None: this was closed."""
        self._first: list[Found | int | None] = []
        """The head of that queue, between `wait` and `take`."""
        self._wake: list[Wake] = []
        self._subscriptions: dict[int, Subscription] = {}
        self._idle: set[int] = set()
        """The partitions that may be polled."""

    def add(self, number: int, subscription: Subscription) -> None:
        self._subscriptions[number] = subscription
        if self.closed:
            subscription.close()
        self.resume(number)

    def add_later(self, number: int, begin: Callable[[], Subscription]) -> None:
        """Add the subscription that `begin` returns, which may block."""
        self._in_thread(number, lambda: self.add(number, begin()))

    @property
    def ready(self) -> int:
        """How often `take` can be called without waiting."""
        return len(self._first) + self._ready.qsize()

    def wait(self, wake: Wake | None = None) -> bool:
        """Block until there is something to `take`. With `wake`, return False instead and call it then. An interrupt loses nothing."""
        if os.getpid() != self._process:
            raise UsageError("these changes were begun before a fork and are the parent's: subscribe again")
        if wake is not None and not self.ready:
            self._wake[:] = [wake]
            if self._ready.empty():
                return False
        if not self._first:
            # One call both gets and keeps it, so that no signal handler runs between the two.
            self._first.extend(itertools.starmap(self._ready.get, [()]))
        return True

    def take(self) -> Found | None:
        """What `wait` has found; None: nothing after all. After a step, that partition waits for `resume`."""
        number = self._first.pop()
        if not isinstance(number, int):
            return number
        if number not in self._idle:
            return None
        try:
            step = self._subscriptions[number].poll(partial(self._put, number))
        except Exception as error:
            self._idle.discard(number)
            return Found(number, None if isinstance(error, StopIteration) else error)
        if step is None:
            return None
        self._idle.discard(number)
        if self._ranges is None or step.index is not None or step.span is None:
            return Found(number, step)
        ranges = partial(self._ranges, step.span.step // 2)
        self._in_thread(number, lambda: self._put(Found(number, step, ranges())))
        return None

    def resume(self, number: int) -> None:
        """The next step of partition `number` may be taken."""
        self._idle.add(number)
        self._put(number)

    def close(self) -> None:
        """Idempotent."""
        if os.getpid() != self._process:
            return
        self.closed = True
        for subscription in [*self._subscriptions.values()]:
            subscription.close()
        self._put(None)

    def _put(self, found: Found | int | None) -> None:
        self._ready.put(found)
        try:
            wake = self._wake.pop()
        except IndexError:
            return
        wake()

    def _in_thread(self, number: int, work: Callable[[], None]) -> None:
        """An error is reported for partition `number`, or the others would continue as if it had no changes."""

        def run() -> None:
            try:
                work()
            except Exception as error:
                self._put(Found(number, error))

        try:
            Thread("marble-partition-changes", run).start()
        except RuntimeError as error:
            self._put(Found(number, error))
