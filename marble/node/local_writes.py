"""Small writes of the process that a node runs in, on their way to its log.

One that is waited for, a transaction of such, or the parts of one for several partitions, are appended by their caller, or by another one
who waits with him, while the log is lent to `marble.fast_path`. Those that nobody waits for are gathered until the engine has time for
them. Either kind may share an entry with others of its kind.

Rule 1: what a thread writes keeps its order. Whatever is offered to the engine comes after what was gathered before, and what is written
here only while nothing waits for the engine.
Rule 2: only writes that applying cannot refuse for their own sake (`marble._core.plain`) share an entry, and so its fate, or are answered
before they are applied.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from operator import attrgetter
from typing import Final, NamedTuple

import pyarrow as pa

from marble._core.net import Replicator, write_own
from marble._core.plain import free_table, given_as, is_free, plain_keys
from marble._core.rows import PlainTable
from marble.database.window import failed, nothing_done, outcome
from marble.errors import MarbleError, NotLeaderError, UnavailableError, UsageError
from marble.lsm.machine import TableMachine
from marble.model.partitioning import FIRST_GROUP
from marble.model.requests import TableChange
from marble.model.schema import TableInfo
from marble.node.node import Node
from marble.node.pending_requests import PendingRequests
from marble.replica.futures import then
from marble.runtime.settling import is_completing
from marble.types import EntryKind

KNOWN_MAX: Final = 1024
"""So many tables are kept in mind for transactions; then all are looked at anew, and those that were dropped are forgotten."""

Written = tuple[int, int, bool]
"""See `marble._core.net.write_own`."""


class _Known(NamedTuple):
    """A ``table`` when entry ``at`` had been applied, and what kernels could take for it then: ``rows``, and ``keys`` to be deleted."""

    at: int
    table: TableInfo | None
    rows: PlainTable | None
    keys: PlainTable | None


_UNKNOWN: Final = _Known(0, None, None, None)


class LocalWriter:
    """Writes into one table from this process, where there is a shorter way than through an entry and a future for each. Thread-safe.

    `check_open` raises if the database was closed.
    """

    def __init__(
        self,
        node: Node,
        requests: PendingRequests,
        machine: TableMachine,
        table: TableInfo,
        check_open: Callable[[], None],
    ) -> None:
        self._node = node
        self._group = requests.driver.group
        self._inbox = node.inbox
        self._requests = requests
        self._check_open = check_open
        self._machine = machine
        self._id = table.id
        self._gathered = free_table(table) if self._group < FIRST_GROUP else None
        """For writes that are answered when they have been applied."""
        self._known = _UNKNOWN

    def write_async(self, batch: object) -> Future[int] | None:
        """The future of the index at which `batch` is written; None if it must go another way."""
        if self._gathered is None:
            return None
        gathered = self._inbox.gathered
        if gathered is not None and (future := gathered.add(self._group, self._gathered, batch)) is not None:
            return future
        self._check_open()
        return self._node.gather(self._group, self._gathered, batch)

    def write(self, batch: pa.RecordBatch, timeout_s: float) -> int:
        """Write `batch`, of the table's columns; returns the index, or 0 if it must go another way.

        Raises as `marble.database.Table.write`.
        """
        known = self._known
        return self._change(known.rows, known.at, batch, timeout_s)

    def delete(self, keys: pa.RecordBatch, timeout_s: float) -> int:
        known = self._known
        return self._change(known.keys, known.at, keys, timeout_s)

    def change_each(
        self, kind: EntryKind, parts: Sequence[tuple[LocalWriter, pa.RecordBatch]], timeout_s: float
    ) -> list[Future[int] | None]:
        """See `marble.database.backend.PartWriter`. The futures have ended."""
        deadline, entries = time.monotonic() + timeout_s, {}
        for writer, batch in parts:
            known = writer._known = _look(writer._machine, writer._id, writer._known)
            plain = known.rows if kind is EntryKind.WRITE else known.keys
            if plain is not None and writer._node is self._node and (taker := _taker(self._node, writer._group)):
                entries[writer] = taker, ((plain, batch),), known.at
        written = dict(zip(entries, write_own(entries.values(), self._node.options.entry_bytes_max), strict=True))
        return [writer._ended(written.get(writer), deadline) for writer, _ in parts]

    def _ended(self, written: Written | None, deadline: float) -> Future[int] | None:
        if written is None:
            return None
        try:
            return nothing_done(self._index_of(written, max(0.0, deadline - time.monotonic())))
        except NotLeaderError, UnavailableError:
            return None  # Nothing was written.
        except MarbleError as error:
            return failed(error)

    def _change(self, plain: PlainTable | None, known_at: int, batch: pa.RecordBatch, timeout_s: float) -> int:
        written = None if plain is None else _append(self._node, self._group, ((plain, batch),), known_at)
        if written is None:
            self._known = _look(self._machine, self._id, self._known)
            return 0
        return self._index_of(written, timeout_s)

    def _index_of(self, written: Written, timeout_s: float) -> int:
        index, term, certain = written
        return index if certain else outcome(self._requests.claim(index, term), timeout_s).index


class LocalTransactions:
    """Transactions of this process that only write and delete rows of one group, on the way of `LocalWriter.write`. Thread-safe."""

    def __init__(self, node: Node, requests: PendingRequests, machine: TableMachine) -> None:
        self._node = node
        self._group = requests.driver.group
        self._requests = requests
        self._machine = machine
        self._known: dict[int, _Known] = {}

    def make(self, changes: Sequence[TableChange]) -> Future[int] | None:
        """The future of their index, after a wait for it of a moment. None: they must go another way."""
        if len(self._known) >= KNOWN_MAX:
            self._known = {}
        known_at = self._machine.applied_index
        parts = []
        for change in changes:
            if change.kind not in (EntryKind.WRITE, EntryKind.DELETE):
                return None
            id_ = change.table.id
            known = self._known[id_] = _look(self._machine, id_, self._known.get(id_, _UNKNOWN))
            known_at = min(known_at, known.at)
            if (plain := known.rows if change.kind is EntryKind.WRITE else known.keys) is None:
                return None
            parts.append((plain, change.batch))
        written = _append(self._node, self._group, tuple(parts), known_at)
        if written is None:
            return None
        index, term, certain = written
        return nothing_done(index) if certain else then(self._requests.claim(index, term), attrgetter("index"))


def _look(machine: TableMachine, id_: int, known: _Known) -> _Known:
    """What a table takes now: rows of it may be held by now, or keys have moved."""
    applied = machine.applied_index  # First: the table is then as it was there, or later.
    if applied == known.at:
        return known
    try:
        table = machine.table(id_)
    except UsageError:
        return _UNKNOWN  # The usual way tells the caller.
    if table is known.table:
        return _Known(applied, table, known.rows, known.keys)
    rows = given_as(table, table.as_of(id_)) if is_free(table) else None
    return _Known(applied, table, rows, plain_keys(table))


def _append(
    node: Node, group: int, changes: tuple[tuple[PlainTable, pa.RecordBatch], ...], known_at: int
) -> Written | None:
    taker = _taker(node, group)
    return None if taker is None else write_own([(taker, changes, known_at)], node.options.entry_bytes_max)[0]


def _taker(node: Node, group: int) -> Replicator | None:
    """Who may be given an entry of `group` on this thread now."""
    replicator = node.replicator(group)
    if replicator is None or node.inbox.has_offers or node.lacks_space:
        return None
    # The engine may hold the fast path while it calls back who is refused.
    if is_completing() and (lending := node.requests(group).driver.lending) is not None and lending.held:
        return None
    return replicator
