"""Turns the changes and conditions of a transaction into requests to the groups that have their keys."""

from __future__ import annotations

import itertools
import weakref
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, Protocol

from marble._core.router import Pending, Procedure
from marble.errors import MovedError
from marble.lsm.payload import COLUMN_KINDS
from marble.model.conditions import ONLY_LOCKS, ConditionKind, ranges_batch
from marble.model.joint_changes import CATALOG_GROUP, needs_catalog
from marble.model.key_ranges import KeyRanges
from marble.model.leases import LEASES
from marble.model.partitioning import LOCAL_GROUP
from marble.model.requests import TableChange, TableCondition, in_order
from marble.model.schema import TableInfo
from marble.router.indexes import GroupIndexes
from marble.router.key_routing import own_index
from marble.router.partitioned import PartitionedRoute
from marble.router.partitions import Catalog
from marble.router.staged import Part, StagedTransaction, chunks, fits_entry
from marble.router.two_phase import Coordinator, GroupPart, took_too_long
from marble.types import EntryKind

type Changes = Sequence[TableChange]
type Conditions = Sequence[TableCondition]


STAGED_ATTEMPTS: Final = 3
"""A group aborts a staged transaction whose caller stalls for seconds."""


class Groups(Catalog, Protocol):
    """The router, as transactions use it."""

    change_s: float
    decided_at: dict[int, float]

    @property
    def entry_bytes_max(self) -> int: ...
    def partitioned(self, table: TableInfo) -> PartitionedRoute: ...
    def at_home(self, home: int) -> TableInfo: ...


class TransactionPlan:
    """One transaction. `staged`: one that has locked tables for it already."""

    def __init__(
        self, changes: Changes, conditions: Conditions, router: Groups, staged: StagedTransaction | None = None
    ) -> None:
        self._changes = changes
        self._conditions = conditions
        self._router = router
        self._staged = staged
        tables = {
            part.table.id: part.table for parts in (changes, conditions) for part in parts if part.table.partitioning
        }
        self._homes = {table.home: table for table in tables.values()}
        self._ranged = [table for table in tables.values() if table.partitioning and table.partitioning.ranges]
        self._is_large = staged is not None or not fits_entry(changes, conditions, router.entry_bytes_max)
        self._procedure: Callable[[], Procedure | None] = lambda: None

    def pending(self) -> Pending:
        """The transaction, not started yet."""
        leases = {each.place[0] for each in self._conditions if each.place is not None} - self._homes.keys()
        parts = None if self._ranged or leases or self._is_large else self._split(self._numbered())
        if parts is not None and len(parts) == 1:
            return parts.popitem()[1].request()
        procedure = Procedure(self._find_and_commit(leases) if parts is None else self._commit(parts))
        self._procedure = weakref.ref(procedure)
        return procedure

    def lock(self, tables: Iterable[TableInfo]) -> StagedTransaction:
        """A staged transaction on all of `tables`, which has not begun."""
        locks = ((-1, _lock(table, each)) for table in tables for each in self._all_partitions(table))
        return self._new_staged(self._split(locks))

    def _find_and_commit(self, homes: set[int]) -> Generator[Pending, None, int]:
        """For a transaction that may have to ask the catalog where a lease is, or where keys have moved."""
        tasks = self._router.tasks
        for home in homes:
            yield (found := tasks.call(partial(self._router.at_home, home)))
            self._homes[home] = found.result()
        tries = 0
        while True:
            try:
                return (yield from self._stage() if self._is_large else self._commit(self._split(self._numbered())))
            except MovedError as error:
                if not self._ranged:
                    raise
                for table in self._ranged:
                    yield from self._router.key_routing.await_move(table, error, tries, tasks)
            tries += 1

    def _commit(self, parts: dict[int, GroupPart]) -> Generator[Pending, None, int]:
        if len(parts) == 1:
            yield (request := parts.popitem()[1].request())
            index: int = request.result()
            return index
        if any(map(_reads_what_expires, self._changes)):
            return (yield from self._stage())  # What it would do at its commit cannot be known when it is prepared.
        return (yield from self._coordinator(parts).commit())

    def _coordinator(self, parts: dict[int, GroupPart]) -> Coordinator:
        router = self._router
        if needs_catalog(parts):
            parts = {CATALOG_GROUP: GroupPart(router.group(CATALOG_GROUP), None), **parts}
        return Coordinator(parts, router.decided_at, router.tasks)

    # -- stages ----------------------------------------------------------------------------------------------------------

    def _stage(self) -> Generator[Pending, None, int]:
        for _ in range(STAGED_ATTEMPTS):
            yield (found := self._router.tasks.call(self._locks))
            self._extend()
            locks, staged, self._staged = found.result(), self._staged, None
            if staged is not None and not staged.covers(locks):
                yield from staged.abort()
            if staged is None or not staged.is_open:
                staged = self._new_staged(locks)
                yield from staged.begin()
            stages = map(self._split, chunks(self._staged_parts(), self._router.entry_bytes_max))
            if (index := (yield from staged.commit(stages, self._extend))) is not None:
                return index
        raise took_too_long()

    def _extend(self) -> None:
        """The timeout counts from the latest progress."""
        if (procedure := self._procedure()) is not None:
            procedure.deadline = self._router.tasks.now() + self._router.change_s

    def _new_staged(self, locks: dict[int, GroupPart]) -> StagedTransaction:
        coordinator = self._coordinator({group: part.bare() for group, part in locks.items()})
        return StagedTransaction(locks, coordinator, self._router.tasks)

    def _staged_parts(self) -> Iterator[tuple[int, Part]]:
        return (each for each in self._numbered() if each[1].table is not LEASES)

    def _locks(self) -> dict[int, GroupPart]:
        """Locks of the tables in the partitions that take part. Leases are checked with them, and cannot be taken meanwhile."""
        locks: dict[tuple[int, int | None], TableCondition] = {}
        for _, part in self._staged_parts():
            table = part.table
            if table.partitioning is None or part.batch is None or _is_of_ranges(part):
                numbers = [number for number, _ in self._pieces(part)]
            else:
                numbers = [*self._router.partitioned(table).partitions.divide(part.batch).places]
            locks |= {(table.id, each): _lock(table, each) for each in numbers if (table.id, each) not in locks}
        leases = [each for each in self._numbered() if each[1].table is LEASES]
        return self._split([*leases, *((-1, each) for each in locks.values())])

    def _all_partitions(self, table: TableInfo) -> Sequence[int | None]:
        if table.partitioning is None:
            return [None]
        partitions = self._router.partitioned(table).partitions
        return range(partitions.count) if partitions.ranges is None else partitions.ranges.owners

    # -- splitting -------------------------------------------------------------------------------------------------------

    def _numbered(self) -> Iterator[tuple[int, Part]]:
        """All parts in order, each condition with its position among the conditions."""
        numbers = itertools.count()
        for part in in_order(self._changes, self._conditions):
            yield next(numbers) if isinstance(part, TableCondition) else -1, part

    def _split(self, numbered: Iterable[tuple[int, Part]]) -> dict[int, GroupPart]:
        """What each group is to do, by its number."""
        parts: dict[int, GroupPart] = {}
        for position, each in numbered:
            place = each.place if isinstance(each, TableCondition) else None
            table = each.table if place is None else self._homes[place[0]]
            route = None if table.partitioning is None else self._router.partitioned(table)
            there = each.table if route is None or place is not None else route.there
            for number, piece in self._pieces(each):
                group = (LOCAL_GROUP if table.local else CATALOG_GROUP) if number is None else table.group(number)
                if (part := parts.get(group)) is None:
                    found = self._router.group(group) if route is None else route.partitions.group(number or 0)
                    part = parts[group] = GroupPart(found, route)
                if isinstance(piece, TableChange):
                    part.changes.append(
                        TableChange(
                            piece.kind, there, piece.batch, piece.lower, piece.upper, watermark_us=piece.watermark_us
                        )
                    )
                    continue
                since = piece.since if _is_of_ranges(piece) else _index_in(table, number or 0, piece.since)
                part.conditions.append(TableCondition(piece.kind, there, piece.batch, since, place, len(part.changes)))
                part.numbers.append(position)
        return parts

    def _pieces(self, part: Part) -> Iterable[tuple[int | None, Part]]:
        """What each partition does of `part`; under None if its table has no partitions."""
        if isinstance(part, TableCondition) and part.place is not None:
            return [(part.place[1], part)]
        if part.table.partitioning is None:
            return [(None, part)]
        route = self._router.partitioned(part.table)
        if isinstance(part, TableChange) and part.batch is None:
            return route.pieces(part).items()
        if isinstance(part, TableCondition) and _is_of_ranges(part):
            return _scanned_pieces(part, route.partitions.ranges)
        if part.kind in (EntryKind.WRITE, EntryKind.UPDATE):
            route.partitions.divider.check_numbers(part.batch)
        split = route.partitions.split(part.batch)
        return [(number, part if len(split) == 1 else replace(part, batch=rows)) for number, rows in split.items()]


def _is_of_ranges(part: Part) -> bool:
    return isinstance(part, TableCondition) and part.kind is ConditionKind.RANGES_UNCHANGED


def _lock(table: TableInfo, partition: int | None) -> TableCondition:
    return TableCondition(
        ConditionKind.RANGES_UNCHANGED, table, ranges_batch([(b"", None)]), ONLY_LOCKS, partition=partition
    )


def _scanned_pieces(condition: TableCondition, ranges: KeyRanges | None) -> list[tuple[int | None, Part]]:
    """Of keys that have moved to another partition since they were scanned, nothing is known: any row there conflicts."""
    if ranges is None or condition.since == ONLY_LOCKS:
        return [(condition.partition, condition)]
    owned: defaultdict[int, list[tuple[bytes, bytes | None]]] = defaultdict(list)
    for row in condition.batch.to_pylist():
        for part in ranges.within(row["lower"], row["upper"]):
            owned[part.partition].append((part.lower, part.upper))
    known = condition.batch.column("known")[0].as_py()
    return [
        (number, replace(condition, batch=ranges_batch(own, known)))
        if number == condition.partition
        else (number, replace(condition, batch=ranges_batch(own), since=0))
        for number, own in owned.items()
    ]


def _reads_what_expires(change: TableChange) -> bool:
    options = change.table.options
    expires_by_time = options.ttl_column is not None and not options.ttl_watermark
    return expires_by_time and (change.kind in COLUMN_KINDS or bool(options.merge))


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
