"""Rows beside the log: what is kept of them is what was noted, however it is packed."""

from __future__ import annotations

from array import array
from random import Random

import pyarrow as pa
import pytest

from marble.lsm import kept_rows
from marble.lsm.kept_rows import KeptRows


@pytest.mark.parametrize("seed", range(4))
def test_rows_are_found_by_their_entries(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kept_rows, "PACKED_ROWS", 5)
    random, kept, index = Random(seed), KeptRows(), 1
    expected: list[tuple[int, int]] = []
    for number in range(400):
        index += random.choice([0, 1, 1, 7])
        # The table gets another column now and then.
        names = ["n"] if number // 60 % 2 else ["n", "more"]
        count = random.choice([1, 1, 1, 2, 9])
        kept.add_run(array("Q", [index] * count), pa.record_batch([pa.array([number] * count)] * len(names), names))
        expected += count * [(index, number)]
        if random.random() < 0.05:
            gone = random.randrange(expected[0][0] - 1, index)
            kept.forget(gone)
            expected = [each for each in expected if each[0] > gone]
        if random.random() < 0.05:
            last = random.randrange(expected[0][0], index + 1)
            kept = KeptRows.decode(*kept.encode(), last)
            expected, index = [each for each in expected if each[0] <= last], last
        first = random.randrange(index + 2)
        end = first + random.randrange(40)
        found = [number for rows in kept.between(first, end) for number in rows.column(0).to_pylist()]
        assert found == [number for at, number in expected if first <= at < end]
        assert kept.last == expected[-1][0]
    kept.forget(index)
    assert (kept.last, kept.between(0, index + 1), kept.nbytes) == (0, [], 0)
