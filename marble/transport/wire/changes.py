"""Changes of tables over Flight: the ticket of a DoGet that asks for them, and what its messages hold.

A ticket is JSON with these keys, of which only the first must be there::

    {"changes": [table, ...], "ids": [id, ...], "since": i, "until": i, "timeout_ms": n, "snapshot": true or false, "spans": true or false,
     "before": true or false}

They mean what `marble.model.changes.ChangesRequest` says; ``ids`` are those of the tables, in the same order, so that a later table of the
same name is refused.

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
from msgspec import Meta, Raw

from marble.errors import UsageError
from marble.lsm import payload
from marble.model.changes import ChangeStep, change_schema
from marble.model.schema import TableInfo, check_table_name
from marble.transport.wire.json_values import Message, Positive, Unsigned, decode_json
from marble.transport.wire.tables import TICKET_BYTES_MAX, encode_index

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


def decode_changes_ticket(data: bytes) -> ChangesTicket | None:
    """What a ticket asks for; None if `data` asks for something else.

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


def _empty(schema: pa.Schema) -> pa.RecordBatch:
    return pa.RecordBatch.from_arrays([pa.nulls(0, field.type) for field in schema], schema=schema)
