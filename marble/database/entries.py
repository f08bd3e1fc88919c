"""What one call writes or deletes, in as many entries of the log as it takes.

Rule 1: what fits into one entry is one, and takes effect as a whole.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

import pyarrow as pa

from marble._core.rows import bytes_of_buffers, fault_of, mended
from marble.database.values import ENTRY_BYTES_MAX, has_shared, pieces

USUAL_BYTES_MAX: Final = 16 << 20
"""What nodes accept unless told otherwise."""

FRAME_BYTES: Final = 4096
"""Around the rows of an entry, with what Arrow says of its columns; of small entries an eighth."""


def size_of(batch: pa.RecordBatch) -> int:
    """The bytes of `batch`, which need not be valid, or a few more. Unlike ``nbytes`` this keeps the GIL."""
    return bytes_of_buffers(mended(batch))


def piece_bytes_max(entry_bytes_max: int) -> int:
    """Of the parts of what does not fit into one entry: with room for their keys, and for what Arrow puts around them."""
    return min(ENTRY_BYTES_MAX, entry_bytes_max // 4)


def fits(batch: pa.RecordBatch, bytes_max: int, more: int = 0) -> bool:
    """Whether an entry of `bytes_max` bytes holds `batch`, and `more` bytes beside it. What is not valid goes on, to be refused."""
    room = bytes_max // 2 - more
    if bytes_of_buffers(batch) <= room or bytes_of_buffers(batch := mended(batch)) <= room:
        return True
    if fault_of(batch, full=has_shared(batch.schema)):
        return True
    return bool(pa.ipc.get_record_batch_size(batch) + more + min(FRAME_BYTES, bytes_max // 8) <= bytes_max)


def parts(batch: pa.RecordBatch, bytes_max: int, more: int = 0) -> Iterator[pa.RecordBatch]:
    """`batch` if it `fits`, else parts of it that do, unless a single row does not."""
    if fits(batch, bytes_max, more):
        yield batch
    else:
        yield from pieces(batch.schema, [batch], piece_bytes_max(bytes_max))


def gathered(batches: Iterable[pa.RecordBatch], bytes_max: int) -> Iterator[pa.RecordBatch]:
    """The rows of `batches`, which have one schema, with small neighbours joined."""
    held: list[pa.RecordBatch] = []
    nbytes = 0
    for batch in batches:
        size = bytes_of_buffers(batch)
        if held and nbytes + size > piece_bytes_max(bytes_max):
            yield held[0] if len(held) == 1 else pa.concat_batches(held)
            held, nbytes = [], 0
        held.append(batch)
        nbytes += size
    if held:
        yield held[0] if len(held) == 1 else pa.concat_batches(held)
