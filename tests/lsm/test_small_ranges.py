"""Kernels delete ranges of few keys as Python would, among other small changes."""

from __future__ import annotations

import random
from typing import Any

import pyarrow as pa
import pytest
from core.test_point import KEYS as ANY_KEYS
from lsm import test_small_changes
from lsm.test_small_changes import KEYS, OPTIONS, History, operation, proposal

from marble._core.raft import Proposal, build_entries
from marble._core.rows import KeyCodec
from marble.lsm import machine, payload
from marble.lsm.machine import TableMachine
from marble.lsm.tree import Tree
from marble.types import EntryKind

ENDS = [b"", *KeyCodec(KEYS).encode(pa.record_batch([range(7)], schema=KEYS)).to_pylist(), b"\x80", b"\xff" * 9]


def some_range(rng: random.Random) -> payload.Operation:
    """Also ends that are no keys, or the wrong way round, and what is no range at all."""
    ends = [rng.choice(ENDS)], [rng.choice([*ENDS, None])]
    ends = rng.choice([*[ends] * 30, ([None], [None]), ([], []), ([b"", b""], [None, None])])
    row = pa.record_batch([pa.array(each, pa.binary()) for each in ends], ["lower", "upper"])
    return payload.Operation(EntryKind.DELETE_RANGE, rng.choice([1, 2]), payload.encode_rows(row))


def with_ranges(rng: random.Random, index: int) -> Proposal:
    if index > 500 and rng.random() < 0.5:  # Late, since rows that are held leave ranges to Python.
        return proposal(rng, index)
    operations = [some_range(rng) if rng.random() < 0.3 else operation(rng) for _ in range(rng.choice([1, 1, 2, 3]))]
    return Proposal(EntryKind.TRANSACTION, 0, payload.encode_transaction(operations))


@pytest.fixture
def by_python(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The entries whose ranges Python deletes from now on."""
    found: list[int] = []
    delete = Tree.delete_range

    def noted(tree: Tree, keys: Any, index: int, time_us: int) -> int:
        found.append(index)
        return delete(tree, keys, index, time_us)

    monkeypatch.setattr(Tree, "delete_range", noted)
    return found


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("stored", [False, True])
@pytest.mark.parametrize("kind", ["plain", "indexed", "expiring", "keeping", "merged and stamped"])
def test_they_do_the_same_whoever_deletes_them(
    kind: str, stored: bool, by_python: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(test_small_changes, "proposal", with_ranges)
    together = History(1, kind, stored, together=True)
    left = len(by_python)
    monkeypatch.setattr(machine, "SMALL_KINDS", frozenset())
    alone = History(1, kind, stored, together=False)
    by_kernels = len(by_python) - 2 * left
    assert by_kernels == 0 if OPTIONS[kind].keep_before else by_kernels > 80
    assert together.results == alone.results
    together.stored = alone.stored = False  # Python leaves fewer marks where it drops files.
    assert together.state() == alone.state()


@pytest.mark.parametrize(("count", "is_left"), [(256, False), (257, True)])
def test_a_range_of_many_keys_is_left_to_who_drops_files(count: int, is_left: bool, by_python: list[int]) -> None:
    everything = payload.Operation(EntryKind.DELETE_RANGE, 1, payload.encode_range(b"", None))
    entries = [
        Proposal(EntryKind.CREATE_TABLE, 0, payload.encode_create_table("t", KEYS, ["id"])),
        Proposal(EntryKind.WRITE, 1, payload.encode_rows(pa.record_batch([range(count)], schema=KEYS))),
        Proposal(EntryKind.TRANSACTION, 0, payload.encode_transaction([everything])),
    ]
    tables = TableMachine()
    results = [tables.apply(build_entries(0, index, 1, [entry], 1))[0] for index, entry in enumerate(entries, 1)]
    assert (results[-1].value, tables.read(1).row_count, bool(by_python)) == (count, 0, is_left)


@pytest.mark.parametrize(("type_", "values"), ANY_KEYS, ids=[str(type_) for type_, _ in ANY_KEYS])
def test_keys_of_any_type_in_any_place(type_: pa.DataType, values: list[Any], by_python: list[int]) -> None:
    schema = pa.schema([("v", pa.int8()), ("n", pa.int32()), ("k", type_)])
    rows = pa.RecordBatch.from_pylist([{"v": 1, "n": n, "k": values[1]} for n in range(5)], schema)
    tables = TableMachine()
    create = Proposal(EntryKind.CREATE_TABLE, 0, payload.encode_create_table("t", schema, ["k", "n"]))
    tables.apply(build_entries(0, 1, 1, [create, Proposal(EntryKind.WRITE, 1, payload.encode_rows(rows))], 1))
    keys = pa.record_batch([rows["k"], rows["n"]], schema=tables.table(1).key_schema)
    ends = KeyCodec(keys.schema).encode(keys).to_pylist()
    operations = [
        payload.Operation(EntryKind.DELETE_RANGE, 1, payload.encode_range(ends[1], ends[3])),
        payload.Operation(EntryKind.DELETE, 1, payload.encode_rows(keys.slice(2, 2))),
    ]
    entry = Proposal(EntryKind.TRANSACTION, 0, payload.encode_transaction(operations))
    assert tables.apply(build_entries(0, 3, 1, [entry], 1))[0].value == 3
    assert tables.read(1).scan().read_all()["n"].to_pylist() == [0, 4]
    assert not by_python or type_ == pa.float64()  # Its key is a zero.
