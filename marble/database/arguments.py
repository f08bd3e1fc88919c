"""What a call on a table is given, brought into the form in which it is sent."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, cast
from uuid import UUID

import numpy as np
import pyarrow as pa
import pyarrow.types as pt

from marble._core.rows import PlainTable, batch_of_columns, copied, mended, type_of_all
from marble.database.frames import is_frame, of_frame, with_exact_objects
from marble.database.python_values import array_of, by_name, without_uuid
from marble.database.rows import column_hint, conform_column, conform_keys, conform_rows
from marble.errors import UsageError
from marble.lsm.payload import check_watermark
from marble.model.additions import addend_field
from marble.model.conditions import BOUNDS, ConditionKind, has_bounds, same_values
from marble.model.joint_changes import CATALOG_GROUP
from marble.model.requests import TableChange, TableCondition
from marble.model.schema import TableInfo, check_keys, nearest, to_batches
from marble.model.selection import take_rows
from marble.model.table_options import placeholders, unit_ns
from marble.router.indexes import GroupIndexes, is_integer
from marble.types import INDEX_MAX, EntryKind

_SINGLE: Final = (Mapping, str, bytes, bytearray)
"""What can be gone through, and is one key all the same."""

_PLAIN: Final = frozenset({int, str, bytes})
"""Types of values of which a list is a list of keys, if the key has one column: no value is a tuple or a dict."""


def sole_batch(data: object) -> pa.RecordBatch | None:
    """The one batch with rows that `data` has, if that is known without reading a stream."""
    if isinstance(data, pa.RecordBatch):
        return mended(data) if data.num_rows else None
    is_polars = type(data).__module__ == "polars.dataframe.frame" and cast(Any, data).n_chunks() == 1
    batches = [each for each in to_batches(data) if each.num_rows] if is_polars or isinstance(data, pa.Table) else []
    return mended(batches[0]) if len(batches) == 1 else None


def is_in_memory(data: object) -> bool:
    """Whether Arrow `data` is no stream."""
    is_polars = type(data).__module__ == "polars.dataframe.frame"
    return is_polars or isinstance(data, pa.Table | pa.RecordBatch | pa.Array | pa.ChunkedArray)


def one_batch(data: object) -> pa.RecordBatch:
    """All rows of `data`, which may be none."""
    # A stream may reuse its memory for the next batch.
    batches = list(to_batches(data) if isinstance(data, pa.Table | pa.RecordBatch) else map(copied, to_batches(data)))
    if len(batches) == 1:
        return batches[0]
    return pa.concat_batches(batches) if batches else pa.RecordBatch.from_arrays([], names=[])


def own_rows(table: TableInfo, plain: PlainTable, data: object) -> pa.RecordBatch:
    """All rows of `data`, in memory that the caller cannot change while they wait to be written."""
    if isinstance(data, pa.RecordBatch):
        return copied(data)
    if isinstance(data, (dict, list, tuple, Mapping)):
        return rows_for(table, data, plain)
    return copied(one_batch(rows_for(table, data)))


def rows_for(table: TableInfo, data: object, plain: PlainTable | None = None) -> object:
    """`data` as it is, unless it is Python's or a pandas DataFrame: then its rows, made to fit `table`.

    `plain`: what kernels know of `table`, if they may look first.
    """
    if plain is not None and (rows := plain.rows_of(data)) is not None:
        return rows
    if isinstance(data, Mapping) and _are_columns(table, data):
        raise UsageError(
            f"table {table.name!r}: a dict is one row, and this one has columns: write pyarrow.table(...) of it"
        )
    if isinstance(data, Mapping | list | tuple):
        return python_rows(table, [data] if isinstance(by_name(data), Mapping) else cast(Sequence[Any], data))
    return of_frame(data, table) if not isinstance(data, pa.RecordBatch) and is_frame(data) else data


def _are_columns(table: TableInfo, data: Mapping[str, object]) -> bool:
    """Whether there are many values for the key, which is never nested."""
    return isinstance(data.get(table.key[0]), list | range | pa.Array | pa.ChunkedArray)


def python_rows(table: TableInfo, rows: Sequence[Any]) -> pa.RecordBatch:
    """Dicts or named tuples as a batch of `table`. A column that a row lacks gets its default or null, whatever other rows have."""
    if not {*map(type, rows)} <= {dict}:
        rows = [_as_dict(table, row) for row in rows]
    if not all(rows):
        raise UsageError(f"table {table.name!r}: a row without any column: give at least {list(table.key)}")
    names = dict.fromkeys(itertools.chain.from_iterable(rows))
    for name in names:
        if name not in table.schema.names:
            raise UsageError(f"table {table.name!r} has no column {name!r}{column_hint(str(name), table)}")
    # Columns that are required and given by no row are left out, so that `conform_rows` fills or names them.
    fields = [
        field for field in table.schema if field.name in names or (field.nullable and field.name not in table.key)
    ]
    columns = []
    for field in fields:
        column = _column_of(table, field, [*map(dict.get, rows, itertools.repeat(field.name), strict=False)])
        if column.null_count and field.name in table.options.filled:
            column = with_default(column, field.name, rows, pa.record_batch({field.name: placeholders(field.type, 1)}))
        columns.append(
            column if table.lineage is None else with_default(column, field.name, rows, table.lineage.defaults)
        )
    return batch_of_columns(columns, table.schema if len(fields) == len(table.schema) else pa.schema(fields))


def with_default(column: pa.Array, name: str, rows: Sequence[Any], defaults: pa.RecordBatch) -> pa.Array:
    """`column` with its default in the rows that do not name it. By Arrow: Python has no values for nanoseconds."""
    if not column.null_count or name not in defaults.schema.names:
        return column
    places = [at if name in row else len(rows) for at, row in enumerate(rows)]
    return take_rows(pa.concat_arrays([column, defaults.column(name)]), places)


def _as_dict(table: TableInfo, row: object) -> dict[str, object]:
    if not isinstance(named := by_name(row), Mapping):
        raise UsageError(f"table {table.name!r}: a list of rows has a dict for each, not {row!r:.200}")
    return dict(named)


def _column_of(table: TableInfo, field: pa.Field, values: Sequence[Any]) -> pa.Array:
    if _type_of(values) not in (None, UUID) or not any(type(value) is UUID for value in values):
        return _checked_column(table, field, values)
    return _checked_column(table, field, [without_uuid(each, field.type) for each in values])


def without_uuids(table: TableInfo, key: tuple[object, ...]) -> tuple[object, ...]:
    """The values of `key` as its columns have them; `key` itself if that is so already."""
    if UUID not in map(type, key) or len(key) != len(table.key):
        return key
    return tuple(map(without_uuid, key, table.key_schema.types, strict=True))


def row_batch(table: TableInfo, batch: pa.RecordBatch) -> pa.RecordBatch:
    """`batch` as rows of `table`; it may lack the columns that the table fills by itself."""
    return conform_rows(batch, table)


def is_arrow(data: object) -> bool:
    """Whether `data` speaks the Arrow PyCapsule protocol."""
    return hasattr(data, "__arrow_c_stream__") or hasattr(data, "__arrow_c_array__")


def is_one_key(table: TableInfo, keys: object) -> bool:
    """Whether `keys` is a key of `table` and not several: a value, a dict, or a tuple of values for several columns."""
    if isinstance(keys := by_name(keys), tuple):
        return len(table.key) > 1 and not any(isinstance(part, tuple | Mapping) for part in keys)
    return not is_arrow(keys) and (isinstance(keys, _SINGLE) or not isinstance(keys, Iterable))


def key_values(table: TableInfo, key: dict[str, object]) -> tuple[object, ...] | None:
    """Those of `key` in the order of the key columns, if it has just these."""
    values = tuple(key[name] for name in table.key if name in key)
    return values if len(values) == len(key) == len(table.key) else None


def keys_for(table: TableInfo, plain: PlainTable, keys: object) -> pa.RecordBatch:
    """One key, or what `key_batch` takes, as that gives it. `plain`: what kernels know of `table`."""
    quickly = plain.keys_of(keys)
    return key_batch(table, [keys] if is_one_key(table, keys) else keys) if quickly is None else quickly


def key_batch(table: TableInfo, keys: object) -> pa.RecordBatch:
    """`keys`, as `Table.get_many` takes them, as a batch of the table's key schema, which has no rows if there are none."""
    keys = with_exact_objects(keys, table)
    if len(table.key) == 1 and (isinstance(keys, pa.Array | pa.ChunkedArray) or type(keys).__name__ == "Series"):
        column = pa.chunked_array([keys] if isinstance(keys, pa.Array) else keys)
        keys = pa.table([column], names=list(table.key))
    if is_arrow(keys):
        batch = one_batch(keys)
        return conform_keys(batch, table) if batch.num_rows else _no_keys(table)
    if not isinstance(keys, Iterable) or isinstance(keys, _SINGLE):
        raise UsageError(f"table {table.name!r}: keys must be a list of keys or Arrow data, got {keys!r}")
    if isinstance(keys, np.ndarray) and keys.dtype == bool and not pt.is_boolean(table.key_schema.types[0]):
        raise UsageError(
            f"table {table.name!r}: an array of truths is no keys: give those that it selects, as keys[mask]"
        )
    if len(table.key) == 1 and isinstance(keys, Sequence) and _type_of(keys) in _PLAIN:
        batch = batch_of_columns([_checked_column(table, table.key_schema.field(0), keys)], table.key_schema)
        check_keys(batch, table)
        return batch
    rows = [_key_row(table, key) for key in keys]
    if not rows:
        return _no_keys(table)
    return conform_keys(pa.RecordBatch.from_arrays(key_columns(table, rows), names=list(table.key)), table)


def dividing_values(table: TableInfo, values: object) -> pa.RecordBatch:
    """`values`, a tuple of them or a single one, as a row of the columns by which `table` is divided into partitions."""
    by = () if table.partitioning is None else table.partitioning.by
    given = in_order(table, values, by)
    if (
        not by
        or len(given) != len(by)
        or any(value is None and name not in table.options.nullable_key for name, value in zip(by, given, strict=True))
    ):
        how = f"is partitioned by {list(by)}: give a value for each" if by else "has no partitions"
        raise UsageError(f"table {table.name!r} {how}, not {values!r:.200}")
    fields = [table.schema.field(name) for name in by]
    return batch_of_columns(
        [_column_of(table, *each) for each in zip(fields, zip(given), strict=True)], pa.schema(fields)
    )


def in_order(table: TableInfo, values: object, columns: Sequence[str]) -> tuple[object, ...]:
    """One value, a tuple, or a named tuple or dict of the first of `columns`, as a tuple in their order."""
    if not isinstance(named := by_name(values), Mapping):
        return values if isinstance(values, tuple) else (values,)
    if {*named} != {*columns[: len(named)]}:
        raise UsageError(f"table {table.name!r}: expected values for the first of {list(columns)}, got {list(named)}")
    return tuple(named[name] for name in columns[: len(named)])


def _no_keys(table: TableInfo) -> pa.RecordBatch:
    return pa.RecordBatch.from_pylist([], table.key_schema)


def _type_of(values: Sequence[object]) -> type | None:
    return type_of_all(values if isinstance(values, list | tuple) else list(values))


def key_columns(table: TableInfo, rows: Sequence[tuple[object, ...]]) -> list[pa.Array]:
    """`rows`, of which each has a value for each of the first key columns, as arrays of these columns' types."""
    columns = zip(table.key_schema, zip(*rows, strict=True), strict=False)
    return [_column_of(table, field, values) for field, values in columns]


def _checked_column(table: TableInfo, field: pa.Field, values: Sequence[object]) -> pa.Array:
    """`values` of one column."""
    try:
        return array_of(values, field.type)
    except (pa.ArrowException, TypeError, ValueError, OverflowError) as error:
        noun = "key column" if field.name in table.key else "column"
        raise UsageError(f"table {table.name!r}: {noun} {field.name!r} must be {field.type}: {error}") from error


def _key_row(table: TableInfo, key: object) -> tuple[object, ...]:
    if isinstance(key := by_name(key), Mapping):
        if set(key) != set(table.key):
            raise UsageError(f"table {table.name!r}: a key has the columns {list(table.key)}, got {list(key)}")
        return tuple(key[column] for column in table.key)
    row = key if isinstance(key, tuple) else (key,)
    if len(row) != len(table.key):
        raise UsageError(
            f"table {table.name!r}: a key has {len(table.key)} values, for {list(table.key)}, got {len(row)}: {key!r}"
        )
    return row


def conditions_of(
    table: TableInfo,
    key: object,
    plain: PlainTable | None = None,
    *,
    absent: bool = False,
    equals: object = None,
    at_least: object = None,
    at_most: object = None,
    unchanged_since: int | None = None,
) -> list[TableCondition]:
    """What `Transaction.require` demands of the row with `key`: one condition, or several of one row. `plain`: as for `rows_for`."""
    comparisons: list[tuple[ConditionKind, object]] = []
    if equals is not None:
        comparisons.append((ConditionKind.EQUALS, equals))
    if at_least is not None:
        comparisons.append((ConditionKind.AT_LEAST, at_least))
    if at_most is not None:
        comparisons.append((ConditionKind.AT_MOST, at_most))
    if plain is not None and len(comparisons) == 1 and not absent and unchanged_since is None:
        kind, given = comparisons[0]
        asked = plain.asked_of(kind, key, given) if type(given) is dict else None
        if asked is not None:
            return [TableCondition(kind, table, asked)]
    keys = _one_key(table, plain, key)
    if absent:
        if comparisons or unchanged_since is not None:
            raise UsageError(
                f"table {table.name!r}: a row that is absent has no values, and nothing to leave unchanged"
            )
        return [TableCondition(ConditionKind.ABSENT, table, keys)]
    found = []
    for kind, given in comparisons:
        values = _compared(table, keys, given, kind.name.lower())
        if kind in BOUNDS:
            _check_bounds(table, values)
        found.append(comparison(kind, table, keys, values))
    if unchanged_since is not None:
        since = check_index(unchanged_since)
        if isinstance(since, GroupIndexes) and table.partitioning is None:
            since = since.at(CATALOG_GROUP)
        found.append(TableCondition(ConditionKind.UNCHANGED, table, keys, since))
    return found or [TableCondition(ConditionKind.EXISTS, table, keys)]


def _one_key(table: TableInfo, plain: PlainTable | None, key: object) -> pa.RecordBatch:
    quickly = None if plain is None or type(key) is list else plain.keys_of(key)
    return key_batch(table, [key]) if quickly is None else quickly


def comparison(
    kind: ConditionKind, table: TableInfo, keys: pa.RecordBatch, values: Mapping[str, pa.Array]
) -> TableCondition:
    """That the row with this key compares with `values` as `kind` says. Without any it only has to be there."""
    batch = _named({**dict(zip(table.key, keys.columns, strict=True)), **values})
    return TableCondition(kind if values else ConditionKind.EXISTS, table, batch)


def _named(columns: Mapping[str, pa.Array]) -> pa.RecordBatch:
    return batch_of_columns([*columns.values()], pa.schema([(name, column.type) for name, column in columns.items()]))


def _check_bounds(table: TableInfo, bounds: Mapping[str, pa.Array]) -> None:
    for name, bound in bounds.items():
        if not has_bounds(bound.type):
            raise UsageError(f"table {table.name!r}: column {name!r} is {bound.type}, which has no order: use equals")
        if bound.null_count:
            raise UsageError(f"table {table.name!r}: column {name!r}: null is no bound: leave the column out")


def addition(
    table: TableInfo, key: object, addends: Mapping[str, object], plain: PlainTable | None = None
) -> TableChange:
    """What `Transaction.add` does. `plain`: as for `rows_for`."""
    asked = plain.asked_of(EntryKind.ADD, key, addends) if plain is not None and type(addends) is dict else None
    if asked is not None:
        return TableChange(EntryKind.ADD, table, asked)
    where = f"table {table.name!r}"
    keys = _one_key(table, plain, key)
    if not isinstance(addends, Mapping) or not addends:
        raise UsageError(f"{where}: say what is added to which column, as in {{'count': -1}}, not {addends!r}")
    columns = []
    for name, value in addends.items():
        if name not in table.schema.names:
            raise UsageError(f"{where} has no column {name!r}{nearest(str(name), table.schema.names)}")
        if value is None:
            raise UsageError(f"{where}, column {name!r}: null cannot be added")
        columns.append(_checked_column(table, addend_field(table, name), [value]))
    batch = _named(dict(zip([*table.key, *addends], [*keys.columns, *columns], strict=True)))
    return TableChange(EntryKind.ADD, table, batch)


def watermark_us(table: TableInfo, value: object) -> int:
    """`value`, a time as the table's TTL column takes it, in microseconds since 1970."""
    check_watermark(table)
    field, where = table.schema.field(table.options.ttl_column), f"table {table.name!r}: the watermark"
    is_arrow_value = isinstance(value, pa.Scalar)
    times = conform_column(pa.repeat(value, 1), field, where) if is_arrow_value else _column_of(table, field, [value])
    if times.null_count:
        raise UsageError(f"{where} is null: give a value of column {field.name!r}, which is {field.type}")
    units: int = times.view(pa.int32() if field.type.bit_width == 32 else pa.int64())[0].as_py()
    return max(-(2**63), min(units * unit_ns(field.type) // 1000, 2**63 - 1))


def absence(table: TableInfo, rows: pa.RecordBatch) -> TableCondition:
    """That there is no row yet with any of the keys of `rows`, which are of `table`."""
    if table.options.append_only:
        raise UsageError(f"table {table.name!r} has no key that could be absent: leave out if_absent")
    return TableCondition(
        ConditionKind.ABSENT, table, batch_of_columns([rows.column(name) for name in table.key], table.key_schema)
    )


def check_index(index: object) -> int:
    """Return `index` if it is one of the log, else raise UsageError."""
    if not is_integer(index) or not 0 <= index <= INDEX_MAX:
        raise UsageError(f"unchanged_since must be an index of the log, as a read or a write returns it, not {index!r}")
    return index


def _compared(table: TableInfo, keys: pa.RecordBatch, equals: object, word: str) -> dict[str, pa.Array]:
    """The values in `equals`, the argument `word`, as arrays of their columns' types.

    Those of the key may be among them, if they are its.
    """
    where = f"table {table.name!r}"
    if is_arrow(equals):
        row = copied(one_batch(of_frame(equals, table) if is_frame(equals) else equals))
        if row.num_rows != 1:
            raise UsageError(f"{where}: {word} must be one row, not {row.num_rows}")
        given = dict(zip(row.schema.names, row.columns, strict=True))
    elif isinstance(named := by_name(equals), Mapping):
        given = dict(named)
    else:
        raise UsageError(
            f"{where}: {word} must be a dict of columns and values, or one row of Arrow data, not {equals!r}"
        )
    values: dict[str, pa.Array] = {}
    for name, value in given.items():
        if name not in table.schema.names:
            raise UsageError(f"{where} has no column {name!r}{nearest(str(name), table.schema.names)}")
        field = table.schema.field(name)
        column = (
            conform_column(value, field, where) if isinstance(value, pa.Array) else _column_of(table, field, [value])
        )
        if name not in table.key:
            values[name] = column
        elif not same_values(column, keys.column(name)):
            raise UsageError(f"{where}: {word} says another {name!r} than the key")
    return values
