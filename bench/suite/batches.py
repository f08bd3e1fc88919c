"""Large writes into three nodes, beside writing and syncing the same bytes to three files."""

from __future__ import annotations

import os
import statistics
import time
from collections.abc import Iterable
from concurrent.futures import Future
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

import marble
from suite.harness import Bench

ROWS = 3_000_000
BATCH_ROWS = 10_000
SCHEMA = pa.schema([("id", pa.int64()), ("n", pa.int64()), ("value", pa.binary())])
FLOOR = "three synced files"


def random_batches(count: int, rows: int) -> list[pa.RecordBatch]:
    """Rows of 100 bytes with random keys."""
    random = np.random.default_rng(96)
    values = pa.array([random.bytes(80) for _ in range(rows)])
    return [pa.record_batch([*random.integers(1 << 40, size=(2, rows)), values], SCHEMA) for _ in range(count)]


def synced_s(directory: Path, pieces: Iterable[pa.Buffer]) -> float:
    """How long it takes to append each piece to three files, and sync them."""
    with ExitStack() as stack:
        files = [stack.enter_context(open(directory / f"floor-{number}", "wb", buffering=0)) for number in range(3)]
        begun = time.perf_counter()
        for piece in pieces:
            for file in files:
                file.write(piece)
                os.fdatasync(file.fileno())
        return time.perf_counter() - begun


def loads(bench: Bench) -> None:
    """Times are of one row, until a count sees all."""
    cluster = bench.cluster()
    db, batches = bench.connect(cluster), random_batches(max(1, bench.scaled(ROWS) // BATCH_ROWS), BATCH_ROWS)
    count, piece = len(batches) * BATCH_ROWS, batches[0].serialize()

    def load(**options: Any) -> tuple[float, float]:
        table = db.create_table("t", SCHEMA, ["id"], **options)
        table.count_rows()
        cpu_s, begun = cluster.cpu_s(), time.perf_counter()
        table.write(pa.RecordBatchReader.from_batches(SCHEMA, batches))
        assert table.count_rows() > 0.99 * count
        spent = (time.perf_counter() - begun) / count, (cluster.cpu_s() - cpu_s) / count
        db.drop_table("t")
        return spent

    variants = {"load with 64 partitions": {"partitions": 64}, "load with merge operators": {"merge": {"n": "sum"}}}
    variants = {"load": {}} | {name: options for name, options in variants.items() if bench.wants(name)}
    rounds = [
        {name: load(**options) for name, options in variants.items()}
        | {FLOOR: [synced_s(bench.directory, [piece] * len(batches)) / count]}
        for _ in range(bench.rounds)
    ]
    for name in variants:
        bench.add(f"{name}, a row", "client", FLOOR, [(each[name][0], each[FLOOR][0]) for each in rounds])
        if name != "load":
            bench.add(
                f"{name}, CPU time a row",
                "client",
                "a plain load",
                [(each[name][1], each["load"][1]) for each in rounds],
            )


def megabytes(bench: Bench) -> None:
    table = bench.connect(bench.cluster()).create_table("t", SCHEMA, ["id"])
    [batch] = random_batches(1, (1 << 20) // 100)
    floor = [batch.serialize()] * 20

    def floor_s() -> float:
        return synced_s(bench.directory, floor) / len(floor)

    bench.compare_rounds("write, 1 MiB", "client", bench.timer(lambda: table.write(batch)), FLOOR, floor_s)
    delays: list[float] = []
    futures: list[Future[int]] = []
    begun = time.perf_counter()
    for number in range(bench.scaled(10_000) // 20):
        due = begun + number / 100
        time.sleep(max(0.0, due - time.perf_counter()))
        futures.append(table.write_async(batch))
        futures[-1].add_done_callback(lambda _, due=due: delays.append(time.perf_counter() - due))
    assert all(future.result() for future in futures)
    percentiles = statistics.quantiles(delays, n=100, method="inclusive")
    for percent in (50, 99):
        bench.add(f"write, 1 MiB, 100 a second, p{percent}", "client", FLOOR, [(percentiles[percent - 1], floor_s())])


def long_load(bench: Bench) -> None:
    """One embedded writer with little memory, for so long that compaction sets its pace. It needs 25 GB of disk."""
    db = bench.stack.enter_context(marble.open(bench.directory / "db", memory_bytes_max=512 << 20))
    table, [batch], random = db.create_table("t", SCHEMA, ["id"]), random_batches(1, 100_000), np.random.default_rng(1)
    times = []
    for _ in range(max(10, round(1000 * bench.scale))):
        rows, begun = (
            batch.set_column(0, "id", pa.array(random.integers(1 << 62, size=len(batch)))),
            time.perf_counter(),
        )
        table.write(rows)
        times.append(time.perf_counter() - begun)
    tenths = [*map(np.mean, np.array_split(times, 10))]
    name = f"load of {len(times) / 10:g} million rows"
    bench.add(f"{name}, a batch of the last tenth", "embedded", "the second tenth", [(tenths[-1], tenths[1])])
    bench.add(f"{name}, the slowest batch", "embedded", "the mean", [(max(times), statistics.mean(times))])


def busy_partitions(bench: Bench) -> None:
    """Batches that have rows for all partitions, and then single writes."""
    db, batches = bench.connect(bench.cluster()), random_batches(5, BATCH_ROWS)
    plain = db.create_table("plain", SCHEMA, ["id"])

    def slowest_single_s(table: marble.Table) -> float:
        table.write(pa.Table.from_batches(batches))
        times = []
        for row in range(20):
            begun = time.perf_counter()
            table.write(batches[0].slice(row, 1))
            times.append(time.perf_counter() - begun)
        return max(times)

    for count in (max(2, round(each * bench.scale)) for each in (256, 1024)):
        table = db.create_table("spread", SCHEMA, ["id"], partitions=count)
        name, timers = (
            f"write, 1 row, slowest after a load, {count} partitions",
            (partial(slowest_single_s, each) for each in (table, plain)),
        )
        bench.compare_rounds(name, "client", next(timers), "no partitions", next(timers))
        db.drop_table("spread")
