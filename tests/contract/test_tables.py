"""Creating, finding and dropping tables, and their secondary indexes."""

from __future__ import annotations

from typing import Any

import duckdb
import pyarrow as pa
import pyarrow.compute as pc
import pytest

import marble
from contract.support import PARTITIONS, PEOPLE, Create, ids, people, rows

ORDERS = pa.schema([("id", pa.int64()), ("customer", pa.string()), ("price", pa.float64())])


def order(number: int) -> dict[str, Any]:
    return {"id": number, "customer": f"c{number % 40}", "price": float(number)}


def names(db: marble.Database) -> list[str]:
    return [table.name for table in db.tables()]


def test_a_table_is_created_found_and_dropped(db: marble.Database, create: Create, name: str, kind: str) -> None:
    schema = PEOPLE.with_metadata({"owner": "shop"})
    create(schema, ["id"]).write(people([1]))
    found = db.table(name)
    assert (found.name, found.key, found.schema.metadata) == (name, ("id",), {b"owner": b"shop"})
    assert found.schema == PEOPLE
    assert name in names(db)
    if kind == "partitioned":
        assert found.partitions == len(db.partitions(name)) == PARTITIONS
    db.drop_table(name)
    assert name not in names(db)
    for call in (db.table, db.drop_table):
        with pytest.raises(marble.UsageError, match=name):
            call(name)
    assert rows(create(PEOPLE, ["id"])) == []


def test_exist_ok_accepts_only_the_same_definition(create: Create, name: str) -> None:
    create(PEOPLE, ["id"]).write(people([1]))
    assert ids(create(PEOPLE, ["id"], exist_ok=True)) == [1]
    for schema, key, options in (
        (PEOPLE, ["id"], {}),
        (PEOPLE, ["name"], {"exist_ok": True}),
        (ORDERS, ["id"], {"exist_ok": True}),
        (PEOPLE, ["id"], {"exist_ok": True, "merge": {"name": "max"}}),
    ):
        with pytest.raises(marble.UsageError, match=name):
            create(schema, key, **options)


def test_a_bad_definition_creates_nothing(db: marble.Database, create: Create, name: str) -> None:
    for bad in (
        {"suffix": "/../x"},
        {"key": ["idd"]},
        {"key": []},
        {"schema": "no schema"},
        {"schema": pa.schema({"id": pa.list_(pa.int8())})},
        {"schema": pa.schema({"id": pa.int8(), "_marble_x": pa.int8()})},
        {"index": ["cusomer"]},
        {"index": [["customer"], ["id"]]},
        {"index": "customer"},
        {"merge": {"price": "avg"}},
        {"merge": {"id": "max"}},
        {"merge": {"customer": "sum"}},
        {"ttl": 5},
        {"ttl": 5, "ttl_column": "customer"},
        {"compression": "gzip"},
        {"partitions": 0},
        {"partitions": 2, "partition_by": ["price"]},
    ):
        with pytest.raises(marble.UsageError):
            create(**{"schema": ORDERS, "key": ["id"]} | bad)
    assert [each for each in names(db) if each.startswith(name)] == []


def test_clients_and_workers_have_no_unreplicated_tables(db: marble.Database, name: str, kind: str) -> None:
    if kind != "embedded":
        with pytest.raises(marble.UsageError):
            db.create_table(name, PEOPLE, ["id"], replicated=False)
        return
    table = db.create_table(name, PEOPLE, ["id"], replicated=False)
    table.write(people(range(3)))
    table.delete(1)
    assert ids(db.table(name)) == [0, 2]


def test_a_secondary_index_gives_the_rows_of_a_plain_scan(db: marble.Database, create: Create, name: str) -> None:
    create(ORDERS, ["id"]).write([order(number) for number in range(200)])
    db.create_index(name, ["customer"])
    table, asked = db.table(name), pc.field("customer") == "c7"
    assert ids(table, asked) == [7, 47, 87, 127, 167]
    table.write({"id": 47, "customer": "c8", "price": 0.0})
    table.delete(87)
    expected = [order(number) for number in (7, 127, 167)]
    assert rows(table, None, asked) == expected
    assert rows(table, ["id"], asked, reverse=True, limit=1) == [{"id": 167}]
    assert db.sql(f"select * from {name} where customer = ? order by id", ["c7"]).to_pylist() == expected
    either = duckdb.connect().from_arrow(table.dataset()).filter("customer in ('c7', 'c8')")
    assert either.aggregate("count(*)").fetchall() == [(9,)]
    db.sql(f"update {name} set price = 1 where customer = 'c7'")
    expected = [row | {"price": 1.0} for row in expected]
    assert rows(table, None, asked) == expected
    db.drop_index(name, ["customer"])
    assert rows(table, None, asked) == expected


def test_no_row_is_among_no_values(create: Create) -> None:
    table = create(ORDERS, ["id"], index=["customer"])
    table.write([order(number) for number in range(200)])
    among_none = pc.field("customer").isin(pa.array([], pa.string()))
    assert ids(table, among_none) == ids(table, among_none & (pc.field("customer") >= "c7")) == []
    assert ids(table, ~among_none) == list(range(200))


def test_a_secondary_index_is_created_and_dropped_once(db: marble.Database, create: Create, name: str) -> None:
    create(ORDERS, ["id"], index=["price"])
    with pytest.raises(marble.UsageError, match="price"):
        db.create_index(name, ["price"])
    db.create_index(name, ["price"], exist_ok=True)
    db.drop_index(name, ["price"])
    with pytest.raises(marble.UsageError, match="price"):
        db.drop_index(name, ["price"])
    for columns in (["cusomer"], "customer", [], ["id"]):
        with pytest.raises(marble.UsageError):
            db.create_index(name, columns)
