"""Altering columns, and programs that still write an earlier schema version."""

from __future__ import annotations

from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pytest

import marble
from contract.support import PEOPLE, WAIT_S, Create, follow, ids, people, position, rows

SCHEMA = pa.schema([("id", pa.int64()), ("price", pa.int32()), ("city", pa.string())])
TEXT = pa.string()


def orders(*keys: int) -> pa.RecordBatch:
    return pa.record_batch([keys, keys, [f"c{key}" for key in keys]], schema=SCHEMA)


def test_an_earlier_schema_version_still_writes(db: marble.Database, create: Create, name: str) -> None:
    table = create(SCHEMA, ["id"])
    late = db.table(name)
    late.write(orders(1))
    table.alter(add={"note": TEXT}, default={"note": "-"}, rename={"city": "town"}, widen={"price": pa.int64()})
    for key in (2, 3):
        late.write(orders(key))
    table.write(pa.table({"id": [4], "price": [2**40], "town": ["c4"]}))
    expected = [{"id": key, "price": key, "town": f"c{key}", "note": "-"} for key in (1, 2, 3)]
    expected.append({"id": 4, "price": 2**40, "town": "c4", "note": "-"})
    assert rows(table) == rows(late) == expected
    assert [late.get(1), *table.get_many([4]).to_pylist()] == [expected[0], expected[3]]
    assert ids(table, (pc.field("price") > 2) & (pc.field("note") == "-")) == [3, 4]
    with db.transaction() as t:
        t.require(late, 1, equals={"city": "c1"})
        t.write(late, orders(5))
        t.write(name, pa.table({"id": [6], "price": [6], "town": ["c6"], "note": ["x"]}))
    assert db.table(name).count_rows() == 6
    with pytest.raises(marble.UsageError, match="city"):
        db.table(name).write(orders(7))
    create(SCHEMA, ["id"], exist_ok=True).write(orders(7))
    assert table.get(7) == {"id": 7, "price": 7, "town": "c7", "note": "-"}


def test_a_column_added_under_a_dropped_name_is_a_new_one(db: marble.Database, create: Create, name: str) -> None:
    table = create(SCHEMA, ["id"])
    late = db.table(name)
    late.write(orders(1))
    table.alter(drop=["price"])
    table.alter(add={"price": pa.int32()}, default={"price": -1})
    for key in (2, 3, 4):
        late.write(orders(key))
    late.write_async(orders(5)).result(WAIT_S)
    with db.transaction() as t:
        t.write(late, orders(6))
    table.write(pa.table({"id": [7], "city": ["c7"], "price": [7]}, schema=table.schema))
    db.table(name).write(orders(8))
    assert [row["price"] for row in rows(table)] == [-1] * 6 + [7, 8]


def test_a_bad_alteration_changes_nothing(db: marble.Database, create: Create, name: str) -> None:
    schema = SCHEMA.append(pa.field("large", pa.int64()))
    table = create(schema, ["id"])
    table.write([{"id": key, "price": 1, "city": "x", "large": 2**53 - 8 + key} for key in range(10)])
    before = rows(table)
    for bad, named in (
        ({"drop": ["id"]}, "id"),
        ({"drop": ["nope"]}, "nope"),
        ({"add": {"city": pa.int8()}}, "city"),
        ({"add": {"more": pa.int8()}, "default": {"more": 1.5}}, "more"),
        ({"add": {"more": pa.field("more", TEXT, nullable=False)}}, "more"),
        ({"rename": {"city": "price"}}, "price"),
        ({"widen": {"price": pa.int8()}}, "price"),
        ({"widen": {"large": pa.float64()}}, "large"),
    ):
        with pytest.raises(marble.UsageError, match=named):
            table.alter(**bad)
    assert (db.table(name).schema, rows(table)) == (schema, before)


def test_the_feed_shows_where_the_columns_change(create: Create) -> None:
    table = create(SCHEMA, ["id"])
    since = position(table)
    table.write(orders(1))
    table.alter(drop=["price"])
    table.alter(add={"price": TEXT})
    table.write({"id": 1, "city": "c2", "price": "x"})
    partition = table.partition_of(1) if table.partitions > 1 else None
    changes = [row for row in follow(table, since)[0] if row.get("_marble_partition") == partition]
    found = [(row["_marble_operation"], row.get("price", "absent")) for row in changes]
    assert found == [("write", 1), ("alter", "absent"), ("alter", None), ("write", "x")]


def test_two_schema_versions_keep_one_order(db: marble.Database, create: Create, kind: str) -> None:
    old = create(PEOPLE, ["id"])
    new = db.table(old.name)
    new.alter(add={"note": TEXT})
    for first, then in ((old, new), (new, old)):
        for change, left in (
            (lambda table: table.write(people([0], "last")), "last0"),
            (lambda table: table.write_async(people([0], "last")).result(WAIT_S), "last0"),
            (lambda table: table.delete(0), None),
            (lambda table: table.delete_range(prefix=0), None),
        ):
            written = [first.write_async(people([0], str(number))) for number in range(100)]
            if kind == "asyncio" and left is None:  # Tasks keep an order only among plain writes.
                written[-1].result(WAIT_S)
            change(then)
            for future in written:
                future.result(WAIT_S)
            assert [(table.get(0) or {}).get("name") for table in (old, new)] == [left, left]


def test_each_release_may_repeat_its_alterations_at_start(create: Create) -> None:
    first = pa.schema({"id": pa.int64(), "a": TEXT})
    lines: list[dict[str, Any]] = [{"add": {"b": TEXT}}, {"drop": ["a"]}, {"rename": {"b": "a"}}, {"add": {"b": TEXT}}]

    def start(release: int) -> marble.Table:
        table = create(first, ["id"], exist_ok=True)
        for line in lines[:release]:
            table.alter(**line, exist_ok=True)
        return table

    for release, columns in enumerate((["a", "b"], ["b"], ["a"], ["a", "b"]), 1):
        row = {"id": 1} | {column: f"{column}{release}" for column in columns}
        start(release).write(row)
        start(release - 1)  # A worker of the previous release restarts.
        assert start(release).get(1) == row


def test_a_drop_that_found_nothing_spares_a_later_column_of_that_name(create: Create) -> None:
    for start in range(2):
        table = create(pa.schema({"id": pa.int64(), "a": TEXT}), ["id"], exist_ok=True)
        table.alter(drop=["b"], exist_ok=True)
        table.alter(rename={"a": "b"}, exist_ok=True)
        table.write({"id": start, "b": "kept"})
    assert table.get(0) == {"id": 0, "b": "kept"}


def test_a_table_that_was_looked_up_alters_the_present_columns(db: marble.Database, create: Create, name: str) -> None:
    first = pa.schema({"id": pa.int64(), "a": TEXT, "b": TEXT})
    create(first, ["id"]).alter(drop=["a"])
    db.table(name).alter(add={"a": TEXT})
    create(first, ["id"], exist_ok=True, index=["b"])
    db.table(name).alter(drop=["a"], exist_ok=True)
    assert db.table(name).schema.names == ["id", "b"]
