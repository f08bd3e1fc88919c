"""Reading entries back from the segments of a log that is open.

Rule 1: what is read is verified as at a start: the disk may have changed its mind since.
Rule 2: it reads ahead only where a group's frames lie close together. Between those of a partition lie the frames of all others.
"""

from __future__ import annotations

from typing import Final

import pyarrow as pa

from marble._core.raft import EntryGatherer, copy_frame
from marble.errors import CorruptionError, InvariantError
from marble.logstore.extents import EntryLocation
from marble.logstore.segment import WINDOW_BYTES, SegmentReader, segment_path
from marble.runtime.env import Files

_WINDOW_BYTES_MIN: Final = 256 * 1024

NEAR_BYTES: Final = 32 * 1024
"""To read through a gap of this size costs less than another call of the system."""


class EntryReader:
    """Reads places of one group, mostly one behind the other. For one thread, and for the length of one read.

    Parameters
    ----------
    files
        The node's files.
    bytes_max
        How many bytes will be wanted in all: bounds what is read ahead.
    """

    def __init__(self, files: Files, bytes_max: int) -> None:
        self._files = files
        self._window_bytes_max = min(max(bytes_max, _WINDOW_BYTES_MIN), WINDOW_BYTES)
        self._segment = 0
        self._run = range(0)
        """Where the frames lie that were read last, each near the one before."""
        self._window: SegmentReader | None = None

    def load(self, place: EntryLocation, entries: EntryGatherer) -> pa.Buffer:
        """Add those at `place` to `entries`. Returns their frame.

        Raises
        ------
        CorruptionError
            There is something else.
        OSError
            The disk failed, or the segment is gone.
        """
        path = segment_path(place.segment)
        window = self._window
        near = self._segment == place.segment and 0 <= place.offset - self._run.stop <= NEAR_BYTES
        self._run = range(self._run.start if near else place.offset, place.offset + place.length)
        if window is None or self._segment != place.segment:
            window = self._look(path, place.segment)
        window.window_bytes = self._window_bytes
        seal = window.find_frame(place.segment, place.offset, place.length)
        if seal is None:
            # What was read ahead may be older than the frame.
            window = self._look(path, place.segment)
            seal = window.find_frame(place.segment, place.offset, place.length)
        if seal is None or seal.length != place.length:
            raise CorruptionError(
                "the log was corrupted after it had been opened", self._files.describe(path), place.offset
            )
        data, at = window.view(place.offset, place.length)
        loaded = copy_frame(data, at, seal)
        try:
            entries.add(loaded, place.row, place.end - place.first)
        except (CorruptionError, InvariantError) as error:
            what = f"a frame does not hold the entries that it had held ({error})"
            raise CorruptionError(what, self._files.describe(path), place.offset) from None
        return loaded

    @property
    def _window_bytes(self) -> int:
        """As much as the run has had so far, so that at most half is read in vain."""
        return min(len(self._run), self._window_bytes_max)

    def _look(self, path: str, segment: int) -> SegmentReader:
        self._window = SegmentReader(self._files, path, self._files.size(path))
        self._segment = segment
        return self._window
