"""Rows as queries and files give them, made those of a table: types that were never chosen, and any number of rows.

Rule 1: a number stays the number that it is, or is refused. Text becomes what its column holds, since SQL and files write values so.
`marble.database.rows` is stricter: its callers chose their types.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from marble._core.rows import bytes_of_buffers, fault_of, mended
from marble.errors import UsageError
from marble.model.alteration import is_wider
from marble.model.decimals import check_rescaling

ENTRY_BYTES_MAX: Final = 4 << 20
"""Of one entry, far below what nodes accept unless told otherwise."""

ENTRY_ROWS_MAX: Final = 1 << 16
"""Of one entry, so that small rows do not hold up what else waits to be applied."""

TICKS_PER_S: Final = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}
"""By the units of Arrow's times."""


def pieces(
    schema: pa.Schema, batches: Iterable[pa.RecordBatch], bytes_max: int = ENTRY_BYTES_MAX
) -> pa.RecordBatchReader:
    """`batches` in such that each fit into an entry, unless a single row does not.

    Of values that rows share, as in dictionaries, nobody can say what a part takes: these are cut by rows alone.
    """
    shared = has_shared(schema)

    def cut(batch: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
        if shared:
            yield from (batch.slice(row, ENTRY_ROWS_MAX) for row in range(0, batch.num_rows, ENTRY_ROWS_MAX))
        elif len(batch) > ENTRY_ROWS_MAX or (_is_larger(batch := mended(batch), bytes_max) and len(batch) > 1):
            half = batch.num_rows // 2
            yield from cut(batch.slice(0, half))
            yield from cut(batch.slice(half))
        else:
            yield batch

    return pa.RecordBatchReader.from_batches(schema, (each for batch in batches for each in cut(mended(batch))))


def _is_larger(batch: pa.RecordBatch, bytes_max: int) -> bool:
    """`batch` is `mended`, which leaves other rows in small buffers. Offsets are followed only when they are checked."""
    return bytes_of_buffers(batch) > bytes_max and bool(fault_of(batch, full=False) or batch.nbytes > bytes_max)


def has_shared(schema: pa.Schema) -> bool:
    """Whether a slice of such rows keeps hold of values that are not in it, even when it is `mended`."""
    return any(map(_is_shared, schema.types))


def _is_shared(type_: pa.DataType) -> bool:
    if isinstance(type_, pa.BaseExtensionType):
        return _is_shared(type_.storage_type)
    views = pt.is_string_view, pt.is_binary_view, pt.is_list_view, pt.is_large_list_view
    kinds = pt.is_dictionary, pt.is_union, pt.is_run_end_encoded, *views
    if any(kind(type_) for kind in kinds):
        return True
    return pt.is_nested(type_) and any(_is_shared(type_.field(place).type) for place in range(type_.num_fields))


def as_column(column: pa.ChunkedArray, field: pa.Field, where: str) -> pa.ChunkedArray:
    """`column` as one of the type of `field`, if that is a matter of writing it down otherwise.

    What it leaves alone, `marble.database.rows.conform` takes or refuses. Raises UsageError for a value that does not fit.
    """
    type_, wanted = column.type, field.type
    numbers = is_number(type_) and is_number(wanted)
    day = is_midnight(wanted, type_)
    if type_ == wanted or not (
        numbers or day or pt.is_null(type_) or (is_text(type_) and _is_written(wanted)) or is_midnight(type_, wanted)
    ):
        return column
    try:
        found = cast(column, wanted)
        if not (numbers or day) or comes_back(found, column):
            return found
        problem = f"a value has more than {wanted} holds: round it, or cast it yourself"
    except pa.ArrowException as error:
        problem = str(error)
    raise UsageError(f"{where}: column {field.name!r} is {wanted}, and {type_} came: {problem}")


def is_number(type_: pa.DataType) -> bool:
    """Whether values of this type are numbers."""
    return bool(pt.is_integer(type_) or pt.is_floating(type_) or pt.is_decimal(type_))


def cast(column: pa.Array | pa.ChunkedArray, wanted: pa.DataType) -> pa.Array | pa.ChunkedArray:
    """As Arrow's, and by way of a third type where that has no cast. Raises as that does."""
    type_ = column.type
    check_rescaling(type_, wanted)
    if pt.is_integer(type_) and pt.is_decimal(wanted):
        # Else they are judged by their type, and not by their values.
        column = column.cast(pa.decimal256(76, wanted.scale))
    elif pt.is_decimal(type_) and pt.is_floating(wanted):
        # Arrow's own way misses the nearest float: 19.99 would become 19.990000000000002.
        column = column.cast(pa.string()).cast(pa.float64() if pt.is_float16(wanted) else wanted)
    elif pt.is_decimal(type_) and pt.is_decimal32(wanted):
        # Arrow would cut to 32 bits before it moves the point.
        column = column.cast(pa.decimal256(wanted.precision, wanted.scale))
    elif pt.is_float16(type_) and pt.is_decimal(wanted):
        column = column.cast(pa.float64())
    elif is_text(type_) and is_number(wanted):
        return _numbers(column, wanted)
    elif is_text(type_) and pt.is_time(wanted):
        column = pc.binary_join_element_wise("1970-01-01", column.cast(pa.string()), " ").cast(pa.timestamp("ns"))
    return column.cast(wanted)


def _numbers(texts: pa.Array | pa.ChunkedArray, wanted: pa.DataType) -> pa.Array | pa.ChunkedArray:
    """Arrow lets some that are too large wrap around, or makes them infinite."""
    texts = texts.cast(pa.large_string()) if pt.is_string_view(texts.type) else texts
    # Arrow would read beyond its powers of ten.
    if pt.is_decimal(wanted) and pc.any(tiny := pc.match_substring_regex(texts, r"[eE]-0*[1-9]\d\d|\.\d{200}")).as_py():
        raise pa.ArrowInvalid(f"{texts.filter(tiny)[0].as_py():.100} has more places than {wanted} holds")
    found = texts.cast(wanted)
    if pt.is_floating(wanted):
        wrong = pc.and_(pc.is_inf(found), pc.match_substring_regex(texts, r"\d"))
    elif pt.is_decimal(wanted):
        about = texts.cast(pa.float64())
        tolerance = pc.add(pc.multiply(pc.abs(about), 1e-9), 1e-300)  # Far above what floats miss, and never 0.
        wrong = pc.greater_equal(pc.abs(pc.subtract(found.cast(pa.float64()), about)), tolerance)
    else:
        wrong = pc.and_(pc.starts_with(texts, "0x", ignore_case=True), pc.less(found, pa.scalar(0, wanted)))
    if pc.any(wrong).as_py():
        raise pa.ArrowInvalid(f"{texts.filter(wrong)[0].as_py():.100} is more than {wanted} holds")
    return found


def comes_back(found: pa.Array | pa.ChunkedArray, column: pa.Array | pa.ChunkedArray) -> bool:
    """Whether `found`, which was cast from `column`, has lost nothing of it. Raises as `cast`."""
    if _same(cast(found, column.type), column):
        return True
    # A float stands for the shortest number that gives it, too, however many zeros follow.
    is_shortest = pt.is_decimal(column.type) and pt.is_float64(found.type)
    with contextlib.suppress(pa.ArrowInvalid):
        return is_shortest and bool(cast(found.cast(pa.string()), column.type).equals(column))
    return False


def is_text(type_: pa.DataType) -> bool:
    """Whether values of this type are text as it stands."""
    return bool(pt.is_string(type_) or pt.is_large_string(type_) or pt.is_string_view(type_))


def is_binary(type_: pa.DataType) -> bool:
    """Whether values of this type are bytes."""
    return bool(pt.is_binary(type_) or pt.is_large_binary(type_) or pt.is_fixed_size_binary(type_))


def durations(intervals: pa.Array) -> pa.Array:
    """Intervals of days and nanoseconds as microseconds, or nanoseconds if they need these.

    Raises OverflowError for months, which have no length, and for what is too long.
    """
    parts = np.frombuffer(intervals.buffers()[1], [("months", "i4"), ("days", "i4"), ("ns", "i8")])
    parts = parts[intervals.offset : intervals.offset + len(intervals)]
    missing = intervals.is_null().to_numpy(zero_copy_only=False)
    if parts["months"][~missing].any():
        raise OverflowError("a month has no fixed length: give days")
    unit = "ns" if (parts["ns"][~missing] % 1000).any() else "us"
    days = pa.array(parts["days"], pa.int64(), mask=missing)
    ticks = parts["ns"] // (TICKS_PER_S["ns"] // TICKS_PER_S[unit])
    try:
        return pc.add_checked(pc.multiply_checked(days, 86_400 * TICKS_PER_S[unit]), ticks).cast(pa.duration(unit))
    except pa.ArrowInvalid:
        raise OverflowError("it is longer than a duration can be") from None


def with_leaves(type_: pa.DataType, change: Callable[[pa.DataType], pa.DataType]) -> pa.DataType:
    """`type_` with all that is not nested, at any depth, as `change` makes it."""
    if pt.is_struct(type_):
        return pa.struct([field.with_type(with_leaves(field.type, change)) for field in type_])
    if pt.is_map(type_):
        return pa.map_(with_leaves(type_.key_type, change), with_leaves(type_.item_type, change))
    if not pt.is_nested(type_) or pt.is_union(type_) or pt.is_run_end_encoded(type_):
        return change(type_)
    items = type_.value_field.with_type(with_leaves(type_.value_type, change))
    if pt.is_fixed_size_list(type_):
        return pa.list_(items, type_.list_size)
    return pa.large_list(items) if pt.is_large_list(type_) or pt.is_large_list_view(type_) else pa.list_(items)


def storable(type_: pa.DataType) -> pa.DataType:
    """The type of a new table's column for values that others have spelled. Of a UUID that is text, as people write it."""
    if isinstance(type_, pa.BaseExtensionType):
        return pa.string() if type_ == pa.uuid() else storable(type_.storage_type)
    if pt.is_dictionary(type_):
        return storable(type_.value_type)
    if pt.is_string_view(type_):
        return pa.string()
    return pa.binary() if pt.is_binary_view(type_) else type_


def loosened(type_: pa.DataType) -> pa.DataType:
    """`type_` with nulls allowed at any depth. Arrow casts to no other, if a required field lies below a null."""
    if pt.is_null(type_):
        return pa.bool_()  # A cast to itself would lose items of lists.
    if pt.is_struct(type_):
        return pa.struct([(field.name, loosened(field.type)) for field in type_])
    if pt.is_map(type_):
        return pa.map_(loosened(type_.key_type), loosened(type_.item_type))
    if pt.is_fixed_size_list(type_):
        return pa.list_(loosened(type_.value_type), type_.list_size)
    if pt.is_list(type_) or pt.is_large_list(type_):
        return (pa.list_ if pt.is_list(type_) else pa.large_list)(loosened(type_.value_type))
    return type_


def cast_rows(rows: pa.RecordBatch, schema: pa.Schema) -> pa.RecordBatch:
    """As Arrow's `cast`, but columns that have their type stay as they are: see `loosened`."""
    columns = []
    for column, field in zip(rows.columns, schema, strict=True):
        if column.null_count and not field.nullable:
            raise ValueError(f"column {field.name!r} has nulls")
        columns.append(column if column.type == field.type else column.cast(field.type))
        is_narrowed = pt.is_floating(field.type) and is_wider(field.type, column.type)
        if is_narrowed and not _same(columns[-1].cast(column.type), column):  # Arrow rounds without a word.
            raise ValueError(f"column {field.name!r} has values that {field.type} does not hold")
    return pa.RecordBatch.from_arrays(columns, schema=schema)


def _is_written(type_: pa.DataType) -> bool:
    """Whether text can say a value of this type."""
    return bool(
        is_number(type_) or pt.is_boolean(type_) or pt.is_date(type_) or pt.is_timestamp(type_) or pt.is_time(type_)
    )


def is_midnight(type_: pa.DataType, wanted: pa.DataType) -> bool:
    """Whether a value of the first type is a day, which the second one has as the moment at which it begins."""
    return bool(pt.is_date(type_) and pt.is_timestamp(wanted) and wanted.tz is None)


def _same(one: pa.ChunkedArray, other: pa.ChunkedArray) -> bool:
    if pt.is_floating(other.type):
        # NaN is unequal to itself.
        there = pc.invert(pc.is_nan(other))
        return bool(pc.is_nan(one).equals(pc.is_nan(other)) and one.filter(there).equals(other.filter(there)))
    return bool(one.equals(other))
