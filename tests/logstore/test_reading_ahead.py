"""What it costs to read entries from the disk grows with these entries, not with those of other groups between them."""

from __future__ import annotations

import pytest
from logstore.support import disk, entries

from marble.logstore.log import Log
from marble.logstore.options import LogOptions
from marble.logstore.reader import NEAR_BYTES

FRAMES = 64
ENTRY_BYTES = 2048


def reads_of_a_replay(between_bytes: int, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """How many bytes each read takes for a group with so many of another one after each of its frames."""
    files, sizes = disk(), []
    log = Log.open(files, LogOptions(cache_bytes_max=0))
    for index in range(1, FRAMES + 1):
        log.append(1, None, entries(index, [1], group=1, size=ENTRY_BYTES))
        log.sync()
        if between_bytes:
            log.append(2, None, entries(index, [1], group=2, size=between_bytes))
            log.sync()
    read = files.read

    def counted(path: str, offset: int = 0, size: int | None = None) -> bytes:
        data = read(path, offset, size)
        sizes.append(len(data))
        return data

    monkeypatch.setattr(files, "read", counted)
    [batch] = log.replay(1, 1, FRAMES + 1)
    assert batch.equals(entries(1, [1] * FRAMES, size=ENTRY_BYTES))
    log.close()
    return sizes


@pytest.mark.parametrize("between_bytes", [2 * NEAR_BYTES, 16 * NEAR_BYTES])
def test_frames_that_lie_far_apart_are_read_alone(between_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = reads_of_a_replay(between_bytes, monkeypatch)
    assert len(sizes) == FRAMES
    assert max(sizes) < 2 * ENTRY_BYTES


@pytest.mark.parametrize("between_bytes", [0, ENTRY_BYTES])
def test_frames_that_lie_together_are_read_together(between_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    assert len(reads_of_a_replay(between_bytes, monkeypatch)) <= 8
