"""What `fault_of` says is what pyarrow says, and a `mended` batch has the same rows and no others."""

from __future__ import annotations

import os
from random import Random

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pytest
from nested_columns import some_column, some_field, values_of

from marble._core.rows import PlainTable, bytes_of_buffers, fault_of, mended
from marble.errors import UsageError

SEED = int(os.environ.get("MARBLE_TEST_SEED", "0")) or int.from_bytes(os.urandom(4), "big")

LONG = 40_000
"""Rows enough for the GIL to be given back."""


def broken(rows: int) -> list[pa.RecordBatch]:
    texts = pa.array([b"\xff"] * rows, pa.binary()).view(pa.string())
    indexes = pa.DictionaryArray.from_arrays(pa.array([7] * rows, pa.int8()), pa.array(["a"]), safe=False)
    falling = pa.py_buffer(np.array([0, 1] + [0] * (rows - 1), np.int32))
    lists = pa.Array.from_buffers(pa.list_(pa.int8()), rows, [None, falling], children=[pa.array([1], pa.int8())])
    return [pa.record_batch([array], ["a"]) for array in (texts, indexes, *([lists] if rows > 1 else []))]


@pytest.mark.parametrize("rows", [1, LONG])
def test_faults_are_those_that_pyarrow_finds(rows: int) -> None:
    for batch in broken(rows):
        with pytest.raises(pa.ArrowInvalid) as error:
            batch.validate(full=True)
        assert fault_of(batch) == str(error.value)


@pytest.mark.parametrize("rows", [0, 1, LONG])
def test_a_sound_batch_has_none(rows: int) -> None:
    assert fault_of(pa.record_batch({"a": ["x"] * rows, "b": [None] * rows})) == ""
    assert fault_of(pa.record_batch({"a": ["x"] * (rows + 2)}).slice(1, rows)) == ""


def test_what_is_no_batch_is_refused() -> None:
    with pytest.raises(UsageError, match=r"expected a pyarrow\.RecordBatch, got Table"):
        fault_of(pa.table({"a": [1]}))  # type: ignore[arg-type]


def damaged_rows(rng: Random, rows: int) -> pa.RecordBatch:
    """A key and a flat column, of which a few bytes may have been changed since Arrow looked at it."""
    texts = pa.array([rng.choice(["", "a", "word", "ä"]) for _ in range(rows)])
    zeros = [pa.array([0] * rows, kind) for kind in (pa.int8(), pa.float64(), pa.timestamp("s"), pa.decimal128(1))]
    times = [pa.array([0] * rows, kind) for kind in (pa.time32("s"), pa.date64())]
    given = rng.choice([texts, texts, texts, texts.cast(pa.binary()), *zeros, *times])
    buffers = [pa.allocate_buffer(each.size) for each in given.buffers()[1:]]
    views = [np.frombuffer(each, np.uint8) for each in buffers]
    for view, each in zip(views, given.buffers()[1:], strict=True):
        view[:] = np.frombuffer(each, np.uint8)
    batch = pa.record_batch({"id": range(rows), "a": pa.Array.from_buffers(given.type, rows, [None, *buffers], 0)})
    for view in rng.choices(views, k=rng.randrange(3)):
        if len(view):
            view[rng.randrange(len(view))] = rng.choice([0, 1, 2, 5, 127, 128, 255])
    return batch


def test_a_small_write_is_taken_if_and_only_if_pyarrow_finds_it_valid() -> None:
    print(f"repeat with MARBLE_TEST_SEED={SEED}")
    rng, found = Random(SEED), set()
    for _ in range(3000):
        rows = damaged_rows(rng, rng.choice([1, 2, 5]))
        valid = not fault_of(rows)
        assert PlainTable(1, rows.schema, [0]).takes(rows) == valid, rows["a"].buffers()
        found.add(valid)
    assert found == {False, True}


def test_a_mended_slice_has_its_rows_and_no_others() -> None:
    print(f"repeat with MARBLE_TEST_SEED={SEED}")
    rng = Random(SEED)
    for _ in range(200):
        whole = some_column(rng, some_field(rng, "a", rng.choice([1, 2, 3])).type, 200, rng.choice([0, 0.3]))
        rows = pa.record_batch({"a": whole}).slice(rng.choice([0, 8, rng.randrange(200)]), rng.choice([0, 1, 3, 50]))
        own = mended(rows)
        own.validate(full=True)
        assert own.schema == rows.schema
        assert values_of(own["a"]) == values_of(rows["a"])
        # What Arrow writes of a slice is that slice alone; a buffer may keep its padding.
        assert bytes_of_buffers(own) <= rows.serialize().size + 64 * len(whole.buffers())


FLAT = {
    "numbers": pa.array(np.arange(LONG), mask=np.arange(LONG) % 3 == 0),
    "bits": pa.array(np.arange(LONG) % 3 == 0),
    "texts": pa.array(map(str, range(LONG))),
    "large_texts": pa.array(map(str, range(LONG)), pa.large_string()),
    "decimals": pa.array(np.arange(LONG)).cast(pa.decimal128(20, 0)),
    "codes": pa.array(["a", None, "b", "c"] * (LONG // 4)).dictionary_encode(),
    "extension": pa.array([number.to_bytes(16) for number in range(LONG)], pa.uuid()),
    "nulls": pa.nulls(LONG),
}


@pytest.mark.parametrize("name", FLAT)
def test_a_flat_slice_is_as_small_as_its_rows_and_a_whole_batch_stays(name: str) -> None:
    whole = pa.record_batch({"a": FLAT[name]})
    assert mended(whole) is whole
    for first in (0, 1001, LONG - 10):
        own = mended(whole.slice(first, 10))
        assert own.equals(whole.slice(first, 10))
        assert bytes_of_buffers(own) < 200


def test_a_slice_of_many_short_columns_is_narrowed_too() -> None:
    whole = pa.record_batch({str(number): np.arange(100) for number in range(300)})
    assert bytes_of_buffers(mended(whole.slice(10, 1))) == 300 * 8


def test_items_of_any_type_may_be_none() -> None:
    union = pa.UnionArray.from_sparse(pa.array([0] * 100, pa.int8()), [pa.array(range(100))])
    runs = pa.ListArray.from_arrays([*range(101)], pc.run_end_encode(pa.array(range(100))))
    for items in (pa.ExtensionArray.from_storage(pa.opaque(union.type, "a", "b"), union), runs):
        rows = pa.record_batch({"a": pa.ListArray.from_arrays([0, 0, 100], items)}).slice(0, 1)
        assert fault_of(mended(rows)) == ""
        assert mended(rows).equals(rows)


def test_mending_keeps_each_fault_of_the_rows_and_shows_those_that_measuring_would_follow() -> None:
    offsets = [np.arange(1001, dtype="int32") for _ in range(3)]
    column = pa.Array.from_buffers(pa.string(), 1000, [None, pa.py_buffer(offsets[0]), pa.py_buffer(b"x" * 1000)])
    for each in offsets[1:]:
        column = pa.Array.from_buffers(pa.list_(column.type), 1000, [None, pa.py_buffer(each)], children=[column])
    whole = pa.record_batch({"a": column})
    for each in offsets:
        for wrong in (-(2**31), -1, 1001, 2**31 - 1):
            each[500] = wrong
            assert fault_of(mended(whole.slice(500, 5)), full=False)
            assert fault_of(mended(whole.slice(495, 5)), full=False)
            assert fault_of(mended(whole.slice(498, 5)))
            assert not fault_of(mended(whole.slice(501, 5)))
        each[500] = 500
