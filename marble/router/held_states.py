"""The states of groups for a query that reads several tables, or one table several times.

Invariant: all reads of a group are of one state, that of the first. The states of all groups are one snapshot.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import ExitStack
from functools import partial

from marble.model.batches import Batches
from marble.model.requests import ScanRequest
from marble.model.schema import TableInfo
from marble.router.connections import Read
from marble.router.group import Group
from marble.router.indexes import GroupIndexes
from marble.router.partitioned import PartitionedRoute
from marble.router.route import GroupRoute
from marble.router.snapshots import Cut, each_at_moment
from marble.router.tasks import Tasks


class HeldStates:
    """Thread-safe: a query reads in several threads.

    Parameters
    ----------
    tables
        All that the query may read.
    whole, partitioned
        Give the route of a table.
    query
        The states are held until it ends.
    state
        The cut that present states must fit, or the timestamp of the states.
    """

    def __init__(
        self,
        tables: Sequence[TableInfo],
        whole: Callable[[TableInfo], GroupRoute],
        partitioned: Callable[[TableInfo], PartitionedRoute],
        query: ExitStack,
        state: Cut | int,
    ) -> None:
        self._tables = tables
        self._whole = whole
        self._partitioned = partitioned
        self._query = query
        self._state = state
        self._lock = threading.Lock()
        self._held: dict[Group, Future[Read]] = {}

    def scan(self, table: TableInfo, request: ScanRequest) -> Batches:
        """A group is asked for its state when it is first read. Raises TornReadError."""

        def scan_part(number: int | None, part: GroupRoute, asked: ScanRequest) -> Batches:
            return self._hold(part.group, table, number)(part.table, asked)

        if table.partitioning is None:
            found = scan_part(None, route := self._whole(table), request)
            indexes = {} if table.local else {route.group.number: found.index}
        else:
            found = self._partitioned(table).reads.scan(request, scan_part)
            assert isinstance(found.index, GroupIndexes)
            indexes = {**found.index.by_group}
        if isinstance(self._state, Cut):
            self._state.add(indexes)
        return found

    def groups(self) -> dict[Group, tuple[TableInfo, int | None]]:
        """All that take part in distributed transactions, each with one of its tables and its partition number."""
        found: dict[Group, tuple[TableInfo, int | None]] = {}
        for table in self._tables:
            if table.partitioning is not None:
                partitions = self._partitioned(table).partitions
                numbers = range(partitions.count) if partitions.ranges is None else partitions.ranges.owners
                found |= {partitions.group(number): (table, number) for number in numbers}
            elif not table.local:
                found[self._whole(table).group] = table, None
        return found

    def hold_all(self, tasks: Tasks) -> None:
        """The state at a timestamp cannot be asked for once that has passed."""
        assert isinstance(self._state, int)
        groups = self.groups()
        named = {group: (group, table.name) for group, (table, _) in groups.items()}
        each_at_moment(tasks, self._state, named, lambda group: self._hold(group, *groups[group]))

    def _hold(self, group: Group, table: TableInfo, number: int | None) -> Read:
        with self._lock:
            held = self._held.get(group)
            is_first = held is None
            if held is None:
                held = self._held[group] = Future()
        if is_first:
            try:
                moment = self._state if isinstance(self._state, int) and not table.local else None
                read = group.read if moment is None else group.read_at_leader
                tables = partial(self._tables_beside, table, number)
                held.set_result(read(lambda there: there.hold(tables(), self._query, moment)))
            except BaseException as error:
                del self._held[group]  # A retry asks again.
                held.set_exception(error)
        return held.result()

    def _tables_beside(self, table: TableInfo, number: int | None) -> list[TableInfo]:
        """Those of the query that are in the same group, as that knows them."""
        if number is None:
            return [each for each in self._tables if each.partitioning is None and each.local == table.local]
        return [self._partitioned(each).partitions.part(number).table for each in self._tables if each.lies_with(table)]
