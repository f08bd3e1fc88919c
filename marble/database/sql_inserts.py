"""Rows that SQL inserts: over those that are there, or with a say in what becomes of these.

Rule 1: with ``on conflict``, a row is written as a new one only where none is, and an old one is changed only as it was read.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import pyarrow as pa
import pyarrow.compute as pc

from marble._core.key_codec import KeyCodec
from marble.database.arguments import key_batch, one_batch, row_batch
from marble.database.backend import Backend, DividingBackend, GatheringBackend
from marble.database.entries import fits, piece_bytes_max
from marble.database.sql_attempts import attempted, first_row
from marble.database.sql_changes import (
    Asking,
    Plan,
    Read,
    changeable,
    judged,
    last_of,
    make,
    name_among,
    read_parts,
    with_values,
)
from marble.database.sql_columns import check_told_apart, stored
from marble.database.table import Table
from marble.database.values import ENTRY_BYTES_MAX, ENTRY_ROWS_MAX, pieces
from marble.errors import REFUSALS, ConditionError, OutcomeUnknownError, UsageError
from marble.model.conditions import ConditionKind
from marble.model.requests import TableChange, TableCondition
from marble.model.schema import expired_rows
from marble.model.selection import filter_rows, take_rows
from marble.model.table_options import expired_until
from marble.sql.calls import begin_change
from marble.sql.engine import Parameters
from marble.sql.parameters import parameter_names, values_for
from marble.sql.statements import Conflict, Insert, check_all_used
from marble.sql.value_lists import alike_rows
from marble.types import EntryKind


class RepeatedKeyError(UsageError):
    """Several rows of one statement would change the same one. Nothing was done."""


def insert(backend: Backend, table: Table, statement: Insert, asking: Asking) -> int | None:
    """Write the rows of a query, and return the index at which they are there; None if there was nothing to write."""
    options = table.info.options
    if asking.returned is not None and (options.filled or options.merge):
        raise UsageError(f"insert into {table.name}: marble itself computes some columns: ask for the rows afterwards")
    if statement.conflict is None:
        return _write(table, _inserted(table, statement, asking, asking.parameters), asking)
    change = _Conflicting(backend, table, statement.conflict, asking)
    return change.of_all(_inserted(table, statement, asking, values_for(statement.query, asking.parameters)))


def _inserted(table: Table, statement: Insert, asking: Asking, parameters: Parameters) -> pa.Table:
    """The rows of the statement's query, which has these `parameters`, in the columns of the table."""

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
    batches = [row_batch(table.info, batch) for batch in pieces(rows.schema, rows.to_batches()) if batch.num_rows]
    if not batches:
        return None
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
    """`rows` with the columns of the table."""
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
    options, lineage = table.info.options, table.info.lineage
    with_defaults = () if lineage is None else lineage.defaults.schema.names
    filled = {*options.filled, *(name for name, _ in options.merge), *with_defaults}
    fields = [table.schema.field(name) for name in columns]
    for field in table.schema:
        # What marble fills by itself, it fills; all else that is not named is null, as SQL says.
        if field.name not in columns and field.name not in filled and field.name not in table.key:
            columns[field.name] = pa.chunked_array([pa.nulls(rows.num_rows, field.type)])
            fields.append(field)
    arrays = [stored(columns[field.name], field, f"table {table.name!r}") for field in fields]
    return pa.table(arrays, names=[field.name for field in fields])


class _Conflicting:
    """Rows for a table that may have others with their keys, which `conflict` decides about."""

    def __init__(self, backend: Backend, table: Table, conflict: Conflict, asking: Asking) -> None:
        self._backend = backend
        self._entry_bytes_max = table._entry_bytes_max
        self._info = info = table.info
        self._conflict = conflict
        self._what = f"insert into {info.name}"
        target = [name_among(name, info.schema.names, f"{self._what}: no column") for name in conflict.target]
        if target and set(target) != set(info.key):
            raise UsageError(
                f"{self._what}: rows conflict by their key alone: write `on conflict ({', '.join(info.key)})`"
            )
        self._columns: Sequence[str] = ()
        if conflict.rows is not None:
            check_told_apart(info, (*conflict.columns, *conflict.rows.named))
            self._columns = changeable(info, conflict.columns, self._what)
            asking = replace(asking, parameters=values_for(conflict.rows.query("1"), asking.parameters))
        elif info.options.merge:
            raise UsageError(f"{self._what}: its rows are merged with what is there: leave out `on conflict`")
        self._asking = asking
        self._log_was_quiet = True
        """Whether it may have been: until an attempt of this has moved its time on."""

    def of_all(self, rows: pa.Table) -> int | None:
        """Write `rows`: all of them, or none, unless there are many."""
        if rows.num_rows == 0:
            return None
        batch = self._once(row_batch(self._info, one_batch(rows.combine_chunks())))
        parts = self._backend.divide(self._info, batch) if isinstance(self._backend, DividingBackend) else [batch]
        steps = [parts]
        limit = self._entry_bytes_max
        # The keys are in the entry once more.
        fit = all(fits(part, limit, part.select(self._info.key).nbytes) for part in parts)
        if batch.nbytes > ENTRY_BYTES_MAX or batch.num_rows > ENTRY_ROWS_MAX or not fit:
            steps = [[step] for part in parts for step in pieces(part.schema, [part], piece_bytes_max(limit))]
        if len(steps) > 1 and isinstance(self._backend, GatheringBackend):
            self._backend.apart()
        return last_of(
            [attempted(self._backend, partial(self._write, step), first_row(self._info, step)) for step in steps]
        )

    def _write(self, parts: Sequence[pa.RecordBatch]) -> int | None:
        try:
            return make(self._backend, self._plans(parts), self._asking)
        except ConditionError:
            self._log_was_quiet = False
            raise

    def _living(self, there: pa.RecordBatch) -> pa.BooleanArray:
        """Which rows are `there` for the next entry. A read goes by the time of the last one, which may be long ago."""
        info, known = self._info, there.column(self._info.key[0]).is_valid()
        until = expired_until(info.schema, info.options, time.time_ns() // 1000) if self._log_was_quiet else None
        return known if until is None else pc.and_not(known, expired_rows(there, info, until))

    def _once(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        """The first row of each key. Raises UsageError for others if they would be changed, since one statement changes a row once."""
        first: dict[bytes, int] = {}
        for place, key in enumerate(KeyCodec(self._info.key_schema).encode(batch.select(self._info.key)).to_pylist()):
            first.setdefault(key, place)
        if len(first) == batch.num_rows:
            return batch
        if self._conflict.rows is not None:
            raise RepeatedKeyError(
                f"{self._what}: several rows have the same key, and each may change only once: give one for each"
            )
        return take_rows(batch, [*first.values()])

    def _plans(self, parts: Sequence[pa.RecordBatch]) -> list[Plan]:
        """What is to be done with these rows."""
        reads = read_parts(self._backend, self._info, parts)
        known = [self._living(read.rows) for read in reads]
        return [
            plan for plan in map(self._plan, reads, known, self._changed(reads, known), strict=True) if plan.changes
        ]

    def _plan(self, read: Read, known: pa.BooleanArray, changed: pa.RecordBatch | None) -> Plan:
        """That of one partition."""
        info, rows = self._info, read.asked
        written, conditions = [], []
        if (new := filter_rows(rows, pc.invert(known))).num_rows:
            written.append(new)
            conditions.append(TableCondition(ConditionKind.ABSENT, info, key_batch(info, new.select(list(info.key)))))
        if changed is not None:
            written.append(changed)
            old = key_batch(info, changed.select(list(info.key)))
            conditions.append(TableCondition(ConditionKind.UNCHANGED, info, old, read.at))
        changes = [TableChange(EntryKind.WRITE, info, batch) for batch in written]
        return Plan(changes, conditions, written)

    def _changed(self, reads: Sequence[Read], known: Sequence[pa.BooleanArray]) -> list[pa.RecordBatch | None]:
        """What becomes of the `known` rows in each partition, for which others were given."""
        if self._conflict.rows is None:
            return [None] * len(reads)
        there = [*map(filter_rows, (read.rows for read in reads), known, strict=True)]
        given = [*map(filter_rows, (read.asked for read in reads), known, strict=True)]
        return [
            with_values(self._info, rows, self._columns, values) if rows.num_rows else None
            for rows, values in judged(self._info, self._conflict.rows, there, self._asking, given)
        ]
