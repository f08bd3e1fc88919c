"""Small writes of the process that a node runs in.

A caller that waits submits its write to the group's replicator on its own thread. Writes that no caller waits for are
batched until the engine takes them, and may share an entry.

Invariant: the writes of one thread keep their order. So a write is submitted here only while none waits for the engine.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Final, NamedTuple

import pyarrow as pa

from marble._core.node import Replicator, write_local
from marble._core.plain import checked_keys, checked_table, free_table
from marble._core.rows import PlainTable
from marble.database.window import failed, nothing_done
from marble.errors import MovedError, NotLeaderError, UnavailableError, UsageError
from marble.lsm.machine import TableMachine
from marble.model.partitioning import FIRST_GROUP
from marble.model.requests import TableChange
from marble.model.schema import TableInfo
from marble.node.node import Node
from marble.node.pending_requests import PendingRequests
from marble.runtime.settling import is_completing
from marble.runtime.threads import are_greenlets
from marble.types import EntryKind

KNOWN_MAX: Final = 1024
"""So many tables are kept in mind for transactions; then all are looked at anew, and those that were dropped are forgotten."""


class _Known(NamedTuple):
    """A ``table``, and what validates the ``rows`` that are written into it and the ``keys`` that are deleted."""

    table: TableInfo | None
    rows: PlainTable | None
    keys: PlainTable | None


_UNKNOWN: Final = _Known(None, None, None)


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
        return self._change(self._look().rows, batch, timeout_s)

    def delete(self, keys: pa.RecordBatch, timeout_s: float) -> int:
        return self._change(self._look().keys, keys, timeout_s)

    def change_each(
        self, kind: EntryKind, parts: Sequence[tuple[LocalWriter, pa.RecordBatch]], timeout_s: float
    ) -> list[Future[int] | None]:
        """See `marble.database.backend.PartWriter`. The futures have ended."""
        entries = {}
        for writer, batch in parts:
            table = writer._look().rows if kind is EntryKind.WRITE else writer._look().keys
            if table is not None and writer._node is self._node and (taker := _taker(self._node, writer._requests)):
                entries[writer] = taker, ((table, batch),)
        replies = write_local(entries.values(), self._node.options.entry_bytes_max, timeout_s)
        by_writer = dict(zip(entries, replies, strict=True))
        return [_ended(by_writer.get(writer), UnavailableError) for writer, _ in parts]

    def _look(self) -> _Known:
        known = self._known = _look(self._machine, self._id, self._known)
        return known

    def _change(self, table: PlainTable | None, batch: pa.RecordBatch, timeout_s: float) -> int:
        if table is None or (taker := _taker(self._node, self._requests)) is None:
            return 0
        [reply] = write_local([(taker, ((table, batch),))], self._node.options.entry_bytes_max, timeout_s)
        if isinstance(reply, int):
            return reply
        if reply is None or isinstance(reply, NotLeaderError | MovedError):
            return 0
        raise reply


class LocalTransactions:
    """Transactions of this process that only write and delete rows of one group, on the way of `LocalWriter.write`. Thread-safe."""

    def __init__(self, node: Node, requests: PendingRequests, machine: TableMachine) -> None:
        self._node = node
        self._requests = requests
        self._machine = machine
        self._known: dict[int, _Known] = {}

    def make(self, changes: Sequence[TableChange], timeout_s: float) -> Future[int] | None:
        """The finished future of their index. None: nothing was written; use the general path."""
        if len(self._known) >= KNOWN_MAX:
            self._known = {}
        parts = []
        for change in changes:
            if change.kind not in (EntryKind.WRITE, EntryKind.DELETE):
                return None
            id_ = change.table.id
            known = self._known[id_] = _look(self._machine, id_, self._known.get(id_, _UNKNOWN))
            if (plain := known.rows if change.kind is EntryKind.WRITE else known.keys) is None:
                return None
            parts.append((plain, change.batch))
        if (taker := _taker(self._node, self._requests)) is None:
            return None
        [reply] = write_local([(taker, parts)], self._node.options.entry_bytes_max, timeout_s)
        return _ended(reply)


def _ended(reply: int | Exception | None, *retried: type[Exception]) -> Future[int] | None:
    """The future of a reply; None if nothing was written, and the general path is to try."""
    if reply is None or isinstance(reply, (NotLeaderError, MovedError, *retried)):
        return None
    return nothing_done(reply) if isinstance(reply, int) else failed(reply)


def _look(machine: TableMachine, id_: int, known: _Known) -> _Known:
    """What the table takes now in the schema version `id_`: its range of keys may have changed."""
    try:
        table = machine.unlocked_table(id_)
    except UsageError:
        return _UNKNOWN  # The general path tells the caller.
    if table is known.table:
        return known
    if table.partitioning is not None:
        return _UNKNOWN
    written = table.as_of(id_)
    return _Known(table, checked_table(written, table), checked_keys(written))


def _taker(node: Node, requests: PendingRequests) -> Replicator | None:
    """The replicator to which this thread may submit a write now."""
    # The engine may have to admit or apply the write, so its own thread and greenlets must not wait natively.
    if not requests.leading_term or node.inbox.has_offers or node.lacks_space or is_completing() or are_greenlets():
        return None
    return requests.driver.replicator
