"""Fills a new table with the rows of a backup, as they are: what merging, counting and stamping made of them is in them.

Invariants:
- a table answers for no rows from `begin` until `end`, so that nobody takes a part for the whole;
- only one without rows can begin: nothing that was written is lost.

Rule 1: it is what ranges of keys do when they split (`marble.model.key_ranges`): the table is closed, gets its rows any number of times,
and is opened. Each step may be asked for again.
"""

from __future__ import annotations

from concurrent.futures import Future
from typing import Any, Final

import pyarrow as pa
import pyarrow.compute as pc

from marble.errors import Reason, UsageError
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.model.key_ranges import RESTORING, KeySpan
from marble.model.schema import TableInfo
from marble.node.local_replica import LocalReplica
from marble.transport.wire.acks import Stamp
from marble.types import EntryKind

COUNT_MAX: Final = 2**62
"""The largest restored count. Merges add one at a time and do not check for overflow."""


def begin(backend: LocalReplica, table: int, stamp: Stamp | None = None, *, local: bool = False) -> Future[Any]:
    """Close the table with this id. Raises UsageError if it has rows, or gets its keys from other partitions."""
    info = _table(backend, table, local)
    if info.span is None and _machine(backend, local).read(info.id).row_count:
        raise UsageError(f"table {info.name!r} has rows already: restore into a new table").because(
            Reason.TABLE_HAS_ROWS
        )
    if backend.machine.begins_closed:
        raise UsageError(f"a range of table {info.name!r} gets its rows from another one: restore into the first")
    return backend.propose(EntryKind.SET_SPAN, info.id, payload.encode_span(RESTORING), stamp=stamp, local=local)


def fill(
    backend: LocalReplica, table: int, rows: pa.Buffer, stamp: Stamp | None = None, *, local: bool = False
) -> Future[Any]:
    """Store `rows`, the payload of a WRITE under this id: the table may have been altered since. Raises UsageError if they are not."""
    info = _table(backend, table, local).as_of(table)
    batch = payload.decode_rows(rows, info)
    for name, operator in info.options.merge:
        if operator == "count" and (highest := pc.max(batch[name]).as_py() or 0) > COUNT_MAX:
            raise UsageError(
                f"table {info.name!r}, column {name!r}: {highest:,} is above {COUNT_MAX:,}, and no count of a backup"
            )
    return backend.propose(EntryKind.FILL_SPAN, table, rows, stamp=stamp, local=local)


def end(backend: LocalReplica, table: int, stamp: Stamp | None = None, *, local: bool = False) -> Future[Any]:
    """Let the table answer for all its rows."""
    info = _table(backend, table, local)
    return backend.propose(EntryKind.SET_SPAN, info.id, payload.encode_span(KeySpan(1)), stamp=stamp, local=local)


def _machine(backend: LocalReplica, local: bool) -> TableMachine:
    machine = backend.own if local else backend.machine
    assert machine is not None  # It has the table.
    return machine


def _table(backend: LocalReplica, table: int, local: bool) -> TableInfo:
    info = _machine(backend, local).table(table)
    if info.partitioning is not None:
        raise UsageError(f"the rows of table {info.name!r} are in partitions: restore each of them")
    return info
