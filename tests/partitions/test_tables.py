"""Tables with partitions as their users see them, in a process of their own."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pytest

import marble
from marble.backup.operations import restore
from marble.errors import ConditionError, UsageError
from marble.node import partition_groups

SCHEMA = pa.schema([("customer", pa.int64()), ("id", pa.int64()), ("city", pa.string())])
CUSTOMERS = 40


def orders(first: int, end: int) -> pa.RecordBatch:
    ids = range(first, end)
    columns = {"customer": [i % CUSTOMERS for i in ids], "id": list(ids), "city": [f"city {i % 7}" for i in ids]}
    return pa.record_batch(columns, schema=SCHEMA)


@pytest.fixture
def db(tmp_path: Path) -> Iterator[marble.Database]:
    with marble.open(tmp_path / "data") as found:
        yield found


@pytest.fixture
def table(db: marble.Database) -> marble.Table:
    made = db.create_table("orders", SCHEMA, ["customer", "id"], partitions=5)
    made.write(orders(0, 1000))
    return made


def in_order(rows: pa.RecordBatch) -> list[dict[str, object]]:
    return sorted(rows.to_pylist(), key=lambda row: (row["customer"], row["id"]))


def test_each_row_is_in_one_partition_with_its_customer(table: marble.Table) -> None:
    parts = [
        table.partition(number).scan(["customer"]).to_table().column(0).unique().to_pylist() for number in range(5)
    ]
    assert sorted(customer for part in parts for customer in part) == list(range(CUSTOMERS))


def test_a_transaction_holds_within_a_partition(db: marble.Database, table: marble.Table) -> None:
    with db.transaction() as t:
        t.require(table, (3, 3), equals={"city": "city 3"})
        t.write(table, orders(1003, 1004))  # customer 3 as well
        t.delete(table, [(3, 43)])
    assert table.get((3, 1003)) is not None
    assert table.get((3, 43)) is None

    def write(*tables: marble.Table, first: int, end: int, city: str | None = None) -> None:
        with db.transaction() as t:
            if city is not None:
                t.require(table, (3, 3), equals={"city": city})
            for each in tables:
                t.write(each, orders(first, end))

    with pytest.raises(ConditionError):
        write(table, first=1043, end=1044, city="elsewhere")
    assert table.get((3, 1043)) is None
    write(table, first=2000, end=2040)
    assert table.count_rows() == 1040
    plain = db.create_table("plain", SCHEMA, ["id"])
    write(table, plain, first=3000, end=3001)
    assert plain.count_rows() == 1


@pytest.mark.parametrize("partition_by", [None, marble.ranges], ids=["hashes", "ranges"])
def test_items_are_taken_within_a_partition(db: marble.Database, partition_by: object) -> None:
    stock = db.create_table(
        "stock", pa.schema([("shop", pa.int64()), ("item", pa.string()), ("count", pa.int32())]), ["shop", "item"],
        partitions=3, partition_by=partition_by,
    )  # fmt: skip
    stock.write([{"shop": shop, "item": "pen", "count": shop} for shop in range(9)])
    for shop in range(9):
        with db.transaction() as t:
            t.add(stock, (shop, "pen"), {"count": 1})
        taken = db.sql("update stock set count = count - 5 where shop = ? and item = 'pen' and count >= 5", [shop])
        assert taken["index"][0].is_valid == (shop >= 4)
    assert stock.scan(["count"]).to_table()["count"].to_pylist() == [1, 2, 3, 4, 0, 1, 2, 3, 4]


def test_a_partition_is_a_table_with_changes_of_its_own(db: marble.Database, table: marble.Table) -> None:
    with pytest.raises(UsageError, match=r"follow each table by itself, with Table\.changes\(\)"):
        db.changes([table, db.create_table("apart", SCHEMA, ["customer"], partitions=5)])
    found = [
        row
        for number in range(5)
        for batch in table.partition(number).changes(since=0, timeout_s=0)
        for row in batch.column("id").to_pylist()
    ]
    assert sorted(found) == list(range(1000))
    with pytest.raises(UsageError, match="has no partition 5"):
        table.partition(5)


def test_all_is_there_after_a_restart(tmp_path: Path) -> None:
    with marble.open(tmp_path) as db:
        db.create_table("orders", SCHEMA, ["customer", "id"], partitions=3).write(orders(0, 500))
    with marble.open(tmp_path) as db:
        table = db.table("orders")
        assert table.scan().to_table().to_pylist() == in_order(orders(0, 500))
        assert [place.leader for place in db.partitions("orders")] == [1, 1, 1]


def test_a_dropped_table_leaves_nothing_in_the_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(partition_groups, "DROPPED_S", 0.2)
    pause = threading.Event()

    def left() -> list[str]:
        return [
            path.name
            for folder in ("snapshots", "tables")
            for path in tmp_path.glob(f"data/{folder}/0000*")
            if not path.name.startswith(("00000000-", "00000001-"))
        ]

    with marble.open(tmp_path / "data") as db:
        for _ in range(2):
            table = db.create_table("orders", SCHEMA, ["customer", "id"], partitions=3)
            table.write(orders(0, 500))
            for number in range(3):
                table.partition(number).count_rows()
            db.drop_table("orders")
            with pytest.raises(UsageError):
                table.write(orders(0, 1))
        for _ in range(500):
            if not left():
                break
            pause.wait(0.02)
        assert left() == []
    with marble.open(tmp_path / "data") as db:
        assert db.tables() == []


def test_the_same_definition_is_the_same_table(db: marble.Database, table: marble.Table) -> None:
    again = db.create_table("orders", SCHEMA, ["customer", "id"], partitions=5, exist_ok=True)
    assert again.count_rows() == 1000
    for other in ({"partitions": 6}, {"partitions": 5, "partition_by": ["id"]}, {}):
        with pytest.raises(UsageError, match="differs in schema, key or options"):
            db.create_table("orders", SCHEMA, ["customer", "id"], exist_ok=True, **other)


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        ({"partitions": 0}, "1 to 1,024 partitions"),
        ({"partitions": "4"}, "1 to 1,024 partitions"),
        ({"partitions": 4, "partition_by": "id"}, r"a list of key columns such as \['customer'\]"),
        ({"partitions": 4, "partition_by": ["city"]}, "'city' is none of them"),
        ({"partitions": 4, "replicas": 99}, "1 to 15 replicas"),
        ({"partitions": 4, "replicated": False}, "has no partitions"),
        ({"partition_by": ["id"]}, "say how many"),
    ],
)
def test_a_mistake_is_told_before_anything_is_made(
    db: marble.Database, arguments: dict[str, object], told: str
) -> None:
    with pytest.raises(UsageError, match=told):
        db.create_table("orders", SCHEMA, ["customer", "id"], **arguments)  # type: ignore[arg-type]
    assert db.tables() == []


def test_a_copy_has_all_partitions(db: marble.Database, table: marble.Table, tmp_path: Path) -> None:
    db.checkpoint(tmp_path / "copy")
    restore(tmp_path / "copy", tmp_path / "restored")
    with marble.open(tmp_path / "restored") as restored:
        assert restored.table("orders").scan().to_table().equals(table.scan().to_table())
    assert restore(tmp_path / "copy", tmp_path / "node", "c", {1: "127.0.0.1:5001", 2: "127.0.0.1:5002"}).sound


def test_what_needs_one_log_is_refused(table: marble.Table) -> None:
    with pytest.raises(UsageError, match="indexes of its own"):
        table.scan(at_index=3).to_table()


def test_queries_run_over_all_partitions(db: marble.Database, table: marble.Table) -> None:
    found = db.sql("select city, count(*) as n from orders where customer < 20 group by city order by city")
    assert sum(found.column("n").to_pylist()) == 500
    assert db.sql("select id from orders where customer = 5 and id = 45").to_pylist() == [{"id": 45}]


@pytest.mark.parametrize("partition_by", [None, marble.ranges])
def test_writes_that_go_out_together_fit_into_an_entry(tmp_path: Path, partition_by: object) -> None:
    schema = pa.schema([("id", pa.int64()), ("text", pa.string())])
    with marble.open(tmp_path / "db", max_entry_size=1 << 18) as db:
        table = db.create_table("small", schema, ["id"], partitions=2, partition_by=partition_by)
        table.write(pa.table({"id": range(50_000), "text": ["x" * 100] * 50_000}))
        assert table.count_rows() == 50_000
