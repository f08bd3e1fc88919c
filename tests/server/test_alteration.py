"""Tables that are altered, through each of the ways to a database."""

from __future__ import annotations

from collections.abc import Iterator

import pyarrow as pa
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
