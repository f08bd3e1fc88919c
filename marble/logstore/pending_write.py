"""What one sync of the log writes, and the bookkeeping once it is durable."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from marble.logstore.extents import Extents, LogStart, Pending
from marble.types import HardState


def hard_state_rows(states: Mapping[int, HardState]) -> list[tuple[int, int, int, int]]:
    """`states`, which are by group, in the form that `marble._core.raft.FrameAppender` takes."""
    return [(group, state.term, state.vote, state.commit) for group, state in states.items()]


class PendingWrite:
    """The hard states, snapshot positions and entries that were waiting when a sync began. Used under the log's lock.

    No other sync is in flight, so the settled entries of this moment are those that count on disk once this one has succeeded.
    """

    def __init__(
        self,
        groups: Mapping[int, Extents],
        states: dict[int, HardState],
        starts: Iterable[int] = (),
        queue: Iterable[tuple[Extents, Pending]] = (),
    ) -> None:
        self._groups = groups
        self.states = states
        started = {group: groups[group] for group in sorted(starts)}
        self.starts = [LogStart(group, e.purged_index, e.purged_term, e.settled_last) for group, e in started.items()]
        self.sources = [(extents, pending) for extents, pending in queue if pending.end > pending.first]
        # A truncation may shorten a `Pending` during the sync, so its bounds are copied.
        self.ranges = [(each.rows, each.first - each.origin, each.end - each.origin) for _, each in self.sources]
        self._last_indexes = {extents: pending.end - 1 for extents, pending in self.sources}
        self._oldest_segments = {each: each.settled_segment for each in (*self._last_indexes, *started.values())}

    def note_durable(self, segment: int) -> None:
        """Update `Extents.on_disk`: everything has been written to `segment` and synced."""
        for group, state in self.states.items():
            on_disk = self._groups[group].on_disk
            on_disk.hard_state, on_disk.known = state, True
        for start in self.starts:
            self._groups[start.group].on_disk.start(start)
        for extents, last in self._last_indexes.items():
            extents.on_disk.last_index = last
        for extents, oldest in self._oldest_segments.items():
            on_disk = extents.on_disk
            on_disk.known = True
            # The new entries are in `segment`, and older ones count only if they did before.
            on_disk.oldest_segment = (oldest or segment) if on_disk.last_index > on_disk.purged_index else 0
