"""Work that a driver hands out because it may take long: applying entries, and everything about files of snapshots.

Rule 1: a job is made and finished by the thread that owns the driver, and run in between by any one thread. While it runs
it touches nothing of the driver's: only the log (which may be read by several threads), the machine's writing side and
files of its own.
Rule 2: of one group at most one job that touches the machine and one that touches files of snapshots are out at a time, so
the machine sees the entries in order and by one thread.
Rule 3: an error that a job keeps has no traceback: its frames would hold what the job worked on, and files would stay for it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

import pyarrow as pa

from marble._core.raft import entry_span, membership_changes, payload_at
from marble.config.members import decode_members
from marble.errors import CorruptionError, ProtocolError, UnavailableError, check
from marble.logstore.incoming import Piece, RemoteFile
from marble.logstore.snapshot_file import SnapshotInfo
from marble.logstore.snapshots import SnapshotStore
from marble.model.machine import FileRef, HealingMachine, MachineState, Pace, Result, StateMachine, StoredMachine
from marble.types import HardState, Members, SnapshotMeta

APPLY_BYTES_MAX: Final = 16 * 1024 * 1024
"""How much of the log one call of apply gets at most: bounds the memory of a replay."""

NEVER: Final = 2**63
"""More than any index or number of bytes."""


class EntrySource(Protocol):
    """Reads entries, as `marble.logstore.log.Log.read` does."""

    def read(self, group: int, first: int, end: int, bytes_max: int) -> pa.RecordBatch: ...


class Log(EntrySource, Protocol):
    """What the driver needs of the durable log (`marble.logstore.log.Log` offers more)."""

    def append(self, group: int, hard_state: HardState | None, entries: pa.RecordBatch | None) -> None: ...

    def start_after(self, group: int, index: int, term: int, hard_state: HardState | None = None) -> None: ...

    def sync(self) -> None: ...

    def purge(self) -> int: ...


@dataclass(frozen=True, slots=True)
class MembershipApplied:
    """Entry ``index`` made the group consist of ``members``, who are reached at ``endpoints``."""

    index: int
    members: Members
    endpoints: Mapping[int, str]


@dataclass(frozen=True, slots=True)
class Due:
    """When the state is to be captured: after entry ``index``, once ``nbytes`` more of the log were applied, or when ``full``."""

    index: int = NEVER
    nbytes: int = NEVER
    full: Callable[[], bool] | None = None


class ApplyJob:
    """Committed entries on their way into the machine: as many of ``[first, end)`` as one call of apply takes.

    None at all if ``first == end``: then only a capture is due. `may_stall`: somebody heals damaged files of the machine.
    """

    def __init__(
        self,
        group: int,
        log: EntrySource,
        machine: StateMachine,
        first: int,
        end: int,
        nbytes: int,
        due: Due,
        may_stall: bool,
    ) -> None:
        self.group = group
        self.first = first
        # The state is captured exactly where it is due: replicas that flush at the same entries have the same files.
        self.end = due.index + 1 if first <= due.index < end else end
        self.nbytes = nbytes
        """At least as many bytes as the entries have that one call takes."""
        self.applied_bytes = 0
        self.results: Sequence[Result] = ()
        """Of the entries from `first` on that were applied."""
        self.memberships: list[MembershipApplied] = []
        self.state: MachineState | None = None
        """The state behind the last entry, if that was due."""
        self.stalled: CorruptionError | None = None
        """The machine needs a file that is damaged: nothing was applied, and the same is to be tried when it is healed."""
        self._log = log
        self._machine = machine
        self._due = due
        self._may_stall = may_stall

    def run(self) -> None:
        """Read the entries and apply them. Raises what the log or the machine raises: the node must then stop."""
        if self.first < self.end:
            batch = self._log.read(self.group, self.first, self.end, APPLY_BYTES_MAX)
            try:
                results = self._machine.apply(batch)
            except CorruptionError as error:
                if not (self._may_stall and isinstance(self._machine, HealingMachine) and self._machine.blame(error)):
                    raise
                self.stalled = error
                return
            check(len(results) == batch.num_rows, "apply must answer every entry")
            for index in membership_changes(batch):
                payload = payload_at(batch, index - self.first)
                self.memberships.append(MembershipApplied(index, *decode_members(payload)))
            self.applied_bytes, self.results = entry_span(batch).bytes, results
        due = self._due
        reached = self._machine.applied_index >= due.index or self.applied_bytes >= due.nbytes
        if reached or (due.full is not None and due.full()):
            self.state = self._machine.capture()


class RestoreJob:
    """A snapshot from the leader takes the place of the machine's state."""

    def __init__(self, store: SnapshotStore, machine: StateMachine, info: SnapshotInfo) -> None:
        self.group = info.group
        self.nbytes = info.nbytes
        self.info = info
        self._store = store
        self._machine = machine

    def run(self) -> None:
        """Raises CorruptionError if the file is not what it was: the node must then stop.

        A file that it refers to, and that was here before, may be damaged, and nobody has read it since: that can be healed.
        """
        try:
            self._machine.restore(self.info.index, self._store.read(self.info))
        except CorruptionError:
            if not isinstance(self._machine, HealingMachine):
                raise
            self._machine.salvage(self.info.index, self._store.read(self.info))


class RebuildJob:
    """A peer's snapshot, which was fetched, and entries of the log take the place of a machine's state, of which files are damaged.

    - ``applied_index`` of the machine before. If the snapshot is older, it is the same after; if not, the snapshot's index.
    """

    def __init__(
        self, store: SnapshotStore, machine: HealingMachine, info: SnapshotInfo, log: Log, applied: int
    ) -> None:
        self.group = info.group
        self.nbytes = NEVER
        self.info = info
        self.applied_index = applied
        self.error: Exception | None = None
        """Why that could not be. All is as before."""
        self._store = store
        self._machine = machine
        self._log = log

    def run(self) -> None:
        """Raises nothing that a disk or a damaged file could cause."""
        try:
            self._machine.rebuild(self.info.index, self._store.incoming.received(self.info), self._entries())
        except (OSError, UnavailableError, CorruptionError) as error:
            self.error = error

    def _entries(self) -> Iterator[pa.RecordBatch]:
        # A call of apply that ended half way may have shown more than it answered.
        first, last = self.info.index + 1, self._machine.applied_index
        while first <= last:
            batch = self._log.read(self.group, first, last + 1, APPLY_BYTES_MAX)
            first += batch.num_rows
            yield batch


class WriteJob:
    """A captured state becomes a snapshot's file."""

    def __init__(
        self,
        group: int,
        store: SnapshotStore,
        meta: SnapshotMeta,
        endpoints: Mapping[int, str],
        state: MachineState,
        pace: Pace | None,
    ) -> None:
        self.group = group
        self.meta = meta
        self.error: Exception | None = None
        """Why there is no snapshot, if there is none. All else is as before."""
        self._store = store
        self._endpoints = endpoints
        self._state: MachineState | None = state
        self._pace = pace
        self._given_up = False

    def give_up(self) -> None:
        """End `run` soon, without a snapshot. May be called on another thread."""
        self._given_up = True

    def run(self) -> None:
        """Write the file, which takes long, then remove those that it supersedes."""
        state, self._state = self._state, None  # What it holds of memory goes when the file is written.
        assert state is not None
        try:
            self._store.write(self.meta, self._endpoints, state.batches(self._wait), self._wait, renew=True)
            self._store.prune(self.meta.index)
        except (OSError, UnavailableError) as error:
            self.error = error.with_traceback(None)

    def _wait(self, nbytes: int) -> None:
        if self._given_up:
            raise UnavailableError("something more urgent is to be done with snapshots")
        if self._pace is not None:
            self._pace(nbytes)


class ReceiveJob:
    """Writes `pieces` of `file`, and completes it if they were the last. Without pieces it only finds out how much is there.

    Afterwards ``error`` says why it failed, or ``missing`` lists the table files that a snapshot still needs, or the file has
    ``arrived``, or ``offset`` is where the next piece starts.

    Parameters
    ----------
    healed
        Called with the name of a table file that has arrived. It may replace a corrupt one that the machine waits for.
    adopt
        As in `marble.replica.fetcher.Fetch`.
    """

    def __init__(
        self,
        store: SnapshotStore,
        file: RemoteFile,
        pieces: Sequence[Piece] = (),
        healed: Callable[[str], None] | None = None,
        *,
        adopt: bool = True,
    ) -> None:
        self.group = store.group
        self.file = file
        self.offset = 0
        self.missing: list[FileRef] = []
        self.arrived = False
        self.error: Exception | None = None
        self._incoming = store.incoming
        self._pieces = pieces
        self._healed = healed
        self._adopt = adopt

    def run(self) -> None:
        """Raises nothing that a full disk or a wrong piece could cause."""
        pieces, self._pieces = self._pieces, ()
        try:
            self.offset = self._incoming.receive(self.file, pieces)
            self.arrived = self.offset == self.file.nbytes and self._complete()
        except (OSError, ProtocolError, CorruptionError, UnavailableError) as error:
            self.error = error.with_traceback(None)
        if isinstance(self.error, OSError):
            with contextlib.suppress(OSError):  # The disk may need the space.
                self._incoming.discard_snapshot()

    def _complete(self) -> bool:
        if isinstance(self.file, FileRef):
            if self._healed is not None:
                self._healed(self.file.name)
            return True
        self.missing = self._incoming.missing(self.file)
        if self.missing:
            return False
        self._incoming.discard_tables()
        if self._adopt:
            self._incoming.adopt(self.file)
        return True


class CollectJob:
    """Files that neither the machine nor a snapshot needs go, and what has arrived of a snapshot that nobody offers any more."""

    def __init__(self, group: int, store: SnapshotStore, machine: StoredMachine) -> None:
        self.group = group
        self.error: Exception | None = None
        self._store = store
        self._machine = machine

    def run(self) -> None:
        """Raises nothing that a failing disk or a damaged snapshot could cause: then all of them stay."""
        try:
            self._store.incoming.discard_snapshot()
            self._store.incoming.discard_tables()
            self._machine.collect(self._store.kept)
        except (OSError, CorruptionError, UnavailableError) as error:
            self.error = error.with_traceback(None)


class CompactJob:
    """Files of a machine become fewer, by one step."""

    def __init__(self, group: int, machine: StoredMachine, pace: Pace | None) -> None:
        self.group = group
        self.error: Exception | None = None
        """Why that could not be. All is as before."""
        self._machine = machine
        self._pace = pace

    def run(self) -> None:
        """Raises nothing that a full or damaged disk could cause: compacting can wait."""
        try:
            self._machine.compact(self._pace)
        except (OSError, UnavailableError, CorruptionError) as error:
            self.error = error.with_traceback(None)


class ScrubJob(CompactJob):
    """One file of a machine is read through and checked.

    - ``name``: which it was; empty behind the last one. ``files``: how many there are. ``damage``: what is wrong with it, if anything.
    - ``snapshot_damage``: the same of the newest snapshot in `store`, which is read before the first file.
    """

    def __init__(
        self,
        group: int,
        machine: StoredMachine,
        healing: HealingMachine,
        store: SnapshotStore | None,
        after: str,
        pace: Pace | None,
    ) -> None:
        super().__init__(group, machine, pace)
        self.name = ""
        self.files = 0
        self.damage: CorruptionError | None = None
        self.snapshot_damage: CorruptionError | None = None
        self._healing = healing
        self._store = store
        self._after = after

    def run(self) -> None:
        """Raises nothing: what is wrong with a file is the machine's to know from then on."""
        try:
            if self._store is not None and not self._after:
                self.snapshot_damage = self._store.newest_damage()
            self.name, self.files, self.damage = self._healing.scrub(self._after, self._pace)
        except (OSError, UnavailableError) as error:
            self.error = error


MachineJob = ApplyJob | RestoreJob | RebuildJob
FileJob = WriteJob | ReceiveJob | CollectJob
