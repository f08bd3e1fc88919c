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
    """Not thread-safe: the log's lock guards it."""

    def __init__(self, appender: FrameAppender, extents: dict[int, Extents], cache: FrameCache) -> None:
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
            _replace_from(extents, frame)
            on_disk = extents.on_disk
            on_disk.last_index, on_disk.known = place.end - 1, True
            # What a snapshot has made superfluous stays until a sync has covered the snapshot's position.
            on_disk.oldest_segment = on_disk.oldest_segment or place.segment
            self._cache.remember(place.segment, place.offset, data, place.length)
            frames.popleft()
        del self._frames[group]


def _replace_from(extents: Extents, frame: _Frame) -> None:
    place = frame.place
    if place.first > extents.purged_index and frame.first_term == frame.last_term:
        extents.recover(place, [(place.first, frame.first_term)])
    elif (first := max(place.first, extents.first_index)) < place.end:
        rows = rows_of_frame(frame.data).slice(first - place.first)
        runs = term_runs(rows, first, rows["term"][0].as_py(), frame.last_term)
        extents.recover(place._replace(first=first, row=first - place.first), runs)
