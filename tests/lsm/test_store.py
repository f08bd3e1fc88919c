"""Tables in files: flushed, compacted, adopted, removed, and never another content than a machine without files has."""

from __future__ import annotations

import gc
import struct
import weakref
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from lsm.harness import TINY, Harness
from lsm.test_machine import NOOP, apply, content, create, delete, drop, keys, proposal, steps, write
from lsm.test_snapshot import everything

from marble.errors import CorruptionError
from marble.lsm.files import TableFiles
from marble.lsm.machine import TableMachine
from marble.lsm.store import StorePolicy
from marble.model.machine import StoredMachine


@pytest.fixture
def harness() -> Harness:
    harness = Harness()
    apply(harness.machine, NOOP, create())
    return harness


def test_is_the_seam(harness: Harness) -> None:
    seam: StoredMachine = harness.machine
    assert isinstance(seam, StoredMachine)
    assert (seam.memory_bytes, seam.backlog_bytes, seam.compact()) == (0, 0, False)


def test_rows_go_into_files_and_come_back_by_name(harness: Harness) -> None:
    apply(harness.machine, write((2, "b"), (1, "a"), (3, None)))
    assert harness.machine.memory_bytes > 0
    harness.snapshot()
    assert (harness.levels(), harness.machine.memory_bytes) == ([1], 0)
    (info,) = harness.snapshots.infos()
    (ref,) = harness.snapshots.files(info)
    assert harness.names() == [f"00000007-{ref.name}.arrow"]
    data = harness.files.read(f"tables/{harness.names()[0]}")
    assert len(data) == ref.nbytes
    table = pa.ipc.open_file(pa.py_buffer(data)).read_all()
    assert table.select(["id", "v"]).to_pylist() == [{"id": 1, "v": "a"}, {"id": 2, "v": "b"}, {"id": 3, "v": None}]
    assert table.column("_marble_index").to_pylist() == [3, 3, 3]
    other = harness.reopened()
    assert everything(other.machine) == everything(harness.machine)
    assert content(other.machine) == [(1, "a"), (2, "b"), (3, None)]
    assert harness.snapshots.read(info) is not None
    assert "rows" not in [row["section"] for batch in harness.snapshots.read(info) for row in batch.to_pylist()]


def test_a_delete_counts_rows_that_are_in_files(harness: Harness) -> None:
    apply(harness.machine, write((1, "a"), (2, "b"), (3, "c")))
    harness.snapshot()
    assert [
        each.value for each in apply(harness.machine, delete(1, 1, 9), delete(1), write((1, "z")), delete(1, 2))
    ] == [
        1,
        0,
        1,
        2,
    ]
    assert content(harness.machine) == [(3, "c")]
    harness.snapshot()
    assert [each.value for each in apply(harness.machine, delete(1, 2, 3))] == [1]
    assert harness.machine.read("t").get_many(keys(1, 3)).to_pylist() == [{"id": None, "v": None}] * 2
    assert harness.machine.read("t").row_count == 0
    harness.snapshot()
    assert content(harness.reopened().machine) == []


def test_what_is_deleted_ends_in_no_file_at_all(harness: Harness) -> None:
    apply(harness.machine, write((1, "a"), (2, "b")))
    harness.snapshot()
    apply(harness.machine, delete(1, 2))
    harness.snapshot()
    assert (harness.levels(), harness.compact(), harness.levels()) == ([2], 1, [0])
    # The files go when the snapshot does that needs them.
    assert len(harness.names()) == 2
    apply(harness.machine, NOOP)
    harness.snapshot()
    assert harness.names() == []


def test_readers_keep_what_they_read(harness: Harness) -> None:
    apply(harness.machine, write(*((i, "x") for i in range(100))))
    harness.snapshot()
    view = harness.machine.read("t")
    reader = view.scan(batch_rows_max=10)
    reader.read_next_batch()
    apply(harness.machine, delete(*range(100)))
    harness.snapshot()
    harness.compact()
    apply(harness.machine, drop(), NOOP)
    harness.snapshot()
    assert harness.names() == []
    assert sum(batch.num_rows for batch in reader) == 90
    assert view.row_count == 100


def test_a_small_table_stays_in_the_snapshot() -> None:
    harness = Harness(policy=StorePolicy(inline_table_bytes_max=1000, inline_bytes_max=2000))
    apply(harness.machine, NOOP, create(), write((1, "a"), (2, "b")))
    harness.snapshot()
    assert harness.names() == []
    apply(harness.machine, write((3, "c" * 2000)))
    harness.snapshot()
    assert len(harness.names()) == 1
    # A file below, rows and tombstones above.
    apply(harness.machine, write((4, "d"), (1, "A")), delete(2, 4))
    harness.snapshot()
    assert len(harness.names()) == 1
    for _ in range(2):
        harness = Harness(harness.files, policy=harness.store.policy)
        assert [row[0] for row in content(harness.machine)] == [1, 3]
        assert [each.value for each in apply(harness.machine, delete(1, 2))] == [1]
    # Many small tables are not small together.
    apply(harness.machine, *(create(f"t{i}") for i in range(9)))
    apply(harness.machine, *(write((1, "x" * 300), table=table) for table in range(2, 11)))
    harness.snapshot()
    assert len(harness.names()) == 11


def test_a_state_that_somebody_holds_keeps_its_files(harness: Harness) -> None:
    apply(harness.machine, write((1, "a")))
    harness.snapshot()
    state = harness.machine.capture()
    before = everything(harness.machine)
    for i in range(3):
        apply(harness.machine, delete(1), write((2, f"{i}")))
        harness.snapshot()
        harness.compact()
    harness.snapshots.prune(harness.machine.applied_index)
    harness.machine.collect(set)
    other = TableMachine(files=TableFiles(harness.files, 7))
    other.restore(state.applied_index, state.batches())
    assert everything(other) == before
    del state
    kept = set(harness.names())
    harness.machine.collect(set)
    assert set(harness.names()) < kept


def test_frozen_rows_of_a_flush_that_failed_go_with_the_next(harness: Harness) -> None:
    apply(harness.machine, write((1, "a"), (2, "b")))
    harness.files.full = True
    for _ in range(2):
        with pytest.raises(OSError, match="no space"):
            harness.snapshot()
        apply(harness.machine, delete(1), write((3, "c")))
        assert content(harness.machine) == [(2, "b"), (3, "c")]
    assert harness.machine.backlog_bytes == harness.machine.memory_bytes > 0
    assert [name for name in harness.files.list("tables") if name.endswith(".tmp")] == []
    harness.files.full = False
    harness.snapshot()
    assert (harness.levels(), harness.machine.memory_bytes) == ([1], 0)
    assert content(harness.reopened().machine) == [(2, "b"), (3, "c")]


def test_two_states_at_once_flush_each_what_it_has(harness: Harness) -> None:
    """A flush takes its place only if all that it was made from is there: a tombstone that hid nothing then hides now."""
    apply(harness.machine, write((1, "a")))
    first = harness.machine.capture()
    apply(harness.machine, delete(1), write((2, "b")))
    second = harness.machine.capture()
    for state, expected in ((first, [(1, "a")]), (second, [(2, "b")])):
        other = TableMachine(files=TableFiles(harness.files, 7))
        other.restore(state.applied_index, state.batches())
        assert content(other) == expected
        assert content(harness.machine) == [(2, "b")]
    harness.snapshot()
    harness.compact()
    assert content(harness.machine) == content(harness.reopened().machine) == [(2, "b")]


def test_a_compaction_that_comes_too_late_changes_nothing(harness: Harness) -> None:
    for i in range(3):
        apply(harness.machine, write((i, "x")))
        harness.snapshot()
    task, twin = harness.machine.plan_compaction(), harness.machine.plan_compaction()
    assert task is not None
    assert twin is not None
    task.run()
    levels = harness.levels()
    twin.run()
    assert harness.levels() == levels
    (newest,) = harness.snapshots.infos()
    late = TableMachine(files=TableFiles(harness.files, 7), policy=TINY)
    late.restore(newest.index, harness.snapshots.read(newest))
    again = late.plan_compaction()
    assert again is not None
    apply(late, drop(), create())
    again.run()
    assert content(late) == []


def test_a_disk_that_fails_in_a_compaction_changes_nothing(harness: Harness) -> None:
    for i in range(3):
        apply(harness.machine, write((i, "x" * 1000), (9, f"{i}")))
        harness.snapshot()
    before = everything(harness.machine)
    for operation in range(1, 10):
        task = harness.machine.plan_compaction()
        assert task is not None
        harness.files.fail_at = harness.files.operations + operation
        try:
            task.run()
        except OSError:
            assert harness.levels() == [3]
            assert everything(harness.machine) == before
            continue
        break
    assert operation > 4
    assert harness.levels() != [3]
    assert everything(harness.machine) == before
    harness.files.fail_at = None
    assert everything(harness.reopened().machine) == before


@pytest.mark.parametrize("how", ["missing", "shorter", "another"])
def test_a_file_that_is_not_the_one_is_named(harness: Harness, how: str) -> None:
    for i in range(2):
        apply(harness.machine, write((i, "x" * (i + 1))))
        harness.snapshot()
    first, second = (f"tables/{name}" for name in harness.names())
    if how == "missing":
        harness.files.delete(first)
    elif how == "shorter":
        harness.files.cut(first, harness.files.size(first) - 1)
    else:
        harness.files.put(first, harness.files.read(second))
    with pytest.raises(CorruptionError) as caught:
        harness.reopened()
    assert caught.value.path == f"simulated:{first}"


def test_a_damaged_file_is_left_alone(harness: Harness) -> None:
    for i in range(2):
        apply(harness.machine, write(*((j, f"{i}") for j in range(i, 100, 2))))
        harness.snapshot()
    name = harness.names()[0]
    path = f"tables/{name}"
    # In the keys of its only block: 0 to 98 or 1 to 99.
    data = harness.files.read(path)
    found = [data.find(struct.pack("<qq", key, key + 2)) for key in (50, 51)]
    at = max(found)
    assert at > 0
    harness.files.flip_bit(path, 8 * at)
    task = harness.machine.plan_compaction()
    assert task is not None
    with pytest.raises(CorruptionError):
        task.run()
    reader = weakref.ref(task)
    del task
    gc.collect()
    assert reader() is None, "what is noted of the damage keeps nothing of who met it"
    assert [name] == [f"00000007-{name}.arrow" for name in harness.store.damaged]
    assert harness.machine.plan_compaction() is None
    with pytest.raises(CorruptionError):
        content(harness.machine)


def test_a_machine_without_files_takes_none(harness: Harness) -> None:
    apply(harness.machine, write((1, "a")))
    state = harness.machine.capture()
    with pytest.raises(CorruptionError, match="table 't' has files, and this machine keeps none"):
        TableMachine().restore(state.applied_index, state.batches())
    # But the other way round.
    memory = TableMachine()
    apply(memory, NOOP, create(), write((1, "a")))
    state = memory.capture()
    other = Harness()
    other.machine.restore(state.applied_index, state.batches())
    other.snapshot()
    assert content(other.reopened().machine) == [(1, "a")]


def test_files_of_other_groups_are_left_alone(harness: Harness) -> None:
    harness.files.put("tables/00000008-" + "0" * 32 + ".arrow", b"theirs")
    harness.files.put("tables/00000008-0.tmp", b"theirs")
    harness.files.put("tables/00000007-" + "0" * 32 + ".arrow", b"ours")
    harness.files.put("tables/00000007-0.tmp", b"ours")
    harness.reopened()
    assert harness.files.list("tables") == ["00000008-0.tmp", "00000008-" + "0" * 32 + ".arrow"]


ACTIONS = st.lists(
    st.one_of(
        st.tuples(st.just("apply"), st.lists(steps, min_size=1, max_size=6)),
        st.tuples(st.sampled_from(["snapshot", "compact", "reopen", "capture", "full"]), st.just([])),
    ),
    max_size=30,
)


@settings(max_examples=60, deadline=None)
@given(ACTIONS)
def test_any_history_is_that_of_a_machine_without_files(actions: list[tuple[str, list[Any]]]) -> None:
    harness, twin = Harness(), TableMachine()
    for action, entries in actions:
        if action == "apply":
            proposals = [proposal(*entry) for entry in entries]
            assert apply(harness.machine, *proposals) == apply(twin, *proposals)
        elif action == "reopen":
            # A node replays the log from there: the snapshot of just now stands for it.
            harness.snapshot() if harness.machine.applied_index else None
            harness = harness.reopened()
        elif action == "compact":
            harness.compact(1)
        elif harness.machine.applied_index and action == "snapshot":
            harness.snapshot()
        elif action == "capture":
            harness.machine.capture()
        elif harness.machine.applied_index:
            harness.files.full = True
            harness.machine.capture()
            harness.files.full = False
        assert everything(harness.machine) == everything(twin)
        for info in twin.tables():
            # A newer version that does not pass hides an older one that does, wherever each is stored.
            for accepted in (pc.field("v") == "a", pc.field("id") > 2, (pc.field("id") == 1) & (pc.field("v") < "b")):
                found, expected = (each.read(info.id).scan(filter=accepted) for each in (harness.machine, twin))
                assert found.read_all() == expected.read_all()
    harness.compact()
    assert everything(harness.machine) == everything(twin)
