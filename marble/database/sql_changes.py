"""Turns ``update`` and ``delete`` into the changes of a transaction.

A row is changed only as it was read: the transaction validates that. What a query gives is written as it is, or refused.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final

import numpy as np
import pyarrow as pa

from marble.database.arguments import key_batch, one_batch, row_batch
from marble.database.overlay import keys_of
from marble.database.sql_columns import check_told_apart, in_sql, key_value, rows_in_sql, stored
from marble.database.sql_returning import Returned
from marble.database.table import Table
from marble.database.values import as_column
from marble.database.workspace import Workspace
from marble.errors import UsageError
from marble.model.conditions import same_values
from marble.model.requests import TableChange
from marble.model.schema import TableInfo, found_rows, nearest
from marble.model.selection import filter_rows, take_rows
from marble.router.router import Router
from marble.sql.engine import Ask, Parameters
from marble.sql.statements import ROW, Delete, Rows, Update, quoted
from marble.types import EntryKind

FIRST_ROWS: Final = 1024
READ_ROWS_MAX: Final = 1 << 18
READ_BYTES: Final = 16 << 20
"""A statement reads the rows that it changes in parts: few at first, and then about so many bytes."""


class AlteredError(Exception):
    """The table has other columns than when the statement began. Nobody outside hears of it."""


@dataclasses.dataclass(slots=True)
class Asking:
    """One run of a statement, as a part of the transaction ``work``.

    Its queries are answered over ``all_tables`` of the database, or by ``ask`` over what is given. ``returned`` gathers its answer.
    ``one_row_each``: each inserted row stands for one execution, so a later row replaces an earlier one. ``is_alone``: it is in no
    block, so an error may wait for the commit. ``writes_back``: it writes values that it has read.
    """

    work: Workspace
    all_tables: Callable[[str, Parameters], pa.Table]
    parameters: Parameters
    ask: Ask
    returned: Returned | None = None
    one_row_each: bool = False
    is_alone: bool = True
    writes_back: bool = False
    row_count: int = 0

    def note(self, rows: pa.RecordBatch) -> None:
        """These rows are written or deleted."""
        self.row_count += rows.num_rows
        if self.returned is not None:
            self.returned.add([self.returned.of(rows)])

    def read(self, info: TableInfo, keys: pa.RecordBatch) -> pa.RecordBatch:
        """A row or nulls for each key. Raises AlteredError: written in former columns, they would lose values."""
        rows, _ = self.work.own_reads.get_many(info, keys)
        if (rows.schema.names, rows.schema.types) != (info.schema.names, info.schema.types):
            raise AlteredError
        return rows


def name_among(wanted: str, known: Sequence[str], what: str) -> str:
    """Which of `known` is meant: SQL does not tell upper from lower case."""
    if wanted in known:
        return wanted
    found = [name for name in known if name.lower() == wanted.lower()]
    if len(found) != 1:
        raise UsageError(f"{what} {wanted!r}{nearest(wanted, known)}")
    return found[0]


def delete(table: Table, statement: Delete, asking: Asking) -> Iterator[TableChange]:
    info = table.info
    # Parameters without a use are refused by the query: a condition may have been forgotten.
    if not (statement.rows.condition or asking.parameters) and asking.returned is None:
        asking.row_count = -1
        yield TableChange(EntryKind.DELETE_RANGE, info)
        return
    check_told_apart(info, statement.rows.named)
    keys = _keys(table, statement.rows.equal or (), f"delete from {table.name}")
    if keys is not None and asking.returned is None:
        asking.row_count = -1
        yield from [TableChange(EntryKind.DELETE, info, key_batch(info, keys))] if keys else ()
    else:
        yield from _changes(table, statement.rows, (), keys, asking)


def update(table: Table, statement: Update, asking: Asking) -> Iterator[TableChange]:
    columns = updated_columns(table.info, statement)
    keys = _keys(table, statement.rows.equal or (), f"update {table.name}")
    return _changes(table, statement.rows, columns, keys, asking)


def updated_columns(info: TableInfo, statement: Update) -> list[str]:
    check_told_apart(info, (*statement.columns, *statement.rows.named))
    return changeable(info, statement.columns, f"update {info.name}")


def changeable(info: TableInfo, wanted: Sequence[str], what: str) -> list[str]:
    """The columns that are `wanted` new values for. Raises UsageError if the change `what` cannot give them any."""
    if info.options.append_only:
        raise UsageError(f"{what}: the table is append-only, so its rows cannot be changed")
    if info.options.merge:
        merged = [name for name, _ in info.options.merge]
        raise UsageError(f"{what}: columns {merged} are merged with what is there: insert what is to be merged")
    columns = [name_among(name, info.schema.names, f"table {info.name!r} has no column") for name in wanted]
    if len(set(columns)) < len(columns):
        raise UsageError(f"{what}: a column stands twice in {columns}")
    for name in columns:
        if name in info.options.filled:
            raise UsageError(f"{what}: marble itself fills column {name!r}")
    return columns


def _changes(
    table: Table, wanted: Rows, columns: Sequence[str], named: Sequence[object] | None, asking: Asking
) -> Iterator[TableChange]:
    """New values for `columns` of the `wanted` rows, or their deletion if there are none. `named`: their keys, if they are known."""
    info = table.info
    keys = _found_keys(table, wanted, columns, asking) if named is None else key_batch(info, named)
    first, count = 0, FIRST_ROWS
    while first < keys.num_rows:
        found = asking.read(info, keys.slice(first, count))
        first, count = first + count, next_count(found)
        rows, values = judged(info, wanted, filter_rows(found, found_rows(found, info)), asking)
        if not rows.num_rows:
            continue
        if columns:
            rows = with_values(info, rows, columns, with_defaults(info, columns, wanted, values))
            asking.writes_back = True
        asking.note(rows)
        yield (
            TableChange(EntryKind.WRITE, info, rows)
            if columns
            else TableChange(EntryKind.DELETE, info, keys_of(info, rows))
        )


def next_count(rows: pa.RecordBatch) -> int:
    """How many rows to read after these, so that memory stays bounded."""
    return max(1, min(READ_ROWS_MAX, READ_BYTES * rows.num_rows // max(1, rows.nbytes)))


def _found_keys(table: Table, wanted: Rows, changed: Sequence[str], asking: Asking) -> pa.RecordBatch:
    """Of the rows that the condition holds for."""
    info = table.info
    _check_keys_are_kept(table)
    found = asking.all_tables(wanted.query(*map(quoted, info.key)), asking.parameters)
    # Also without rows, a value of the wrong type is refused.
    new_values(info, changed, with_defaults(info, changed, wanted, found.columns[len(info.key) :]))
    columns = [stored(found.column(at), info.schema.field(name), "") for at, name in enumerate(info.key)]
    return key_batch(info, pa.table(columns, names=list(info.key)))


def _check_keys_are_kept(table: Table) -> None:
    """Raise UsageError if a query would give other keys than the rows have: these would be passed over."""
    for name in table.key:
        if table.schema.field(name).type == pa.duration("ns"):
            try:
                table.scan([name], validate=False).to_table().column(0).cast(pa.duration("us"))
            except pa.ArrowInvalid:
                raise UsageError(
                    f"table {table.name!r}: keys in column {name!r} have parts of a microsecond, and SQL has whole ones: "
                    "use Table.delete and Table.write"
                ) from None


def check_not_altered(router: Router, info: TableInfo) -> None:
    """Raise AlteredError if rows may have been read in other columns of the same names and types."""
    present = router.find(info.name)
    if present is not None and present.is_same_table(info) and present.id != info.id:
        raise AlteredError


def judged(
    info: TableInfo, wanted: Rows, rows: pa.RecordBatch, asking: Asking, excluded: pa.RecordBatch | None = None
) -> tuple[pa.RecordBatch, Sequence[pa.ChunkedArray]]:
    """Those of `rows` that the condition of `wanted` holds for, and their new values.

    `excluded`: what was to be inserted in place of each, as SQL calls it.
    """
    if not rows.num_rows:
        return rows, ()
    schema = in_sql(info).lookup_schema
    shown = pa.table(rows_in_sql(rows, schema))
    beside = {ROW: pa.array(np.arange(rows.num_rows))}
    if excluded is not None:
        beside["excluded"] = rows_in_sql(
            excluded, pa.schema(map(schema.field, excluded.schema.names))
        ).to_struct_array()
    if wanted.is_whole_named:
        # A second table takes longer, and leaves the row as it is.
        wanted = dataclasses.replace(wanted, condition=f"positional join _marble_beside {wanted.condition}")
        tables = {wanted.table: shown, "_marble_beside": pa.table(beside)}
    else:
        tables = {wanted.table: pa.table([*shown.columns, *beside.values()], [*shown.schema.names, *beside])}
    found = asking.ask(wanted.query(ROW), asking.parameters, tables)
    places = found.column(0).to_numpy()
    if (np.diff(places) < 0).any():
        found, places = take_rows(found, pa.array(np.argsort(places))), np.sort(places)
    if not np.diff(places).all():
        raise UsageError(f"update {info.name}: there are several new values for one row: give one for each")
    return take_rows(rows, pa.array(places)), found.columns[1:]


def new_values(
    info: TableInfo, columns: Sequence[str], values: Sequence[pa.ChunkedArray]
) -> dict[str, pa.ChunkedArray]:
    """`values` as those of these columns. Raises UsageError if one does not fit."""
    if len(values) != len(columns):
        raise UsageError(
            f"table {info.name!r}: {len(values)} values are given for the columns {[*columns]}: give one for each"
        )
    return {
        name: stored(given, info.schema.field(name), f"table {info.name!r}")
        for name, given in zip(columns, values, strict=True)
    }


def with_values(
    info: TableInfo, rows: pa.RecordBatch, columns: Sequence[str], values: Sequence[pa.ChunkedArray]
) -> pa.RecordBatch:
    """`rows` with `new_values`, as they are to be written."""
    new = new_values(info, columns, values)
    _check_same_keys(info, pa.table(rows), new)
    changed = {name: column for name, column in new.items() if name not in info.key}
    return row_batch(info, one_batch(pa.table(dict(zip(rows.schema.names, rows.columns, strict=True)) | changed)))


def _check_same_keys(info: TableInfo, rows: pa.Table, new: Mapping[str, pa.ChunkedArray]) -> None:
    """Raise UsageError if `new` values would change a key. Assigning a key column its own value is fine, and common in generated SQL."""
    for name in info.key:
        if name in new and not same_values(rows[name].combine_chunks(), new[name].combine_chunks()):
            raise UsageError(
                f"table {info.name!r}: {name!r} is in the key, and cannot get another value: insert a new row and delete the old one"
            )


def with_defaults(
    info: TableInfo, columns: Sequence[str], rows: Rows, values: Sequence[pa.ChunkedArray]
) -> list[pa.ChunkedArray]:
    """`values`, with the column's default wherever the statement says ``default``."""
    found = list(values)
    if len(found) == len(columns):  # Else `new_values` refuses them.
        for place in rows.defaults:
            found[place] = pa.chunked_array(
                [take_rows(default_of(info, columns[place]), np.zeros(len(found[place]), int))]
            )
    return found


def default_of(info: TableInfo, name: str) -> pa.Array:
    """The default of a column, as an array of one value. It is null unless the column was added with a default."""
    if info.lineage is not None and name in info.lineage.defaults.schema.names:
        return info.lineage.defaults.column(name)
    return pa.nulls(1, info.schema.field(name).type)


def _keys(table: Table, where: Sequence[tuple[str, Sequence[object]]], what: str) -> list[tuple[object, ...]] | None:
    """The keys of the rows whose columns have one of these values each; None unless these are just the key's columns and `key_value`s."""
    wanted: dict[str, Sequence[object]] = {}
    for column, values in where:
        name = name_among(column, table.schema.names, f"table {table.name!r} has no column")
        if name in wanted or name not in table.key:
            return None
        wanted[name] = [*dict.fromkeys(_meant(value, table.schema.field(name), what) for value in values)]
    if set(wanted) != set(table.key) or any(None in values for values in wanted.values()):
        return None
    return list(itertools.product(*(wanted[name] for name in table.key)))


def _meant(value: object, field: pa.Field, what: str) -> object:
    """As `key_value`. A terminal has nothing but text, also for integers; what is none is refused, where DuckDB would round it."""
    if isinstance(value, str) and pa.types.is_integer(field.type):
        value = as_column(pa.chunked_array([[value]]), field, what)[0].as_py()
    return key_value(value, field.type)
