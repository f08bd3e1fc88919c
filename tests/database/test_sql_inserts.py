"""Inserts in SQL that have a say in what becomes of the rows that are there."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import Future
from pathlib import Path
from types import SimpleNamespace

import pyarrow as pa
import pytest
from server.cluster import eventually

import marble
from marble.database import sql_inserts
from marble.errors import UsageError
from marble.model.schema import TableInfo
from marble.node.local import LocalBackend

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
    change = type(db._partitions).change

    def late(*given: object, **named: object) -> object:
        if others:
            others.pop()()
        return change(*given, **named)

    monkeypatch.setattr(type(db._partitions), "change", late)
    db.sql("insert into stock values ('cup', 1, 'x'), ('pen', 1, 'x') on conflict do update set n = n + excluded.n")
    assert rows(db) == [("cup", 51, "c"), ("ink", 1, "a"), ("pen", 101, "b")]


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("insert into stock values ('a', 1, 'x') on conflict (n) do nothing", r"write `on conflict \(item\)`"),
        ("insert into stock values ('a', 1, 'x') on conflict do update set item = 'b'", "'item' is in the key"),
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


@pytest.mark.parametrize(("count", "error"), [(10, marble.UnavailableError), (100_000, marble.OutcomeUnknownError)])
def test_an_insert_that_ends_between_its_entries_is_not_called_undone(
    db: marble.Database, monkeypatch: pytest.MonkeyPatch, count: int, error: type[Exception]
) -> None:
    """Who repeated it would merge rows twice."""
    write = LocalBackend.write

    def all_but_the_last(self: LocalBackend, table: TableInfo, batch: pa.RecordBatch) -> Future[int]:
        if batch["n"][-1].as_py() == count - 1:
            raise marble.UnavailableError("no leader")
        return write(self, table, batch)

    monkeypatch.setattr(LocalBackend, "write", all_but_the_last)
    with pytest.raises(error, match="no leader"):
        db.sql("insert into stock (item, n) select range::text, range from range(?)", [count])
    assert (len(rows(db)) > 2) == (error is marble.OutcomeUnknownError)


def test_keys_that_are_equal_conflict_with_each_other(db: marble.Database) -> None:
    table = db.create_table("zeros", pa.schema([("x", pa.float64()), ("n", pa.int64())]), ["x"])
    found = db.sql("insert into zeros values (?, 1), (?, 2) on conflict do nothing returning n", [0.0, -0.0])
    assert found["n"].to_pylist() == [1] == table.scan().to_table()["n"].to_pylist()


@pytest.mark.parametrize("clock_ahead_s", [0, 3600])
def test_a_row_whose_time_is_over_is_no_conflict_although_nothing_was_written_since(
    db: marble.Database, monkeypatch: pytest.MonkeyPatch, clock_ahead_s: int
) -> None:
    """The log's clock decides, not that of who asks."""
    schema = pa.schema({"id": pa.int64(), "n": pa.int64(), "seen": pa.timestamp("us", "UTC")})
    ttl_s = 60 if clock_ahead_s else 0.05
    table = db.create_table("once", schema, ["id"], ttl=ttl_s, ttl_column="seen", ttl_stamped=True)
    table.write({"id": 1, "n": 1})
    over_ns = time.time_ns() + 50_000_000
    eventually(lambda: time.time_ns() > over_ns, "the row's end")
    monkeypatch.setattr(sql_inserts, "time", SimpleNamespace(time_ns=lambda: time.time_ns() + clock_ahead_s * 10**9))
    db.sql("insert into once (id, n) values (1, 2) on conflict do nothing")
    assert table.scan(["n"]).to_table()["n"].to_pylist() == [1 if clock_ahead_s else 2]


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
