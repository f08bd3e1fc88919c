"""How long the log of a node may be, and who has to let go of it.

All groups of a node share one log, which is forgotten from its beginning: one that seldom writes would keep whatever the others write
behind its oldest entry.

Rule 1: the log may have as many bytes as the tables, since who lags further behind is sooner sent these; but always `LOG_BYTES_MIN`, and
`GROUP_BYTES_MIN` for each group.
Rule 2: while it has more, the groups that need its first segments let go of what they have there, and of nothing behind it.
Rule 3: what a group without a majority cannot let go of is rewritten at the end; not before others have written as much behind it.
Rule 4: a log that takes no writes for its length is shortened without them, however large its segments are, and also by rewriting.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, Protocol

from marble.logstore.rewriting import frame_bytes
from marble.replica.driver import Driver

LOG_BYTES_MIN: Final = 64 * 1024 * 1024
"""What is written in a moment, which a follower may lag behind, and what lies between the snapshots of two nodes."""

GROUP_BYTES_MIN: Final = 256 * 1024
"""A snapshot costs a group as much as to take in so many bytes, however little it has."""


class SharedLog(Protocol):
    """What `marble.logstore.log.Log` says of its length."""

    @property
    def nbytes(self) -> int: ...

    @property
    def frame_bytes_max(self) -> int: ...

    def has_space(self, nbytes: int) -> bool: ...

    def rewrite(self, group: int) -> None: ...

    def sealed(self) -> Sequence[tuple[int, int]]: ...

    def holders(self, segment: int) -> Mapping[int, int]: ...


class LogLength:
    """Keeps the log of one node short. Owned by its `marble.replica.groups.Groups`.

    Parameters
    ----------
    log
        The node's.
    bytes_max
        More than this it need not have, however large the tables are.
    changes_bytes
        But so many are kept for who reads changes out of it.
    full_bytes
        With more it takes no writes; above `bytes_max`.

    Attributes
    ----------
    exceeded
        Whether the log was too long when it was last looked at.
    """

    def __init__(self, log: SharedLog, bytes_max: int, changes_bytes: int = 0, full_bytes: int | None = None) -> None:
        self.exceeded = False
        self._log = log
        self._bytes_max = bytes_max
        self._changes_bytes = changes_bytes
        self._full_bytes = full_bytes

    def shorten(self, drivers: Mapping[int, Driver], *, asked: bool = False) -> set[int]:
        """Have the groups that keep too much of the log let go of it. Returns those that have something to do now.

        `asked`: somebody needs the space. Then the log gets no more than the tables, however small these are.
        """
        worth = 0 if asked else max(LOG_BYTES_MIN, GROUP_BYTES_MIN * len(drivers))
        least = min(self._bytes_max, max(worth, self._changes_bytes))
        self.exceeded = False
        if self._log.nbytes <= least:
            return set()
        kept = min(self._bytes_max, max(least, _state_bytes(drivers.values())))
        is_full = self._full_bytes is not None and self._log.nbytes > self._full_bytes
        last = self._last_beyond(kept, asked or is_full)
        self.exceeded = last > 0
        holders = self._log.holders(last) if last else {}
        found = [(driver, index) for group, index in holders.items() if (driver := drivers.get(group)) is not None]
        busy = set()
        for driver, index in found:
            if (snapshots := driver.snapshots) is None:
                continue
            # Subscribers get a large transaction only from the log, so its stages stay unless the space is needed.
            if snapshots.let_go(index if asked or is_full else min(index, snapshots.purger.staged_after)):
                busy.add(driver.group)
        if any(_undecided_bytes(driver) for driver, _ in found):
            busy |= self._rewrite(drivers, kept, asked)
        return busy

    def _last_beyond(self, kept: int, at_most: bool) -> int:
        """The last segment that has to go if `kept` bytes stay, at least or `at_most`; or 0."""
        left, last = self._log.nbytes, 0
        for segment, nbytes in self._log.sealed():
            if left - (0 if at_most else nbytes) <= kept:
                break
            left, last = left - nbytes, segment
        return last

    def _rewrite(self, drivers: Mapping[int, Driver], kept: int, asked: bool) -> set[int]:
        """See Rules 3 and 4. Returns the groups that wait for a purge."""
        most = self._log.frame_bytes_max
        sizes = {group: nbytes for group, driver in drivers.items() if 0 < (nbytes := _undecided_bytes(driver)) <= most}
        undecided = sum(sizes.values())
        last = self._last_beyond(max(kept, 2 * undecided), asked)
        # With more of them the log would be full again at once.
        if self._full_bytes is not None and undecided < self._full_bytes * 3 // 4:
            last = max(last, self._last_beyond(self._full_bytes, at_most=True))
        due = sizes.keys() & self._log.holders(last)
        if not self._log.has_space(sum(sizes[group] for group in due)):
            return set()
        for group in due:
            self._log.rewrite(group)
            if (snapshots := drivers[group].snapshots) is not None:
                snapshots.purger.purged = True
        return due


def _undecided_bytes(driver: Driver) -> int:
    """Of a group's log, once it has nothing left that is known to be committed; else 0."""
    raft = driver.raft
    first, end = raft.log.first_index, raft.last_index + 1
    return frame_bytes(end - first, raft.log.bytes(first, end)) if raft.commit_index < first < end else 0


def _state_bytes(drivers: Iterable[Driver]) -> int:
    return sum(driver.snapshots.purger.state_bytes for driver in drivers if driver.snapshots is not None)
