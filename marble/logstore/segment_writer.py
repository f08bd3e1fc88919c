"""The end of a log: the segment that is being written, and the mark of what was synced."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import pyarrow as pa

from marble._core.raft import encode_frame
from marble.errors import check
from marble.logstore.extents import OnDisk
from marble.logstore.frame_plan import Plan
from marble.logstore.preallocation import SegmentPreallocator
from marble.logstore.repair import create_segment, repair
from marble.logstore.scan import Tail
from marble.logstore.segment import Mark, MarkFile, segment_path
from marble.runtime.env import AppendFile, Files, SystemAppendFile


class WrittenFrame(NamedTuple):
    """What was planned, where it stands now, its rows, and how long it is."""

    plan: Plan
    offset: int
    rows: pa.RecordBatch
    nbytes: int


class FilePlace(NamedTuple):
    """A file that is open, and where it ends."""

    descriptor: int
    end: int


class SegmentWriter:
    """One thread at a time. After an error it is of no use any more: how far the writing came is not known.

    - ``tail`` is where the durable log ends. `write` and `roll` return the new one, for the log to assign when everything fits it.

    Parameters
    ----------
    files, tail, mark
        The node's files, and what the scan has found: the log's end, and its mark.
    room
        What is written ahead.
    """

    def __init__(self, files: Files, tail: Tail, mark: Mark | None, room: SegmentPreallocator) -> None:
        self.tail = tail
        self._files = files
        self._room = room
        self._mark = MarkFile(files, mark)
        self._file: AppendFile | None = None

    @property
    def is_open(self) -> bool:
        """Whether `open` was called."""
        return self._file is not None

    def open(self, groups: Mapping[int, OnDisk], *, mark_is_ahead: bool) -> None:
        """Repair the end that the scan found, and go on there. `mark_is_ahead`: what was durable once is lost."""
        self._file, self.tail = repair(self._files, self.tail, groups, self._room, mark_is_ahead=mark_is_ahead)
        if mark_is_ahead:
            # Neither slot may speak of the lost bytes any more.
            self._mark = MarkFile(self._files, None)
        self.mark()

    @property
    def place(self) -> FilePlace | None:
        """The file, for who writes to it beside this; None if it is none of the operating system's."""
        return (
            FilePlace(self._file.descriptor, self._file.size + self._file.room)
            if isinstance(self._file, SystemAppendFile)
            else None
        )

    def moved(self, end: int, chain: int, file_end: int) -> Tail:
        """Somebody else has written frames there, up to `end`, the last sealed with `chain`. Returns where the log ends now."""
        assert isinstance(self._file, SystemAppendFile)
        self._file.moved(end, file_end)
        return Tail(self.tail.segment, end, end, chain, end, self.tail.opening)

    def write(self, plans: Sequence[Plan]) -> tuple[list[WrittenFrame], Tail]:
        """Write a frame for each of `plans`, and sync them. Returns them, and where the log ends then."""
        file, tail = self._opened(), self.tail
        end, chain = tail.end, tail.chain
        written: list[WrittenFrame] = []
        for plan in plans:
            ranges = [(item.batch, row, stop) for item, row, stop in plan.ranges]
            data, batch, chain = encode_frame(plan.states, ranges, tail.segment, end, tail.end, chain, plan.starts)
            file.write(memoryview(data), self._room.behind(end, file.room, data.size))
            written.append(WrittenFrame(plan, end, batch, data.size))
            end += data.size
        file.sync()
        return written, Tail(tail.segment, end, end, chain, end, tail.opening)

    def roll(self, groups: Mapping[int, OnDisk]) -> Tail:
        """End this segment and begin the next one, durably. Returns where the log ends then."""
        self._cut_room()
        self._opened().close()
        self._file, tail = create_segment(self._files, self.tail.segment + 1, self.tail.chain, groups, self._room)
        return tail

    def mark(self, *, both_slots: bool = False) -> None:
        """Note that everything up to `tail` is durable."""
        self._mark.write(self.tail.segment, self.tail.end, self.tail.chain, both_slots=both_slots)

    def finish(self) -> None:
        """Let the segment end with its last frame, durably."""
        self._cut_room()
        self.mark(both_slots=True)

    def close(self) -> None:
        """Give the file back. Idempotent."""
        if self._file is not None:
            self._file.close()

    def _opened(self) -> AppendFile:
        check(self._file is not None, "the log's end was not opened")
        assert self._file is not None
        return self._file

    def _cut_room(self) -> None:
        if self._file is not None and self._file.room:
            self._files.truncate(segment_path(self.tail.segment), self.tail.end)
