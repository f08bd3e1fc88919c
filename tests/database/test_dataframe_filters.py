"""DuckDB, Polars and DataFusion give the same result over a table as over the same rows in memory."""

from __future__ import annotations

import datetime as dt
import itertools
import math
import operator
from collections.abc import Iterator
from typing import Any
from zoneinfo import ZoneInfo

import datafusion
import duckdb
import polars as pl
import pyarrow as pa
import pytest
from polars.testing import assert_frame_equal

import marble

HOUR = 3600
FLOATS = [1.0, math.nan, -math.nan, -0.0, 0.0, math.inf, -math.inf, None]
ROWS = pa.table(
    {
        "seen": pa.array([hour * HOUR * 10**6 for hour in range(8)], pa.timestamp("us", "Europe/Oslo")),
        "id": range(8),
        "coarse": pa.array([*range(0, 7 * HOUR, HOUR), None], pa.timestamp("s", "Asia/Kolkata")),
        "fine": pa.array([hour * HOUR * 10**9 + 1 for hour in range(8)], pa.timestamp("ns", "America/New_York")),
        "x": FLOATS,
        "y": pa.array(FLOATS[::-1], pa.float32()),
        "n": pa.array([1, 2, None, 4, 5, 6, 7, None], pa.int8()),
        "name": ["a", "ab", None, "é", "", "b", "Z", "abc"],
        "wide_day": pa.array([dt.date(2020, 1, day + 1) for day in range(8)], pa.date64()),
        "day": [dt.date(2020, 1, day + 1) for day in range(8)],
    }
)
COMPARISONS = [operator.eq, operator.ne, operator.lt, operator.le, operator.gt, operator.ge]
TWO = dt.datetime(1970, 1, 1, 2, tzinfo=dt.UTC)


@pytest.fixture(scope="module", params=[None, 3])
def table(request: pytest.FixtureRequest) -> Iterator[marble.Table]:
    with marble.open(":memory:") as db:
        made = db.create_table("t", ROWS.schema, ["seen"], partitions=request.param)
        made.write(ROWS)
        yield made


def predicates() -> Iterator[pl.Expr]:
    constants = [("x", 0.0), ("x", math.nan), ("y", 0.5), ("y", math.nan), ("n", 4), ("n", 1000), ("n", 4.5)]
    constants += [("name", "ab"), ("day", dt.date(2020, 1, 3)), ("wide_day", dt.datetime(2020, 1, 3, 1))]
    for name in ("seen", "coarse", "fine"):
        local = TWO.astimezone(ZoneInfo(ROWS.schema.field(name).type.tz))
        constants += [(name, local), (name, local + dt.timedelta(milliseconds=500))]
    for (name, constant), compare in itertools.product(constants, COMPARISONS):
        yield compare(pl.col(name), constant)
        yield compare(pl.lit(constant), pl.col(name))
        yield ~compare(pl.col(name), constant) & (pl.col("id") > 0)
    yield from (pl.col("x").is_in([0.0, math.nan]), pl.col("x").is_nan(), (pl.col("id") == 0) | (pl.col("x") > 1))
    yield from (pl.col("n").is_in([1, None], nulls_equal=True), ~pl.col("n").is_in([1, 2]), pl.col("id").is_in([]))
    yield from (pl.col("seen").is_in([TWO.astimezone(ZoneInfo("Europe/Oslo"))]), pl.col("name").str.starts_with("ab"))
    yield from (
        pl.col("id").is_between(2, 5, closed="none"),
        pl.col("id") > pl.col("n"),
        pl.col("id") > pl.col("id").mean(),
    )
    yield pl.col("id").map_elements(lambda number: math.comb(number, 2) > 3, pl.Boolean) & (pl.col("n") > 0)


@pytest.mark.slow(sample=1)
def test_polars(table: marble.Table) -> None:
    ours, memory = table.dataset().to_polars(), pl.LazyFrame(ROWS)
    for predicate in predicates():
        found, expected = (each.filter(predicate).select("id").collect()["id"].to_list() for each in (ours, memory))
        assert found == expected, predicate


@pytest.mark.parametrize("engine", ["in-memory", "streaming"])
def test_polars_limits_counts_and_joins(table: marble.Table, engine: pl._typing.EngineType) -> None:
    for query in (
        lambda rows: rows,
        lambda rows: rows.head(3).filter(pl.col("id") > 1),
        lambda rows: rows.filter(pl.col("id") > 1).head(3),
        lambda rows: rows.filter(pl.col("id") > 100),
        lambda rows: rows.head(0),
        lambda rows: rows.select(pl.len()),
        lambda rows: rows.sort("id", descending=True).head(2),
        lambda rows: rows.select("name", "id").join(rows.select("n"), left_on="id", right_on="n").sort("id"),
    ):
        assert_frame_equal(
            query(table.dataset().to_polars()).collect(engine=engine), query(pl.LazyFrame(ROWS)).collect()
        )


def conditions() -> Iterator[str]:
    constants = [("x", "0"), ("x", "-0.0"), ("x", "'NaN'::double"), ("x", "'inf'::double"), ("y", "1::float")]
    constants += [("y", "'NaN'::float"), ("n", "4"), ("name", "'ab'")]
    constants += [(name, "'1970-01-01T03:00:00+01:00'") for name in ("seen", "coarse", "fine")]
    for (name, constant), compare in itertools.product(constants, ["=", "<>", "<", "<=", ">", ">="]):
        yield f"{name} {compare} {constant}"
    yield from ("x in (0, 7, 8, 'NaN'::double)", "x not in (1, 7, 8, 9)", "n not in (1, 2, 3, 4)", "x is null")
    yield from ("n in (1, 2, 3, null)", "name not in ('a', 'b', 'c', 'd')", "x > 0 and id < 4", "x > 0 or n = 5")
    yield from (
        "x between 0 and 'NaN'::double",
        "y > 0 and id in (1, 2, 6, 7) and name >= 'a'",
        "not (x < 5 and n > 1)",
    )


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("dictionaries", [[], ["name"]])
def test_datafusion(table: marble.Table, dictionaries: list[str]) -> None:
    context = datafusion.SessionContext()
    context.register_dataset("ours", table.dataset(dictionary_columns=dictionaries))
    context.from_arrow(ROWS, "memory")
    queries = [f"select id from {{}} where {each} order by id" for each in conditions()]
    for query in (*queries, "select count(*) as n from {} where x > 0"):
        found, expected = (context.sql(query.format(name)).to_pylist() for name in ("ours", "memory"))
        assert found == expected, query


def test_duckdb(table: marble.Table) -> None:
    with duckdb.connect() as connection:
        connection.register("ours", table.dataset())
        connection.from_arrow(ROWS).create("memory")
        for condition in conditions():
            found, expected = (
                connection.sql(f"select id from {name} where {condition} order by id").fetchall()
                for name in ("ours", "memory")
            )
            assert found == expected, condition


def test_polars_pushes_down_a_key_with_a_time_zone(table: marble.Table, monkeypatch: pytest.MonkeyPatch) -> None:
    scan, read = marble.Table.scan, []

    def recorded(*given: Any, **options: Any) -> marble.Scan:
        read.append(scan(*given, **options).to_table())
        return scan(*given, **options)

    monkeypatch.setattr(marble.Table, "scan", recorded)
    wanted = (pl.col("seen") == TWO.astimezone(ZoneInfo("Europe/Oslo"))) & pl.col("x").is_nan()
    assert table.dataset().to_polars().filter(wanted).select("id").collect().rows() == [(2,)]
    assert [(rows.num_rows, set(rows.column_names)) for rows in read] == [(1, {"seen", "id", "x"})]
