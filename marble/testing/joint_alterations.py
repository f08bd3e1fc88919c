"""Somebody who makes columns of floats of columns of integers in tables with partitions, and may be gone after each step.

The steps are those of `marble.model.whole_numbers`. What must hold is looked at elsewhere: in the end all partitions have the table's
columns, which they could not if one had taken a number that does not fit, and none still refuses any.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Final

import pyarrow as pa

from marble._core.raft import Proposal
from marble.lsm import payload
from marble.model.alteration import Alteration
from marble.model.partition_tables import as_there
from marble.model.schema import TableInfo
from marble.node.node import GROUP
from marble.replica.futures import Committed
from marble.testing.loop import SECOND, Loop
from marble.testing.placed_node import PlacedProcess
from marble.types import EntryKind

GONE: Final = 0.05
"""Chance that this is the last step that is taken."""

STEP_US: Final = SECOND // 2
"""How long at most the next step takes to come."""


class JointAlterations:
    """See the head of this module. `leader` finds who takes the entries of a group."""

    def __init__(self, loop: Loop, leader: Callable[[int], PlacedProcess | None], injected: Counter[str]) -> None:
        self._loop = loop
        self._leader = leader
        self._injected = injected
        self.promised_at = -STEP_US
        """When partitions last promised something."""

    def begin(self, table: TableInfo, column: str) -> None:
        """Alter `column` of `table`, which has integers."""
        self._injected["joint alterations begun"] += 1
        floats = Alteration(widen=pa.schema([table.schema.field(column).with_type(pa.float64())]))
        self._order(GROUP, 0, 0, Alteration(), lambda number: self._ask_all(table, number, floats))

    def _ask_all(self, table: TableInfo, number: int, floats: Alteration) -> None:
        assert table.partitioning is not None
        missing = set(range(table.partitioning.count))

        def hear(part: int, _: int) -> None:
            self.promised_at = self._loop.now
            missing.discard(part)
            if not missing:
                self._order(GROUP, table.id, number, floats, self._end)

        for part in range(table.partitioning.count):
            group = table.group(part)
            process = self._leader(group)
            present = None if process is None else process.table_of(group, table)
            there = None if present is None else as_there(table, present)
            if there is not None:
                self._order(group, there.id, number, floats, partial(hear, part))

    def _end(self, altered: int) -> None:
        self._injected["joint alterations made"] += altered > 0

    def _order(self, group: int, table: int, number: int, change: Alteration, then: Callable[[int], None]) -> None:
        """Have an entry proposed, and go on with what it gives. Who is refused may call all off, or leave that to others."""
        process = self._leader(group)
        if process is None or self._loop.chance(GONE):
            return
        proposal = Proposal(EntryKind.ALTER_JOINTLY, table, payload.encode_alter_partitioned(change, number))

        def heard(done: Future[Committed]) -> None:
            if done.exception() is None:
                self._loop.after(self._loop.between(1, STEP_US), then, done.result().value)
            elif number and self._loop.chance(0.5):
                self._loop.after(STEP_US, self._order, GROUP, 0, number, Alteration(), lambda _: None)

        def act() -> None:
            process.hosted.offer_to(group, proposal).add_done_callback(heard)
            process.turn()

        process.node.act(act)
