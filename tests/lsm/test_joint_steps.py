"""Kernels read the steps of transactions over several groups as Python does, also those that are nearly right."""

from __future__ import annotations

import dataclasses
import os
import random
from collections.abc import Callable
from typing import Any

import pyarrow as pa
import pytest
from lsm.random_entries import OPTIONS, SCHEMA, proposal, step
from reference.applier.parts import keys_of, parts_of
from reference.entry_batch import aligned_payload

from marble._core.lsm import encode_step_row, read_step, tables_of_parts
from marble._core.raft import Proposal, build_entries
from marble.errors import UsageError
from marble.lsm import payload
from marble.lsm.held_keys import keys_of_entry, wanted_by
from marble.lsm.machine import TableMachine
from marble.model.alteration import Alteration
from marble.model.joint_changes import JointStep, Keys, StepKind
from marble.types import EntryKind

SEED = int(os.environ.get("MARBLE_TEST_SEED", "0")) or int.from_bytes(os.urandom(4), "big")


@pytest.fixture
def rng() -> random.Random:
    print(f"MARBLE_TEST_SEED={SEED}")
    return random.Random(SEED)


def any_step(rng: random.Random) -> JointStep:
    def numbers() -> tuple[int, ...]:
        return tuple(rng.choice([0, 7, 2**32, 2**64 - 1]) for _ in range(rng.choice([0, 1, 2, 50])))

    kind = rng.choice([*StepKind])
    return JointStep(kind, rng.getrandbits(64), rng.getrandbits(32), numbers(), numbers(), rng.getrandbits(32))


def damaged(rng: random.Random, data: pa.Buffer) -> pa.Buffer:
    changed = bytearray(data)
    for _ in range(rng.choice([0, 1, 1, 3])):
        changed[rng.randrange(len(changed))] = rng.choice([0, 1, 2, 8, 64, 255])
    made = pa.allocate_buffer(len(changed))
    memoryview(made).cast("B")[:] = changed
    return made


def outcome(function: Callable[..., Any], *arguments: object) -> Any:
    try:
        return function(*arguments)
    except UsageError as error:
        return str(error)


def test_a_step_has_the_bytes_that_arrow_would_write(rng: random.Random) -> None:
    for _ in range(200):
        asked = any_step(rng)
        row = pa.RecordBatch.from_pylist([dataclasses.asdict(asked)], payload.STEP_SCHEMA)
        assert encode_step_row(*dataclasses.astuple(asked)).to_pybytes() == aligned_payload(row)


def test_a_step_is_read_as_arrow_reads_it(rng: random.Random) -> None:
    given = [damaged(rng, payload.encode_step(any_step(rng))) for _ in range(5000)]
    given += [damaged(rng, step(rng, index)) for index in range(2000)]
    read = [(each, row) for each in given if (row := read_step(each)) is not None]
    assert 2000 < len(read) < 6500
    for each, row in read:
        assert row == tuple(payload._decode_step_row(each, "a step"))
    assert not [
        each for each in given if outcome(payload.decode_step, each) == "a step of a transaction: it is malformed"
    ]


def keys_by_table(entry: Proposal, machine: TableMachine) -> dict[int, Keys]:
    parts: list[Any] = [payload.Operation(EntryKind(entry.kind), entry.table, entry.payload)]
    if entry.kind in payload.TOGETHER:
        parts = parts_of(entry.kind, entry.payload)
    found: dict[int, Keys] = {}
    for part in parts:
        info = machine.table(part.table)
        # Only the applier knows that a table has no watermark. Until then the entry waits for the whole table.
        keys = Keys(ranges=((b"", None),)) if part.kind is EntryKind.WATERMARK else keys_of(part, info)
        found[info.origin] = found.get(info.origin, Keys()) | keys
    return found


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("kind", ["plain", "merged and stamped", "altered"])
def test_an_entry_wants_the_keys_that_the_oracle_finds(kind: str, rng: random.Random) -> None:
    machine, options = TableMachine(), OPTIONS.get(kind, OPTIONS["plain"])
    begin = [
        Proposal(EntryKind.CREATE_TABLE, 0, payload.encode_create_table(name, SCHEMA, ["id"], options)) for name in "ab"
    ]
    if kind == "altered":
        begin.append(Proposal(EntryKind.ALTER_TABLE, 1, payload.encode_alter_table(Alteration(drop=("n",)))))
    assert not any(result.error_code for result in machine.apply(build_entries(0, 1, 1, begin, 1)))
    known = 0
    for index in range(1, 2000):
        entry = proposal(rng, index)
        found = outcome(keys_of_entry, entry.kind, entry.table, entry.payload, machine.catalog, machine.checked)
        expected = outcome(keys_by_table, entry, machine)
        assert found == expected or type(found) is type(expected) is str
        known += type(found) is dict
    assert 200 < known < 1900


def test_steps_that_are_read_without_the_lock_of_python() -> None:
    machine, rows = TableMachine(), pa.record_batch({"id": pa.array(range(100_000), pa.int64())})
    create = payload.encode_create_table("a", rows.schema, ["id"])
    machine.apply(build_entries(0, 1, 1, [Proposal(EntryKind.CREATE_TABLE, 0, create)], 1))
    one = payload.encode_step(
        JointStep(StepKind.HOLD, 1), [payload.Operation(EntryKind.WRITE, 1, payload.encode_rows(rows))]
    )
    assert tables_of_parts(EntryKind.JOINT, one, machine.checked) == {1}
    asked = EntryKind.JOINT, 0, one, machine.catalog
    assert wanted_by(*asked, machine.checked) == wanted_by(*asked, lambda _: None) != {}
