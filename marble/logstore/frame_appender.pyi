"""Where a log's last segment ends, shared by two writers. Ownership and thread safety: head of ``frame_appender.hpp``."""

from collections.abc import Mapping
from types import TracebackType
from typing import Self, final

import pyarrow as pa

from marble.types import HardState

def zeros_behind(end: int, room: int, nbytes: int, segment_bytes_max: int) -> int:
    """How many zeros are to be written behind a frame of `nbytes` at `end` of a segment that has `room`."""

def rows_of(frame: pa.Buffer) -> pa.RecordBatch:
    """The entries in the bytes of a frame that `FrameAppender.take_written` gave."""

@final
class FrameAppender:
    """Appends frames of entries to the last segment of a log, for `marble.fast_path`; entered by whoever else writes there.

    Segments are to have at most `segment_bytes_max` bytes.
    """

    def __new__(cls, segment_bytes_max: int) -> Self: ...
    def __enter__(self) -> FrameAppender:
        """Keep everybody else from writing."""

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...
    def end(self) -> tuple[int, int, int]:
        """Where the segment ends, its chain, and where its file does; while it is entered."""

    def set_end(self, descriptor: int, segment: int, end: int, chain: int, file_end: int, first_frame: int) -> None:
        """Go on there, in the file `descriptor`; -1: there is none. While it is entered."""

    def take_written(self) -> list[tuple[int, int, int, int, int, int, pa.Buffer]]:
        """What was written since the last call, in order: (group, first index, end, segment, offset, length, bytes)."""

    def look(self) -> tuple[list[tuple[int, int, int, int, int, int, pa.Buffer]], tuple[int, int, int]]:
        """What `take_written` and `end` give between two writes, for who has not entered it."""

    def write_states(self, states: Mapping[int, HardState]) -> bool:
        """Make those of these groups durable, together with entries that wait. False: the segment is full, or there is a `failure`."""

    def wait_for_written(self, seconds: float) -> None:
        """Wait until `take_written` has something to give, or `failure` says why nothing comes; for `seconds` at most."""

    def fail(self, why: str) -> None:
        """Let nothing be written from now on. The first reason stays."""

    @property
    def failure(self) -> str:
        """Why nothing can be written any more; empty if that is not so."""

    def wait_for_space(self, wait: bool) -> None:
        """Whether a write waits from now on while the disk is full, instead of failing."""

    @property
    def lacks_space(self) -> bool:
        """Whether a write waits for that."""

    def take_syncs(self) -> tuple[int, float]:
        """How many syncs there were since the last call, and how long they took in all, in seconds."""
