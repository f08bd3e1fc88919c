"""Nexmark's queries, each checked against DuckDB: ``python bench/nexmark``.

State, results and offset are committed and synced once for each batch. Embedded marble is compared with RocksDB if ``build/rocksdb``
exists. With ``--workers`` it is compared with three replicas, which then run again and lose their leader halfway.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import pickle
import select
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import duckdb
import psutil
import pyarrow as pa
from events import Events, generate
from nexmark_queries import QUERIES
from on_marble import Job

import marble
from marble.commands.demo.processes import find_free_ports

HERE = Path(__file__).resolve().parent
ROCKSDB_PYTHON = HERE.parents[1] / "build/rocksdb/bin/python"
WORKERS = 3


class Run(NamedTuple):
    seconds: float
    results: pa.Table
    cpu_s: float = 0.0
    """Of each replica, on average."""


def embedded(name: str, batches: list[Events], directory: Path) -> Run:
    with marble.open(directory) as db:
        job, begun, cpu_s = Job(db, name), time.perf_counter(), time.process_time()
        for offset, batch in enumerate(batches):
            job.process(offset, batch)
            job.second_stage()
        seconds, cpu_s = time.perf_counter() - begun, time.process_time() - cpu_s
        return Run(seconds, db.table("results").scan().to_table(), cpu_s)


def on_rocksdb(name: str, batches: list[Events], directory: Path) -> Run:
    command, arguments = [ROCKSDB_PYTHON, HERE / "on_rocksdb.py"], pickle.dumps((name, batches, directory))
    return Run(*pickle.loads(subprocess.check_output(command, input=arguments)))


def on_workers(generated: tuple, kills: bool, name: str, _: list[Events], directory: Path) -> Run:
    endpoints, workers = [f"127.0.0.1:{port}" for port in find_free_ports(WORKERS)], []
    if kills:
        (directory / "doom").touch()
    with contextlib.ExitStack() as stack:
        for node in range(1, WORKERS + 1):
            command = [
                sys.executable,
                HERE / "on_marble.py",
                json.dumps([name, generated, endpoints, node, str(directory)]),
            ]
            workers.append(
                stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0))
            )
            stack.callback(workers[-1].kill)
        if [each.stdout.readline() for each in workers] != [b"ready\n"] * WORKERS:
            raise SystemExit(f"{name}: a worker did not start")
        begun, cpu_s, outputs = time.perf_counter(), cpu_of(workers), [each.stdout for each in workers]
        for each in workers:
            each.stdin.write(b"\n")
        while outputs and not (output := select.select(outputs, [], [])[0][0]).readline():
            outputs.remove(output)
        seconds, cpu_s = time.perf_counter() - begun, 0 if kills else cpu_of(workers) - cpu_s
        if [code for each in workers if (code := each.poll()) is not None] != [-signal.SIGKILL] * kills:
            raise SystemExit(f"{name}: the workers ended with {[each.returncode for each in workers]}")
        with marble.connect("grpc://" + ",".join(endpoints)) as db:
            return Run(seconds, db.table("results").scan().to_table(), cpu_s / WORKERS)


def cpu_of(workers: list[subprocess.Popen]) -> float:
    return sum(sum(psutil.Process(each.pid).cpu_times()[:2]) for each in workers)


def checked(name: str, batches: list[Events], run: Callable[[str, list[Events], Path], Run]) -> Run:
    with tempfile.TemporaryDirectory(prefix="marble-bench-") as directory:
        done = run(name, batches, Path(directory))
    with duckdb.connect() as sql:
        for kind in ("persons", "auctions", "bids"):
            sql.register(kind, pa.Table.from_batches(getattr(batch, kind) for batch in batches))
        expected = sorted(sql.execute(QUERIES[name].sql).fetchall())
    if not expected or [*zip(*done.results.to_pydict().values(), strict=True)] != expected:
        raise SystemExit(f"{name}: its {len(done.results):,} rows differ from DuckDB's {len(expected):,}")
    return done


def main() -> None:
    parser = argparse.ArgumentParser(prog="python bench/nexmark", description=__doc__)
    parser.add_argument("queries", nargs="*", choices=QUERIES, help="default: all")
    parser.add_argument("--events", type=int, default=1_000_000)
    parser.add_argument("--batch", type=int, default=10_000, help="events in one transaction")
    parser.add_argument("--hashed", action="store_true", help="ids in random order; default: ascending")
    parser.add_argument("--workers", action="store_true", help="compare with three replicas, by CPU time for each")
    options = parser.parse_args()
    generated = options.events, options.batch, options.hashed
    batches, ratios = [*generate(*generated)], []
    other, ratio = ("3 workers", "CPU ratio") if options.workers else ("RocksDB", "ratio")
    print(f"{'events a second':<16}{'marble':>12}{other:>12}{ratio:>10}")
    for name in options.queries or QUERIES:
        runs = [checked(name, batches, embedded)]
        if options.workers:
            runs.append(checked(name, batches, partial(on_workers, generated, False)))
            checked(name, batches, partial(on_workers, generated, True))
            ratios.append(runs[1].cpu_s / runs[0].cpu_s)
        elif ROCKSDB_PYTHON.exists():
            runs.append(checked(name, batches, on_rocksdb))
            ratios.append(runs[1].seconds / runs[0].seconds)
        rates = "".join(f"{options.events / each.seconds:>12,.0f}" for each in runs)
        print(f"{name:<16}{rates}" + (f"{ratios[-1]:>10.2f}" if ratios else ""))
    if ratios:
        print(f"{'geometric mean':<40}{statistics.geometric_mean(ratios):>10.2f}")


if __name__ == "__main__":
    main()
