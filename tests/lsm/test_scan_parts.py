"""A scan that is cut into parts gives what an uncut one gives, wherever the cuts fall."""

from __future__ import annotations

import random
from collections.abc import Iterator

import pyarrow as pa
import pyarrow.compute as pc
import pytest
from core.test_lsm import grown
from core.test_memtable_scan import TABLES, any_bound
from lsm.test_view import INFO, NOON, SCHEMA, make_filter, make_row, plain
from reference.lsm import Tree, write_file
from reference.memtable import INT_SCHEMA, ints

from marble._core.lsm import BlockCache, Memtable, Reader, SSTable, SSTableWriter
from marble.errors import CorruptionError
from marble.lsm import scan_ahead
from marble.lsm.keyrange import KeyRange
from marble.lsm.view import TableView
from marble.model.schema import TableInfo
from marble.model.table_options import TableOptions


def draw_sizes(chance: random.Random, monkeypatch: pytest.MonkeyPatch) -> None:
    """Cuts fall anywhere, and readers take over anywhere."""
    monkeypatch.setattr(scan_ahead, "FIRST_ROWS", chance.choice([1, 1, 7, 60]))
    monkeypatch.setattr(scan_ahead, "REST_ROWS", chance.choice([0, 0, 20]))
    monkeypatch.setattr(scan_ahead, "STRETCH_BATCHES_MAX", chance.choice([1, 2, 8]))
    monkeypatch.setattr(scan_ahead, "STRETCH_BYTES", chance.choice([1, 500, 4 << 20]))
    monkeypatch.setattr(scan_ahead, "TEXTS_MAX", chance.choice([0, 1000]))


def int_file(end: int, block_rows: int, damaged_at: float | None = None) -> SSTable:
    """Keys up to `end`, and a wrong bit so far into the file."""
    writer = SSTableWriter(INT_SCHEMA, ["k"], block_rows_max=block_rows)
    parts = writer.add(ints(range(end)), pa.array([1] * end, pa.uint64()), pa.array([False] * end))
    last, info = writer.finish()
    data = bytearray(b"".join([*map(bytes, parts), bytes(last)]))
    if damaged_at is not None:
        data[int(len(data) * damaged_at)] ^= 1
    return SSTable.open(pa.py_buffer(bytes(data)), INT_SCHEMA, ["k"], BlockCache(1 << 20), info.name)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("name", TABLES)
def test_the_parts_of_any_tree_are_the_whole(name: str, seed: int) -> None:
    tree = grown(name, seed + 20)
    reader, chance = tree.reader(), tree.chance
    for _ in range(40):
        lower, upper = any_bound(chance, sorted(tree.rows.rows)), any_bound(chance, sorted(tree.rows.rows))
        parts = reader.scan_parts(chance.choice([3, 65536]), None, lower, upper)
        found, scans = [], 0
        while parts.more:
            scan = parts.take(chance.choice([1, 5, 30, 1000]))
            assert scan is not None
            found += [row for batch in scan for row in batch.to_pylist()]
            scans += 1
        assert parts.take(5) is None
        assert found == [row for batch in reader.scan(65536, None, lower, upper) for row in batch.to_pylist()]
        assert scans <= 1 + sum(file.info.rows for level in reader.files for file in level)


@pytest.mark.long(sample=3)
@pytest.mark.parametrize("seed", range(10))
def test_threads_read_what_one_reader_reads(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Over levels, memtables and deleted rows, with filters, ranges of keys, expired rows and dictionaries."""
    chance = random.Random(seed)
    info = TableInfo(1, "things", SCHEMA, INFO.key, options=TableOptions(ttl_column="t", ttl_us=1))
    tree = Tree(SCHEMA, list(info.key), chance, block_rows_max=chance.choice([1, 4, 30]), ttl_column="t")
    for _ in range(70):
        tree.step(make_row)
    noon_us = int(NOON.timestamp() * 1e6)
    compared = 0
    for _ in range(50):
        until = chance.choice([None, None, noon_us + chance.randrange(100) * 1_000_000])
        view = TableView(tree.index, info, tree.reader(), until)
        filter_ = make_filter(chance) if chance.random() < 0.7 else None
        columns = chance.sample(SCHEMA.names, chance.choice([1, 2, len(SCHEMA.names)]))
        keys = KeyRange(*sorted(chance.choices(sorted(tree.rows.rows), k=2))) if chance.random() < 0.3 else None
        scan = {"keys": keys, "batch_rows_max": chance.choice([3, 100_000])}
        try:
            # In the other direction nothing is cut.
            expected = view.scan(columns, filter_, keys=keys, reverse=True).read_all().to_pylist()[::-1]
        except pa.ArrowInvalid, pa.ArrowNotImplementedError:
            continue  # Arrow itself cannot make sense of the filter.
        draw_sizes(chance, monkeypatch)
        batches = list(view.scan(columns, filter_, dictionaries=chance.choice([(), ("s",)]), **scan))
        assert plain([row for batch in batches for row in batch.to_pylist()]) == plain(expected), filter_
        assert all(0 < batch.num_rows <= scan["batch_rows_max"] for batch in batches)
        compared += 1
    assert compared > 25


def test_parts_have_as_many_rows_as_they_may_and_no_more() -> None:
    parts = Reader([], [[int_file(1000, 30)]]).scan_parts()
    scans = [parts.take(100), parts.take(20), parts.take(90, 700), parts.take(10, 790)]
    assert not parts.more
    assert [sum(batch.num_rows for batch in scan or ()) for scan in scans] == [90, 30, 90, 790]


def test_new_keys_behind_all_others_are_cut_too() -> None:
    cache = BlockCache(1 << 20)
    levels = []
    for first in (1000, 0):
        version = ints(range(first, first + 1000)), pa.array([1] * 1000, pa.uint64()), pa.array([False] * 1000)
        levels.append([write_file([version], INT_SCHEMA, ["k"], cache, block_rows_max=10)])
    parts = Reader([], levels).scan_parts()
    sizes = []
    while (scan := parts.take(100)) is not None:
        sizes.append(sum(batch.num_rows for batch in scan))
    assert sizes == [100] * 20


def test_zone_maps_are_asked_once() -> None:
    reader = Reader([], [[int_file(1000, 10)]])
    asked = []

    def may_match(zones: pa.RecordBatch) -> pa.BooleanArray:
        asked.append(zones)
        return pc.equal(zones["k.min"], 500)

    parts = reader.scan_parts(may_match=may_match)
    found = []
    while (scan := parts.take(20)) is not None:
        found += [k for batch in scan for k in batch.column("k").to_pylist()]
    assert found == list(range(500, 510))
    assert len(asked) == 1


def test_a_damaged_block_further_on_is_named_behind_the_rows_before_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scan_ahead, "FIRST_ROWS", 100)
    monkeypatch.setattr(scan_ahead, "REST_ROWS", 100)
    monkeypatch.setattr(scan_ahead, "STRETCH_BATCHES_MAX", 2)
    file = int_file(1000, 50, damaged_at=0.6)
    told: list[CorruptionError] = []
    view = TableView(1, TableInfo(1, "t", INT_SCHEMA, ("k",)), Reader([], [[file]]), blame=told.append)
    found: list[int] = []
    with pytest.raises(CorruptionError, match=file.info.name):
        found.extend(key for batch in view.scan(batch_rows_max=50) for key in batch["k"].to_pylist())
    assert len(told) == 1
    assert found == list(range(len(found)))
    assert 400 <= len(found) < 1000
    assert len(found) % 50 == 0


def test_a_part_that_is_larger_than_it_looked_does_not_fill_the_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scan_ahead, "STRETCH_BYTES", 10_000)
    monkeypatch.setattr(scan_ahead, "FIRST_ROWS", 10)
    monkeypatch.setattr(scan_ahead, "REST_ROWS", 0)
    new = Memtable(INT_SCHEMA, ["k"], keep_tombstones=True)
    new.upsert(ints(range(20, 50_000)), 2)
    view = TableView(1, TableInfo(1, "t", INT_SCHEMA, ("k",)), Reader([new.snapshot()], [[int_file(20, 10)]]))
    read = [0]
    typed = TableView._typed

    def counting(view: TableView, batches: Iterator[pa.RecordBatch], schema: pa.Schema) -> Iterator[pa.RecordBatch]:
        for batch in typed(view, batches, schema):
            read[0] += batch.num_rows
            yield batch

    monkeypatch.setattr(TableView, "_typed", counting)
    scan = iter(view.scan(batch_rows_max=100))
    found = [*next(scan)["k"].to_pylist(), *next(scan)["k"].to_pylist()]
    assert read[0] <= 3000
    assert found + [k for batch in scan for k in batch["k"].to_pylist()] == list(range(50_000))
