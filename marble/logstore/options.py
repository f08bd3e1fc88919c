"""The limits of a log, all in one place."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from marble._core.raft import FRAME_OVERHEAD_BYTES_MAX, FRAME_ROW_BYTES_MAX
from marble.errors import UsageError
from marble.logstore.preallocation import PAUSE_S, REST_BYTES
from marble.logstore.segment import FRAME_BYTES_LIMIT

_MIB: Final = 1024 * 1024


@dataclass(frozen=True, slots=True)
class LogOptions:
    """Limits of a log.

    - ``segment_bytes_max``: a segment is continued while what comes next fits; at least one sync goes into each.
    - ``cache_bytes_max``: frames kept in memory after they were written or read.
    - ``frame_bytes_max``: no frame that is written is longer, so no entry either.
    - ``rest_bytes``: a log to which less is written in `marble.logstore.preallocation.REST_S` keeps no spare segments.
    - ``purge_bytes``: freed between two syncs. The kernel takes half a second for a gigabyte.
    - ``pause_s``: spare segments stay for so long after a burst of writes, unless the disk is nearly full.
    """

    segment_bytes_max: int = 64 * _MIB
    cache_bytes_max: int = 64 * _MIB
    frame_bytes_max: int = 64 * _MIB
    rest_bytes: int = REST_BYTES
    purge_bytes: int = 128 * _MIB
    pause_s: float = PAUSE_S

    def __post_init__(self) -> None:
        if not _MIB <= self.frame_bytes_max <= FRAME_BYTES_LIMIT:
            raise UsageError(f"frame_bytes_max {self.frame_bytes_max} is not within 1 MiB to 1 GiB")
        for name, least in (("segment_bytes_max", 4096), ("cache_bytes_max", 0), ("rest_bytes", 0), ("purge_bytes", 1)):
            if getattr(self, name) < least:
                raise UsageError(f"{name} {getattr(self, name)} is below {least}")

    @property
    def entry_bytes_max(self) -> int:
        """The largest payload that fits a frame."""
        return self.frame_bytes_max - FRAME_OVERHEAD_BYTES_MAX - FRAME_ROW_BYTES_MAX
