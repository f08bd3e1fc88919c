"""A file that changes on the disk after it was read: the system drops pages of a mapping, and reads them again."""

from __future__ import annotations

import struct
from collections.abc import Callable
from pathlib import Path

import pyarrow as pa
import pytest
from server.cluster import WAIT_S, eventually

import marble
from marble.errors import CorruptionError

ROWS, KEY, BASE = 100_000, 75_000, 0x1122330000
READS: dict[str, Callable[[marble.Table], object]] = {
    "a row": lambda table: table.get(KEY),
    "a cached row": lambda table: [table.get(KEY) for _ in range(200)],
    "many rows": lambda table: table.get_many(range(KEY - 500, KEY + 500)),
    "a scan": lambda table: table.scan().to_table(),
    "a column": lambda table: table.scan(["n"]).to_table(),
}


def flip(directory: Path, value: int) -> None:
    (path,) = (each for each in directory.glob("tables/*") if struct.pack("q", value) in each.read_bytes())
    with path.open("r+b") as file:
        file.seek(file.read().index(struct.pack("q", value)))
        file.write(struct.pack("q", value ^ 1 << 20))


@pytest.mark.parametrize("read", READS.values(), ids=READS)
def test_it_is_checked_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, read: Callable[[marble.Table], object]
) -> None:
    monkeypatch.setattr("marble.node.engine.CHECKS_LAST_S", 0.1)
    rows = pa.table({"id": range(ROWS), "n": range(BASE, BASE + ROWS)})
    with marble.open(tmp_path) as db:
        table = db.create_table("t", rows.schema, ["id"])
        table.write(rows)
        db._backend.node.snapshot().result(WAIT_S)
        read(table)
        flip(tmp_path, BASE + KEY)

        def is_refused() -> bool:
            try:
                read(table)
            except CorruptionError:
                return True
            return False

        eventually(is_refused, "the damage to be found", 20)
