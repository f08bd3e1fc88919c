"""Look-ups of more than one batch holds end alike wherever a replica has the rows: entries depend on them."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pytest
from reference.lsm import write_file

import marble
from marble._core.lsm import BlockCache, Memtable, Reader
from marble.errors import UsageError
from marble.lsm.view import TableView

OLD, YOUNG, MISSING = 0, 1, 2
BITS = pa.ListArray.from_arrays([0, 1 << 18, (1 << 18) + 1], np.ones((1 << 18) + 1, bool))
"""Offsets of these overflow with an eighth of the memory that texts take."""
TOO_OFTEN = 9000

anywhere = pytest.mark.parametrize("in_file", [False, True], ids=["in memory", "in a file"])


def view_of(values: pa.Array, in_file: bool, expired_until: int | None = None) -> TableView:
    rows = pa.record_batch({"k": [OLD, YOUNG], "v": values, "at": [10, 30]})
    with marble.open(":memory:") as db:
        info = db.create_table("t", rows.schema, ["k"], ttl=1, ttl_column="at").info
    rows = rows.cast(info.schema)
    if in_file:
        versions = rows, pa.array([1, 1], pa.uint64()), pa.array([False, False])
        reader = Reader([], [[write_file([versions], info.schema, ["k"], BlockCache(1 << 20))]])
    else:
        memtable = Memtable(info.schema, ["k"])
        memtable.upsert(rows, 1)
        reader = Reader([memtable.snapshot()])
    return TableView(1, info, reader, expired_until)


def keys_of(view: TableView, keys: list[int]) -> pa.RecordBatch:
    return pa.record_batch([keys], view.info.key_schema)


@pytest.mark.slow
@anywhere
@pytest.mark.parametrize("expired_until", [None, 0])
def test_they_are_refused(in_file: bool, expired_until: int | None) -> None:
    view = view_of(BITS, in_file, expired_until)
    with pytest.raises(UsageError, match="more than 2 GiB in one column: take fewer keys"):
        view.get_many(keys_of(view, [OLD] * TOO_OFTEN))


@anywhere
def test_rows_that_have_expired_do_not_count(in_file: bool) -> None:
    view = view_of(BITS, in_file, 20)
    found = view.get_many(keys_of(view, [MISSING, YOUNG, *[OLD] * TOO_OFTEN, YOUNG]))
    young, none = {"k": YOUNG, "v": [True], "at": 30}, dict.fromkeys(view.info.schema.names)
    assert found.schema == view.info.lookup_schema
    assert found.to_pylist() == [none, young, *[none] * TOO_OFTEN, young]


@pytest.mark.parametrize(
    ("in_file", "bytes_max"), [(False, 1 << 26), pytest.param(True, 5 << 29, marks=pytest.mark.long)]
)
def test_a_refusal_takes_no_more_memory_than_the_limit(in_file: bool, bytes_max: int) -> None:
    view, pool = view_of(pa.array(["x" * 50_000, ""]), in_file), pa.default_memory_pool()
    before = pool.total_bytes_allocated()
    with pytest.raises(UsageError):
        view.get_many(keys_of(view, [OLD] * 70_000))
    assert pool.total_bytes_allocated() - before < bytes_max


def test_large_rows_that_an_index_finds_behind_small_ones_come_in_pieces() -> None:
    view = view_of(pa.array(["x" * 1_000_000, ""]), in_file=False)
    pieces = view._rows_of([keys_of(view, [YOUNG] * 2000), keys_of(view, [OLD] * 3000)], ["k", "v"], 1 << 20)
    assert sum(map(len, pieces)) == 5000
