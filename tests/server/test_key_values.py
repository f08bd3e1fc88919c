"""Keys of moments, days, decimals and UUIDs find their rows without batches, wherever the table is."""

from __future__ import annotations

from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any
from uuid import UUID

import pyarrow as pa
import pytest

from marble.database import Database, Table

NOON = datetime(2026, 1, 2, 12, tzinfo=UTC)
KEYS = [
    (
        pa.timestamp("ms", "UTC"),
        [(NOON + timedelta(hours=at)).astimezone(timezone(timedelta(hours=at))) for at in range(9)],
    ),
    (pa.date32(), [date(1969, 12, 27) + timedelta(at) for at in range(9)]),
    (pa.decimal128(5, 2), [Decimal(at - 4) / 2 for at in range(9)]),
    (pa.binary(16), [UUID(int=at) for at in range(9)]),
    (pa.string(), [UUID(int=at) for at in range(9)]),
]


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("partitions", [None, 3])
def test_they_find_what_batches_find(
    db: Database, way: str, partitions: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    batched: list[Any] = []
    keys_of = Table._keys
    monkeypatch.setattr(Table, "_keys", lambda table, keys: batched.append(keys) or keys_of(table, keys))
    for number, (type_, (lacking, *keys)) in enumerate(KEYS):
        schema = pa.schema([("key", type_), ("n", pa.int64())])
        table = db.create_table(f"keys_{way}_{partitions}_{number}", schema, key=["key"], partitions=partitions)
        table.write([{"key": key, "n": n} for n, key in enumerate(keys)])
        rows = table.get_many(keys).to_pylist()
        assert [row["n"] for row in rows] == list(range(len(keys)))
        batched.clear()
        for _ in range(3):
            assert repr([table.get(key) for key in keys]) == repr(rows)
        assert table.get(lacking) is None
        assert len(batched) < 2 * len(keys)
        assert table.scan(between=(keys[1], keys[3])).to_table()["n"].to_pylist() == [1, 2, 3]
