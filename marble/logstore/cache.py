"""Frames kept in memory after they were written or read.

Rule 1: what is here is what is on the disk; forgetting any of it costs a read and nothing else.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

import pyarrow as pa

FRAME_BYTES: Final = 5 * 1024
"""What a frame takes beside its bytes, as Arrow keeps it: a small write is a tenth of that."""


class FrameCache:
    """The frames that were used last, up to a limit in bytes. Not thread-safe: the Log's lock guards it.

    - ``nbytes <= bytes_max``, and it is what the frames take: their lengths, and `FRAME_BYTES` for each.

    Parameters
    ----------
    bytes_max
        A longer frame is not kept at all.
    """

    def __init__(self, bytes_max: int) -> None:
        self.nbytes = 0
        self._bytes_max = bytes_max
        self._frames: OrderedDict[tuple[int, int], tuple[pa.Buffer, int]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._frames)

    def recall(self, segment: int, offset: int) -> pa.Buffer | None:
        """The frame at `offset` of `segment`, if it is cached."""
        found = self._frames.get((segment, offset))
        if found is None:
            return None
        self._frames.move_to_end((segment, offset))
        return found[0]

    def remember(self, segment: int, offset: int, frame: pa.Buffer, length: int) -> None:
        """Cache a frame of `length` bytes, evicting the least recently used ones."""
        nbytes = length + FRAME_BYTES
        if nbytes > self._bytes_max or (segment, offset) in self._frames:
            return
        self._frames[segment, offset] = frame, nbytes
        self.nbytes += nbytes
        while self.nbytes > self._bytes_max:
            self.nbytes -= self._frames.popitem(last=False)[1][1]

    def forget(self, segment: int) -> None:
        """Drop all frames of `segment`, which is gone."""
        for place in [place for place in self._frames if place[0] == segment]:
            self.nbytes -= self._frames.pop(place)[1]
