"""Where the named consumers of an append-only table are.

Their positions are rows of an ordinary table, which is co-located with the one that they read. So a position commits with a consumer's
results, and is in every snapshot. A position is the `POSITION` of the next row to read, or lies before it.

A queue is such a table with a quota. The leader of each partition purges it (`marble.lsm.queues`), and records in the row `PURGED`
how far it has. A consumer that is behind this row has missed rows.

Invariant: a purge within the quota passes no consumer. A consumer that registers rewrites the row `PURGED`, and a purge takes effect
only if that row is unchanged since it read the positions.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import pyarrow as pa

from marble.model.schema import TableInfo

type Position = tuple[int, int]

START: Final[Position] = (0, 0)

PURGED: Final = ""
"""In the place of a consumer's name."""

CONSUMERS_SCHEMA: Final = pa.schema(
    pa.field(name, pa.string() if name == "consumer" else pa.int64(), nullable=False)
    for name in ("partition", "consumer", "index", "row")
)
CONSUMERS_KEY: Final = ("partition", "consumer")


def consumers_name(table: str) -> str:
    return f"{table}.consumers"


def position_in(row: Mapping[str, Any] | None) -> Position:
    """Of a row of `CONSUMERS_SCHEMA`, which may be missing."""
    return START if row is None else (row["index"], row["row"])


def position_row(partition: int, consumer: str, position: Position) -> dict[str, object]:
    return dict(zip(CONSUMERS_SCHEMA.names, (partition, consumer, *position), strict=True))


def position_after(table: TableInfo, rows: pa.RecordBatch) -> Position:
    """The one behind the last of `rows`."""
    index, row = (rows.column(name)[-1].as_py() for name in table.key[-2:])
    return index, row + 1


def key_at(table: TableInfo, partition: int, position: Position) -> tuple[int, ...]:
    return (partition, *position) if table.options.explicit_partitions else position
