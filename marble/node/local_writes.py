"""Small writes of the process that a node runs in, on their way to its log.

One that is waited for is appended on its caller's own thread, while the log is lent to `marble.fast_path`. Those that nobody waits for are
gathered until the engine has time for them, and share an entry.

Rule 1: what a thread writes keeps its order. Whatever is offered to the engine comes after what was gathered before, and what is written
here only while nothing waits for the engine.
Rule 2: only writes that applying cannot refuse for their own sake (`marble._core.plain`): what shares an entry shares its fate.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from typing import NamedTuple

import pyarrow as pa

from marble._core.plain import free_table, given_as, is_as_given, is_free, plain_keys
from marble._core.plain_table import PlainTable
from marble.errors import MarbleError, OutcomeUnknownError, UsageError
from marble.lsm.machine import TableMachine
from marble.model.schema import TableInfo
from marble.node.node import GROUP, Node
from marble.runtime.settling import is_completing


class _Known(NamedTuple):
    """A ``table`` when entry ``at`` had been applied, and what kernels could take for it then: ``rows``, and ``keys`` to be deleted."""

    at: int
    table: TableInfo | None
    rows: PlainTable | None
    keys: PlainTable | None


class LocalWriter:
    """Writes into one table from this process, where there is a shorter way than through an entry and a future for each. Thread-safe.

    `check_open` raises if the database was closed.
    """

    def __init__(
        self, node: Node, group: int, machine: TableMachine, table: TableInfo, check_open: Callable[[], None]
    ) -> None:
        self._node = node
        self._group = group
        self._inbox = node.inbox
        self._entry_bytes_max = node.options.entry_bytes_max
        self._check_open = check_open
        self._machine = machine
        self._id = table.id
        self._gathered = free_table(table)
        """For writes that are answered when they have been applied."""
        self._known = _Known(0, None, None, None)

    def write_async(self, batch: object, awaited: bool) -> Future[int] | None:
        """The future of the index at which `batch` is written; None if it must go another way."""
        if self._gathered is None or self._group != GROUP:
            return None
        gathered = self._inbox.gathered
        if gathered is not None and (future := gathered.add(self._gathered, batch, awaited)) is not None:
            return future
        self._check_open()
        return self._node.gather(self._gathered, batch, awaited)

    def write(self, batch: pa.RecordBatch, timeout_s: float) -> int:
        """Write `batch`, of the table's columns; returns the index, or 0 if it must go another way.

        Raises as `marble.database.Table.write`.
        """
        known = self._known
        return self._change(known.rows, known.at, batch, timeout_s)

    def delete(self, keys: pa.RecordBatch, timeout_s: float) -> int:
        known = self._known
        return self._change(known.keys, known.at, keys, timeout_s)

    def _change(self, plain: PlainTable | None, known_at: int, batch: pa.RecordBatch, timeout_s: float) -> int:
        replicator = self._node.replicator(self._group)
        if replicator is None or self._inbox.has_offers or self._node.lacks_space:
            return 0
        if is_completing() and self._is_held():
            return 0
        written = None if plain is None else replicator.write(plain, self._entry_bytes_max, known_at, batch)
        if written is None:
            self._look()
            return 0
        index, term, committed = written
        if not committed:
            return self._await(index, term, timeout_s)
        return index

    def _is_held(self) -> bool:
        """Whether the engine holds the fast path, as it may while it calls back who is refused. On its thread."""
        lending = self._node.requests(self._group).driver.lending
        return lending is not None and lending.held

    def _look(self) -> None:
        """See what the table takes now, for the writes that come: rows of it may be held by now, or keys have moved."""
        known, applied = self._known, self._machine.applied_index  # First: the table is then as it was there, or later.
        if applied == known.at:
            return
        try:
            table = self._machine.table(self._id)
        except UsageError:
            return  # The usual way tells the caller.
        if table is known.table:
            self._known = known._replace(at=applied)
        else:
            rows = given_as(table, table.as_of(self._id)) if is_free(table) and is_as_given(table) else None
            self._known = _Known(applied, table, rows, plain_keys(table))

    def _await(self, index: int, term: int, timeout_s: float) -> int:
        unknown = f"entry {index} of term {term} was not decided in time: it may still take effect"
        try:
            outcome = self._node.outcome_of(index, term, self._group)
        except MarbleError as error:
            raise OutcomeUnknownError(unknown) from error
        try:
            return outcome.result(timeout_s).index
        except TimeoutError as error:
            raise OutcomeUnknownError(unknown) from error
