"""What a transaction has read, and the conditions under which that is still true at its commit.

A row that was found must be unchanged, and a key without a row must still have none. A scan adds that no row in its key ranges was
written since. So all reads hold at the commit's log index, which makes the transaction strictly serializable.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from marble.lsm.keyrange import KeyRange
from marble.model.conditions import ConditionKind, ranges_batch
from marble.model.key_ranges import KeyRanges
from marble.model.requests import TableCondition
from marble.model.schema import TableInfo
from marble.model.selection import filter_rows
from marble.router.indexes import GroupIndexes


class KeysRead(NamedTuple):
    """``keys`` were read at the log index ``at``; None: from the previous transaction, which had not committed yet.

    ``found``: which of them had a row; None: all.
    """

    table: TableInfo
    keys: pa.RecordBatch
    found: pa.BooleanArray | None
    at: int | None


@dataclass(slots=True)
class RangesRead:
    """``ranges`` were scanned at the log index ``at``.

    ``over_previous``: with the changes of the previous transaction laid over them. ``layouts``: the partitions' key ranges as they were
    known before and after the scan began.
    """

    table: TableInfo
    ranges: Sequence[KeyRange]
    at: int
    over_previous: bool
    layouts: tuple[KeyRanges | None, KeyRanges | None] = None, None


class ReadSet:
    """Any thread may add."""

    def __init__(self) -> None:
        self.keys: list[KeysRead] = []
        self.ranges: list[RangesRead] = []

    @property
    def row_count(self) -> int:
        return sum(read.keys.num_rows for read in self.keys)

    @property
    def is_one_snapshot(self) -> bool:
        """Whether all was read of one state of one group. Then a transaction that only reads needs no validation."""
        reads: list[KeysRead | RangesRead] = [*self.keys, *self.ranges]
        if any(read.at is None for read in reads) or any(read.over_previous for read in self.ranges):
            return False
        # Two snapshots of several groups may disagree about the order of independent writes.
        if any(isinstance(read.at, GroupIndexes) and len(read.at.by_group) > 1 for read in reads):
            return False
        return len({_state(read.at) for read in reads}) <= 1

    def conditions(self, previous: int) -> list[TableCondition]:
        """`previous`: the log index at which the previous transaction has committed, if anything was read from it."""
        alike: defaultdict[Hashable, list[TableCondition]] = defaultdict(list)
        for read in self.keys:
            for condition in _of_keys(read, previous):
                alike[condition.kind, condition.table.id, _state(condition.since)].append(condition)
        found = [each[0] if len(each) == 1 else _joined(each) for each in alike.values()]
        return found + [condition for read in self.ranges for condition in _of_ranges(read, previous)]


def _state(index: int | None) -> Hashable:
    return tuple(index.by_group.items()) if isinstance(index, GroupIndexes) else index


def _of_keys(read: KeysRead, previous: int) -> Iterator[TableCondition]:
    table, keys, found, at = read
    count = keys.num_rows if found is None else found.true_count
    if count:
        since = _index_for(table, previous) if at is None else at
        yield TableCondition(
            ConditionKind.UNCHANGED, table, keys if count == len(keys) else filter_rows(keys, found), since
        )
    if count < keys.num_rows:
        yield TableCondition(ConditionKind.ABSENT, table, filter_rows(keys, pc.invert(found)) if count else keys)


def _joined(conditions: Sequence[TableCondition]) -> TableCondition:
    first = conditions[0]
    return TableCondition(first.kind, first.table, pa.concat_batches([each.batch for each in conditions]), first.since)


def _of_ranges(read: RangesRead, previous: int) -> Iterator[TableCondition]:
    """One for each partition. The previous transaction may commit before or after the scan, and its rows are no conflict."""
    table = read.table
    for number, ranges in _scanned(read):
        since = _index_for(table, read.at, number)
        known = _index_for(table, previous, number) if read.over_previous else 0
        if bounds := [(each.lower, each.upper) for each in ranges if not each.is_empty]:
            since = min(since, known or since)
            yield TableCondition(
                ConditionKind.RANGES_UNCHANGED, table, ranges_batch(bounds, known), since, partition=number
            )


def _scanned(read: RangesRead) -> Iterator[tuple[int | None, Sequence[KeyRange]]]:
    """The partitions that could have rows for the scan, with their keys."""
    table, (before, after) = read.table, read.layouts
    if table.partitioning is None:
        yield None, read.ranges
        return
    assert isinstance(read.at, GroupIndexes)
    if after is None:
        yield from (
            (number, read.ranges)
            for number in range(table.partitioning.count)
            if table.group(number) in read.at.by_group
        )
        return
    for part in after:
        # After a split during the scan, a partition that was not read may not have been ruled out by the filter either.
        if table.group(part.partition) in read.at.by_group or before != after:
            yield part.partition, [each & KeyRange(part.lower, part.upper) for each in read.ranges]


def _index_for(table: TableInfo, index: int, partition: int | None = None) -> int:
    """What counts of `index` in `table`, or in one of its partitions."""
    if table.partitioning is None:
        return index.at(0) if isinstance(index, GroupIndexes) else index
    if not isinstance(index, GroupIndexes):
        return 0
    return index if partition is None else index.at(table.group(partition))
