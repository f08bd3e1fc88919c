"""Finds the rows of a table that have expired, so that the leader can log their deletes.

Reads and writes ignore a row from the moment it expires. It stays stored until an EXPIRE entry deletes it, which is how subscribers
learn of it. Every replica scans, because the scan also tells its compactions which expired rows they may drop.

Invariant: a stored row leaves a table only through a log entry.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass, replace
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from marble.lsm.view import TableView
from marble.model.schema import expired_rows
from marble.model.selection import filter_rows
from marble.model.table_options import unit_ns

LOOK_AHEAD_NS: Final = 60 * 10**9
"""A scan also reads the rows that expire so soon, to know when the next one is due."""


@dataclass(frozen=True, slots=True)
class Swept:
    """The state after log index ``index`` stores no row with up to ``until`` in the TTL column."""

    until: int
    index: int


def expired_keys(view: TableView, bytes_max: int) -> Generator[pa.RecordBatch, None, Swept]:
    """The keys of the expired rows that are still stored, in batches of about `bytes_max`. Before-images count towards that."""
    info, until, name = view.info, view.expired_until, view.info.options.ttl_column
    assert until is not None
    assert name is not None
    type_ = info.schema.field(name).type
    ahead = 0 if info.options.ttl_watermark else LOOK_AHEAD_NS // unit_ns(type_)
    swept = min(until + ahead, (1 << type_.bit_width - 1) - 1)
    columns = None if info.options.keep_before else [*dict.fromkeys([*info.key, name])]
    is_due = pc.field(name) <= pa.scalar(swept, type_)
    held, nbytes = list[pa.RecordBatch](), 0
    for rows in replace(view, expired_until=None).scan(columns, is_due, batch_bytes_max=bytes_max):
        if not rows.num_rows:
            continue
        swept = min(swept, pc.min(rows[name].view(pa.int32() if type_.bit_width == 32 else pa.int64())).as_py() - 1)
        rows = filter_rows(rows, expired_rows(rows, info, until))
        count = max(1, len(rows) * bytes_max // max(1, rows.nbytes))
        for first in range(0, len(rows), count):
            piece = rows.slice(first, count)
            if held and nbytes + piece.nbytes > bytes_max:
                yield pa.concat_batches(held)
                held, nbytes = [], 0
            held.append(piece.select(info.key))
            nbytes += piece.nbytes
    if held:
        yield pa.concat_batches(held)
    return Swept(max(swept, -(2**63)), view.index)
