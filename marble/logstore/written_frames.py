"""Brings the log's index (`Extents`) up to date with the frames that native callers have written through its appender.

A group's frames are indexed in the order in which they were written. As in a replay, a frame replaces all entries from its first one on.
"""

from __future__ import annotations

from collections import defaultdict, deque
from typing import NamedTuple

import pyarrow as pa

from marble._core.raft import FrameAppender, rows_of_frame
from marble.logstore.cache import FrameCache
from marble.logstore.extents import EntryLocation, Extents, term_runs


class _Frame(NamedTuple):
    place: EntryLocation
    first_term: int
    last_term: int
    data: pa.Buffer


class WrittenFrames:
    """Not thread-safe: the log's lock guards it.

    Attributes
    ----------
    late
        By group, the last entry that was still being written when `Log.reclaim` took the group back. Those frames precede the log's own.
    """

    def __init__(self, appender: FrameAppender, extents: dict[int, Extents], cache: FrameCache) -> None:
        self.late: dict[int, int] = {}
        self._appender = appender
        self._extents = extents
        self._cache = cache
        self._frames: defaultdict[int, deque[tuple[tuple[int, ...], int, int, pa.Buffer]]] = defaultdict(deque)

    def index_all(self) -> None:
        """`index` for every group."""
        self._appender.take_written(self._frames)
        for group in list(self._frames):
            self.index(group)

    def index(self, group: int) -> None:
        """Index all frames of `group` that are durable by now.

        A reader may be the main thread. So a frame leaves the queue only once it is indexed, and indexing it again after a
        KeyboardInterrupt does no harm.
        """
        self._appender.take_written(self._frames)
        if (frames := self._frames.get(group)) is None:
            return
        extents = self._extents.get(group) or self._extents.setdefault(group, Extents())
        while frames:
            where, first_term, last_term, data = frames[0]
            frame = _Frame(place := EntryLocation(*where), first_term, last_term, data)
            if extents.pending or group in self.late:
                self._settle_pending(group, extents, frame)
            else:
                _replace_from(extents, frame)
            on_disk = extents.on_disk
            on_disk.last_index, on_disk.known = place.end - 1, True
            # What a snapshot has made superfluous stays until a sync has covered the snapshot's position.
            on_disk.oldest_segment = on_disk.oldest_segment or place.segment
            self._cache.remember(place.segment, place.offset, data, place.length)
            frames.popleft()
        del self._frames[group]

    def _settle_pending(self, group: int, extents: Extents, frame: _Frame) -> None:
        """The log has been told of these entries, or of some of them, by `Log.extend`."""
        place, late = frame.place, group in self.late
        if late and self.late[group] < place.end:
            del self.late[group]
        if not late and (known := extents.last_index + 1) < place.end:
            rows = rows_of_frame(frame.data).slice(known - place.first)
            extents.add(known, place.end, term_runs(rows, known, rows["term"][0].as_py(), frame.last_term), rows)
        while extents.pending and (pending := extents.pending[0]).first < place.end:
            row = pending.first - place.first
            if late and (row < 0 or extents.term_at(pending.first) != rows_of_frame(frame.data)["term"][row].as_py()):
                break  # Another leader's entries have replaced them from here on, and are written after them.
            extents.settle(pending, place._replace(first=pending.first, end=min(pending.end, place.end), row=row))


def _replace_from(extents: Extents, frame: _Frame) -> None:
    place = frame.place
    if place.first > extents.purged_index and frame.first_term == frame.last_term:
        extents.recover(place, [(place.first, frame.first_term)])
    elif (first := max(place.first, extents.first_index)) < place.end:
        rows = rows_of_frame(frame.data).slice(first - place.first)
        runs = term_runs(rows, first, rows["term"][0].as_py(), frame.last_term)
        extents.recover(place._replace(first=first, row=first - place.first), runs)
