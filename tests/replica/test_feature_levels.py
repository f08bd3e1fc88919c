"""The feature level is read from the log, so every replica and every replay accepts and refuses the same entries."""

from __future__ import annotations

from pathlib import Path

import pyarrow as pa
import pytest

import marble
from marble._core.raft import Proposal, build_entries
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.model.features import FIRST_TABLE_LEVEL, FeatureLevel
from marble.types import EntryKind

SCHEMA = pa.schema([("k", pa.int64())])


@pytest.fixture(autouse=True)
def three_are_few(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("lsm.catalog", "model.features"):
        monkeypatch.setattr(f"marble.{module}.FEW_TABLES_MAX", 3)
    monkeypatch.setattr("marble.model.features.CREATIONS_AHEAD", 1)


def creation(name: str, level: int = FeatureLevel.FIRST) -> Proposal:
    return Proposal(EntryKind.CREATE_TABLE, level, payload.encode_create_table(name, SCHEMA, ["k"]))


def test_replay_refuses_the_table_that_was_refused_when_the_log_was_written() -> None:
    machine = TableMachine()
    log = [*map(creation, "abcd"), creation("e", FeatureLevel.MANY_TABLES), creation("f")]
    machine.apply(build_entries(0, 1, 1, log))
    assert [table.name for table in machine.tables()] == [*"abcef"]


def test_a_snapshot_keeps_the_level() -> None:
    machine, restored = TableMachine(), TableMachine()
    machine.apply(build_entries(0, 1, 1, [creation("a", FeatureLevel.MANY_TABLES)]))
    restored.restore(1, machine.capture().batches())
    restored.apply(build_entries(0, 2, 1, [*map(creation, "bcd")]))
    assert [table.name for table in restored.tables()] == [*"abcd"]


def test_the_leader_writes_the_level_into_the_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with marble.open(tmp_path) as db:
        db.create_table("a", SCHEMA, ["k"])
        assert db._router.host.catalog.machine.feature_level == FIRST_TABLE_LEVEL
        for name in "bcde":
            db.create_table(name, SCHEMA, ["k"])
    monkeypatch.delattr("marble.replica.driver.creation_level")  # Replay has only the entries.
    with marble.open(tmp_path) as db:
        assert [table.name for table in db.tables()] == [*"abcde"]
