"""Indexes as a user makes them, through each of the three ways to a database."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import duckdb
import pyarrow as pa
import pyarrow.compute as pc
import pytest
from server.cluster import WAIT_S

import marble
import marble.aio
from marble.database import Database, Table
from marble.errors import UsageError
from marble.lsm.tree import TableData

ORDERS = pa.schema([("id", pa.int64()), ("customer", pa.string()), ("price", pa.float64())])


@pytest.fixture
def used(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """Whether an index helped, for each scan of a table that has one."""
    found: list[bool] = []
    keys_for = TableData.keys_for

    def watch(*arguments: Any) -> Any:
        keys = keys_for(*arguments)
        found.append(keys is not None)
        return keys

    monkeypatch.setattr(TableData, "keys_for", watch)
    return found


@pytest.fixture
def orders(db: Database) -> Iterator[Table]:
    table = db.create_table("orders", ORDERS, ["id"])
    table.write([order(number) for number in range(200)])
    yield table
    db.drop_table("orders")


def order(number: int) -> dict[str, Any]:
    return {"id": number, "customer": f"c{number % 40}", "price": float(number)}


def test_rows_are_found_by_another_column(db: Database, orders: Table, used: list[bool]) -> None:
    expected = [order(number) for number in range(7, 200, 40)]
    asked = pc.field("customer") == "c7"
    assert orders.scan(filter=asked).to_table().to_pylist() == expected
    assert used == []
    db.create_index("orders", ["customer"])
    orders = db.table("orders")
    orders.write({"id": 47, "customer": "c8", "price": 0.0})
    orders.delete(87)
    expected = [row for row in expected if row["id"] not in (47, 87)]
    assert orders.scan(filter=asked).to_table().to_pylist() == expected
    assert orders.scan(["id"], asked, reverse=True, limit=1).to_table().to_pylist() == [{"id": 167}]
    assert db.sql("select * from orders where customer = ? order by id", ["c7"]).to_pylist() == expected
    dataset = db.table("orders").dataset()
    assert duckdb.from_arrow(dataset).filter("customer in ('c7', 'c8')").aggregate("count(*)").fetchall() == [(9,)]
    assert db.sql("update orders set price = 1 where customer = 'c7'")["index"][0].as_py()
    assert orders.get(7) == order(7) | {"price": 1.0}
    assert len(used) >= 5
    assert all(used)
    db.drop_index("orders", ["customer"])
    used.clear()
    assert orders.scan(["id"], asked).to_table().num_rows == 3
    assert used == []


def test_indexes_are_made_and_dropped_once(db: Database, orders: Table) -> None:
    db.create_index("orders", ["customer", "price"])
    with pytest.raises(UsageError, match=r"has an index of \['customer', 'price'\] already"):
        db.create_index("orders", ["customer", "price"])
    db.create_index("orders", ["customer", "price"], exist_ok=True)
    assert db.table("orders").info.indexes == (("customer", "price"),)
    again = db.create_table("orders", ORDERS, ["id"], exist_ok=True, index=[["price"], ["customer", "price"]])
    assert again.info.indexes == (("customer", "price"), ("price",))
    db.drop_index("orders", ["customer", "price"])
    with pytest.raises(UsageError, match=r"no index of \['customer', 'price'\]; it has \[\['price'\]\]"):
        db.drop_index("orders", ["customer", "price"])
    for columns, why in (
        (["cusomer"], "did you mean 'customer'"),
        ("customer", "a list of columns"),
        ([], "a list of columns"),
        (["id"], "sorted by"),
    ):
        with pytest.raises(UsageError, match=why):
            db.create_index("orders", columns)
    with pytest.raises(UsageError, match="a write looks at no other rows: keep a second table"):
        db.create_index("orders", ["customer"], unique=True)


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"index": ["cusomer"]}, "did you mean 'customer'"),
        ({"index": [["customer"], ["id"]]}, "sorted by"),
        ({"index": "customer"}, "a list of columns"),
        ({"index": True}, "a list of columns"),
        ({"merge": "sum"}, "operators by column"),
        ({"merge": ["price"]}, "operators by column"),
        ({"partitions": 2, "partition_by": 1}, "a list of key columns"),
    ],
)
def test_a_table_that_is_refused_is_not_made(db: Database, options: dict[str, Any], why: str) -> None:
    with pytest.raises(UsageError, match=why):
        db.create_table("refused", ORDERS, ["id"], **options)
    assert "refused" not in [info.name for info in db.tables()]


def test_a_table_without_its_index_is_not_called_undone(db: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object, **__: object) -> bool:
        raise marble.UnavailableError("no leader")

    with monkeypatch.context() as patched:
        patched.setattr(Database, "_index", refuse)
        with pytest.raises(marble.OutcomeUnknownError, match="ask again with exist_ok=True"):
            db.create_table("late", ORDERS, ["id"], index=["price"])
    assert db.create_table("late", ORDERS, ["id"], index=["price"], exist_ok=True).info.indexes == (("price",),)
    db.drop_table("late")


def test_an_index_is_there_after_a_restart(tmp_path: Path, used: list[bool]) -> None:
    with marble.open(tmp_path) as db:
        table = db.create_table("orders", ORDERS, ["id"], index=["customer"])
        table.write([order(number) for number in range(200)])
        db.checkpoint(tmp_path / "copy")
        table.write(order(1007))
    for place in (tmp_path, tmp_path / "copy"):
        with marble.open(place) as db:
            found = db.table("orders").scan(["id"], pc.field("customer") == "c7").to_table().num_rows
            assert found == (6 if place == tmp_path else 5)
    assert used == [True, True]


@pytest.mark.parametrize("partition_by", [None, marble.ranges], ids=["hashes", "ranges"])
def test_partitions_have_the_indexes_of_their_table(tmp_path: Path, used: list[bool], partition_by: Any) -> None:
    with marble.open(tmp_path) as db:
        table = db.create_table("orders", ORDERS, ["id"], partitions=3, partition_by=partition_by, index=["customer"])
        table.write([order(number) for number in range(200)])
        parts = 3 if partition_by is None else 1
        deadline = time.monotonic() + WAIT_S
        while used[-parts:] != [True] * parts:
            assert time.monotonic() < deadline
            assert table.scan(["id"], pc.field("customer") == "c7").to_table()["id"].to_pylist() == [*range(7, 200, 40)]


def test_with_asyncio(used: list[bool]) -> None:
    async def main() -> None:
        async with marble.aio.connect(":memory:") as db:
            table = await db.create_table("orders", ORDERS, ["id"], index=["price"])
            await db.create_index("orders", ["customer"])
            await table.write([order(number) for number in range(200)])
            assert await table.scan(filter=pc.field("customer") == "c7").count_rows() == 5
            await db.drop_index("orders", ["price"])
            async with db.transaction() as t:
                t.require(table, 7, at_least={"price": 7})
                t.add(table, 7, {"price": -7})
            assert await table.get(7) == order(7) | {"price": 0.0}

    asyncio.run(main())
    assert all(used)
