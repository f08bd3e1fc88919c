"""`update` sets the given columns and leaves the others."""

from __future__ import annotations

import pyarrow as pa
import pytest

import marble
from contract.support import Create, follow, position, rows

SCHEMA = pa.schema([("name", pa.string()), ("id", pa.int64()), ("n", pa.int64()), ("tags", pa.list_(pa.string()))])


@pytest.fixture
def table(create: Create) -> marble.Table:
    table = create(SCHEMA, ["id"], keep_before=True, index=["n"])
    table.write([{"id": id_, "name": "old", "n": id_, "tags": ["a"]} for id_ in range(4)])
    return table


def test_it_sets_values_and_nulls_and_makes_missing_rows(table: marble.Table) -> None:
    table.update(pa.table({"n": [7, None, 8, 9], "id": [0, 1, 0, 5]}))
    table.update([{"id": 2, "name": None}, {"id": 3, "tags": []}])
    assert [[*row.values()] for row in rows(table)] == [
        ["old", 0, 8, ["a"]],
        ["old", 1, None, ["a"]],
        [None, 2, 2, ["a"]],
        ["old", 3, 3, []],
        [None, 5, 9, None],
    ]
    assert rows(table, ["id"], pa.compute.field("n") == 8) == [{"id": 0}]


def test_a_block_sees_its_updates_in_order(db: marble.Database, table: marble.Table) -> None:
    with db.transaction() as t:
        t.update(table, {"id": 0, "n": 10})
        t.delete(table, 1)
        t.update(table, pa.table({"id": [0, 1], "name": ["new", "new"]}))
        seen = t.scan(table, limit=2).to_table().to_pylist()
    assert seen == rows(table, limit=2)
    assert [[*row.values()] for row in seen] == [["new", 0, 10, ["a"]], ["new", 1, None, None]]


@pytest.mark.parametrize("before", [False, True])
def test_subscribers_get_whole_rows(table: marble.Table, before: bool) -> None:
    since = position(table)
    table.update(pa.table({"id": [2, 2], "n": [5, 6]}))
    found = follow(table, since, before=before)[0]
    assert [(row["_marble_operation"], row["name"], row["n"]) for row in found] == [("write", "old", n) for n in (5, 6)]
    assert not before or [row["_marble_before"]["n"] for row in found] == [2, 5]


def test_a_new_row_gets_defaults_and_needs_required_columns(db: marble.Database, create: Create) -> None:
    table = create(pa.schema([("id", pa.int64()), ("n", pa.int64()), pa.field("name", pa.string(), False)]), ["id"])
    stale = db.table(table.name)
    table.alter(add={"kind": pa.string()}, default={"kind": "plain"}, rename={"n": "m"})
    stale.update({"id": 1, "name": "a", "n": 1})
    with pytest.raises(marble.UsageError, match="'name' must not be null"):
        table.update(pa.table({"id": range(1, 9), "m": range(2, 10)}))
    assert rows(table) == [{"id": 1, "m": 1, "name": "a", "kind": "plain"}]


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ({"id": 1}, "at least one other column"),
        ({"n": 1}, "'id' is missing"),
        ({"id": 1, "nam": "x"}, "did you mean 'name'"),
        ({"id": 1, "n": "x"}, "must be int64"),
        ({"id": None, "n": 1}, "is in the key and is null"),
        ([1], "a dict for each"),
    ],
)
def test_mistakes_are_named(table: marble.Table, data: object, message: str) -> None:
    with pytest.raises(marble.UsageError, match=message):
        table.update(data)


def test_merged_tables_refuse_it(create: Create) -> None:
    with pytest.raises(marble.UsageError, match="merge operators"):
        create(SCHEMA, ["id"], merge={"n": "sum"}).update({"id": 1, "name": "x"})
