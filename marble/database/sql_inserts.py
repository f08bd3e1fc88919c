"""Executes ``insert``: plain, ``or replace``, ``or ignore`` and ``on conflict``.

A new row is written only if its key is absent, and an existing row is changed only as it was read. Writes that do not depend on the
existing row read nothing: merges, and replacements of all columns.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from marble._core.lsm import Memtable
from marble.database.arguments import absence, key_batch, one_batch, row_batch
from marble.database.entries import gathered
from marble.database.overlay import keys_of
from marble.database.sql_changes import (
    FIRST_ROWS,
    Asking,
    changeable,
    default_of,
    judged,
    name_among,
    next_count,
    with_defaults,
    with_values,
)
from marble.database.sql_columns import check_told_apart, stored
from marble.database.table import Table
from marble.database.values import pieces
from marble.database.workspace import Part
from marble.errors import ConditionError, UsageError
from marble.lsm.scan_ahead import SCAN_BATCH_ROWS_MAX
from marble.model.conditions import explained, failed, text_of
from marble.model.requests import TableChange
from marble.model.schema import TableInfo, found_rows
from marble.model.selection import filter_rows, take_rows
from marble.model.table_options import POSITION
from marble.sql.engine import Parameters
from marble.sql.parameters import parameter_names, values_for
from marble.sql.statements import ROW, Conflict, Insert, check_all_used, listed_values
from marble.sql.value_lists import alike_rows
from marble.types import EntryKind

_REMEDY: Final = "To change existing rows, use `insert or replace` or `on conflict`"


class RepeatedKeyError(UsageError):
    """Several rows of one statement would change the same one. Nothing was done."""


def insert(table: Table, statement: Insert, asking: Asking) -> Iterable[Part]:
    """The changes and conditions that write the rows of a query."""
    info, conflict = table.info, statement.conflict
    if asking.returned is not None and (info.options.filled or info.options.merge):
        raise UsageError(f"insert into {table.name}: marble itself computes some columns: ask for the rows afterwards")
    if conflict is None:
        return _append(info, _inserted(table, statement, asking, asking.parameters), asking)
    if info.options.append_only:
        raise UsageError(f"insert into {table.name}: the table has no key, so no rows conflict: use a plain `insert`")
    if conflict.replaces:
        return _replace(info, _inserted(table, statement, asking, asking.parameters), asking)
    change = _Conflicting(info, conflict, asking)
    rows = _inserted(table, statement, asking, values_for(statement.query, asking.parameters))
    if rows.num_rows == 0:
        return ()
    batch = _completed(info, _as_batch(rows))
    if (repeats := _repeats(info, batch)).true_count and conflict.rows is not None:
        raise RepeatedKeyError(
            f"insert into {info.name}: several rows have the same key, and each may change only once: give one for each"
        )
    return change.changes(filter_rows(batch, pc.invert(repeats)))


def appended(info: TableInfo, batches: Iterable[pa.RecordBatch]) -> Iterator[Part]:
    """A plain ``insert`` of rows that fit the table. A duplicate key fails a condition, unless the table merges or appends."""
    for batch in batches:
        if not info.options.accumulates:
            check_distinct(info, batch)
            yield absence(info, batch)
        yield TableChange(EntryKind.WRITE, info, batch)


def duplicate_key(failed: ConditionError) -> ConditionError:
    """What a condition of `appended` means."""
    return ConditionError(f"duplicate key: {failed}. {_REMEDY}", row=failed.row)


def _append(info: TableInfo, rows: pa.Table, asking: Asking) -> Iterator[Part]:
    batches = _noted(info, rows, asking)
    if asking.is_alone or info.options.accumulates or not rows.num_rows:
        yield from appended(info, batches)
        return
    # The block goes on after the statement, which must know now whether it fails.
    checked = [*batches]
    check_distinct(info, pa.concat_batches([keys_of(info, batch) for batch in checked]))
    for batch in checked:
        found = asking.read(info, keys_of(info, batch))
        if (found := filter_rows(found, found_rows(found, info))).num_rows:
            raise duplicate_key(explained(failed(0, info, found.select(info.key), found, "there is a row"), [info]))
        yield TableChange(EntryKind.WRITE, info, batch)


def _noted(info: TableInfo, rows: pa.Table, asking: Asking) -> Iterator[pa.RecordBatch]:
    """`rows` as they are written, in batches of bounded size."""
    batches = (_completed(info, batch) for batch in pieces(rows.schema, rows.to_batches()) if batch.num_rows)
    for batch in gathered(batches, asking.work.router.entry_bytes_max):
        asking.note(batch)
        yield batch


def check_distinct(info: TableInfo, rows: pa.RecordBatch) -> None:
    """Raise ConditionError if two of `rows` have the same key."""
    if (repeats := _repeats(info, rows)).true_count:
        key = _key_text(info, filter_rows(rows, repeats))
        raise ConditionError(
            f"duplicate key: table {info.name!r}, key {key}: several new rows have it. Keep one of them"
        )


def _key_text(info: TableInfo, rows: pa.RecordBatch) -> str:
    values = [text_of(rows.column(name)[0]) for name in info.key]
    return values[0] if len(values) == 1 else f"({', '.join(values)})"


def _replace(info: TableInfo, rows: pa.Table, asking: Asking) -> Iterable[Part]:
    """Execute ``insert or replace`` as DuckDB does: a row keeps the columns that `rows` lack, and the first of equal keys wins."""
    if info.options.merge:
        raise UsageError(
            f"insert or replace into {info.name}: the table has merge operators, so its rows cannot be replaced: "
            "use a plain `insert` to merge, or delete the rows first"
        )
    if rows.num_rows == 0:
        return ()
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
        return (TableChange(EntryKind.WRITE, info, each) for each in _noted(info, pa.table(batch), asking))
    return _Conflicting(info, Conflict((), tuple(named), replaces=True), asking).changes(batch)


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
    repeats = np.ones(rows.num_rows, bool)
    places = pa.array(np.arange(rows.num_rows)[::-1])  # Of equal keys a memtable keeps the last.
    keys = take_rows(key_batch(info, rows.select(list(info.key))), places).append_column(ROW, places)
    firsts = Memtable(keys.schema, info.key)
    firsts.upsert(keys, 1)
    for batch in firsts.snapshot().scan(SCAN_BATCH_ROWS_MAX, [ROW]):
        repeats[batch.column(0).to_numpy()] = False
    return pa.array(repeats)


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
    types = [known.get(name.lower()) for name in statement.columns or _unnamed(table.info)]
    lists = {} if statement.by_name else alike_rows(statement.query, asking.parameters, types, ask)
    if not lists:
        return _rows_of(table, statement, asking.all_tables(statement.query, parameters))
    check_all_used(parameters, len(parameter_names(statement.query)), f"insert into {table.name}")
    parts = [_rows_of(table, statement, ask(each)) for each in lists]
    return take_rows(
        pa.concat_tables(parts), pc.sort_indices(pa.array([at for places in lists.values() for at in places]))
    )


def _unnamed(info: TableInfo) -> list[str]:
    """The columns of an ``insert`` that names none."""
    return [name for name in info.schema.names if not (info.options.append_only and name in POSITION.names)]


def _rows_of(table: Table, statement: Insert, rows: pa.Table) -> pa.Table:
    """`rows` with the names and types of the columns that the statement means."""
    names = table.schema.names
    if statement.by_name:
        given: Sequence[str] = rows.schema.names
    else:
        given = _unnamed(table.info) if statement.columns is None else statement.columns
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

    def __init__(self, info: TableInfo, conflict: Conflict, asking: Asking) -> None:
        self._info = info
        self._asking = self._judging = asking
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
            self._judging = replace(asking, parameters=values_for(conflict.rows.query("1"), asking.parameters))
        elif info.options.merge:
            raise UsageError(f"{self._what}: its rows are merged with what is there: leave out `on conflict`")

    def changes(self, rows: pa.RecordBatch) -> Iterator[TableChange]:
        info, first, count = self._info, 0, FIRST_ROWS
        while first < rows.num_rows:
            given = rows.slice(first, count)
            found = self._asking.read(info, key_batch(info, given.select(list(info.key))))
            first, count = first + count, min(next_count(found), next_count(given))
            exists = found_rows(found, info)
            new = filter_rows(given, pc.invert(exists))
            changed = self._changed(filter_rows(found, exists), filter_rows(given, exists))
            for batch in filter(None, (_completed(info, new) if new.num_rows else None, changed)):
                self._asking.note(batch)
                yield TableChange(EntryKind.WRITE, info, batch)

    def _changed(self, stored: pa.RecordBatch, given: pa.RecordBatch) -> pa.RecordBatch | None:
        """What becomes of the `stored` rows, for which others were `given`."""
        wanted = self._conflict.rows
        if wanted is not None:
            stored, values = judged(self._info, wanted, stored, self._judging, given)
            values = with_defaults(self._info, self._columns, wanted, values)
        elif self._conflict.replaces:
            values = pa.table(given).select(self._columns).columns
        else:
            return None
        if not stored.num_rows:
            return None
        self._asking.writes_back = True
        return with_values(self._info, stored, self._columns, values)
