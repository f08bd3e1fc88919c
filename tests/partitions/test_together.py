"""Tables that lie together: in the same groups, so that a transaction goes over all of them."""

from __future__ import annotations

import itertools
import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pyarrow as pa
import pytest
from aio.running import run

import marble
import marble.aio
from marble.backup.operations import backup, restore
from marble.commands.cli import main
from marble.commands.table_list import list_tables
from marble.errors import ConditionError, UsageError

ORDERS = pa.schema([("customer", pa.int64()), ("id", pa.int64()), ("city", pa.string())])
OFFSETS = pa.schema([("source", pa.string()), ("customer", pa.int64()), ("offset", pa.int64())])
CUSTOMERS = range(40)


@pytest.fixture
def place(tmp_path: Path) -> Path:
    return tmp_path / "data"


@pytest.fixture
def db(place: Path) -> Iterator[marble.Database]:
    with marble.open(place) as found:
        yield found


@pytest.fixture
def orders(db: marble.Database) -> marble.Table:
    return db.create_table("orders", ORDERS, ["customer", "id"], partitions=5)


@pytest.fixture
def offsets(db: marble.Database, orders: marble.Table) -> marble.Table:
    return db.create_table("offsets", OFFSETS, ["source", "customer"], together_with=orders)


def fill(orders: marble.Table, offsets: marble.Table) -> None:
    orders.write([{"customer": each, "id": 1, "city": f"city {each}"} for each in CUSTOMERS])
    offsets.write([{"customer": each, "source": "shop", "offset": each} for each in CUSTOMERS])


def check_filled(db: marble.Database) -> None:
    """All rows are there, and those of one customer in one partition of both tables."""
    orders, offsets = db.table("orders"), db.table("offsets")
    assert orders.get((7, 1)) == {"customer": 7, "id": 1, "city": "city 7"}
    assert offsets.get(("shop", 7)) == {"customer": 7, "source": "shop", "offset": 7}
    assert orders.count_rows() == offsets.count_rows() == len(CUSTOMERS)
    for number in range(5):
        here = [
            set(table.partition(number).scan(["customer"]).to_table()[0].to_pylist()) for table in (orders, offsets)
        ]
        assert here[0] == here[1]
        assert here[0]


def test_equal_values_lie_together(db: marble.Database, orders: marble.Table, offsets: marble.Table) -> None:
    assert offsets.partitions == 5
    assert db.status()["partitions"] == 5, "the groups of both tables"
    fill(orders, offsets)
    check_filled(db)
    assert db.partitions("offsets") == db.partitions("orders")
    db.create_table("own", ORDERS, ["id"], replicated=False)  # With the id that orders has.
    shown = {line.split()[0]: line for line in list_tables(db, "here").lines}
    assert shown["orders"].endswith(" 5")
    assert shown["offsets"].endswith(" 5 with orders")
    db.drop_table("offsets")
    db.drop_table("orders")
    assert not any(line.startswith("o") and "own" not in line for line in list_tables(db, "here").lines)


def test_they_are_there_after_a_restart(place: Path) -> None:
    with marble.open(place) as db:
        orders = db.create_table("orders", ORDERS, ["customer", "id"], partitions=5)
        fill(orders, db.create_table("offsets", OFFSETS, ["source", "customer"], together_with="orders"))
    with marble.open(place, snapshot_distance=1) as db:
        check_filled(db)
        db.table("orders").write([{"customer": each, "id": 1, "city": f"city {each}"} for each in CUSTOMERS])
        db.table("plain") if "plain" in {each.name for each in db.tables()} else db.create_table(
            "plain", ORDERS, ["id"]
        )
    with marble.open(place) as db:
        check_filled(db)
        again = db.create_table("offsets", OFFSETS, ["source", "customer"], together_with="orders", exist_ok=True)
        assert again.count_rows() == len(CUSTOMERS)


@pytest.mark.parametrize("first", ["orders", "offsets"])
def test_either_is_dropped_first_and_made_anew(db: marble.Database, offsets: marble.Table, first: str) -> None:
    orders, (other,) = db.table("orders"), {"orders", "offsets"} - {first}
    fill(orders, offsets)
    dropped = db.table(first)
    db.drop_table(first)
    with pytest.raises(UsageError, match="dropped"):
        dropped.write([{name: "x" if name in ("city", "source") else 1 for name in dropped.schema.names}])
    assert db.table(other).count_rows() == len(CUSTOMERS)
    assert db.status()["partitions"] == 5
    if first == "orders":
        db.create_table("orders", ORDERS, ["customer", "id"], together_with=other)
    else:
        db.create_table("offsets", OFFSETS, ["source", "customer"], together_with=other)
    assert db.table(first).count_rows() == 0
    fill(db.table("orders"), db.table("offsets"))
    check_filled(db)
    db.drop_table(other)
    db.drop_table(first)
    assert db.tables() == []


def test_transactions_go_over_all_of_them(db: marble.Database, orders: marble.Table, offsets: marble.Table) -> None:
    fill(orders, offsets)

    def take(customer: int, offset: int, other: int | None = None) -> int | None:
        with db.transaction() as t:
            t.require("offsets", ("shop", customer), equals={"offset": offset})
            t.write("orders", [{"customer": customer if other is None else other, "id": 2, "city": "new"}])
            t.write("offsets", [{"customer": customer, "source": "shop", "offset": offset + 1}])
        return t.index

    index = take(7, 7)
    assert orders.get((7, 2)) == {"customer": 7, "id": 2, "city": "new"}
    assert offsets.get(("shop", 7), with_index=True)[0]["offset"] == 8
    assert index is not None
    with pytest.raises(ConditionError):
        take(7, 7)
    take(8, 8, other=next(each for each in CUSTOMERS if orders.partition_of(each) != orders.partition_of(8)))
    assert offsets.get(("shop", 8)) == {"customer": 8, "source": "shop", "offset": 9}
    apart = db.create_table("apart", ORDERS, ["customer", "id"], partitions=5)

    def write_both() -> None:
        with db.transaction() as t:
            for table in (orders, apart):
                t.write(table, [{"customer": 1, "id": 9, "city": "x"}])

    write_both()
    assert orders.get((1, 9)) == apart.get((1, 9)) is not None


def test_a_partition_keeps_leases_for_its_transactions(
    db: marble.Database, orders: marble.Table, offsets: marble.Table
) -> None:
    fill(orders, offsets)
    number = orders.partition_of(7)
    assert number == offsets.partition_of(7)
    assert orders.partition(number).get((7, 1)) is not None

    def write(*leases: marble.database.Lease, customer: int = 7) -> None:
        with db.transaction() as t:
            for lease in leases:
                t.require(lease)
            t.write(orders, [{"customer": customer, "id": 2, "city": "x"}])
            t.write(offsets, [{"customer": customer, "source": "shop", "offset": 9}])

    elsewhere = next(each for each in CUSTOMERS if orders.partition_of(each) != number)
    with (
        db.lease("worker", table=orders, partition=number) as held,
        db.lease("worker") as apart,  # Another one, although it has the same name.
    ):
        write(held)
        with db.transaction() as t:
            t.require(held)
        write(held, apart)
        write(held, customer=elsewhere)
        with pytest.raises(marble.UnavailableError, match="held by another"):
            db.lease("worker", table="offsets", partition=number, timeout_s=0).__enter__()
    assert offsets.get(("shop", 7)) == {"customer": 7, "source": "shop", "offset": 9}
    assert orders.get((elsewhere, 2)) is not None
    with pytest.raises(ConditionError, match="it is over"):
        write(held)
    for table, partition, why in (
        (orders, 5, "has 5 partitions, counted from 0, and none of them is 5"),
        (db.create_table("plain", ORDERS, ["id"]), 0, "has no partitions"),
        ("ordres", 0, "did you mean 'orders'"),
    ):
        with pytest.raises(UsageError, match=why):
            db.lease("worker", table=table, partition=partition).__enter__()


def test_columns_may_have_other_names(db: marble.Database, orders: marble.Table) -> None:
    schema = pa.schema([("client", pa.int64()), ("note", pa.string())])
    notes = db.create_table("notes", schema, ["client"], together_with=orders)
    orders.write([{"customer": 3, "id": 1, "city": "x"}])
    with db.transaction() as t:
        t.write(notes, [{"client": 3, "note": "hello"}])
        t.delete(orders, [(3, 1)])
    assert notes.get(3) == {"client": 3, "note": "hello"}
    assert orders.count_rows() == 0
    seen = pa.schema([("at", pa.int64()), ("who", pa.int64())])
    named = db.create_table("seen", seen, ["at", "who"], together_with=notes, partition_by=["who"])
    with db.transaction() as t:
        t.write(named, [{"at": 1, "who": 3}])
        t.write(orders, [{"customer": 3, "id": 1, "city": "x"}])
    assert named.count_rows() == 1


def test_what_cannot_lie_together_is_refused_with_the_reason(db: marble.Database, orders: marble.Table) -> None:
    plain = db.create_table("plain", ORDERS, ["id"])
    ranged = db.create_table("ranged", ORDERS, ["customer", "id"], partition_by=marble.ranges, partitions=4)
    for other, key, more, why in (
        (plain, ["customer"], {}, "'plain', which has no partitions"),
        (ranged, ["customer"], {}, "'ranged', which has ranges of keys"),
        (orders, ["source"], {}, "partitioned by customer int64, and this would be by source string"),
        (orders, ["customer"], {"partitions": 5}, "leave those arguments out"),
        (orders, ["customer"], {"replicas": 1}, "leave those arguments out"),
        (orders, ["customer"], {"partition_by": marble.ranges}, "leave those arguments out"),
        (orders, ["customer"], {"partition_by": "customer"}, "is a list of key columns"),
        (orders, ["customer"], {"partition_by": ["offset"]}, "'offset' is none of them"),
        (orders, ["customer"], {"replicated": False}, "has no partitions"),
        ("ordres", ["customer"], {}, "did you mean 'orders'"),
    ):
        with pytest.raises(UsageError, match=why):
            db.create_table("offsets", OFFSETS, key, together_with=other, **more)
    db.create_table("offsets", OFFSETS, ["customer"], partitions=5)
    with pytest.raises(UsageError, match="exists already"):
        db.create_table("offsets", OFFSETS, ["customer"], together_with=orders, exist_ok=True)


def test_changes_of_all_come_together(db: marble.Database, orders: marble.Table, offsets: marble.Table) -> None:
    fill(orders, offsets)
    with db.changes([orders, "offsets"], snapshot=True, timeout_s=0) as changes:
        found = [
            step for step in changes if any("write" in each["_marble_operation"].to_pylist() for each in step.values())
        ]
        position = json.loads(json.dumps(changes.index))
    for name, table in (("orders", orders), ("offsets", offsets)):
        rows = [row for step in found if name in step for row in step[name].to_pylist()]
        written = [row for row in rows if row["_marble_operation"] == "write"]
        assert sorted(row["customer"] for row in written) == [*CUSTOMERS]
        assert all(row["_marble_partition"] == table.partition_of(row["customer"]) for row in written)
    with db.transaction() as t:
        t.write(orders, [{"customer": 7, "id": 2, "city": "new"}])
        t.write(offsets, [{"customer": 7, "source": "shop", "offset": 8}])
        t.delete(orders, [(7, 1)])
    offsets.write([{"customer": 7, "source": "web", "offset": 1}])
    steps = list(db.changes([orders, offsets], since=position, timeout_s=0))
    assert [row["_marble_operation"] for row in steps[0]["orders"].to_pylist()] == ["write", "delete"]
    assert steps[0]["offsets"]["offset"].to_pylist()[0] == 8
    assert {*steps[0]["orders"]["_marble_index"].to_pylist()} == {steps[0]["offsets"]["_marble_index"][0].as_py()}
    plain = db.create_table("plain", ORDERS, ["id"])
    with pytest.raises(UsageError, match="only if they are co-located"):
        db.changes([orders, plain])


def test_one_partition_as_a_table_takes_part_in_transactions(
    place: Path, orders: marble.Table, offsets: marble.Table, db: marble.Database
) -> None:
    """It has ids of its own, which are those of other tables elsewhere."""
    fill(orders, offsets)
    number = orders.partition_of(7)
    part, beside = orders.partition(number), offsets.partition(number)
    with db.transaction() as t:
        t.write(part, [{"customer": 7, "id": 2, "city": "alone"}])
    assert orders.get((7, 2)) == part.get((7, 2)) == {"customer": 7, "id": 2, "city": "alone"}
    with db.transaction() as t:
        t.require(part, (7, 2), unchanged_since=t_index(part, (7, 2)))
        t.delete(part, [(7, 1)])
        t.write(beside, [{"customer": 7, "source": "web", "offset": 1}])
        t.write("offsets", [{"customer": 7, "source": "app", "offset": 2}])
    assert part.get((7, 1)) is None
    assert offsets.get(("web", 7)) is not None
    with pytest.raises(UsageError, match="with its own changes"):
        db.changes([part])
    ranged = db.create_table("ranged", ORDERS, ["customer"], partition_by=marble.ranges, partitions=2)
    ranged.write([{"customer": 7, "id": 1, "city": "x"}])
    only = ranged.partition(0)
    with db.transaction() as t:
        t.require(only, 7, unchanged_since=t_index(only, 7))
        t.write(only, [{"customer": 7, "id": 2, "city": "x"}])
    assert ranged.get(7) == {"customer": 7, "id": 2, "city": "x"}
    assert db.create_table("more", ORDERS, ["customer"], together_with=part).info.lies_with(orders.info)


def t_index(table: marble.Table, key: object) -> int:
    """After which entry a row was read."""
    return table.get(key, with_index=True)[1]


def test_a_partition_refuses_rows_of_others(db: marble.Database, orders: marble.Table) -> None:
    """They would be found by scans alone, and a second time beside the row with their key."""
    part = orders.partition(orders.partition_of(7))
    stray = next(each for each in CUSTOMERS if orders.partition_of(each) != orders.partition_of(7))
    own, other = ({"customer": each, "id": 1, "city": "x"} for each in (7, stray))
    wide = {"city": "x" * 200_000}
    for data in (other, [own, other], pa.Table.from_pylist([own, other]), [own | wide, other | wide]):
        for write in (part.write, part.write_async, lambda data: part.write(data, if_absent=True)):
            with pytest.raises(UsageError, match="not of partition"):
                write(data)
    part.write(own)
    assert orders.scan().to_table().to_pylist() == [own]


def test_a_lease_of_a_partition_as_a_table_is_that_partitions(db: marble.Database, orders: marble.Table) -> None:
    with db.lease("w", table=orders, partition=1), db.lease("w", table=orders.partition(2), timeout_s=0):
        with pytest.raises(marble.UnavailableError), db.lease("w", table=orders.partition(1), timeout_s=0):
            pass
        with pytest.raises(UsageError, match="needs the table"):
            db.lease("w", partition=1)


def test_a_position_holds_for_one_table_and_for_several(
    db: marble.Database, orders: marble.Table, offsets: marble.Table
) -> None:
    with db.changes([orders, offsets]) as both, offsets.changes() as alone:
        fill(orders, offsets)
        assert sum(batch.num_rows for batch in offsets.changes(both.index, timeout_s=0)) == len(CUSTOMERS)
        together = db.changes([offsets], alone.index, timeout_s=0)
        assert sum(batches["offsets"].num_rows for batches in together) == len(CUSTOMERS)


def test_a_table_that_is_made_anew_in_the_same_partitions_leaves_no_follower_its_former_rows(
    db: marble.Database, orders: marble.Table, offsets: marble.Table
) -> None:
    fill(orders, offsets)
    with orders.changes() as changes:
        position = changes.index
    db.drop_table("orders")
    anew = db.create_table("orders", ORDERS, ["customer", "id"], together_with=offsets)
    kinds = [kind for batch in anew.changes(position, timeout_s=0) for kind in batch["_marble_operation"].to_pylist()]
    assert kinds == ["delete_range"] * anew.partitions


def test_on_a_loop(place: Path) -> None:
    async def main() -> None:
        async with marble.aio.open(place) as db:
            orders = await db.create_table("orders", ORDERS, ["customer", "id"], partitions=5)
            offsets = await db.create_table("offsets", OFFSETS, ["source", "customer"], together_with=orders)
            lease = db.lease("worker", table=orders, partition=orders.partition_of(7))
            async with lease, db.transaction() as t:
                t.require(lease)
                t.write(orders, [{"customer": 7, "id": 1, "city": "x"}])
                t.write(offsets, [{"customer": 7, "source": "shop", "offset": 1}])
            changes = db.changes([orders, offsets], snapshot=True, timeout_s=0)
            found = [
                name for step in [each async for each in changes] for name, rows in step.items() if rows.num_rows > 1
            ]
            assert found == ["orders", "offsets"]

    run(main)


def test_columns_and_indexes_of_each_follow(db: marble.Database, orders: marble.Table, offsets: marble.Table) -> None:
    fill(orders, offsets)
    orders.alter(add={"note": pa.string()})
    notes = db.create_table("notes", ORDERS, ["customer", "id"], together_with=orders)
    offsets.alter(add={"at": pa.int64()}, default={"at": 5})
    orders.alter(rename={"note": "remark"})
    db.create_index("offsets", ["offset"])
    with db.transaction() as t:
        t.write(orders, [{"customer": 7, "id": 2, "city": "x", "remark": "y"}])
        t.write(offsets, [{"customer": 7, "source": "web", "offset": 1, "at": 2}])
        t.write(notes, [{"customer": 7, "id": 2, "city": "x"}])
    assert orders.get((7, 2)) == {"customer": 7, "id": 2, "city": "x", "remark": "y"}
    assert offsets.get(("shop", 7)) == {"customer": 7, "source": "shop", "offset": 7, "at": 5}
    assert notes.count_rows() == 1
    assert db.sql('select count(*) as n from offsets where "offset" = 7').to_pylist() == [{"n": 1}]


def test_a_query_reads_a_partition_of_both_in_one_state(
    db: marble.Database, orders: marble.Table, offsets: marble.Table
) -> None:
    """Each transaction adds an order and counts it, so that no state has a count that its orders do not bear out."""
    stop = threading.Event()

    def work() -> None:
        for number in itertools.count(5):
            with db.transaction() as t:
                t.write(orders, [{"customer": number % 5, "id": number, "city": "x"}])
                t.write(offsets, [{"customer": number % 5, "source": "count", "offset": number // 5}])
            if stop.is_set():
                return

    with ThreadPoolExecutor(1) as worker:
        done = worker.submit(work)
        try:
            for _ in range(30):
                torn = db.sql(
                    """select customer from offsets join (select customer, count(*) as n from orders group by customer) using (customer)
                    where n <> offsets.offset"""
                )
                assert torn.num_rows == 0
        finally:
            stop.set()
        done.result()


def test_they_lie_together_again_out_of_a_backup(place: Path, tmp_path: Path) -> None:
    with marble.open(place) as db:
        orders = db.create_table("orders", ORDERS, ["customer", "id"], partitions=5)
        fill(orders, db.create_table("offsets", OFFSETS, ["source", "customer"], together_with="orders"))
    backup(place, tmp_path / "backup")
    with marble.open(place) as db:
        db.drop_table("offsets")
    restore(tmp_path / "backup", tmp_path / "all")
    assert main(["restore", str(tmp_path / "backup"), str(place), "--table", "offsets"]) == 0
    for found in (place, tmp_path / "all"):
        with marble.open(found) as db:
            check_filled(db)
            with db.transaction() as t:
                t.delete("orders", [(7, 1)])
                t.delete("offsets", [("shop", 7)])
            assert db.table("offsets").count_rows() == len(CUSTOMERS) - 1


def test_a_lease_stays_when_the_table_goes_by_which_its_partition_was_named(
    db: marble.Database, orders: marble.Table, offsets: marble.Table
) -> None:
    with db.lease("worker", table=orders, partition=1):
        db.drop_table("orders")
    # It was given back, which asks the partition as a renewal does.
    with db.lease("worker", table=offsets, partition=1, timeout_s=0) as again:
        assert again.is_held
