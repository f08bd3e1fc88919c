"""Followers of a table with partitions who come together begin together. To ask each partition where takes milliseconds.

Rule 1: a follower begins where partitions were when they were asked after he came. So he gets all that is written once he has begun, and
nothing that was acknowledged before he came.
Rule 2: once a partition has not answered, the time of those who wait counts from when they came.
"""

from __future__ import annotations

import math
import threading
import time
import weakref
from collections.abc import Callable, Hashable, Mapping
from contextlib import nullcontext
from dataclasses import replace
from typing import Final

from marble._core.threads import acquired
from marble.errors import UnavailableError
from marble.model.changes import ChangesRequest, ChangeStep
from marble.model.schema import TableInfo
from marble.router.router import Router
from marble.router.subscription import Subscription
from marble.runtime.deadlines import left_s, within

PATIENCE: Final = 1.1
"""For so many timeouts a follower waits for his turn, and then does without: a little longer than who has it needs to fail."""

Streams = dict[int, Subscription]


class _Crowd:
    """Those who want the same. Times are of ``time.monotonic()``."""

    def __init__(self) -> None:
        self.turn = threading.Lock()
        self.latest: tuple[float, dict[int, ChangeStep]] = -math.inf, {}
        """When partitions were asked, and where their streams began."""
        self._failed_at = -math.inf

    def ask(self, begin: Callable[[], Streams], came: float, timeout_s: float) -> Streams:
        """What `begin` gives. Others may begin at the same entries."""
        now = time.monotonic()
        try:
            with within(came + timeout_s - now) if self._failed_at > came else nullcontext():
                streams = begin()
        except UnavailableError:
            self._failed_at = time.monotonic()
            raise
        self.latest = now, {number: ChangeStep({}, each.index, each.span) for number, each in streams.items()}
        return streams


_crowds: weakref.WeakValueDictionary[Hashable, _Crowd] = weakref.WeakValueDictionary()


def begin_together(router: Router, table: TableInfo, requests: Mapping[int, ChangesRequest]) -> Streams:
    """As `Router.subscribe`."""
    came, timeout_s = time.monotonic(), router.timeout_s
    if timeout_s is None or any(each.snapshot or each.until is not None for each in requests.values()):
        return router.subscribe(table, requests)
    wanted = [
        (number, each.since, each.spans, each.before, *(info.id for info in each.tables))
        for number, each in requests.items()
    ]
    crowd = _crowds.setdefault((router, *wanted), _Crowd())
    with acquired(crowd.turn, left_s(PATIENCE * timeout_s)):
        asked_at, firsts = crowd.latest
        if asked_at <= came:
            return crowd.ask(lambda: router.subscribe(table, requests), came, timeout_s)
    return router.subscribe(table, {number: replace(each, first=firsts[number]) for number, each in requests.items()})
