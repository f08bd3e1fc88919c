"""Expired rows are hidden at once, deleted by a sweep, and dropped from files after that."""

from __future__ import annotations

from random import Random

import pyarrow as pa
import pyarrow.compute as pc
import pytest

from marble._core.lsm import BlockCache
from marble._core.raft import Proposal, build_entries
from marble.lsm import payload
from marble.lsm.compaction import CompactionPolicy
from marble.lsm.expiry import expired_keys
from marble.lsm.files import TableFile, TableFiles
from marble.lsm.machine import TableMachine
from marble.lsm.store import StorePolicy
from marble.model.table_options import TableOptions
from marble.testing.disk import SimulatedFiles
from marble.types import EntryKind

SCHEMA = pa.schema([pa.field("k", pa.int64()), pa.field("at", pa.timestamp("us"))])
LIFE_US = 1_000
DAY_US = 86_400_000_000


class Bench:
    """A machine, and the entries that it is given."""

    def __init__(self, files: TableFiles | None = None, compaction: CompactionPolicy = CompactionPolicy()) -> None:  # noqa: B008 - it is a value
        self.files = SimulatedFiles(Random(1))
        self.machine = TableMachine(files=files or TableFiles(self.files), policy=StorePolicy(compaction, 0, 0))
        self.create("short", TableOptions(ttl_column="at", ttl_us=LIFE_US))
        self.create("other", TableOptions())

    def apply(self, kind: EntryKind, table: int, data: pa.Buffer, time_us: int) -> None:
        index = self.machine.applied_index + 1
        (result,) = self.machine.apply(build_entries(0, index, 1, [Proposal(kind, table, data)], time_us))
        result.raise_for_error()

    def create(self, name: str, options: TableOptions) -> None:
        self.apply(EntryKind.CREATE_TABLE, 0, payload.encode_create_table(name, SCHEMA, ["k"], options), 1)

    def write(self, table: str, keys: range, at: int, time_us: int) -> None:
        batch = pa.record_batch({"k": list(keys), "at": pa.array([at] * len(keys), pa.timestamp("us"))}, SCHEMA)
        self.apply(EntryKind.WRITE, self.machine.table(table).id, payload.encode_rows(batch), time_us)

    def write_each(self, table: str, rows: list[tuple[int, int | None]], time_us: int) -> None:
        keys, times = zip(*rows, strict=True)
        batch = pa.record_batch({"k": list(keys), "at": pa.array(times, pa.timestamp("us"))}, SCHEMA)
        self.apply(EntryKind.WRITE, self.machine.table(table).id, payload.encode_rows(batch), time_us)

    def flush(self) -> None:
        for _ in self.machine.capture().batches():
            continue
        while self.machine.compact():
            continue

    def sweep(self, *, deletes: bool = True) -> int:
        """As a leader does, or a follower if it `deletes` nothing. Returns how many expired rows it found."""
        view, count = self.machine.read("short"), 0
        found = expired_keys(view, 1000)
        try:
            while keys := next(found):
                count += len(keys)
                if deletes:
                    self.apply(EntryKind.EXPIRE, view.info.id, payload.encode_rows(keys), 1)
        except StopIteration as end:
            self.machine.note_swept(view.info, end.value)
        while self.machine.compact():
            continue
        return count

    def table_files(self, table: str) -> list[TableFile]:
        return list(self.machine._trees[self.machine.table(table).id].below.levels)

    def file_count(self, table: str) -> int:
        return len(self.table_files(table))


def scanned(bench: Bench, cache: BlockCache) -> tuple[int, int]:
    """How many rows there are, and how many blocks were read to tell."""
    before = cache.misses
    rows = sum(batch.num_rows for batch in bench.machine.read("short").scan(["k"]))
    return rows, cache.misses - before


def test_blocks_of_which_no_row_lives_are_not_read_unless_they_hide_one_that_does() -> None:
    cache = BlockCache(0)
    bench = Bench(TableFiles(SimulatedFiles(Random(1)), cache=cache, block_rows_max=10))
    # Ten blocks: of keys below 50 the rows are over at 7000, the others live.
    bench.write_each("short", [(key, 5_000 if key < 50 else 9_000) for key in range(100)], time_us=5_000)
    bench.flush()
    assert scanned(bench, cache) == (100, 10)
    bench.write("other", range(1), at=0, time_us=7_000)
    assert scanned(bench, cache) == (50, 5)
    assert bench.machine.read("short").row_count == 50
    # A row without a time stays, and its block is read.
    bench.write_each("short", [(7, None)], time_us=7_000)
    bench.flush()
    assert scanned(bench, cache)[0] == 51
    assert bench.machine.read("short").scan(["k"], limit=1).read_all()["k"].to_pylist() == [7]
    # Rows whose time was over when they were written hide those below, which live: they are read.
    bench.write_each("short", [(key, 1) for key in range(60, 70)], time_us=7_000)
    for _ in bench.machine.capture().batches():
        continue
    assert [len(files) for files in bench.machine._trees[1].below.levels.levels][:1] == [1]
    assert scanned(bench, cache)[0] == 41
    assert bench.machine.read("short").scan(["k"], pc.field("k") == 65).read_all().num_rows == 0


def test_a_file_goes_whole_once_the_deletes_of_its_rows_are_logged() -> None:
    bench = Bench()
    for first, time_us in ((0, 5_000), (20, 5_500)):
        bench.write("short", range(first, first + 10), at=time_us, time_us=time_us)
        bench.flush()
    bench.write("other", range(1), at=0, time_us=5_000 + LIFE_US - 1)
    assert (bench.sweep(), bench.file_count("short")) == (0, 2)
    bench.write("other", range(1), at=0, time_us=5_000 + LIFE_US)
    assert (bench.sweep(deletes=False), bench.file_count("short")) == (10, 2)
    assert (bench.sweep(), bench.sweep(), bench.file_count("short")) == (10, 0, 1)
    assert not bench.machine.compaction_due


def test_a_file_is_rewritten_when_half_of_it_has_been_deleted() -> None:
    bench = Bench()
    bench.write_each("short", [(key, 5_000 + key) for key in range(1000)], time_us=5_000)
    bench.flush()
    (whole,) = bench.table_files("short")
    bench.write("other", range(1), at=0, time_us=5_499 + LIFE_US)
    assert (bench.sweep(), bench.sweep()) == (500, 0)
    (half,) = bench.table_files("short")
    assert (half.rows, half.tombstones, half.ttl_min) == (500, 0, 5_500)
    assert half.nbytes < 0.6 * whole.nbytes


def test_a_late_row_stays_until_its_own_delete() -> None:
    bench = Bench()
    bench.write("other", range(1), at=0, time_us=9_000)
    assert bench.sweep() == 0
    bench.write("short", range(10), at=1, time_us=9_000)
    bench.flush()
    assert (bench.machine.read("short").row_count, bench.sweep()) == (0, 10)


def test_an_older_version_that_lives_longer_does_not_come_back() -> None:
    bench = Bench(compaction=CompactionPolicy(level0_files=99, level0_overlap_files=99))
    bench.write("short", range(100), at=50_000, time_us=5_000)
    bench.flush()
    bench.write_each("short", [(key, 5_000 + key) for key in range(100)], time_us=5_001)
    bench.flush()
    bench.write("other", range(1), at=0, time_us=5_049 + LIFE_US)
    assert (bench.sweep(), bench.sweep(), bench.machine.read("short").row_count) == (50, 0, 50)
    newer, older = bench.table_files("short")
    assert (newer.rows, newer.tombstones, older.rows, older.tombstones) == (100, 50, 100, 0)


@pytest.mark.parametrize("in_files", [False, True])
@pytest.mark.parametrize("key", [["k"], ["k", "at"]])
@pytest.mark.parametrize(
    ("type_", "unit_us"),
    [
        (pa.timestamp("s"), 10**6),
        (pa.timestamp("ms", "Asia/Tokyo"), 1000),
        (pa.timestamp("us"), 1),
        (pa.date32(), DAY_US),
        (pa.date64(), 1000),
        (pa.int64(), 1),
    ],
)
def test_one_row_is_gone_when_it_is_gone_among_many(
    type_: pa.DataType, unit_us: int, key: list[str], in_files: bool
) -> None:
    bench, schema = Bench(), pa.schema([("at", type_), ("k", pa.int64())])
    options = TableOptions(ttl_column="at", ttl_us=DAY_US)
    bench.apply(EntryKind.CREATE_TABLE, 0, payload.encode_create_table("t", schema, key, options), 1)
    days = [day * DAY_US // unit_us for day in (1, 2, 3)] + ([None] if key == ["k"] else [])
    times = pa.array(days, pa.int32() if type_ == pa.date32() else pa.int64()).cast(type_)
    rows = pa.record_batch([times, pa.array(range(len(days)))], schema)
    bench.apply(EntryKind.WRITE, bench.machine.table("t").id, payload.encode_rows(rows), 2)
    if in_files:
        bench.flush()
    for now_us, gone in ((2 * DAY_US - 1, 0), (2 * DAY_US, 1), (3 * DAY_US, 2)):
        bench.write("other", range(1), at=0, time_us=now_us)
        view = bench.machine.read("t")
        expected = [None] * gone + rows.to_pylist()[gone:]
        many = view.get_many(rows.select(key)).to_pylist()
        assert [None if row["k"] is None else row for row in many] == expected
        each = [view.get_row(("at", "k"), tuple(row.values())) for row in rows.select(key).to_pylist()]
        assert each == (expected if key == ["k"] or type_ != pa.date64() else [False] * len(days))
