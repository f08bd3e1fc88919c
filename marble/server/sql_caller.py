"""The tables as one caller of Flight SQL may use them.

Rule 1: what one call changes takes effect at one index, or not at all; where it goes in steps, an error after the first one says so.
Rule 2: a call reads what it has changed, unless that is to be merged.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from types import TracebackType
from typing import Any, Self

import pyarrow as pa

from marble._core.router import Pending
from marble.database.sql_columns import Read
from marble.database.window import nothing_done
from marble.errors import REFUSALS, ConditionError, MarbleError, OutcomeUnknownError, UnavailableError, UsageError
from marble.lsm import payload
from marble.model.batches import Batches
from marble.model.requests import ScanRequest, TableChange, TableCondition
from marble.model.schema import TableInfo
from marble.node.local_replica import LocalReplica
from marble.router.route import Route
from marble.router.router import Router
from marble.server.caller_partitions import CallerPartitions
from marble.server.gathered_rows import GatheredRows
from marble.transport.port.authentication import authority, demand, may
from marble.transport.security.tokens import Access
from marble.transport.wire.tables import ACTIONS_OF
from marble.types import EntryKind

Act = Callable[[Any, str, bytes], bytes]
"""Does an action of `marble.server.actions.ACTIONS` for a caller, at the leader if need be."""


class _CallerRoute:
    """The part of a `Route` that SQL uses. Its reads see what `caller` has gathered."""

    def __init__(self, caller: Caller, route: Route) -> None:
        self.table, self.plain, self.divide, self.is_prompt = route.table, route.plain, route.divide, route.is_prompt
        self._caller = caller
        self._route = route

    def change_rows(self, kind: EntryKind, rows: pa.RecordBatch) -> Pending:
        return self._caller.change([TableChange(kind, self.table, rows)])

    def scan(self, request: ScanRequest) -> Batches:
        return self._caller.scan_with(lambda _, asked: self._route.scan(asked), self.table, request)

    def get_many_indexed(
        self, keys: pa.RecordBatch, consistency: str, at_index: int | None
    ) -> tuple[pa.RecordBatch, int]:
        found, index = self._route.get_many_indexed(keys, consistency, at_index)
        own = self._caller.gathered(self.table)
        return (found if own is None else own.look_up(keys, found)), index


class Caller:
    """The tables as one caller may use them: it stands in for a `Router` during one call, within a ``with`` of it.

    Changes are gathered until `flush`, which makes all of them at one index, if their conditions hold there. Changes of partitions that
    have conditions are made at once, since each partition decides about them by itself.
    """

    def __init__(self, context: Any, backend: LocalReplica, act: Act, partitions: CallerPartitions) -> None:
        self._context = context
        self._backend = backend
        self._act = act
        self._open = partitions
        self._router: Router
        self.timeout_s = None
        self._stack = contextlib.ExitStack()
        self._rows_done = 0
        self._index: int | None = None
        self._apart = False
        self._rows: GatheredRows | None = None
        """A call has one statement, so all are of one table and kind."""
        self._ranges: list[TableChange] = []
        self._conditions: list[TableCondition] = []
        # Queries read in threads of their own, which must not ask for the call's rights.
        self._tables = [info for info in backend.tables() if not info.local and may(context, Access.READ, info.name)]

    def __enter__(self) -> Self:
        # With its own token. A caller that came with a certificate has none, and is authorized here alone.
        brought = next((value.decode() for _, value in authority(self._context)), None)
        self._router = self._stack.enter_context(self._open.of(brought))
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stack.close()
        if self.has_changed and isinstance(error, (*REFUSALS, UsageError, ConditionError)):
            told = UsageError if isinstance(error, UsageError) else OutcomeUnknownError
            raise told(f"the call has changed some of its rows, and could not go on: {error}") from error

    @property
    def entry_bytes_max(self) -> int:
        return self._backend.entry_bytes_max

    def tables(self) -> Sequence[TableInfo]:
        return self._tables

    def find(self, name: str) -> TableInfo | None:
        """One of `tables` as it is now."""
        return self._backend.find(name)

    def route(self, table: TableInfo) -> _CallerRoute:
        return _CallerRoute(self, self._router.route(table))

    def hold(self, tables: Sequence[TableInfo], query: contextlib.ExitStack) -> Read:
        return partial(self.scan_with, self._router.hold(tables, query))

    def scan_with(self, read: Read, table: TableInfo, request: ScanRequest) -> Batches:
        own = self.gathered(table)
        return read(table, request) if own is None else own.scan(read, request)

    def gathered(self, table: TableInfo) -> GatheredRows | None:
        """What is gathered for `table`, if its rows will be just so."""
        rows = self._rows
        return rows if rows is not None and rows.table.id == table.id and not table.options.merge else None

    def drain(self) -> None:
        """Its changes are gathered or done."""

    def run(self, change: Pending) -> int:
        index: int = change.result()
        return index

    def submit(self, change: Pending) -> Future[int]:
        return nothing_done(change.result())

    def change(self, changes: Sequence[TableChange], conditions: Sequence[TableCondition] = ()) -> Pending:
        """It is done when this returns."""
        done = Pending()
        try:
            done.finish(self._take(changes, conditions))
        except MarbleError as error:
            done.finish(None, error)
        return done

    def _take(self, changes: Sequence[TableChange], conditions: Sequence[TableCondition]) -> int:
        self._check_wanted()
        if conditions and changes[0].table.partitioning is not None:
            demand(self._context, Access.WRITE, changes[0].table.name)
            index = self._router.run(self._router.change(changes, conditions))
            self._index = max(self._index or 0, index)
            self._rows_done += sum(change.batch.num_rows for change in changes if change.batch)
            return index
        if self._apart:
            return self._change_now(changes, conditions)
        for condition in conditions:
            self._require(condition)
        for change in changes:
            if change.batch is None:
                self._ranges.append(change)
            elif self._rows is None:
                self._rows = GatheredRows(change.kind, change.table, change.batch)
            else:
                assert (self._rows.kind, self._rows.table.id) == (change.kind, change.table.id)
                self._rows.add(change.batch)
        return 0

    def _check_wanted(self) -> None:
        if self._context.is_cancelled():
            raise UnavailableError("the statement was cancelled")

    def apart(self) -> None:
        """Make what is gathered, and from now on each change by itself: there are more than fit into one entry."""
        if not self._apart:
            self._rows_done = self.rows_written
            self.flush()
            self._apart = True

    def _change_now(self, changes: Sequence[TableChange], conditions: Sequence[TableCondition]) -> int:
        self._index = index = self._transact(changes, conditions)
        self._rows_done += sum(change.batch.num_rows for change in changes if change.batch)
        return index

    @property
    def has_changed(self) -> bool:
        """Whether any change of the call has taken effect."""
        return self._index is not None

    @property
    def rows_written(self) -> int:
        """By the changes so far; -1 if some delete what may not be there."""
        rows = self._rows
        if self._ranges or (rows is not None and rows.kind is EntryKind.DELETE and not self._conditions):
            return -1
        return self._rows_done + (0 if rows is None else rows.batch.num_rows)

    def _require(self, condition: TableCondition) -> None:
        """Gather conditions of one kind. Rows unchanged since the first of them was read: that asks for no less."""
        own = self.gathered(condition.table)
        # What the call has changed itself was not read from the table, and has the condition of that change.
        keys = condition.batch if own is None else own.untouched(condition.batch)
        if keys.num_rows == 0:
            return
        place = next(
            (
                number
                for number, each in enumerate(self._conditions)
                if (each.kind, each.table.id) == (condition.kind, condition.table.id)
            ),
            None,
        )
        if place is None:
            self._conditions.append(replace(condition, batch=keys))
            return
        last = self._conditions[place]
        keys = pa.concat_batches([last.batch, keys])
        self._conditions[place] = TableCondition(
            condition.kind, condition.table, keys, min(last.since, condition.since)
        )

    def flush(self) -> int | None:
        """Make all changes at one index, and return it; None if there are none. Over several partitions it is the highest.

        Raises ConditionError if rows that they depend on have been changed.
        """
        self._check_wanted()
        changes = self._ranges if self._rows is None else [*self._ranges, self._rows.change()]
        conditions = self._conditions
        self._rows, self._ranges, self._conditions = None, [], []
        if not changes:
            return self._index
        if changes[0].table.partitioning is not None:
            return self._flush_partitions(changes)
        self._index = self._transact(changes, conditions)
        return self._index

    def _transact(self, changes: Sequence[TableChange], conditions: Sequence[TableCondition]) -> int:
        kind, body = payload.encode_together(changes, conditions)
        return int(json.loads(self._act(self._context, ACTIONS_OF[kind], body.to_pybytes()))["index"])

    def _flush_partitions(self, changes: Sequence[TableChange]) -> int:
        demand(self._context, Access.WRITE, changes[0].table.name)
        for change in changes:
            router = self._router
            if change.batch is None:
                # It empties the table. No partition loses rows while another one has not been found.
                router.ready(change.table)
                made = router.change([change])
            else:
                made = router.route(change.table).change_rows(change.kind, change.batch)
            self._index = max(self._index or 0, router.run(made))
        return self._index or 0
