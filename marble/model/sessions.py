"""Client sessions, which make a retried write take effect once (Raft paper, section 8; thesis, section 6.3).

A session is part of the replicated state. The entry that opens it gives it its id, and its client numbers its writes. The first
write with a number is executed and its result is kept. A retry gets that result and has no effect. `marble.lsm.sessions` has the table.

Invariants:
- The table depends only on the entries and their order. Time is the highest timestamp in the log, never a clock's.
- Nothing is executed twice. A request whose result is no longer known is refused: its session has expired or was evicted, or its
  number is at or below the session's floor.
- Memory is bounded by the limits below. The least recently used session is evicted first.
"""

from __future__ import annotations

from typing import Final

import pyarrow as pa

SESSION_TTL_US: Final = 3_600_000_000
"""A session that was not used for an hour of entries' time is forgotten: longer than any client retries, and short enough
that what crashed clients leave behind does not gather."""

SESSIONS_MAX: Final = 65_536
"""Sessions at a time. Above that the one that was not used for longest goes."""

SESSION_ANSWERS_MAX: Final = 4096
"""Answers kept for a session, those of its highest numbers: many times what a client has under way at once."""

ANSWERS_MAX: Final = 4 * 1024 * 1024
"""Answers kept for all sessions together, an answer that is an error counted by its length: about 128 MiB. Above that the
sessions that were not used for longest go."""

CONDITIONS_TOLD_MAX: Final = 64
"""So many numbers back a session keeps the row on which a condition failed: more than a client has under way. That one failed it keeps
like any answer. Conditions fail often where many compare and set, and must not cost others their sessions."""


def _column(name: str, type_: pa.DataType) -> pa.Field:
    return pa.field(name, type_, nullable=False)


_ERROR: Final = pa.struct(
    [_column("sequence", pa.uint64()), _column("code", pa.string()), _column("message", pa.string())]
)

SESSIONS_SCHEMA: Final = pa.schema(
    [
        _column("session", pa.uint64()),
        _column("active_us", pa.uint64()),
        _column("floor", pa.uint64()),
        _column("sequences", pa.list_(_column("item", pa.uint64()))),
        _column("indexes", pa.list_(_column("item", pa.uint64()))),
        _column("values", pa.list_(_column("item", pa.int64()))),
        _column("errors", pa.list_(_column("item", _ERROR))),
    ]
)
"""Sessions as rows, the one that was not used for longest first. ``sequences``, ``indexes`` and ``values`` run in parallel, one
item an answer, sequences ascending; ``errors`` has an item for each of these answers that is an error."""
