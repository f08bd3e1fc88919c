"""Turns the changes and conditions of a transaction into requests to the groups that have their keys."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Generator, Iterable, Sequence
from dataclasses import replace
from functools import partial

import pyarrow as pa

from marble._core.router import Pending, Procedure
from marble.errors import MovedError
from marble.model.joint_changes import CATALOG_GROUP, needs_catalog
from marble.model.leases import LEASES
from marble.model.requests import TableChange, TableCondition
from marble.model.schema import TableInfo
from marble.router.indexes import GroupIndexes
from marble.router.key_routing import own_index
from marble.router.partitioned import PartitionedRoute
from marble.router.partitions import Catalog
from marble.router.two_phase import GroupPart, commit_all

type Changes = Sequence[TableChange]
type Conditions = Sequence[TableCondition]


class TransactionPlan:
    """One transaction.

    Parameters
    ----------
    partitioned
        Gives the route of a table with partitions.
    at_home
        Gives a table whose partitions have that home. It may block.
    decided_at
        See `commit_all`.
    """

    def __init__(
        self,
        changes: Changes,
        conditions: Conditions,
        catalog: Catalog,
        partitioned: Callable[[TableInfo], PartitionedRoute],
        at_home: Callable[[int], TableInfo],
        decided_at: dict[int, float],
    ) -> None:
        self._changes = changes
        self._conditions = conditions
        self._catalog = catalog
        self._partitioned = partitioned
        self._at_home = at_home
        self._decided_at = decided_at
        tables = {
            part.table.id: part.table for parts in (changes, conditions) for part in parts if part.table.partitioning
        }
        self._homes = {table.home: table for table in tables.values()}
        self._ranged = [table for table in tables.values() if table.partitioning and table.partitioning.ranges]

    def pending(self) -> Pending:
        """The transaction, not started yet."""
        leases = {each.place[0] for each in self._conditions if each.place is not None} - self._homes.keys()
        if self._ranged or leases:
            return Procedure(self._find_and_commit(leases))
        return self._commit()

    def _find_and_commit(self, homes: set[int]) -> Generator[Pending, None, int]:
        """For a transaction that has to ask the catalog where a lease is, or where keys have moved."""
        tasks = self._catalog.tasks
        for home in homes:
            yield (found := tasks.call(partial(self._at_home, home)))
            self._homes[home] = found.result()
        for tries in itertools.count():
            yield (commit := self._commit())
            if not (self._ranged and isinstance(commit.error, MovedError)):
                break
            for table in self._ranged:
                yield from self._catalog.key_routing.await_move(table, commit.error, tries, tasks)
        index: int = commit.result()
        return index

    def _commit(self) -> Pending:
        parts = self._split()
        if len(parts) == 1:
            return parts.popitem()[1].request()
        if needs_catalog(parts):
            parts = {CATALOG_GROUP: GroupPart(self._catalog.group(CATALOG_GROUP), None), **parts}
        return Procedure(commit_all(parts, self._decided_at, self._catalog.tasks))

    def _split(self) -> dict[int, GroupPart]:
        """What each group is to do, by its number."""
        parts: dict[int, GroupPart] = {}

        def part_at(table: TableInfo, number: int | None) -> tuple[GroupPart, TableInfo]:
            route = None if number is None else self._partitioned(table)
            group = CATALOG_GROUP if number is None else table.group(number)
            if group not in parts:
                found = (
                    self._catalog.group(group) if route is None or number is None else route.partitions.group(number)
                )
                parts[group] = GroupPart(found, route)
            return parts[group], table if route is None else route.there

        for change in self._changes:
            for number, piece in self._pieces(change):
                part, there = part_at(change.table, number)
                part.changes.append(TableChange(piece.kind, there, piece.batch, piece.lower, piece.upper))
        for at, condition in enumerate(self._conditions):
            table = condition.table if condition.place is None else self._homes[condition.place[0]]
            split: Iterable[tuple[int | None, pa.RecordBatch]] = [
                (None if condition.place is None else condition.place[1], condition.batch)
            ]
            if condition.table.partitioning is not None:
                split = self._partitioned(table).partitions.split(condition.batch).items()
            for number, batch in split:
                part, there = part_at(table, number)
                since = _index_in(table, number or 0, condition.since)
                there = LEASES if condition.table is LEASES else there
                part.conditions.append(TableCondition(condition.kind, there, batch, since, condition.place))
                part.numbers.append(at)
        return parts

    def _pieces(self, change: TableChange) -> Iterable[tuple[int | None, TableChange]]:
        """What each partition does of `change`; under None if its table has no partitions."""
        if change.table.partitioning is None:
            return [(None, change)]
        route = self._partitioned(change.table)
        if change.batch is None:
            return route.pieces(change).items()
        split = route.partitions.split(change.batch)
        return [(number, change if len(split) == 1 else replace(change, batch=rows)) for number, rows in split.items()]


def is_partitioned(changes: Changes, conditions: Conditions) -> bool:
    """Whether a partition has a part in this transaction."""
    for change in changes:
        if change.table.partitioning is not None:
            return True
    for each in conditions:  # noqa: SIM110 (a generator takes longer)
        if each.table.partitioning is not None or each.place is not None:
            return True
    return False


def _index_in(table: TableInfo, number: int, index: int) -> int:
    """What an `index` that a call about all of `table` gave is in one partition."""
    if isinstance(index, GroupIndexes):
        return index.at(table.group(number))
    return own_index(number, index) if table.partitioning and table.partitioning.ranges else index
