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
from typing import Any, Self, cast

import pyarrow as pa

from marble.client.client import ACTIONS_OF
from marble.database.backend import Backend, Consistency
from marble.database.partitions import Partitions
from marble.database.sql_columns import Read
from marble.database.window import outcome
from marble.errors import REFUSALS, ConditionError, MarbleError, OutcomeUnknownError, UnavailableError, UsageError
from marble.lsm import payload
from marble.model.batches import Batches
from marble.model.requests import ScanRequest, TableChange, TableCondition
from marble.model.schema import TableInfo
from marble.node.local import LocalBackend
from marble.server.caller_partitions import CallerPartitions
from marble.server.gathered_rows import GatheredRows
from marble.transport.port.authentication import authority, demand, may
from marble.transport.security.tokens import Access
from marble.types import EntryKind

Act = Callable[[Any, str, bytes], bytes]
"""Does an action of `marble.server.actions.ACTIONS` for a caller, at the leader if need be."""


class Caller:
    """The tables as one caller may use them: a `marble.database.Backend` for the length of one call, within a ``with`` of it.

    Changes are gathered until `flush`, which makes all of them at one index, if their conditions hold there. Changes of partitions that
    have conditions are made at once, since each partition decides about them by itself.
    """

    def __init__(self, context: Any, backend: LocalBackend, act: Act, partitions: CallerPartitions) -> None:
        self._context = context
        self._backend = backend
        self._act = act
        self._open = partitions
        self._partitions: Partitions | None = None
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
        if any(info.partitioning is not None for info in self._tables):
            # With his own token; who came with a certificate has none, and is judged here alone.
            brought = next((value.decode() for _, value in authority(self._context)), None)
            self._partitions = self._stack.enter_context(self._open.of(brought))
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stack.close()
        if self.has_changed and isinstance(error, (*REFUSALS, UsageError, ConditionError)):
            told = UsageError if isinstance(error, UsageError) else OutcomeUnknownError
            raise told(f"the call has changed some of its rows, and could not go on: {error}") from error

    def _of(self, tables: Sequence[TableInfo]) -> Any:
        """Who has the rows of these."""
        return self._backend if all(table.partitioning is None for table in tables) else self._partitions

    @property
    def entry_bytes_max(self) -> int:
        return self._backend.entry_bytes_max

    def tables(self) -> Sequence[TableInfo]:
        return self._tables

    def find(self, name: str) -> TableInfo | None:
        """One of `tables` as it is now."""
        return self._backend.find(name)

    def scan(self, table: TableInfo, request: ScanRequest) -> Batches:
        return self._scan(self._of([table]).scan, table, request)

    def hold(self, tables: Sequence[TableInfo], query: contextlib.ExitStack) -> Read:
        return partial(self._scan, self._of(tables).hold(tables, query))

    def _scan(self, read: Read, table: TableInfo, request: ScanRequest) -> Batches:
        own = self._own(table)
        return read(table, request) if own is None else own.scan(read, request)

    def _own(self, table: TableInfo) -> GatheredRows | None:
        """What is gathered for `table`, if its rows will be just so."""
        rows = self._rows
        return rows if rows is not None and rows.table.id == table.id and not table.options.merge else None

    def divide(self, table: TableInfo, rows: pa.RecordBatch) -> Sequence[pa.RecordBatch]:
        return [rows] if table.partitioning is None else self._divided().divide(table, rows)

    def _divided(self) -> Partitions:
        assert self._partitions is not None
        return self._partitions

    def is_prompt(self, table: TableInfo, consistency: Consistency) -> bool:
        return table.partitioning is None and self._backend.is_prompt(table, consistency)

    def write(self, table: TableInfo, batch: pa.RecordBatch) -> Future[int]:
        return self.change([TableChange(EntryKind.WRITE, table, batch)])

    def delete(self, table: TableInfo, keys: pa.RecordBatch) -> Future[int]:
        return self.change([TableChange(EntryKind.DELETE, table, keys)])

    def get_many_indexed(
        self, table: TableInfo, keys: pa.RecordBatch, consistency: Consistency, at_index: int | None
    ) -> tuple[pa.RecordBatch, int]:
        found, index = cast(Backend, self._of([table])).get_many_indexed(table, keys, consistency, at_index)
        own = self._own(table)
        return (found if own is None else own.look_up(keys, found)), index

    def change(self, changes: Sequence[TableChange], conditions: Sequence[TableCondition] = ()) -> Future[int]:
        self._check_wanted()
        if conditions and changes[0].table.partitioning is not None:
            demand(self._context, Access.WRITE, changes[0].table.name)
            done = self._divided().change(changes, conditions)
            if done.exception() is None:
                self._index = max(self._index or 0, done.result())
                self._rows_done += sum(change.batch.num_rows for change in changes if change.batch)
            return done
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
        later: Future[int] = Future()
        later.set_result(0)
        return later

    def _check_wanted(self) -> None:
        if self._context.is_cancelled():
            raise UnavailableError("the statement was cancelled")

    def apart(self) -> None:
        """See `marble.database.backend.GatheringBackend`."""
        if not self._apart:
            self._rows_done = self.rows_written
            self.flush()
            self._apart = True

    def _change_now(self, changes: Sequence[TableChange], conditions: Sequence[TableCondition]) -> Future[int]:
        done: Future[int] = Future()
        try:
            index = self._transact(changes, conditions)
        except MarbleError as error:
            done.set_exception(error)
        else:
            self._index = index
            self._rows_done += sum(change.batch.num_rows for change in changes if change.batch)
            done.set_result(index)
        return done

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
        own = self._own(condition.table)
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
            if change.kind is EntryKind.WRITE:
                done = self._divided().write(change.table, change.batch)
            elif change.kind is EntryKind.DELETE:
                done = self._divided().delete(change.table, change.batch)
            else:
                done = self._divided().change([change])
            self._index = max(self._index or 0, outcome(done))
        return self._index or 0
