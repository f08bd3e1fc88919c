"""Queries through DuckDB, Polars and DataFusion over a marble, beside the same over one Parquet file and over Arrow data in memory.

    python bench/queries.py [--rows N] [--rounds N] [--directory DIR]

All take turns. The file is not compressed, and what is measured has been read before.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import datafusion
import duckdb
import numpy as np
import polars as pl
import pyarrow as pa
import pyarrow.dataset
import pyarrow.parquet
from report import machine

import marble
from marble.database.dataset import TableDataset

SCHEMA: Final = pa.schema([("id", pa.int64()), ("city", pa.string()), ("price", pa.float64())])
BATCH_ROWS: Final = 50_000
LOOK_UPS: Final = 20
"""In each round, of which the best counts."""

QUERIES: Final = {
    "look-up": "select price from orders where id = {middle}",
    "three keys": "select price from orders where id in (0, {middle}, {last})",
    "filter": "select count(*) as n from orders where price > 0.9",
    "groups": "select city, sum(price) as total from orders group by city",
}


@dataclass(frozen=True)
class Stored:
    """The same rows in a marble and in a Parquet file."""

    database: marble.Database
    table: marble.Table
    file: Path
    rows: int

    def query(self, name: str) -> str:
        return QUERIES[name].format(middle=self.rows // 2, last=self.rows - 1)


@contextmanager
def store(directory: Path, rows: int) -> Iterator[Stored]:
    random = np.random.default_rng(7)
    file = directory / "orders.parquet"
    with marble.open(directory / "sql") as db:
        table = db.create_table("orders", SCHEMA, key=["id"])
        with pyarrow.parquet.ParquetWriter(file, SCHEMA, compression="none") as writer:
            for first in range(0, rows, BATCH_ROWS):
                ids = np.arange(first, min(first + BATCH_ROWS, rows))
                cities = np.char.add("city", (ids % 100).astype(str))
                batch = pa.table([ids, cities, random.random(len(ids))], schema=SCHEMA)
                table.write(batch)
                writer.write_table(batch)
        db._router.host.catalog.node.snapshot().result(600)
        yield Stored(db, table, file, rows)


Ask = Callable[[str], pa.Table]


def by_duckdb(dataset: pa.dataset.Dataset | Path) -> Ask:
    connection = duckdb.connect()
    connection.register("orders", connection.read_parquet(str(dataset)) if isinstance(dataset, Path) else dataset)
    return lambda query: connection.sql(query).to_arrow_table()


def by_polars(dataset: pa.dataset.Dataset | Path) -> Ask:
    if isinstance(dataset, TableDataset):
        frame = dataset.to_polars()
    else:
        frame = pl.scan_parquet(dataset) if isinstance(dataset, Path) else pl.scan_pyarrow_dataset(dataset)
    context = pl.SQLContext(orders=frame)
    return lambda query: context.execute(query).collect().to_arrow()


def by_datafusion(dataset: pa.dataset.Dataset | Path) -> Ask:
    context = datafusion.SessionContext()
    if isinstance(dataset, Path):
        context.register_parquet("orders", str(dataset))
    else:
        context.register_dataset("orders", dataset)
    return lambda query: context.sql(query).to_arrow_table()


TOOLS: Final = {"DuckDB": by_duckdb, "Polars": by_polars, "DataFusion": by_datafusion}


@dataclass
class Took:
    """The best of all rounds, in ms."""

    wall: float = float("inf")
    cpu: float = float("inf")

    def run(self, ask: Ask, query: str) -> None:
        wall, cpu = time.perf_counter(), time.process_time()
        ask(query)
        self.cpu = min(self.cpu, 1000 * (time.process_time() - cpu))
        self.wall = min(self.wall, 1000 * (time.perf_counter() - wall))

    def __str__(self) -> str:
        return f"{self.wall:.1f}, {self.cpu:.1f}"


def beside(name: str, query: str, askers: list[Ask], rounds: int) -> str:
    """A line of the table: the marble, the file and Arrow data, in turns."""
    found = [Took() for _ in askers]
    for ask in askers:
        ask(query)
    for _ in range(rounds):
        for ask, took in zip(askers, found, strict=True):
            took.run(ask, query)
    ratios = f"{found[0].wall / found[1].wall:.2f}, {found[0].cpu / found[1].cpu:.2f}"
    return f"| {name} | {' | '.join(map(str, found))} | {ratios} |"


def measure(stored: Stored, rounds: int) -> Iterator[str]:
    """The lines of a table."""
    yield "| ms, and of CPU | marble | Parquet | Arrow in memory | marble / Parquet |"
    yield "| --- | ---: | ---: | ---: | ---: |"
    memory = pa.dataset.dataset(stored.table.scan().to_table())
    for tool, by in TOOLS.items():
        askers = [by(stored.table.dataset()), by(stored.file), by(memory)]
        for name in QUERIES:
            yield beside(f"{tool}, {name}", stored.query(name), askers, rounds * (LOOK_UPS if name == "look-up" else 1))
    for tool, by in TOOLS.items():
        askers = [by(stored.table.dataset(dictionary_columns=["city"])), by(stored.file), by(memory)]
        yield beside(f"{tool}, groups, dictionary_columns", stored.query("groups"), askers, rounds)
    file, arrow = by_duckdb(stored.file), by_duckdb(memory)
    for name in ("filter", "groups"):
        yield beside(f"`db.sql`, {name}", stored.query(name), [stored.database.sql, file, arrow], rounds)
    took = Took()
    for _ in range(rounds * LOOK_UPS):
        took.run(lambda query: stored.database.sql(query, [stored.rows // 2]), "select price from orders where id = ?")
    yield f"| `db.sql`, look-up | {took} | | | |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=10_000_000)
    parser.add_argument("--rounds", type=int, default=5, help="the best counts")
    parser.add_argument("--directory", type=Path, help="where (default: the system's for temporary files)")
    given = parser.parse_args()
    print(machine())
    with tempfile.TemporaryDirectory(dir=given.directory, prefix="marble-bench-") as root:
        with store(Path(root), given.rows) as stored:
            for line in measure(stored, given.rounds):
                print(line, flush=True)


if __name__ == "__main__":
    main()
