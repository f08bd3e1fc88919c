"""A table's columns as SQL can have them, and rows made such.

Rule 1: what DuckDB has no type for comes as the next type that holds the same values. Rule 2: what SQL cannot tell apart is refused, since
it would read one for the other.
"""

from __future__ import annotations

import contextlib
import dataclasses
import uuid
from collections import Counter
from collections.abc import Callable, Sequence

import pyarrow as pa
import pyarrow.types as pt

from marble._core.filters import filter_batches
from marble._core.rows import columns_in
from marble.database.python_values import array_of
from marble.database.rows import OtherTypeError, check_valid, conform_column
from marble.database.values import as_column, cast_rows, durations, is_text, loosened, with_leaves
from marble.errors import UsageError
from marble.model.batches import Batches
from marble.model.requests import ScanRequest
from marble.model.schema import TableInfo
from marble.sql.engine import type_name
from marble.sql.parameters import DIGITS_MAX

Read = Callable[[TableInfo, ScanRequest], Batches]
"""As `marble.database.Backend.scan`."""


def alike(names: Sequence[str]) -> list[str]:
    """Those of `names` that differ only in upper and lower case, which SQL does not tell apart."""
    times = Counter(name.lower() for name in names)
    return [name for name in names if times[name.lower()] > 1]


def check_told_apart(info: TableInfo, named: Sequence[str]) -> None:
    """Raise UsageError if a statement uses columns of `info`, `named` in any case, of which SQL may mean another."""
    wanted = {name.lower() for name in named}
    doubtful = [name for name in alike(info.schema.names) if name.lower() in wanted]
    if doubtful:
        raise UsageError(
            f"table {info.name!r}: columns {doubtful} differ only in upper and lower case, which SQL does not tell apart: "
            "rename one by Table.alter(rename=...), or use Table.scan and Table.write"
        )


def in_sql(info: TableInfo) -> TableInfo:
    """`info` with the types that its columns have in SQL."""
    known = [(field, with_leaves(field.type, type_in_sql)) for field in info.schema]
    fields = [field if type_ == field.type else field.with_type(loosened(type_)) for field, type_ in known]
    return info if fields == list(info.schema) else dataclasses.replace(info, schema=pa.schema(fields))


def type_in_sql(type_: pa.DataType) -> pa.DataType:
    """The nearest type that DuckDB has, for a type without children."""
    if not pt.is_decimal(type_) or (not pt.is_decimal256(type_) and 0 <= type_.scale <= type_.precision):
        return pa.float32() if pt.is_float16(type_) else type_
    whole, fraction = max(type_.precision - type_.scale, 0), max(type_.scale, 0)
    # Of a wider one, either side of the point gets at least half of the digits.
    fraction = min(fraction, max(DIGITS_MAX - whole, DIGITS_MAX // 2))
    return pa.decimal128(min(whole + fraction, DIGITS_MAX), fraction)


def rows_in_sql(rows: pa.RecordBatch, schema: pa.Schema) -> pa.RecordBatch:
    """`rows` with the types of `schema`, which are those of `in_sql`. Raises UsageError for a value that these cannot hold."""
    try:
        return cast_rows(rows, schema)
    except pa.ArrowInvalid as error:
        others = [field.name for field, type_ in zip(schema, rows.schema.types, strict=True) if field.type != type_]
        raise UsageError(
            f"a value in columns {others} does not fit the {DIGITS_MAX} digits of SQL's decimals: use Table.scan ({error})"
        ) from None


def scan_for_sql(read: Read, info: TableInfo, request: ScanRequest) -> Batches:
    """What `read` gives of the table `info`, for a `request` that knows it as `in_sql` does."""
    names = info.schema.names if request.columns is None else request.columns
    # None: any.
    filtering = set() if request.filter is None else columns_in(request.filter)
    check_told_apart(info, [*names, *(info.schema.names if filtering is None else filtering)])
    shown = in_sql(info)
    if shown is info:
        return read(info, request)
    changed = {field.name for field in info.schema if field != shown.schema.field(field.name)}
    # Its values are those of other types.
    late = filtering is None or not changed.isdisjoint(filtering)
    asked = dataclasses.replace(request, columns=None, filter=None, limit=None) if late else request
    schema = pa.schema([shown.schema.field(name) for name in names])
    batches = read(info, asked)

    fields = [shown.schema.field(field.name) if field.name in changed else field for field in batches.schema]
    found = pa.schema(fields)
    rows = Batches(found, (rows_in_sql(batch, found) for batch in batches))
    return filter_batches(rows, names, request.filter) if late else Batches(schema, rows)


def key_value(value: object, type_: pa.DataType) -> object:
    """The one value of a key column that SQL finds equal to `value`. None: DuckDB is to compare them, by rules of its own."""
    if isinstance(value, uuid.UUID) and pt.is_fixed_size_binary(type_):
        value = value.bytes
    try:
        kept = array_of([value], type_)[0].as_py()
    except pa.ArrowException, OverflowError, TypeError, ValueError:
        return None
    return value if isinstance(kept, type(value)) and kept == value else None


def stored(column: pa.ChunkedArray, field: pa.Field, where: str) -> pa.ChunkedArray:
    """What a query gave as a column of a table, by the rules of `as_column` at any depth. Raises UsageError if it does not fit."""
    if column.type == field.type:
        return column
    chunks = (check_valid(batch, where).column(0) for batch in pa.table([column], [field.name]).to_batches())
    try:
        return pa.chunked_array([conform_column(chunk, field, where, _respelled) for chunk in chunks], field.type)
    except OtherTypeError:
        raise OtherTypeError(
            f"{where}: column {field.name!r} must be {field.type}, got {column.type}: "
            f"cast it, e.g. with CAST(value AS {type_name(with_leaves(field.type, type_in_sql))})"
        ) from None


def _respelled(column: pa.Array, field: pa.Field, where: str) -> pa.Array:
    """SQL gives durations as intervals, and UUIDs as text."""
    if pt.is_interval(column.type) and pt.is_duration(field.type):
        try:
            column = durations(column).cast(field.type)
        except (pa.ArrowException, OverflowError) as error:
            raise UsageError(f"{where}: column {field.name!r} is {field.type}, and an interval came: {error}") from None
    elif is_text(column.type) and field.type == pa.binary(16):
        with contextlib.suppress(ValueError):
            column = pa.array([text and uuid.UUID(text).bytes for text in column.to_pylist()], field.type)
    return as_column(pa.chunked_array([column]), field, where).chunk(0) if len(column) else column


def with_durations(found: pa.Table) -> pa.Table:
    """The answer of a query with durations in place of intervals, which files cannot hold.

    Those with months stay, since these have no length.
    """
    for place, field in enumerate(found.schema):
        if pt.is_interval(field.type):
            with contextlib.suppress(OverflowError):
                found = found.set_column(place, field.name, durations(found.column(place).combine_chunks()))
    return found
