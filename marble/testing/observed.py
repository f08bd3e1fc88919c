"""The node's log and tables, each with a witness beside it that holds them to the invariants.

Rule 1: what is observed is done first, exactly as in production; then the witness looks.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any, Protocol

import pyarrow as pa

from marble._core.raft import membership_changes, payload_at
from marble.config.members import decode_members
from marble.errors import CorruptionError
from marble.logstore.log import Log
from marble.lsm.files import TableFiles
from marble.lsm.machine import TableMachine
from marble.lsm.store import CompactionTask, IndexTask, StorePolicy
from marble.model.machine import Result
from marble.node.pending_requests import PendingRequests
from marble.replica.futures import Committed
from marble.testing import invariants
from marble.testing.ledger import ExpectedLog, Ledger
from marble.testing.model import Model
from marble.types import HardState, Role


class ObservedLog:
    """A node's `Log`. Writes to groups that have a ledger are recorded there and checked."""

    def __init__(self, log: Log, node: int, ledgers: dict[int, Ledger]) -> None:
        self._log = log
        self._node = node
        self._ledgers = ledgers

    def __getattr__(self, name: str) -> Any:
        return getattr(self._log, name)

    def append(self, group: int, hard_state: HardState | None, entries: pa.RecordBatch | None) -> None:
        """Observe and pass on."""
        invariants.hold(entries is None, "entries of a running group are written by its replicator")
        self._log.append(group, hard_state, None)
        if (ledger := self._ledgers.get(group)) is not None:
            ledger.expected_logs[self._node].append(hard_state)

    def begin_entries(self, entries: pa.RecordBatch) -> None:
        """A replicator is about to write `entries`."""
        if (ledger := self._ledgers.get(entries["group"][0].as_py())) is not None:
            expected_log = ledger.expected_logs[self._node]
            first, terms = entries["index"][0].as_py(), entries["term"].to_pylist()
            invariants.log_matching(ledger, expected_log, self._node, first, terms, entries["checksum"].to_pylist())
            invariants.hold(terms[-1] <= expected_log.hard_state.term, "entries are written before their term")
            expected_log.begin_entries(first, terms)

    def end_entries(self, entries: pa.RecordBatch) -> None:
        """They are durable."""
        if (ledger := self._ledgers.get(entries["group"][0].as_py())) is not None:
            ledger.expected_logs[self._node].end_entries()

    def start_after(self, group: int, index: int, term: int, hard_state: HardState | None = None) -> None:
        """Observe and pass on."""
        self._log.start_after(group, index, term, hard_state)
        if (ledger := self._ledgers.get(group)) is not None:
            invariants.snapshot_is_committed(ledger, self._node, index, term)
            ledger.expected_logs[self._node].start_after(hard_state, ledger.committed[:index])

    def end_group(self, group: int) -> None:
        """Observe and pass on."""
        if (ledger := self._ledgers.get(group)) is not None:
            ledger.expected_logs[self._node].ended = True
        self._log.end_group(group)

    def sync(self) -> None:
        """Observe and pass on."""
        self._log.sync()
        for ledger in self._ledgers.values():
            if (expected_log := ledger.expected_logs.get(self._node)) is not None:
                expected_log.settle()

    def check_recovered(self) -> None:
        """Check that everything durable has survived, and record what the log holds now."""
        for group, ledger in self._ledgers.items():
            expected_log = ledger.expected_logs.get(self._node)
            if expected_log is None or expected_log.ended:
                continue
            found = self._log.groups.get(group)
            hard_state = found.hard_state if found else HardState()
            terms: list[int] = []
            if found:
                behind = found.term_index.span(found.first_index, found.last_index + 1).terms()
                terms = [*ledger.committed[: found.purged_index], *behind]
            invariants.durable_survives(expected_log, self._node, hard_state, terms)
            ledger.expected_logs[self._node] = ExpectedLog(hard_state, terms, list(terms))


class EntryWitness(Protocol):
    """Is told of each entry when it is applied for the first time."""

    index: int

    def apply(self, kind: int, table: int, data: pa.Buffer, time_us: int, result: Result) -> None: ...


class ObservedMachine(TableMachine):
    """The node's tables."""

    def __init__(
        self,
        ledger: Ledger | None,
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
        self.check_core: Callable[[], None] = lambda: None
        """One thread may commit entries and apply them at once, so the commit is checked first."""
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

    def witness_inline(self, entries: pa.RecordBatch, results: list[tuple[int, int]]) -> None:
        """The thread that committed `entries` has applied the first of them."""
        self._witness(entries, [Result(value, index=index) for value, index in results])

    def _witness(self, entries: pa.RecordBatch, results: list[Result]) -> None:
        """The first of `entries` gave `results`."""
        if not results or self._ledger is None:
            return
        self.check_core()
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
    """One group at one node, from when a process opens it until the process or the group ends."""

    def __init__(self, requests: PendingRequests, ledger: Ledger | None) -> None:
        driver = requests.driver
        assert isinstance(driver.machine, ObservedMachine)
        assert driver.snapshots is not None
        self.group = driver.group
        self.driver = driver
        self.raft = driver.raft
        self.machine = driver.machine
        self.ledger = ledger
        self.requests = requests
        self.pending = requests.pending
        self.snapshots = driver.snapshots.store
        self.last_fill: Future[Committed] | None = None
        """Of the latest rows that a split has proposed here."""
        self._checked = (0, 0)
        """Term and index of the last entry that `check_own_entries` has seen."""

    def check_own_entries(self) -> None:
        """Check the entries that this node has appended as leader since the last call."""
        raft, replicator = self.raft, self.driver.replicator
        if self.ledger is None or raft.role is not Role.LEADER or self._checked == (raft.term, raft.last_index):
            return
        first = self._checked[1] + 1 if self._checked[0] == raft.term else replicator.noop_index
        self._checked = raft.term, raft.last_index
        entries = replicator.buffered(first, raft.last_index + 1)
        assert entries is not None
        first = entries["index"][0].as_py()
        invariants.log_time_follows_a_majority(self.ledger, raft, entries["time_us"][-1:].to_pylist())
        for index in membership_changes(entries):
            members, _ = decode_members(payload_at(entries, index - first))
            invariants.membership_changes_one_at_a_time(self.ledger, raft, index, raft.term, members)

    def path(self, name: str) -> str:
        """Where the file of a table is."""
        return self.snapshots.contents.path(name)
