"""What of the log goes because a snapshot stands for it.

Rule 1: the log is purged only up to what a durable snapshot covers, less a tail for followers that lag a little and for who reads
changes out of it, and never past what a peer needs that is fetching a snapshot.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from marble.logstore.snapshots import SnapshotStore
from marble.lsm.machine import TableMachine
from marble.model.machine import HealingMachine
from marble.raft.core import Raft
from marble.replica.jobs import Log
from marble.replica.snapshot_policy import SnapshotPolicy
from marble.types import INDEX_MAX

TAIL_BYTES_MIN: Final = 64 * 1024 * 1024
"""What of the log stays behind a snapshot for the other members, however small the state is: what they write in a moment, and
what lies between the snapshots of two of them, which one that is built anew has to make up for. `marble.replica.log_length` bounds what
all groups of a node keep together."""


class LogPurger:
    """The log of one group. Owned by its driver, and the driver's thread.

    Parameters
    ----------
    group, raft, log
        The driver's.
    store, machine
        Say how large the state is that somebody who lags has to be sent.
    policy
        See there.
    pinned
        Gives the index behind which entries are needed whatever the newest snapshot covers; None: there is no such.
    """

    def __init__(
        self,
        group: int,
        raft: Raft,
        log: Log,
        store: SnapshotStore,
        machine: HealingMachine | None,
        policy: SnapshotPolicy,
        pinned: Callable[[], int | None],
    ) -> None:
        self.purged = False
        """Whether the log was told of a purge since somebody set this to False."""
        self._group = group
        self._raft = raft
        self._log = log
        self._store = store
        self._machine = machine
        self._outcomes = machine.outcomes if isinstance(machine, TableMachine) else None
        self._policy = policy
        self._pinned = pinned
        self._owed = 0
        """Up to here nothing stays for followers, nor for who reads changes: see `let_go`."""

    def let_go(self, index: int) -> None:
        """Forget the entries up to `index`, as soon as a snapshot covers them: a longer log than is worth its while begins with them."""
        self._owed = max(self._owed, index)
        self.purge()

    def purge(self) -> bool:
        """Let go of the log that the newest snapshot makes superfluous. Returns whether anything went."""
        raft, policy = self._raft, self._policy
        log, tail, tail_bytes = raft.log, policy.tail, policy.log_bytes
        index = 0 if raft.snapshot is None else raft.snapshot.index
        if index < log.first_index:
            return False
        if tail is None:
            tail = 0 if raft.members.all == (raft.id,) else policy.distance
            tail_bytes = min(tail_bytes, max(TAIL_BYTES_MIN, self.state_bytes))
        end = index - tail
        pinned = self._pinned()
        if pinned is not None:
            end = min(end, pinned)
        # A tail of a few large entries may be more than what is worth keeping.
        low, high = max(end, log.first_index - 1), index if pinned is None else min(index, pinned)
        end = min(max(end, self._within(tail_bytes, low, high)), self._unfollowed(), self.staged_after)
        end = max(end, min(self._owed, high))
        if end < log.first_index:
            return False
        self._log.start_after(self._group, end, log.term_at(end))
        raft.purge(end)
        if self._outcomes is not None:
            self._outcomes.forget(end)
        self.purged = True
        return True

    def _within(self, nbytes: int, low: int, high: int) -> int:
        """The first index from `low` on, up to `high`, behind which the newest snapshot has at most `nbytes` of the log."""
        log, index = self._raft.log, 0 if self._raft.snapshot is None else self._raft.snapshot.index
        while low < high:
            middle = (low + high) // 2
            if log.bytes(middle + 1, index + 1) > nbytes:
                low = middle + 1
            else:
                high = middle
        return low

    def _unfollowed(self) -> int:
        """Up to which entry nobody is promised changes."""
        policy, index = self._policy, 0 if self._raft.snapshot is None else self._raft.snapshot.index
        if self._outcomes is None or not policy.changes_bytes:
            return index
        old = self._outcomes.before(policy.changes_age_s) if policy.changes_age_s else 0
        return max(old, self._within(policy.changes_bytes, self._raft.log.first_index - 1, index))

    @property
    def staged_after(self) -> int:
        """See `TableMachine.staged_after`."""
        return self._machine.staged_after if isinstance(self._machine, TableMachine) else INDEX_MAX

    @property
    def state_bytes(self) -> int:
        """What somebody who lags has to be sent: the newest snapshot and the machine's files, which are about those of it."""
        info = self._store.newest()
        files = [] if self._machine is None else self._machine.live()
        return sum(ref.nbytes for ref in files) + (0 if info is None else info.nbytes)
