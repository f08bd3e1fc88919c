"""Files of a group's machine that are damaged or missing: they are fetched from a peer, by name, while everything else goes on.

Rule 1: if no peer has a file, the machine is built anew from a peer's snapshot (`marble.replica.rebuilding`).
Rule 2: a leader that cannot apply because of a damaged file hands over.
"""

from __future__ import annotations

from collections.abc import Callable

from marble.errors import CorruptionError
from marble.logstore.snapshot_file import SnapshotInfo
from marble.logstore.snapshots import SnapshotStore
from marble.model.machine import HealingMachine
from marble.raft.core import Raft
from marble.replica.jobs import Log, RebuildJob
from marble.replica.rebuilding import Rebuilder, described
from marble.replica.snapshot_transfer import SnapshotTransfer
from marble.transport.wire.codec import Envelope
from marble.types import NO_NODE, Position, Role


class Repair:
    """That of one group. Owned by its driver, and the driver's thread.

    Parameters
    ----------
    group, raft, log
        The driver's.
    machine
        None: it cannot go on without a file, and nothing is repaired.
    store, transfer
        The group's snapshots, and what fetches files.
    post
        Sends an envelope.
    patience_ticks
        How long an answer may take.
    """

    def __init__(
        self,
        group: int,
        raft: Raft,
        log: Log,
        machine: HealingMachine | None,
        store: SnapshotStore,
        transfer: SnapshotTransfer,
        post: Callable[[Envelope], None],
        patience_ticks: int,
    ) -> None:
        self.stalled: CorruptionError | None = None
        """What keeps the machine from applying: a file that it needs is damaged."""
        self.source: SnapshotInfo | None = None
        """What the machine is built anew from, from when all of it is here until that is done."""
        self._group = group
        self._raft = raft
        self._log = log
        self._machine = machine
        self._store = store
        self._transfer = transfer
        self._patience_ticks = patience_ticks
        self._rebuilder = Rebuilder(raft.id, lambda message: post(Envelope(group, message)), patience_ticks)
        self._stalled_ticks = 0

    @property
    def busy(self) -> bool:
        """Whether the machine waits for a file, or a peer was asked for a snapshot."""
        return self.stalled is not None or self._rebuilder.busy

    def tick(self, *, installing: bool) -> None:
        """A tick has passed; `installing`: a snapshot of the leader is about to take the place of the state."""
        self._rebuilder.tick(self._raft.term)
        if self._machine is not None:
            self._fetch_damaged(self._machine, installing)
        self._stalled_ticks = 0 if self.stalled is None else self._stalled_ticks + 1
        if self._stalled_ticks and self._stalled_ticks % self._patience_ticks == 0:
            self._hand_over()

    def _fetch_damaged(self, machine: HealingMachine, installing: bool) -> None:
        """Have a file fetched that the machine finds damaged, from the leader or any other peer."""
        damaged, raft, contents = machine.damaged(), self._raft, self._store.contents
        if not damaged and not contents.damaged and self.stalled is None:
            return
        contents.blame([ref.name for ref in damaged])
        if self.stalled is not None and contents.name_of(self.stalled.path or "") not in contents.damaged:
            self.stalled = None
        if damaged and not installing:
            # Who cannot apply entries does not hear of new members either, and all that it knows may have gone.
            others = {*raft.members.all, raft.leader} - {raft.id, NO_NODE}
            peers = sorted(others, key=lambda node: (node != raft.leader, node))
            self._transfer.fetching.heal(damaged, peers, Position(max(1, raft.applied_index), max(1, raft.term)))
            busy = self._transfer.receiving is not None or self.source is not None
            if not busy and self._transfer.fetching.in_vain(damaged):
                self._rebuilder.ask(peers, raft.term, raft.log.first_index)

    def _hand_over(self) -> None:
        """A leader that cannot apply answers nobody: let the voter lead that has most of the log."""
        raft = self._raft
        if raft.role is not Role.LEADER or raft.transferee != NO_NODE:
            return
        able = {
            node: each for node, each in raft.progress.items() if each.recent_active and node in raft.members.voters
        }
        able.pop(raft.id, None)
        if able:
            raft.transfer_leadership(max(able, key=lambda node: (able[node].match_index, -node)))

    def described(self, envelope: Envelope, *, busy: bool) -> bool:
        """A peer has told of its newest snapshot: fetch it, if the log here can make up for what it lacks.

        `busy`: files of another snapshot are on their way. Returns whether it is being fetched.
        """
        raft, message = self._raft, envelope.message
        if not self._rebuilder.expects(message):
            return False
        useful = not message.reject and message.log_index + 1 >= raft.log.first_index
        if busy:
            self._rebuilder.rest()
        elif not useful:
            self._rebuilder.too_old(raft.term)
        else:
            info = described(self._group, envelope)
            self._rebuilder.found()
            self._transfer.fetching.want(message, info, rebuild=True)
            return True
        return False

    def take_rebuild(self, committed_end: int) -> RebuildJob | None:
        """The job that builds the machine anew, if a snapshot for that is here and all of it is known to be committed here.

        Parameters
        ----------
        committed_end
            Behind the last entry that may be applied.
        """
        info, raft = self.source, self._raft
        if info is None or self._machine is None or info.index >= committed_end:
            return None
        if info.index + 1 < raft.log.first_index:
            # The log has gone on: a newer snapshot is needed.
            self.source = None
            self._rebuilder.rest()
            return None
        return RebuildJob(self._store, self._machine, info, self._log, raft.applied_index)

    def rebuilt(self, job: RebuildJob) -> bool:
        """`job` has run. Returns whether the machine is further than it was."""
        self.source = None
        if job.error is not None:
            if isinstance(job.error, CorruptionError):
                # A file that was here before, and that nobody has read since: the next time it is fetched, too.
                self._store.contents.suspect(job.error)
            self._rebuilder.rest()
            return False
        self.stalled = None
        return job.info.index > job.applied_index
