"""A process killed in the middle of snapshots and compactions, again and again, leaves no file that stays for ever."""

from __future__ import annotations

import random
import subprocess
import sys
import time
from pathlib import Path

import pyarrow as pa

import marble

KILLS = 3
DEADLINE_S = 60.0

WRITER = """
import sys
import marble
import pyarrow as pa

first = int(sys.argv[2])
with marble.open(sys.argv[1], snapshot_distance=5) as db:
    table = db.create_table("t", pa.schema([("id", pa.int64()), ("text", pa.string())]), key=["id"], exist_ok=True)
    while True:
        table.write(pa.table({"id": range(first, first + 2000), "text": [f"{i * 7919 % 99991}" * 20 for i in range(2000)]}))
        first = (first + 1500) % 20_000
        print(first, flush=True)
"""


def test_kills_leave_nothing_for_ever(tmp_path: Path) -> None:
    chance = random.Random(11)
    first = "0"
    for _ in range(KILLS):
        with subprocess.Popen(
            [sys.executable, "-P", "-c", WRITER, str(tmp_path), first], stdout=subprocess.PIPE, text=True
        ) as writer:
            assert writer.stdout is not None
            for _ in range(chance.randrange(6, 20)):
                first = writer.stdout.readline().strip()
                assert first
            writer.kill()

    with marble.open(tmp_path, snapshot_distance=5) as db:
        table = db.table("t")
        rows = table.count_rows()
        end = time.monotonic() + DEADLINE_S
        # What an interrupted run left goes with the next snapshots; what is being written now has another name soon.
        left = _strangers(db, tmp_path)
        while left and time.monotonic() < end:
            table.write(pa.table({"id": [0], "text": ["x"]}))
            left &= _strangers(db, tmp_path)
        assert left == set()
        assert table.count_rows() == rows


def _strangers(db: marble.Database, root: Path) -> set[str]:
    """Files that belong to no snapshot, and what was being written; the log's spare segments are of use."""
    stores = db._router.host.catalog.node.checkpoints._stores
    known = {store.contents.path(name) for store in stores for name in store.kept()}
    found = [f"{folder}/{path.name}" for folder in ("snapshots", "tables") for path in (root / folder).iterdir()]
    table_files = [path for path in found if path.startswith("tables/") and not path.endswith("-outcomes")]
    return {
        path for path in (*found, *table_files) if path.endswith(".tmp") or (path in table_files and path not in known)
    }
