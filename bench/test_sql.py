"""Queries through DuckDB, Polars and DataFusion beside the same over one Parquet file, which is the floor.

``--bench-rows 10000000`` measures what users bring. `queries.py` lets both sides take turns, for machines that others use too.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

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
