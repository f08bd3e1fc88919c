"""SQL over a database: what it answers, what it writes, and what it refuses because it could not be kept exact."""

from __future__ import annotations

import gc
import os
import subprocess
import sys
import threading
import weakref
from collections.abc import Iterator, Sequence
from datetime import timedelta
from pathlib import Path

import pyarrow as pa
import pytest

import marble
from marble.errors import UsageError

ORDERS = pa.schema([("id", pa.int64()), ("city", pa.string()), ("price", pa.float64())])


@pytest.fixture
def db(tmp_path: Path) -> Iterator[marble.Database]:
    with marble.open(tmp_path / "data") as database:
        orders = database.create_table("orders", ORDERS, key=["id"])
        orders.write(pa.table([[1, 2, 3], ["Oslo", "Rome", "Oslo"], [9.5, 7.0, 2.0]], schema=ORDERS))
        database.create_table("Stock", pa.schema([("city", pa.string()), ("n", pa.int32())]), key=["city"])
        yield database


def ids(db: marble.Database) -> list[int]:
    return db.table("orders").scan(["id"]).to_table()["id"].to_pylist()


def test_queries(db: marble.Database) -> None:
    totals = db.sql("select city, sum(price) as total from orders group by city order by city")
    assert totals.to_pylist() == [{"city": "Oslo", "total": 11.5}, {"city": "Rome", "total": 7.0}]
    assert db.sql("select id from orders where city = ?", ["x' or 'a' = 'a"]).num_rows == 0
    assert db.sql("select id from orders where city = $c and price < $p", {"c": "Oslo", "p": 3}).to_pylist() == [
        {"id": 3}
    ]
    for explained in ("explain", "explain analyze", "explain (analyze)", "/* c */ explain -- d\n"):
        assert db.sql(f"{explained} select * from orders").num_rows == 1
    assert db.sql("show tables")["name"].to_pylist() == ["Stock", "orders"]


def test_what_a_query_answers_is_written_as_an_insert_writes_it(db: marble.Database) -> None:
    """Whatever types DuckDB chooses for aggregates, days and lengths of time."""
    schema = pa.schema(
        [
            ("k", pa.string()), ("total", pa.int64()), ("mean", pa.float64()), ("rounded", pa.int32()), ("cents", pa.decimal128(9, 2)),
            ("day", pa.date32()), ("at", pa.timestamp("us")), ("took", pa.duration("us")),
        ]
    )  # fmt: skip
    reports = db.create_table("reports", schema, key=["k"])
    query = """
        select ? as k, sum(id) as total, avg(id)::decimal(9, 2) as mean, round(avg(price)) as rounded, sum(id) as cents,
               date_trunc('day', timestamp '2024-05-01 12:30') as day, date '2024-05-01' as at, interval '90 minutes' as took
        from orders
    """
    reports.write(db.sql(query, ["written"]))
    db.sql(f"insert into reports {query}", ["inserted"])
    written, inserted = reports.scan().to_table().drop("k").to_pylist()
    assert written == inserted
    assert (written["total"], written["rounded"], written["took"]) == (6, 6, timedelta(minutes=90))


def test_all_reads_of_a_query_are_of_one_index(db: marble.Database) -> None:
    """Each write changes both tables alike, in one transaction: a query that saw two states would see a difference."""
    stop = threading.Event()
    counts = pa.schema([("id", pa.int64()), ("n", pa.int64())])
    tables = [db.create_table(name, counts, key=["id"]) for name in ("one", "two")]

    def write() -> None:
        number = 0
        while not stop.is_set():
            number += 1
            with db.transaction() as transaction:
                for table in tables:
                    transaction.write(table, pa.table([[0], [number]], schema=counts))

    writer = threading.Thread(target=write, name="writer")
    writer.start()
    try:
        seen = [
            db.sql("select one.n as a, two.n as b, again.n as c from one, two, one again").to_pylist()
            for _ in range(30)
        ]
    finally:
        stop.set()
        writer.join()
    rows = [row for rows in seen for row in rows]
    assert [row for row in rows if not row["a"] == row["b"] == row["c"]] == []
    assert len({row["a"] for row in rows}) > 1, "the writer wrote meanwhile"


def test_insert(db: marble.Database) -> None:
    (written,) = db.sql("insert into orders values (4, 'Bern', 1.25), ($id, 'Kyiv', null)", {"id": 5}).to_pylist()
    assert db.table("orders").get(4, at_index=written["index"]) == {"id": 4, "city": "Bern", "price": 1.25}
    db.sql("insert into stock (n, city) select count(*), city from orders group by city")
    assert db.sql("select sum(n) as n from stock").to_pylist() == [{"n": 5}]
    db.sql("insert into orders by name select 'Oslo' as city, 6 as id")
    assert db.table("orders").get(6) == {"id": 6, "city": "Oslo", "price": None}
    assert db.sql("insert into orders select * from orders where id > 100").to_pylist() == [{"index": None}]
    db.sql("insert into orders select range + 100, 'x', 0 from range(100_000)")
    assert db.table("orders").count_rows() == 100_006


def test_delete(db: marble.Database) -> None:
    db.sql("delete from orders where id = 1;")
    assert ids(db) == [2, 3]
    db.sql("DELETE FROM Orders -- by key\n WHERE id IN ($1, 9)", [2])
    assert ids(db) == [3]
    pairs = db.create_table("pairs", pa.schema([("a", pa.int64()), ("b", pa.string())]), key=["a", "b"])
    pairs.write(pa.table({"a": [1, 1, 2], "b": ["x", "y", "x"]}))
    db.sql("delete from pairs where b = 'x' and ? = a", ["1"])
    assert pairs.scan().to_table().to_pylist() == [{"a": 1, "b": "y"}, {"a": 2, "b": "x"}]
    db.sql("delete from pairs")
    assert pairs.count_rows() == 0


def test_update(db: marble.Database) -> None:
    (written,) = db.sql("update Orders set Price = price * 2 + ?, city = upper(city) where id = ?;", [1, 1]).to_pylist()
    assert db.table("orders").get(1, at_index=written["index"]) == {"id": 1, "city": "OSLO", "price": 20.0}
    db.sql(
        "UPDATE orders -- two of them\n SET city = case when id = 2 then 'a, b' else $c end WHERE id IN (2, $k, 9)",
        {"c": "where", "k": 3},
    )
    assert db.sql("select city from orders order by id")["city"].to_pylist() == ["OSLO", "a, b", "where"]
    assert db.sql("update orders set price = null where id = 4").to_pylist() == [{"index": None}]
    assert db.table("orders").count_rows() == 3
    counts = db.create_table("counts", pa.schema([("a", pa.int64()), ("n", pa.int64())]), key=["a"], merge={"n": "sum"})
    counts.write(pa.table({"a": [1], "n": [1]}))
    with pytest.raises(UsageError, match="are merged with what is there"):
        db.sql("update counts set n = 5 where a = 1")


def test_updates_of_one_row_at_the_same_time_are_all_made(db: marble.Database) -> None:
    db.sql("insert into stock values ('Oslo', 0), ('Rome', 0)")

    def add() -> None:
        for _ in range(20):
            db.sql("update stock set n = n + 1 where city in ('Oslo', 'Rome')")

    threads = [threading.Thread(target=add, name=f"writer-{number}") for number in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert db.sql("select n from stock")["n"].to_pylist() == [60, 60]
    with pytest.raises(UsageError, match="column 'n' is int32"):
        db.sql("update stock set n = n + 0.5 where city = 'Oslo'")


def test_a_query_sees_the_tables_of_its_moment(db: marble.Database) -> None:
    """Though what DuckDB was told of them is kept for the next query."""
    for price in (1.0, 2.0):
        db.sql("update orders set price = ? where id = 1", [price])
        assert db.sql("select price from orders where id = 1").to_pylist() == [{"price": price}]
    db.drop_table("orders")
    with pytest.raises(UsageError, match="orders does not exist"):
        db.sql("select price from orders where id = 1")
    db.create_table("orders", pa.schema([("id", pa.string()), ("x", pa.int8())]), key=["id"])
    assert db.sql("select * from orders").schema.names == ["id", "x"]


def test_texts_that_repeat_are_read_as_dictionaries(db: marble.Database, monkeypatch: pytest.MonkeyPatch) -> None:
    schema = pa.schema([("id", pa.int64()), ("city", pa.string()), ("name", pa.string())])
    rows = pa.table([range(100), ["Oslo", "Rome"] * 50, [f"name {n}" for n in range(100)]], schema=schema)
    db.create_table("people", schema, key=["id"]).write(rows)
    asked: list[Sequence[str]] = []
    dataset = marble.Table.dataset

    def noted(table: marble.Table, *, dictionary_columns: Sequence[str] = ()) -> object:
        asked.append(dictionary_columns)
        return dataset(table, dictionary_columns=dictionary_columns)

    monkeypatch.setattr(marble.Table, "dataset", noted)
    found = db.sql("select city, count(*) as n from people group by city order by city")
    assert found.to_pylist() == [{"city": "Oslo", "n": 50}, {"city": "Rome", "n": 50}]
    assert asked == [["city"]]


def test_a_closed_database_is_forgotten(tmp_path: Path) -> None:
    database = marble.open(tmp_path / "other")
    database.create_table("orders", ORDERS, key=["id"])
    assert database.sql("select * from orders").num_rows == 0
    left = weakref.ref(database._router)
    database.close()
    del database
    gc.collect()
    assert left() is None


@pytest.mark.slow(sample=12)
@pytest.mark.parametrize(
    ("statement", "says"),
    [
        ("update orders set id = 5 where id = 1", "'id' is in the key"),
        ("update orders set price = 1, Price = 2 where id = 1", "stands twice"),
        ("update orders set prize = 1 where id = 1", "no column 'prize'.*price"),
        ("update orders set price = (select max(price) from orders) where id = 1", "from each row alone"),
        ("update orders set price = max(price) where id = 1", "GROUP BY"),
        ("update orders set price = row_number() over () where id = 1", "from each row alone"),
        ("delete from orders where price < (select max(price) from orders)", "from each row alone"),
        ("update orders set price = case when id < 3 then 'much' else '1' end where id > 0", "is double"),
        ("update orders set price = unnest([1, 2]) where id = 1", "unnest is not supported"),
        ("update orders set price = 'much' where id = 1", "column 'price' is double"),
        ("update orders set price = s.n from Stock s where id = 1", "`update ... from` is not supported"),
        ("update orders o set price = 1 where id = 1", "`set` must follow"),
        ("update orders set (price, city) = (1, 'x') where id = 1", "one column after the other"),
        ("update orders set price = 1 where id = 1 returning prize", "prize"),
        ("delete from orders where random() < 2", "ask for the rows first"),
        ("delete from orders returning count(*)", "afterwards"),
        ("update orders set price = 1 where id = 1 returning city::int", "Could not convert"),
        ("delete from orders using Stock where id = 1", "`delete ... using` is not supported"),
        ("delete from orders where id = 1 limit 1", "only `where` may follow|syntax error"),
        ("delete from orders where id = $2", r"no parameter \$2"),
        ("delete from orders where id = 'x'", "column 'id' is int64, and string came"),
        ("insert into orders values (1, 2)", "3 columns.* and 2 values"),
        ("insert into stock values ('a', 1.5)", "column 'n' is int32"),
        ("insert into stock values ('a', 99999999999)", "column 'n' is int32"),
        ("insert into stock values (null, 1)", "'city' is in the key and is null"),
        ("insert into stock (city, numb) values ('a', 1)", "no column 'numb'"),
        ("insert into nothere select 1", "no table 'nothere'"),
        ("insert into orders as o select 1", "orders as o: .* leave out `as`"),
        ("update orders as o set price = 1", "orders as o: .* leave out `as`"),
        ("delete from orders as o where o.id = 1", "orders as o: .* leave out `as`"),
        ("insert into main.orders select 1", "no schema before their name"),
        ("with q as (select 1) insert into orders select * from q", "`with` belongs behind the table"),
        ("create table x (a int)", "create_table"),
        ("copy orders to 'x.csv'", "copy is not a statement for marble"),
        ("explain analyze create table x as select 1", "create_table"),
        ("EXPLAIN (analyze, format json) create table x (a int)", "create_table"),
        ("/* c */ explain /* d */ analyze insert into x select 1", "`insert into TABLE|no table|write `insert"),
        ("explain analyze copy orders to 'x.csv'", "copy is not a statement for marble"),
        ("set threads = 1", "is not a statement for marble"),
        ("select 1; select 2", "one statement at a time"),
        ("", "one statement at a time"),
        ("selec 1", "syntax error"),
        ("select * from ids", "ids does not exist; there is 'Stock', 'orders'"),
        ("select * from ordres", "ordres does not exist; did you mean 'orders'"),
        ("select city from STOK join orders using (city)", "STOK does not exist; did you mean 'Stock'"),
        ("with x as (select * from main.orderz) select * from x", "orderz does not exist; did you mean 'orders'"),
        ("insert into stock select city, 1 from ordres", "ordres does not exist; did you mean 'orders'"),
        ("select * from information_schema.table", 'table does not exist!\nDid you mean "tables'),
        ("select ?", "not provided"),
    ],
)
def test_what_is_refused_changes_nothing(db: marble.Database, statement: str, says: str) -> None:
    with pytest.raises(UsageError, match=says):
        db.sql(statement)
    assert ids(db) == [1, 2, 3]
    assert db.table("Stock").count_rows() == 0


def test_tables_that_sql_cannot_tell_apart(db: marble.Database) -> None:
    db.create_table("Orders", ORDERS, key=["id"])
    with pytest.raises(UsageError, match="differ only in upper and lower case"):
        db.sql("select * from orders")


def test_columns_that_sql_cannot_tell_apart(db: marble.Database) -> None:
    types = {"id": pa.int64(), "a": pa.int8(), "A": pa.int8(), "b": pa.int64()}
    cased = db.create_table("cased", pa.schema(list(types.items())), key=["id"])
    cased.write(pa.table({"id": [1], "a": [2], "A": [3], "b": [4]}))
    for text in (
        "select * from cased",
        'select "A" from cased',
        "select id from cased where a > 1",
        'update cased set "A" = 1 where id = 1',
        'update cased set b = "A" where id = 1',
    ):
        with pytest.raises(UsageError, match=r"columns \['a', 'A'\] differ only in upper and lower case.*rename"):
            db.sql(text)
    db.sql("update cased set b = b + 1 where id = 1")
    assert db.sql("select count(*) as n from cased").to_pylist() == [{"n": 1}]
    assert db.sql("select id, b from cased").to_pylist() == [{"id": 1, "b": 5}]
    assert cased.get(1) == {"id": 1, "a": 2, "A": 3, "b": 5}


def test_half_floats(db: marble.Database) -> None:
    """DuckDB has no type for them."""
    schema = pa.schema([("id", pa.int64()), ("f", pa.float16()), ("l", pa.list_(pa.float16())), ("t", pa.string())])
    rows = [{"id": n, "f": n / 2, "l": [n / 4], "t": str(n)} for n in range(3)]
    db.create_table("halves", schema, key=["id"]).write(pa.Table.from_pylist(rows, schema))
    assert db.sql("select * from halves order by id").to_pylist() == rows
    assert db.sql("select t from halves where f > 0.5 and id < 5").to_pylist() == [{"t": "2"}]
    assert db.sql("select t, f from halves where id = 1").to_pylist() == [{"t": "1", "f": 0.5}]
    assert db.sql("select count(*) as n from halves").to_pylist() == [{"n": 3}]


@pytest.mark.slow
def test_days_do_not_depend_on_the_machine(tmp_path: Path) -> None:
    text = "select timestamptz '2024-01-01 20:00+00'::date::text as day, current_setting('timezone') as zone"
    program = f"import marble, sys\nwith marble.open(sys.argv[1]) as db: print(db.sql({text!r}).to_pylist()[0])"
    found = subprocess.run(
        [sys.executable, "-P", "-c", program, str(tmp_path / "d")],
        env={**os.environ, "TZ": "Asia/Tokyo"},
        capture_output=True,
        text=True,
        check=True,
    )
    assert found.stdout.strip() == str({"day": "2024-01-01", "zone": "UTC"})


def test_an_error_of_a_read_comes_out_as_it_is(db: marble.Database, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*given: object) -> None:
        raise marble.UnavailableError("the disk hangs")

    monkeypatch.setattr("marble.node.local_replica.LocalReplica.scan", fail)
    with pytest.raises(marble.UnavailableError, match=r"^the disk hangs$"):
        db.sql("select * from orders")


def test_a_mistyped_query_ends_in_a_short_error(db: marble.Database) -> None:
    for query in ("selct 1", "select prise from orders", "select * from order", "insert into orders select 1"):
        with pytest.raises(UsageError) as caught:
            db.sql(query)
        assert len(caught.traceback) == 2
        assert caught.value.__cause__ is None
        assert caught.value.__suppress_context__


def test_duckdb_fetches_nothing_from_networks(db: marble.Database) -> None:
    found = db.sql("select name, value from duckdb_settings() where name like 'auto%known_extensions'").to_pylist()
    assert {row["name"]: row["value"] for row in found} == {
        "autoinstall_known_extensions": "false",
        "autoload_known_extensions": "false",
    }
