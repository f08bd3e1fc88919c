"""Texts of files as dictionaries: what is kept of them says what the file says, goes with it, and has a limit."""

from __future__ import annotations

import random
import threading
from collections.abc import Sequence

import pyarrow as pa
import pytest
from reference.lsm import write_file

from marble._core.lsm import BlockCache, Memtable, Reader, SSTable, SSTableWriter
from marble.errors import UsageError

SCHEMA = pa.schema([pa.field("k", pa.int64(), nullable=False), ("t", pa.string()), ("l", pa.large_string())])
IDLE_READS = 8
"""As in ``block_cache.hpp``."""


def rows(first: int, texts: Sequence[str | None]) -> pa.RecordBatch:
    return pa.record_batch([range(first, first + len(texts)), texts, texts[::-1]], schema=SCHEMA)


def version(batch: pa.RecordBatch) -> tuple[pa.RecordBatch, pa.UInt64Array, pa.BooleanArray]:
    return batch, pa.array([1] * batch.num_rows, pa.uint64()), pa.array([False] * batch.num_rows)


def file_of(batch: pa.RecordBatch, cache: BlockCache) -> SSTable:
    return write_file([version(batch)], SCHEMA, ["k"], cache, block_rows_max=1000)


def read(reader: Reader, columns: Sequence[str] = ("t", "l"), batch_rows_max: int = 100_000) -> pa.Table:
    batches = list(reader.scan(batch_rows_max, columns, dictionaries=columns))
    for batch in batches:
        batch.validate(full=True)
        assert all(pa.types.is_dictionary(field.type) for field in batch.schema)
    return pa.Table.from_batches(batches)


def texts_of(table: pa.Table, name: str = "t") -> list[str | None]:
    found: list[str | None] = table[name].to_pylist()
    return found


@pytest.mark.parametrize("known", [1, 200, 300, 3000])
def test_what_is_kept_says_what_the_files_say(known: int) -> None:
    """One byte a row, then two, then none: for some files the entries are too many, and each file has its own order of them."""
    chance = random.Random(known)
    cache = BlockCache(64 << 20)
    words: list[str | None] = [None, "", *(f"{number:x}" * chance.randrange(1, 9) for number in range(known))]
    levels = []
    expected: list[str | None] = []
    for number in range(4):
        texts = chance.choices(words[: len(words) * (number + 1) // 4 + 1], k=chance.randrange(1000, 9000))
        levels.append(file_of(rows(number * 10_000, texts), cache))
        expected += texts
    reader = Reader([], [levels])
    for _ in range(3):
        found = read(reader, batch_rows_max=chance.choice([999, 100_000]))
        assert texts_of(found) == expected
        assert (
            found["l"]
            .cast(pa.large_string())
            .equals(pa.chunked_array([batch["l"] for batch in reader.scan(columns=["l"])]))
        )
    changed = Memtable(SCHEMA, ["k"], keep_tombstones=True)
    changed.upsert(rows(10, ["new", None, "newer"]), 2)
    changed.delete(rows(500, [None]).select(["k"]), 3)
    expected[10:13] = ["new", None, "newer"]
    del expected[500]
    assert texts_of(read(Reader([changed.snapshot()], [levels]))) == expected


def test_a_later_read_leaves_the_texts_alone() -> None:
    cache = BlockCache(1 << 20)
    writer = SSTableWriter(SCHEMA, ["k"], block_rows_max=1000)
    parts = writer.add(*version(rows(0, ["Oslo", "Rome"] * 1000)))
    data = bytearray(b"".join(map(bytes, [*parts, writer.finish()[0]])))
    reader = Reader([], [[SSTable.open(pa.py_buffer(data), SCHEMA, ["k"], cache)]])
    before = texts_of(read(reader))
    for town in (b"Oslo", b"Rome"):
        assert town in data
        data[:] = data.replace(town, b"gone")
    assert [text for batch in reader.scan(columns=["t"]) for text in batch["t"].to_pylist()] == ["gone"] * 2000
    assert texts_of(read(reader)) == before == ["Oslo", "Rome"] * 1000


@pytest.mark.slow
def test_it_has_a_limit_and_goes_with_its_file() -> None:
    texts = [f"town {number % 50}" for number in range(20_000)]
    cache = BlockCache(1 << 20)
    files = [file_of(rows(0, texts), cache) for _ in range(20)]
    for file in files:
        assert texts_of(read(Reader([], [[file]]))) == texts
        assert 0 < cache.text_bytes <= cache.bytes_max // 2
        assert cache.nbytes <= cache.bytes_max
    full = cache.text_bytes
    assert full > cache.bytes_max // 4, "it is used"
    del files, file
    assert cache.text_bytes == 0
    assert cache.nbytes < full


def test_what_is_read_stays_and_what_is_not_makes_room() -> None:
    texts = ["Oslo", "Rome"] * 250_000
    cache = BlockCache(2 << 20)
    first = Reader([], [[file_of(rows(0, texts), cache)]])
    other = Reader([], [[file_of(rows(0, texts), cache)]])
    read(first, ["t"])
    alone = cache.text_bytes
    for _ in range(IDLE_READS):
        read(other, ["t"])
        assert alone < cache.text_bytes < 2 * alone, "there is room for one, and a part of the other"
        read(first, ["t"])
    for _ in range(IDLE_READS + 1):
        read(other, ["t"])
    assert cache.text_bytes == alone
    del first
    assert cache.text_bytes == alone, "the other has taken its room"


def test_a_cache_without_room_keeps_nothing() -> None:
    cache = BlockCache(0)
    texts = ["Oslo", None, "Rome"] * 1000
    reader = Reader([], [[file_of(rows(0, texts), cache)]])
    assert [texts_of(read(reader)) for _ in range(2)] == [texts] * 2
    assert cache.nbytes == cache.text_bytes == 0


def test_texts_that_all_differ_begin_new_dictionaries() -> None:
    cache = BlockCache(64 << 20)
    texts = [f"{number}" for number in range(150_000)]
    found = read(Reader([], [[file_of(rows(0, texts), cache)]]), ["t"])
    assert texts_of(found) == texts
    assert max(len(chunk.dictionary) for chunk in found["t"].chunks) < 80_000
    assert cache.text_bytes < 10 << 20


def test_a_read_goes_on_without_its_file() -> None:
    cache = BlockCache(1 << 20)
    texts = random.Random(3).choices(["a", "b", None, "c" * 30], k=50_000)
    reader = Reader([], [[file_of(rows(0, texts), cache)]])
    read(reader)
    scan = iter(reader.scan(1000, ["t"], dictionaries=["t"]))
    begun = next(scan)["t"].to_pylist()
    del reader
    assert begun + [text for batch in scan for text in batch["t"].to_pylist()] == texts


def test_several_reads_find_the_same_texts_at_a_time() -> None:
    cache = BlockCache(1 << 20)
    texts = random.Random(4).choices(["a", "b", None, "c" * 30], k=50_000)
    reader = Reader([], [[file_of(rows(0, texts), cache)]])
    found: list[list[str | None]] = []
    threads = [threading.Thread(target=lambda: found.append(texts_of(read(reader)))) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert found == [texts] * 4


def test_only_texts_come_as_dictionaries() -> None:
    reader = Reader([], [[file_of(rows(0, ["a"]), BlockCache(0))]])
    with pytest.raises(UsageError, match="only texts have dictionaries"):
        reader.scan(dictionaries=["k"])
    with pytest.raises(UsageError, match="column 'x' is not in the table"):
        reader.scan(dictionaries=["x"])
