"""Transactions as a user sees them."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from types import TracebackType
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from marble._core.router import Pending
from marble._core.rows import begin_alike
from marble._core.threads import mended_by
from marble.database.arguments import addition, conditions_of, watermark_us
from marble.database.blocks import Block, caller, open_block, workspace_of
from marble.database.exit_writes import note_pending
from marble.database.lease import Lease, holding
from marble.database.table import Scan, Table
from marble.database.workspace import Workspace
from marble.errors import MarbleError, UsageError
from marble.model.conditions import ConditionKind
from marble.model.requests import TableChange, TableCondition
from marble.model.schema import check_table_name
from marble.router.router import Router
from marble.types import EntryKind

type Sql = Callable[[Workspace, str, Sequence[object] | Mapping[str, object] | None, bool], pa.Table]


class Pipelines:
    """Of each thread or task, the transaction with ``wait=False`` that is pending, or whose failure it has not been told."""

    def __init__(self) -> None:
        self._last: weakref.WeakKeyDictionary[object, Workspace] = weakref.WeakKeyDictionary()

    def last(self) -> Workspace | None:
        return self._last.get(caller()) if self._last else None

    def add(self, work: Workspace, commit: Pending) -> None:
        owner = caller()
        self._last[owner] = work
        commit.then(partial(self._committed, weakref.ref(owner), work))

    def forget(self, work: Workspace | None) -> None:
        """The caller knows how `work` has ended."""
        if work is not None and self.last() is work:
            self._last.pop(caller(), None)

    def _committed(self, reference: weakref.ref[object], work: Workspace, commit: Pending) -> None:
        if commit.error is None and (owner := reference()) is not None and self._last.get(owner) is work:
            self._last.pop(owner, None)


def _demands_row(condition: TableCondition, change: TableChange) -> bool:
    """Whether `condition` asks for no less than that the row is there that `change` adds to."""
    if condition.table.id != change.table.id or condition.kind is ConditionKind.ABSENT or change.batch is None:
        return False
    return condition.batch.num_rows == 1 and begin_alike(condition.batch, change.batch, len(change.table.key))


class Transaction:
    """A serializable transaction over any tables. Leaving its ``with`` block commits it; after an error in the block nothing is written.

    Calls on tables and ``db.sql`` by the block's thread belong to it, as its own methods do. Reads see its changes. If another writer
    changes what it has read, leaving the block raises `ConditionError`; `Database.transact` retries then.

    Rows and keys are copied when they are given. Tables are given as `Table` or by name. Either all are replicated or none is.

    Attributes
    ----------
    index
        The index at which all is committed, durable on a majority, and visible; None before, and if there was nothing to do.
    """

    def __init__(
        self, router: Router, find: Callable[[str], Table], sql: Sql, pipelines: Pipelines, *, wait: bool = True
    ) -> None:
        self._router = router
        self._find = find
        self._sql = sql
        self._pipelines = pipelines
        self._waits = wait
        self._work: Workspace | None = None
        self._previous: Workspace | None = None
        self._around: Block | None = None
        self._found: dict[str, Table] = {}
        self.index: int | None = None

    def get(self, table: Table | str, key: object, *, validate: bool = True) -> dict[str, Any] | None:
        """The row with this key, or None, as `Table.get` gives it inside the block."""
        return self._table(table)._within(self._open).get(key, validate=validate)

    def get_many(
        self, table: Table | str, keys: object, columns: Sequence[str] | None = None, *, validate: bool = True
    ) -> pa.RecordBatch:
        """The rows with these keys, as `Table.get_many` gives them inside the block."""
        return self._table(table)._within(self._open).get_many(keys, columns, validate=validate)

    def scan_many(
        self,
        table: Table | str,
        prefixes: object,
        columns: Sequence[str] | None = None,
        *,
        between: object = None,
        reverse: bool = False,
        limit: int | None = None,
        validate: bool = True,
    ) -> pa.RecordBatch:
        """The rows under each of many key prefixes, as `Table.scan_many` gives them inside the block."""
        found = self._table(table)._within(self._open)
        return found.scan_many(prefixes, columns, between=between, reverse=reverse, limit=limit, validate=validate)

    def scan(
        self,
        table: Table | str,
        columns: Sequence[str] | None = None,
        filter: pc.Expression | None = None,  # noqa: A002
        *,
        prefix: object = None,
        between: object = None,
        reverse: bool = False,
        limit: int | None = None,
        validate: bool = True,
    ) -> Scan:
        """Rows in key order, as `Table.scan` gives them. Read them before the block ends."""
        return (
            self._table(table)
            ._within(self._open)
            .scan(columns, filter, prefix=prefix, between=between, reverse=reverse, limit=limit, validate=validate)
        )

    def sql(
        self, query: str, parameters: Sequence[object] | Mapping[str, object] | None = None, *, validate: bool = True
    ) -> pa.Table:
        """Run one statement, as `Database.sql` does inside the block."""
        return self._sql(self._open, query, parameters, validate)

    def require(
        self,
        table: Table | str | Lease,
        key: object = None,
        *,
        absent: bool = False,
        equals: object = None,
        at_least: object = None,
        at_most: object = None,
        unchanged_since: int | None = None,
    ) -> None:
        """Commit only if a row with this key exists and meets the given conditions.

        ::

            with db.transaction() as t:
                t.require("offsets", "orders-7", equals={"offset": 41})
                t.write("totals", totals)
                t.write("offsets", pa.table({"source": ["orders-7"], "offset": [42]}))

        ``t.require(lease)`` requires that the caller still holds a lease (`Database.lease`).

        Conditions are checked at the commit, each after the changes that come before it in the block. If one does not
        hold, leaving the block raises `ConditionError`, and nothing is written. A transaction may have conditions alone.

        Parameters
        ----------
        key
            As for `Table.get`.
        absent
            There must be no such row instead.
        equals
            Columns and values that the row must have: a dict, such as `Table.get` returns, or one row of Arrow data. They are compared as
            values of the column's type: null equals null, NaN equals NaN, 0.0 equals -0.0, and timestamps are compared across time zones.
        at_least, at_most
            Columns, and the smallest or the largest values that they may have: a dict, as for `equals`. Null and NaN never satisfy them.
        unchanged_since
            No other transaction after this index may have written the row: one that a write has returned, or a read with
            ``with_index``.

        Raises
        ------
        UsageError
            If a column is unknown, or a value does not fit its column.
        """
        if isinstance(table, Lease):
            if (
                key is not None
                or absent
                or any(each is not None for each in (equals, at_least, at_most, unchanged_since))
            ):
                raise UsageError(f"lease {table.name!r}: a lease is required as it is, without a key or values")
            conditions = [holding(table)]
        else:
            found = self._table(table)
            if unchanged_since is not None:
                unchanged_since = found._index_in_whole(unchanged_since)
            conditions = conditions_of(
                found.whole,
                key,
                found.plain[1],
                absent=absent,
                equals=equals,
                at_least=at_least,
                at_most=at_most,
                unchanged_since=unchanged_since,
            )
        self._open.add(conditions)

    def write(self, table: Table | str, data: object, *, if_absent: bool = False) -> None:
        """Upsert rows, as `Table.write` does."""
        self._table(table)._write_in(self._open, data, if_absent)

    def update(self, table: Table | str, data: object) -> None:
        """Set some columns of rows, as `Table.update` does."""
        self._table(table)._update_in(self._open, data)

    def advance_watermark(self, table: Table | str, time: object) -> None:
        """Advance the watermark of a table with ``ttl_clock="watermark"``. Rows expire by it when the transaction commits.

        A watermark never goes back. Each partition has its own: give ``table.partition(number)`` to advance only that one.

        Parameters
        ----------
        time
            A value of the table's ``ttl_column``, from Python or as an Arrow scalar.
        """
        found = self._table(table)
        partition, time_us = None if found._all is None else found._number, watermark_us(found.whole, time)
        self._open.advance(TableChange(EntryKind.WATERMARK, found.whole, partition=partition, watermark_us=time_us))

    def add(self, table: Table | str, key: object, numbers: Mapping[str, object]) -> None:
        """Increment columns of the row with this key at the commit, without reading it.

        ::

            with db.transaction() as t:
                t.require("stock", "pen", at_least={"count": 1})
                t.add("stock", "pen", {"count": -1})

        Null stays null. If there is no such row, leaving the block raises `ConditionError`; if a sum does not fit its column, it raises
        `UsageError`. Nothing is written then.

        Parameters
        ----------
        numbers
            The increments by column: integer, float32, float64 or decimal. In a table with merge operators, use `write`.
        """
        found, work = self._table(table), self._open
        info, plain = found.whole, found.plain[1]
        change, last = addition(info, key, numbers, plain), work.last_condition
        conditions = () if last is not None and _demands_row(last, change) else conditions_of(info, key, plain)
        work.add([*conditions, change], is_numbered=False)

    def delete(self, table: Table | str, keys: object) -> None:
        """Delete rows by their keys, as `Table.delete` does."""
        self._table(table)._delete_in(self._open, keys)

    def delete_range(self, table: Table | str, *, prefix: object = None, between: object = None) -> None:
        """Delete a range of keys, as `Table.delete_range` does."""
        self._table(table)._within(self._open).delete_range(prefix=prefix, between=between)

    def delete_ranges(self, table: Table | str, prefixes: object, *, between: object = None) -> None:
        """Delete the rows under each of many prefixes, as `Table.delete_ranges` does."""
        self._table(table)._within(self._open).delete_ranges(prefixes, between=between)

    def result(self) -> int | None:
        """Wait for the commit of a block with ``wait=False``. Returns `index`, or raises what leaving the block would have."""
        if self._work is None or self._work.is_open:
            raise UsageError("a transaction has a result after its block: call result() there")
        try:
            self.index = self._work.result()
        except MarbleError:
            self._pipelines.forget(self._work)
            raise
        return self.index

    @property
    def _open(self) -> Workspace:
        if self._work is None or not self._work.is_open:
            raise UsageError("a transaction is used inside of its block: with db.transaction() as t: ...")
        return self._work

    def _table(self, table: Table | str) -> Table:
        if not isinstance(table, Table):
            return self._named(table)
        if table._router is not self._router:
            return self._own(table._check_in(self._router, self._named))
        return table

    def _own(self, table: Table) -> Table:
        """`table`, which another connection to this database has opened, as this one has it."""
        whole = Table(self._router, table.whole)
        return whole if table._all is None else whole.partition(table._number)

    def _named(self, name: str) -> Table:
        if check_table_name(name) not in self._found:
            self._found[name] = self._find(name)
        return self._found[name]

    def _begin(self, work: Workspace | None = None) -> Workspace:
        """Open the block, with `work` or a new workspace."""
        if self._work is not None and (self._work.is_open or self.index is not None or not self._waits):
            raise UsageError("a transaction is used once: begin another one")
        self._around = open_block.get()
        if self._around is not None and workspace_of(self._router) is not None:
            raise UsageError(
                "transactions cannot be nested, and one is open in this thread or task: use that one, or end its block first"
            )
        self._work = work = work or Workspace(self._router, self._pipelines.last())
        self._previous, self._found = work.previous, {}
        try:
            open_block.set(Block(work, caller(), self._around))
        except BaseException:
            self._leave()
            raise
        return work

    def _leave(self) -> None:
        """The block is over."""
        open_block.set(self._around)
        if self._work is not None:
            self._work.is_open = False

    def _end(self, work: Workspace, error: BaseException | None) -> None:
        """Nothing more is done for the block, which `error` leaves."""
        work.close()
        previous, self._previous = self._previous, None
        # An error of the block itself does not tell the caller that the previous transaction has failed.
        if previous is not None and (work.previous is None or error is work.previous_error is not None):
            self._pipelines.forget(previous)

    def _submitted(self, work: Workspace, commit: Pending) -> None:
        """`commit` has been started, and nothing waits for it."""

        def note_index(_: Pending) -> None:
            if commit.error is None:
                self.index = commit.result()

        note_pending(commit)
        commit.then(note_index)
        self._pipelines.add(work, commit)

    def __enter__(self) -> Transaction:
        self._begin()
        return self

    @mended_by(_leave)
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._leave()
        if (work := self._work) is None:
            return
        try:
            if error is None and self._waits:
                self.index = work.run()
            elif error is None and (commit := work.finish(is_shared=False)) is not None:
                self._router.submit(commit)
                self._submitted(work, commit)
        except BaseException as failure:
            error = failure
            raise
        finally:
            self._end(work, error)
