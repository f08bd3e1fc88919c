"""A group's entries are copied to the end of the log while others go on with them. Crashes: `test_crashes.py`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from logstore.support import disk, entries, reopened

from marble.logstore.log import Log
from marble.logstore.options import LogOptions
from marble.logstore.reader import EntryReader
from marble.testing.disk import SimulatedFiles, SimulatedSegment

OPTIONS = LogOptions(segment_bytes_max=8192, cache_bytes_max=0, frame_bytes_max=1 << 20)
OLD = entries(1, [1, 1, 2], size=2048)


@pytest.fixture
def files() -> SimulatedFiles:
    return disk()


@pytest.fixture
def log(files: SimulatedFiles) -> Log:
    """`OLD` keeps its first segment, and is to be rewritten."""
    log = Log.open(files, OPTIONS)
    log.append(1, None, OLD)
    log.sync()
    log.roll()
    assert log.holders(1) == {1: 3}
    log.rewrite(1)
    return log


def before(patch: pytest.MonkeyPatch, owner: type, name: str, act: Callable[[], object]) -> None:
    """As another thread would, just before the next call of that method."""
    method = getattr(owner, name)

    def call(*arguments: Any) -> Any:
        patch.undo()
        act()
        return method(*arguments)

    patch.setattr(owner, name, call)


def test_a_reader_follows_them(files: SimulatedFiles, log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    before(monkeypatch, EntryReader, "load", log.purge)
    assert log.read(1, 1, 4).to_pylist() == OLD.to_pylist()
    assert 1 not in dict(log.sealed())
    files.crash()
    assert reopened(files)[1][1] == OLD.to_pylist()


@pytest.mark.parametrize("first", [2, 3, 4])
@pytest.mark.parametrize("when", ["read", "read and synced", "written"])
def test_what_a_new_leader_sends_meanwhile_counts(
    files: SimulatedFiles, log: Log, monkeypatch: pytest.MonkeyPatch, when: str, first: int
) -> None:
    new = entries(first, [3], mark=1)

    def send() -> None:
        log.append(1, None, new)
        if when == "read and synced":
            log.sync()

    before(monkeypatch, *((SimulatedSegment, "write") if when == "written" else (EntryReader, "load")), send)
    log.purge()
    log.sync()
    log.purge()
    right = OLD.to_pylist()[: first - 1] + new.to_pylist()
    assert log.read(1, 1, first + 1).to_pylist() == right
    files.crash()
    assert reopened(files)[1][1] == right


def test_more_than_a_frame_stays_where_it_is(log: Log) -> None:
    """A crash between two frames would cut off what the second has."""
    log.append(1, None, entries(4, [2, 2], size=600_000))
    log.sync()
    nbytes = log.nbytes
    assert log.purge() == 0
    assert log.nbytes == nbytes
