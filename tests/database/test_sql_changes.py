"""Changes in SQL of rows by what they hold."""

from __future__ import annotations

import datetime as dt
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import marble
import marble.database.sql_changes as sql_changes
from marble.commands.cli import main

ORDERS = pa.schema(
    [
        ("id", pa.int64()),
        ("city", pa.string()),
        ("price", pa.float64()),
        ("placed", pa.timestamp("us", "UTC")),
        ("took", pa.duration("s")),
        ("half", pa.float16()),
    ]
)
CITIES = ["Oslo", "Rome", None]


def order(number: int) -> dict[str, object]:
    """Row `number`, from 0."""
    placed = dt.datetime(2024, 1, 1, tzinfo=dt.UTC) + dt.timedelta(days=number)
    took = dt.timedelta(seconds=number)
    return {
        "id": number, "city": CITIES[number % 3], "price": float(number), "placed": placed, "took": took, "half": number / 2,
    }  # fmt: skip


@pytest.fixture
def db(tmp_path: Path) -> Iterator[marble.Database]:
    with marble.open(tmp_path / "data") as database:
        orders = database.create_table("orders", ORDERS, key=["id"])
        orders.write(pa.Table.from_pylist([order(number) for number in range(9)], ORDERS))
        yield database


def rows(db: marble.Database) -> list[dict[str, object]]:
    found: list[dict[str, object]] = db.table("orders").scan().to_table().to_pylist()
    return found


def test_update_by_any_column(db: marble.Database) -> None:
    (done,) = db.sql("update orders set price = price + 0.5, city = ? where city = ?", ["Bergen", "Oslo"]).to_pylist()
    expected = [order(n) | ({"price": n + 0.5, "city": "Bergen"} if CITIES[n % 3] == "Oslo" else {}) for n in range(9)]
    assert db.table("orders").scan(at_index=done["index"]).to_table().to_pylist() == expected == rows(db)
    db.sql("update orders set took = took + interval 1 day where took > interval 7 second or half = 0")
    assert [row["took"] for row in rows(db) if row["took"] != order(row["id"])["took"]] == [
        dt.timedelta(days=1), dt.timedelta(days=1, seconds=8),
    ]  # fmt: skip
    db.sql("update orders set price = 0")
    assert {row["price"] for row in rows(db)} == {0.0}
    assert db.sql("update orders set price = 1 where city = 'Paris'").to_pylist() == [{"index": None}]


def test_delete_by_any_column(db: marble.Database) -> None:
    db.sql("delete from orders where placed < '2024-01-03'")
    assert rows(db) == [order(n) for n in range(2, 9)]
    db.sql("delete from Orders where city is null or id = $1", [3])
    assert [row["id"] for row in rows(db)] == [4, 6, 7]
    db.sql("delete from orders where id between 5 and 6.5")
    assert [row["id"] for row in rows(db)] == [4, 7]


def test_a_row_that_changes_meanwhile_is_judged_again(db: marble.Database, monkeypatch: pytest.MonkeyPatch) -> None:
    """Others write between each read and the write that depends on it."""
    orders = db.table("orders")
    others: list[Callable[[], object]] = []
    change = type(db._router).change

    def late(*given: object, **named: object) -> object:
        if others:
            others.pop()()
        return change(*given, **named)

    monkeypatch.setattr(type(db._router), "change", late)
    others.append(lambda: orders.write(pa.Table.from_pylist([order(0) | {"city": "Bonn"}], ORDERS)))
    others.append(lambda: orders.write(pa.Table.from_pylist([order(3) | {"price": 100.0}], ORDERS)))
    others.append(lambda: orders.delete([6]))
    db.sql("update orders set price = price + 1 where city = 'Oslo'")
    assert others == []
    assert [(row["id"], row["price"]) for row in rows(db) if row["id"] in (0, 3, 6)] == [(0, 0.0), (3, 101.0)]


def test_rows_are_read_in_parts(db: marble.Database, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sql_changes, "FIRST_ROWS", 4)
    monkeypatch.setattr(sql_changes, "READ_BYTES", 100)
    db.sql("update orders set price = price + 1 where id <> 4")
    assert [row["price"] for row in rows(db)] == [n + (n != 4) for n in range(9)]
    db.sql("delete from orders where price > 2")
    assert [row["id"] for row in rows(db)] == [0, 1]


def test_a_column_called_at(db: marble.Database) -> None:
    """Which DuckDB wants in quotes."""
    seen = db.create_table("seen", pa.schema([("id", pa.int64()), ("at", pa.timestamp("us", "UTC"))]), key=["id"])
    seen.write(pa.table({"id": [1, 2, 3], "at": [dt.datetime(2024, 1, n, 23, tzinfo=dt.UTC) for n in (1, 2, 3)]}))
    db.sql("delete from seen where at < '2024-01-02' -- at what")
    db.sql("update seen set at = at + interval 1 day where seen.at = ?", [dt.datetime(2024, 1, 3, 23, tzinfo=dt.UTC)])
    found = db.sql("select at, (at at time zone 'Asia/Tokyo')::date as day, 'at' as text from seen order by AT")
    assert [(row["at"].day, row["day"].day, row["text"]) for row in found.to_pylist()] == [(2, 3, "at"), (4, 5, "at")]


def test_durations_in_files(db: marble.Database, tmp_path: Path) -> None:
    db.close()
    target = tmp_path / "found.parquet"
    assert (
        main(["query", str(tmp_path / "data"), "select id, took from orders order by id", "--output", str(target)]) == 0
    )
    assert pq.read_table(target)["took"].to_pylist() == [order(number)["took"] for number in range(9)]


def test_updates_at_the_same_time_are_all_made(db: marble.Database) -> None:
    def add() -> None:
        for _ in range(10):
            db.sql("update orders set price = price + 1 where city = 'Oslo'")

    threads = [threading.Thread(target=add) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert [row["price"] for row in rows(db) if row["city"] == "Oslo"] == [30.0, 33.0, 36.0]


def test_returning(db: marble.Database) -> None:
    text = "update orders set price = price * 2 where city = ? or id = 1 returning id, price as doubled;"
    found = [{"id": n, "doubled": n * 2.0} for n in (0, 1, 3, 6)]
    assert db.sql(text, ["Oslo"]).to_pylist() == found
    assert db.sql("delete from orders where id in (1, 77) returning id, half").to_pylist() == [{"id": 1, "half": 0.5}]
    assert db.sql("delete from orders where id > 6 returning *")["id"].to_pylist() == [7, 8]
    assert db.sql("delete from orders where id > 6 returning id").schema == pa.schema([("id", pa.int64())])
    assert db.sql("insert into orders (id, city) values (9, 'x') returning city, price").to_pylist() == [
        {"city": "x", "price": None}
    ]
    text = (
        "insert into orders (id, price) values (2, 1), (10, 1) on conflict do update set price = -1 returning id, price"
    )
    assert db.sql(text).to_pylist() == [{"id": 10, "price": 1.0}, {"id": 2, "price": -1.0}]
    assert db.sql("delete from orders returning id").num_rows == db.table("orders").count_rows() + 8


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [
        "update orders set price = abs(price) + 1 where id = 0",
        "insert into orders (id) values (0) on conflict do update set price = abs(price) + 1",
    ],
)
def test_threads_that_change_one_row_take_turns(
    db: marble.Database, monkeypatch: pytest.MonkeyPatch, text: str
) -> None:
    read, attempts = sql_changes.Asking.read, []
    monkeypatch.setattr(sql_changes.Asking, "read", lambda *args: attempts.append(1) or read(*args))
    with ThreadPoolExecutor(30) as pool:
        list(pool.map(db.sql, [text] * 120))
    assert rows(db)[0]["price"] == 120
    assert 120 <= len(attempts) < 2.5 * 120


@pytest.mark.parametrize(
    "text",
    [
        "update orders set price = 97-/**/-1 where id = 2",
        "update orders set price = 98 where price=id--Which?\nand/* This. */id = 2",
        "insert into orders (id, price) select/**/2, 98 on conflict do update set price = excluded.price",
    ],
)
def test_a_comment_parts_words_as_a_space_does(db: marble.Database, text: str) -> None:
    db.sql(text)
    assert [row["price"] for row in rows(db)] == [0, 1, 98, *range(3, 9)]


def test_spaces_of_pages_and_a_last_comma_are_read_as_duckdb_does(db: marble.Database) -> None:
    db.sql("\ufeffupdate\xa0orders set city = '\xa0é\u3000',\u2003where id = 2\xa0")
    assert rows(db)[2]["city"] == "\xa0é\u3000"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("update t set s = to_json(t) where id = 2", '{"id":2,"s":"b"}'),
        ("update t set s = [t for t in [7]][1]::text where t = {id: 2, s: 'b'}", "7"),
        ("insert into t values (2, 'c') on conflict do update set s = t['s'] || excluded.s", "bc"),
        ("insert into t values (?, 'c') on conflict do update set s = to_json(t)", '{"id":2,"s":"b"}'),
    ],
)
def test_a_whole_row_has_its_own_columns_alone(db: marble.Database, text: str, expected: str) -> None:
    rows = pa.table({"id": [1, 2], "s": ["a", "b"]})
    table = db.create_table("t", rows.schema, ["id"])
    table.write(rows)
    db.sql(text, [2] if "?" in text else None)
    assert table.scan().to_table()["s"].to_pylist() == ["a", expected]
