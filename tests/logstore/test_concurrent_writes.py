"""Replicators and the engine write one log on real files."""

from __future__ import annotations

import contextlib
import errno
import os
import random
from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pytest

from marble._core.raft import Proposal, build_entries, payload_at, verify_entries
from marble.errors import InvariantError
from marble.logstore.log import Log, LogOptions
from marble.runtime.env import SystemFiles
from marble.types import EntryKind, HardState

WAIT_S = 30.0


def command(number, size=64):
    return Proposal(EntryKind.COMMAND, 0, pa.py_buffer(number.to_bytes(size, "little")))


def open_log(path, segment_bytes_max=1 << 20):
    files = SystemFiles(path)
    files.make_directory("")
    return Log.open(files, LogOptions(segment_bytes_max=segment_bytes_max))


def write(log, group, index, size=64):
    """Write one entry as a replicator does."""
    entries = build_entries(group, index, 1, [command(index, size)])
    while True:
        segment = log.appender.durable_end()[0]
        if log.appender.write_entries([entries]):
            return
        log.roll(full=segment)


def numbers(log, group, first, end):
    found = []
    for batch in log.replay(group, first, end):
        verify_entries(batch)
        found += [int.from_bytes(payload_at(batch, row).to_pybytes(), "little") for row in range(len(batch))]
    return found


@pytest.mark.parametrize("seed", range(3))
def test_entries_and_hard_states_of_concurrent_writers_survive_a_crash(tmp_path, seed):
    rng, log = random.Random(seed), open_log(tmp_path, 24 * 1024)
    term = 1

    def write_three(first):
        for index in range(first, first + 3):
            write(log, 1, index)

    with ThreadPoolExecutor(1) as pool:
        for last in range(1, 25):
            writing = pool.submit(write_three, 3 * last - 2)
            write(log, 0, last, 64 * rng.randrange(1, 20))
            term += rng.random() < 0.1
            state = HardState(term, 1, last)
            log.append(0, state, None)
            if rng.random() < 0.1:
                log.start_after(0, last, 1)
            log.sync_commits()
            writing.result(WAIT_S)
            if rng.random() < 0.2:
                log.roll()
            found = Log.open(SystemFiles(tmp_path), writable=False)
            assert (found.groups[0].hard_state, found.last_index(0)) == (state, last)
            assert found.first_index(0) == log.first_index(0)
            assert numbers(found, 1, 1, 3 * last + 1) == list(range(1, 3 * last + 1))
    log.close()


def test_entries_do_not_wait_for_the_engine_to_store_a_commit_index(tmp_path, monkeypatch):
    log = open_log(tmp_path)
    log.append(0, HardState(1, 1, 0), None)
    log.sync()
    write(log, 0, 1)
    log.append(0, HardState(1, 1, 1), None)

    def meanwhile(*_):
        pool.submit(write, log, 0, 2).result(WAIT_S)
        log.append(0, HardState(1, 1, 2), None)

    with ThreadPoolExecutor(1) as pool, monkeypatch.context() as patch:
        patch.setattr(SystemFiles, "overwrite", meanwhile)
        log.sync_commits()
    log.close()
    assert Log.open(SystemFiles(tmp_path), writable=False).groups[0].hard_state == HardState(1, 1, 2)


def test_purging_removes_the_segments_that_a_snapshot_covers(tmp_path):
    log = open_log(tmp_path, 16 * 1024)
    for index in range(1, 101):
        write(log, 0, index, 1024)
    log.sync()
    before = log.nbytes
    log.start_after(0, 90, 1)
    log.sync()
    assert log.purge() > 0
    assert log.nbytes < before // 2
    log.close()
    with contextlib.closing(open_log(tmp_path, 16 * 1024)) as again:
        assert numbers(again, 0, 91, 101) == list(range(91, 101))


def test_writers_that_find_a_segment_full_at_once_start_one_new_segment(tmp_path):
    log = open_log(tmp_path, 64 * 1024)
    write(log, 0, 1, 56 * 1024)
    full = log.appender.durable_end()[0]
    assert not log.appender.write_entries([build_entries(1, 1, 1, [command(1, 8192)])])
    write(log, 0, 2, 8192)
    log.roll(full=full)
    write(log, 1, 1, 8192)
    log.sync()
    assert [segment for segment, _ in log.sealed()] == [1]
    log.close()
    with contextlib.closing(open_log(tmp_path)) as again:
        assert (numbers(again, 0, 1, 3), numbers(again, 1, 1, 2)) == ([1, 2], [1])


@pytest.mark.parametrize("step", ["sync_directory", "overwrite", "truncate"])
def test_nothing_is_appended_to_a_log_that_has_failed(tmp_path, monkeypatch, step):
    """The descriptor of a closed segment may belong to another file by then."""
    log = open_log(tmp_path / "node")
    write(log, 0, 1, 8192)
    log.sync()
    log.append(1, HardState(1, 1, 0), None)

    def broken(*_, **__):
        raise OSError(errno.EIO, "broken")

    with monkeypatch.context() as patch:
        patch.setattr(SystemFiles, step, broken)
        with pytest.raises(InvariantError, match="broken"):
            log.roll()
    with contextlib.ExitStack() as stack:
        others = [stack.enter_context((tmp_path / f"other-{number}").open("wb")) for number in range(8)]
        with pytest.raises((OSError, InvariantError), match="broken"):
            write(log, 0, 2)
        assert [os.fstat(file.fileno()).st_size for file in others] == [0] * 8
    log.close()
    with contextlib.closing(open_log(tmp_path / "node")) as again:
        assert numbers(again, 0, 1, again.last_index(0) + 1) == [1]
