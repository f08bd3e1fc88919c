"""A column may be null although a field in it must not be. Arrow casts no such column, not even to its own type."""

from __future__ import annotations

from typing import Any

import pyarrow as pa
import pytest

import marble
from marble.database.shown_values import as_python

VECTOR = pa.list_(pa.field("item", pa.float32(), nullable=False), 2)
SCHEMA = pa.schema([("id", pa.int64()), ("n", pa.int64()), ("vector", VECTOR)])
ROWS = [{"id": 1, "n": 1, "vector": None}, {"id": 2, "n": 1, "vector": [1.0, 2.0]}]


def rows_of(table: marble.Table) -> list[dict[str, Any]]:
    return table.scan().to_table().to_pylist()


@pytest.mark.parametrize("more", [0, 5000])
def test_such_rows_are_merged(db: marble.Database, way: str, more: int) -> None:
    """By kernels, and with many others by Python."""
    table = db.create_table(f"merged_{way}{more}", SCHEMA, ["id"], merge={"n": "sum"}, keep_before=True)
    since = table.write(ROWS)
    until = table.write([*ROWS, *({**ROWS[1], "id": 3 + key} for key in range(more))])
    assert rows_of(table)[:2] == [{**row, "n": 2} for row in ROWS]
    changes = pa.Table.from_batches(table.changes(since, until=until, before=True)).sort_by("id")
    assert changes["n"].to_pylist()[:2] == [2, 2]


def test_sql_changes_them(db: marble.Database, way: str) -> None:
    table = db.create_table(name := f"changed_{way}", SCHEMA, ["id"])
    table.write(ROWS)
    assert db.sql(f"update {name} set n = n + 1 where n = 1 returning *").to_pylist() == rows_of(table)
    db.sql(f"insert into {name} select * from {name} on conflict do update set n = excluded.n + 1")
    assert rows_of(table) == [{**row, "n": 3} for row in ROWS]


def test_they_are_read_beside_what_is_cast(db: marble.Database, way: str) -> None:
    """SQL knows float16 as float32, and a terminal nanoseconds as text."""
    both = pa.struct([("half", pa.float16()), ("at", pa.timestamp("ns")), ("vector", VECTOR)])
    rows = pa.record_batch({"id": [1], "both": pa.array([{"half": 0.5, "at": 1, "vector": None}], both)})
    db.create_table(f"beside_{way}", rows.schema, ["id"]).write(rows)
    [read] = db.sql(f"select * from beside_{way}")["both"].chunks
    assert as_python(read) == as_python(rows["both"])
    assert as_python(read) == [{"half": 0.5, "at": "1970-01-01 00:00:00.000000001", "vector": None}]


def test_lists_of_them_come_in_another_spelling(db: marble.Database, way: str) -> None:
    table = db.create_table(f"spelled_{way}", pa.schema([("id", pa.int64()), ("all", pa.list_(VECTOR))]), ["id"])
    table.write(pa.record_batch({"id": [1], "all": pa.array([[None, [1, 2]]], pa.large_list(VECTOR))}))
    assert rows_of(table) == [{"id": 1, "all": [None, [1.0, 2.0]]}]
