"""Calls of kind 134 on the request stream, by which marble's own clients fetch changes. Internal: it changes with the protocol version.

The payload of a call is a `FetchRequest` as JSON. An empty payload cancels the call with the same number.

=========  ==========================================================================================================================
outcome    answer
=========  ==========================================================================================================================
`DONE`     one step: an Arrow IPC stream for each table that has changes, JSON (`_StepTrailer`), and the size of that as a u64
`PART`     the same for a part of a snapshot. A call with ``after`` fetches the next part
`QUIET`    the call waits; the tables have not changed up to the answer's index
`FAILED`   an ack with the error
=========  ==========================================================================================================================
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Sequence
from typing import Annotated, Final

import pyarrow as pa
from msgspec import Meta

from marble.errors import ProtocolError, UsageError
from marble.lsm import payload
from marble.model.changes import ChangesRequest, ChangeStep, FetchKind
from marble.model.schema import TableInfo
from marble.transport.wire.changes import TABLES_MAX
from marble.transport.wire.json_values import Message, Positive, Unsigned, decode_json, encode_json
from marble.transport.wire.tables import TICKET_BYTES_MAX

FOLLOW: Final = 129
"""The documented call that brings log entries: see `marble.server.entry_calls`."""

FETCH: Final = 134

DONE: Final = 0
ENDED: Final = 1
FAILED: Final = 2
QUIET: Final = 4
PART: Final = 6

HEARTBEAT: Final = 1 << 63
"""The number of the answer that a node sends each second while fetches are open: ``kFetchBit`` of ``calls.hpp``."""

NO_PAYLOAD: Final = pa.py_buffer(b"")

_SIZE: Final = struct.Struct("<Q")
_ALIGNED: Final = pa.ipc.IpcReadOptions(ensure_alignment=pa.ipc.Alignment.DataTypeSpecific)


class FetchRequest(Message):
    """A `ChangesRequest` whose tables are names and ids. ``timed``: it has a timeout. ``after``: the call whose snapshot it continues."""

    kind: FetchKind
    tables: Annotated[list[tuple[str, Positive]], Meta(min_length=1, max_length=TABLES_MAX)]
    since: Unsigned | None
    until: Unsigned | None
    timed: bool
    snapshot: bool
    spans: bool
    before: bool
    from_start: bool
    after: int | None
    resume: Unsigned = 0

    def of(self, tables: tuple[TableInfo, ...]) -> ChangesRequest:
        timeout_s = 0.0 if self.timed else None
        flags = self.snapshot, self.spans, self.before
        return ChangesRequest(
            tables, self.since, self.until, timeout_s, *flags, None, self.kind, self.from_start, self.resume
        )


class _StepTrailer(Message):
    """Tables are positions in the request. ``sizes``: the bytes of each table's stream, or 0. ``left``: `Fetch.tables`."""

    index: int | None
    span: bytes | None
    sizes: list[int]
    left: list[int]
    resume: int


def encode_fetch(request: ChangesRequest, since: int | None, after: int | None) -> bytes:
    """`since` replaces that of `request`: a retry starts where the last attempt got to."""
    tables = [(info.name, info.id) for info in request.tables]
    flags = request.timeout_s is not None, request.snapshot, request.spans, request.before, request.from_start
    return encode_json(FetchRequest(request.kind, tables, since, request.until, *flags, after, request.resume))


def decode_fetch(data: pa.Buffer) -> FetchRequest:
    """The inverse of `encode_fetch`. Raises UsageError."""
    text = data[: TICKET_BYTES_MAX + 8].to_pybytes().rstrip(b"\0")
    asked = decode_json(text, FetchRequest, "a fetch of changes", TICKET_BYTES_MAX)
    if len({name for name, _ in asked.tables}) < len(asked.tables) or (asked.spans and len(asked.tables) > 1):
        raise UsageError("a fetch of changes must name each table once, and only one table with spans")
    if asked.kind is FetchKind.STEP and (asked.since is None or asked.snapshot):
        raise UsageError("a fetch of a step needs since, and cannot ask for a snapshot")
    return asked


def encode_fetched(tables: Sequence[TableInfo], step: ChangeStep, left: Collection[int]) -> pa.Buffer:
    """The payload of an answer. The size of an IPC stream is a multiple of 8, as that of a payload must be."""
    sink, sizes = pa.BufferOutputStream(), []
    for info in tables:
        start = sink.tell()
        if (batch := step.batches.get(info.id)) is not None:
            with pa.ipc.RecordBatchStreamWriter(sink, batch.schema) as writer:
                writer.write_batch(batch)
        sizes.append(sink.tell() - start)
    span = None if step.span is None else payload.encode_span(step.span).to_pybytes()
    places = [place for place, info in enumerate(tables) if info.id in left]
    trailer = encode_json(_StepTrailer(step.index, span, sizes, places, step.resume))
    trailer += b" " * (-len(trailer) % 8)
    sink.write(trailer + _SIZE.pack(len(trailer)))
    return sink.getvalue()


def decode_fetched(tables: Sequence[TableInfo], data: pa.Buffer) -> tuple[ChangeStep, list[int]]:
    """The inverse of `encode_fetched`. Raises ProtocolError."""
    try:
        end = len(data) - _SIZE.size
        text = data[end - _SIZE.unpack_from(data, end)[0] : end]
        trailer = decode_json(text, _StepTrailer, "a step of changes", len(data), ProtocolError)
        batches, at = {}, 0
        for info, size in zip(tables, trailer.sizes, strict=True):
            if size:
                reader = pa.ipc.RecordBatchStreamReader(data.slice(at, size), options=_ALIGNED)
                batches[info.id], at = reader.read_next_batch(), at + size
        span = None if trailer.span is None else payload.decode_span(pa.py_buffer(trailer.span))
        return ChangeStep(batches, trailer.index, span, trailer.resume), [tables[place].id for place in trailer.left]
    except (ValueError, IndexError, OverflowError, OSError, StopIteration, struct.error, pa.ArrowException) as error:
        raise ProtocolError(f"a step of changes is invalid: {error}") from None
