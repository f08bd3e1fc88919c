"""Keeps the rows of a transaction until it commits: the first in memory, and the rest in a temporary file."""

from __future__ import annotations

import mmap
import tempfile
from typing import IO, Final

import pyarrow as pa

from marble._core.raft import decode_payload, encode_payload
from marble.errors import UsageError

MEMORY_BYTES_MAX: Final = 32 << 20

MAPPED_BYTES_MIN: Final = 256 << 10
"""Smaller batches stay in memory, since a process can have only so many mappings."""


class Spill:
    """The file has no name, and its space is freed with the last batch. One thread at a time."""

    def __init__(self, directory: str | None) -> None:
        self._directory = directory
        self._file: IO[bytes] | None = None
        self._in_memory = 0

    def keep(self, batch: pa.RecordBatch, nbytes: int) -> pa.RecordBatch:
        """`batch`, or the same rows in the file."""
        if self._in_memory + nbytes <= MEMORY_BYTES_MAX or nbytes < MAPPED_BYTES_MIN:
            self._in_memory += nbytes
            return batch
        data = encode_payload(batch)
        try:
            file = self._file = self._file or tempfile.TemporaryFile(dir=self._directory)  # noqa: SIM115
            start = file.seek(-file.tell() % mmap.ALLOCATIONGRANULARITY, 1)
            file.write(data)
            file.flush()
            mapped = mmap.mmap(file.fileno(), data.size, access=mmap.ACCESS_READ, offset=start, trackfd=False)
        except OSError as error:
            where = self._directory or "the temporary directory, which TMPDIR names"
            raise UsageError(
                f"a large transaction cannot keep its rows in {where} ({error}): nothing was written; make space there"
            ) from error
        return decode_payload(pa.py_buffer(mapped), batch.schema)

    def close(self) -> None:
        """No more batches come."""
        if self._file is not None:
            self._file.close()
            self._file = None
