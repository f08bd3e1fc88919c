"""Which partition has which keys of a table that is divided by ranges, as its callers know it: they hear of a split when they are refused.

Invariant: whoever is refused has changed nothing, so that the same may be asked of whoever has the keys now. What is read comes from
partitions that together had all keys.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import Final

import pyarrow as pa

from marble._core.rows import KeyCodec
from marble.database.positions import INDEX_BITS
from marble.database.window import failed
from marble.database.write_gathering import Divided
from marble.errors import MovedError, UnavailableError
from marble.model.key_ranges import KeyRanges, moved
from marble.model.schema import TableInfo
from marble.runtime.deadlines import until

WAIT_MIN_S: Final = 0.01
WAIT_MAX_S: Final = 0.2
"""Between two looks at the catalog, while keys are on their way."""

FIRST: Final = b"\0"
"""No key lies before it. Who asks a partition for all keys gets those that are there; who says from where on is refused if some are not."""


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

    def sent[T](
        self,
        table: TableInfo,
        what: T,
        divide: Callable[[T, KeyRanges], Mapping[int, T]],
        send: Callable[[int, T], Future[int]],
    ) -> list[tuple[int, Future[int]]]:
        """Have each partition do its part of `what`, again only those that were refused. What became of each, when all have ended."""
        deadline, wait_s = until(self._timeout_s), WAIT_MIN_S
        ended: list[tuple[int, Future[int]]] = []
        left = [what]
        while left:
            ranges = self.ranges(table)
            assert ranges is not None
            begun = [
                (number, part, send(number, part)) for each in left for number, part in divide(each, ranges).items()
            ]
            refused = [(number, part, done) for number, part, done in begun if isinstance(done.exception(), MovedError)]
            ended += [(number, done) for number, _, done in begun if not isinstance(done.exception(), MovedError)]
            left = [part for _, part, _ in refused]
            if left:
                try:
                    self.wait(MovedError(str(refused[0][2].exception())), deadline, wait_s)
                    self.look_again(table)
                except UnavailableError as error:
                    return [*ended, *((number, failed(error)) for number, _, _ in refused)]
                wait_s = min(2 * wait_s, WAIT_MAX_S)
        return ended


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
