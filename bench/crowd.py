"""What one client's small calls lose to clients and tables that are only there, beside a cluster without them, in turns.

``python bench/crowd.py [--clients 1000] [--tables 5000] [--seconds 1] [--rounds 3]``

Each of the clients has written and read once, and each of the tables was written and added to. They belong to a process of their own.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pyarrow as pa
from partitions import nodes_of

import marble
from marble.commands.demo.processes import running_on_free_ports
from marble.runtime import descriptors

SCHEMA = pa.schema([("id", pa.int64()), ("count", pa.int64())])
ROW = {"id": 1, "count": 0}


def add(db: marble.Database, table: marble.Table) -> None:
    with db.transaction() as transaction:
        transaction.add(table, 1, {"count": 1})


def visit(url: str) -> None:
    with marble.connect(url) as db:
        db.table("t").write(ROW)


def crowd(url: str, clients: int, tables: int) -> None:
    """Say when all is there, and stay until the input ends."""
    descriptors.raise_limit()
    with ExitStack() as stack, ThreadPoolExecutor(8) as threads:
        db = stack.enter_context(marble.connect(url))

        def make_table(number: int) -> None:
            table = db.create_table(f"t{number}", SCHEMA, ["id"])
            table.write(ROW)
            add(db, table)

        def make_client(_: int) -> None:
            table = stack.enter_context(marble.connect(url)).table("t")
            table.write(ROW)
            table.get(1)

        list(threads.map(make_table, range(tables)))
        list(threads.map(make_client, range(clients)))
        print("there", flush=True)
        sys.stdin.read()


def rate(call: Callable[[], object], seconds: float) -> float:
    """Calls a second, one after the other."""
    calls, begun = 0, time.perf_counter()
    while (took := time.perf_counter() - begun) < seconds:
        call()
        calls += 1
    return calls / took


def calls_to(stack: ExitStack) -> tuple[str, dict[str, Callable[[], object]]]:
    """A new cluster, and what is measured there."""
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="marble-crowd-")))
    _, ports = stack.enter_context(running_on_free_ports(3, partial(nodes_of, directory)))
    url = "grpc://" + ",".join(f"127.0.0.1:{port}" for port in ports)
    db = stack.enter_context(marble.connect(url))
    table = db.create_table("t", SCHEMA, ["id"])
    table.write(ROW)
    return url, {
        "look-ups": partial(table.get, 1),
        "writes": partial(table.write, ROW),
        "additions": partial(add, db, table),
        "new clients": partial(visit, url),
    }


def measure(clients: int, tables: int, seconds: float, rounds: int) -> dict[str, list[tuple[float, float]]]:
    """The rates of each round without the crowd and with it, by what is called."""
    rates = defaultdict(list)
    with ExitStack() as stack:
        (_, quiet), (url, crowded) = calls_to(stack), calls_to(stack)
        command = [sys.executable, __file__, "--be", url, "--clients", str(clients), "--tables", str(tables)]
        others = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        stack.callback(others.kill)
        assert others.stdout.readline() == b"there\n"
        for _ in range(rounds):
            for what in quiet:
                rates[what].append((rate(quiet[what], seconds), rate(crowded[what], seconds)))
    return rates


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--clients", type=int, default=1000)
    parser.add_argument("--tables", type=int, default=5000)
    parser.add_argument("--seconds", type=float, default=1.0)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--be", metavar="URL", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.be:
        crowd(options.be, options.clients, options.tables)
        return
    print("a second     without     with  ratio")
    for what, found in measure(options.clients, options.tables, options.seconds, options.rounds).items():
        quiet, crowded = map(statistics.median, zip(*found, strict=True))
        ratios = [among / alone for alone, among in found]
        spread = f"{statistics.median(ratios):.2f} [{min(ratios):.2f} to {max(ratios):.2f}]"
        print(f"{what:11} {quiet:8,.0f} {crowded:8,.0f}  {spread}")


if __name__ == "__main__":
    main()
