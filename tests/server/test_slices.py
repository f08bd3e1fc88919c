"""A slice is written at the cost of its own rows: nobody looks at the rest of what it was cut from, or follows an offset unchecked."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from server.cluster import WAIT_S

import marble

ROWS = 800_000
"""More bytes than an entry holds."""


def in_transaction(db: marble.Database, table: marble.Table, rows: pa.RecordBatch) -> None:
    with db.transaction() as t:
        t.write(table, rows)


WAYS: dict[str, Callable[[marble.Database, marble.Table, pa.RecordBatch], object]] = {
    "batch": lambda _, table, rows: table.write(rows),
    "table": lambda _, table, rows: table.write(pa.Table.from_batches([rows.slice(0, 1), rows.slice(1)])),
    "if_absent": lambda _, table, rows: table.write(rows, if_absent=True),
    "later": lambda _, table, rows: table.write_async(rows).result(WAIT_S),
    "transaction": in_transaction,
}


def lists_of_lists() -> tuple[pa.RecordBatch, list[np.ndarray]]:
    """With its offsets from the innermost on, which can be damaged afterwards: pyarrow would not make it so."""
    offsets = [np.arange(ROWS + 1, dtype="int32") for _ in range(3)]
    column = pa.Array.from_buffers(pa.string(), ROWS, [None, pa.py_buffer(offsets[0]), pa.py_buffer(b"x" * ROWS)])
    for each in offsets[1:]:
        column = pa.Array.from_buffers(pa.list_(column.type), ROWS, [None, pa.py_buffer(each)], children=[column])
    return pa.record_batch({"id": np.arange(ROWS), "v": column}), offsets


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("partitions", [None, 2])
def test_only_the_rows_of_a_slice_are_looked_at(db: marble.Database, table: str, partitions: int | None) -> None:
    whole, offsets = lists_of_lists()
    written = db.create_table(f"{table}_slices", whole.schema, ["id"], partitions=partitions)
    for each in offsets:
        each[100] = 2_000_000_000
        for name, write in WAYS.items():
            if partitions is None or name not in ("if_absent", "transaction"):
                with pytest.raises(marble.UsageError, match=r"not valid Arrow data|offset out of bounds"):
                    write(db, written, whole.slice(100, 2))
                write(db, written, whole.slice(200, 2))
                assert written.scan().to_table().sort_by("id").to_pylist() == whole.slice(200, 2).to_pylist()
                written.delete([200, 201])
        each[100] = 100


@pytest.mark.parametrize("depth", range(3))
def test_a_large_write_is_not_cut_at_an_offset_that_leads_nowhere(tmp_path: Path, depth: int) -> None:
    whole, offsets = lists_of_lists()
    with marble.open(tmp_path) as db:
        table = db.create_table("t", whole.schema, ["id"])
        offsets[depth][ROWS // 16] = 2_000_000_000
        with pytest.raises(marble.UsageError, match="not valid Arrow data"):
            table.write(whole)
        assert table.count_rows() < ROWS // 16


@pytest.mark.parametrize("if_absent", [False, True])
def test_a_task_is_refused_such_a_slice_too(tmp_path: Path, if_absent: bool) -> None:
    whole, offsets = lists_of_lists()

    async def main() -> None:
        async with marble.aio.open(tmp_path) as db:
            table = await db.create_table("t", whole.schema, ["id"])
            offsets[1][100] = 2_000_000_000
            with pytest.raises(marble.UsageError, match="not valid Arrow data"):
                await table.write(whole.slice(100, 1), if_absent=if_absent)

    asyncio.run(main())
