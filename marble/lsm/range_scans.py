"""The rows in ranges of a table's keys that pass a filter: one range, a few large ones, or many short ones.

Rule 1: errors come behind the rows before them.

Thread safety: one thread reads.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from marble._core.filters import CompiledFilter
from marble._core.lsm import Reader, Snapshot
from marble.errors import CorruptionError
from marble.lsm.keyrange import Bounds, KeyRange
from marble.lsm.pushdown import Listed, MayMatch
from marble.lsm.scan_ahead import STRETCH_BYTES, Rows, passing, read_parts
from marble.model.batches import first_rows

RANGES_FEW: Final = 8
"""So many are each read as if alone, with threads and dictionaries."""

ROWS_PER_RANGE: Final = 128
"""To begin a range takes as long as to read and filter about so many."""

SPARED: Final = 4
"""Scattered ranges are to have no more than one in so many of the rows: these have neither threads nor dictionaries."""


MEMTABLE_ROW_BYTES: Final = 64
"""A guess, since counting a memtable's rows takes a scan."""


def quicker_ranges(reader: Reader, listed: Listed, bounds: KeyRange) -> list[KeyRange]:
    """Those of `listed`; none if one scan of `bounds` may be as quick."""
    if len(listed.values) <= RANGES_FEW:
        return listed.ranges()
    files = (file.info for level in reader.files for file in level)
    least = sum(file.rows for file in files if not (bounds & KeyRange(file.first_key, file.last_key + b"\0")).is_empty)
    least += sum(each.bytes_about for each in reader.memtables) // MEMTABLE_ROW_BYTES
    if least < ROWS_PER_RANGE * len(listed.values):
        return []
    ranges = listed.ranges()
    if not are_scattered(ranges):
        return ranges
    some = ranges[:: len(ranges) // 3 + 1]
    try:
        rows = sum(reader.count_rows(each.lower, each.upper) for each in some) * len(ranges) // len(some)
    except CorruptionError:
        return ranges  # Their scan reports it.
    return ranges if rows * SPARED <= least else []


def are_scattered(ranges: Sequence[Bounds]) -> bool:
    """Whether these are so many that their rows are joined before they are filtered, and come without dictionaries."""
    return len(ranges) > RANGES_FEW


@dataclass(slots=True)
class RangeScans:
    """How one scan reads `source`: see `marble.lsm.view.TableView.scan`, and `read_parts` for ``typed`` and ``passes``."""

    source: Snapshot | Reader
    columns: Sequence[str]
    dictionaries: Sequence[str]
    may_match: MayMatch | None
    typed: Callable[[Rows], Rows]
    passes: CompiledFilter | None
    reverse: bool
    limit: int | None
    limit_each: int | None
    expired: tuple[str, int] | None
    batch_rows_max: int
    batch_bytes_max: int | None

    def rows_in(self, ranges: Sequence[Bounds]) -> Rows:
        """Those of `ranges`, which lie apart and in order."""
        if are_scattered(ranges) or self.limit_each is not None:
            source = self.source if isinstance(self.source, Reader) else Reader([self.source])
            found = source.scan_ranges(
                [*ranges],
                self.batch_rows_max,
                self.columns,
                reverse=self.reverse,
                limit_each=self.limit_each,
                expired=self.expired,
                may_match=self.may_match,
                batch_bytes_max=self.batch_bytes_max or STRETCH_BYTES,
            )
            return self.rows_among(found)
        if len(ranges) == 1:
            return self._limited(self._alone(ranges[0]), is_counted=self.passes is None)
        return self._limited(_in_turn(map(self._alone, ranges[::-1] if self.reverse else ranges)))

    def rows_among(self, found: Rows) -> Rows:
        """Those that are wanted of what was `found` in another way."""
        return self._limited(self._passing(found))

    def _alone(self, bounds: Bounds) -> Rows:
        keys = KeyRange(*bounds)
        source, is_whole = self.source, self.limit is None and self.batch_bytes_max is None and not self.reverse
        if not (is_whole and isinstance(source, Reader) and source.files):
            return self._passing(self._stored(keys))
        asked = self.batch_rows_max, self.columns, keys.lower, keys.upper
        parts = source.scan_parts(*asked, may_match=self.may_match, dictionaries=self.dictionaries)
        return read_parts(parts, self.typed, self.passes, self.batch_rows_max)

    def _stored(self, keys: KeyRange) -> Rows:
        asked = self.batch_rows_max, self.columns, keys.lower, keys.upper
        limit = self.limit if self.passes is None else None  # What a filter leaves is counted behind it.
        if not isinstance(self.source, Reader):
            return self.source.scan(*asked, reverse=self.reverse, limit=limit)
        return self.source.scan(
            *asked,
            reverse=self.reverse,
            limit=limit,
            may_match=self.may_match,
            batch_bytes_max=self.batch_bytes_max,
            dictionaries=self.dictionaries,
        )

    def _passing(self, batches: Rows) -> Rows:
        rows = self.typed(batches)
        return rows if self.passes is None else passing(rows, self.passes, self.batch_rows_max)

    def _limited(self, rows: Rows, is_counted: bool = False) -> Rows:
        return rows if self.limit is None or is_counted else first_rows(rows, self.limit)


def _in_turn(scans: Iterable[Rows]) -> Rows:
    """Unlike a chain it can be closed, and the threads of a scan end with that."""
    for scan in scans:
        yield from scan
