"""Repairs corrupt or missing table files of one group while the node keeps running.

A file is fetched by name from any peer. Each node compacts on its own, so no peer may have it. Then the tables are rebuilt: a peer's
snapshot is fetched, brought up to date from the local log, and swapped in. The Raft core takes no part, since both are committed.

Invariants:

1. Readers never see an older state. A snapshot that is ahead of this node is used only once it is known here to be committed.
2. The peer's snapshot never becomes one of this node, which writes its own after the rebuild: two snapshots of one entry may
   consist of different files.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from marble.errors import CorruptionError
from marble.logstore.snapshot_file import SnapshotInfo
from marble.logstore.snapshots import SnapshotStore
from marble.model.machine import HealingMachine
from marble.raft.core import Raft
from marble.raft.messages import Message, MessageKind
from marble.replica.fetcher import Fetch, Fetcher, Outcome
from marble.replica.jobs import Log, RebuildJob
from marble.replica.snapshot_transfer import described, sources_of
from marble.transport.wire.codec import Envelope
from marble.transport.wire.snapshot_rows import DESCRIPTION
from marble.types import NO_NODE, Role

RETRY_TIMEOUTS: Final = 10
"""After so many request timeouts, peers are asked again for a file or a snapshot that none of them could give."""


class Repair:
    """Owned by the group's driver and its thread.

    Parameters
    ----------
    raft, log, store, fetcher
        Those of the group.
    machine
        None if it cannot run without a file. Nothing is repaired then.
    post
        Sends an envelope.
    timeout_ticks
        How long a response may take.
    """

    def __init__(
        self,
        raft: Raft,
        log: Log,
        machine: HealingMachine | None,
        store: SnapshotStore,
        fetcher: Fetcher,
        post: Callable[[Envelope], None],
        timeout_ticks: int,
    ) -> None:
        self.stalled: CorruptionError | None = None
        """Why the machine cannot apply: a file that it needs is corrupt."""
        self.source: SnapshotInfo | None = None
        """The fetched snapshot to rebuild from, until the rebuild has ended."""
        self._raft = raft
        self._log = log
        self._machine = machine
        self._store = store
        self._fetcher = fetcher
        self._post = post
        self._timeout_ticks = timeout_ticks
        self._retry_ticks = RETRY_TIMEOUTS * timeout_ticks
        self._stalled_ticks = 0
        self._unavailable: dict[str, int] = {}
        """Files that no peer could give, with the ticks until the next attempt."""
        self._answer_ticks = self._pause_ticks = 0
        """For how long descriptions of snapshots are still accepted, and until they are requested again."""
        self._backoff_ticks = 2
        """The next pause if a peer is taking a snapshot for this node."""

    @property
    def busy(self) -> bool:
        """Whether the machine waits for a file, or a retry is pending."""
        return self.stalled is not None or bool(self._unavailable or self._pause_ticks)

    def tick(self, *, installing: bool) -> None:
        """A tick has passed. `installing`: a snapshot of the leader is about to replace the state."""
        self._unavailable = {name: ticks - 1 for name, ticks in self._unavailable.items() if ticks > 1}
        self._answer_ticks, self._pause_ticks = max(0, self._answer_ticks - 1), max(0, self._pause_ticks - 1)
        if self._machine is not None:
            self._fetch_damaged(self._machine, installing)
        self._stalled_ticks = 0 if self.stalled is None else self._stalled_ticks + 1
        if self._stalled_ticks and self._stalled_ticks % self._timeout_ticks == 0:
            self._hand_over()

    def _fetch_damaged(self, machine: HealingMachine, installing: bool) -> None:
        damaged, raft, contents = machine.damaged(), self._raft, self._store.contents
        if not damaged and not contents.damaged and self.stalled is None:
            return
        contents.blame([ref.name for ref in damaged])
        if self.stalled is not None and contents.name_of(self.stalled.path or "") not in contents.damaged:
            self.stalled = None
        # A node that cannot apply does not learn of new members, so the leader may be the only one left that it knows.
        others = {*raft.members.all, raft.leader} - {raft.id, NO_NODE}
        peers = sorted(others, key=lambda node: (node != raft.leader, node))
        if installing or not peers:
            return
        untried = [ref for ref in damaged if ref.name not in self._unavailable]
        if untried and not self._fetcher.busy:
            self._fetcher.start(Fetch(untried[0], peers, partial(self._file_fetched, untried[0].name)))
        rebuilding = self._fetcher.snapshot is not None or self.source is not None
        if len(untried) < len(damaged) and not rebuilding and not self._pause_ticks:
            self._request_descriptions(peers)

    def _file_fetched(self, name: str, outcome: Outcome) -> None:
        if outcome is not Outcome.FETCHED:
            self._unavailable[name] = self._retry_ticks

    def _hand_over(self) -> None:
        """A leader that cannot apply answers no request, so it transfers leadership to the most up-to-date voter."""
        raft = self._raft
        if raft.role is not Role.LEADER or raft.transferee != NO_NODE:
            return
        able = {
            node: each for node, each in raft.progress.items() if each.recent_active and node in raft.members.voters
        }
        able.pop(raft.id, None)
        if able:
            raft.transfer_leadership(max(able, key=lambda node: (able[node].match_index, -node)))

    # -- rebuilding --------------------------------------------------------------------------------------------------

    def _request_descriptions(self, peers: list[int]) -> None:
        """Ask `peers` for their newest snapshots. A peer takes a new one if the local log does not continue from it."""
        raft = self._raft
        self._answer_ticks, self._pause_ticks = self._timeout_ticks + 1, self._retry_ticks
        for peer in peers:
            request = Message(
                MessageKind.SNAPSHOT_FETCH, raft.id, peer, raft.term, raft.log.first_index, context=DESCRIPTION
            )
            self._post(Envelope(self._store.group, request))

    def described(self, envelope: Envelope, *, busy: bool) -> bool:
        """A peer has described its newest snapshot. Fetch it if it is the first usable one, and return whether it is.

        `busy`: another snapshot is on its way.
        """
        message = envelope.message
        if busy or not self._answer_ticks:
            return False
        if message.reject or message.log_index + 1 < self._raft.log.first_index:
            if self._pause_ticks > self._backoff_ticks:
                self._pause_ticks, self._backoff_ticks = self._backoff_ticks, 2 * self._backoff_ticks
            return False
        info = described(self._store.group, envelope)
        self._answer_ticks, self._pause_ticks, self._backoff_ticks = 0, 0, 2
        sources = sources_of(info, message.sender, self._raft.id)
        self._fetcher.start(Fetch(info, sources, partial(self._snapshot_fetched, info), adopt=False))
        return True

    def _snapshot_fetched(self, info: SnapshotInfo, outcome: Outcome) -> None:
        if outcome is Outcome.FETCHED:
            self.source = info

    def take_rebuild(self, committed_end: int) -> RebuildJob | None:
        """The job that rebuilds the tables, if `source` is here and ends before `committed_end`, the first entry not to be applied."""
        info, raft = self.source, self._raft
        if info is None or self._machine is None or info.index >= committed_end:
            return None
        if info.index + 1 < raft.log.first_index:
            # The log has been purged meanwhile, so a newer snapshot is needed.
            self.source, self._pause_ticks = None, self._retry_ticks
            return None
        return RebuildJob(self._store, self._machine, info, self._log, raft.applied_index)

    def rebuilt(self, job: RebuildJob) -> bool:
        """`job` has run. Returns whether the machine's applied index has advanced."""
        self.source = None
        if job.error is not None:
            if isinstance(job.error, CorruptionError):
                # A local file that had not been read before. The next attempt fetches it too.
                self._store.contents.suspect(job.error)
            self._pause_ticks = self._retry_ticks
            return False
        self.stalled = None
        return job.info.index > job.applied_index
