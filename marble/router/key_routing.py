"""Which partition has which keys of a table that is divided by ranges, as its callers know it: they hear of a split when they are refused.

Invariant: whoever is refused has changed nothing, so that the same may be asked of whoever has the keys now. What is read comes from
partitions that together had all keys.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Generator, Mapping
from typing import Final, NamedTuple

import pyarrow as pa

from marble._core.router import Pending
from marble._core.rows import KeyCodec
from marble.errors import MovedError, UnavailableError
from marble.model.key_ranges import KeyRanges, moved
from marble.model.schema import TableInfo
from marble.router.positions import INDEX_BITS
from marble.router.tasks import Tasks
from marble.runtime.deadlines import until

WAIT_MIN_S: Final = 0.01
WAIT_MAX_S: Final = 0.2
"""Between two looks at the catalog, while keys are on their way."""

FIRST: Final = b"\0"
"""No key lies before it. Who asks a partition for all keys gets those that are there; who says from where on is refused if some are not."""


class Divided(NamedTuple):
    """Rows, partition by partition: ``order`` has their numbers, ``places`` where each partition begins and ends in it."""

    order: pa.Int64Array
    places: Mapping[int, tuple[int, int]]


class KeyRouting:
    """Thread-safe.

    Parameters
    ----------
    find
        A table as the catalog has it now; raises if it is gone.
    closed
        Ends all waiting.
    timeout_s
        How long keys may be on their way.
    """

    def __init__(self, find: Callable[[TableInfo], TableInfo], closed: threading.Event, timeout_s: float) -> None:
        self._find = find
        self._closed = closed
        self._timeout_s = timeout_s
        self._known: dict[int, KeyRanges] = {}
        self._undone: set[tuple[int, KeyRanges]] = set()
        """What callers bring along, and a restore has taken back."""

    def ranges(self, table: TableInfo) -> KeyRanges | None:
        """The latest that are known; None if `table` has none."""
        own = None if table.partitioning is None else table.partitioning.ranges
        if own is None:
            return None
        known = self._known.get(table.origin, own)
        is_later = len(own.starts) > len(known.starts) and (table.origin, own) not in self._undone
        return own if is_later else known

    def learn(self, table: TableInfo) -> None:
        """Keep the ranges of `table`, which a caller has looked up, if they are later than the known ones."""
        if (ranges := self.ranges(table)) is not None:
            self._known[table.origin] = ranges

    def look_again(self, table: TableInfo) -> None:
        """Ask the catalog. Raises UsageError if the table is gone."""
        believed = self.ranges(table)
        self._known[table.origin] = found = self.present(table)
        if believed is not None and len(believed.starts) > len(found.starts):
            self._undone.add((table.origin, believed))

    def present(self, table: TableInfo) -> KeyRanges:
        """What the catalog says now. Raises UsageError if the table is gone, MovedError while it is restored."""
        present = self._find(table)
        if present.partitioning is None or present.partitioning.ranges is None:
            raise moved(table.name)  # Without ranges no keys move: it is being restored.
        return present.partitioning.ranges

    def after(self, table: TableInfo, splits: int) -> KeyRanges:
        """What the catalog says when it knows of so many splits. Raises UnavailableError if that takes too long."""
        deadline = until(self._timeout_s)
        while True:
            present = self.present(table)
            if present.splits >= splits:
                return present
            self.wait(moved(table.name), deadline, WAIT_MIN_S)

    def retried[T](self, table: TableInfo, act: Callable[[], T]) -> T:
        """What `act` returns, which is called again while keys move. Raises UnavailableError if that takes too long."""
        deadline, wait_s = until(self._timeout_s), WAIT_MIN_S
        while True:
            try:
                return act()
            except MovedError as error:
                self.wait(error, deadline, wait_s)
            wait_s = min(2 * wait_s, WAIT_MAX_S)
            self.look_again(table)

    def wait(self, refusal: MovedError, deadline: float, wait_s: float) -> None:
        """Wait before the next try; raise UnavailableError if there is no time for one."""
        if time.monotonic() + wait_s > deadline or self._closed.wait(wait_s):
            raise UnavailableError(f"{refusal}: nothing was done; retry later") from None

    def await_move(self, table: TableInfo, refusal: BaseException, tries: int, tasks: Tasks) -> Generator[Pending]:
        """The steps before a change is tried again that was refused so many times. Raises UnavailableError if time is up."""
        pause = tasks.pause(min(WAIT_MIN_S * 2 ** min(tries, 16), WAIT_MAX_S))
        yield pause
        if pause.error is not None or self._closed.is_set():
            raise UnavailableError(f"{refusal}: nothing was done; retry later")
        look = tasks.call(lambda: self.look_again(table))
        yield look
        if not isinstance(look.error, MovedError):
            look.result()


def divided(table: TableInfo, ranges: KeyRanges, batch: pa.RecordBatch) -> Divided:
    """The rows of `batch`, or keys, by partition."""
    order, ends = KeyCodec(table.key_schema).encode(batch.select(list(table.key))).divide_at(list(ranges.starts))
    places = zip(ranges.owners, [0, *ends[:-1]], ends, strict=True)
    return Divided(order, {owner: (start, end) for owner, start, end in places if start < end})


def index_of(partition: int, index: int) -> int:
    """`index` of a partition, so that it means nothing to another one."""
    return partition << INDEX_BITS | index


def own_index(partition: int, index: int) -> int:
    """The inverse of `index_of`; 0, after which every row was written, if it is another one's."""
    return index & (1 << INDEX_BITS) - 1 if index >> INDEX_BITS == partition else 0
