"""Nexmark's queries on embedded marble and on RocksDB, each checked against DuckDB: ``python bench/nexmark``.

State, results and offset are committed and synced once for each batch. Without ``build/rocksdb``, only marble runs.
"""

from __future__ import annotations

import argparse
import pickle
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

import duckdb
import pyarrow as pa
from events import Events, generate
from nexmark_queries import QUERIES, State

import marble

ROCKSDB_PYTHON = Path(__file__).resolve().parents[2] / "build/rocksdb/bin/python"


def on_marble(name: str, batches: list[Events], directory: Path) -> tuple[float, pa.Table]:
    with marble.open(directory) as db:
        for table, state in (QUERIES[name].tables | {"offsets": State("source", "offset")}).items():
            keep = state.keep if state.keep in (None, "first") else marble.largest(state.keep)
            db.create_table(table, state.schema, state.key.split(), merge=state.merge, keep=keep)
        begun = time.perf_counter()
        for offset, batch in enumerate(batches):
            with db.transaction() as t:
                QUERIES[name].process(t, batch)
                t.write("offsets", {"source": 0, "offset": offset})
        return time.perf_counter() - begun, db.table("results").scan().to_table()


def on_rocksdb(name: str, batches: list[Events], directory: Path) -> tuple[float, pa.Table]:
    command, arguments = [ROCKSDB_PYTHON, Path(__file__).with_name("on_rocksdb.py")], (name, batches, directory)
    return pickle.loads(subprocess.check_output(command, input=pickle.dumps(arguments)))


def check(name: str, batches: list[Events], found: pa.Table) -> None:
    with duckdb.connect() as sql:
        for kind in ("persons", "auctions", "bids"):
            sql.register(kind, pa.Table.from_batches(getattr(batch, kind) for batch in batches))
        expected = sorted(sql.execute(QUERIES[name].sql).fetchall())
    if not expected or [*zip(*found.to_pydict().values(), strict=True)] != expected:
        raise SystemExit(f"{name}: its {len(found):,} rows differ from DuckDB's {len(expected):,}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python bench/nexmark", description=__doc__)
    parser.add_argument("queries", nargs="*", choices=QUERIES, help="default: all")
    parser.add_argument("--events", type=int, default=500_000)
    parser.add_argument("--batch", type=int, default=10_000, help="events in one transaction")
    parser.add_argument("--hashed", action="store_true", help="ids in random order; default: ascending")
    options = parser.parse_args()
    batches, ratios = [*generate(options.events, options.batch, options.hashed)], []
    print(f"{'events a second':<16}{'marble':>12}{'RocksDB':>12}{'ratio':>8}")
    for name in options.queries or QUERIES:
        rates = []
        for run in (on_marble, on_rocksdb) if ROCKSDB_PYTHON.exists() else (on_marble,):
            with tempfile.TemporaryDirectory(prefix="marble-bench-") as directory:
                seconds, found = run(name, batches, Path(directory))
            check(name, batches, found)
            rates.append(options.events / seconds)
        ratios += [rates[0] / other for other in rates[1:]]
        print(f"{name:<16}" + "".join(f"{rate:>12,.0f}" for rate in rates) + (f"{ratios[-1]:>8.2f}" if ratios else ""))
    if ratios:
        print(f"{'geometric mean':<40}{statistics.geometric_mean(ratios):>8.2f}")


if __name__ == "__main__":
    main()
