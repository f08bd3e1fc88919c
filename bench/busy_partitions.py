"""What it costs to have many partitions in use: ``python bench/busy_partitions.py [--partitions 64,256,1024] [--batches 40]``

Three nodes have all of them, and each batch has rows for each. Printed are seconds, and beside each how many times as long it takes as
with a table without partitions in the same run: a client's first batch, the others, right after them a look-up and a count, and a
node's start after it was killed.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import pyarrow as pa
from partitions import SCHEMA, nodes_of

import marble
from marble.commands.demo.processes import running_on_free_ports

NODES = 3
BATCH_ROWS = 10_000
VALUES = pa.array([os.urandom(1000) for _ in range(BATCH_ROWS)])
STEPS = ("first batch", "batches", "look-up", "count", "start")


def seconds(step: Callable[[], object]) -> float:
    """How long it takes; infinite if it fails."""
    begun = time.monotonic()
    try:
        step()
    except marble.MarbleError as error:
        print(f"  {type(error).__name__}: {str(error)[:100]}")
        return float("inf")
    return time.monotonic() - begun


def batch(number: int) -> pa.RecordBatch:
    keys = pa.array(range(number * BATCH_ROWS, (number + 1) * BATCH_ROWS), pa.int64())
    return pa.record_batch([keys, VALUES], schema=SCHEMA)


def measure(partitions: int | None, batches: int) -> list[float]:
    """For each of `STEPS`."""
    with (
        tempfile.TemporaryDirectory(prefix="marble-busy-") as name,
        running_on_free_ports(NODES, lambda ports: nodes_of(Path(name), ports)) as (nodes, ports),
    ):
        with marble.connect("grpc://" + ",".join(f"127.0.0.1:{port}" for port in ports)) as db:
            table = db.create_table("t", SCHEMA, ["key"], partitions=partitions)
            found = [
                seconds(lambda: table.write(batch(0))),
                seconds(lambda: [table.write(batch(number)) for number in range(1, batches)]),
                seconds(lambda: table.get(0)),
                seconds(table.count_rows),
            ]
        node = nodes.processes[1]
        node.kill()
        return [*found, seconds(lambda: (node.start(), node.wait_ready()))]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--partitions", type=lambda text: list(map(int, text.split(","))), default=[64, 256, 1024])
    parser.add_argument("--batches", type=int, default=40, help="of 10,000 rows of 1 KB")
    options = parser.parse_args()
    print("partitions", *(f"{step:>15}" for step in STEPS))
    plain = measure(None, options.batches)
    print(f"{'none':>10}", *(f"{took:8.3f}       " for took in plain), flush=True)
    for partitions in options.partitions:
        found = zip(measure(partitions, options.batches), plain, strict=True)
        print(f"{partitions:10}", *(f"{took:8.3f} {took / floor:5.1f}x" for took, floor in found), flush=True)


if __name__ == "__main__":
    main()
