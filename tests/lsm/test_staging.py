"""A staged transaction does what its parts would do in one entry, and shows nothing before its commit."""

from __future__ import annotations

import random
from typing import Any

import pyarrow as pa
import pytest
from lsm.harness import Harness
from lsm.random_entries import OPTIONS, SCHEMA, addition, encoded, operation
from lsm.test_applier import SEED, apply_natively, bits, creations

from marble._core.raft import Proposal, build_entries
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.model.conditions import ONLY_LOCKS, ConditionKind, ranges_batch
from marble.model.joint_changes import JointStep, StepKind
from marble.model.machine import Result
from marble.types import EntryKind

TIME_US = 1000


def lock(table: int, upper: bytes | None = None) -> payload.Condition:
    return payload.Condition(
        ConditionKind.RANGES_UNCHANGED, table, payload.encode_rows(ranges_batch([(b"", upper)])), (), ONLY_LOCKS
    )


def apply(machine: TableMachine, *proposals: Proposal) -> Result:
    return apply_natively(machine, build_entries(0, machine.applied_index + 1, 1, [*proposals], TIME_US))[-1]


def step(machine: TableMachine, kind: StepKind, *parts: Any, times: tuple[int, ...] = ()) -> Result:
    return apply(machine, Proposal(EntryKind.JOINT, 0, encoded(parts, JointStep(kind, 7, times=times))))


def write(table: int, key: int) -> payload.Operation:
    return payload.Operation(
        EntryKind.WRITE, table, payload.encode_rows(pa.RecordBatch.from_pylist([{"id": key}], SCHEMA))
    )


def rows_of(machine: TableMachine) -> list[object]:
    scans = [machine.read(name).scan(filter=each) for name in "ab" for each in (None, pa.compute.field("small") == 5)]
    return [[*map(bits, each.read_all().combine_chunks().to_batches())] for each in scans]


def disturbed(rng: random.Random, harness: Harness) -> Harness:
    """After a flush, compactions or a restart, as chance has it."""
    if rng.random() < 0.4:
        harness.snapshot()
        harness.compact(rng.randrange(4))
        if rng.random() < 0.4:
            harness.snapshot()
            return harness.reopened()
    return harness


@pytest.mark.parametrize("kind", OPTIONS)
def test_stages_equal_one_entry(kind: str) -> None:
    rng, harness, whole = random.Random(f"{SEED} {kind}"), Harness(block_rows_max=16), TableMachine()
    indexes = [Proposal(EntryKind.INDEX_TABLE, id_, payload.encode_index(["small"])) for id_ in (1, 2)]
    for machine in (harness.machine, whole):
        apply(machine, *creations(OPTIONS[kind], "a", "b"), *indexes * (kind == "indexed"))
    commits = 0
    for _ in range(40):
        parts = [addition(rng) if rng.random() < 0.1 else operation(rng) for _ in range(rng.choice([1, 2, 4]))]
        assert step(harness.machine, StepKind.BEGIN, lock(1), lock(2)).value == TIME_US
        refusals = []
        for part in parts:
            refusals.append(step(harness.machine, StepKind.STAGE, part).error_code)
            harness = disturbed(rng, harness)
            assert rows_of(harness.machine) == rows_of(whole)
        if any(refusals) or rng.random() < 0.25:
            step(harness.machine, StepKind.DROP)
        else:
            assert step(harness.machine, StepKind.SEAL).value == TIME_US
            harness = disturbed(rng, harness)
            assert not step(harness.machine, StepKind.MAKE, times=(TIME_US,)).error_code
            assert not apply(whole, Proposal(EntryKind.ADJUSTMENT, 0, encoded(parts))).error_code
            commits += 1
        harness = disturbed(rng, harness)
        assert rows_of(harness.machine) == rows_of(whole)
    assert 3 < commits < 37


@pytest.fixture
def machine() -> TableMachine:
    machine = TableMachine()
    apply(machine, *creations(OPTIONS["plain"], "a", "b"))
    step(machine, StepKind.BEGIN, lock(1))
    step(machine, StepKind.STAGE, write(1, 1))
    return machine


def test_it_has_its_tables_to_itself_and_changes_no_others(machine: TableMachine) -> None:
    assert apply(machine, Proposal(EntryKind.WRITE, 1, write(1, 2).payload)).error_code == "unavailable"
    assert apply(machine, Proposal(EntryKind.WRITE, 2, write(2, 2).payload)).error_code is None
    assert "change no others" in step(machine, StepKind.STAGE, write(2, 3)).message
    step(machine, StepKind.DROP)
    assert "must lock whole tables" in step(machine, StepKind.BEGIN, lock(1, b"\x80")).message


def test_it_commits_only_when_sealed_and_expires_only_before(machine: TableMachine) -> None:
    assert step(machine, StepKind.MAKE, times=(TIME_US,)).error_code == "usage"
    step(machine, StepKind.DROP, times=(TIME_US - 1,))  # It has taken a step since.
    assert step(machine, StepKind.SEAL).value == TIME_US
    step(machine, StepKind.DROP, times=(TIME_US,))
    step(machine, StepKind.MAKE, times=(TIME_US,))
    assert machine.read(1).row_count == 1


def test_after_it_has_expired_its_steps_do_nothing(machine: TableMachine) -> None:
    step(machine, StepKind.DROP, times=(TIME_US,))
    assert step(machine, StepKind.STAGE, write(1, 2)) == step(machine, StepKind.SEAL) == Result(0)
    assert machine.read(1).row_count == 0


def test_its_rows_have_changed_since_any_log_index_before_the_commit(machine: TableMachine) -> None:
    step(machine, StepKind.SEAL)
    step(machine, StepKind.MAKE, times=(TIME_US,))
    commit, key = machine.applied_index, payload.encode_rows(pa.record_batch([[1]], machine.table(1).key_schema))
    for since, code in ((commit - 1, "condition"), (commit, None)):
        unchanged = payload.Condition(ConditionKind.UNCHANGED, 1, key, (), since)
        scanned = payload.Condition(ConditionKind.RANGES_UNCHANGED, 1, lock(1).payload, (), since)
        for condition in (unchanged, scanned):
            assert apply(machine, Proposal(EntryKind.ADJUSTMENT, 0, encoded([condition]))).error_code == code
