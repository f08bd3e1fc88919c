"""Queries through DuckDB, Polars and DataFusion beside the same over one Parquet file, which is the floor.

``--bench-rows 10000000`` measures what users bring. `queries.py` lets both sides take turns, for machines that others use too.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow.compute as pc
import pytest
from queries import QUERIES, TOOLS, Stored, measure, store


@pytest.fixture(scope="module")
def stored(request: pytest.FixtureRequest, disk: Path) -> Iterator[Stored]:
    with store(disk, request.config.getoption("--bench-rows")) as made:
        yield made


@pytest.mark.parametrize("over", ["marble", "parquet"])
@pytest.mark.parametrize("query", QUERIES)
@pytest.mark.parametrize("tool", TOOLS)
def test_query(benchmark: Any, stored: Stored, tool: str, query: str, over: str) -> None:
    benchmark.group = f"{tool}, {query}, {stored.rows:,} rows"
    ask = TOOLS[tool](stored.table.dataset() if over == "marble" else stored.file)
    found = benchmark(lambda: ask(stored.query(query)))
    assert found.num_rows == {"look-up": 1, "three keys": 3, "filter": 1, "groups": min(100, stored.rows)}[query]


def test_sql_look_up(benchmark: Any, stored: Stored) -> None:
    """`Database.sql` itself, with what it does around DuckDB."""
    benchmark.group = f"DuckDB, look-up, {stored.rows:,} rows"
    found = benchmark(lambda: stored.database.sql("select price from orders where id = ?", [stored.rows // 2]))
    assert found.num_rows == 1


@pytest.fixture(scope="module")
def others(stored: Stored) -> Iterator[None]:
    """The same rows as ``spread`` over partitions, and as ``lines``, ten to each first column of their key."""
    db, rows = stored.database, stored.table.scan().to_table()
    lines = rows.append_column("invoice", pc.divide(rows["id"], 10))
    db.create_table("spread", rows.schema, ["id"], partitions=8).write(rows)
    db.create_table("lines", lines.schema, ["invoice", "id"]).write(lines)
    yield
    db.drop_table("spread")
    db.drop_table("lines")


@pytest.mark.usefixtures("others")
@pytest.mark.parametrize("table", ["spread", "orders"])
@pytest.mark.parametrize("query", ["select sum(price) from {}", "select id from {} order by price limit 1"])
def test_partitions(benchmark: Any, stored: Stored, query: str, table: str) -> None:
    """The floor is a table without."""
    benchmark.group = f"{query}, {stored.rows:,} rows"
    assert benchmark(stored.database.sql, query.format(table)).num_rows == 1


@pytest.mark.usefixtures("others")
@pytest.mark.parametrize("by", ["isin", "prefix"])
def test_three_beginnings_of_keys(benchmark: Any, stored: Stored, by: str) -> None:
    """The floor is a scan for each."""
    benchmark.group = f"three invoices, {stored.rows:,} rows"
    table, invoices = stored.database.table("lines"), [0, stored.rows // 20, stored.rows // 10 - 1]
    asked = [{"filter": pc.field("invoice").isin(invoices)}] if by == "isin" else [{"prefix": at} for at in invoices]
    assert benchmark(lambda: sum(table.scan(**each).to_table().num_rows for each in asked)) == 30


def test_in_turns(stored: Stored) -> None:
    assert len(list(measure(stored, 1))) == 2 + len(TOOLS) * (len(QUERIES) + 1) + 3


@pytest.mark.parametrize("by", ["update", "scan and write"])
def test_change_of_all_rows(benchmark: Any, stored: Stored, by: str) -> None:
    """An update is judged row by row when it is applied; the floor is a write that asks nothing."""
    benchmark.group = f"change of {stored.rows:,} rows"
    if by == "update":
        benchmark(stored.database.sql, "update orders set price = price")
    else:
        benchmark(lambda: stored.table.write(stored.table.scan().to_table()))
