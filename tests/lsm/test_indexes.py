"""Indexes: scans that use them give what scans without them do, whatever happened to the table before."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import Any, Final

import pyarrow as pa
import pyarrow.compute as pc
import pytest
from lsm.harness import Harness

from marble._core.raft import Proposal, build_entries
from marble._core.rows import KeyCodec
from marble.errors import UsageError
from marble.lsm import payload
from marble.lsm.keyrange import KeyRange
from marble.lsm.machine import TableMachine
from marble.model.alteration import Alteration
from marble.model.table_options import TableOptions
from marble.types import EntryKind

FRESH_SEED = int(os.environ.get("MARBLE_TEST_SEED", "0")) or int.from_bytes(os.urandom(4), "big")
STEPS: Final = 70
KEYS: Final = 60
SCHEMA: Final = pa.schema(
    [
        pa.field("id", pa.int32(), nullable=False),
        pa.field("part", pa.string(), nullable=False),
        pa.field("customer", pa.string()),
        pa.field("count", pa.int16()),
        pa.field("weight", pa.float32()),
        pa.field("at", pa.timestamp("us")),
    ]
)
CUSTOMERS: Final = (None, "", "a", "ann", "ann\0", "bob", "\u20ac")
WEIGHTS: Final = (None, 0.0, -0.0, 1.5, float("nan"), float("inf"))
INDEXES: Final = (["customer"], ["count"], ["weight"], ["customer", "count"], ["part"], ["at"], ["count", "id"])
TTL_US: Final = 40_000_000


class Life:
    """A table, what happens to it, and who asks."""

    def __init__(self, seed: int, stored: bool) -> None:
        self.random = Random(seed)
        self.harness = Harness(block_rows_max=5) if stored else None
        self.machine = self.harness.machine if self.harness else TableMachine()
        self.time_us = 10**12
        self.used = 0
        # Without a time to live, kernels may make the changes.
        options = TableOptions(ttl_column="at", ttl_us=TTL_US) if seed % 2 else TableOptions()
        self.apply(EntryKind.CREATE_TABLE, payload.encode_create_table("t", SCHEMA, ["id", "part"], options), 0)

    @property
    def info(self) -> Any:
        return self.machine.table("t")

    def apply(self, kind: EntryKind, data: pa.Buffer, table: int | None = None) -> Any:
        self.time_us += self.random.randrange(2_000_000)
        proposal = Proposal(kind, self.info.id if table is None else table, data)
        entries = build_entries(0, self.machine.applied_index + 1, 1, [proposal], self.time_us)
        (result,) = self.machine.apply(entries)
        return result

    def value(self, field: pa.Field) -> Any:
        choose = self.random.choice
        if field.name == "part":
            return choose("pq")
        if field.name == "at":
            return choose([None, self.time_us - self.random.randrange(2 * TTL_US)])
        if pa.types.is_floating(field.type):
            return choose(WEIGHTS)
        if pa.types.is_integer(field.type):
            return self.random.randrange(KEYS) if field.name == "id" else choose([None, -3, 0, 1, 2, 300])
        return choose(CUSTOMERS)

    def write(self) -> None:
        info, count = self.info, self.random.choice([1, 1, 12, 40])
        columns = [pa.array([self.value(field) for _ in range(count)], field.type) for field in info.schema]
        rows = pa.RecordBatch.from_arrays(columns, schema=info.schema)
        assert self.apply(EntryKind.WRITE, payload.encode_rows(rows)).error_code is None

    def delete(self) -> None:
        keys = [[self.value(field) for _ in range(5)] for field in self.info.key_schema]
        columns = [pa.array(each, field.type) for each, field in zip(keys, self.info.key_schema, strict=True)]
        batch = pa.RecordBatch.from_arrays(columns, schema=self.info.key_schema)
        self.apply(EntryKind.DELETE, payload.encode_rows(batch))

    def delete_range(self) -> None:
        keys = self.keys()
        self.apply(EntryKind.DELETE_RANGE, payload.encode_range(keys.lower, keys.upper))

    def keys(self) -> KeyRange:
        low = self.random.randrange(KEYS)
        columns = [pa.array([low, low + self.random.randrange(20)], pa.int32()), pa.array(["p", "q"])]
        return KeyRange(*KeyCodec(self.info.key_schema).encode(pa.record_batch(columns, ["id", "part"])).to_pylist())

    def index(self) -> None:
        wanted = [names for names in INDEXES if set(names) <= set(self.info.schema.names)]
        self.apply(
            EntryKind.INDEX_TABLE, payload.encode_index(self.random.choice(wanted), dropped=self.random.random() < 0.3)
        )

    def alter(self) -> None:
        names = self.info.schema.names
        changes: list[Callable[[], Alteration]] = [
            lambda: Alteration(rename=(("customer", "buyer"), ("buyer", "customer"))[: "customer" in names or 2][:1]),
            lambda: Alteration(widen=pa.schema([pa.field("count", pa.int64())])),
            lambda: Alteration(pa.record_batch([pa.array(["ann"])], ["customer"]), ("customer",)),
        ]
        self.apply(EntryKind.ALTER_TABLE, payload.encode_alter_table(self.random.choice(changes)()))

    def restart(self) -> None:
        if self.harness:
            self.harness.snapshot()
            self.harness = Harness(self.harness.files, block_rows_max=5)
            self.machine = self.harness.machine
        else:
            state, self.machine = self.machine.capture(), TableMachine()
            self.machine.restore(state.applied_index, state.batches())

    def compact(self) -> None:
        if self.harness:
            self.harness.snapshot()
            self.harness.compact(self.random.randrange(12))

    def filter(self) -> pc.Expression:
        field = self.random.choice(list(self.info.schema))
        column, value = pc.field(field.name), self.value(field)
        if value is None:
            return column.is_null()
        constant = pa.scalar(value, field.type)
        draw = self.random.randrange(8)
        if draw == 0:
            return column.isin(pa.array([value, self.value(field)], field.type))
        if draw == 1 and field.type == pa.string():
            return pc.starts_with(column, value[:1])
        return [column == constant, column == constant, column == constant, column != constant, column < constant,
                column >= constant, column > constant, column <= constant][draw]  # fmt: skip

    def look(self) -> None:
        """Ask something, with the table's indexes and without."""
        view = self.machine.read("t")
        asked = self.filter()
        for _ in range(self.random.randrange(3)):
            asked = asked & self.filter() if self.random.random() < 0.8 else asked | self.filter()
        names = self.random.choice([None, ["id"], list(self.info.schema.names[::-1])])
        how = {
            "keys": self.random.choice([None, None, self.keys()]),
            "reverse": self.random.random() < 0.3,
            "limit": self.random.choice([None, None, 0, 3]),
            "batch_bytes_max": self.random.choice([None, 200]),
        }
        found = view.scan(names, asked, **how).read_all()  # type: ignore[arg-type]
        expected = replace(view, keys_for=None).scan(names, asked, **how).read_all()  # type: ignore[arg-type]
        assert found.schema == expected.schema
        assert str(found.to_pylist()) == str(expected.to_pylist()), (str(asked), how)
        if view.keys_for is not None:
            self.used += view.keys_for(view.info, asked, None, None) is not None


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("stored", [True, False], ids=["files", "memory"])
@pytest.mark.parametrize("seed", [1, 2, 3, pytest.param(FRESH_SEED, id="fresh")])
def test_scans_give_the_same_with_and_without_indexes(seed: int, stored: bool) -> None:
    print(f"repeat with MARBLE_TEST_SEED={seed}")
    life = Life(seed, stored)
    steps = [life.write] * 8 + [life.delete] * 2 + [life.index] * 4
    steps += [life.delete_range, life.alter, life.restart, life.compact, life.compact]
    # Some lives have few indexes for long: they go on until enough scans have used one.
    for step in range(10 * STEPS):
        if step >= STEPS and life.used > 10:
            break
        life.random.choice(steps)()
        for _ in range(4):
            life.look()
    assert life.used > 10


def test_files_of_indexes_come_and_go_with_their_tables() -> None:
    life = Life(1, stored=True)
    assert life.harness is not None
    for _ in range(6):
        life.write()
        life.harness.snapshot()

    def files() -> list[str]:
        assert life.harness is not None
        life.machine.collect(life.harness.snapshots.kept)
        return [name for name in life.harness.files.list("tables") if name.endswith(".index")]

    assert files() == []
    life.apply(EntryKind.INDEX_TABLE, payload.encode_index(["count"]))
    asked = pc.field("count") == 300
    assert life.machine.read("t").keys_for(life.info, asked, None, None) is None, "it is not there yet"  # type: ignore[misc]
    life.harness.compact()
    assert len(files()) == sum(life.harness.levels()) > 0
    assert life.machine.read("t").keys_for(life.info, asked, None, None) is not None  # type: ignore[misc]
    life.restart()
    assert life.machine.read("t").keys_for(life.info, asked, None, None) is not None, "it is used as it is"  # type: ignore[misc]
    life.apply(EntryKind.INDEX_TABLE, payload.encode_index(["count"], dropped=True))
    assert files() == []


def test_a_damaged_index_is_done_without_and_made_anew(caplog: pytest.LogCaptureFixture) -> None:
    life = Life(1, stored=True)
    life.apply(EntryKind.INDEX_TABLE, payload.encode_index(["count"]))
    for _ in range(6):
        life.write()
    life.restart()
    assert life.harness is not None
    life.harness.compact()
    for name in life.harness.files.list("tables"):
        if name.endswith(".index"):
            for byte in range(3000, 6001, 500):  # Its blocks, not the end, without which it is not even opened.
                life.harness.files.flip_bit(f"tables/{name}", 8 * byte)
    life.restart()
    asked = pc.field("count") == 300

    def found() -> int:
        return sum(batch.num_rows for batch in life.machine.read("t").scan(filter=asked))

    assert found() == sum(row["count"] == 300 for batch in life.machine.read("t").scan() for row in batch.to_pylist())
    assert "does without an index" in caplog.text
    life.write()
    life.harness.snapshot()
    life.harness.compact()
    assert life.machine.read("t").keys_for(life.info, asked, None, None) is not None  # type: ignore[misc]


def test_what_cannot_be_an_index_is_refused_alike_everywhere() -> None:
    life = Life(1, stored=False)
    for columns, why in (
        (["id"], "sorted by"),
        (["id", "part"], "sorted by"),
        (["size"], "no column 'size'"),
        (["count", "count"], "stands twice"),
        ([], "a list of columns"),
    ):
        result = life.apply(EntryKind.INDEX_TABLE, payload.encode_index(columns))
        assert result.error_code == UsageError.code
        assert why in result.message
    assert life.apply(EntryKind.INDEX_TABLE, payload.encode_index(["part"])).value == 1
    assert life.apply(EntryKind.INDEX_TABLE, payload.encode_index(["part"])).value == 0
    assert life.info.indexes == (("part",),)


def test_entries_of_rows_that_changed_do_not_pile_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("marble.lsm.indexes.STALE_MIN", 100)
    life = Life(1, stored=False)
    life.apply(EntryKind.INDEX_TABLE, payload.encode_index(["at"]))
    for _ in range(200):
        life.write()
    tree = life.machine._trees[life.info.id]
    (entries,) = (index.snapshot().row_count for index in tree._indexes.values())
    assert entries <= 2 * 2 * KEYS + 200
