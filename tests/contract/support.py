"""Constants and small helpers of the contract tests."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pyarrow as pa

import marble

WAIT_S = 90.0
"""A test that waits longer has failed."""

RETENTION = 50
PARTITIONS = 2

Create = Callable[..., marble.Table]
Row = dict[str, Any]

PEOPLE = pa.schema([("id", pa.int64()), ("name", pa.string())])


def people(ids: Iterable[int], tag: str = "x") -> pa.RecordBatch:
    return pa.RecordBatch.from_pylist([{"id": id_, "name": f"{tag}{id_}"} for id_ in ids], PEOPLE)


def rows(table: marble.Table, *args: Any, **kwargs: Any) -> list[Row]:
    """The result of `table.scan` with these arguments."""
    return table.scan(*args, **kwargs).to_table().to_pylist()


def ids(table: marble.Table, *args: Any, **kwargs: Any) -> list[int]:
    return [row["id"] for row in rows(table, None, *args, **kwargs)]


def transact(db: marble.Database, *steps: Callable[[marble.Transaction], object]) -> int | None:
    """Run the steps in one transaction, and return its log index."""
    with db.transaction() as t:
        for step in steps:
            step(t)
    return t.index


def elsewhere(call: Callable[..., object], *args: object) -> object:
    """Outside of this thread's block."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(call, *args).result(WAIT_S)


def follow(table: marble.Table, since: Any, **options: Any) -> tuple[list[Row], Any]:
    """The changes after `since` that exist now, and the position from which to resume."""
    with table.changes(since, timeout_s=0, **options) as changes:
        found = [row for batch in changes for row in batch.to_pylist()]
    return found, changes.index


def position(table: marble.Table) -> Any:
    """The current end of the table's change feed."""
    return follow(table, None)[1]
