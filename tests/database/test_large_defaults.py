"""A default for more rows than one column of text has room for."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest

import marble


@pytest.mark.slow
def test_the_rows_of_one_entry_get_a_default_of_more_than_2_gib_in_all(tmp_path: Path) -> None:
    count, note = 8_600_000, "x" * 252
    rows = pa.record_batch({"id": np.arange(count, dtype=np.int32)})
    with marble.open(tmp_path, max_entry_size=60 << 20, memory_bytes_max=8 << 30) as db:
        table = db.create_table("t", rows.schema, ["id"])
        table.write(rows)
        table.delete([1])
        table.alter(add={"note": pa.string()}, default={"note": note})
        assert table.get(count - 1) == {"id": count - 1, "note": note}
        assert table.get_many([0, 1, count // 2])["note"].to_pylist() == [note, None, note]
        assert table.count_rows() == count - 1
