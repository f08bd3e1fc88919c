"""Rows in memory of Python's: to free it takes Python's lock, for which nobody may wait who has one of marble's."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from server.cluster import Cluster

PROGRAM = """
import sys, marble, numpy as np, pyarrow as pa
with marble.connect(sys.argv[1]) as db:
    table = db.create_table("t", pa.schema([("k", pa.int64())]), ["k"])
    for begin in range(0, 10_000, 50):
        batches = (pa.record_batch({"k": np.array([key])}) for key in range(begin, begin + 50))
        if sys.argv[2] == "stream":
            table.write(pa.RecordBatchReader.from_batches(table.schema, batches))
        else:
            [future.result() for future in [*map(table.write_async, batches)]]
    print(table.count_rows())
"""


@pytest.mark.slow
@pytest.mark.parametrize("way", ["stream", "futures"])
def test_batches_of_numpy_that_nobody_keeps_are_written(tmp_path: Path, way: str) -> None:
    cluster = Cluster(tmp_path, 1)
    try:
        command = [sys.executable, "-P", "-c", PROGRAM, f"grpc://{cluster.config.endpoints[1]}", way]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    finally:
        cluster.stop()
    assert done.stdout == "10000\n", done.stderr
