"""How much of the log a node reads in one turn for peers that lag.

The thread that reads also sends heartbeats and answers reads, for all groups. A peer that returns may lack ten thousand frames of each.

Rule 1: all groups share what one turn may read. The peers' answers begin the next turns.
Rule 2: a peer to which nothing is under way always gets a little, or it would have nothing to answer.
"""

from __future__ import annotations

from typing import Final, Protocol

TURN_COST_MAX: Final = 16 * 1024 * 1024
"""In the bytes of `marble.logstore.log.Log.clip`: some ten milliseconds."""

LEAST_SHARE: Final = 32
"""Who gets a little gets one of so many parts of that."""


class PricedLog(Protocol):
    """What `marble.logstore.log.Log` says of the cost of a read."""

    def clip(self, group: int, first: int, end: int, cost_max: int) -> tuple[int, int]: ...


class CatchUpBudget:
    """That of one node. Owned by its `marble.replica.groups.Groups`."""

    def __init__(self, log: PricedLog, turn_cost_max: int = TURN_COST_MAX) -> None:
        self._log = log
        self._left = self._turn_cost_max = turn_cost_max

    def renew(self) -> None:
        """A turn has ended."""
        self._left = self._turn_cost_max

    def spend(self, group: int, first: int, end: int, idle: bool) -> int:
        """The `marble.raft.progress.Budget` of `group`."""
        cost_max = max(self._left, self._turn_cost_max // LEAST_SHARE, 1) if idle else self._left
        end, cost = self._log.clip(group, first, end, cost_max)
        self._left -= cost
        return end
