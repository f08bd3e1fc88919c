"""What checking, encoding and applying rows costs, without Raft and disk. The floor is the memtable alone."""

from __future__ import annotations

from typing import Any

import numpy as np
import pyarrow as pa
import pytest

import marble
from marble._core.lsm import Memtable
from marble._core.raft import Proposal, build_entries
from marble.database.rows import conform
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.model.schema import TableInfo, check_table
from marble.types import EntryKind

SCHEMA = pa.schema([("id", pa.int64()), ("a", pa.float64()), ("b", pa.string())])
TABLE = TableInfo(1, "t", *check_table("t", SCHEMA, ["id"]))
SHAPES = [(1, 1), (64, 1), (64, 1000)]
"""Entries of a run, and rows of an entry."""


def rows(count: int, base: int) -> pa.RecordBatch:
    ids = [(base + i) * 7919 % 1_000_003 for i in range(count)]
    return pa.RecordBatch.from_pydict({"id": ids, "a": [0.5] * count, "b": ["text"] * count}, SCHEMA)


@pytest.mark.parametrize("count", [1, 1000])
def test_conform_and_encode(benchmark: Any, count: int) -> None:
    batch = rows(count, 0)
    benchmark(lambda: payload.encode_rows(conform(batch, TABLE)))


@pytest.mark.parametrize("form", ["arrow", "dicts"])
@pytest.mark.parametrize("count", [1, 1000])
def test_write_by_form(benchmark: Any, count: int, form: str) -> None:
    batch = rows(count, 0)
    data = batch if form == "arrow" else batch.to_pylist()
    with marble.open(":memory:") as db:
        table = db.create_table("t", SCHEMA, key=["id"])
        benchmark(table.write, data)


@pytest.mark.parametrize("whole", [1000, 1_000_000])
def test_write_of_a_slice_with_lists(benchmark: Any, whole: int) -> None:
    """The floor is the batch that has no other rows."""
    lists = pa.ListArray.from_arrays(pa.array(np.arange(whole + 1, dtype="int32")), rows(whole, 0)["b"])
    part = pa.record_batch({"id": np.arange(whole), "b": lists}).slice(whole - 1000)
    with marble.open(":memory:") as db:
        benchmark(db.create_table("t", part.schema, key=["id"]).write, part)


@pytest.mark.parametrize(("entries", "count"), SHAPES)
def test_apply(benchmark: Any, entries: int, count: int) -> None:
    machine = TableMachine()
    create = Proposal(EntryKind.CREATE_TABLE, 0, payload.encode_create_table("t", SCHEMA, ["id"]))
    machine.apply(build_entries(1, 1, 1, [create]))
    payloads = [payload.encode_rows(rows(count, i * count)) for i in range(entries)]

    def setup() -> tuple[tuple[pa.RecordBatch], dict[str, Any]]:
        proposals = [Proposal(EntryKind.WRITE, 1, each) for each in payloads]
        return (build_entries(1, machine.applied_index + 1, 1, proposals),), {}

    benchmark.pedantic(machine.apply, setup=setup, rounds=50, warmup_rounds=2)
    assert machine.read("t").row_count == entries * count


@pytest.mark.parametrize(("entries", "count"), SHAPES)
def test_floor_memtable(benchmark: Any, entries: int, count: int) -> None:
    table = Memtable(SCHEMA, ["id"])
    batches = [rows(count, i * count) for i in range(entries)]
    index = 0

    def upsert() -> None:
        nonlocal index
        for batch in batches:
            index += 1
            table.upsert(batch, index)

    benchmark.pedantic(upsert, rounds=50, warmup_rounds=2)
