"""Rows of several streams, each in key order, as one stream in that order.

Rule 1: what is given out is complete up to its last row: no stream has a row before it that is still to come.
Rule 2: what is left after a sort is sorted again only when as much has come anew, and only what is given out is copied. So a row costs
the same however many streams there are.
"""

from __future__ import annotations

from bisect import insort
from collections import deque
from collections.abc import Generator, Iterable, Iterator, Sequence
from typing import Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from marble._core.rows import KeyCodec, KeyColumn
from marble.model.selection import take_rows

PIECE_BYTES: Final = 8 * 1024 * 1024
"""About so much is put in order at a time: the batches of hundreds of streams are more than a column of texts can hold."""

FEW_ROWS: Final = 100_000
"""More than a table gives in one batch, which a tool's threads take in any order anyway."""

_WIDE_TYPES: Final = {pa.string(): pa.large_string(), pa.binary(): pa.large_binary()}
"""The keys of all that is held are joined to be sorted, and may be more than the 2 GiB of the narrow types."""

Held = list[tuple[int, pa.RecordBatch]]
"""Rows that are still to be given out, with the numbers of their streams; those of one stream in its order."""


def merged(
    streams: Sequence[Iterator[pa.RecordBatch]], schema: pa.Schema, key: pa.Schema, *, reverse: bool = False
) -> Iterator[pa.RecordBatch]:
    """The rows of `streams`, which have no key in common, by ascending `key`; descending if `reverse`, as they then are.

    It holds a batch of each stream and one more, and at most as much again.
    """
    names = key.names
    wide = pa.schema([field.with_type(_WIDE_TYPES.get(field.type, field.type)) for field in key])
    codec = KeyCodec(wide)
    held: Held = []
    going_on: list[tuple[bytes, int]] = []  # The last key that each stream has given, ascending, and its number.
    nearest = -1 if reverse else 0

    def encoded(batches: Iterable[pa.RecordBatch]) -> KeyColumn:
        keys = [batch.select(names) for batch in batches]
        keys = [each if each.schema.equals(wide) else each.cast(wide) for each in keys]
        return codec.encode(keys[0] if len(keys) == 1 else pa.concat_batches(keys))

    def fetch(number: int) -> int:
        batch = next((batch for batch in streams[number] if batch.num_rows), None)
        if batch is None:
            return 0
        [last] = encoded([batch.slice(batch.num_rows - 1)]).to_pylist()
        insort(going_on, (last, number))
        held.append((number, batch))
        return int(batch.nbytes)

    for number in range(len(streams)):
        fetch(number)
    while going_on and not fetch(going_on.pop(nearest)[1]):
        pass  # Most scans are small: where all streams are known to have ended, one sort does.
    while held:
        order = encoded(batch for _, batch in held).order().to_numpy()[:: -1 if reverse else 1]
        if going_on:
            # Behind the last row of a stream that goes on others of it may have to come first.
            order = order[: np.argmax(order == _last_place(held, going_on[nearest][1])) + 1]
        held[:] = yield from _give(held, order, schema)
        wanted = sum(batch.nbytes for _, batch in held)
        while going_on and wanted >= 0:
            wanted -= fetch(going_on.pop(nearest)[1])


def merged_if_few(
    streams: Sequence[Iterator[pa.RecordBatch]], schema: pa.Schema, key: pa.Schema, *, reverse: bool = False
) -> Iterator[pa.RecordBatch]:
    """As `merged`; but more than `FEW_ROWS` or `PIECE_BYTES` come as they are, a batch of each stream in turn."""
    held: list[list[pa.RecordBatch]] = [[] for _ in streams]
    batches, rows, nbytes = _in_turns(streams), 0, 0
    for number, batch in batches:
        held[number].append(batch)
        rows, nbytes = rows + batch.num_rows, nbytes + batch.nbytes
        if rows > FEW_ROWS or nbytes > PIECE_BYTES:
            while held:
                yield from held.pop()
            yield from (batch for _, batch in batches)
            return
    yield from merged([*map(iter, held)], schema, key, reverse=reverse)


def _in_turns(streams: Sequence[Iterator[pa.RecordBatch]]) -> Iterator[tuple[int, pa.RecordBatch]]:
    """With their numbers. So all nodes read at the same time, and no stream stands still for long."""
    waiting = deque(enumerate(streams))
    while waiting:
        number, stream = waiting.popleft()
        if (batch := next(stream, None)) is not None:
            waiting.append((number, stream))
            yield number, batch


def _last_place(held: Held, stream: int) -> int:
    """Where the last row of `stream` is among all of `held`."""
    at = max(at for at, (number, _) in enumerate(held) if number == stream)
    return sum(batch.num_rows for _, batch in held[: at + 1]) - 1


def _give(held: Held, order: npt.NDArray[np.int64], schema: pa.Schema) -> Generator[pa.RecordBatch, None, Held]:
    """The rows at the places `order` among all of `held`, which are the first ones of each batch. Returns the others."""
    sizes = np.array([batch.num_rows for _, batch in held])
    firsts = np.cumsum(sizes) - sizes
    given = np.zeros_like(sizes)
    piece_rows = max(1, PIECE_BYTES * int(sizes.sum()) // sum(batch.nbytes for _, batch in held))
    for start in range(0, len(order), piece_rows):
        places = order[start : start + piece_rows]
        sources = np.searchsorted(firsts, places, "right") - 1
        counts = np.bincount(sources, minlength=len(held))
        parts = [held[at][1].slice(given[at], counts[at]) for at in np.flatnonzero(counts)]
        if len(parts) > 1:
            shifts = np.cumsum(counts) - counts - firsts - given
            merged = take_rows(pa.Table.from_batches(parts, schema), places + shifts[sources])
            parts = merged.combine_chunks().to_batches()
        yield from parts
        given += counts
    rest = zip(held, given.tolist(), strict=True)
    return [(number, batch.slice(count)) for (number, batch), count in rest if count < batch.num_rows]
