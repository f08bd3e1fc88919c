"""`memory_bytes_max`: what a database has in memory stays below it, however much is written, and too little is refused."""

from __future__ import annotations

from collections import deque
from pathlib import Path

import pyarrow as pa
import pytest

import marble
from marble.errors import UsageError
from marble.runtime import memory_shares
from marble.runtime.memory_shares import DEFAULT_BYTES_MAX, MemoryShares

MIB = 1 << 20
SCHEMA = pa.schema([("id", pa.int64()), ("text", pa.string())])


def rows(first: int, count: int) -> pa.RecordBatch:
    ids = range(first, first + count)
    return pa.record_batch([pa.array(ids), pa.array([f"{each:0200d}" for each in ids])], schema=SCHEMA)


def test_a_database_keeps_to_its_limit_while_it_is_filled(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    limit, count = 4 * MIB, 500
    monkeypatch.setattr(memory_shares, "MEMORY_BYTES_MIN", limit)
    monkeypatch.setattr("marble.node.local.MEMORY_BYTES_MIN", limit)
    with marble.open(tmp_path, memory_bytes_max=limit, max_entry_size=MIB // 2) as db:
        plain = db.create_table("plain", SCHEMA, ["id"])
        spread = db.create_table("spread", SCHEMA, ["id"], partitions=4)
        under_way, most = deque(), 0
        for turn in range(80):  # 16 MiB, four times what there is.
            under_way.append((plain, spread)[turn % 2].write_async(rows(turn // 2 * count, count)))
            if len(under_way) > 4:
                under_way.popleft().result(60)
            status = db.status()
            assert status["memory_limit_bytes"] == limit
            most = max(most, status["memory_used_bytes"])
        for future in under_way:
            future.result(60)
        assert MIB // 4 < most <= limit
        assert plain.count_rows() == spread.count_rows() == 40 * count
        assert plain.get(7) == spread.get(7) == {"id": 7, "text": f"{7:0200d}"}
        assert db.status()["memory_used_bytes"] <= limit


def test_too_little_is_refused_with_what_is_enough(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=f"memory_bytes_max is 1048576: it must be within {64 * MIB} to"):
        marble.open(tmp_path / "a", memory_bytes_max=MIB)
    with pytest.raises(UsageError, match=f"writes of {16 * MIB} bytes .max_entry_size. needs {128 * MIB} or more"):
        marble.open(tmp_path / "a", memory_bytes_max=100 * MIB)
    assert not (tmp_path / "a").exists()
    marble.open(tmp_path / "a", memory_bytes_max=64 * MIB, max_entry_size=8 * MIB).close()


def test_the_default_follows_the_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    for machine, wanted in ((1 << 40, DEFAULT_BYTES_MAX), (2 << 30, 512 * MIB), (128 * MIB, 128 * MIB)):
        monkeypatch.setattr(memory_shares, "machine_bytes", lambda machine=machine: machine)
        assert MemoryShares.of(None, 16 * MIB, 64 * MIB).total_bytes == wanted


def test_the_parts_leave_half_of_it_for_buffers() -> None:
    for total in (128 * MIB, 3 << 30):
        shares = MemoryShares.of(total, 16 * MIB, 1 << 40)
        assert shares.memtable_bytes + shares.block_bytes + shares.log_bytes <= total // 2
    assert MemoryShares.of(1 << 30, MIB, 5 * MIB).log_bytes == 5 * MIB
