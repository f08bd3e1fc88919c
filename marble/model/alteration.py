"""How a table's columns change, and what becomes of rows that were written in former ones.

Nothing is written anew for it: files, memtables and entries of the log stay in the columns in which they were written, and are brought into
the present ones where they are read.

Invariant: a write in former columns leaves what it would have left right before the table was altered. So a column has a number for life;
one that gets the name of another which was dropped has another number, and never shows its values.

Rule 1: as in `marble.model.schema`: what is said here is part of the replicated state machine, and looks at nothing but its arguments.
Rule 2: types only become wider: every value stays what it is. Of whole numbers that become floats `marble.lsm.machine` makes sure; what
is hidden by later rows may not fit, and nobody sees it.
Rule 3: the key stays as it is: files are sorted by it, and find their rows by it.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

import pyarrow as pa
import pyarrow.types as pt

from marble.errors import UsageError
from marble.model.metadata import Metadata, after_alteration
from marble.model.schema import COLUMNS_MAX, Lineage, TableInfo, check_table, nearest, shown
from marble.model.table_options import KEEP_OPERATORS, check_options
from marble.model.whole_numbers import is_float_of, whole_max

DEFINITIONS_MAX: Final = 1000
"""Of one table, each kept for as long as the table: a change of its columns every week for twenty years."""

DEFAULT_BYTES_MAX: Final = 256
"""Of one default value: each row that was written without it has one in memory."""

FILLED_BYTES_MAX: Final = 4 << 30
"""Of the defaults and nulls that one write in former columns gets. A small entry could else take all memory, at each start anew."""

_NOTHING: Final = pa.RecordBatch.from_arrays([], schema=pa.schema([]))


@dataclass(frozen=True, slots=True, eq=False)
class Alteration:
    """What is to become of a table's columns. Names are those that the columns have before it.

    - ``add``: one row of the new columns, which stand behind the others: what they have in rows written without them.
    - ``rename``: pairs of an old and a new name.
    - ``widen``: columns as they are to be: of a wider type, or nullable.
    - ``metadata``: that of the new columns.
    """

    add: pa.RecordBatch = dataclasses.field(default_factory=lambda: _NOTHING)
    drop: tuple[str, ...] = ()
    rename: tuple[tuple[str, str], ...] = ()
    widen: pa.Schema = pa.schema([])  # noqa: RUF009 - it is a value
    metadata: Metadata = ()


def altered(
    table: TableInfo, change: Alteration, id_: int, since: int, *, floats: bool = False, agreed: bool = False
) -> TableInfo:
    """The definition that `change` makes of `table`; it gets the id `id_`, and entry `since` has made it.

    `floats`: columns of integers may become ones of floats. `agreed`: all partitions have agreed to that.

    Raises
    ------
    UsageError
        That cannot be, and what to do instead.
    """
    where = f"table {table.name!r}"
    _check(table, change, where, floats, agreed)
    names, wider = dict(change.rename), {field.name: field for field in change.widen}
    kept = [
        (number, names.get(field.name, field.name), wider.get(field.name, field))
        for number, field in zip(column_numbers(table), table.schema, strict=True)
        if field.name not in change.drop
    ]
    fields = [pa.field(name, field.type, field.nullable) for _, name, field in kept]
    schema, key = check_table(table.name, pa.schema([*fields, *change.add.schema]), table.key)
    numbers = (*(number for number, _, _ in kept), *(id_ * COLUMNS_MAX + i for i in range(change.add.num_columns)))
    options = table.options
    for name, operator in options.merge:
        if operator in KEEP_OPERATORS and name in change.drop:
            raise UsageError(f"{where}: column {name!r} decides which row is kept, and cannot be dropped")
    merge = tuple((names.get(name, name), operator) for name, operator in options.merge if name not in change.drop)
    metadata = after_alteration(options.metadata, change.drop, names) + change.metadata
    ttl_column = names.get(options.ttl_column or "", options.ttl_column)
    options = replace(options, ttl_column=ttl_column, merge=merge, metadata=metadata)
    check_options(table.name, schema, key, options)
    defaults = _defaults(table, change, schema, numbers)
    lineage = Lineage(table.origin, numbers, defaults, since, table)
    indexes = tuple(
        tuple(names.get(name, name) for name in index) for index in table.indexes if not {*index} & {*change.drop}
    )
    return TableInfo(
        id_, table.name, schema, key, options, table.local, lineage, table.partitioning, table.span, indexes
    )


def _check(table: TableInfo, change: Alteration, where: str, floats: bool, agreed: bool) -> None:
    if sum(1 for _ in table.definitions) >= DEFINITIONS_MAX:
        raise UsageError(f"{where} was altered {DEFINITIONS_MAX - 1} times: {_anew('it')}")
    touched = [*change.drop, *(old for old, _ in change.rename), *change.widen.names]
    if not touched and not change.add.num_columns:
        raise UsageError(f"{where}: there is nothing to alter: name columns to add, drop, rename or widen")
    for name in touched:
        if name not in table.schema.names:
            raise UsageError(f"{where} has no column {shown(name)}{nearest(name, table.schema.names)}")
        if name in table.key:
            raise UsageError(f"{where}: column {name!r} is in the key, which stays as it is: {_anew('the table')}")
    for names in (change.drop, [old for old, _ in change.rename], change.widen.names):
        if len(set(names)) < len(names):
            raise UsageError(f"{where}: a column stands twice in {shown(list(names))}")
    for name in change.drop:
        if name in dict(change.rename) or name in change.widen.names:
            raise UsageError(f"{where}: column {name!r} is dropped: it has no other name or type")
    stays_required = any(not field.nullable for field in table.schema if field.name not in touched)
    if table.options.nullable_key == table.key and change.drop and not stays_required:
        raise UsageError(f"{where}: the row with a null key could be left without any value: {_anew('the table')}")
    lives_by = table.options.ttl_column
    if lives_by is not None and lives_by in (*change.drop, *change.widen.names):
        raise UsageError(f"{where}: rows live by column {lives_by!r}, which can only be renamed: {_anew('the table')}")
    for field in change.widen:
        former = table.schema.field(field.name)
        alone = table.partitioning is None or whole_max(former, field) is None
        _check_wider(former, field, where, floats and (alone or agreed))
    for field, column in zip(change.add.schema, change.add.columns, strict=True):
        _check_default(field, column, where)


def _anew(what: str) -> str:
    return f"create {what} again under another name, and write the rows of a scan into it"


def _check_wider(field: pa.Field, wanted: pa.Field, where: str, floats: bool) -> None:
    if (
        wanted.type != field.type
        and not is_wider(field.type, wanted.type)
        and not (floats and is_float_of(field, wanted))
    ):
        raise UsageError(
            f"{where}: column {field.name!r} of type {field.type} cannot become {wanted.type}, which may not hold all that it has, or is "
            "stored otherwise: add a column of that type, write the rows again with it, and drop this one"
        )
    if field.nullable and not wanted.nullable:
        raise UsageError(
            f"{where}: column {field.name!r} may have nulls: add another one that is required, with a default, write the rows again "
            "with it, and drop this one"
        )


def _check_default(field: pa.Field, column: pa.Array, where: str) -> None:
    if column.null_count:
        if not field.nullable:
            raise UsageError(
                f"{where}: the new column {field.name!r} is required: say with default= what rows have that are there"
            )
        return
    if pt.is_nested(field.type):
        raise UsageError(
            f"{where}: the new column {field.name!r} of type {field.type} can have no default but null: leave it nullable"
        )
    nbytes = len(column[0].as_buffer()) if _is_bytes(field.type) else field.type.bit_width // 8
    if nbytes > DEFAULT_BYTES_MAX:
        raise UsageError(
            f"{where}: the default of column {field.name!r} has {nbytes:,} bytes, more than {DEFAULT_BYTES_MAX}"
        )


def _is_bytes(type_: pa.DataType) -> bool:
    return bool(pt.is_string(type_) or pt.is_large_string(type_) or pt.is_binary(type_) or pt.is_large_binary(type_))


def is_wider(type_: pa.DataType, wanted: pa.DataType) -> bool:
    """Whether `wanted` has every value of `type_`, at the cost of a plain cast."""
    if pt.is_integer(type_) and pt.is_integer(wanted):
        grows = wanted.bit_width > type_.bit_width
        return bool(grows and (pt.is_signed_integer(wanted) or pt.is_unsigned_integer(type_)))
    if pt.is_floating(type_) and pt.is_floating(wanted):
        return bool(wanted.bit_width > type_.bit_width)
    if pt.is_decimal(type_) and pt.is_decimal(wanted):
        whole = wanted.precision - wanted.scale >= type_.precision - type_.scale
        return bool(whole and wanted.scale >= type_.scale and wanted.bit_width >= type_.bit_width)
    pairs = ((pa.string(), pa.large_string()), (pa.binary(), pa.large_binary()), (pa.date32(), pa.date64()))
    return (type_, wanted) in pairs


def makes_floats(table: TableInfo, change: Alteration) -> bool:
    """Whether `change` makes a column of floats of one of integers, which not every marble knows."""
    names = table.schema.names
    return any(field.name in names and is_float_of(table.schema.field(field.name), field) for field in change.widen)


def to_promise(table: TableInfo, change: Alteration) -> pa.Schema:
    """The columns of floats that `change` makes of integers which may not fit, if the partitions of `table` have to say whether they do."""
    if table.partitioning is None:
        return pa.schema([])
    fields = [(table.schema.field(field.name), field) for field in change.widen if field.name in table.schema.names]
    return pa.schema([new for old, new in fields if whole_max(old, new) is not None])


def column_numbers(table: TableInfo) -> tuple[int, ...]:
    """A number for each column of `table`, by which it is known again in other definitions."""
    return tuple(range(len(table.schema))) if table.lineage is None else table.lineage.columns


def names_agree(one: TableInfo, other: TableInfo) -> bool:
    """Whether each name that two definitions of a table have means the same column in both."""
    numbers = dict(zip(one.schema.names, column_numbers(one), strict=True))
    pairs = zip(other.schema.names, column_numbers(other), strict=True)
    return all(numbers.get(name, number) == number for name, number in pairs)


def _defaults(table: TableInfo, change: Alteration, schema: pa.Schema, numbers: Sequence[int]) -> pa.RecordBatch:
    """What the columns of `schema` that were ever added have in rows written without them."""
    old = (
        {}
        if table.lineage is None
        else dict(zip(table.lineage.defaults.schema.names, table.lineage.defaults.columns, strict=True))
    )
    by_number = {number: old.get(name) for number, name in zip(column_numbers(table), table.schema.names, strict=True)}
    added = len(schema) - change.add.num_columns
    columns = [by_number.get(number) for number in numbers[:added]] + change.add.columns
    found = [
        (pa.field(field.name, field.type), _as(column, field.type))
        for field, column in zip(schema, columns, strict=True)
        if column is not None
    ]
    return pa.RecordBatch.from_arrays([column for _, column in found], schema=pa.schema([field for field, _ in found]))


# -- rows --------------------------------------------------------------------------------------------------------------


def mapping(written: TableInfo, table: TableInfo) -> tuple[list[int], pa.RecordBatch]:
    """How the columns of `table` are made of those of `written`, another definition of it: for kernels that are to do so.

    Returns
    -------
    list of int, pyarrow.RecordBatch
        The place of each column among those of `written`, -1 if it is not there; and one row of what such columns have.
    """
    known = {number: place for place, number in enumerate(column_numbers(written))}
    places = [known.get(number, -1) for number in column_numbers(table)]
    return places, pa.RecordBatch.from_arrays(
        [default_of(table, field) for field in table.schema], schema=table.lookup_schema
    )


def default_of(table: TableInfo, field: pa.Field) -> pa.Array:
    """What `field` has in a row that was written without it, as an array of one value."""
    defaults = None if table.lineage is None else table.lineage.defaults
    if defaults is None or field.name not in defaults.schema.names:
        return pa.nulls(1, field.type)
    return defaults.column(field.name)


def carried(rows: pa.RecordBatch, written: TableInfo, table: TableInfo) -> pa.RecordBatch:
    """`rows` of the definition `written` as rows of `table`, a later one of the same table."""
    if written.id == table.id:
        return rows
    places, defaults = mapping(written, table)
    columns = [
        _repeated(defaults.column(i)[0], rows.num_rows) if place < 0 else _as(rows.column(place), field.type)
        for i, (place, field) in enumerate(zip(places, table.schema, strict=True))
    ]
    return pa.RecordBatch.from_arrays(columns, schema=table.schema)


def check_filled(count: int, written: TableInfo, table: TableInfo) -> None:
    """Raise UsageError if `count` rows are too many to be `carried`. For who proposes them: logs may have more, which were acknowledged."""
    if count > filled_rows_max(written, table):
        raise UsageError(
            f"table {table.name!r}: columns that were added take more than {FILLED_BYTES_MAX >> 30} GiB in {count:,} rows that lack "
            "them: write fewer at a time"
        )


def filled_rows_max(written: TableInfo, table: TableInfo) -> int:
    """How many rows may be `carried` at once, by the bytes of the columns of `table` that `written` lacks."""
    known = {*column_numbers(written)}
    added = (field for number, field in zip(column_numbers(table), table.schema, strict=True) if number not in known)
    return FILLED_BYTES_MAX // max(1, sum(_width(default_of(table, field)[0]) for field in added))


def _width(default: pa.Scalar) -> int:
    """How many bytes it takes in each row, at least."""
    if isinstance(default, pa.BinaryScalar) and default.is_valid:
        return len(default.as_buffer())
    return _null_bits(default.type) // 8


def _null_bits(type_: pa.DataType) -> int:
    if pt.is_fixed_size_list(type_):
        return int(type_.list_size * _null_bits(type_.value_type))
    if pt.is_struct(type_):
        return sum(_null_bits(field.type) for field in type_)
    try:
        return int(type_.bit_width)
    except ValueError:
        return 32  # An offset.


def _repeated(default: pa.Scalar, count: int) -> pa.Array:
    """Raises UsageError if that is more than offsets reach, which Arrow would let wrap around."""
    if default.is_valid and default.type in (pa.string(), pa.binary()) and count * len(default.as_buffer()) >= 2**31:
        raise UsageError(f"the default of a column takes more than 2 GiB in {count:,} rows: write fewer at a time")
    return pa.repeat(default, count)


def _as(column: pa.Array, type_: pa.DataType) -> pa.Array:
    if column.type == type_:
        return column
    try:
        return column.cast(type_)
    except pa.ArrowInvalid as error:
        raise UsageError(
            f"a column of {column.type} is {type_} now, which does not hold every value: {error}"
        ) from None


def with_added(batch: pa.RecordBatch, table: TableInfo) -> pa.RecordBatch:
    """`batch`, to be written, with those columns that were added to `table` and that it lacks."""
    if table.lineage is None:
        return batch
    defaults = table.lineage.defaults
    for name, column in zip(defaults.schema.names, defaults.columns, strict=True):
        if name not in batch.schema.names:
            batch = batch.append_column(table.schema.field(name), _repeated(column[0], batch.num_rows))
    return batch
