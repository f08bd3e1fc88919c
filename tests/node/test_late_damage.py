"""A file that changes on the disk after it was read: the system drops pages of a mapping, and reads them again."""

from __future__ import annotations

import contextlib
import struct
from collections.abc import Callable
from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc
import pytest
from server.cluster import WAIT_S, eventually

import marble
from marble.errors import CorruptionError
from marble.lsm.machine import caches_of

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


def filled(directory: Path) -> marble.Database:
    rows = pa.table({"id": range(ROWS), "n": range(BASE, BASE + ROWS)})
    db = marble.open(directory)
    db.create_table("t", rows.schema, ["id"]).write(rows)
    db._router.host.catalog.node.snapshot().result(WAIT_S)
    return db


@pytest.mark.parametrize("read", READS.values(), ids=READS)
def test_it_is_checked_again(tmp_path: Path, read: Callable[[marble.Table], object]) -> None:
    with filled(tmp_path) as db:
        table = db.table("t")
        read(table)
        flip(tmp_path, BASE + KEY)
        (cache,) = caches_of([db._router.host.catalog.node.machine])
        cache.expire_checks()
        with pytest.raises(CorruptionError):
            read(table)


# In the order in which the index names them.
INDEX_PARTS = ("entries", "keys", "bloom", "zones", "parts", "words")
INDEX_READS: dict[str, Callable[[marble.Table], object]] = {
    "rows": lambda table: [table.get(key) for key in range(0, ROWS, 997)],
    "many rows": lambda table: table.get_many(range(0, ROWS, 997)),
    "a range": lambda table: table.scan(between=(KEY, KEY + 9)).to_table(),
    "a filter": lambda table: table.scan(filter=pc.field("n") == BASE + KEY).to_table(),
    "a count": lambda table: table.count_rows(),
}


def zero_in_index(directory: Path, part: str) -> None:
    path = max(directory.glob("tables/*.arrow"), key=lambda each: each.stat().st_size)
    seal = path.read_bytes().rpartition(b"marble-sstable:")[2]
    head = -(-(int(seal[4 * 16 : 5 * 16], 16) + 8) // 64) * 64
    with path.open("r+b") as file:
        file.seek(head + 64 + 16 * INDEX_PARTS.index(part))
        offset, length = struct.unpack("QQ", file.read(16))
        assert length
        file.seek(head + offset)
        file.write(bytes(length))


@pytest.mark.parametrize("part", INDEX_PARTS)
def test_damage_to_the_index_hides_no_rows(tmp_path: Path, part: str) -> None:
    with filled(tmp_path) as db:
        table = db.table("t")
        right = {name: read(table) for name, read in INDEX_READS.items()}
        zero_in_index(tmp_path, part)
        (cache,) = caches_of([db._router.host.catalog.node.machine])
        cache.expire_checks()
        for name, read in INDEX_READS.items():
            with contextlib.suppress(CorruptionError):
                assert read(table) == right[name], name


def test_checks_expire_by_themselves(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("marble.node.engine.CHECKS_LAST_S", 0.1)
    with filled(tmp_path) as db:
        db.table("t").scan().to_table()
        flip(tmp_path, BASE + KEY)
        with pytest.raises(CorruptionError):
            eventually(lambda: db.table("t").scan().to_table().num_rows != ROWS, "an error")
