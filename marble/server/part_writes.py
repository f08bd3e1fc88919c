"""The DoPut form that writes into many partitions of a table (docs/reference/flight.md), as an adapter of `ClientWrites`."""

from __future__ import annotations

import contextlib
import struct
import threading
from typing import Any, Final

import pyarrow as pa

from marble._core.node import ClientWrites
from marble.errors import UsageError
from marble.transport.wire.errors import STREAM_ERRORS

_PART: Final = struct.Struct("<QQQIIII")
"""Line, session, sequence, group, table, rows, and whether the line begins."""
_ANSWER: Final = struct.Struct("<QQ")
_BEGINS: Final = _ANSWER.pack(0, 1)
_STOPS: Final = _ANSWER.pack(0, 0)


class PartWrites:
    """One such stream. `serve` belongs to the stream's thread, `stop` to any."""

    def __init__(self, writes: ClientWrites) -> None:
        self._writes = writes
        self._done = self._stopping = False

    def serve(self, reader: Any, writer: Any) -> None:
        """Take writes until the client ends the stream. Raises UsageError for a malformed message."""
        answering = threading.Thread(target=self._answer, args=(writer,), name="marble-ack-parts", daemon=True)
        try:
            answering.start()
        except RuntimeError as error:
            raise OSError(error) from None
        try:
            with contextlib.suppress(StopIteration, *STREAM_ERRORS):
                while True:
                    chunk = reader.read_chunk()
                    if not self._stopping:
                        self._take(chunk.data, chunk.app_metadata)
        finally:
            self._done = True
            self._writes.wake()
            answering.join()

    def stop(self) -> None:
        """Tell the client to end the stream."""
        self._stopping = True
        self._writes.wake()

    def _take(self, rows: pa.RecordBatch | None, metadata: pa.Buffer | None) -> None:
        if rows is None or not metadata or metadata.size % _PART.size:
            raise UsageError(f"a message needs rows, and {_PART.size} bytes of metadata for each partition")
        writes, taken = [], 0
        for line, session, sequence, group, table, count, begins in _PART.iter_unpack(memoryview(metadata)):
            writes.append((line, session, sequence, group, table, begins, rows.slice(min(taken, len(rows)), count)))
            taken += count
        if taken != rows.num_rows:
            raise UsageError(f"a message has {rows.num_rows} rows, not {taken}")
        self._writes.write(writes)
        self._writes.flush()

    def _answer(self, writer: Any) -> None:
        with contextlib.closing(self._writes), contextlib.suppress(*STREAM_ERRORS):
            writer.write_metadata(pa.py_buffer(_BEGINS))
            while True:
                self._writes.wait()
                done, stopping = self._done, self._stopping  # Before the answers: no write comes after these.
                answers, pending = self._writes.take_line_answers()
                if answers:
                    writer.write_metadata(pa.py_buffer(b"".join(_ANSWER.pack(*each) for each in answers)))
                if stopping:
                    writer.write_metadata(pa.py_buffer(_STOPS))
                if stopping or (done and not pending):
                    return
