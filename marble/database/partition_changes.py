"""The changes of all partitions of a table, as one iterator.

Rule 1: those of one partition come in the order of its log. Between partitions there is no order, unless keys move between them: then
`marble.model.followed_ranges` says who is followed when.
Rule 2: what has been given out, and nothing else, counts in the position from which to go on.

Partitions rest where they can: whoever iterates takes what comes for them. For each of the others there is a thread
("marble-partition-changes"), which holds at most one step that nobody has taken. They end with the last change, with
`PartitionChanges.close`, and when nobody has the iterator any more.
"""

from __future__ import annotations

import queue
import threading
import weakref
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, NamedTuple, Protocol

import pyarrow as pa

from marble.database.backend import check_count
from marble.database.changes import Changes
from marble.errors import UsageError
from marble.model.changes import ChangeStep, ChangeStream, RestingStream, change_schema
from marble.model.followed_ranges import Begin, FollowedRanges
from marble.model.key_ranges import KeyRanges
from marble.model.schema import TableInfo

PARTITION: Final = "_marble_partition"
"""The column of a change that says in which partition it was made."""

_PARTITION: Final = pa.field(PARTITION, pa.int32(), nullable=False)

_CLOSED: Final = -1


TABLE: Final = "table"
"""Beside the indexes of its partitions a position names the table: another one of its name has other partitions."""


def is_of_another(table: TableInfo, since: object) -> bool:
    """Whether `since` is a position in a table that had this name before. Of those from earlier versions that is not known."""
    return isinstance(since, Mapping) and since.get(TABLE, table.origin) != table.origin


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


class _Found(NamedTuple):
    number: int
    step: ChangeStep | Exception | None
    ranges: KeyRanges | None = None


class _Streams:
    """Those of the partitions, and what has been found in them. It knows nothing of the iterator, so that this can go."""

    def __init__(self, keys: MovingKeys | None) -> None:
        self.closed = False
        self._keys = keys
        self._found: queue.SimpleQueue[_Found | int] = queue.SimpleQueue()
        """Or the number of a partition that has rested."""
        self._lock = threading.Lock()
        self._streams: list[ChangeStream] = []
        self._able_to_rest: dict[int, RestingStream] = {}
        self._taken: dict[int, threading.Semaphore] = {}
        """Of those that have a thread."""

    def follow(self, number: int, stream: ChangeStream) -> None:
        """Follow partition `number`."""
        self._keep(number, stream)
        self._go_on(number, stream)

    def follow_later(self, number: int, begin: Callable[[], ChangeStream]) -> None:
        """Follow partition `number` by what `begin` returns, which may take long."""
        self._start(number, lambda: self._keep(number, begin()))

    def next(self) -> _Found:
        """What is found next, in any partition. `take` follows a step."""
        while not isinstance(found := self._found.get(), _Found):
            stream = self._able_to_rest[found]
            try:
                step = stream.take_ready()
            except Exception as error:
                return _Found(found, error)
            if step is not None:
                return _Found(found, step)
            self._start(found, partial(_same, stream))
        return found

    def take(self, number: int) -> None:
        """A step of partition `number` has been given out: the next one may come."""
        taken = self._taken.get(number)
        if taken is None:
            self._go_on(number, self._able_to_rest[number])
        else:
            taken.release()

    def close(self) -> None:
        """On any thread. Idempotent."""
        self.closed = True
        with self._lock:
            streams, waiting = [*self._streams], [*self._taken.values()]
        for stream in streams:
            stream.close()
        for taken in waiting:
            taken.release()
        # For whoever waits.
        self._found.put(_Found(_CLOSED, None))

    def _keep(self, number: int, stream: ChangeStream) -> ChangeStream:
        with self._lock:
            self._streams.append(stream)
        if isinstance(stream, RestingStream):
            self._able_to_rest[number] = stream
        if self.closed:
            stream.close()
        return stream

    def _go_on(self, number: int, stream: ChangeStream) -> None:
        if not self._rests(number):
            self._start(number, partial(_same, stream))

    def _rests(self, number: int) -> bool:
        stream = self._able_to_rest.get(number)
        return stream is not None and stream.rest(partial(self._found.put, number))

    def _start(self, number: int, begin: Callable[[], ChangeStream]) -> None:
        threading.Thread(
            target=self._follow, args=(number, begin), name="marble-partition-changes", daemon=True
        ).start()

    def _follow(self, number: int, begin: Callable[[], ChangeStream]) -> None:
        taken = threading.Semaphore(0)
        try:
            stream = begin()
            while True:
                with self._lock:
                    self._taken[number] = taken
                if self.closed:
                    return
                step = next(stream, None)
                ranges = None
                if self._keys is not None and step is not None and step.index is None and step.span is not None:
                    ranges = self._keys.ranges(step.span.step // 2)
                self._found.put(_Found(number, step, ranges))
                if step is None:
                    return
                taken.acquire()
                with self._lock:
                    del self._taken[number]
                if self._rests(number):
                    return
        except Exception as error:
            self._found.put(_Found(number, error))


class FollowedPartitions:
    """What following one table with partitions and several that lie together have in common."""

    _origin: int
    """What a position names: see `TABLE`."""
    _keys: MovingKeys | None = None

    def begin(self, begun: Mapping[int, ChangeStream], positions: dict[int, int | None]) -> None:
        self._positions = positions
        self._left = len(begun)
        self._streams = _Streams(self._keys)
        weakref.finalize(self, self._streams.close)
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
        while self._left and not self._streams.closed:
            number, step, ranges = self._streams.next()
            if number == _CLOSED:
                break
            if isinstance(step, Exception):
                self.close()
                raise step
            if step is None:
                self._left -= 1
                continue
            batches = self._take(number, step, ranges)
            self._streams.take(number)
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


def _same(stream: ChangeStream) -> ChangeStream:
    return stream
