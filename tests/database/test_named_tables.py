"""Which tables a query reads: those that stand in the place of a table, whatever else is called as they are."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import pyarrow as pa
import pytest

import marble
from marble.errors import UsageError
from marble.router.route import GroupRoute
from marble.router.router import Router
from marble.sql.naming import named_tables

NAMES = ("a.b", "Stock", "order", "orders", "p1", "tables", "v")
SCHEMA = pa.schema([("id", pa.int64()), ("v", pa.int64())])


@pytest.fixture(scope="module")
def db(tmp_path_factory: pytest.TempPathFactory) -> Iterator[marble.Database]:
    """Tables whose names occur in each other's names and columns."""
    with marble.open(tmp_path_factory.mktemp("named") / "data") as database:
        for number, name in enumerate(NAMES):
            database.create_table(name, SCHEMA, key=["id"]).write(pa.table([[1], [number]], schema=SCHEMA))
        yield database


@pytest.fixture
def read(monkeypatch: pytest.MonkeyPatch) -> list[list[str]]:
    """The tables of each scan of the present state, and of each state that is held for several scans."""
    asked: list[list[str]] = []
    scan, hold = GroupRoute.scan, Router.snapshot

    def scanned(self: GroupRoute, request: Any) -> Any:
        asked.append([self.table.name])
        return scan(self, request)

    def held(self: Router, tables: Sequence[Any], query: Any) -> Any:
        asked.append([table.name for table in tables])
        return hold(self, tables, query)

    monkeypatch.setattr(GroupRoute, "scan", scanned)
    monkeypatch.setattr(Router, "snapshot", held)
    return asked


@pytest.mark.parametrize(
    ("text", "found", "tables"),
    [
        ("select sum(v) from orders", 3, ["orders"]),
        ("select count(*) as p1 from orders", 1, ["orders"]),
        ("select orders.v from orders where 'order' <> 'v'", 3, ["orders"]),
        ("select v -- order\n from main.ORDERS /* v */", 3, ["orders"]),
        ("select v from temp.main.orders", 3, ["orders"]),
        ('select v from "a.b"', 0, ["a.b"]),
        ('select v from "stock"', 1, ["Stock"]),
        ("with orders as (select 7 as v) select orders.v + p1.v from orders, p1", 11, ["p1"]),
        ("with orders as (select 7 as v) select v from orders", 7, []),
        ("with orders as (select v from orders) select v from orders", 3, ["orders"]),
        ("with a as (select v from v), v as (select 1) select v from a", 6, ["v"]),
        ("select a.v from orders a, orders b", 3, ["orders"]),
        ("with x as (select v from orders) select a.v from x a, x b", 3, ["orders"]),
        ('select orders.v + "order".v from orders, "order"', 5, ["order", "orders"]),
        ("select v from orders where v < (select min(v) from p1)", 3, ["orders", "p1"]),
        ("select v from query_table('orders')", 3, sorted(NAMES)),
    ],
)
def test_tables_count_where_tables_stand(
    db: marble.Database, read: list[list[str]], text: str, found: int, tables: list[str]
) -> None:
    assert db.sql(text).column(0).to_pylist() == [found]
    assert sorted({name for each in read for name in each}) == tables


@pytest.mark.parametrize(
    "text",
    [
        "show tables",
        "from (show tables)",
        "select table_name from information_schema.tables order by lower(table_name)",
        "select table_name from information_schema.tables where table_name <> 'orders.v' order by lower(table_name)",
        "select view_name from duckdb_views() where not internal order by lower(view_name)",
    ],
)
def test_all_tables_are_listed_and_none_is_read(db: marble.Database, read: list[list[str]], text: str) -> None:
    assert sorted(db.sql(text).column(0).to_pylist()) == sorted(NAMES)
    assert read == []


def test_columns_of_all_tables_are_told_without_a_read(db: marble.Database, read: list[list[str]]) -> None:
    text = "select count(*) as n from information_schema.columns where column_name = 'v'"
    assert db.sql(text).to_pylist() == [{"n": len(NAMES)}]
    assert read == []


@pytest.mark.parametrize("text", ["select v frm orders", "select sum(v from orders", "from orders select v v v"])
def test_what_duckdb_cannot_read_it_says_itself(db: marble.Database, text: str) -> None:
    with pytest.raises(UsageError, match=r"Parser Error: syntax error at or near(.|\n)*LINE 1"):
        db.sql(text)


def test_a_long_chain_is_read_all_the_same(db: marble.Database) -> None:
    text = f"select orders.v + {' + '.join('1' * 500)} as n from orders"
    assert db.sql(text).to_pylist() == [{"n": 503}]


@pytest.mark.parametrize(
    ("text", "repeats"),
    [
        ("with x as (from orders) from x", False),
        ("with x as (from orders) from x a, x b", True),
        ("with recursive r as (select 1 as n union all select n + 1 from r, orders where n < 3) from r", True),
    ],
)
def test_a_part_that_runs_again_repeats_its_reads(text: str, repeats: bool) -> None:
    named = named_tables(text, ["orders"])
    assert (dict(named.tables or {}), named.repeats) == ({"orders": 1}, repeats)
