"""Frames that the fast path has written at the end of the log, on their way into what the log knows of places.

Rule 1: a group's frames settle in the order in which they were written.
Rule 2: until they do, their entries are read as they came to the log, many in one batch. So they are held for some syncs:
        by then they have been applied, and those of a group settle together.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from operator import itemgetter
from typing import Final

import pyarrow as pa

from marble._core.raft import check_entries, rows_of_frame
from marble.logstore.cache import FrameCache
from marble.logstore.extents import EntryLocation, Extents, term_runs

AppendedFrame = tuple[int, int, int, int, int, int, pa.Buffer]
"""Group, first index, end, segment, offset, length and bytes: entries of one group alone."""

HELD_SYNCS: Final = 8
"""While the fast path writes there is one with each tick, and partitions apply their entries after five."""
HELD_BYTES_MAX: Final = 8 * 1024 * 1024
"""Who writes so much has his entries applied sooner."""


class AppendedFrames:
    """Not thread-safe: the Log's lock guards it.

    Attributes
    ----------
    late
        By group, up to which entry frames were being written when somebody else went on with its log: those come first on
        the disk.
    """

    def __init__(self, extents: dict[int, Extents], cache: FrameCache) -> None:
        self.late: dict[int, int] = {}
        self._extents = extents
        self._cache = cache
        self._older: list[AppendedFrame] = []
        self._newer: list[AppendedFrame] = []
        self._newer_bytes = self._syncs = 0

    def hold(self, frames: list[AppendedFrame], nbytes: int) -> None:
        """These are durable, and have `nbytes` in all."""
        self._newer += frames
        self._newer_bytes += nbytes

    def settle_older(self) -> None:
        """A sync begins: note where the entries are of frames that were held for long enough."""
        self._syncs += 1
        if self._newer_bytes >= HELD_BYTES_MAX:
            self.settle()
        elif self._syncs >= HELD_SYNCS:
            self._pass_on()

    def settle(self) -> None:
        """Note where the entries are of all frames that are held."""
        while self._older or self._newer:
            self._pass_on()

    def _pass_on(self) -> None:
        held, self._older, self._newer = self._older, self._newer, []
        self._newer_bytes = self._syncs = 0
        for group, frames in groupby(sorted(held, key=itemgetter(0)), itemgetter(0)):
            extents = self._extents.get(group) or self._extents.setdefault(group, Extents())
            rest = list(frames)
            while rest and group in self.late:
                self._settle_late(group, extents, rest.pop(0))
            if rest:
                self._settle(group, extents, rest)

    def _settle(self, group: int, extents: Extents, frames: Sequence[AppendedFrame]) -> None:
        _, firsts, ends, segments, offsets, lengths, _ = zip(*frames, strict=True)
        if extents.last_index + 1 < ends[-1]:
            for _, first, end, _, _, _, data in frames:
                known = extents.last_index + 1
                if known < end:
                    # Nobody has spoken of them yet.
                    more = rows_of_frame(data).slice(known - first)
                    _, first_term, last_term, _, _ = check_entries(more, group)
                    extents.add(known, end, term_runs(more, known, first_term, last_term), more)
        if firsts[1:] != ends[:-1] or not extents.settle_frames(firsts, ends[-1], segments, offsets, lengths):
            for each in frames:
                _settle_pending(extents, each, late=False)
        self._note_durable(extents, frames)

    def _settle_late(self, group: int, extents: Extents, appended: AppendedFrame) -> None:
        _settle_pending(extents, appended, late=True)
        self._note_durable(extents, [appended])
        if self.late[group] < appended[2]:
            del self.late[group]

    def _note_durable(self, extents: Extents, frames: Sequence[AppendedFrame]) -> None:
        on_disk = extents.on_disk
        on_disk.last_index, on_disk.known = frames[-1][2] - 1, True
        # What a snapshot has made superfluous stays until a sync of the log's own has covered that.
        on_disk.oldest_segment = on_disk.oldest_segment or frames[0][3]
        for _, _, _, segment, offset, length, data in frames:
            self._cache.remember(segment, offset, data, length)


def _settle_pending(extents: Extents, appended: AppendedFrame, *, late: bool) -> None:
    _, first, end, segment, offset, length, data = appended
    while extents.pending and extents.pending[0].first < end:
        pending = extents.pending[0]
        begin, stop = pending.first, min(pending.end, end)
        if late and (
            begin < first or extents.term_at(begin) != rows_of_frame(data).column("term")[begin - first].as_py()
        ):
            break  # Another leader's have taken their place, from there on, and are written after them.
        extents.settle(pending, EntryLocation(begin, stop, segment, offset, length, begin - first))
