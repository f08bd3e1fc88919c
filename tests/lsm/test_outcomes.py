"""What is kept of entries beside the log: it comes back as it was, or says less, and never something else."""

from __future__ import annotations

import errno
from array import array
from dataclasses import replace
from pathlib import Path

import pyarrow as pa
import pytest

from marble._core.raft import decode_payload, encode_payload
from marble._core.rows import Xxh3Name
from marble.lsm.files import DIRECTORY, TableFiles
from marble.lsm.outcomes import MARK_US, MARKS_MAX, OUTCOMES_SCHEMA, Outcomes
from marble.model.partitioning import Partitioning
from marble.model.schema import TableInfo
from marble.runtime.env import SystemAppendFile, SystemFiles

TABLE = TableInfo(3, "t", pa.schema([pa.field("id", pa.int64(), nullable=False)]), ("id",))


def some() -> Outcomes:
    outcomes = Outcomes()
    for index in range(1, 21):
        if index % 5 == 0:
            outcomes.note_idle(index)
        if index in (7, 13):
            outcomes.note_late(index, 100 * index)
    outcomes.drop(11, TABLE)
    outcomes.reached(20, 2000)
    return outcomes


def test_a_restart_knows_all_up_to_its_snapshot() -> None:
    kept = some().encode()
    for index in (1, 10, 12, 20):
        again = Outcomes()
        again.restart(index, 100 * index, kept)
        assert (again.floor, again.last) == (0, index)
        known = again.known(1, index + 1)
        assert known is not None
        assert known.refused == {each for each in (5, 10, 15, 20) if each <= index}
        assert known.times == {each: 100 * each for each in (7, 13) if each <= index}
        assert known.dropped == ({3: 11} if index >= 11 else {})
        assert again.dropped(3) == ((11, TABLE) if index >= 11 else None)


def test_it_knows_where_a_range_opened_and_what_was_written_before_that_was_kept() -> None:
    outcomes = some()
    outcomes.opened = {0: 9, 4: 11}
    for index, opened in ((8, (0, 0)), (9, (9, 9)), (20, (9, 11))):
        again = Outcomes()
        again.restart(index, 0, outcomes.encode())
        assert (again.floor, again.opened_with(3), again.opened_with(4)) == (0, *opened)
    former = decode_payload(pa.py_buffer(outcomes.encode()[32:]), OUTCOMES_SCHEMA)
    later = ["added", "added_at", "sums", "replaced", "opened_tables", "opened_at"]
    for lacks, opened in ((later[4:], 9), (later[3:], 9), (later, 9), (["opened", *later], 0)):
        data = encode_payload(former.drop_columns(lacks)).to_pybytes()
        checksum = Xxh3Name()
        checksum.update(data)
        again.restart(20, 0, checksum.name().encode() + data)
        assert (again.floor, again.opened_with(4)) == (0, opened)


def test_it_knows_which_of_the_tables_that_lay_together_went_last() -> None:
    outcomes, voters = Outcomes(), ((1, 2),)
    plans = [Partitioning(("id",), voters, voters, home=home) for home in (0, 3, 3, 0)]
    tables = [replace(TABLE, id=3 + number, partitioning=plan) for number, plan in enumerate(plans)]
    for index, number in enumerate((1, 0, 2, 3), 1):
        outcomes.drop(index, tables[number])
    assert outcomes.last_dropped(3) is tables[2]
    assert outcomes.last_dropped(6) is tables[3]
    assert outcomes.last_dropped(4) is None


def test_what_is_damaged_old_or_missing_makes_it_begin_at_the_snapshot() -> None:
    kept = some().encode()
    damaged = [kept[:at] + bytes([kept[at] ^ 1]) + kept[at + 1 :] for at in range(0, len(kept), 7)]
    for index, data in [(21, kept), (20, b""), (20, kept[:-64]), *((20, each) for each in damaged)]:
        again = Outcomes()
        again.restart(index, 0, data)
        assert (again.floor, again.last) == (index, index)
        assert again.known(index, index + 1) is None


def test_what_the_log_forgets_is_forgotten() -> None:
    outcomes = some()
    outcomes.forget(12)
    assert outcomes.known(12, 21) is None
    known = outcomes.known(13, 21)
    assert known is not None
    assert (known.refused, dict(known.times), outcomes.dropped(3)) == ({15, 20}, {13: 1300}, None)


def test_it_knows_about_when_an_entry_was_applied_however_long_it_runs() -> None:
    outcomes = Outcomes()
    for index in range(1, 3 * MARKS_MAX):
        outcomes.reached(index, index * MARK_US)
    step_s = MARK_US / 1_000_000
    for ago in (0, 10, 1000, 2 * MARKS_MAX):
        found = outcomes.before(ago * step_s)
        assert 0 <= 3 * MARKS_MAX - 1 - ago - found <= 32  # the older, the less finely
    assert outcomes.before(10**9) == 0


def test_entries_before_a_pause_are_as_old_as_they_are() -> None:
    outcomes = Outcomes()
    for index in range(1, 101):
        outcomes.reached(index, index)
    outcomes.reached(101, 1000 * MARK_US)
    assert outcomes.before(60) == 100


def test_a_full_disk_keeps_nothing_of_what_did_not_fit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = SystemFiles(tmp_path)
    tables = TableFiles(files)
    tables.keep_outcomes(b"first")
    before = files.list(DIRECTORY)

    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(SystemAppendFile, "write", refuse)
    with pytest.raises(OSError, match="full"):
        tables.keep_outcomes(b"second")
    assert files.list(DIRECTORY) == before
    assert tables.kept_outcomes() == b"first"


def test_sums_of_one_table_cost_no_look_at_those_of_others(monkeypatch: pytest.MonkeyPatch) -> None:
    row = pa.record_batch([pa.array([1])], schema=TABLE.schema)
    monkeypatch.setattr("marble.lsm.outcomes.SUMS_BYTES_MAX", 10 * row.nbytes)
    outcomes = Outcomes()
    for index in range(1, 10):
        outcomes.note_sums([(index, array("Q", [index]), row)])
    with monkeypatch.context() as patch:
        for other in range(2, 10):
            patch.setitem(outcomes._sums, other, None)
        outcomes.note_sums([(1, array("Q", [10]), row)])
        assert outcomes.known(1, 11, {1, 99}).sums == {1: [row, row]}
    assert outcomes.floor == 0
    outcomes.note_sums([(1, array("Q", [11]), row)])
    assert outcomes.floor > 0, "all of them count for the limit"
