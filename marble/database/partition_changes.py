"""The changes of all partitions of a table, as one iterator.

Rule 1: those of one partition come in the order of its log. Between partitions there is no order, unless keys move between them: then
`marble.model.followed_ranges` says who is followed when.
Rule 2: what has been given out, and nothing else, counts in the position from which to go on.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Final, Protocol

import pyarrow as pa

from marble.database.backend import check_count
from marble.database.changes import Changes
from marble.database.followed_streams import FollowedStreams
from marble.errors import UsageError
from marble.model.changes import ChangeStep, ChangeStream, change_schema
from marble.model.followed_ranges import Begin, FollowedRanges
from marble.model.key_ranges import KeyRanges
from marble.model.schema import TableInfo
from marble.runtime.threads import close_with

PARTITION: Final = "_marble_partition"
"""The column of a change that says in which partition it was made."""

_PARTITION: Final = pa.field(PARTITION, pa.int32(), nullable=False)

TABLE: Final = "table"
"""Beside the indexes of its partitions a position names the table: another one of its name has other partitions."""


def is_of_another(table: TableInfo, since: object) -> bool:
    """Whether `since` is a position in a table that had this name before. Of those from earlier versions that is not known."""
    return isinstance(since, Mapping) and since.get(TABLE, table.origin) not in (table.origin, table.home)


def positions(table: TableInfo, given: object, what: str) -> list[int | None]:
    """For each partition of `table` the index in `given`, which `PartitionChanges.index` made, perhaps by way of JSON; None: for none.

    Raises UsageError if it is anything else.
    """
    assert table.partitioning is not None
    count = table.partitioning.count
    if given is None:
        return [None] * count
    if not isinstance(given, Mapping):
        raise UsageError(
            f"table {table.name!r} has {count} partitions, each with indexes of its own: {what} is a dict such as Changes.index gives, "
            f"{{partition: index}}, not {given!r}"
        )
    known = {int(key) if isinstance(key, str) and key.isascii() and key.isdigit() else key: given[key] for key in given}
    known.pop(TABLE, None)
    if known.keys() != set(range(count)):
        raise UsageError(
            f"table {table.name!r}: {what} must have an index for each partition, 0 to {count - 1}, and nothing else, not "
            f"{list(given)!r:.200}"
        )
    for index in known.values():
        if index is None or check_count(index, f"an index in {what}") is None:
            raise UsageError(f"table {table.name!r}: {what} has None in the place of an index")
    return [known[number] for number in range(count)]


class MovingKeys(Protocol):
    """What `PartitionChanges` needs where partitions have ranges of keys. It knows nothing of the iterator."""

    def begin(self, begin: Begin) -> ChangeStream:
        """Follow a partition. It may take long."""
        ...

    def ranges(self, splits: int) -> KeyRanges:
        """As the catalog has them when it knows of so many splits."""
        ...


class FollowedPartitions:
    """What following one table with partitions and several that lie together have in common."""

    _origin: int
    """What a position names: see `TABLE`."""
    _keys: MovingKeys | None = None
    _failure: Exception | None = None
    """What has ended it. Who went on after that must not take the end for that of the changes."""

    def begin(self, begun: Mapping[int, ChangeStream], positions: dict[int, int | None]) -> None:
        self._positions = positions
        self._left = len(begun)
        self._streams = FollowedStreams(None if self._keys is None else self._keys.ranges)
        close_with(self, self._streams)
        for number, stream in begun.items():
            self._streams.follow(number, stream)

    @property
    def index(self) -> dict[int | str, int] | None:
        """By partition the last entry of which all was given out, and which table it is: what to pass as ``since`` to go on from here, also
        after a way through JSON. None while snapshots come.
        """
        known: dict[int | str, int] = {number: index for number, index in self._positions.items() if index is not None}
        return known | {TABLE: self._origin} if len(known) == len(self._positions) else None

    def next_batches(self) -> dict[int, pa.RecordBatch]:
        """What comes next, by id of the table there. Raises StopIteration at the end."""
        if self._failure is not None:
            raise self._failure
        while self._left and not self._streams.closed and (found := self._streams.next()) is not None:
            number, step, ranges = found
            if step is None:
                self._left -= 1
                continue
            try:
                if isinstance(step, Exception):
                    raise step
                batches = self._take(number, step, ranges)
            except Exception as error:
                self.close()
                self._failure = error
                raise
            self._streams.go_on(number)
            if batches:
                return {id_: _with_partition(batch, number) for id_, batch in batches.items()}
        self.close()
        raise StopIteration

    def _take(self, number: int, step: ChangeStep, ranges: KeyRanges | None) -> Mapping[int, pa.RecordBatch]:
        """What to give out of `step`."""
        self._positions[number] = step.index
        return step.batches

    def close(self) -> None:
        """End it; who waits for the next change gets no more. Any thread; idempotent."""
        self._failure = None
        self._streams.close()


class PartitionChanges(FollowedPartitions, Changes):  # type: ignore[misc]  # a dict in the place of an index
    """The changes of a table with partitions, as an iterator of `pyarrow.RecordBatch`. See `Table.changes`.

    Parameters
    ----------
    table
        The table.
    begun
        The changes of each partition that is followed from the beginning.
    followed, keys
        Where keys move between partitions: which are followed, and how the others come to be.
    before
        They come with what was there before.
    """

    def __init__(
        self,
        table: TableInfo,
        begun: Mapping[int, ChangeStream],
        followed: FollowedRanges | None = None,
        keys: MovingKeys | None = None,
        *,
        before: bool = False,
    ) -> None:
        self.schema = change_schema(table, before).append(_PARTITION)
        self._origin, self._followed, self._keys = table.origin, followed, keys
        known = {number: stream.index for number, stream in begun.items()}
        self.begin(begun, known if followed is None else followed.positions)

    def __next__(self) -> pa.RecordBatch:
        [batch] = self.next_batches().values()
        self.schema = batch.schema
        return batch

    def _take(self, number: int, step: ChangeStep, ranges: KeyRanges | None) -> Mapping[int, pa.RecordBatch]:
        if self._followed is None:
            return super()._take(number, step, ranges)
        assert self._keys is not None
        batch, begun = self._followed.take(number, step, ranges)
        for begin in begun:
            self._left += 1
            self._streams.follow_later(begin.partition, partial(self._keys.begin, begin))
        return {} if batch is None else {self._origin: batch}


def _with_partition(batch: pa.RecordBatch, number: int) -> pa.RecordBatch:
    return batch.append_column(_PARTITION, pa.repeat(pa.scalar(number, pa.int32()), batch.num_rows))
