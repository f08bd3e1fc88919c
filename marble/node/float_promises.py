"""Calls off alterations for which partitions keep their integers small, and of which nothing more is heard: who wanted them may be gone.

See `marble.model.whole_numbers`. The engine thread owns it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from marble._core.raft import Proposal
from marble.lsm import payload
from marble.model.alteration import Alteration
from marble.model.schema import TableInfo
from marble.placement.range_splits import SplitHost
from marble.types import EntryKind

PROMISE_S: Final = 30.0
"""For how long a partition waits."""


class FloatPromises:
    """Those of the partitions that this node leads. `host` runs them; a tick is `tick_ms` long."""

    def __init__(self, host: SplitHost, tick_ms: float) -> None:
        self._host = host
        self._ticks = max(1, round(PROMISE_S * 1000 / tick_ms))
        self._since: dict[tuple[int, int], int] = {}
        """From which tick on this node has seen that a group waits for a number."""

    def look(self, group: int, tables: Iterable[TableInfo], tick: int) -> bool:
        """See what `tables`, those of a partition, wait for. Returns whether they do."""
        numbers = {info.promised.number for info in tables if info.promised is not None}
        for gone in [known for known in self._since if known[0] == group and known[1] not in numbers]:
            del self._since[gone]
        for number in numbers:
            if tick - self._since.setdefault((group, number), tick) >= self._ticks:
                self._since[group, number] = tick  # It may be lost on the way.
                called_off = payload.encode_alter_partitioned(Alteration(), number)
                self._host.ask(Proposal(EntryKind.ALTER_JOINTLY, 0, called_off))
        return bool(numbers)
