"""Changes that SQL asks for, made by conditional writes.

Rule 1: a row is changed only as it was read: if somebody has written it since, it is read and judged again. Rule 2: what comes back of a
query is written as it is, or refused.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from marble.database.arguments import key_batch, one_batch, row_batch
from marble.database.entries import fits
from marble.database.sql_adjustments import adjustment
from marble.database.sql_attempts import attempted, first_row
from marble.database.sql_columns import check_told_apart, in_sql, key_value, rows_in_sql, stored
from marble.database.sql_returning import Returned
from marble.database.table import Table
from marble.database.values import ENTRY_BYTES_MAX, ENTRY_ROWS_MAX, as_column
from marble.database.window import commit
from marble.errors import ConditionError, UsageError
from marble.model.conditions import ConditionKind, same_values
from marble.model.requests import TableChange, TableCondition
from marble.model.schema import TableInfo, nearest
from marble.model.selection import filter_rows, take_rows
from marble.router.route import KeysApartError
from marble.router.router import Router
from marble.sql.calls import begin_change
from marble.sql.engine import Ask, Parameters
from marble.sql.statements import ROW, Delete, Rows, Update, quoted
from marble.types import EntryKind


class AlteredError(Exception):
    """The table has other columns than when the statement began. Nobody outside hears of it."""


type Apart = Callable[[], None] | None
"""Given where the changes of a call are gathered into one entry: makes those so far, and each later one by itself."""


@dataclasses.dataclass(frozen=True, slots=True)
class Asking:
    """How the queries of one statement are answered: over all tables of the database, or with its `parameters` over what is given.

    ``returned`` gathers what the statement is to answer, if it says so, and ``made`` the indexes of its steps.
    ``one_row_each``: each inserted row stands for one execution of the statement, so a later row replaces an earlier one.
    """

    all_tables: Callable[[str, Parameters], pa.Table]
    parameters: Parameters
    ask: Ask
    returned: Returned | None = None
    made: list[int] = dataclasses.field(default_factory=list)
    one_row_each: bool = False
    apart: Apart = None


def name_among(wanted: str, known: Sequence[str], what: str) -> str:
    """Which of `known` is meant: SQL does not tell upper from lower case."""
    if wanted in known:
        return wanted
    found = [name for name in known if name.lower() == wanted.lower()]
    if len(found) != 1:
        raise UsageError(f"{what} {wanted!r}{nearest(wanted, known)}")
    return found[0]


def delete(router: Router, table: Table, statement: Delete, asking: Asking) -> int | None:
    """Delete rows, and return the index at which they are gone; None if there are none."""
    # Parameters without a use are refused by the other way: a condition may have been forgotten.
    if not (statement.rows.condition or asking.parameters) and asking.returned is None:
        begin_change()
        return table.delete_range(between=(None, None))
    check_told_apart(table.info, statement.rows.named)
    keys = _keys(table, statement.rows.equal or (), f"delete from {table.name}")
    if keys is not None and asking.returned is None:
        begin_change()
        batch = key_batch(table.info, keys) if table.partitions else None
        if batch is not None and batch.num_rows > 1 and fits(batch, router.entry_bytes_max):
            return commit(router, [TableChange(EntryKind.DELETE, table.info, batch)])  # In all, or none.
        return table.delete(keys)
    change = _Change(router, table, statement.rows, (), asking)
    return change.of_found() if keys is None else change.of_all(key_batch(table.info, keys))


def update(router: Router, table: Table, statement: Update, asking: Asking) -> int | None:
    """Write rows with new values, and return the index at which they are there; None if there are none."""
    what, info = f"update {table.name}", table.info
    check_told_apart(info, (*statement.columns, *statement.rows.named))
    columns = changeable(info, statement.columns, what)
    alone = None
    if asking.returned is None and asking.apart is None:
        alone = adjustment(
            info,
            statement,
            columns,
            lambda name: info.schema.field(name_among(name, info.schema.names, f"table {info.name!r} has no column")),
        )
    if alone is not None:
        # If a number is too large, the usual way does it, or says what is wrong.
        with contextlib.suppress(UsageError):
            return _adjust(router, *alone)
    change = _Change(router, table, statement.rows, columns, asking)
    keys = _keys(table, statement.rows.equal or (), what)
    return change.of_found() if keys is None else change.of_all(key_batch(info, keys))


def _adjust(router: Router, change: TableChange, conditions: Sequence[TableCondition]) -> int | None:
    """Make `change` by an entry that is judged where it is applied; None if the row is not there, or another one than is wanted."""
    begin_change()
    try:
        return router.run(router.change([change], conditions))
    except ConditionError:
        return None


def changeable(info: TableInfo, wanted: Sequence[str], what: str) -> list[str]:
    """The columns that are `wanted` new values for. Raises UsageError if the change `what` cannot give them any."""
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


class _Change:
    """One change of rows of a table: new values for `columns`, or their deletion if there are none."""

    def __init__(self, router: Router, table: Table, rows: Rows, columns: Sequence[str], asking: Asking) -> None:
        self._router = router
        self._entry_bytes_max = router.entry_bytes_max
        self._table = table
        self._info = table.info
        self._rows = rows
        self._columns = columns
        self._asking = asking

    def of_found(self) -> int | None:
        """Change the rows that the condition holds for, in bounded steps."""
        names = self._info.key
        _check_keys_are_kept(self._table)
        found = self._asking.all_tables(self._rows.query(*map(quoted, names)), self._asking.parameters)
        # A value that does not fit is refused before the first step.
        values = with_defaults(self._info, self._columns, self._rows, found.columns[len(names) :])
        new = new_values(self._info, self._columns, values)
        if found.num_rows == 0:
            return None
        keys = pa.table(
            [stored(found.column(i), self._info.schema.field(name), "") for i, name in enumerate(names)],
            names=list(names),
        )
        _check_same_keys(self._info, keys, new)
        parts = self._divided(key_batch(self._info, keys))
        if found.num_rows <= ENTRY_ROWS_MAX:
            return self._change(parts, ENTRY_BYTES_MAX)
        self._apart()
        steps = [
            part.slice(first, ENTRY_ROWS_MAX) for part in parts for first in range(0, part.num_rows, ENTRY_ROWS_MAX)
        ]
        return last_of([self._change([step], ENTRY_BYTES_MAX) for step in steps])

    def of_all(self, keys: pa.RecordBatch) -> int | None:
        """Change the rows with these keys that the condition holds for: all of them, or none."""
        return self._change(self._divided(keys), None)

    def _divided(self, keys: pa.RecordBatch) -> Sequence[pa.RecordBatch]:
        return self._router.route(self._info).divide(keys)

    def _apart(self) -> None:
        if self._asking.apart is not None:
            self._asking.apart()

    def _change(self, parts: Sequence[pa.RecordBatch], bytes_max: int | None) -> int | None:
        """Change the rows with the keys in `parts`, each of one partition: all, or if they have more than `bytes_max`, fewer at a time."""

        fewer: list[Sequence[pa.RecordBatch]] = []

        def change() -> int | None:
            plans = self._plans(parts)
            if bytes_max is not None:
                read = sum(plan.nbytes for plan in plans)
                if read > bytes_max or not all(plan.fits(self._entry_bytes_max) for plan in plans):
                    fewer.extend(_cut(parts, read // bytes_max + 2))
            return None if fewer else make(self._router, plans, self._asking)

        index = attempted(self._router, change, first_row(self._info, parts))
        if not fewer:
            return index
        # Not within an attempt: the next one would change again what is done.
        self._apart()
        return last_of([self._change(each, bytes_max) for each in fewer])

    def _plans(self, parts: Sequence[pa.RecordBatch]) -> list[Plan]:
        """What is to be done with the rows that have these keys."""
        reads = read_parts(self._router, self._info, parts)
        there = [filter_rows(read.rows, read.rows.column(self._info.key[0]).is_valid()) for read in reads]
        found = zip(judged(self._info, self._rows, there, self._asking), reads, strict=True)
        return [self._plan(rows, values, read.at) for (rows, values), read in found if rows.num_rows]

    def _plan(self, rows: pa.RecordBatch, values: Sequence[pa.ChunkedArray], index: int) -> Plan:
        """The change of `rows`, which were read of one partition at `index`."""
        nbytes, there = rows.nbytes, key_batch(self._info, rows.select(list(self._info.key)))
        change = TableChange(EntryKind.DELETE, self._info, there)
        if self._columns:
            rows = with_values(
                self._info, rows, self._columns, with_defaults(self._info, self._columns, self._rows, values)
            )
            change = TableChange(EntryKind.WRITE, self._info, rows)
        condition = TableCondition(ConditionKind.UNCHANGED, self._info, there, index)
        return Plan([change], [condition], [rows], nbytes)


def _check_keys_are_kept(table: Table) -> None:
    """Raise UsageError if a query would give other keys than the rows have: these would be passed over."""
    for name in table.key:
        if table.schema.field(name).type == pa.duration("ns"):
            try:
                table.scan([name]).to_table().column(0).cast(pa.duration("us"))
            except pa.ArrowInvalid:
                raise UsageError(
                    f"table {table.name!r}: keys in column {name!r} have parts of a microsecond, and SQL has whole ones: "
                    "use Table.delete and Table.write"
                ) from None


def _cut(parts: Sequence[pa.RecordBatch], count: int) -> list[Sequence[pa.RecordBatch]]:
    """The same rows in about `count` steps, or more; nothing if it is one row."""
    total = sum(part.num_rows for part in parts)
    rows = math.ceil(total / count)
    return [[part.slice(first, rows)] for part in parts for first in range(0, part.num_rows, rows)] if total > 1 else []


class Plan(NamedTuple):
    """Changes by which ``rows`` come or go, if the conditions hold. ``nbytes``: of the rows that were read for them."""

    changes: Sequence[TableChange]
    conditions: Sequence[TableCondition]
    rows: Sequence[pa.RecordBatch]
    nbytes: int = 0

    def fits(self, entry_bytes_max: int) -> bool:
        """Whether one entry holds it."""
        first, *others = (part.batch for parts in (self.changes, self.conditions) for part in parts if part.batch)
        return fits(first, entry_bytes_max, sum(map(pa.ipc.get_record_batch_size, others)))


class Read(NamedTuple):
    """What one partition had after entry ``at`` under the keys of ``asked``: a row for each, or nulls."""

    asked: pa.RecordBatch
    rows: pa.RecordBatch
    at: int


def read_rows(router: Router, info: TableInfo, keys: pa.RecordBatch) -> tuple[pa.RecordBatch, int]:
    """The rows with these keys, and the index of their state. Raises AlteredError: written in former columns, they would lose values."""
    rows, index = router.route(info).get_many_indexed(keys, "linearizable", None)
    if (rows.schema.names, rows.schema.types) != (info.schema.names, info.schema.types):
        raise AlteredError
    return rows, index


def read_parts(router: Router, info: TableInfo, parts: Sequence[pa.RecordBatch]) -> list[Read]:
    """The rows with the keys of `parts`, each of which was of one partition. Its range of keys may have split since."""
    found = []
    for part in parts:
        try:
            found.append(Read(part, *read_rows(router, info, key_batch(info, part.select(list(info.key))))))
        except KeysApartError:
            found += read_parts(router, info, router.route(info).divide(part))
    return found


def make(router: Router, plans: Sequence[Plan], asking: Asking) -> int | None:
    """Carry out all `plans`, and return the index; None: there are none. Raises ConditionError if nothing was done."""
    if not plans:
        return None
    changes = [change for plan in plans for change in plan.changes]
    conditions = [condition for plan in plans for condition in plan.conditions]
    rows = [batch for plan in plans for batch in plan.rows]
    answers = [] if asking.returned is None else [asking.returned.of(pa.concat_batches(rows))]
    _check_not_altered(router, changes, conditions)
    begin_change()
    index = commit(router, changes, conditions)
    asking.made.append(index)
    if asking.returned is not None:
        asking.returned.add(answers)
    return index


def _check_not_altered(router: Router, changes: Sequence[TableChange], conditions: Sequence[TableCondition]) -> None:
    """Raise AlteredError if rows are written back that may have been read in other columns of the same names and types."""
    info = changes[0].table
    if changes[0].kind is EntryKind.WRITE and any(each.kind is ConditionKind.UNCHANGED for each in conditions):
        present = router.find(info.name)
        if present is not None and present.is_same_table(info) and present.id != info.id:
            raise AlteredError


def judged(
    info: TableInfo,
    wanted: Rows,
    parts: Sequence[pa.RecordBatch],
    asking: Asking,
    excluded: Sequence[pa.RecordBatch] = (),
) -> list[tuple[pa.RecordBatch, Sequence[pa.ChunkedArray]]]:
    """Of each of `parts` the rows that the condition of `wanted` holds for, and their new values. One query does for all: others may
    write them meanwhile.

    `excluded`: what was to be inserted in place of each, as SQL calls it.
    """
    starts = np.cumsum([0, *map(len, parts)])
    if starts[-1] == 0:
        return [(rows, ()) for rows in parts]
    schema = in_sql(info).lookup_schema
    shown = pa.Table.from_batches([rows_in_sql(rows, schema) for rows in parts if rows.num_rows])
    beside = {ROW: pa.array(np.arange(starts[-1]))}
    if excluded:
        given = pa.schema(map(schema.field, excluded[0].schema.names))
        structs = [rows_in_sql(rows, given).to_struct_array() for rows in excluded if rows.num_rows]
        beside["excluded"] = pa.chunked_array(structs)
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
    cuts = itertools.starmap(slice, itertools.pairwise(np.searchsorted(places, starts).tolist()))
    return [
        (take_rows(rows, pa.array(places[cut] - start)), found[cut].columns[1:])
        for rows, start, cut in zip(parts, starts[:-1], cuts, strict=True)
    ]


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


def last_of(indexes: Sequence[int | None]) -> int | None:
    """The index at which all steps are done; None if none had anything to do."""
    return max((index for index in indexes if index is not None), default=None)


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
