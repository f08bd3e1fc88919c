"""Flight SQL over tables with partitions, as the ADBC driver speaks it. Each node has some of the partitions, and none has all."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from pathlib import Path

import adbc_driver_flightsql.dbapi as adbc
import pyarrow as pa
import pytest
from server.cluster import Cluster, eventually

import marble
from marble.config import SqlConfig
from marble.model.requests import TableChange
from marble.server.caller_partitions import TIMEOUT_S, CallerPartitions
from marble.transport.security.files import Credentials
from marble.types import EntryKind

ORDERS = pa.schema([("customer", pa.int64()), ("id", pa.int64()), ("price", pa.float64())])
CUSTOMERS = pa.schema([("id", pa.int64()), ("name", pa.string())])
MANY = pa.table({"customer": range(1000), "id": [1] * 1000, "price": [2.0] * 1000})


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    class WithSql(Cluster):
        sql = SqlConfig(timeout_ms=20_000, result_bytes_max=1 << 20)

    made = WithSql(tmp_path_factory.mktemp("sql"))
    yield made
    made.stop()


@pytest.fixture
def db(cluster: Cluster) -> Iterator[marble.Database]:
    """A table of orders in 5 partitions, and a plain one of customers."""
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values())) as found:
        for info in found.tables():
            found.drop_table(info.name)
        orders = found.create_table("orders", ORDERS, ["customer", "id"], partitions=5, replicas=1)
        orders.write(pa.table({"customer": [1, 1, 2, 3], "id": [1, 2, 1, 1], "price": [9.5, 7.0, 3.5, 1.0]}))
        found.create_table("customers", CUSTOMERS, ["id"]).write(pa.table({"id": [1, 2], "name": ["Ada", "Bo"]}))
        yield found


@pytest.fixture(params=[1, 2, 3])
def cursor(request: pytest.FixtureRequest, db: marble.Database, cluster: Cluster) -> Iterator[adbc.Cursor]:
    """At each node."""
    endpoint = cluster.config.endpoints[request.param]
    with adbc.connect(f"grpc://{endpoint}", autocommit=True) as connection, connection.cursor() as made:
        yield made


def ask(cursor: adbc.Cursor, text: str, parameters: list[object] | None = None) -> list[tuple[object, ...]]:
    cursor.execute(text, parameters)
    found: list[tuple[object, ...]] = cursor.fetchall()
    return found


@pytest.mark.long(sample=1)
def test_queries_read_all_partitions(cursor: adbc.Cursor) -> None:
    assert ask(cursor, "select customer, sum(price) from orders group by all order by all") == [
        (1, 16.5),
        (2, 3.5),
        (3, 1.0),
    ]
    joined = "select name, price from orders join customers on customer = customers.id where orders.id = ? order by all"
    assert ask(cursor, joined, [1]) == [("Ada", 9.5), ("Bo", 3.5)]
    twice = "select count(*) from orders a join orders b using (customer)"
    assert ask(cursor, twice) == [(6,)]


@pytest.mark.long(sample=1)
def test_changes_reach_their_partitions(cursor: adbc.Cursor, db: marble.Database) -> None:
    cursor.execute("insert into orders select range, 7, 1.5 from range(10, 20)")
    cursor.executemany("insert into orders values (?, ?, ?)", [(20, 7, 1.5), (21, 7, 1.5)])
    assert ask(cursor, "select count(*), sum(price) from orders where id = 7") == [(12, 18.0)]
    cursor.execute("update orders set price = price * 2 where customer in (10, 11, 12, 13, 99) and id = 7")
    cursor.executemany("update orders set price = price + ? where customer = ? and id = 7", [(1, 14), (2, 14), (3, 15)])
    expected = [(10, 3.0), (11, 3.0), (12, 3.0), (13, 3.0), (14, 4.5), (15, 4.5), (16, 1.5)]
    assert ask(cursor, "select customer, price from orders where customer between 10 and 16 order by all") == expected
    cursor.execute("delete from orders where customer in (10, 11, 12, 13) and id = 7")
    assert db.table("orders").count_rows() == 12
    cursor.execute("update orders set price = price + 100 where price < 2")
    assert ask(cursor, "select count(*), sum(price) from orders where price > 100") == [(7, 710.0)]
    cursor.execute("delete from orders where price > 100")
    assert db.table("orders").count_rows() == 5
    text = "insert into orders select range, 1, 4.5 from range(1, 9) on conflict do update set price = excluded.price"
    cursor.execute(text)
    assert ask(cursor, "select count(*) from orders where price = 4.5 and id = 1") == [(8,)]
    db.sql("insert into orders select range, 2, 4.5 from range(1, 9) on conflict do nothing")
    assert ask(cursor, "select count(*) from orders where price = 4.5 and id = 2") == [(7,)]
    db.sql("update orders set price = 0 where price = 4.5")
    db.sql("delete from orders where price = 0")
    assert ask(cursor, "select count(*) from orders where price = 0 or price = 4.5") == [(0,)]
    cursor.execute("delete from orders")
    assert db.table("orders").count_rows() == 0


@pytest.mark.long(sample=1)
def test_rows_of_parameters_may_change_one_row_again(cursor: adbc.Cursor, db: marble.Database) -> None:
    text = "insert into orders values (?, ?, ?) on conflict do update set price = price + excluded.price"
    cursor.executemany(text, [(3, 1, 1.0), (4, 1, 5.0), (3, 1, 2.0)])
    assert ask(cursor, "select price from orders where customer >= 3 order by customer") == [(4.0,), (5.0,)]


def test_a_wrong_row_of_parameters_undoes_those_before_it(cursor: adbc.Cursor, db: marble.Database) -> None:
    text = "update orders set price = cast(? as double) where customer = ? and id = 1"
    with pytest.raises(adbc.Error, match="convert"):
        cursor.executemany(text, [("8", 2), ("much", 1)])
    assert db.table("orders").get((2, 1))["price"] == 3.5


@pytest.mark.long(sample=1)
def test_ingestion(cursor: adbc.Cursor, db: marble.Database) -> None:
    cursor.execute("delete from orders where id = 1")
    assert cursor.adbc_ingest("orders", MANY, mode="append") == 1000
    assert db.table("orders").count_rows() == 1001
    assert cursor.adbc_ingest("orders", MANY, mode="replace") == 1000
    table = db.table("orders")
    assert (table.partitions, table.key, table.count_rows()) == (5, ("customer", "id"), 1000)


@pytest.mark.long(sample=1)
def test_a_replacement_lies_with_the_same_tables(cursor: adbc.Cursor, db: marble.Database) -> None:
    notes = db.create_table("notes", ORDERS, ["customer"], together_with="orders")
    assert cursor.adbc_ingest("orders", MANY, mode="replace") == 1000
    with db.transaction() as t:
        t.delete("orders", [(7, 1)])
        t.write(notes, [{"customer": 7, "id": 1, "price": 2.0}])
    assert db.table("orders").count_rows() == 999
    with pytest.raises(adbc.Error, match="cannot be co-located"):
        cursor.adbc_ingest("orders", MANY.set_column(0, "customer", MANY["customer"].cast(pa.int32())), mode="replace")
    assert db.table("orders").count_rows() == 999


@pytest.mark.slow(sample=1)
def test_a_replacement_keeps_ranges_of_keys(cursor: adbc.Cursor, db: marble.Database) -> None:
    db.create_table("ranged", ORDERS, ["customer", "id"], partitions=4, partition_by=marble.ranges, replicas=1)
    assert cursor.adbc_ingest("ranged", MANY, mode="replace") == 1000
    found = db.table("ranged")
    assert found.info.partitioning is not None
    assert found.info.partitioning.ranges is not None
    assert (found.partitions, found.count_rows()) == (4, 1000)


def test_what_there_is(cursor: adbc.Cursor) -> None:
    connection = cursor.connection
    (catalog,) = connection.adbc_get_objects(depth="all").read_all().to_pylist()
    (schema,) = catalog["catalog_db_schemas"]
    columns = {
        table["table_name"]: [column["column_name"] for column in table["table_columns"]]
        for table in schema["db_schema_tables"]
    }
    assert columns == {"customers": CUSTOMERS.names, "orders": ORDERS.names}
    assert connection.adbc_get_table_schema("orders") == ORDERS


@pytest.mark.slow
def test_updates_of_several_writers_all_count(db: marble.Database, cluster: Cluster) -> None:
    def count(node: int) -> None:
        with (
            adbc.connect(f"grpc://{cluster.config.endpoints[node]}", autocommit=True) as own,
            own.cursor() as cursor,
        ):
            for _ in range(10):
                cursor.execute("update orders set price = price + 1 where customer in (1, 2, 3) and id = 1")

    threads = [threading.Thread(target=count, args=(node,)) for node in (1, 2, 3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    found = db.sql("select price from orders where id = 1 order by customer")
    assert found.column("price").to_pylist() == [39.5, 33.5, 31.0]


def running_queries(cluster: Cluster) -> list[object]:
    return [process for server in cluster.servers.values() for process in server._running.service._sql._queries._busy]


@pytest.mark.long(sample=1)
def test_limits_hold(cursor: adbc.Cursor, cluster: Cluster) -> None:
    with pytest.raises(adbc.Error, match="more than 1,048,576 bytes"):
        ask(cursor, "select o.*, repeat('x', 1000) from orders o, range(100_000)")
    endless = "select count(*) from orders, range(10_000_000_000) r where hash(r.range) = 1"

    def run() -> None:
        with pytest.raises(adbc.Error):
            ask(cursor, endless)

    caller = threading.Thread(target=run)
    caller.start()
    eventually(lambda: running_queries(cluster), "a query that runs")
    cursor.adbc_cancel()
    caller.join()
    eventually(lambda: not running_queries(cluster), "the query's end")


@pytest.fixture
def hasty(tmp_path: Path) -> Iterator[Cluster]:
    class Hasty(Cluster):
        sql = SqlConfig(timeout_ms=2_000)

    made = Hasty(tmp_path)
    yield made
    made.stop()


@pytest.mark.slow
def test_a_partition_that_is_gone_holds_nobody_up(hasty: Cluster) -> None:
    with marble.connect("grpc://" + ",".join(hasty.config.endpoints.values())) as found:
        found.create_table("orders", ORDERS, ["customer", "id"], partitions=6, replicas=1).write(MANY)
    lost = hasty.follower()
    asked = next(node for node in hasty.servers if node != lost)
    hasty.stop_node(lost)
    with (
        adbc.connect(f"grpc://{hasty.config.endpoints[asked]}", autocommit=True) as connection,
        connection.cursor() as cursor,
    ):
        for text in ("select count(*) from orders", "delete from orders"):
            begun = time.monotonic()
            with pytest.raises(adbc.Error, match=r"cannot be reached|connection is refused|took longer than 2 s"):
                ask(cursor, text)
            assert time.monotonic() - begun < 15, "longer than a query may take"
        hasty.start_node(lost)
        eventually(lambda: ask(cursor, "select count(*) from orders") == [(1000,)], "all rows, of which none went")


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("keys", [[0], range(100)], ids=["one partition", "several"])
@pytest.mark.parametrize("has_written", [False, True])
def test_a_call_that_meets_the_stop_of_its_node_may_be_repeated_elsewhere(
    db: marble.Database, cluster: Cluster, keys: range, has_written: bool
) -> None:
    callers = CallerPartitions(cluster.servers[1].backend, Credentials, TIMEOUT_S)
    info, rows = db.table("orders").info, MANY.take(list(keys)).combine_chunks().to_batches()[0]
    with callers.of(None) as router:
        if has_written:
            router.run(router.route(info).change_rows(EntryKind.WRITE, rows))
        callers.stop()
        assert router._closed.is_set(), "it would wait, and the node's stop for it"
        with pytest.raises(marble.UnavailableError, match="the node stops"):
            router.run(router.route(info).change_rows(EntryKind.WRITE, rows))
        with pytest.raises(marble.UnavailableError, match="the node stops"):
            router.run(router.change([TableChange(EntryKind.WRITE, info, rows)]))
