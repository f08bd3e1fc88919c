"""That conditions are judged alike by every replica, however it came to its rows: out of the log, files or snapshots."""

from __future__ import annotations

import re
from unittest import mock

import pyarrow as pa
import pytest
from lsm.harness import TINY, Harness

from marble._core.raft import Proposal, build_entries
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.lsm.store import StorePolicy
from marble.model import conditions
from marble.model.conditions import ConditionKind
from marble.model.features import LATEST_LEVEL
from marble.model.schema import TableInfo
from marble.types import EntryKind

SCHEMA = pa.schema([("k", pa.int64()), ("v", pa.int64())])


def entries(first: int, *proposals: Proposal) -> pa.RecordBatch:
    return build_entries(0, first, 1, list(proposals))


def create(level: int) -> Proposal:
    return Proposal(EntryKind.CREATE_TABLE, level, payload.encode_create_table("t", SCHEMA, ["k"]))


def write(*keys: int) -> Proposal:
    rows = pa.record_batch([pa.array(keys, pa.int64()), pa.array(keys, pa.int64())], SCHEMA)
    return Proposal(EntryKind.WRITE, 1, payload.encode_rows(rows))


def unchanged(key: int | list[int], since: int) -> Proposal:
    keys = payload.encode_rows(pa.record_batch({"k": key if isinstance(key, list) else [key]}))
    condition = payload.Condition(ConditionKind.UNCHANGED, 1, keys, since=since)
    return Proposal(EntryKind.CONDITIONAL, 0, payload.encode_conditional([condition], []))


HISTORY = [write(3, 1), write(2), write(3), write(5), write(1)]
"""Entries 2 to 6."""


@pytest.mark.parametrize("inline", [-1, 1 << 20], ids=["files", "snapshot"])
@pytest.mark.parametrize("stored", [True, False])
def test_a_snapshot_does_not_change_when_a_row_was_written(stored: bool, inline: int) -> None:
    harness = Harness(policy=StorePolicy(TINY.compaction, inline, inline))
    machine = harness.machine if stored else TableMachine()
    machine.apply(entries(1, create(LATEST_LEVEL), *HISTORY))
    if stored:
        harness.snapshot()
        restored = Harness(harness.files, harness.store.policy).machine
    else:
        state, restored = machine.capture(), TableMachine()
        restored.restore(state.applied_index, state.batches())
    assert restored.read("t").scan().read_all() == machine.read("t").scan().read_all()
    asked = [unchanged(key, since) for key in (1, 2, 3, 5) for since in range(1, 8)]
    answers = [[result.error_code for result in each.apply(entries(7, *asked))] for each in (machine, restored)]
    assert answers[0] == answers[1]
    written = {1: 6, 2: 3, 3: 4, 5: 5}
    expected = [None if since >= written[key] else "condition" for key in (1, 2, 3, 5) for since in range(1, 8)]
    assert answers[0] == expected


def test_of_many_rows_in_files_and_in_memory_the_first_that_has_changed_is_named() -> None:
    harness, keys = Harness(), list(range(20_000, 0, -1))
    harness.machine.apply(entries(1, create(LATEST_LEVEL), write(*keys), write(9000)))
    harness.snapshot()
    harness.machine.apply(entries(4, write(7)))
    first, second, third = harness.machine.apply(entries(5, *(unchanged(keys, since) for since in (2, 3, 4))))
    assert re.search(r"9000.*it was written at index 3, after 2", str(first.error()))
    assert "it was written at index 4, after 3" in str(second.error())
    assert third.error_code is None


def test_what_an_older_marble_wrote_is_unchanged_since_all_know_it() -> None:
    """Its snapshots do not say when rows were written: two replicas that restored different ones must judge alike."""
    replicas = []
    for snapshot_at in (2, 4, 6):
        machine = TableMachine()
        log = [create(0), *HISTORY]
        machine.apply(entries(1, *log[:snapshot_at]))
        state, restored = machine.capture(), TableMachine()
        assert state.level == (0, 0), "so that an older marble reads it"
        restored.restore(snapshot_at, state.batches())
        restored.apply(entries(snapshot_at + 1, *log[snapshot_at:], write(9)))
        replicas.append(restored)
    asked = [unchanged(key, since) for since in range(1, 12) for key in (1, 3, 5)]
    answers = [[result.error_code for result in each.apply(entries(8, *asked))] for each in replicas]
    assert answers[0] == answers[1] == answers[2]
    # The first condition is entry 8: what was read before that has to be read again.
    assert answers[0] == ["condition"] * 21 + [None] * 12


def test_the_first_row_that_differs_is_named_whichever_piece_has_it() -> None:
    machine, count = TableMachine(), 6000
    machine.apply(entries(1, create(LATEST_LEVEL), write(*range(count))))
    for wrong in (0, 15, 16, 5500, count):
        rows = pa.record_batch([range(count), [*range(wrong), *[-1] * (count - wrong)]], SCHEMA)
        condition = payload.Condition(ConditionKind.EQUALS, 1, payload.encode_rows(rows), ("v",))
        asked = Proposal(EntryKind.CONDITIONAL, 0, payload.encode_conditional([condition], []))
        [result] = machine.apply(entries(machine.applied_index + 1, asked))
        expected = f"table 't', key {wrong}: v is {wrong}, not -1" if wrong < count else ""
        assert result.message.partition("\n")[0] == expected


@pytest.mark.parametrize("in_file", [False, True])
def test_rows_that_no_batch_holds_are_judged_wherever_they_are(in_file: bool) -> None:
    harness, large = Harness(), pa.record_batch({"k": [1], "v": ["x" * 3_000_000]})
    made = Proposal(EntryKind.CREATE_TABLE, LATEST_LEVEL, payload.encode_create_table("t", large.schema, ["k"]))
    writes = [
        Proposal(EntryKind.WRITE, 1, payload.encode_rows(each))
        for each in (large, pa.record_batch({"k": [0], "v": [""]}))
    ]
    harness.machine.apply(entries(1, made, *writes))
    if in_file:
        harness.snapshot()
    keys = payload.encode_rows(pa.record_batch({"k": [1] * 720}))
    body = payload.encode_conditional([payload.Condition(ConditionKind.UNCHANGED, 1, keys, since=2)], [])
    assert harness.machine.apply(entries(4, Proposal(EntryKind.CONDITIONAL, 0, body)))[0].message == ""


def test_no_more_of_a_long_list_is_looked_at_than_a_message_has_room_for() -> None:
    values = [[[7] * 300] * 300]
    row = pa.record_batch({"k": [1], "v": values})
    with mock.patch.object(conditions, "plain", wraps=conditions.plain) as plain:
        error = conditions.failed(0, TableInfo(1, "t", row.schema, ("k",)), row.select(["k"]), row, "why")
        assert conditions.text_of(row["v"][0]) == str(values[0])[:57] + "..."
    assert str(error).endswith('"row": {"k": 1}}')
    assert plain.call_count < 1000
