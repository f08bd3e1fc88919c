"""Scans that threads help with: they read parts of a table's files, and filter rows, ahead of the reader.

Rule 1: rows come in key order, and errors behind the rows before them, as if the reader did all by himself.
Rule 2: who reads no further than the first many rows has no threads.
Rule 3: what threads have read is bounded in bytes, whatever the rows are like: of a part that is larger than it was to be, the
reader reads the rest.

Thread safety: one thread reads.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Final

import pyarrow as pa

from marble._core.filters import CompiledFilter
from marble._core.lsm import Scan, ScanParts
from marble.runtime.read_ahead import READERS, ahead_within, alone_first, read_ahead

SCAN_BATCH_ROWS_MAX: Final = 100_000
"""Rows that a scan gathers at a time: large enough that the work per batch does not count, small enough to stream.

Polars asks for no more, and would have a larger batch cut in two."""

STRETCH_BATCHES_MAX: Final = 8
STRETCH_BYTES: Final = 4 << 20
"""What a thread reads or filters at a time, so that a filter that few rows pass still gives batches of many."""

FIRST_ROWS: Final = SCAN_BATCH_ROWS_MAX
"""About how many rows of files the reader reads alone."""

REST_ROWS: Final = 6 * SCAN_BATCH_ROWS_MAX
"""What is no more than so many rows behind them he reads as well: he has done it before threads have begun."""

TEXTS_MAX: Final = 1000
"""Texts in dictionaries of scans that are cut: each part numbers them anew."""

ALL_ROWS: Final = (1 << 64) - 1

Rows = Iterator[pa.RecordBatch]


def read_parts(
    parts: ScanParts,
    typed: Callable[[Rows], Rows],
    passes: CompiledFilter | None,
    batch_rows_max: int = SCAN_BATCH_ROWS_MAX,
) -> Rows:
    """The rows of all `parts`, in key order.

    Parameters
    ----------
    typed
        Brings the batches of a scan into the reader's schema, and notes errors. Threads call it, too.
    passes
        Only rows for which it is true.
    """

    def whole(scan: Scan | None) -> Rows:
        rows = typed(scan or iter(()))
        return rows if passes is None else passing(rows, passes, batch_rows_max)

    def finish(scan: Rows) -> Rows:
        rows = typed(scan)
        return rows if passes is None else (some for some in map(passes.apply, rows) if some.num_rows)

    def read(scan: Scan) -> tuple[list[pa.RecordBatch], Rows | Exception]:
        found, rest = _read_some(finish(scan))
        return joined_batches(found, batch_rows_max), rest

    first = parts.take(FIRST_ROWS, REST_ROWS)
    if first is None or not parts.more:
        yield from whole(first)
        return
    measured = _Measured(first)
    yield from finish(measured)
    if measured.texts > TEXTS_MAX:
        yield from whole(parts.take(ALL_ROWS))
        return
    rows_max = max(1, min(STRETCH_BATCHES_MAX * FIRST_ROWS, int(STRETCH_BYTES / measured.row_bytes)))

    def take() -> Scan | None:
        return parts.take(rows_max)

    # No more threads than there is work for.
    begun: deque[Scan | None] = deque()
    while parts.more and len(begun) <= READERS:
        begun.append(take())
    ahead = read_ahead(
        lambda: begun.popleft() if begun else take(),
        read,
        ahead_max=ahead_within(STRETCH_BYTES),
        threads=min(READERS, len(begun) - 1),
        at_once=lambda scan: ([], finish(scan)),
    )
    for found, rest in ahead:
        yield from found
        if isinstance(rest, Exception):
            raise rest
        yield from rest


class _Measured:
    """A scan, about how many bytes its rows have, and how many texts its dictionaries."""

    def __init__(self, scan: Scan) -> None:
        self._scan = scan
        self._rows = self._nbytes = 1
        self.texts = 0

    @property
    def row_bytes(self) -> float:
        return self._nbytes / self._rows

    def __iter__(self) -> Iterator[pa.RecordBatch]:
        return self

    def __next__(self) -> pa.RecordBatch:
        batch = next(self._scan)
        self._rows += batch.num_rows
        self._nbytes += batch.nbytes
        self.texts = sum(len(column.dictionary) for column in batch.columns if isinstance(column, pa.DictionaryArray))
        return batch


def _read_some(batches: Iterator[pa.RecordBatch]) -> tuple[list[pa.RecordBatch], Rows | Exception]:
    """Batches of a part, mostly all, and what comes behind them."""
    found: list[pa.RecordBatch] = []
    left = 2 * STRETCH_BYTES
    try:
        while left > 0:
            batch = next(batches, None)
            if batch is None:
                break
            found.append(batch)
            left -= batch.nbytes
    except Exception as error:
        return found, error
    return found, batches


def passing(
    batches: Iterator[pa.RecordBatch],
    filter: CompiledFilter,  # noqa: A002
    batch_rows_max: int = SCAN_BATCH_ROWS_MAX,
) -> Iterator[pa.RecordBatch]:
    """The rows for which `filter` is true. Who reads on behind the first many has threads filter the next ones meanwhile."""
    stretch = 1

    def take() -> list[pa.RecordBatch] | None:
        nonlocal stretch
        taken: list[pa.RecordBatch] = []
        left = STRETCH_BYTES
        while len(taken) < stretch and left > 0 and (batch := next(batches, None)) is not None:
            taken.append(batch)
            left -= batch.nbytes
        stretch = min(2 * stretch, STRETCH_BATCHES_MAX)
        return taken or None

    def rest(nbytes: int) -> Iterator[pa.RecordBatch]:
        ahead_max = ahead_within(STRETCH_BYTES + nbytes)
        work = lambda taken: joined_batches(map(filter.apply, taken), batch_rows_max)  # noqa: E731
        for joined in read_ahead(take, work, ahead_max=ahead_max):
            yield from joined

    return (rows for rows in alone_first(batches, filter.apply, rest) if rows.num_rows)


def joined_batches(batches: Iterable[pa.RecordBatch], rows_max: int) -> list[pa.RecordBatch]:
    """Small batches as one: each costs its reader as much as some thousand rows."""
    joined: list[list[pa.RecordBatch]] = []
    rows = rows_max
    for batch in batches:
        if batch.num_rows == 0:
            continue
        rows += batch.num_rows
        if rows > rows_max:
            joined.append([])
            rows = batch.num_rows
        joined[-1].append(batch)
    return [parts[0] if len(parts) == 1 else pa.concat_batches(parts) for parts in joined]
