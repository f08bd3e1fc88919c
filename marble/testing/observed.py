"""The node's log and tables, each with a witness beside it that holds them to the invariants.

Rule 1: what is observed is done first, exactly as in production; then the witness looks.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Protocol

import pyarrow as pa

from marble._core.raft import Proposal, membership_changes, payload_at
from marble.config.members import decode_members
from marble.errors import CorruptionError
from marble.logstore.log import Log
from marble.logstore.snapshots import SnapshotStore
from marble.lsm.files import TableFiles
from marble.lsm.machine import TableMachine
from marble.lsm.store import CompactionTask, IndexTask, StorePolicy
from marble.model.machine import Result
from marble.raft.core import Raft
from marble.replica.driver import Driver
from marble.replica.futures import Committed, PendingFutures
from marble.testing import invariants
from marble.testing.ledger import Ledger
from marble.testing.model import Model
from marble.types import INDEX_MAX, HardState, Role


class ObservedLog:
    """A `marble.replica.jobs.Log`."""

    def __init__(self, log: Log, node: int, ledgers: dict[int, Ledger], core: Callable[[int], Raft | None]) -> None:
        self._log = log
        self._node = node
        self._ledgers = ledgers
        self._core = core
        self.read = log.read
        self.first_index = log.first_index
        self.purge = log.purge
        self.room = log.room

    @property
    def purges_on(self) -> bool:
        return self._log.purges_on

    def append(self, group: int, hard_state: HardState | None, entries: pa.RecordBatch | None) -> None:
        """Observe and pass on."""
        self._log.append(group, hard_state, entries)
        ledger = self._ledgers[group]
        expected_log = ledger.expected_logs[self._node]
        if entries is None:
            expected_log.append(hard_state, 0, [])
            return
        first = entries.column("index")[0].as_py()
        terms = entries.column("term").to_pylist()
        invariants.log_matching(ledger, expected_log, self._node, first, terms, entries.column("checksum").to_pylist())
        expected_log.append(hard_state, first, terms)
        core = self._core(group)
        if core is not None:
            if core.role is Role.LEADER and terms[-1] == core.term:
                invariants.log_time_follows_a_majority(ledger, core, entries.column("time_us")[-1:].to_pylist())
            for index in membership_changes(entries):
                members, _ = decode_members(payload_at(entries, index - first))
                invariants.membership_changes_one_at_a_time(ledger, core, index, terms[index - first], members)

    def extend(self, group: int, entries: pa.RecordBatch) -> None:
        """Observe and pass on."""
        known = self._log.last_index(group)
        self._log.extend(group, entries)
        first = entries.column("index")[0].as_py()
        if first <= known:
            return
        terms = entries.column("term").to_pylist()
        ledger = self._ledgers[group]
        expected_log = ledger.expected_logs[self._node]
        invariants.log_matching(ledger, expected_log, self._node, first, terms, entries.column("checksum").to_pylist())
        expected_log.extend(first, terms)

    def reclaim(self, group: int, given: int, last: int = INDEX_MAX) -> None:
        """Observe and pass on."""
        self._log.reclaim(group, given, last)
        self._ledgers[group].expected_logs[self._node].reclaim(given, last)

    def start_after(self, group: int, index: int, term: int, hard_state: HardState | None = None) -> None:
        """Observe and pass on."""
        self._log.start_after(group, index, term, hard_state)
        ledger = self._ledgers[group]
        invariants.snapshot_is_committed(ledger, self._node, index, term)
        ledger.expected_logs[self._node].start_after(hard_state, ledger.committed[:index])

    def sync(self) -> None:
        """Observe and pass on."""
        self._log.sync()
        for ledger in self._ledgers.values():
            ledger.expected_logs[self._node].settle()


class EntryWitness(Protocol):
    """Is told of each entry when it is applied for the first time."""

    index: int

    def apply(self, kind: int, table: int, data: pa.Buffer, time_us: int, result: Result) -> None: ...


class ObservedMachine(TableMachine):
    """The node's tables."""

    def __init__(
        self,
        ledger: Ledger,
        node: int,
        model: Model | None = None,
        files: TableFiles | None = None,
        policy: StorePolicy | None = None,
        retention: int = 0,
        witnesses: Sequence[EntryWitness] = (),
    ) -> None:
        super().__init__(files=files, policy=policy, retention=retention)
        self._ledger = ledger
        self._node = node
        self._witnesses = witnesses
        self.model = model
        self._prepared: CompactionTask | IndexTask | None = None

    def apply(self, entries: pa.RecordBatch) -> list[Result]:
        """Observe and pass on."""
        try:
            results = super().apply(entries)
        except CorruptionError:
            if self._begun is not None:
                # Some of what was done before the damaged file was needed may be read already.
                first, results = self._begun
                self._witness(entries, results[: max(0, self.applied_index + 1 - first)])
            raise
        self._witness(entries, results)
        return results

    def _witness(self, entries: pa.RecordBatch, results: list[Result]) -> None:
        """The first of `entries` gave `results`."""
        if not results:
            return
        entries = entries.slice(0, len(results))
        first = entries.column("index")[0].as_py()
        names = ("term", "checksum", "session", "sequence")
        columns = [entries.column(name).to_pylist() for name in names]
        invariants.state_machine_safety(self._ledger, self._node, first, columns[0], columns[1], results)
        for index in membership_changes(entries):
            members, _ = decode_members(payload_at(entries, index - first))
            self._ledger.note_membership(index, members)
        invariants.exactly_once(self._ledger, first, columns[2], columns[3], results)
        invariants.lines_keep_their_order(self._ledger, first, columns[2], columns[3])
        invariants.certain_takes_effect(self._ledger, first, columns[0], results)
        kinds, tables, times = (entries.column(name).to_pylist() for name in ("kind", "table", "time_us"))
        if self.model is not None:
            for row in range(self.model.index + 1 - first, len(results)):
                data = payload_at(entries, row)
                self.model.apply(kinds[row], tables[row], data, times[row], results[row], self)
        for witness in self._witnesses:
            for row in range(witness.index + 1 - first, len(results)):
                data = payload_at(entries, row)
                witness.apply(kinds[row], tables[row], data, times[row], results[row])

    def prepare(self) -> None:
        """Plan the next compaction now, and let other things happen before it is carried out."""
        self._prepared = self._prepared or super().plan_compaction()

    def plan_compaction(self) -> CompactionTask | IndexTask | None:
        """What was prepared, if anything was."""
        prepared, self._prepared = self._prepared, None
        return prepared or super().plan_compaction()

    @property
    def oldest_index(self) -> int:
        """The first entry after which the state is kept."""
        return self._history.oldest_index


class GroupReplica:
    """One group at one node, in one life."""

    __slots__ = ("driver", "ledger", "machine", "offers", "pending", "raft", "snapshots")

    def __init__(
        self,
        driver: Driver,
        machine: ObservedMachine,
        ledger: Ledger,
        pending: PendingFutures,
        snapshots: SnapshotStore,
    ) -> None:
        self.driver = driver
        self.raft = driver.raft
        self.machine = machine
        self.ledger = ledger
        self.pending = pending
        self.snapshots = snapshots
        self.offers: list[tuple[Proposal, Future[Committed]]] = []

    def path(self, name: str) -> str:
        """Where the file of a table is."""
        return self.snapshots.contents.path(name)
