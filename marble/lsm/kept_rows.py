"""Rows of one table of which the log does not tell, kept beside it: what additions left, or what changes replaced.

Rule 1: rows are packed, some hundred into one batch: a row alone takes ten times as much memory.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from marble._core.rows import bytes_of_buffers
from marble.model.schema import TableInfo, found_rows

PACKED_ROWS: Final = 256

UPDATED: Final = 1 << 30
EXPIRY: Final = 1 << 31
"""Added to the original id of a table, these name its other kinds of kept rows: see `marble.lsm.outcomes` and `replaced_store`."""


class KeptRows:
    """In the order in which they came. Whoever has it keeps others away."""

    def __init__(self) -> None:
        self._indexes: array[int] = array("Q")
        """The entry of each row."""
        self._parts: list[pa.RecordBatch] = []
        self._passed = 0
        """Rows at the beginning that are forgotten, and still in a part with others."""
        self._loose: list[pa.RecordBatch] = []
        """Rows behind those, as they came."""
        self._loose_rows = 0
        self.nbytes = 0
        """About how much memory the rows take."""

    @property
    def last(self) -> int:
        """The last entry of which it has a row; 0 if it has none."""
        return self._indexes[-1] if self._indexes else 0

    def add_run(self, indexes: pa.Buffer | array[int], rows: pa.RecordBatch) -> int:
        """Keep `rows`, whose log `indexes` are not before the last one. Returns their size in bytes."""
        if self._loose and (self._loose_rows >= PACKED_ROWS or not rows.schema.equals(self._loose[0].schema)):
            parts = _packed(self._loose)
            self.nbytes += _nbytes(parts) - _nbytes(self._loose)
            self._parts += parts
            self._loose, self._loose_rows = [], 0
        if not rows.num_rows:
            return 0
        nbytes = bytes_of_buffers(rows)
        self._indexes.frombytes(memoryview(indexes).cast("B"))
        self._loose.append(rows)
        self._loose_rows += rows.num_rows
        self.nbytes += nbytes
        return nbytes

    def copy(self) -> KeptRows:
        """What there is now, for somebody else; rows are shared."""
        made = KeptRows()
        made._indexes, made._parts, made._loose = self._indexes[:], [*self._parts], [*self._loose]
        made._passed, made._loose_rows, made.nbytes = self._passed, self._loose_rows, self.nbytes
        return made

    def between(self, first: int, end: int) -> list[pa.RecordBatch]:
        """Those of entries ``[first, end)``, in as many pieces as they lie in."""
        start = bisect_left(self._indexes, first) + self._passed
        left = bisect_left(self._indexes, end) + self._passed - start
        found: list[pa.RecordBatch] = []
        for part in (*self._parts, *self._loose):
            if left == 0:
                break
            if start < part.num_rows:
                found.append(part.slice(start, left))
                left -= found[-1].num_rows
            start = max(0, start - part.num_rows)
        return found

    def by_entry(self, first: int, end: int) -> dict[int, pa.RecordBatch]:
        """The same by log index, of the entries that have any."""
        indexes = dict.fromkeys(self._indexes[bisect_left(self._indexes, first) : bisect_left(self._indexes, end)])
        return {index: pa.concat_batches(self.between(index, index + 1)) for index in indexes}

    def forget(self, index: int) -> None:
        """Let go of the rows of entries up to `index`."""
        count = bisect_right(self._indexes, index)
        del self._indexes[:count]
        self._passed += count
        while (rows := self._parts or self._loose) and self._passed >= rows[0].num_rows:
            gone = rows.pop(0)
            self._loose_rows -= gone.num_rows if rows is self._loose else 0
            self._passed -= gone.num_rows
            self.nbytes -= bytes_of_buffers(gone)

    def early(self) -> int:
        """An entry with which some of the oldest rows go."""
        return self._indexes[min(PACKED_ROWS, len(self._indexes)) - 1]

    def encode(self) -> tuple[npt.NDArray[np.uint64], bytes]:
        """The entry of each row, and all rows as streams of Arrow, one for each part."""
        sink = pa.BufferOutputStream()
        passed = self._passed
        for part in (*self._parts, *_packed(self._loose)):
            with pa.ipc.new_stream(sink, part.schema) as stream:
                stream.write_batch(part.slice(passed))
            passed = 0
        return np.array(self._indexes, np.uint64), sink.getvalue().to_pybytes()

    @staticmethod
    def decode(indexes: Sequence[int] | npt.NDArray[np.uint64], data: bytes | pa.Buffer, last: int) -> KeptRows:
        """The inverse of `encode`, up to entry `last`."""
        made, source = KeptRows(), pa.BufferReader(data)
        made._indexes = array("Q", np.asarray(indexes, np.uint64).tobytes())
        left = bisect_right(made._indexes, last)
        del made._indexes[left:]
        while left > 0:
            for batch in pa.ipc.open_stream(source):
                part = batch.slice(0, left)
                made._parts.append(part)
                made.nbytes += bytes_of_buffers(part)
                left -= part.num_rows
        return made


def _packed(batches: list[pa.RecordBatch]) -> list[pa.RecordBatch]:
    """One in place of many, unless a column could not hold that."""
    try:
        return [pa.concat_batches(batches)] if len(batches) > 1 else batches
    except pa.ArrowInvalid, pa.ArrowCapacityError:
        return batches


def _nbytes(batches: list[pa.RecordBatch]) -> int:
    return sum(map(bytes_of_buffers, batches))


def null_rows(schema: pa.Schema, count: int) -> pa.RecordBatch:
    """The before-images of `count` rows that did not exist."""
    return pa.RecordBatch.from_arrays([pa.nulls(count, field.type) for field in schema], schema=schema)


class RowsInOrder:
    """Some of them, taken one after the other."""

    def __init__(self, parts: Sequence[pa.RecordBatch]) -> None:
        self._rows = pa.concat_batches(parts) if parts else None
        self._place = 0

    def take(self, count: int) -> pa.RecordBatch:
        """The next `count`."""
        assert self._rows is not None
        rows = self._rows.slice(self._place, count)
        self._place += count
        return rows

    def take_until_missing(self, table: TableInfo) -> pa.RecordBatch:
        """Those before the next row of nulls, which is skipped."""
        assert self._rows is not None
        count, step = 0, 64
        while (found := found_rows(self._rows.slice(self._place + count, step), table).index(False).as_py()) < 0:
            count, step = count + step, 2 * step
        rows = self.take(count + found)
        self._place += 1
        return rows
