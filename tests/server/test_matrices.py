"""Each row keeps its own matrix, whatever takes some rows out of a slice: see `marble.model.selection`."""

from __future__ import annotations

import datetime as dt
from collections.abc import Iterable
from random import Random
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pytest
from nested_columns import some_column, some_field, values_of

import marble
from marble._core.rows import mended
from marble.database import filter_batches
from marble.model.batches import Batches
from marble.model.selection import filter_rows, take_rows

MATRIX = pa.list_(pa.list_(pa.int32(), 2), 3)
SCHEMA = pa.schema(
    [("id", pa.int64()), ("n", pa.int32()), ("at", pa.date32()), ("m", MATRIX), ("in", pa.struct([("m", MATRIX)]))]
)
IS_ODD = pc.bit_wise_and(pc.field("n"), 1) == 1
OPTIONS: dict[str, dict[str, Any]] = {
    "plain": {},
    "divided": {"partitions": 3},
    "ranged": {"partitions": 2, "partition_by": marble.ranges},
    "merged": {"merge": {"n": "max", "m": "last"}, "keep_before": True},
    "kept": {"keep_before": True, "index": ["n"]},
    "expiring": {"ttl": 3600, "ttl_column": "at"},
}


def row(key: int, n: int) -> dict[str, Any]:
    matrix = [[key, n]] * 3
    return {"id": key, "n": n, "at": None if key % 7 else dt.date(2000, 1, 1), "m": matrix, "in": {"m": matrix}}


def sliced(keys: Iterable[int], more: int = 0) -> pa.RecordBatch:
    rows = [row(key, key + more) for key in keys]
    return pa.RecordBatch.from_pylist([row(-1, -1)] * 5 + rows + [row(-1, -1)] * 99, SCHEMA).slice(5, len(rows))


@pytest.mark.slow(sample=3)
@pytest.mark.parametrize("kind", OPTIONS)
def test_rows_are_written_and_read_with_their_own(db: marble.Database, way: str, kind: str) -> None:
    table = db.create_table(f"{kind}_{way}", SCHEMA, ["id"], **OPTIONS[kind])
    table.write(sliced(range(40)))
    table.write_async(sliced([*range(30, 50), 31], 2)).result()
    with db.transaction() as t:
        t.write(table, sliced([3, 4], 2))
        t.write(table, sliced([4, 5], 2))
        t.delete_range(table, between=(10, 11))
    keys = [key for key in range(50) if key not in (10, 11) and (key % 7 or kind != "expiring")]
    rows = [row(key, key + 2 * (key >= 30 or key in (3, 4, 5))) for key in keys]

    def read(*arguments: Any, **how: Any) -> list[dict[str, Any]]:
        return table.scan(*arguments, **how).to_table().to_pylist()

    inner = [each for each in rows if 13 <= each["id"] <= 44]
    assert read() == rows
    assert read(between=(13, 44)) == inner
    assert read(None, IS_ODD, between=(13, 44)) == [each for each in inner if each["n"] % 2]
    assert read(None, IS_ODD, reverse=True, limit=9) == [each for each in rows if each["n"] % 2][:-10:-1]
    assert read(None, pc.field("n") == 23) == [row(23, 23)]
    assert table.get_many([each["id"] for each in inner]).to_pylist() == inner
    assert table.get_many([20, 21, 22]).to_pylist()[::2] == [row(20, 20), row(22, 22)]
    later = table.dataset().filter(pc.field("id") >= 13)
    assert later.take([2, 0]).to_pylist() == [inner[2], inner[0]]
    assert later.sort_by([("id", "descending")]).head(20).to_pylist() == rows[:-21:-1]
    found = db.sql(f"select m from {table.name} where id > 14 and n % 2 = 1 order by id")
    assert found["m"].to_pylist() == [each["m"] for each in rows if each["id"] > 14 and each["n"] % 2]


def test_who_follows_is_given_what_was_there(db: marble.Database, way: str) -> None:
    table = db.create_table(f"followed_{way}", SCHEMA, ["id"], **OPTIONS["merged"])
    since = table.write(sliced(range(1, 7)))
    for keys in ([1, 2], [3, 4, 3], [5, 6]):
        until = table.write(sliced(keys, 2))
    changes = [each for batch in table.changes(since, until=until, before=True) for each in batch.to_pylist()]
    assert len(changes) >= 6
    assert [each["m"] for each in changes] == [row(each["id"], each["n"])["m"] for each in changes]


def test_a_slice_is_found_at_any_depth() -> None:
    rng = Random(1)
    for _ in range(400):
        inner = pa.list_(pa.list_(some_field(rng, "item", rng.choice([0, 0, 1])), 2), 2)
        type_ = rng.choice([inner, pa.list_(inner), pa.struct([("m", inner)]), pa.map_(pa.int32(), inner)])
        column = mended(pa.record_batch({"m": some_column(rng, type_, 3, rng.choice([0, 0, 0.1]))}))["m"]
        values = values_of(column)
        assert take_rows(column, [2, 0]).to_pylist() == [values[2], values[0]]
        assert filter_rows(column, pa.array([False, True, True])).to_pylist() == values[1:]


def test_an_expression_leaves_the_right_ones_of_many() -> None:
    count = 2 * 32_768 + 5  # A plan of Arrow would slice so many.
    values = pa.array([n for n in range(count) for _ in range(6)], pa.int32())
    matrices = pa.FixedSizeListArray.from_arrays(pa.FixedSizeListArray.from_arrays(values, 2), 3)
    rows = pa.record_batch({"n": range(count), "m": matrices})
    [left] = filter_batches(Batches(rows.schema, [rows]), None, IS_ODD)
    assert left["m"].flatten().flatten().to_pylist()[::6] == left["n"].to_pylist() == [*range(1, count, 2)]
