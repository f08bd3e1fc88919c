"""Entries that native callers write through `Log.appender`, on the simulated disk."""

from __future__ import annotations

import errno
import itertools
import random
import sys
from collections.abc import Sequence
from types import FrameType
from typing import Any

import pyarrow as pa
import pytest
from logstore.support import SEGMENT, SMALL, disk, entries, frame_ends, reopened

from marble.errors import InvariantError
from marble.logstore.log import Log
from marble.logstore.options import LogOptions
from marble.testing.disk import DiskCrash, SimulatedFiles, SimulatedSegment
from marble.types import HardState


def write(log: Log, *batches: pa.RecordBatch) -> None:
    """Write entries of group 1 as the replicator does."""
    while not log.appender.write_entries(batches):
        log.roll(full=log.appender.durable_end()[0])


def indexes(files: SimulatedFiles, options: LogOptions = SMALL) -> list[int]:
    found = reopened(files, options, writable=True)
    return [row["index"] for row in found[1][1]] if 1 in found else []


@pytest.mark.parametrize("fault", ["lose_power_at", "fail_at"])
def test_what_a_write_has_returned_survives_a_fault_at_any_operation(fault: str) -> None:
    for operation in itertools.count(1):
        files = disk(operation)
        log = Log.open(files, SMALL)
        setattr(files, fault, files.operations + operation)
        durable = 0
        try:
            for first in range(1, 25, 3):
                write(log, entries(first, [1]), entries(first + 1, [1, 1]))
                durable = first + 2
                log.append(1, HardState(1, 1, durable), None)
                log.sync_commits()
        except DiskCrash, OSError, InvariantError:
            files.crash()
            assert indexes(files) in (list(range(1, durable + 1)), list(range(1, durable + 4)))
        else:
            break
    assert operation > 50
    assert len(log.sealed()) > 1


@pytest.mark.parametrize("seed", range(8))
def test_the_log_finds_written_frames_in_their_order(seed: int) -> None:
    """Writes replace a suffix or span terms, between reads, snapshots, purges and restarts."""
    rng, files = random.Random(seed), disk(seed)
    log = Log.open(files, SMALL)
    rows: list[dict[str, Any]] = []
    term, commit = 1, 0
    for step in range(120):
        first = rng.randint(commit + 1, len(rows) + 1) if rng.random() < 0.3 else len(rows) + 1
        terms = [term := term + (rng.random() < 0.3) for _ in range(rng.randint(1, 4))]
        batch = entries(first, terms, mark=step)
        write(log, *(batch.slice(row, 2) for row in range(0, len(batch), 2)))
        rows[first - 1 :] = batch.to_pylist()
        match rng.randrange(8):
            case 0:
                assert log.last_index(1) == len(rows)
            case 1:
                assert log.read(1, first, len(rows) + 1).equals(batch)
            case 2:
                assert log.clip(1, first, len(rows) + 1, 1 << 30)[1] > 0
            case 3:
                log.append(1, HardState(term, 1, commit := rng.randint(commit, len(rows))), None)
                log.sync_commits()
            case 4:
                log.start_after(1, commit := max(commit, first), rows[commit - 1]["term"])
                log.sync()
                log.purge()
            case 5:
                files.crash()
                log = Log.open(files, SMALL)
            case _:
                continue
        if (start := log.first_index(1)) <= len(rows):
            assert log.read(1, start, len(rows) + 1).to_pylist() == rows[start - 1 :]
    assert not files.exists(SEGMENT(1))
    files.crash()
    assert reopened(files)[1][1] == rows[log.first_index(1) - 1 :]


def test_a_reader_that_is_interrupted_anywhere_leaves_the_index_intact() -> None:
    for lines in itertools.count():
        log = Log.open(disk())
        write(log, entries(1, [1, 1]))
        assert log.last_index(1) == 2
        write(log, entries(3, [1, 2, 2]))
        write(log, entries(2, [3, 4], mark=1))
        write(log, entries(4, [4], mark=1))
        interrupted = interrupt_after(lines, log)
        log.roll()
        assert log.last_index(1) == 4
        assert log.read(1, 1, 5).equals(pa.concat_batches([entries(1, [1]), entries(2, [3, 4, 4], mark=1)]))
        log.start_after(1, 2, 3)
        assert log.read(1, 3, 5).num_rows == 2
        if not interrupted:
            break
    assert lines > 50


def interrupt_after(lines: int, log: Log) -> bool:
    """Ask for the last index, and raise KeyboardInterrupt after so many lines of the indexing. Returns whether that happened."""
    count = itertools.count()

    def trace(frame: FrameType, event: str, _: object) -> Any:
        if event == "line" and not frame.f_code.co_filename.endswith("/log.py") and next(count) == lines:
            raise KeyboardInterrupt
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        log.last_index(1)
    except KeyboardInterrupt:
        return True
    finally:
        sys.settrace(before)
    return False


def test_a_failed_sync_is_not_retried() -> None:
    files = disk()
    log = Log.open(files)
    files.fail_at = files.operations + 2
    with pytest.raises(OSError, match="simulated failure"):
        write(log, entries(1, [1]))
    with pytest.raises(OSError, match="simulated failure"):
        write(log, entries(1, [1]))
    with pytest.raises(InvariantError, match="sync: OSError"):
        log.sync()
    assert files.operations == files.fail_at


def test_a_write_that_exceeds_a_frame_takes_several() -> None:
    options = LogOptions(frame_bytes_max=1 << 20, cache_bytes_max=0)
    files = disk()
    log = Log.open(files, options)
    batches = entries(1, [1] * 2, size=300_032), entries(3, [1] * 5, size=300_032), entries(8, [1] * 2, size=300_032)
    write(log, *batches)
    ends = frame_ends(files, SEGMENT(1), 1)
    assert [(end - start) // 300_000 for start, end in itertools.pairwise(ends[1:])] == [3, 3, 3]
    log.roll()
    assert log.read(1, 1, 10).equals(pa.concat_batches(batches))
    files.crash()
    assert indexes(files, options) == list(range(1, 10))


def test_a_write_accepts_the_loss_of_durable_bytes() -> None:
    files = disk()
    log = Log.open(files)
    write(log, entries(1, [1]))
    write(log, entries(2, [1]))
    log.close()
    files.cut(SEGMENT(1), log.nbytes - 1)
    log = Log.open(files)
    assert log.report.lost_durable_bytes > 0
    write(log, entries(2, [2]), entries(3, [2]))
    files.crash()
    assert indexes(files) == [1, 2, 3]


@pytest.mark.parametrize("first_bytes", [0, 40])
def test_a_frame_that_fits_the_disk_is_written_although_the_zeros_do_not(
    first_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = disk()
    log = Log.open(files)
    start, unlimited = log.nbytes, SimulatedSegment.write

    def limited(file: SimulatedSegment, parts: Sequence[bytes], offset: int) -> int:
        if offset == start and first_bytes:
            return unlimited(file, [parts[0][:first_bytes]], offset)
        if offset + sum(map(len, parts)) > start + 2000:
            raise OSError(errno.ENOSPC, "full")
        return unlimited(file, parts, offset)

    with monkeypatch.context() as patch:
        patch.setattr(SimulatedSegment, "write", limited)
        write(log, entries(1, [1]))
        assert files.size(SEGMENT(1)) == frame_ends(files, SEGMENT(1), 1)[-1]
        with pytest.raises(OSError, match="full"):
            write(log, entries(2, [1]))
    files.crash()
    assert indexes(files) == [1]
