"""Entries written without Python are in the log like all others: read back, recovered, and purged."""

from __future__ import annotations

import contextlib
import errno
import os
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pyarrow as pa
import pytest

from marble._core.net import Replicator
from marble._core.raft import Proposal, build_entries, payload_at, verify_entries
from marble.errors import InvariantError
from marble.logstore.log import Log, LogOptions
from marble.runtime.env import SystemFiles
from marble.types import EntryKind, HardState

WAIT_S = 30.0


class Owner:
    """What a replicator asks for."""

    def __init__(self, log: Log) -> None:
        self.log = log
        self.errors: list[BaseException] = []
        self.news_told = 0

    def news(self) -> None:
        self.news_told += 1

    def roll(self, full: int) -> None:
        self.log.roll(full=full)

    def failed(self, error: BaseException) -> None:
        self.errors.append(error)


def command(number: int, size: int = 64) -> Proposal:
    return Proposal(EntryKind.COMMAND, 0, pa.py_buffer(number.to_bytes(size, "little")))


def open_log(path: Path, segment_bytes_max: int = 1 << 20) -> Log:
    files = SystemFiles(path)
    files.make_directory("")
    return Log.open(files, LogOptions(segment_bytes_max=segment_bytes_max))


class Alone:
    """The log of a group with one member, continued by a replicator."""

    def __init__(self, log: Log, group: int = 0, last: int = 0) -> None:
        self.log = log
        self.group = group
        self.owner = Owner(log)
        self.replicator = Replicator(group, 1, log.appender, self.owner)
        self.replicator.hold()
        self.replicator.lead(1, last, last, 1, 1 << 20)
        self.replicator.release()

    def write(self, *proposals: Proposal) -> None:
        self.replicator.hold()
        self.replicator.append(proposals, 5)
        self.replicator.release()
        assert self.replicator.sync()

    def tell_log(self) -> int:
        """Let the log hear of all; up to where it is durable."""
        self.replicator.hold()
        taken = self.replicator.take()
        self.replicator.release()
        assert taken is not None
        runs, persisted, commit, *_ = taken
        assert persisted == commit
        for batch in runs:
            self.log.extend(self.group, batch)
        return persisted


def numbers(log: Log, group: int, first: int, end: int) -> list[int]:
    found = []
    for batch in log.replay(group, first, end):
        verify_entries(batch)
        found += [int.from_bytes(payload_at(batch, row).to_pybytes(), "little") for row in range(len(batch))]
    return found


@pytest.mark.parametrize("seed", range(6))
def test_two_writers_share_a_log_that_is_found_whole(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    log = open_log(tmp_path, 24 * 1024)  # Small, so that it goes on in many segments.
    alone, last, other = Alone(log), 0, 0
    for _ in range(150):
        if rng.random() < 0.7:
            count = rng.randrange(1, 5)
            alone.write(*(command(last + 1 + each, 64 * rng.randrange(1, 20)) for each in range(count)))
            last += count
        else:
            other += 1
            state = HardState(1, 1, other - 1)
            log.append(1, state, build_entries(1, other, 1, [command(other)]))
            log.sync()
        if rng.random() < 0.3:
            assert alone.tell_log() == last
            first = rng.randint(1, max(1, last))
            assert not last or numbers(log, 0, first, last + 1) == list(range(first, last + 1))
    assert not alone.owner.errors
    # As after a crash: nothing is closed in order.
    found = Log.open(SystemFiles(tmp_path), LogOptions(segment_bytes_max=24 * 1024), writable=False)
    assert numbers(found, 0, 1, last + 1) == list(range(1, last + 1))
    assert numbers(found, 1, 1, other + 1) == list(range(1, other + 1))
    log.close()
    again = open_log(tmp_path)
    assert numbers(again, 0, 1, last + 1) == list(range(1, last + 1))
    assert again.report.lost_durable_bytes == 0
    again.close()


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("seed", range(6))
def test_commit_indexes_are_durable_among_entries_that_go_on(tmp_path: Path, seed: int) -> None:
    rng, log = random.Random(seed), open_log(tmp_path, 24 * 1024)
    alone, beside, term = Alone(log), Alone(log, 1), 1

    def write_beside(first: int) -> None:
        for number in range(first, first + 3):
            beside.write(command(number))

    with ThreadPoolExecutor(1) as pool:
        for last in range(1, 40):
            writing = pool.submit(write_beside, 3 * last - 2)
            alone.write(command(last, 64 * rng.randrange(1, 20)))
            term += rng.random() < 0.1
            state = HardState(term, 1, alone.tell_log())
            log.append(0, state, None)
            if rng.random() < 0.1:
                log.start_after(0, last, 1)
            log.sync_commits()
            writing.result(WAIT_S)
            if rng.random() < 0.2:
                log.roll()
            found = Log.open(SystemFiles(tmp_path), writable=False)
            assert (found.groups[0].hard_state, found.first_index(0), found.last_index(0)) == (
                state,
                log.first_index(0),
                last,
            )
            assert numbers(found, 1, 1, 3 * last + 1) == list(range(1, 3 * last + 1))
    log.close()


def test_entries_do_not_wait_for_python_to_note_a_commit_index(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = open_log(tmp_path)
    alone = Alone(log)
    log.append(0, HardState(1, 1, 0), None)
    log.sync()
    alone.write(command(1))
    log.append(0, HardState(1, 1, alone.tell_log()), None)

    def meanwhile(*_: object) -> None:
        pool.submit(alone.write, command(2)).result(WAIT_S)
        log.append(0, HardState(1, 1, alone.tell_log()), None)

    with ThreadPoolExecutor(1) as pool, monkeypatch.context() as patch:
        patch.setattr(SystemFiles, "overwrite", meanwhile)
        log.sync_commits()
    log.close()
    assert Log.open(SystemFiles(tmp_path), writable=False).groups[0].hard_state == HardState(1, 1, 2)


def test_frames_of_groups_that_take_turns_settle_by_themselves(tmp_path: Path) -> None:
    log = open_log(tmp_path)
    groups = [Alone(log, group) for group in range(3)]
    for last in range(1, 24):
        for alone in groups:
            alone.write(command(last))
        groups[0].tell_log()  # The log hears of the others by their frames alone.
        log.sync()
        assert numbers(log, 0, 1, last + 1) == list(range(1, last + 1))
    for group in (1, 2):
        assert numbers(log, group, 1, log.last_index(group) + 1) == list(range(1, 24))
    log.close()


def test_what_was_not_written_when_the_log_is_taken_back_goes_with_the_next_sync(tmp_path: Path) -> None:
    log = open_log(tmp_path)
    alone = Alone(log)
    alone.write(command(1))
    alone.replicator.hold()
    alone.replicator.append([command(2), command(3)], 5)
    alone.replicator.release()
    assert alone.tell_log() == 1
    alone.replicator.hold()
    given = alone.replicator.stop()
    alone.replicator.release()
    log.reclaim(0, given)
    log.sync()
    found = Log.open(SystemFiles(tmp_path), writable=False)
    assert numbers(found, 0, 1, 4) == [1, 2, 3]
    log.close()


def test_segments_of_native_entries_go_when_a_snapshot_has_them(tmp_path: Path) -> None:
    log = open_log(tmp_path, 16 * 1024)
    alone = Alone(log)
    for number in range(1, 101):
        alone.write(command(number, 1024))
    alone.tell_log()
    log.sync()
    before = log.nbytes
    log.start_after(0, 90, 1)
    log.sync()
    assert log.purge() > 0
    assert log.nbytes < before // 2
    log.close()
    again = open_log(tmp_path, 16 * 1024)
    assert numbers(again, 0, 91, 101) == list(range(91, 101))
    again.close()


def test_a_disk_that_fails_is_told_and_ends_the_log(tmp_path: Path) -> None:
    log = open_log(tmp_path)
    alone = Alone(log)
    alone.write(command(1))
    with log.appender as writer:
        writer.open(os.open(next(tmp_path.rglob("*.arrows")), os.O_RDONLY), *writer.end(), 0)
    alone.replicator.hold()
    alone.replicator.append([command(2)], 5)
    alone.replicator.release()
    assert not alone.replicator.sync()
    (error,) = alone.owner.errors
    assert isinstance(error, OSError)
    with pytest.raises(InvariantError):
        log.append(0, HardState(1, 1, 0), None)
    with pytest.raises(InvariantError):
        log.sync()


def test_groups_that_find_a_segment_full_at_once_begin_one_other(tmp_path: Path) -> None:
    log = open_log(tmp_path, 64 * 1024)
    first, late = Alone(log), Alone(log, 1)
    first.write(command(1, 56 * 1024))

    def roll(full: int) -> None:
        first.write(command(2, 8192))
        log.roll(full=full)

    late.owner.roll = roll  # type: ignore[method-assign]
    late.write(command(7, 8192))
    assert (first.tell_log(), late.tell_log()) == (2, 1)
    log.sync()
    assert [segment for segment, _ in log.sealed()] == [1]
    log.close()
    with contextlib.closing(open_log(tmp_path)) as again:
        assert (numbers(again, 0, 1, 3), numbers(again, 1, 1, 2)) == ([1, 2], [7])


@pytest.mark.parametrize("follows", [True, False])
@pytest.mark.parametrize("first", ["sync", "write"])
def test_what_a_write_under_way_leaves_is_overruled_by_what_took_its_place(
    tmp_path: Path, first: str, follows: bool
) -> None:
    """A lend ends while its last write looks for room: another leader has other entries, or more of them."""
    log = open_log(tmp_path, 24 * 1024)
    alone = Alone(log)
    alone.write(command(1, 8192), command(2, 8192))
    entered, go = threading.Event(), threading.Event()

    def roll(full: int) -> None:
        entered.set()
        assert go.wait(WAIT_S)
        log.roll(full=full)

    alone.owner.roll = roll  # type: ignore[method-assign]
    replicator = alone.replicator
    replicator.hold()
    replicator.append([command(3, 8192), command(4, 8192)], 5)
    replicator.release()
    late = threading.Thread(target=replicator.sync)
    late.start()
    assert entered.wait(WAIT_S)
    replicator.hold()
    taken = replicator.take()
    assert taken is not None
    for batch in taken[0]:
        log.extend(0, batch)
    given = replicator.stop()
    replicator.release()
    log.reclaim(0, given)
    begin, wanted = (5, [1, 2, 3, 4, 50]) if follows else (3, [1, 2, 50])
    log.append(0, HardState(2, 0, 2), build_entries(0, begin, 2, [command(50)]))
    syncing = threading.Thread(target=log.sync)
    if first == "sync":
        syncing.start()
        syncing.join(0.2)
    go.set()
    late.join(WAIT_S)
    if first == "write":
        syncing.start()
    syncing.join(WAIT_S)
    assert not alone.owner.errors
    assert numbers(log, 0, 1, log.last_index(0) + 1) == wanted
    found = Log.open(SystemFiles(tmp_path), LogOptions(segment_bytes_max=24 * 1024), writable=False)
    assert numbers(found, 0, 1, found.last_index(0) + 1) == wanted


def test_another_leader_replaces_many_writes_of_which_the_log_has_not_heard(tmp_path: Path) -> None:
    """They were written one by one, and it takes the place of all but the first two."""
    log = open_log(tmp_path)
    alone = Alone(log)
    for number in range(1, 9):
        alone.write(command(number))
    alone.tell_log()
    alone.replicator.hold()
    given = alone.replicator.stop()
    alone.replicator.release()
    log.reclaim(0, given)
    log.append(0, HardState(2, 0, 2), build_entries(0, 3, 2, [command(50)]))
    log.sync()
    assert numbers(log, 0, 1, log.last_index(0) + 1) == [1, 2, 50]
    found = Log.open(SystemFiles(tmp_path), writable=False)
    assert numbers(found, 0, 1, found.last_index(0) + 1) == [1, 2, 50]
    log.close()


def test_the_engine_hears_at_once_of_what_only_the_core_can_send(tmp_path: Path) -> None:
    log = open_log(tmp_path)
    owner = Owner(log)
    replicator = Replicator(0, 1, log.appender, owner)
    replicator.hold()
    replicator.lead(1, 0, 0, 3, 1 << 20)
    replicator.matched(2, True, 0)  # There is no stream to it, nor to the third.
    replicator.append([command(1)], 5)
    replicator.release()
    assert replicator.sync()
    replicator.hold()
    taken = replicator.take()
    replicator.release()
    assert taken is not None
    assert [len(batch) for batch in taken[0]] == [1]
    assert not replicator.sync()
    log.close()


def test_a_log_that_has_not_heard_of_frames_writes_nothing_over_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = open_log(tmp_path)
    Alone(log).write(command(1))

    def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(Log, "_take_in", interrupted)
        with pytest.raises(KeyboardInterrupt):
            log.sync()
    log.close()
    again = open_log(tmp_path)
    assert numbers(again, 0, 1, 2) == [1]
    again.close()


@pytest.mark.parametrize("step", ["sync_directory", "overwrite", "truncate"])
def test_nothing_is_appended_to_a_log_that_has_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    """The descriptor of a segment that was closed may be another file's by then."""
    log = open_log(tmp_path / "node")
    alone = Alone(log)
    alone.write(command(1, 8192))
    log.sync()
    log.append(1, HardState(1, 1, 0), None)

    def broken(*_: object, **__: object) -> None:
        raise OSError(errno.EIO, "broken")

    with monkeypatch.context() as patch:
        patch.setattr(SystemFiles, step, broken)
        with pytest.raises(InvariantError, match="broken"):
            log.roll()
    with contextlib.ExitStack() as stack:
        others = [stack.enter_context((tmp_path / f"other-{number}").open("wb")) for number in range(8)]
        alone.replicator.hold()
        alone.replicator.append([command(2)], 5)
        alone.replicator.release()
        assert not alone.replicator.sync()
        assert [os.fstat(file.fileno()).st_size for file in others] == [0] * 8
    assert "broken" in str(*alone.owner.errors)
    with pytest.raises(InvariantError, match="broken"):
        log.roll()
    log.close()
    again = open_log(tmp_path / "node")
    assert numbers(again, 0, 1, again.last_index(0) + 1) == [1]
    again.close()
