"""Single rows into an embedded database: beside a bare sync of the same bytes, and, without waiting, beside RocksDB without a sync.

    python bench/singles.py [--rows N] [--rounds N] [--directory DIR]

All take turns on one disk. RocksDB is left out, and the output says so, where rocksdict is not installed. A write that returns is
durable in the first table, and in neither store in the second; there marble's are durable a moment later, when their futures end.
"""

from __future__ import annotations

import argparse
import os
import statistics
import tempfile
import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Final

import pyarrow as pa
import rocks_process
from rocks import UnsyncedPuts
from rocks_process import Remote, within
from timing import spent
from work import SCHEMA, Shape

import marble

SYNCED_ROWS: Final = 500
IN_FLIGHT: Final = 4096
FRAME_BYTES: Final = 1856
"""What an entry of one such row takes in the log."""


def synced_writes(path: Path, table: marble.Table, rows: Sequence[pa.RecordBatch]) -> tuple[list[float], list[float]]:
    """Seconds of each write, one by one in turns: of as many bytes into a file that has room for them, with its sync; of a row."""
    bare, own = [], []
    payload = os.urandom(FRAME_BYTES)
    file = os.open(path, os.O_CREAT | os.O_RDWR, 0o600)
    try:
        os.write(file, b"\0" * (len(payload) * len(rows)))
        os.fsync(file)
        for number, batch in enumerate(rows):
            began = time.perf_counter()
            os.pwrite(file, payload, number * len(payload))
            os.fdatasync(file)
            between = time.perf_counter()
            table.write(batch)
            own.append(time.perf_counter() - between)
            bare.append(between - began)
    finally:
        os.close(file)
    return bare, own


def pipelined_writes(table: marble.Table, rows: Sequence[pa.RecordBatch]) -> None:
    """Write `rows`, of which `IN_FLIGHT` may be on their way, and wait for the last."""
    waiting: deque[Future[int]] = deque()
    for batch in rows:
        if len(waiting) == IN_FLIGHT:
            waiting.popleft().result()
        waiting.append(table.write_async(batch))
    while waiting:
        waiting.popleft().result()


def shown(took: Sequence[float]) -> str:
    """Median and 99 % of seconds, in microseconds."""
    ordered = sorted(took)
    return f"{statistics.median(ordered) * 1e6:7.0f} {ordered[len(ordered) * 99 // 100] * 1e6:7.0f}"


def measure(root: Path, rows: int, rounds: int) -> list[str]:
    """The lines of a report."""
    shape = Shape(rows * 10)
    pairs = shape.pairs[:rows]
    batches = [pa.record_batch([[key], [value]], schema=SCHEMA) for key, value in pairs]
    few = min(SYNCED_ROWS, rows)
    lines = ["one write at a time, us: median and 99 %", "   bare sync          marble      ratio of medians"]
    with marble.open(root / "marble") as database:
        table = database.create_table("t", SCHEMA, ["k"])
        table.write(batches[0])
        for _ in range(rounds):
            bare, own = synced_writes(root / "bare", table, batches[:few])
            lines.append(f"{shown(bare)} {shown(own)}   {statistics.median(own) / statistics.median(bare):.2f}")
        rocksdb = Remote(UnsyncedPuts, root / "rocksdb", pairs) if rocks_process.is_installed() else None
        lines += ["", f"{rows:,} writes that nobody waits for, us each: time and CPU"]
        lines.append(
            "     marble      "
            + (
                f"rocksdict is not installed: {rocks_process.SETUP}"
                if rocksdb is None
                else "RocksDB   how many times as fast"
            )
        )
        for _ in range(rounds):
            own_s, own_cpu = spent(lambda: pipelined_writes(table, batches), rows)
            line = f"{own_s:6.1f} {own_cpu:6.1f}"
            if rocksdb is not None:
                peer_s, peer_cpu = within(rocksdb, spent, rows)
                line += f" {peer_s:6.1f} {peer_cpu:6.1f}   {peer_s / own_s:.2f}"
            lines.append(line)
        if rocksdb is not None:
            rocksdb.close()
    return lines


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n", 1)[0])
    parser.add_argument("--rows", type=int, default=50_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--directory", type=Path, default=None, help="on the disk to be measured")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=arguments.directory) as root:
        print("\n".join(measure(Path(root), arguments.rows, arguments.rounds)))


if __name__ == "__main__":
    main()
