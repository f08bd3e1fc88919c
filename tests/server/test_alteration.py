"""Tables that are altered, through each of the ways to a database."""

from __future__ import annotations

from collections.abc import Iterator

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.flight as flight
import pytest
from server.cluster import SCHEMA as SERVED
from server.cluster import WAIT_S, Cluster, refused

import marble
from marble.database import Database, Table
from marble.errors import UsageError
from marble.model.changes import OPERATION
from marble.transport.wire.calls import call_options

SCHEMA = pa.schema([("id", pa.int64()), ("price", pa.int32()), ("city", pa.string())])


@pytest.fixture
def orders(db: Database) -> Iterator[Table]:
    table = db.create_table("orders", SCHEMA, ["id"])
    yield table
    db.drop_table("orders")


def rows(*ids: int) -> pa.RecordBatch:
    return pa.record_batch([ids, ids, [f"c{id_}" for id_ in ids]], schema=SCHEMA)


def test_whoever_knows_other_columns_goes_on(db: Database, orders: Table) -> None:
    late = db.table("orders")
    first = late.write(rows(1))
    index = orders.alter(
        add={"note": pa.string()}, default={"note": "-"}, rename={"city": "town"}, widen={"price": pa.int64()}
    )
    assert index > first
    for id_ in (2, 3):
        late.write(rows(id_))
    orders.write(pa.table({"id": [4], "price": [2**40], "town": ["c4"]}))
    expected = [{"id": id_, "price": id_, "town": f"c{id_}", "note": "-"} for id_ in (1, 2, 3)]
    expected.append({"id": 4, "price": 2**40, "town": "c4", "note": "-"})
    assert orders.scan().to_table().to_pylist() == late.scan().to_table().to_pylist() == expected
    assert [late.get(1), *orders.get_many([4]).to_pylist()] == [expected[0], expected[3]]
    assert orders.scan(["id"], (pc.field("price") > 2) & (pc.field("note") == "-")).to_table()["id"].to_pylist() == [
        3,
        4,
    ]
    with db.transaction() as t:
        t.require(late, 1, equals={"city": "c1"})
        t.write(late, rows(5))
        t.write("orders", pa.table({"id": [6], "price": [6], "town": ["c6"], "note": ["x"]}))
    assert db.table("orders").count_rows() == 6
    with pytest.raises(UsageError, match="renamed or dropped"):
        db.table("orders").write(rows(7))
    db.create_table("orders", SCHEMA, ["id"], exist_ok=True).write(rows(7))
    assert orders.get(7) == {"id": 7, "price": 7, "town": "c7", "note": "-"}
    with pytest.raises(UsageError, match="is in the key, which stays as it is"):
        orders.alter(drop=["id"])


def test_a_late_write_leaves_a_new_column_alone_that_has_the_name_of_a_dropped_one(db: Database, orders: Table) -> None:
    late = db.table("orders")
    late.write(rows(1))
    orders.alter(drop=["price"])
    orders.alter(add={"price": SCHEMA.field("price").type}, default={"price": -1})
    for id_ in (2, 3, 4):
        late.write(rows(id_))
    late.write_async(rows(5)).result(WAIT_S)
    with db.transaction() as t:
        t.write(late, rows(6))
    orders.write(pa.table({"id": [7], "city": ["c7"], "price": [7]}, schema=orders.schema))
    db.table("orders").write(rows(8))  # Whoever looks it up anew means the columns of now.
    found = orders.scan(["id", "price"]).to_table()
    assert dict(zip(*found.to_pydict().values(), strict=True)) == {**dict.fromkeys(range(1, 7), -1), 7: 7, 8: 8}


def test_a_stream_of_rows_may_name_the_definition_that_it_knows(shared: Cluster, table: str, node: int) -> None:
    def put(id_: int, **known: int) -> None:
        options = call_options(WAIT_S, **known)
        writer, _ = shared.client(node).do_put(flight.FlightDescriptor.for_path(table), SERVED, options)
        writer.write_batch(pa.record_batch([[id_], ["x"]], schema=SERVED))
        writer.close()

    with marble.connect("grpc://" + ",".join(shared.config.endpoints.values()), timeout_s=WAIT_S) as db:
        late, now = db.table(table), db.table(table)
        now.alter(drop=["name"])
        now.alter(add={"name": pa.string()})
        put(1, definition=late.info.id)
        put(2, definition=now.info.id)
        put(3, definition=10**9)
        put(4)
        assert now.scan().to_table()["name"].to_pylist() == [None, "x", "x", "x"]
    with refused(UsageError, "marble-definition must be one number"):
        put(5, definition=-1)


def test_changes_say_where_the_columns_change(db: Database, orders: Table) -> None:
    first = orders.write(rows(1))
    orders.alter(drop=["price"])
    orders.alter(add={"price": pa.string()})
    last = orders.write(pa.table({"id": [2], "city": ["c2"], "price": ["x"]}))
    found = [
        (row[OPERATION], row.get("price"))
        for batch in orders.changes(first - 1, until=last)
        for row in batch.to_pylist()
    ]
    assert found == [("write", 1), ("alter", None), ("alter", None), ("write", "x")]
    with db.changes(["orders"], first, until=last) as changes:
        assert [batches["orders"].schema.names[:-4] for batches in changes] == [
            ["id", "city"],
            ["id", "city", "price"],
            ["id", "city", "price"],
        ]
