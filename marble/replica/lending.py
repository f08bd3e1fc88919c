"""Lends the end of a driver's log to whoever continues it without Python (`marble.fast_path`), and takes it back in time.

Rule 1: the core is asked nothing before it knows all that was done with its log, and nothing more is done until it has decided: the
borrower is held from `enter` until `settle`.
Rule 2: what the core decided leaves this node only after `settle`, which ends a lend that no longer fits.
Rule 3: the log on disk has its entries in order: nothing is lent while a write of the driver's own waits for the disk, and what the
borrower had not written when the lend ended is the driver's to write.
Rule 4: a leader's borrower goes on with all committed that the core has committed: it tells reads how far to look.

No thread, clock or socket: the node and the simulator drive the same code.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, Protocol

import pyarrow as pa

from marble._core.raft import Proposal, entry_span
from marble.errors import check
from marble.model.machine import Result
from marble.raft.core import Raft
from marble.raft.lending import Done
from marble.types import Position, Role

Taken = tuple[list[pa.RecordBatch], int, int, dict[int, int], list[int], bool, bool]
"""Runs of entries; up to where the log is durable here, and committed; what each peer has; peers that are lost; whether
the leader was heard; whether a sync must follow, since nobody else sees to it."""


PATIENCE_S: Final = 0.05
"""For how long at most a leader takes in no proposals so that its log can be lent."""


class Borrower(Protocol):
    """Continues the log (`marble._core.net.Replicator`).

    All but `hold`, `applied`, `reaches`, `take_heard`, `send` and `sync` are for its holder.
    """

    def hold(self) -> None: ...
    def release(self) -> None: ...
    def lead(self, term: int, last: int, commit: int, voters: int, message_bytes_max: int) -> None: ...
    def follow(self, leader: int, term: int, last: int, last_term: int, commit: int) -> None: ...
    def stop(self) -> int: ...
    def take_left(self) -> list[int]: ...
    def append(self, proposals: Sequence[Proposal], time_us: int) -> int: ...
    def applied(self, first: int, results: Sequence[Result]) -> None: ...
    def add_peer(self, node: int, votes: bool, match: int) -> bool: ...
    def drop_peer(self, node: int) -> None: ...
    def matched(self, node: int, votes: bool, index: int) -> None:
        """`node` has all up to `index`. Commits what a majority has, which `add_peer` does not."""

    def take(self) -> Taken | None: ...
    def reaches(self) -> bool: ...
    def take_heard(self) -> bool: ...
    def accept(self, accepts: bool, clock: Callable[[], int]) -> None: ...
    def rest(self, asleep: bool) -> None: ...
    def send(self) -> bool:
        """Whether it sees to the sync by itself, and has news then."""

    def sync(self) -> bool: ...


class ContinuedLog(Protocol):
    """What is needed of the durable log (`marble.logstore.log.Log`)."""

    def extend(self, group: int, entries: pa.RecordBatch) -> None: ...

    def reclaim(self, group: int, given: int) -> None: ...


class Lending:
    """What one driver lends. One thread owns it, the driver's.

    `accepts` tells whether the borrower may take in writes by itself, as far as the rest of the node is concerned. `left` is told of those
    for which this process will ask the core: their indexes, and the term.

    - ``_lent``: role, term, leader and end of the log when the core was last looked at; None: nothing is lent.
    - ``_peers``: whom the borrower sends entries to.
    """

    def __init__(
        self,
        group: int,
        raft: Raft,
        log: ContinuedLog,
        borrower: Borrower,
        message_bytes_max: int,
        accepts: Callable[[], bool] = lambda: False,
        left: Callable[[Sequence[int], int], None] = lambda indexes, term: None,
    ) -> None:
        self._group = group
        self._raft = raft
        self._log = log
        self._borrower = borrower
        self._message_bytes_max = message_bytes_max
        self._accepts = accepts
        self._left = left
        self.barred = False
        """Whether the log is not to be lent, whatever the core says."""
        self._lent: tuple[Role, int, int, int] | None = None
        self._peers: set[int] = set()
        self._matches: dict[int, int] = {}
        """What each peer has, as far as the borrower knows."""
        self._held = self._asleep = False
        self._results: list[tuple[int, Sequence[Result]]] = []
        """What was applied while the borrower is held, which cannot hear of it then."""
        self._owed = 0
        self._written = self._extended = False
        self._waiting_since: float | None = None

    @property
    def lent(self) -> bool:
        """Whether the log is lent."""
        return self._lent is not None

    @property
    def held(self) -> bool:
        """Whether the borrower waits, from `enter` to `settle`."""
        return self._held

    @property
    def leads(self) -> bool:
        """Whether the borrower takes in proposals."""
        return self._lent is not None and self._lent[0] is Role.LEADER

    @property
    def heard(self) -> bool:
        """Whether the borrower has heard the leader since this was last asked. Comes without `enter`, perhaps before `settle`."""
        lent = self._lent
        follows = lent is not None and lent[0] is Role.FOLLOWER and self._now()[:3] == lent[:3]
        return follows and self._borrower.take_heard()

    def takes_proposals(self) -> bool:
        """Whether the borrower is to be given proposals. What the core has decided since `enter` may end the lend here."""
        if self._lent is not None and not self._fits():
            self._end()
        return self.leads

    def waits(self, now: float) -> bool:
        """Whether the log could be lent if no more were written to it for a moment, `now` and for up to `PATIENCE_S`."""
        if self._lent is not None or not (self._raft.writing and self._raft.role is Role.LEADER and self._useful()):
            self._waiting_since = None
            return False
        if self._waiting_since is None:
            self._waiting_since = now
        return now - self._waiting_since < PATIENCE_S

    def enter(self) -> None:
        """Let the core know all that was done. Comes before whatever it is asked."""
        if self._lent is None or self._held:
            return
        self._borrower.hold()
        self._held = True
        self._absorb()

    def propose(self, proposals: Sequence[Proposal], time_us: int) -> Position:
        """Have the borrower append `proposals`, which the core has found right. Returns where the first stands."""
        first = self._borrower.append(proposals, time_us)
        self._written = True
        self._absorb()
        return Position(first, self._raft.term)

    def applied(self, first: int, results: Sequence[Result]) -> None:
        """The entries from `first` on have been applied here, and gave `results`."""
        if self._held:
            self._results.append((first, results))
        elif self.leads:
            self._borrower.applied(first, results)

    def skipped(self) -> None:
        """Entries have taken effect here without results. The lend ends, so that who waits for one asks again."""
        self.enter()
        if self.leads:
            self._end()

    def settle(self, time_us: Callable[[], int]) -> None:
        """The core has decided: let the borrower go on, or end the lend, or begin one. `time_us`: what time it is for entries."""
        if self._lent is not None and self._held:
            if self._fits():
                self._look_after_peers()
            else:
                self._end()
        if self._lent is None and not self._raft.writing and self._useful():
            self._begin()
        if self._held:
            if self._asleep != self._raft.quiesced:
                self._asleep = self._raft.quiesced
                self._borrower.rest(self._asleep)
            if self.leads:
                self._borrower.accept(self._accepts(), time_us)
            self._release()

    def finish(self) -> bool:
        """Take the log back if all that was done with it is on the disk. Returns whether it is so; else it stays as it is."""
        self.enter()
        if self._lent is not None and not self._raft.writing:
            self._end()
            self._release()
        return self._lent is None

    def abandon(self) -> None:
        """The driver has ended, perhaps in the middle of a decision: nothing more is done with its log."""
        if not self._held:
            self._borrower.hold()
        self._borrower.stop()
        self._lent, self._held = None, False
        self._borrower.release()

    def take_written(self) -> Borrower | None:
        """The borrower, if it has entries that nobody else sees to: it is to send them, and a sync must follow."""
        written, self._written = self._written, False
        return self._borrower if written else None

    def take_extended(self) -> bool:
        """Whether the log has become longer by what the borrower did, since the last call."""
        extended, self._extended = self._extended, False
        return extended

    def take_owed(self) -> int:
        """The number of a write that a borrower has left behind: a sync must follow. 0: there is none."""
        owed, self._owed = self._owed, 0
        return owed

    def _release(self) -> None:
        self._held = False
        self._borrower.release()
        while self._results:
            self.applied(*self._results.pop(0))

    def _absorb(self) -> None:
        taken = self._borrower.take()
        check(taken is not None, "somebody else has ended the lend of a log")
        assert taken is not None
        runs, persisted, commit, matches, lost, heard, unwritten = taken
        self._written |= unwritten
        self._matches = matches
        for batch in runs:
            self._log.extend(self._group, batch)
            self._extended = True
        spans = [entry_span(batch) for batch in runs]
        self._raft.absorb(Done(spans, persisted, commit, matches, heard))
        for peer in lost:
            self._raft.report_unreachable(peer)
        assert self._lent is not None
        self._lent = (*self._lent[:3], self._raft.log.last_index)
        self._hand_over()

    def _hand_over(self) -> None:
        if left := self._borrower.take_left():
            assert self._lent is not None
            self._left(left, self._lent[1])

    def _now(self) -> tuple[Role, int, int, int]:
        raft = self._raft
        return raft.role, raft.term, raft.leader, raft.log.last_index

    def _fits(self) -> bool:
        """Whether what the core has decided since `enter` leaves the lend as it is."""
        return self._now() == self._lent and self._raft.steady and not self.barred

    def _useful(self) -> bool:
        """Whether the core could lend, and the borrower would have something to do."""
        raft = self._raft
        return not self.barred and raft.steady and (raft.members.all == (raft.id,) or self._borrower.reaches())

    def _begin(self) -> None:
        raft, borrower = self._raft, self._borrower
        log = raft.log
        if not self._held:
            borrower.hold()
            self._held = True
        if raft.role is Role.LEADER:
            borrower.lead(raft.term, log.last_index, log.commit_index, len(raft.voters), self._message_bytes_max)
        else:
            borrower.follow(raft.leader, raft.term, log.last_index, log.last_term, log.commit_index)
        self._lent = self._now()
        self._peers.clear()
        self._look_after_peers()

    def _look_after_peers(self) -> None:
        """Let the borrower know what the core has heard of peers, and who is in step or is so no longer."""
        raft = self._raft
        if raft.role is not Role.LEADER:
            return
        for peer, progress in raft.progress.items():
            if peer == raft.id:
                continue
            votes = peer in raft.voters
            if progress.lent:
                # It may be sent more now.
                self._written |= progress.match_index > self._matches.get(peer, 0)
            elif self._borrower.add_peer(peer, votes, progress.match_index) and raft.lend_peer(peer):
                self._peers.add(peer)
            else:
                self._borrower.drop_peer(peer)
                self._peers.discard(peer)
                raft.feed_peer(peer)
            self._borrower.matched(peer, votes, progress.match_index)  # Rule 4.

    def _end(self) -> None:
        given = self._borrower.stop()
        self._hand_over()
        self._log.reclaim(self._group, given)
        self._owed = max(self._owed, self._raft.take_back())
        self._lent = None
        self._peers.clear()
