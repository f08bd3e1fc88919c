"""Calls of an embedded database that meet a log which somebody keeps, as one does who waits for space; and its last calls."""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

import marble
from marble.logstore.log import Log
from marble.node.options import NodeOptions

SCHEMA = pa.schema([("id", pa.int64()), ("n", pa.int64())])
WAIT_S = 60
LAYOUTS: list[dict[str, Any]] = [{}, {"partitions": 4}, {"partitions": 4, "partition_by": marble.ranges}]
each_layout = pytest.mark.parametrize("layout", LAYOUTS, ids=["plain", "hash", "ranges"])


def rows(n: int) -> pa.RecordBatch:
    return pa.record_batch([range(40), [n] * 40], schema=SCHEMA)


@pytest.fixture
def db(tmp_path: Path) -> Iterator[marble.Database]:
    with marble.open(tmp_path / "db") as opened:
        yield opened


@pytest.mark.slow(sample=1)
@each_layout
def test_a_write_ends_at_its_deadline_and_takes_effect_later(db: marble.Database, layout: dict[str, Any]) -> None:
    table = db.create_table("t", SCHEMA, ["id"], **layout)
    for _ in range(20):  # Until callers append by themselves.
        table.write(rows(0))
    db._router.change_s = 1  # For threads that have not written yet.
    with ThreadPoolExecutor(1) as thread, db._router.host.catalog.node._log.appender:
        assert isinstance(thread.submit(table.write, rows(1)).exception(WAIT_S / 3), marble.OutcomeUnknownError)
    table.write({"id": 40, "n": 1})
    deadline = time.monotonic() + WAIT_S
    while table.scan().to_table()["n"].to_pylist() != [1] * 41:
        assert time.monotonic() < deadline


@pytest.mark.slow
@each_layout
def test_writes_that_leave_the_disk_to_others_are_in_the_log(
    tmp_path: Path, layout: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Callers do so at each end of a segment, as on a full disk, while the engine looks at the same entries."""
    monkeypatch.setattr(NodeOptions, "log_segment_bytes", 4096)
    with marble.open(tmp_path / "db") as db, ThreadPoolExecutor(8) as threads:
        table = db.create_table("t", SCHEMA, ["id"], **layout)
        assert all(threads.map(lambda key: table.write({"id": key, "n": 1}), range(3000)))
    with marble.open(tmp_path / "db") as db:
        assert db.table("t").count_rows() == 3000


@pytest.mark.parametrize("call", ["checkpoint", "snapshot"])
def test_ctrl_c_does_not_break_into_the_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str) -> None:
    shared, inside = Log._exclusive, threading.Event()

    @contextlib.contextmanager
    def interrupted(log: Log) -> Iterator[None]:
        with shared(log):
            if (
                threading.current_thread().name in ("MainThread", "marble-checkpoint", "marble-purge")
                and not inside.is_set()
            ):
                inside.set()
                assert threading.current_thread() is not threading.main_thread()
                signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)
            yield

    with marble.open(tmp_path / "db") as db:
        table = db.create_table("t", SCHEMA, ["id"])
        table.write(rows(0))
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):  # noqa: PT012
            patch.setattr(Log, "_exclusive", interrupted)
            db.checkpoint(tmp_path / "copy") if call == "checkpoint" else db._router.host.catalog.node.shorten_log(
                WAIT_S
            )
            threading.Event().wait(WAIT_S)
        table.write(rows(1))
    with marble.open(tmp_path / "db") as db:
        assert db.table("t").scan().to_table()["n"].to_pylist() == [1] * 40


@pytest.mark.slow
def test_a_checkpoint_at_the_end_of_the_program_needs_no_thread(tmp_path: Path) -> None:
    program = """
import atexit, sys, threading, marble
db = marble.open(sys.argv[1] + "/db")
atexit.register(db.checkpoint, sys.argv[1] + "/copy")
atexit.register(setattr, threading.Thread, "start", None)  # As good as in Python 3.12.
"""
    subprocess.run([sys.executable, "-P", "-c", program, tmp_path], check=True, timeout=WAIT_S)
    assert (tmp_path / "copy" / "backup.json").exists()


def test_a_checkpoint_says_that_the_disk_is_full(db: marble.Database, tmp_path: Path) -> None:
    space = db._router.host.catalog.node._log._space
    space.is_short = True
    with pytest.raises(marble.UnavailableError, match="disk of this node is full"):
        db.checkpoint(tmp_path / "copy")
    space.found()
    assert db.checkpoint(tmp_path / "copy") > 0


@pytest.mark.slow(sample=1)
@each_layout
def test_two_who_close_both_wait_for_the_writes(db: marble.Database, layout: dict[str, Any]) -> None:
    table = db.create_table("t", SCHEMA, ["id"], merge={"n": "sum"}, **layout)
    written = [table.write_async({"id": key, "n": 1}) for key in range(2000)]
    other = threading.Thread(target=db.close)
    other.start()
    db.close()
    other.join(WAIT_S)
    assert [each.exception(0) for each in written] == [None] * 2000


def test_the_engine_tells_each_who_waits_for_its_last_work(db: marble.Database) -> None:
    engine, both = db._router.host.catalog.node._engine, set[int]()

    def wait(number: int) -> bool:
        return bool(engine.work_until(lambda: both.add(number) or len(both) == 2, WAIT_S / 3))

    with ThreadPoolExecutor(2) as threads:
        assert [*threads.map(wait, (1, 2))] == [True, True]


@each_layout
def test_a_drop_comes_after_the_writes_from_before_it(
    db: marble.Database, layout: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("marble.router.router.DROP_S", WAIT_S)
    table = db.create_table("t", SCHEMA, ["id"], merge={"n": "sum"}, **layout)
    written = [table.write_async({"id": key, "n": 1}) for key in range(300)]
    db.drop_table("t")
    assert [each.exception(WAIT_S) for each in written] == [None] * 300
