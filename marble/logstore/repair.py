"""Making the end of a scanned log fit to be continued.

Rule 1: only bytes that a scan has judged to be a torn tail, or room, are taken away.
Rule 2: every step leaves a log that opens with the same entries, or fewer torn bytes, if a crash stops it there.
Rule 3: nothing that was read is relied upon before it is known to be on the disk. What no evidence covers may be in the
        page cache only, where even a failed sync leaves it looking sound, and a further sync of it succeeds without
        writing anything. So those bytes are not synced again: the segment is written anew and takes the old one's name.
Rule 4: every segment but number 1 opens with the base: of each group that the log knows, its hard state and its SNAPSHOT
        row as they are on the disk when the segment is started. So whoever reads the log from there on knows what the
        segments before it have decided, and which of their entries are still needed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping

from marble._core.raft import FrameAppender
from marble.errors import check
from marble.logstore.extents import OnDisk
from marble.logstore.pending_write import hard_state_rows
from marble.logstore.preallocation import SegmentPreallocator
from marble.logstore.scan import Tail
from marble.logstore.segment import DIRECTORY, FORMAT, SYNCED_PATH, TEMPORARY_SUFFIX, WINDOW_BYTES, segment_path
from marble.runtime.env import Files


def prepare_directory(files: Files) -> None:
    """Make the log's directory, and clear away what a crash in the middle of a repair has left in it.

    A process may have been killed before it had synced the parent, hence the sync. Names in the directory itself need
    none here: evidence that a frame is durable includes its segment's name, and without evidence `repair` syncs the
    name.
    """
    files.make_directory(DIRECTORY)
    for name in files.list(DIRECTORY):
        if name.endswith(TEMPORARY_SUFFIX):
            files.remove(f"{DIRECTORY}/{name}")
    files.sync_directory("")


def create_segment(
    files: Files,
    appender: FrameAppender,
    number: int,
    chain: int,
    groups: Mapping[int, OnDisk],
    room: SegmentPreallocator,
) -> None:
    """Start segment `number` in `appender`, which is locked. Its opening and its name are durable on return."""
    path = segment_path(number)
    name = room.take(path)
    _write_opening(files, appender, name, number, chain, groups)
    if name != path:
        files.rename(name, path)
    files.sync_directory(DIRECTORY)


def _write_opening(
    files: Files, appender: FrameAppender, path: str, number: int, chain: int, groups: Mapping[int, OnDisk]
) -> None:
    """Write and sync the header and, except in the first segment, the base."""
    base = groups if number > 1 else {}
    states = hard_state_rows({group: each.hard_state for group, each in base.items()})
    starts = [(group, each.purged_index, each.purged_term, each.last_index) for group, each in base.items()]
    appender.create(files.open_segment(path), FORMAT, number, chain, states, starts)


def repair(
    files: Files,
    appender: FrameAppender,
    tail: Tail,
    groups: Mapping[int, OnDisk],
    room: SegmentPreallocator,
    *,
    mark_is_ahead: bool,
) -> None:
    """Cut off the torn tail and preallocated space, make the rest durable, and open the last segment in `appender`.

    Parameters
    ----------
    files, appender
        The node's files, and the log's writer, which is locked.
    tail
        Where the scan ended.
    groups
        What the log holds of each group, for the base of a segment that has to be recreated.
    room
        Has no spares yet.
    mark_is_ahead
        The mark refers to bytes that are gone. It is removed once the tail is in order, because it would make the next frames
        look corrupt.

    Raises
    ------
    OSError
        The disk failed. Nothing was lost by that.
    """
    if tail.segment == 0:
        create_segment(files, appender, 1, 0, groups, room)
        return
    path = segment_path(tail.segment)
    temporary = path + TEMPORARY_SUFFIX
    if tail.end == 0:
        files.create(temporary).close()
        _write_opening(files, appender, temporary, tail.segment, tail.chain, groups)
        _replace(files, temporary, path)
    else:
        if tail.end > tail.durable:
            _copy(files, path, temporary, tail.end)
            _replace(files, temporary, path)
        elif tail.size > tail.end:
            files.truncate(path, tail.end)
        appender.open(files.open_segment(path), tail.segment, tail.end, tail.chain, tail.opening)
        check(not appender.room, f"{files.describe(path)} has {appender.room} bytes after the end of the log")
    if mark_is_ahead:
        files.remove(SYNCED_PATH)
        files.sync_directory(DIRECTORY)


def _replace(files: Files, source: str, target: str) -> None:
    files.rename(source, target)
    files.sync_directory(DIRECTORY)


def _copy(files: Files, source: str, target: str, nbytes: int) -> None:
    """Copy the first `nbytes` of `source` to the new file `target`, and sync it."""
    with contextlib.closing(files.create(target)) as file:
        while file.size < nbytes:
            data = files.read(source, file.size, min(WINDOW_BYTES, nbytes - file.size))
            if not data:
                raise OSError(f"{files.describe(source)} became shorter while it was read")
            file.write(data)
        file.sync()
