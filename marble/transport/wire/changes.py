"""Changes of tables over Flight: the ticket of a DoGet that asks for them, and what its messages hold.

A ticket is JSON with these keys, of which only the first must be there::

    {"changes": [table, ...], "ids": [id, ...], "since": i, "until": i, "timeout_ms": n, "snapshot": true or false, "spans": true or false,
     "before": true or false}

They mean what `marble.model.changes.ChangesRequest` says; ``ids`` are those of the tables, in the same order, for who means a table and no
other that got its name later.

A message has the rows of `marble.model.changes.change_schema`. If several tables were asked for, it has a column for each of them, called
like it, and at most one row: the list of its changes as structs, or null. Its ``app_metadata`` is the index up to which everything was
given, in digits; nothing while a state comes first. The first message comes at once, and at least one a second: they may have no rows.
With ``spans`` a space may follow, and the payload of a SET_SPAN: `marble.model.changes.ChangeStep.span`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Final

import pyarrow as pa
import pyarrow.types as pt
from msgspec import Meta, Raw

from marble.errors import ProtocolError, UsageError
from marble.lsm import payload
from marble.model.changes import ChangesRequest, ChangeStep, change_schema
from marble.model.key_ranges import KeySpan
from marble.model.schema import TableInfo, check_table_name
from marble.transport.wire.json_values import Message, Positive, Unsigned, decode_json, encode_json
from marble.transport.wire.tables import TICKET_BYTES_MAX, decode_index, encode_index

TABLES_MAX: Final = 256
"""Tables that are followed together."""

TIMEOUT_MS_MAX: Final = 366 * 86_400_000

_MARK: Final = b'"changes"'


class _Ticket(Message):
    changes: Annotated[list[str], Meta(min_length=1, max_length=TABLES_MAX)]
    ids: list[Positive | None] | None = None
    since: Unsigned | None = None
    until: Unsigned | None = None
    timeout_ms: Annotated[int, Meta(ge=0, le=TIMEOUT_MS_MAX)] | None = None
    snapshot: bool = False
    spans: bool = False
    before: bool = False


@dataclass(frozen=True, slots=True)
class ChangesTicket:
    """What is asked for; tables are names, and ids where they were given."""

    tables: tuple[tuple[str, int | None], ...]
    since: int | None
    until: int | None
    timeout_s: float | None
    snapshot: bool
    spans: bool = False
    before: bool = False


def encode_changes_ticket(request: ChangesRequest) -> bytes:
    """The ticket of `request`, for ``pyarrow.flight.Ticket``."""
    asked = {
        "changes": [info.name for info in request.tables],
        "ids": [info.id for info in request.tables],
        "since": request.since,
        "until": request.until,
        "timeout_ms": None if request.timeout_s is None else int(request.timeout_s * 1000),
        "snapshot": request.snapshot or None,
        "spans": request.spans or None,
        "before": request.before or None,
    }
    return encode_json({key: value for key, value in asked.items() if value is not None})


def decode_changes_ticket(data: bytes) -> ChangesTicket | None:
    """The inverse of `encode_changes_ticket`; None if `data` asks for something else.

    Raises
    ------
    UsageError
        If it asks for changes in a wrong way. Whether the tables exist is for the caller to see.
    """
    if not data.lstrip().startswith(b"{") or _MARK not in data[:TICKET_BYTES_MAX]:
        return None
    what = "a ticket for changes"
    if "changes" not in decode_json(data, dict[str, Raw], what, TICKET_BYTES_MAX):
        return None  # A table or a column has that name.
    asked = decode_json(data, _Ticket, what, TICKET_BYTES_MAX)
    names = [check_table_name(name) for name in asked.changes]
    ids = [None] * len(names) if asked.ids is None else asked.ids
    if len(ids) != len(names) or len(set(names)) < len(names):
        raise UsageError("ids of a ticket must be one for each of its tables, and none of these may stand there twice")
    if asked.spans and len(names) > 1:
        raise UsageError("spans are those of one table")
    timeout_s = None if asked.timeout_ms is None else asked.timeout_ms / 1000
    tables = tuple(zip(names, ids, strict=True))
    return ChangesTicket(tables, asked.since, asked.until, timeout_s, asked.snapshot, asked.spans, asked.before)


def stream_schema(tables: Sequence[TableInfo], before: bool = False) -> pa.Schema:
    """Of the messages about `tables`."""
    if len(tables) == 1:
        return change_schema(tables[0], before)
    return pa.schema([(info.name, pa.list_(pa.struct(list(change_schema(info, before))))) for info in tables])


def fits_stream(tables: Sequence[TableInfo], schema: pa.Schema) -> bool:
    """Whether `schema` is that of messages about `tables`, whatever columns these had when the changes were made."""
    last = list(change_schema(tables[0]))[-4:]
    if len(tables) == 1:
        return list(schema)[-4:] == last
    parts = [
        field.type.value_type for field in schema if pt.is_list(field.type) and pt.is_struct(field.type.value_type)
    ]
    return schema.names == [info.name for info in tables] == schema.names[: len(parts)] and all(
        [part.field(i) for i in range(part.num_fields)][-4:] == last for part in parts
    )


def encode_step(tables: Sequence[TableInfo], schema: pa.Schema, step: ChangeStep) -> tuple[pa.RecordBatch, bytes]:
    """`step` as a message of `schema`: its batch and its metadata."""
    told = b"" if step.index is None else encode_index(step.index)
    if step.span is not None:
        told += b" " + payload.encode_span(step.span).to_pybytes()
    if not step.batches:
        return _empty(schema), told
    if len(tables) == 1:
        return step.batches[tables[0].id], told
    columns = []
    for info, field in zip(tables, schema, strict=True):
        batch = step.batches.get(info.id)
        if batch is None:
            columns.append(pa.nulls(1, field.type))
            continue
        items = pa.StructArray.from_arrays(batch.columns, fields=list(field.type.value_type))
        columns.append(pa.ListArray.from_arrays(pa.array([0, batch.num_rows], pa.int32()), items, type=field.type))
    return pa.RecordBatch.from_arrays(columns, schema=schema), told


def _decode_span(data: bytes) -> KeySpan:
    try:
        return payload.decode_span(pa.py_buffer(data))
    except UsageError as error:
        raise ProtocolError(str(error)) from None


def _empty(schema: pa.Schema) -> pa.RecordBatch:
    return pa.RecordBatch.from_arrays([pa.nulls(0, field.type) for field in schema], schema=schema)


def decode_step(tables: Sequence[TableInfo], batch: pa.RecordBatch, told: pa.Buffer | None) -> ChangeStep:
    """The inverse of `encode_step`. Raises ProtocolError."""
    digits, _, rest = (b"" if told is None else told.to_pybytes()).partition(b" ")
    index = decode_index(digits) if digits else None
    span = _decode_span(rest) if rest else None
    if not batch.num_rows:
        return ChangeStep({}, index, span)
    if len(tables) == 1:
        return ChangeStep({tables[0].id: batch}, index, span)
    if batch.num_rows != 1:
        raise ProtocolError("a message about several tables must have one row")
    found = {}
    for info, column in zip(tables, batch.columns, strict=True):
        if column.null_count == 0:
            fields = [column.type.value_type.field(i) for i in range(column.type.value_type.num_fields)]
            found[info.id] = pa.RecordBatch.from_arrays(column.flatten().flatten(), schema=pa.schema(fields))
    return ChangeStep(found, index)
