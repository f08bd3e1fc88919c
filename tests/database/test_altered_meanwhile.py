"""Datasets and statements of SQL know a table's columns before they read its rows, and somebody may alter it between."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import duckdb
import pyarrow as pa
import pytest

import marble
from marble.database import sql_changes
from marble.router.partitioned import PartitionedRoute
from marble.router.route import GroupRoute

SCHEMA = pa.schema([("id", pa.int64()), pa.field("a", pa.int32(), nullable=False), ("b", pa.int32())])
ROWS = [(0, 10, 20), (1, 11, 21), (2, 12, 22)]


@pytest.fixture
def db(tmp_path: Path) -> Iterator[marble.Database]:
    with marble.open(tmp_path / "db", retention=100) as found:
        yield found


@pytest.fixture(params=[None, 2], ids=["whole", "partitions"])
def table(request: pytest.FixtureRequest, db: marble.Database) -> marble.Table:
    made = db.create_table("t", SCHEMA, ["id"], partitions=request.param)
    made.write([dict(zip(SCHEMA.names, row, strict=True)) for row in ROWS])
    return made


def by_duckdb(dataset: object, columns: str = "*") -> list[tuple[object, ...]]:
    with duckdb.connect() as connection:
        return connection.register("t", dataset).execute(f"select {columns} from t order by id").fetchall()


@pytest.mark.parametrize(
    "change", [{"add": {"c": pa.int64()}}, {"widen": {"a": pa.int64()}}, {"widen": {"a": pa.float64()}}], ids=str
)
def test_a_dataset_keeps_its_columns(table: marble.Table, change: dict[str, Any]) -> None:
    dataset = table.dataset()
    table.alter(**change)
    assert by_duckdb(dataset) == ROWS
    assert dataset.to_table().schema == dataset.schema


@pytest.mark.parametrize(
    ("change", "row"),
    [
        ({"drop": ["a"], "add": {"c": pa.int32()}}, {"c": 1}),
        ({"rename": {"a": "c"}}, {"c": 1}),
        ({"widen": {"a": pa.int64()}}, {"a": 2**40}),
        ({"widen": {"a": pa.field("a", pa.int32(), nullable=True)}}, {"a": None}),
    ],
    ids=["replaced", "renamed", "too large", "null"],
)
def test_what_a_dataset_cannot_show_is_an_error(
    table: marble.Table, change: dict[str, Any], row: dict[str, Any]
) -> None:
    dataset = table.dataset()
    table.alter(**change)
    table.write({"id": 2, "b": 22, **row})
    with pytest.raises(duckdb.Error, match="other columns than its dataset"):
        by_duckdb(dataset)
    assert by_duckdb(dataset, "b") == [(20,), (21,), (22,)]


def test_a_dataset_of_a_past_state_has_its_columns(db: marble.Database) -> None:
    table = db.create_table("t", SCHEMA, ["id"])
    index = table.write({"id": 0, "a": 10, "b": 20})
    table.alter(drop=["a"], add={"c": pa.string()})
    assert table.dataset(at_index=index).schema.names == SCHEMA.names
    assert by_duckdb(table.dataset(at_index=index)) == ROWS[:1]


def before_a_read(
    monkeypatch: pytest.MonkeyPatch, table: marble.Table, act: Callable[[], object], number: int = 0
) -> None:
    """Of those by which a statement fetches the rows that it changes."""
    route = PartitionedRoute if table.partitions else GroupRoute
    read, reads = route.get_many, iter(range(1000))

    def late(*given: Any) -> Any:
        if next(reads) == number:
            act()
        return read(*given)

    monkeypatch.setattr(route, "get_many", late)


@pytest.mark.parametrize(
    "statement",
    [
        "update t set b = b * 2 where a = 11",
        "update t set b = b * 2 where id = 1 returning b",
        "insert into t (id, a, b) values (1, 0, 21) on conflict do update set b = t.b + excluded.b",
    ],
)
def test_a_change_begins_anew_and_loses_no_new_value(
    db: marble.Database, table: marble.Table, monkeypatch: pytest.MonkeyPatch, statement: str
) -> None:
    def alter() -> None:
        table.alter(add={"c": pa.string()})
        table.write({"id": 1, "a": 11, "b": 21, "c": "new"})

    before_a_read(monkeypatch, table, alter)
    db.sql(statement)
    assert table.get(1) == {"id": 1, "a": 11, "b": 42, "c": "new"}


def test_a_change_that_has_read_some_rows_begins_again(
    db: marble.Database, table: marble.Table, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sql_changes, "FIRST_ROWS", 1)
    before_a_read(monkeypatch, table, lambda: table.alter(add={"c": pa.string()}), 1)
    db.sql("update t set b = b + 100 where a > 0")
    assert sum(table.scan().to_table()["b"].to_pylist()) == 20 + 21 + 22 + 300
