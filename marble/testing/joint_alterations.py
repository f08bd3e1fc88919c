"""Somebody who makes columns of floats of columns of integers in tables with partitions, and may be gone after each step.

The steps are those of `marble.model.whole_numbers`. What must hold is looked at elsewhere: in the end all partitions have the table's
columns, which they could not if one had taken a number that does not fit, and none still refuses any.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Final, NamedTuple

import pyarrow as pa

from marble._core.raft import Proposal
from marble.lsm import payload
from marble.model.alteration import Alteration
from marble.model.partition_tables import as_there
from marble.model.schema import TableInfo
from marble.node.node import GROUP
from marble.replica.futures import Committed, promise
from marble.testing.ledger import Violation
from marble.testing.loop import SECOND
from marble.testing.partitions import PartitionView, table_in
from marble.types import EntryKind

GONE: Final = 0.05
"""Chance that this is the last step that is taken."""

STEP_US: Final = SECOND // 2
"""How long at most the next step takes to come."""


class _Promise(NamedTuple):
    """The partition with this group had promised `number` for `table` when it had `applied` so many entries."""

    group: int
    table: TableInfo
    number: int
    applied: int


class JointAlterations:
    """See the head of this module."""

    def __init__(self, view: PartitionView) -> None:
        self._view = view
        self._loop = view.context.loop
        self._injected = view.context.injected
        self.promised_at = -STEP_US
        """When partitions last promised something."""
        self._promises: list[_Promise] = []

    def begin(self, table: TableInfo, column: str) -> None:
        """Alter `column` of `table`, which has integers."""
        self._injected["joint alterations begun"] += 1
        floats = Alteration(widen=pa.schema([table.schema.field(column).with_type(pa.float64())]))
        self._order(GROUP, 0, 0, Alteration(), lambda number: self._ask_all(table, number, floats))

    def _ask_all(self, table: TableInfo, number: int, floats: Alteration) -> None:
        assert table.partitioning is not None
        missing = set(range(table.partitioning.count))

        def hear(part: int, _: int) -> None:
            group = table.group(part)
            self._promises.append(_Promise(group, table, number, len(self._view.context.ledgers[group].applied)))
            self.promised_at = self._loop.now
            missing.discard(part)
            if not missing:
                self._order(GROUP, table.id, number, floats, self._end)

        for part in range(table.partitioning.count):
            group = table.group(part)
            leader = self._view.leader(group)
            present = None if leader is None else table_in(leader.replicas[group].machine, table)
            there = None if present is None else as_there(table, present)
            if there is not None:
                self._order(group, there.id, number, floats, partial(hear, part))

    def check(self) -> None:
        """A partition keeps its promise until the catalog has used or passed over its number."""
        leader, ledger = self._view.leader(GROUP), self._view.context.ledgers[GROUP]
        if leader is None or leader.process.catalog.applied_index < len(ledger.applied):
            return
        catalog = leader.process.catalog.catalog
        # The catalog refuses an alteration of a schema version that is no longer the current one.
        self._promises = [
            each for each in self._promises if each.number >= catalog.next_id and each.table.id in catalog.by_id
        ]
        for group, table, number, applied in self._promises:
            for node in self._view.nodes.values():
                replica = node.replicas.get(group)
                if replica is not None and replica.machine.applied_index >= applied:
                    present = table_in(replica.machine, table)
                    if present is not None and present.promised is None:
                        raise Violation(f"group {group} has given up promise {number}, which the catalog may still use")

    def _end(self, altered: int) -> None:
        self._injected["joint alterations made"] += altered > 0

    def _order(self, group: int, table: int, number: int, change: Alteration, then: Callable[[int], None]) -> None:
        """Have an entry proposed, and go on with what it gives. Who is refused may call all off, or leave that to others."""
        if self._loop.chance(GONE):
            return
        proposal = Proposal(EntryKind.ALTER_JOINTLY, table, payload.encode_alter_partitioned(change, number))

        def heard(done: Future[Committed]) -> None:
            if done.exception() is None:
                self._loop.after(self._loop.between(1, STEP_US), then, done.result().value)
            elif number and self._loop.chance(0.5):
                self._loop.after(STEP_US, self._order, GROUP, 0, number, Alteration(), lambda _: None)

        done: Future[Committed] = promise()
        done.add_done_callback(self._loop.guarded(heard))
        self._view.propose(group, proposal, done)
