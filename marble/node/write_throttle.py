"""Slows writers down to the rate at which a node flushes and compacts, as RocksDB's delayed writes do.

The rate falls smoothly as the backlog grows, so it settles where the files keep up. It never reaches zero: a write is refused only
if a single entry would have to wait for `NodeOptions.propose_timeout_s`.
"""

from __future__ import annotations

from typing import Final

START_BYTES_PER_S: Final = 256 << 20
"""At half of `NodeOptions.backlog_bytes_max`. Each further quarter halves it."""

BURST_S: Final = 0.2
"""The engine may look at waiting writes only once a tick, so it admits this much time's worth at once."""


class WriteThrottle:
    """One for all groups of a node, since they share its disk and threads. The engine thread owns it; any may read ``backlog``."""

    def __init__(self, backlog_bytes_max: int) -> None:
        self.backlog = 0
        self._bytes_max = backlog_bytes_max
        self._by_group: dict[int, int] = {}
        self._unpaid = 0.0
        """Bytes that were admitted ahead of the rate."""
        self._paid_at = 0.0

    def note(self, group: int, backlog: int) -> None:
        """So many bytes of `group` wait for a flush or a compaction."""
        self.backlog += backlog - self._by_group.pop(group, 0)
        if backlog:
            self._by_group[group] = backlog

    @property
    def is_active(self) -> bool:
        return self.backlog >= self._bytes_max // 2

    def credit(self, now: float) -> float:
        """How many bytes may enter the log now. If that is positive, an entry of any size may."""
        elapsed_s, self._paid_at = now - self._paid_at, now
        if not self.is_active:
            self._unpaid = 0.0
            return float("inf")
        rate: float = START_BYTES_PER_S * 0.5 ** (4 * self.backlog / self._bytes_max - 2)
        self._unpaid = max(0.0, self._unpaid - rate * elapsed_s)
        return float(int(rate * BURST_S)) - self._unpaid

    def admit(self, nbytes: int) -> None:
        self._unpaid += nbytes
