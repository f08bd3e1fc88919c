"""The changes of all partitions of a table, as one iterator.

Rule 1: those of one partition come in the order of its log. Between partitions there is no order, unless keys move between them: then
`marble.model.followed_ranges` says who is followed when.
Rule 2: what has been given out, and nothing else, counts in the position from which to go on.
Rule 3: the step after an UnavailableError begins anew from there. Any other error ends it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple, Protocol

import pyarrow as pa

from marble.database.beginnings import begin_together
from marble.database.changes import Changes, Following, NotReady, deadline_of, left_until
from marble.database.partition_subscriptions import PartitionSubscriptions
from marble.database.read_arguments import check_count
from marble.errors import ForbiddenError, UnauthenticatedError, UnavailableError, UsageError
from marble.model.changes import ChangesRequest, ChangeStep, change_schema
from marble.model.followed_ranges import Begin, FollowedRanges
from marble.model.key_ranges import KeyRanges
from marble.model.schema import TableInfo
from marble.router.indexes import index_in
from marble.router.positions import is_foreign, log_index
from marble.router.router import Router
from marble.router.subscription import Subscription
from marble.runtime.threads import close_with

PARTITION: Final = "_marble_partition"
"""The column of a change that says in which partition it was made."""

_PASSING: Final = (UnavailableError, UnauthenticatedError, ForbiddenError)
"""After these the next step begins anew: a partition may come back, and so may a right."""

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
    known = {number: index if is_foreign(table, index) else log_index(index) for number, index in known.items()}
    for index in known.values():
        if index is None or check_count(index, f"an index in {what}") is None:
            raise UsageError(f"table {table.name!r}: {what} has None in the place of an index")
    return [index_in(table.group(number), known[number], f"an index in {what}") for number in range(count)]


class MovingKeys(Protocol):
    """What `PartitionChanges` needs where partitions have ranges of keys. It knows nothing of the iterator."""

    def begin(self, begin: Begin) -> Subscription:
        """Follow a partition. It may take long."""
        ...

    def ranges(self, splits: int) -> KeyRanges:
        """As the catalog has them when it knows of so many splits."""
        ...


class BegunStreams(NamedTuple):
    """The changes of each partition that is followed from the beginning. Where keys move between partitions also which are ``followed``,
    and how the others come to be.
    """

    streams: Mapping[int, Subscription]
    followed: FollowedRanges | None = None
    keys: MovingKeys | None = None


Beginning = Callable[[Sequence[int | None], float | None], BegunStreams]
"""Begins behind an index, or None, for each partition, and with a ``timeout_s``."""


def begin_each(router: Router, request: ChangesRequest, until: Sequence[int | None]) -> Beginning:
    """How to follow what `request` names in all partitions, between which no key moves."""

    def begin(since: Sequence[int | None], timeout_s: float | None) -> BegunStreams:
        requests = {
            number: replace(request, since=first, until=last, timeout_s=timeout_s)
            for number, (first, last) in enumerate(zip(since, until, strict=True))
        }
        return BegunStreams(begin_together(router, request.tables[0], requests))

    return begin


class FollowedPartitions(Following):
    """What following one table with partitions and several that lie together have in common. It takes the place of their single stream."""

    _origin: int
    """What a position names: see `TABLE`."""
    _failure: Exception | None = None
    """What has ended it. Who went on after that must not take the end for that of the changes."""
    _is_asked = False
    """Whether a step that never blocks has begun, and given nothing yet."""

    def _follow(self, begin: Beginning, since: Sequence[int | None], timeout_s: float | None) -> None:
        self._beginning = begin
        self._deadline = deadline_of(timeout_s)
        self._take_up(begin(since, timeout_s))

    def _take_up(self, begun: BegunStreams) -> None:
        streams, self._followed, self._keys = begun
        known = {number: stream.index for number, stream in streams.items()}
        self._positions = known if self._followed is None else self._followed.positions
        self._given = self._positions.copy()
        self._left = len(streams)
        self._streams = PartitionSubscriptions(None if self._keys is None else self._keys.ranges)
        self._forget_streams = close_with(self, self._streams)
        for number, stream in streams.items():
            self._streams.add(number, stream)

    def _begin_again(self) -> None:
        self._forget_streams()
        since = [self._given[number] for number in range(len(self._given))]
        self._take_up(self._beginning([None] * len(since) if None in since else since, left_until(self._deadline)))

    def _end_streams(self) -> None:
        self._streams.close()

    @property
    def index(self) -> dict[int | str, int] | None:  # type: ignore[override]  # a dict in the place of an index
        """By partition the last entry of which all was given out, and which table it is: what to pass as ``since`` to go on from here, also
        after a way through JSON. None while snapshots come.
        """
        known: dict[int | str, int] = {number: index for number, index in self._given.items() if index is not None}
        return known | {TABLE: self._origin} if len(known) == len(self._given) else None

    def _next[T](self, shape: Callable[[Mapping[int, pa.RecordBatch]], T | None]) -> T:
        if self._failure is not None:
            raise self._failure
        old = 0 if self._broken or self._is_asked else self._streams.ready
        self._is_asked = self._wake is not None
        if self._broken:
            self._mend()
        while self._left and not self._closed:
            if not self._streams.wait(self._wake):
                raise NotReady
            self._broken = True
            try:
                found = shape(self._take_next())
            except _PASSING:
                if old <= 0:
                    raise
                old = 0  # It failed while nobody asked, and the partition may be back.
                self._mend()
                continue
            old -= 1
            self._given = self._positions.copy()
            self._broken = False
            if found is not None:
                self._is_asked = False
                return found
        self.close()
        raise StopIteration

    def _take_next(self) -> dict[int, pa.RecordBatch]:
        """What to give out of what has come, by id of the table there."""
        news = self._streams.take()
        if news is None:
            return {}
        number, step, ranges = news
        if step is None:
            self._left -= 1
            return {}
        try:
            if isinstance(step, Exception):
                raise step
            batches = self._take(number, step, ranges)
        except _PASSING:
            self._end_streams()
            raise
        except Exception as error:
            self.close()
            self._failure = error
            raise
        self._streams.resume(number)
        return {id_: _with_partition(batch, number) for id_, batch in batches.items()}

    def _take(self, number: int, step: ChangeStep, ranges: KeyRanges | None) -> Mapping[int, pa.RecordBatch]:
        """What to give out of `step`."""
        if self._followed is None:
            self._positions[number] = step.index
            return step.batches
        assert self._keys is not None
        batch, begun = self._followed.take(number, step, ranges)
        for begin in begun:
            self._left += 1
            self._streams.add_later(begin.partition, partial(self._keys.begin, begin))
        return {} if batch is None else {self._origin: batch}

    def close(self) -> None:
        """End it; who waits for the next change gets no more. Any thread; idempotent."""
        self._failure = None
        super().close()


class PartitionChanges(FollowedPartitions, Changes):  # type: ignore[misc]  # a dict in the place of an index
    """The changes of a table with partitions, as an iterator of `pyarrow.RecordBatch`. See `Table.changes`, also for the parameters."""

    def __init__(
        self, table: TableInfo, begin: Beginning, since: Sequence[int | None], timeout_s: float | None, before: bool
    ) -> None:
        self.schema = change_schema(table, before).append(_PARTITION)
        self._origin = table.origin
        self._follow(begin, since, timeout_s)

    def _own(self, batches: Mapping[int, pa.RecordBatch]) -> pa.RecordBatch | None:
        """A partition knows the table by an id of its own."""
        for batch in batches.values():
            self.schema = batch.schema
            return batch
        return None


def _with_partition(batch: pa.RecordBatch, number: int) -> pa.RecordBatch:
    return batch.append_column(_PARTITION, pa.repeat(pa.scalar(number, pa.int32()), batch.num_rows))
