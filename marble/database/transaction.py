"""Several changes that take effect together.

Rule 1: nothing is sent before the block ends, and then all of it as one entry of the log; after an error in the block,
nothing is.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from types import TracebackType

from marble._core.router import Pending
from marble._core.rows import KeyCodec, PlainTable, begin_alike, copied
from marble._core.threads import mended_by
from marble.database.arguments import (
    absence,
    addition,
    conditions_of,
    keys_for,
    own_rows,
    row_batch,
)
from marble.database.entries import fits
from marble.database.lease import Lease, holding
from marble.database.table import Table, delete_range, in_transaction
from marble.database.window import told
from marble.errors import ConditionError, UsageError
from marble.model.conditions import ConditionKind
from marble.model.requests import TableChange, TableCondition
from marble.model.schema import TableInfo, check_table_name
from marble.router.router import Router
from marble.types import EntryKind


def _demands_row(condition: TableCondition, change: TableChange) -> bool:
    """Whether `condition` asks for no less than that the row is there that `change` adds to."""
    if condition.table.id != change.table.id or condition.kind is ConditionKind.ABSENT or change.batch is None:
        return False
    return condition.batch.num_rows == 1 and begin_alike(condition.batch, change.batch, len(change.table.key))


def _encoded_keys(change: TableChange) -> list[bytes]:
    assert change.batch is not None
    return KeyCodec(change.table.key_schema).encode(change.batch.select(list(change.table.key))).to_pylist()


class Transaction:
    """Collects changes of any tables; leaving the ``with`` block makes them, in order, at one index, or none of them.

    Rows and keys are copied when they are given. Tables are given as `Table` or by name. Either all are replicated or none is. It is
    not for reading: what it will write cannot be seen before. Not thread-safe.

    Attributes
    ----------
    index
        The index at which all is committed, durable on a majority, and visible; None before, and if there was nothing to do.
    """

    def __init__(self, router: Router, find: Callable[[str], Table]) -> None:
        self._router = router
        self._find = find
        self._operations: list[TableChange] | None = None
        self._conditions: list[TableCondition] = []
        self._numbers: list[int | None] = []
        """Of each of them, as `ConditionError.condition` has it."""
        self._required = 0
        self.index: int | None = None
        self._around: object = None
        self._latest: Table | None = None
        """The table that was named last."""
        self._found: dict[tuple[str, int], Table] = {}
        self._written: dict[int, tuple[int, set[bytes]]] = {}
        """By tables that are added to: how many changes have been looked at, and the keys that these write."""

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
        """Let the transaction take effect only if there is a row with this key, and what else is said of it holds.

        ::

            with db.transaction() as t:
                t.require("offsets", "orders-7", equals={"offset": 41})
                t.write("totals", totals)
                t.write("offsets", pa.table({"source": ["orders-7"], "offset": [42]}))

        ``t.require(lease)`` demands that a lease (`Database.lease`) is still held by whom got it.

        All conditions are judged together, before the first change, on the state that the transaction finds at its index. If one does not
        hold, leaving the block raises `ConditionError`, and nothing is written. A transaction may have conditions alone.

        Parameters
        ----------
        key
            As for `Table.get`.
        absent
            There must be no such row instead.
        equals
            Columns and values that the row must have: a dict, such as `Table.get` returns, or one row of Arrow data. They are compared as
            values of the column's type: null equals null, NaN equals NaN, 0.0 equals -0.0, and moments are equal in any time zone.
        at_least, at_most
            Columns, and the smallest or the largest values that they may have: a dict, as for `equals`. Null and NaN are neither large nor
            small enough.
        unchanged_since
            No entry of the log after this index may have written the row: one that a write has returned, or a read with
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
            info, plain = self._table(table)
            if unchanged_since is not None and self._latest is not None:
                unchanged_since = self._latest._index_in_whole(unchanged_since)
            conditions = conditions_of(
                info,
                key,
                plain,
                absent=absent,
                equals=equals,
                at_least=at_least,
                at_most=at_most,
                unchanged_since=unchanged_since,
            )
        self._require(conditions)

    def _require(self, conditions: Sequence[TableCondition]) -> None:
        """Demand what is one condition to the caller."""
        for condition in conditions:
            self._check(condition.table)
            self._conditions.append(condition)
            self._numbers.append(self._required)
        self._required += 1

    def write(self, table: Table | str, data: object, *, if_absent: bool = False) -> None:
        """Upsert rows, as `Table.write` does; several batches are joined into one."""
        info, plain = self._table(table)
        batch = own_rows(info, plain, data)
        rows = plain.rows_of(batch)
        if rows is None:
            if not batch.num_rows:
                self._check(info)
                return
            rows = row_batch(info, batch)
        if if_absent:
            self._require([absence(info, rows)])
        self._add(TableChange(EntryKind.WRITE, info, rows))

    def add(self, table: Table | str, key: object, numbers: Mapping[str, object]) -> None:
        """Add to numbers of the row with this key, as it is when the transaction takes effect; nobody needs to read it before.

        ::

            with db.transaction() as t:
                t.require("stock", "pen", at_least={"count": 1})
                t.add("stock", "pen", {"count": -1})

        Null stays null. If there is no such row, leaving the block raises `ConditionError`; if a sum does not fit its column, it raises
        `UsageError`. Nothing is written then.

        Parameters
        ----------
        numbers
            What is added, by columns: those of integers, float32, float64 and decimals. In a table with merge operators `write` does it.
        """
        info, plain = self._table(table)
        change = addition(info, key, numbers, plain)
        before = self._check(info)
        is_demanded = bool(self._conditions) and _demands_row(self._conditions[-1], change)
        if not is_demanded and not self._has_written(before, change):
            self._conditions += conditions_of(info, key, plain)
            self._numbers.append(None)
        self._add(change)

    def _has_written(self, before: Sequence[TableChange], change: TableChange) -> bool:
        """Whether a change `before` makes the row that `change` adds to: a condition would not see it."""
        table = change.table
        seen, keys = self._written.get(table.origin) or (0, set())
        for each in before[seen:]:
            if each.kind is EntryKind.WRITE and each.table.origin == table.origin:
                keys.update(_encoded_keys(each))
        self._written[table.origin] = len(before), keys
        return bool(keys) and _encoded_keys(change)[0] in keys

    def delete(self, table: Table | str, keys: object) -> None:
        """Delete rows by their keys, as `Table.delete` does."""
        info, plain = self._table(table)
        batch = copied(keys_for(info, plain, keys))
        if batch.num_rows:
            self._add(TableChange(EntryKind.DELETE, info, batch))
        else:
            self._check(info)

    def delete_range(self, table: Table | str, *, prefix: object = None, between: object = None) -> None:
        """Delete a range of keys, as `Table.delete_range` does."""
        change = delete_range(self._table(table)[0], prefix, between)
        if isinstance(table, Table) and table._all is not None:
            change = replace(change, partition=table._number)
        self._add(change)

    def _table(self, table: Table | str) -> tuple[TableInfo, PlainTable]:
        if not isinstance(table, Table):
            table = self._named(table)
        elif table._router is not self._router:
            table._check_in(self._router, self._named)
        self._latest = table
        return table.plain if table._all is None else (table._all, table.plain[1])

    def _named(self, name: str) -> Table:
        known = check_table_name(name), Table._redefined
        if known not in self._found:
            self._found[known] = self._find(name)
        return self._found[known]

    def _add(self, operation: TableChange) -> None:
        self._check(operation.table).append(operation)

    def _check(self, table: TableInfo) -> list[TableChange]:
        """The changes so far, if `table` may take part in this."""
        if self._operations is None:
            raise UsageError("a transaction takes changes inside of its block: with db.transaction() as t: ...")
        known = self._conditions or self._operations
        if known and known[0].table.local != table.local:
            raise UsageError(f"table {table.name!r}: replicated tables and local ones cannot change in one transaction")
        return self._operations

    def _leave(self) -> None:
        """The block is over."""
        in_transaction.set(self._around)

    def __enter__(self) -> Transaction:
        if self._operations is not None or self.index is not None:
            raise UsageError("a transaction is used once: begin another one")
        # Nothing stays of an attempt before, which has failed.
        self._operations, self._conditions, self._numbers, self._required = [], [], [], 0
        self._found, self._written = {}, {}
        self._around = in_transaction.get()
        try:
            in_transaction.set(self._router)
        except BaseException:
            self._leave()
            raise
        return self

    @mended_by(_leave)
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._leave()
        operations, self._operations = self._operations, None
        if error is None and (self._conditions or operations):
            try:
                self.index = self._router.run(self._change(operations or []))
            except ConditionError as failed:
                raise self._explained(failed) from None

    def _change(self, changes: Sequence[TableChange]) -> Pending:
        """What the block has collected. A single write or delete in one group is an entry that others may share."""
        table = self._latest
        if len(changes) == 1 and not self._conditions and table is not None and table.info is changes[0].table:
            [change] = changes
            if (
                change.kind in (EntryKind.WRITE, EntryKind.DELETE)
                and not table.partitions
                and fits(change.batch, self._router.entry_bytes_max)
            ):
                return table._route.change_rows(change.kind, change.batch)
        return self._router.change(changes, self._conditions)

    def _explained(self, failed: ConditionError) -> Exception:
        """`failed` with its table and key, counting conditions as the caller does."""
        error = told(failed, self._conditions)
        if isinstance(error, ConditionError):
            error.condition = self._numbers[error.condition or 0]
        return error
