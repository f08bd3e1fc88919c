"""Room behind the log's end: blocks that a segment has before anything is written into them.

A sync of a file that grows waits for the journal of the file system, which has to note new blocks and a new length. Over
blocks that are there already it waits for the data alone.

Rule 1: only the last segment has room. It is cut off when the next one is started, when the log is closed, and by a start,
        so that no frame that was torn, or cut, can ever stand behind a frame that is written later.
Rule 2: what stands in the room is zeros or comes from a segment of a lower number, whose seals name that number. So none
        of it can be taken for a frame of the log.
Rule 3: every write into room, or with room behind it, ends with at least `TERMINATOR_BYTES` zeros, in the same write. They
        tell whoever reads the segment as an Arrow stream that it ends, and a start that nothing was torn.
Rule 4: a file is written over only when the directory was synced without its old name, and when it has no other one.
Rule 5: room is a convenience: where the disk is full, or there is no spare, the segment grows.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from typing import Final

from marble.logstore.segment import DIRECTORY, TEMPORARY_SUFFIX, segment_path
from marble.runtime.env import Files

TERMINATOR_BYTES: Final = 64
"""As long as everything in a segment is aligned. Arrow's readers take four zeros for the end of a stream."""

SPARES_MAX: Final = 4
"""Purged segments that are kept to be written over: as many as a snapshot usually frees at once."""

REST_S: Final = 1.0
REST_BYTES: Final = 1024 * 1024
"""Who writes less than this in `REST_S` does well without spares, unless somebody says otherwise."""

PAUSE_S: Final = 15.0
"""Workers write in bursts. Without spares the next one writes everything twice: zeros first."""


class SegmentPreallocator:
    """How much is written ahead, and the spares: files that were segments and may be written over. Thread-safe.

    Spares are kept while the log is written to, so that they take no space beside one that has come to rest. They are of no
    use to a later start, which removes them if `drop` has not.

    Parameters
    ----------
    files
        The node's.
    segment_bytes_max
        Files that are much smaller, or larger, are not kept.
    rest_bytes
        The log rests when less than this was written in `REST_S`, and that is no mere pause.
    """

    def __init__(self, files: Files, segment_bytes_max: int, rest_bytes: int = REST_BYTES) -> None:
        self._files = files
        self._segment_bytes_max = segment_bytes_max
        self._rest_bytes = rest_bytes
        self._lock = threading.Lock()
        self._paths: list[str] = []
        self._written = 0
        self._looked_at = 0.0
        self._written_then = 0
        self._busy_at = -math.inf
        self._resting = False
        self._has_retired = False

    def wrote(self, nbytes: int) -> None:
        """Count `nbytes` of frames as written. One thread at a time."""
        self._written += nbytes

    def rests(self, now: float, is_pause: Callable[[float], bool] = lambda seconds: False) -> bool:
        """Say what time it is, in seconds. Always the same thread. `is_pause`: whether so long without much to write is no rest yet.

        Returns whether little has been written since the last look, so that the spares are to go: with the next `tidy`.
        """
        if now - self._looked_at < REST_S:
            return False
        written = self._written - self._written_then
        self._looked_at, self._written_then = now, self._written_then + written
        if written >= self._rest_bytes:
            self._busy_at = now
        resting = self._busy_at < now and not is_pause(now - self._busy_at)
        with self._lock:
            self._resting = resting
            return self._resting and bool(self._paths)

    @property
    def resting(self) -> bool:
        """Whether little was written before the last look."""
        return self._resting

    def tidy(self) -> None:
        """Remove the spares if the log rests. Raises OSError."""
        if self._resting:
            self.drop()

    def retire(self, segment: int, nbytes: int) -> None:
        """Take away the name of `segment`, durably. Raises OSError."""
        if segment > 1 and not self._has_retired:
            self._files.sync_directory(DIRECTORY)  # Who took the one before it away may have been killed right then.
        self._has_retired = True
        path = segment_path(segment)
        spare = path + TEMPORARY_SUFFIX
        with self._lock:
            fits = self._segment_bytes_max // 2 <= nbytes <= self._segment_bytes_max
            wanted = fits and not self._resting and len(self._paths) < SPARES_MAX
        kept = wanted and self._files.set_aside(path, spare)
        if not kept:
            self._files.remove(path)
        self._files.sync_directory(DIRECTORY)
        if kept:
            with self._lock:
                self._paths.append(spare)

    def take(self, path: str) -> str:
        """The current name of a file that is to become `path`: a spare one, or a new and empty `path`."""
        with self._lock:
            if self._paths:
                return self._paths.pop()
        self._files.create(path).close()
        return path

    def drop(self) -> None:
        """Remove what is kept. Raises OSError."""
        with self._lock:
            paths, self._paths = self._paths, []
        for path in paths:
            self._files.remove(path)
