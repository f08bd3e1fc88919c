"""Rows on their way, batch by batch."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from types import TracebackType
from typing import Final

import pyarrow as pa

from marble.errors import UnavailableError, UsageError

READS_MAX: Final = 5
"""So often a read begins whose nodes go while it is under way."""


class BrokenScanError(UnavailableError):
    """A node, or the link to it, went in the middle of a scan. Nobody has asked the others yet, and there is time for that."""


def read_whole[T](read: Callable[[bool], T]) -> T:
    """What `read` gives, which shows nobody any rows before it has all, and so begins anew after a `BrokenScanError`.

    It is told whether to leave a silent node: only the first time, since all may only be busy.
    """
    for attempt in range(READS_MAX - 1):
        try:
            return read(attempt == 0)
        except BrokenScanError:
            continue
    return read(False)


class Unbroken:
    """The batches of an iterator that is not taken to have ended when it has raised, as a generator would be. One thread reads."""

    def __init__(self, batches: Iterable[pa.RecordBatch]) -> None:
        self._batches = iter(batches)
        self._broken = False

    def __iter__(self) -> Unbroken:
        return self

    def __next__(self) -> pa.RecordBatch:
        if self._broken:
            raise UsageError("this read was ended by an error or an interrupt, and lacks rows: start it again")
        self._broken = True
        batch = next(self._batches, None)
        self._broken = False
        if batch is None:
            raise StopIteration
        return batch

    def close(self) -> None:
        """Read no more, and give back what is held for it."""
        self._batches, self._broken = iter(()), False


class Batches:
    """What a `pyarrow.RecordBatchReader` does, in Python alone. One thread reads.

    Its own reader calls Python back out of C++ for each batch. When the interpreter ends, CPython stops daemon threads where they next
    want its lock: within that call, they keep for good what C++ has locked. `to_reader` is for those who need the real one.

    Attributes
    ----------
    index
        Of which state of a table they are: that after this entry of the log. None: nobody said.
    definition
        The id that the table had then, or None.
    """

    def __init__(
        self,
        schema: pa.Schema,
        batches: Iterable[pa.RecordBatch],
        index: int | None = None,
        definition: int | None = None,
    ) -> None:
        self.schema = schema
        self.index = index
        self.definition = definition
        self._batches = Unbroken(batches)

    def __iter__(self) -> Iterator[pa.RecordBatch]:
        return self._batches

    def __next__(self) -> pa.RecordBatch:
        return next(self._batches)

    def read_next_batch(self) -> pa.RecordBatch:
        """The next batch; StopIteration after the last."""
        return next(self._batches)

    def read_all(self) -> pa.Table:
        """All that is left."""
        return pa.Table.from_batches(self._batches, self.schema)

    def to_reader(self) -> pa.RecordBatchReader:
        """What is left, for whoever reads in C."""
        return pa.RecordBatchReader.from_batches(self.schema, self._batches)

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        return self.to_reader().__arrow_c_stream__(requested_schema)

    def close(self) -> None:
        """Nothing is held that does not go with the object."""

    def __enter__(self) -> Batches:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def first_rows(
    batches: Iterable[pa.RecordBatch], limit: int, enough: Callable[[], object] = lambda: None
) -> Iterator[pa.RecordBatch]:
    """The first `limit` rows of `batches`; `enough` is called when no more are wanted."""
    left = limit
    source = iter(batches)
    while left > 0 and (batch := next(source, None)) is not None:
        yield batch.slice(0, left)
        left -= batch.num_rows
    enough()
