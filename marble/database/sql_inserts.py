"""Executes ``insert``: plain, ``or replace``, ``or ignore`` and ``on conflict``.

Invariant: a new row is written only if its key is absent, and an existing row is changed only as it was read. Writes that do not depend
on the existing row need neither condition: merges, and replacements of all columns.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from marble._core.rows import KeyCodec
from marble.database.arguments import absence, key_batch, one_batch, row_batch
from marble.database.entries import fits, piece_bytes_max
from marble.database.sql_attempts import attempted, first_row
from marble.database.sql_changes import (
    Asking,
    Plan,
    Read,
    changeable,
    default_of,
    judged,
    last_of,
    make,
    name_among,
    read_parts,
    with_defaults,
    with_values,
)
from marble.database.sql_columns import check_told_apart, stored
from marble.database.table import Table
from marble.database.values import ENTRY_BYTES_MAX, ENTRY_ROWS_MAX, pieces
from marble.errors import REFUSALS, ConditionError, OutcomeUnknownError, UsageError
from marble.model.conditions import ConditionKind, explained, failed, text_of
from marble.model.requests import TableChange, TableCondition
from marble.model.schema import TableInfo, expired_rows
from marble.model.selection import filter_rows, take_rows
from marble.model.table_options import expired_until
from marble.router.router import Router
from marble.sql.calls import begin_change
from marble.sql.engine import Parameters
from marble.sql.parameters import parameter_names, values_for
from marble.sql.statements import Conflict, Insert, check_all_used, listed_values
from marble.sql.value_lists import alike_rows
from marble.types import EntryKind

_REMEDY: Final = "To change existing rows, use `insert or replace` or `on conflict`"


class RepeatedKeyError(UsageError):
    """Several rows of one statement would change the same one. Nothing was done."""


def insert(router: Router, table: Table, statement: Insert, asking: Asking) -> int | None:
    """Write the rows of a query, and return the index at which they are there; None if there was nothing to write."""
    info, conflict = table.info, statement.conflict
    if asking.returned is not None and (info.options.filled or info.options.merge):
        raise UsageError(f"insert into {table.name}: marble itself computes some columns: ask for the rows afterwards")
    if conflict is None:
        return append(router, table, _inserted(table, statement, asking, asking.parameters), asking)
    if conflict.replaces:
        return _replace(router, table, _inserted(table, statement, asking, asking.parameters), asking)
    change = _Conflicting(router, table, conflict, asking)
    rows = _inserted(table, statement, asking, values_for(statement.query, asking.parameters))
    if rows.num_rows == 0:
        return None
    batch = _completed(info, _as_batch(rows))
    if (repeats := _repeats(info, batch)).true_count and conflict.rows is not None:
        raise RepeatedKeyError(
            f"insert into {info.name}: several rows have the same key, and each may change only once: give one for each"
        )
    return change.of_all(filter_rows(batch, pc.invert(repeats)))


def append(router: Router, table: Table, rows: pa.Table, asking: Asking) -> int | None:
    """Execute a plain ``insert`` of `rows`. A duplicate key raises ConditionError, unless the table has merge operators."""
    info = table.info
    if rows.num_rows == 0:
        return None
    if info.options.merge:
        return _write(table, rows, asking)
    batch = _completed(info, _as_batch(rows))
    check_distinct(info, batch)
    steps = _steps(router, table, batch)
    # The condition of a step covers neither later steps nor rows that this call has gathered.
    if len(steps) > 1 or asking.apart is not None:
        for step in steps:
            _check_absent(router, info, step)
    _separate(asking, steps)
    indexes: list[int | None] = []
    for step in steps:
        plans = [Plan([TableChange(EntryKind.WRITE, info, part)], [absence(info, part)], [part]) for part in step]
        try:
            indexes.append(make(router, plans, asking))
        except ConditionError as error:
            if indexes:
                raise OutcomeUnknownError(
                    f"insert into {info.name}: some rows are written, then another writer took a key of the rest: {error}"
                ) from error
            raise ConditionError(f"duplicate key: {error}. {_REMEDY}", row=error.row) from None
    return last_of(indexes)


def check_distinct(info: TableInfo, rows: pa.RecordBatch) -> None:
    """Raise ConditionError if two of `rows` have the same key."""
    if (repeats := _repeats(info, rows)).true_count:
        key = _key_text(info, filter_rows(rows, repeats))
        raise ConditionError(
            f"duplicate key: table {info.name!r}, key {key}: several new rows have it. Keep one of them"
        )


def _check_absent(router: Router, info: TableInfo, parts: Sequence[pa.RecordBatch]) -> None:
    """Raise ConditionError if the table has a row with one of the keys in `parts`."""
    for read in read_parts(router, info, parts):
        if (found := filter_rows(read.rows, _living(info, read.rows, by_clock=True))).num_rows:
            error = explained(failed(0, info, found.select(info.key), found, "there is a row"), [info])
            raise ConditionError(f"duplicate key: {error}. {_REMEDY}", row=error.row)


def _key_text(info: TableInfo, rows: pa.RecordBatch) -> str:
    values = [text_of(rows.column(name)[0]) for name in info.key]
    return values[0] if len(values) == 1 else f"({', '.join(values)})"


def _replace(router: Router, table: Table, rows: pa.Table, asking: Asking) -> int | None:
    """Execute ``insert or replace`` as DuckDB does: a row keeps the columns that `rows` lack, and the first of equal keys wins."""
    info = table.info
    if info.options.merge:
        raise UsageError(
            f"insert or replace into {info.name}: the table has merge operators, so its rows cannot be replaced: "
            "use a plain `insert` to merge, or delete the rows first"
        )
    if rows.num_rows == 0:
        return None
    batch = _as_batch(rows)
    named = [name for name in batch.schema.names if name not in (*info.key, *info.options.filled)]
    kept = [field for field in info.schema if field.name not in (*info.key, *info.options.filled, *named)]
    # Only a new row needs a value for a required column, and which rows are new is not known yet.
    if all(field.nullable for field in kept):
        batch = _completed(info, batch)
    else:
        key_batch(info, batch.select([name for name in info.key if name in batch.schema.names]))
    if not asking.one_row_each:
        batch = filter_rows(batch, pc.invert(_repeats(info, batch)))
    if not kept:
        return _write(table, pa.table(batch), asking)
    return _Conflicting(router, table, Conflict((), tuple(named), replaces=True), asking).of_all(batch)


def _as_batch(rows: pa.Table) -> pa.RecordBatch:
    return one_batch(rows.combine_chunks())


def _completed(info: TableInfo, rows: pa.RecordBatch) -> pa.RecordBatch:
    """`rows` in all columns of the table. A missing column gets its default, or null."""
    defaults = () if info.lineage is None else info.lineage.defaults.schema.names
    skipped = {*rows.schema.names, *info.key, *info.options.filled, *dict(info.options.merge), *defaults}
    for field in info.schema:
        if field.name not in skipped:
            rows = rows.append_column(field.name, pa.nulls(rows.num_rows, field.type))
    return row_batch(info, rows)


def _repeats(info: TableInfo, rows: pa.RecordBatch) -> pa.BooleanArray:
    """Which of `rows` have the key of an earlier one."""
    keys = KeyCodec(info.key_schema).encode(key_batch(info, rows.select(list(info.key)))).to_pylist()
    # Codes are assigned in order of first appearance.
    codes = pa.array(keys, pa.large_binary()).dictionary_encode().indices.to_numpy()
    return pa.array(np.diff(np.maximum.accumulate(codes), prepend=-1) == 0)


def _steps(router: Router, table: Table, rows: pa.RecordBatch) -> list[Sequence[pa.RecordBatch]]:
    """`rows` as atomic steps, each with one batch per partition. There is one step unless the rows exceed the size limits."""
    info, limit = table.info, router.entry_bytes_max
    parts = router.route(info).divide(rows)
    # The condition repeats the keys in the log entry.
    fit = all(fits(part, limit, part.select(info.key).nbytes) for part in parts)
    if fit and rows.nbytes <= ENTRY_BYTES_MAX and rows.num_rows <= ENTRY_ROWS_MAX:
        return [parts]
    return [[step] for part in parts for step in pieces(part.schema, [part], piece_bytes_max(limit))]


def _separate(asking: Asking, steps: Sequence[object]) -> None:
    if len(steps) > 1 and asking.apart is not None:
        asking.apart()


def _living(info: TableInfo, rows: pa.RecordBatch, *, by_clock: bool) -> pa.BooleanArray:
    """Which of the `rows` of a look-up exist. `by_clock`: leave out those that have expired since the log's last entry."""
    known = rows.column(info.key[0]).is_valid()
    until = expired_until(info.schema, info.options, time.time_ns() // 1000) if by_clock else None
    return known if until is None else pc.and_not(known, expired_rows(rows, info, until))


def _inserted(table: Table, statement: Insert, asking: Asking, parameters: Parameters) -> pa.Table:
    """The rows of the statement's query, which has these `parameters`, in the columns that it names."""
    cells = listed_values(statement.query) if "default" in statement.query.lower() and not statement.by_name else ()
    is_default = [[cell.lower() == "default" for cell in row] for row in cells]
    if not any(map(any, is_default)):
        return _queried(table, statement, asking, parameters)
    with_nulls = (", ".join("null" if cell.lower() == "default" else cell for cell in row) for row in cells)
    rows = _queried(table, replace(statement, query=f"values ({'), ('.join(with_nulls)})"), asking, parameters)
    for place, (name, wanted) in enumerate(zip(rows.schema.names, zip(*is_default, strict=True), strict=True)):
        choices = pa.concat_arrays([*rows[name].chunks, default_of(table.info, name)])
        rows = rows.set_column(place, name, take_rows(choices, np.where(wanted, len(rows), np.arange(len(rows)))))
    return rows


def _queried(table: Table, statement: Insert, asking: Asking, parameters: Parameters) -> pa.Table:
    """As `_inserted`, of a query that does not say ``default``."""

    def ask(part: str) -> pa.Table:
        return asking.all_tables(part, values_for(part, asking.parameters))

    known = {field.name.lower(): field.type for field in table.schema}
    types = [known.get(name.lower()) for name in statement.columns or table.schema.names]
    lists = {} if statement.by_name else alike_rows(statement.query, asking.parameters, types, ask)
    if not lists:
        return _rows_of(table, statement, asking.all_tables(statement.query, parameters))
    check_all_used(parameters, len(parameter_names(statement.query)), f"insert into {table.name}")
    parts = [_rows_of(table, statement, ask(each)) for each in lists]
    return take_rows(
        pa.concat_tables(parts), pc.sort_indices(pa.array([at for places in lists.values() for at in places]))
    )


def _write(table: Table, rows: pa.Table, asking: Asking) -> int | None:
    # All are checked before the first is written.
    batches = [_completed(table.info, batch) for batch in pieces(rows.schema, rows.to_batches()) if batch.num_rows]
    answers = [] if asking.returned is None else [asking.returned.of(one_batch(pa.Table.from_batches(batches)))]
    begin_change()
    try:
        index = table.write(pa.Table.from_batches(batches))
    except REFUSALS as error:
        if len(batches) == 1:
            raise
        raise OutcomeUnknownError(f"insert into {table.name}: some of its rows may be written: {error}") from error
    if asking.returned is not None:
        asking.returned.add(answers)
    return index


def _rows_of(table: Table, statement: Insert, rows: pa.Table) -> pa.Table:
    """`rows` with the names and types of the columns that the statement means."""
    names = table.schema.names
    if statement.by_name:
        given: Sequence[str] = rows.schema.names
    else:
        given = names if statement.columns is None else statement.columns
        if len(given) != rows.num_columns:
            raise UsageError(
                f"insert into {table.name}: {len(given)} columns, {list(given)}, and {rows.num_columns} values for them"
            )
    columns = {
        name_among(name, names, f"table {table.name!r} has no column"): rows.column(i) for i, name in enumerate(given)
    }
    if len(columns) < len(given):
        raise UsageError(f"insert into {table.name}: a column stands twice in {list(given)}")
    return pa.table(
        {name: stored(column, table.schema.field(name), f"table {table.name!r}") for name, column in columns.items()}
    )


class _Conflicting:
    """Rows for a table that may have others with their keys, which `conflict` decides about."""

    def __init__(self, router: Router, table: Table, conflict: Conflict, asking: Asking) -> None:
        self._router = router
        self._table = table
        self._info = info = table.info
        self._conflict = conflict
        self._what = f"insert into {info.name}"
        target = [name_among(name, info.schema.names, f"{self._what}: no column") for name in conflict.target]
        if target and set(target) != set(info.key):
            raise UsageError(
                f"{self._what}: rows conflict by their key alone: write `on conflict ({', '.join(info.key)})`"
            )
        self._columns: Sequence[str] = conflict.columns
        if conflict.rows is not None:
            check_told_apart(info, (*conflict.columns, *conflict.rows.named))
            self._columns = changeable(info, conflict.columns, self._what)
            asking = replace(asking, parameters=values_for(conflict.rows.query("1"), asking.parameters))
        elif info.options.merge:
            raise UsageError(f"{self._what}: its rows are merged with what is there: leave out `on conflict`")
        self._asking = asking
        self._log_was_quiet = True
        """Whether it may have been: until an attempt of this has moved its time on."""

    def of_all(self, rows: pa.RecordBatch) -> int | None:
        """Write `rows`: all of them, or none, unless there are many."""
        steps = _steps(self._router, self._table, rows)
        _separate(self._asking, steps)
        return last_of(
            [attempted(self._router, partial(self._write, step), first_row(self._info, step)) for step in steps]
        )

    def _write(self, parts: Sequence[pa.RecordBatch]) -> int | None:
        try:
            return make(self._router, self._plans(parts), self._asking)
        except ConditionError:
            self._log_was_quiet = False
            raise

    def _plans(self, parts: Sequence[pa.RecordBatch]) -> list[Plan]:
        """What is to be done with these rows."""
        reads = read_parts(self._router, self._info, parts)
        known = [_living(self._info, read.rows, by_clock=self._log_was_quiet) for read in reads]
        return [
            plan for plan in map(self._plan, reads, known, self._changed(reads, known), strict=True) if plan.changes
        ]

    def _plan(self, read: Read, known: pa.BooleanArray, changed: pa.RecordBatch | None) -> Plan:
        """That of one partition."""
        info, rows = self._info, read.asked
        written, conditions = [], []
        if (new := filter_rows(rows, pc.invert(known))).num_rows:
            written.append(_completed(info, new))
            conditions.append(absence(info, written[0]))
        if changed is not None:
            written.append(changed)
            old = key_batch(info, changed.select(list(info.key)))
            conditions.append(TableCondition(ConditionKind.UNCHANGED, info, old, read.at))
        changes = [TableChange(EntryKind.WRITE, info, batch) for batch in written]
        return Plan(changes, conditions, written)

    def _changed(self, reads: Sequence[Read], known: Sequence[pa.BooleanArray]) -> list[pa.RecordBatch | None]:
        """What becomes of the `known` rows in each partition, for which others were given."""
        if self._conflict.rows is None and not self._conflict.replaces:
            return [None] * len(reads)
        there = [*map(filter_rows, (read.rows for read in reads), known, strict=True)]
        given = [*map(filter_rows, (read.asked for read in reads), known, strict=True)]
        if self._conflict.rows is None:
            found = [*zip(there, (pa.table(rows).select(self._columns).columns for rows in given), strict=True)]
        else:
            found = [
                (rows, with_defaults(self._info, self._columns, self._conflict.rows, new))
                for rows, new in judged(self._info, self._conflict.rows, there, self._asking, given)
            ]
        return [with_values(self._info, rows, self._columns, new) if rows.num_rows else None for rows, new in found]
