"""Ranges that are deleted: files that lie in them go whole, and nobody sees a state in between."""

from __future__ import annotations

import random
from collections.abc import Collection, Mapping, Sequence

import pyarrow as pa
import pytest
from lsm.harness import TINY, Harness

from marble._core.raft import Proposal, build_entries
from marble.errors import CorruptionError
from marble.lsm import payload
from marble.lsm.keyrange import KeyRange, between_range, encode_start, prefix_range
from marble.lsm.machine import TableMachine
from marble.lsm.working_state import WorkingState
from marble.model.machine import Result
from marble.model.schema import TableInfo
from marble.model.table_options import TableOptions
from marble.types import EntryKind

SCHEMA = pa.schema([("window", pa.int64()), ("k", pa.int64()), ("at", pa.timestamp("us")), ("v", pa.string())])
KEY = ("window", "k")
TTL_US = 1_000
PLAIN = TableInfo(1, "plain", SCHEMA, KEY, TableOptions())
MORTAL = TableInfo(2, "mortal", SCHEMA, KEY, TableOptions(None, "at", TTL_US))

Operation = payload.Operation


def write(info: TableInfo, window: int, ks: Sequence[int], at: int | None = 0, v: str = "") -> Operation:
    batch = pa.record_batch(
        [
            pa.array([window] * len(ks), pa.int64()),
            pa.array(ks, pa.int64()),
            pa.array([at] * len(ks), pa.timestamp("us")),
            pa.array([f"{v}{k:40}" for k in ks]),
        ],
        schema=SCHEMA,
    )
    return Operation(EntryKind.WRITE, info.id, payload.encode_rows(batch))


def delete(info: TableInfo, window: int, ks: Sequence[int]) -> Operation:
    batch = pa.record_batch(
        [pa.array([window] * len(ks), pa.int64()), pa.array(ks, pa.int64())], schema=info.key_schema
    )
    return Operation(EntryKind.DELETE, info.id, payload.encode_rows(batch))


def delete_range(info: TableInfo, keys: KeyRange) -> Operation:
    return Operation(EntryKind.DELETE_RANGE, info.id, payload.encode_range(keys.lower, keys.upper))


def window(info: TableInfo, number: int) -> Operation:
    return delete_range(info, prefix_range(info, [number]))


def proposal(*operations: Operation) -> Proposal:
    if len(operations) > 1:
        return Proposal(EntryKind.TRANSACTION, 0, payload.encode_transaction(operations))
    return Proposal(operations[0].kind, operations[0].table, operations[0].payload)


def apply(machine: TableMachine, *proposals: Proposal, time_us: int = 0) -> list[Result]:
    return machine.apply(build_entries(7, machine.applied_index + 1, 1, list(proposals), time_us))


def with_tables(machine: TableMachine) -> TableMachine:
    for info in (PLAIN, MORTAL):
        data = payload.encode_create_table(info.name, SCHEMA, KEY, info.options)
        apply(machine, Proposal(EntryKind.CREATE_TABLE, 0, data))
    return machine


def content(machine: TableMachine, table: str = "plain") -> list[tuple[int, int]]:
    rows = machine.read(table).scan(list(KEY)).read_all().to_pylist()
    return [(row["window"], row["k"]) for row in rows]


@pytest.fixture
def harness() -> Harness:
    """Ten windows of a hundred rows, each in two files of level 1 at least."""
    harness = Harness(policy=TINY, block_rows_max=16)
    with_tables(harness.machine)
    for number in range(10):
        apply(harness.machine, proposal(write(PLAIN, number, range(100), v=f"{number}:")))
        harness.snapshot()
        harness.compact()
    return harness


def files_of(harness: Harness) -> set[str]:
    return {file.name for file in harness.machine._trees[1].below.levels}


def test_files_in_the_range_go_without_tombstones(harness: Harness) -> None:
    before = files_of(harness)
    assert apply(harness.machine, proposal(delete_range(PLAIN, between_range(PLAIN, [2], [7])))) == [Result(600)]
    assert files_of(harness) < before
    assert content(harness.machine) == [(w, k) for w in (0, 1, 8, 9) for k in range(100)]
    # Only of files that reach out of the range on one side or the other there are rows to be hidden.
    (snapshot,) = harness.machine._trees[1].data().reader.memtables
    assert snapshot.entry_count < 200
    harness.snapshot()
    assert len(harness.names()) < len(before)
    assert content(harness.reopened().machine) == content(harness.machine)


def flip(harness: Harness, window: int, k: int) -> None:
    """Flip, or flip back, a bit in the value of a row."""
    value = f"{window}:{k:40}".encode()
    (file,) = (f for f in harness.machine._trees[1].below.levels if f.first_key <= key(window, k) <= f.last_key)
    path = harness.store.files.path(file.name)
    at = max(harness.files.read(path).find(bytes([*value[:-1], value[-1] ^ flipped])) for flipped in (0, 64))
    assert at > 0
    harness.files.flip_bit(path, 8 * (at + len(value) - 1) + 6)


def key(window: int, k: int) -> bytes:
    return encode_start(PLAIN, [window, k])


def test_files_that_go_whole_are_not_read(harness: Harness) -> None:
    harness = harness.reopened()
    flip(harness, 4, 50)
    with pytest.raises(CorruptionError):
        content(harness.machine)
    assert apply(harness.machine, proposal(delete_range(PLAIN, KeyRange()))) == [Result(1000)]
    assert content(harness.machine) == []
    assert files_of(harness) == set()
    assert harness.machine.backlog_bytes == 0


@pytest.mark.parametrize("several", [False, True])
def test_a_damaged_file_ends_the_entry_before_anything_was_done(harness: Harness, several: bool) -> None:
    before = content(harness.machine)
    harness = harness.reopened()
    flip(harness, 4, 50)
    entry = proposal(*[write(PLAIN, 1, [1000])] * several, delete_range(PLAIN, between_range(PLAIN, [0], [4, 51])))
    entries = build_entries(7, harness.machine.applied_index + 1, 1, [entry], 0)
    with pytest.raises(CorruptionError):
        harness.machine.apply(entries)
    flip(harness, 4, 50)
    (damaged,) = harness.machine.damaged()
    harness.machine.healed(damaged.name)
    assert content(harness.machine) == before
    assert harness.machine.apply(entries) == [Result(452 + 2 * several)]
    assert content(harness.machine) == [row for row in before if row > (4, 51)]


def test_readers_see_the_range_until_the_entry_is_published() -> None:
    seen: list[list[tuple[int, int]]] = []
    harness = Harness(policy=TINY, block_rows_max=16, on_command=lambda *_: seen.append(content(harness.machine)))
    with_tables(harness.machine)
    apply(harness.machine, proposal(write(PLAIN, 1, range(100))), proposal(write(PLAIN, 2, range(100))))
    harness.snapshot()
    before = content(harness.machine)
    command = Proposal(EntryKind.COMMAND, 0, payload.encode_command(b"look"))
    results = apply(
        harness.machine, proposal(window(PLAIN, 1)), command, proposal(write(PLAIN, 1, [7])), proposal(window(PLAIN, 1))
    )
    assert [result.value for result in results] == [100, 0, 1, 1]
    assert seen == [before]
    assert content(harness.machine) == [(2, k) for k in range(100)]


def test_a_compaction_that_ends_before_the_entry_is_published_brings_nothing_back() -> None:
    tasks = []

    def run(*_: object) -> None:
        before = content(harness.machine)
        tasks.pop().run()
        assert content(harness.machine) == before

    harness = Harness(policy=TINY, block_rows_max=16, on_command=run)
    with_tables(harness.machine)
    for _ in range(4):
        apply(harness.machine, proposal(write(PLAIN, 1, range(100))), proposal(write(PLAIN, 2, range(100))))
        harness.snapshot()
    task = harness.machine.plan_compaction()
    assert task is not None
    tasks.append(task)
    command = Proposal(EntryKind.COMMAND, 0, payload.encode_command(b"compact"))
    results = apply(harness.machine, proposal(delete_range(PLAIN, KeyRange())), command, proposal(write(PLAIN, 3, [3])))
    assert [result.value for result in results] == [200, 0, 1]
    assert content(harness.machine) == [(3, 3)]
    harness.compact()
    harness.snapshot()
    assert content(harness.machine) == [(3, 3)]
    assert content(harness.reopened().machine) == [(3, 3)]


def test_a_compaction_that_ends_while_the_range_is_looked_at_is_taken_into_account(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    harness = Harness(policy=TINY, block_rows_max=16)
    with_tables(harness.machine)
    for _ in range(4):
        apply(harness.machine, proposal(write(PLAIN, 1, range(100))), proposal(write(PLAIN, 2, range(100))))
        harness.snapshot()
    drop = WorkingState.drop_files
    answers = []

    def late(working: WorkingState, names: Mapping[int, Collection[str]]) -> bool:
        if not answers:
            assert harness.compact() > 0
        answers.append(drop(working, names))
        return answers[-1]

    monkeypatch.setattr(WorkingState, "drop_files", late)
    assert apply(harness.machine, proposal(delete_range(PLAIN, KeyRange()))) == [Result(200)]
    assert answers == [False, True]
    assert content(harness.machine) == []
    harness.compact()
    assert content(harness.machine) == []


def test_a_past_state_has_the_range(harness: Harness) -> None:
    other = Harness(policy=TINY, block_rows_max=16, retention=5)
    with_tables(other.machine)
    apply(other.machine, proposal(write(PLAIN, 1, range(100))))
    other.snapshot()
    index = other.machine.applied_index
    apply(other.machine, proposal(window(PLAIN, 1)), proposal(write(PLAIN, 2, [1])))
    other.compact()
    other.snapshot()
    assert other.machine.read("plain", index).row_count == 100
    assert other.machine.read("plain", index + 1).row_count == 0
    assert content(other.machine) == [(2, 1)]


def test_a_transaction_sees_what_it_deleted(harness: Harness) -> None:
    steps = [window(PLAIN, 4), write(PLAIN, 4, [1, 2]), window(PLAIN, 4), write(PLAIN, 4, [3]), window(PLAIN, 5)]
    assert apply(harness.machine, proposal(*steps)) == [Result(100 + 2 + 2 + 1 + 100)]
    assert content(harness.machine) == sorted(
        [(w, k) for w in range(10) if w not in (4, 5) for k in range(100)] + [(4, 3)]
    )


@pytest.mark.long(sample=3)
@pytest.mark.parametrize("seed", range(12))
def test_any_history_is_that_of_a_machine_without_files(seed: int) -> None:
    chance = random.Random(seed)
    harness, plain = Harness(policy=TINY, block_rows_max=4), TableMachine()
    for machine in (harness.machine, plain):
        with_tables(machine)
    time_us = 0
    for _ in range(150):
        draw = chance.random()
        if draw < 0.15:
            harness.snapshot()
        elif draw < 0.3:
            harness.compact(chance.randrange(1, 4))
        elif draw < 0.32:
            harness.snapshot()
            harness = harness.reopened()
        else:
            info, first = chance.choice((PLAIN, MORTAL)), chance.randrange(6)
            ks = [chance.randrange(60) for _ in range(chance.randrange(1, 40))]
            time_us += chance.randrange(0, 60)
            operations = chance.choice(
                (
                    [write(info, first, ks, chance.choice((time_us, time_us, None)))],
                    [write(info, first, ks, time_us), write(info, first + 1, ks, time_us)],
                    [delete(info, first, ks[:5])],
                    [window(info, first)],
                    [delete_range(info, between_range(info, [first, 10], [first + 2, 50]))],
                    [window(info, first), write(info, first, ks[:3], time_us), window(info, first + 1)],
                )
            )
            entry = proposal(*operations)
            assert apply(harness.machine, entry, time_us=time_us) == apply(plain, entry, time_us=time_us)
            if chance.random() < 0.3:
                harness.snapshot()
        for info in (PLAIN, MORTAL):
            mine, theirs = (m.read(info.name).scan().read_all() for m in (harness.machine, plain))
            assert mine == theirs


def test_tombstones_of_a_range_count_as_memory() -> None:
    harness = Harness()
    with_tables(harness.machine)
    apply(harness.machine, proposal(write(PLAIN, 1, range(1000))), proposal(write(PLAIN, 2, [1])))
    before = harness.machine.memory_bytes
    apply(harness.machine, proposal(window(PLAIN, 1)))
    assert harness.machine.memory_bytes >= before + 1000 * 16


def reopened(harness: Harness) -> Harness:
    harness.snapshot()
    return harness.reopened()


def active_entries(machine: TableMachine) -> int:
    """Rows and tombstones of the memtable."""
    return int(machine._trees[1].data().reader.memtables[0].entry_count)


def test_a_memtable_that_lies_in_the_range_goes_without_tombstones() -> None:
    harness = Harness(retention=9)
    with_tables(harness.machine)
    apply(harness.machine, proposal(write(PLAIN, 1, range(1000))))
    begun = harness.machine.read("plain").scan(["k"], batch_rows_max=100)
    assert next(begun).num_rows == 100
    index = harness.machine.applied_index
    assert apply(harness.machine, proposal(window(PLAIN, 1))) == [Result(1000)]
    assert (active_entries(harness.machine), harness.machine.memory_bytes) == (0, 0)
    assert content(harness.machine) == []
    # Who had begun to read goes on, and the past is what it was.
    assert sum(batch.num_rows for batch in begun) == 900
    assert harness.machine.read("plain", index).row_count == 1000
    assert apply(harness.machine, proposal(window(PLAIN, 1))) == [Result(0)]
    assert apply(harness.machine, proposal(write(PLAIN, 1, [7]))) == [Result(1)]
    assert content(harness.machine) == content(reopened(harness).machine) == [(1, 7)]


def test_what_such_a_memtable_hid_stays_hidden() -> None:
    harness = Harness()
    with_tables(harness.machine)
    # One file reaches out of the window, so it stays.
    apply(harness.machine, proposal(write(PLAIN, 0, range(10)), write(PLAIN, 1, range(100))))
    harness.snapshot()
    apply(harness.machine, proposal(delete(PLAIN, 1, range(20))), proposal(write(PLAIN, 1, range(50, 150))))
    assert apply(harness.machine, proposal(window(PLAIN, 1))) == [Result(130)]
    assert active_entries(harness.machine) == 100
    for _ in range(2):
        assert content(harness.machine) == [(0, k) for k in range(10)]
        harness.snapshot()
        harness = harness.reopened()
        harness.compact()


def test_such_a_memtable_stays_if_the_entry_cannot_be_done(harness: Harness) -> None:
    harness = harness.reopened()
    apply(harness.machine, proposal(write(PLAIN, 4, [51])))
    flip(harness, 4, 50)
    entry = build_entries(7, harness.machine.applied_index + 1, 1, [proposal(window(PLAIN, 4))], 0)
    with pytest.raises(CorruptionError):
        harness.machine.apply(entry)
    assert active_entries(harness.machine) == 1
    flip(harness, 4, 50)
    (damaged,) = harness.machine.damaged()
    harness.machine.healed(damaged.name)
    assert harness.machine.apply(entry) == [Result(100)]
