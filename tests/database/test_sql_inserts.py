"""Inserts in SQL that have a say in what becomes of the rows that are there."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from pathlib import Path

import duckdb
import pyarrow as pa
import pytest
from server.cluster import eventually

import marble
from marble.errors import UsageError

STOCK = pa.schema([("item", pa.string()), ("n", pa.int64()), ("place", pa.string())])


@pytest.fixture
def db(tmp_path: Path) -> Iterator[marble.Database]:
    with marble.open(tmp_path / "data") as database:
        stock = database.create_table("stock", STOCK, key=["item"])
        stock.write(pa.table({"item": ["ink", "pen"], "n": [1, 2], "place": ["a", "b"]}))
        yield database


def rows(db: marble.Database) -> list[tuple[object, ...]]:
    return [tuple(row.values()) for row in db.table("stock").scan().to_table().to_pylist()]


@pytest.mark.parametrize(
    "text",
    [
        "insert into stock values ('pen', 9, 'x'), ('cup', 3, 'c'), ('cup', 4, 'd') on conflict do nothing",
        "insert into stock values ('pen', 9, 'x'), ('cup', 3, 'c') ON CONFLICT (Item) DO NOTHING;",
        "insert or ignore into stock values ('pen', 9, 'x'), ('cup', 3, 'c')",
    ],
)
def test_rows_that_are_there_stay(db: marble.Database, text: str) -> None:
    (done,) = db.sql(text).to_pylist()
    assert rows(db) == [("cup", 3, "c"), ("ink", 1, "a"), ("pen", 2, "b")]
    assert db.table("stock").get("cup", at_index=done["index"]) is not None
    assert db.sql(text).to_pylist() == [{"index": None}]


def test_rows_that_are_there_change(db: marble.Database) -> None:
    text = """
        insert into stock (item, n) select unnest(['pen', 'cup', 'ink']), ? -- on conflict
        on conflict (item) do update set n = stock.n + excluded.n * ?, place = coalesce(excluded.place, place || '!')
        where item <> ?
    """
    db.sql(text, [10, 2, "ink"])
    assert rows(db) == [("cup", 10, None), ("ink", 1, "a"), ("pen", 22, "b!")]


def test_a_row_that_comes_meanwhile_is_seen(db: marble.Database, monkeypatch: pytest.MonkeyPatch) -> None:
    stock = db.table("stock")
    others = [
        lambda: stock.write(pa.table({"item": ["pen"], "n": [100], "place": ["b"]})),
        lambda: stock.write(pa.table({"item": ["cup"], "n": [50], "place": ["c"]})),
    ]
    change = type(db._router).change

    def late(*given: object, **named: object) -> object:
        if others:
            others.pop()()
        return change(*given, **named)

    monkeypatch.setattr(type(db._router), "change", late)
    db.sql("insert into stock values ('cup', 1, 'x'), ('pen', 1, 'x') on conflict do update set n = n + excluded.n")
    assert rows(db) == [("cup", 51, "c"), ("ink", 1, "a"), ("pen", 101, "b")]


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("insert into stock values ('a', 1, 'x') on conflict (n) do nothing", r"write `on conflict \(item\)`"),
        ("insert into stock values ('pen', 1, 'x') on conflict do update set item = 'b'", "'item' is in the key"),
        ("insert into stock values ('a', 1, 'x'), ('a', 2, 'x') on conflict do update set n = 1", "the same key"),
        ("insert into stock values ('pen', 1, 'x') on conflict do update set n = 1.5", "column 'n' is int64"),
        ("insert into stock values ('a', 1, 'x') returning itom", "itom"),
    ],
)
def test_what_is_refused_changes_nothing(db: marble.Database, text: str, says: str) -> None:
    with pytest.raises(UsageError, match=says):
        db.sql(text)
    assert rows(db) == [("ink", 1, "a"), ("pen", 2, "b")]


def test_a_wrong_row_among_many_is_found_before_any_is_written(db: marble.Database) -> None:
    before = rows(db)
    with pytest.raises(UsageError, match="'item' is in the key and is null"):
        db.sql("insert into stock (item) select nullif(range, 99999)::text from range(100000)")
    assert rows(db) == before


def test_keys_that_are_equal_conflict_with_each_other(db: marble.Database) -> None:
    table = db.create_table("zeros", pa.schema([("x", pa.float64()), ("n", pa.int64())]), ["x"])
    found = db.sql("insert into zeros values (?, 1), (?, 2) on conflict do nothing returning n", [0.0, -0.0])
    assert found["n"].to_pylist() == [1] == table.scan().to_table()["n"].to_pylist()


def test_a_row_whose_time_is_over_is_no_conflict_although_nothing_was_written_since(db: marble.Database) -> None:
    schema = pa.schema({"id": pa.int64(), "n": pa.int64(), "seen": pa.timestamp("us", "UTC")})
    table = db.create_table("once", schema, ["id"], ttl=0.05, ttl_column="seen", ttl_stamped=True)
    table.write({"id": 1, "n": 1})
    over_ns = time.time_ns() + 50_000_000
    eventually(lambda: time.time_ns() > over_ns, "the row's end")
    db.sql("insert into once (id, n) values (1, 2) on conflict do nothing")
    assert table.scan(["n"]).to_table()["n"].to_pylist() == [2]


@pytest.mark.parametrize(
    ("text", "parameters"),
    [
        ("values ($1, ?) on conflict do update set n = excluded.n", ["ink", 99]),
        ("values ($1, $2) on conflict do update set n = ?", ["ink", 7, 99]),
        ("values (?2, ?1) on conflict do update set n = ?1", [99, "ink"]),
    ],
)
def test_parameters_are_numbered_as_duckdb_does(db: marble.Database, text: str, parameters: list[object]) -> None:
    db.sql(f"insert into stock (item, n) {text}", parameters)
    assert rows(db)[0] == ("ink", 99, "a")


@pytest.mark.slow
@pytest.mark.parametrize("partitions", [None, 3])
def test_inserts_do_what_they_do_in_duckdb(partitions: int | None) -> None:
    chance, outcomes = random.Random(16), set()
    schema = pa.schema([("id", pa.int64()), pa.field("needed", pa.int64(), False), ("n", pa.int64())])
    with marble.open(":memory:") as db, duckdb.connect() as real:
        db.create_table("t", schema, ["id"], partitions=partitions).alter(
            add={"tag": pa.string()}, default={"tag": "new"}
        )
        real.execute("create table t (id bigint primary key, needed bigint not null, n bigint, tag text default 'new')")
        for number in range(70):
            names = ["id", *(name for name in ("needed", "n", "tag") if chance.random() < 0.7)]
            chance.shuffle(names)
            cells = {"needed": [str(number)], "n": [str(number), "null", "default"], "tag": ["'x'", "null", "default"]}
            cells["id"] = [str(key) for key in range(number // 5, number // 5 + 6)]
            given = [", ".join(chance.choice(cells[name]) for name in names) for _ in range(chance.randint(1, 3))]
            verb = chance.choice(["insert", "insert or replace"])
            text = f"{verb} into t ({', '.join(names)}) values ({'), ('.join(given)}) returning *"
            try:
                expected = real.sql(text).to_arrow_table().sort_by("id").to_pylist()
            except duckdb.ConstraintException as error:
                outcomes.add((verb, "key" if "uplicate" in str(error) else "null"))
                with pytest.raises(marble.ConditionError if "needed" in names else UsageError):
                    db.sql(text)
            else:
                outcomes.add((verb, "done"))
                assert db.sql(text).sort_by("id").to_pylist() == expected, text
            assert db.sql("from t").to_pylist() == real.sql("from t order by id").to_arrow_table().to_pylist(), text
    assert len(outcomes) == 5


@pytest.mark.parametrize(
    ("query", "says", "row"),
    [
        ("values ('cup', 1), ('pen', 9)", 'key "pen": there is a row', {"item": "pen", "n": 2, "place": "b"}),
        ("values ('cup', 1), ('cup', 9)", 'key "cup": several new rows', None),
        (
            "select if(range = 99999, 'ink', range::text), 0 from range(100000)",
            'key "ink"',
            {"item": "ink", "n": 1, "place": "a"},
        ),
        ("select (range % 99999)::text, 0 from range(100000)", 'key "0": several new rows', None),
    ],
)
def test_a_duplicate_key_is_named_and_changes_nothing(db: marble.Database, query: str, says: str, row: object) -> None:
    with pytest.raises(marble.ConditionError, match=f"duplicate key: table 'stock', {says}") as caught:
        db.sql(f"insert into stock (item, n) {query}")
    assert caught.value.row == row
    assert rows(db) == [("ink", 1, "a"), ("pen", 2, "b")]


@pytest.mark.parametrize("count", [10, 100_000])
def test_an_insert_never_overwrites_a_row_that_comes_meanwhile(
    db: marble.Database, monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    stock, change, other = (
        db.table("stock"),
        type(db._router).change,
        {"item": str(count - 1), "n": -1, "place": ""},
    )
    monkeypatch.setattr(type(db._router), "change", lambda *given: stock.write(other) and change(*given))
    with pytest.raises(marble.ConditionError, match="there is a row"):
        db.sql("insert into stock (item, n) select range::text, range from range(?)", [count])
    assert stock.get(other["item"]) == other
    assert stock.count_rows() == 3


def test_an_insert_into_a_table_with_merge_operators_merges(db: marble.Database) -> None:
    totals = db.create_table("totals", STOCK, ["item"], merge={"n": "sum", "place": "last"})
    db.sql("insert into totals values ('pen', 1, 'a'), ('pen', 2, 'b')")
    db.sql("insert into totals (item, n) values ('pen', 4)")
    with pytest.raises(UsageError, match="cannot be replaced"):
        db.sql("insert or replace into totals values ('pen', 0, 'c')")
    assert totals.get("pen") == {"item": "pen", "n": 7, "place": "b"}
