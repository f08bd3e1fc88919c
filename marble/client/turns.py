"""Followers of changes go on elsewhere a few at a time.

Thousands lose their leader in one moment. Together they would keep their process too busy to hear any node, and take that for silence.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Iterator
from typing import Final

from marble.client.relays import Relays
from marble.errors import UnavailableError
from marble.runtime.deadlines import left_s
from marble.runtime.waiting_lines import WaitingLines

TURNS_MAX: Final = 4


class Turns:
    """Those of one group at one client, in the order in which they were asked for. Thread-safe."""

    def __init__(self) -> None:
        self.relays: Final = Relays(TURNS_MAX)
        self.is_leaderless = False
        """Whether somebody has waited for a leader in vain, so that the others need not."""
        self._line = WaitingLines(TURNS_MAX)
        self._last_success = -math.inf
        self._trouble = ""
        """Why somebody has failed since then, for those who have too little time left to find that out."""

    @contextlib.contextmanager
    def take(self, called: threading.Event, timeout_s: float, asked: float | None = None) -> Iterator[float]:
        """Have one in here, which gives what is left of `timeout_s` since now, or `asked`. That counts anew whenever another gets through.

        `called` is set when the turn comes; who sets it sooner ends the wait. Raises UnavailableError when the time is up.
        """
        begun = time.monotonic() if asked is None else asked

        def remaining_s() -> float:
            return left_s(max(0.0, max(begun, self._last_success) + timeout_s - time.monotonic()))

        with self._line.join(called):
            while not called.wait(remaining_s()):
                if not remaining_s():
                    raise UnavailableError(
                        self._trouble or "no node has begun to give changes in time: see `marble doctor`"
                    )
            given_s = remaining_s()
            try:
                yield given_s
            except UnavailableError as error:
                if given_s >= timeout_s / 2:
                    self._trouble = str(error)
                elif self._trouble:
                    raise UnavailableError(self._trouble) from error
                raise
            self._last_success, self._trouble = time.monotonic(), ""
