"""Rows and keys as a caller brings them, made those of a table, or refused while the call can still be mended.

Rule 1: values are never changed, only how they are written down. What a table may hold is decided in `marble.model.schema`,
here as on every replica.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from marble._core.rows import fault_of, mended
from marble.database.values import cast, comes_back, durations, is_midnight, is_number, is_text, loosened
from marble.errors import UsageError
from marble.model.alteration import with_added
from marble.model.schema import TableInfo, check_keys, check_rows, nearest, shown
from marble.model.table_options import fill

_STRINGS: Final = (pa.string(), pa.large_string(), pa.string_view())
_BINARIES: Final = (pa.binary(), pa.large_binary(), pa.binary_view())

_UNREADABLE_INTERVALS: Final = (21, 22)
"""Ids of types for whose arrays pyarrow has no class."""

_DECODED_BYTES_MAX: Final = 1 << 30
"""Of dictionaries or views of lists, written out: far above any entry, and below what a few bytes could be made to grow to."""

Respell = Callable[[pa.Array, pa.Field, str], pa.Array]
"""What is done with a column, and with each of its parts, before `conform_column` judges it."""


def conform(batch: pa.RecordBatch, table: TableInfo) -> pa.RecordBatch:
    """`batch` as rows of `table`: every check that apply makes, made where the caller can still mend the call.

    Columns may come in any order and are put into the table's. Values are never changed; only other spellings of the same values are
    cast to the table's: ``string``, ``large_string`` and ``string_view``, likewise binary and lists; dictionaries; numbers of any kind and
    times of other units, as far as each value stays what it is; moments in any time zone; columns of nulls without a type.

    Returns
    -------
    pyarrow.RecordBatch
        With exactly the table's schema. Shares the buffers of `batch` where no cast was needed.

    Raises
    ------
    UsageError
        Naming the table and column, what was expected, what came, and what to do.
    """
    conformed = _conform(batch, table, table.schema, "row")
    check_rows(conformed, table)
    return conformed


def conform_rows(batch: pa.RecordBatch, table: TableInfo) -> pa.RecordBatch:
    """As `conform`, for rows that may lack added columns and those that the table fills. Names mean the columns of `table` alone."""
    rows = conform(with_added(fill(batch, table.schema, table.options), table), table)
    for name, operator in table.options.merge:
        if operator == "count" and (pc.max(rows.column(name).view(pa.uint64())).as_py() or 0) > 1:
            raise UsageError(
                f"table {table.name!r}: column {name!r} counts the rows written, so the numbers given for it would be lost: leave the "
                "column out, or, to copy counts from another table, create this one with the merge operator 'sum' for it"
            )
    return rows


def column_hint(name: str, table: TableInfo) -> str:
    """The end of a message about a column that `table` lacks: that it once had it, or the nearest name."""
    if not any(name in each.schema.names for each in table.definitions):
        return nearest(name, table.schema.names)
    return (
        "; it was renamed or dropped: use the present columns, or open the table by create_table(..., exist_ok=True) with the schema "
        "that your program knows"
    )


def conform_keys(batch: pa.RecordBatch, table: TableInfo) -> pa.RecordBatch:
    """`batch` as keys of `table`: exactly its key columns, in key order. Otherwise like `conform`."""
    conformed = _conform(batch, table, table.key_schema, "key")
    check_keys(conformed, table)
    return conformed


def check_valid(batch: pa.RecordBatch, where: str, *, full: bool = True) -> pa.RecordBatch:
    """Return `batch` so that Arrow's functions may follow its offsets, or raise UsageError. `full`: as for `fault_of`."""
    if fault := fault_of(batch := mended(batch), full):
        raise UsageError(f"{where}: the batch is not valid Arrow data: {fault}")
    return batch


def _conform(batch: pa.RecordBatch, table: TableInfo, schema: pa.Schema, noun: str) -> pa.RecordBatch:
    where = f"table {table.name!r}"
    if batch.num_rows == 0:
        raise UsageError(f"{where}: the batch is empty: give at least one {noun}")
    batch = check_valid(batch, where)
    if batch.schema.equals(schema, check_metadata=True):
        return batch
    _check_same_names(batch.schema.names, schema.names, table, noun)
    try:
        columns = [conform_column(batch.column(field.name), field, where) for field in schema]
    except KeyError as error:
        if not any(key in _UNREADABLE_INTERVALS for key in error.args):
            raise
        raise UsageError(f"{where}: pyarrow cannot read intervals of months, or of days: send durations") from None
    return pa.RecordBatch.from_arrays(columns, schema=schema)


def _check_same_names(names: Sequence[str], wanted: Sequence[str], table: TableInfo, noun: str) -> None:
    where, known, seen = f"table {table.name!r}", set(wanted), set()
    for name in names:
        if name in seen:
            raise UsageError(f"{where}: column {shown(name)} stands twice in the batch: keep one")
        seen.add(name)
        if name not in known:
            owner, hint = ("table", column_hint(name, table)) if noun == "row" else ("key", nearest(name, wanted))
            raise UsageError(f"{where}: column {shown(name)} is not in the {owner}: drop it{hint}")
    for name in wanted:
        if name not in seen:
            raise UsageError(f"{where}: column {name!r} is missing: each {noun} needs all of {list(wanted)}")


class OtherTypeError(UsageError):
    """A column is of a type whose values are others than the table's."""


def conform_column(column: pa.Array, field: pa.Field, where: str, respell: Respell | None = None) -> pa.Array:
    """`column` as one of the type of `field`, by the rules of `conform`. `where` begins the message of the UsageError."""
    if respell is not None:
        column = respell(column, field, where)
    if isinstance(column.type, pa.BaseExtensionType):
        column = stored(column, as_text=is_text(field.type))
    if column.type == field.type:
        return column
    if _has_no_value(column, field.type):
        return pa.nulls(len(column), field.type)
    if pt.is_dictionary(column.type) and _is_respelled(column.type.value_type, field.type):
        column = _decoded(column, field, where)
    if pt.is_interval(column.type) and pt.is_duration(field.type):
        with contextlib.suppress(OverflowError):
            column = durations(column)
    if _may_lose(column.type, field.type):
        return _exactly(column, field, where)
    if pt.is_nested(field.type) and _is_shaped_alike(column.type, field.type):
        # The advice is about the column, whatever is wrong within.
        with contextlib.suppress(OtherTypeError):
            return _conform_parts(column, field, where, respell)
    if not _represents_same(column.type, field.type):
        raise OtherTypeError(
            f"{where}: column {field.name!r} must be {field.type}, got {column.type}: {_cast_advice(field)}"
        )
    try:
        return column.cast(field.type)
    except pa.ArrowException as error:
        raise UsageError(f"{where}: column {field.name!r} cannot be cast to {field.type}: {error}") from error


def stored(column: pa.ExtensionArray, *, as_text: bool) -> pa.Array:
    """What is in a column of an extension type. `as_text`: a UUID as people write it, not its bytes."""
    if not as_text or column.type != pa.uuid():
        return column.storage
    return pa.array([None if value is None else str(value) for value in column.to_pylist()], pa.string())


def _has_no_value(column: pa.Array, wanted: pa.DataType) -> bool:
    """Whether `column` says nothing: its type was nobody's choice. pandas and others write NaN for null."""
    if column.null_count == len(column):
        return True
    return bool(pt.is_floating(column.type) and not pt.is_floating(wanted) and pc.all(column.is_nan()).as_py())


def _is_shaped_alike(type_: pa.DataType, wanted: pa.DataType) -> bool:
    if pt.is_struct(wanted):
        return bool(pt.is_struct(type_) and {each.name for each in type_} == {each.name for each in wanted})
    if pt.is_map(wanted):
        return bool(pt.is_map(type_))
    return _is_list(type_)


def _conform_parts(column: pa.Array, field: pa.Field, where: str, respell: Respell | None) -> pa.Array:
    """`column` with its items or fields made those of the field's type."""
    wanted, where = field.type, f"{where}: in column {field.name!r}"
    if pt.is_struct(wanted):
        fields = list(wanted)
        parts = dict(zip((each.name for each in column.type), column.flatten(), strict=True))
        columns = [conform_column(parts[each.name], each, where, respell) for each in fields]
        return pa.StructArray.from_arrays(columns, fields=fields, mask=column.is_null())
    if pt.is_map(wanted):
        offsets, first, count = _extent(column)
        pairs = column.values.slice(first, count)  # `keys` and `items` overlook where these begin.
        keys = conform_column(pairs.field(0), wanted.key_field, where, respell)
        items = conform_column(pairs.field(1), wanted.item_field, where, respell)
        return pa.MapArray.from_arrays(offsets, keys, items, type=wanted, mask=column.is_null())
    if pt.is_list_view(column.type) or pt.is_large_list_view(column.type):
        column = _unviewed(column, where)
    if pt.is_fixed_size_list(wanted):
        size = wanted.list_size
        try:
            column = column.cast(pa.list_(loosened(column.type.value_type), size))
        except pa.ArrowException as error:
            raise UsageError(f"{where}: each list must have {size} values: {error}") from None
        items = conform_column(
            column.values.slice(column.offset * size, len(column) * size), wanted.value_field, where, respell
        )
        return pa.FixedSizeListArray.from_arrays(items, type=wanted, mask=column.is_null())
    kind, like = (pa.LargeListArray, pa.large_list) if pt.is_large_list(wanted) else (pa.ListArray, pa.list_)
    column = column.cast(like(loosened(column.type.value_type)))
    offsets, first, count = _extent(column)
    items = conform_column(column.values.slice(first, count), wanted.value_field, where, respell)
    return kind.from_arrays(offsets, items, type=wanted, mask=column.is_null())


def _unviewed(views: pa.Array, where: str) -> pa.LargeListArray:
    """Views of lists, written out. Arrow's cast takes their offsets for those of lists, and makes others, or invalid ones."""
    lengths = views.value_lengths().cast(pa.int64()).fill_null(0).to_numpy()
    starts = views.offsets.to_numpy()[lengths > 0]
    ended_before = np.searchsorted(np.sort(starts + lengths[lengths > 0]), np.sort(starts), "right")
    sharing = int((np.arange(1, len(starts) + 1) - ended_before).max(initial=0))  # Most views of one item.
    if sharing > 1 and (nbytes := sharing * views.values.nbytes) > _DECODED_BYTES_MAX:
        raise UsageError(f"{where}: its lists have up to {nbytes:,} bytes when written out: write fewer rows at a time")
    ends = pa.array(np.concatenate([[0], np.cumsum(lengths)]))
    return pa.LargeListArray.from_arrays(ends, views.flatten(), mask=views.is_null())


def _extent(column: pa.Array) -> tuple[pa.Array, int, int]:
    """Offsets of lists or maps from 0 on, and the place and number of their items."""
    first = column.offsets[0].as_py()
    return pc.subtract(column.offsets, column.offsets[0]), first, column.offsets[-1].as_py() - first


def _is_respelled(type_: pa.DataType, wanted: pa.DataType) -> bool:
    return _may_lose(type_, wanted) or (not pt.is_nested(type_) and _represents_same(type_, wanted))


def _may_lose(type_: pa.DataType, wanted: pa.DataType) -> bool:
    """Whether both types are of one kind, of which one holds values that the other does not."""
    if type_ == wanted:
        return False
    if pt.is_timestamp(type_) and pt.is_timestamp(wanted):
        return bool(type_.unit != wanted.unit and (type_.tz is None) == (wanted.tz is None))
    if pt.is_fixed_size_binary(wanted):
        return type_ in _BINARIES
    if is_number(type_) and is_number(wanted):
        return not _represents_same(type_, wanted)
    if is_midnight(type_, wanted) or is_midnight(wanted, type_):
        return True
    kinds = (pt.is_time, pt.is_duration, pt.is_date)
    return any(kind(type_) and kind(wanted) for kind in kinds)


def _exactly(column: pa.Array, field: pa.Field, where: str) -> pa.Array:
    """`column` as one of the field's type, if every value stays what it is."""
    try:
        found = cast(column, field.type)
        if comes_back(found, column):
            return found
        problem = "a value has more than this type holds"
    except pa.ArrowException as error:
        problem = str(error)
    are_floats = pt.is_floating(column.type) and pt.is_floating(field.type)
    advice = _cast_advice(field) if are_floats else "round it yourself, or make a table whose column holds it"
    raise UsageError(
        f"{where}: column {field.name!r} must be {field.type}, and what came as {column.type} would lose something: {problem}: {advice}"
    )


def _cast_advice(field: pa.Field) -> str:
    return f"cast it, e.g. with pyarrow.compute.cast(column, {_named(field)})"


def _decoded(column: pa.DictionaryArray, field: pa.Field, where: str) -> pa.Array:
    """The values of `column`, written out."""
    values = column.dictionary
    try:
        if values.type in (pa.string_view(), pa.binary_view()):
            # Arrow has no function that writes these out.
            values = values.cast(pa.large_binary() if values.type == pa.binary_view() else pa.large_string())
            column = pa.DictionaryArray.from_arrays(column.indices, values)
        if values.type in (*_STRINGS, *_BINARIES):
            nbytes = pc.sum(pc.binary_length(values).take(column.indices).cast(pa.int64())).as_py() or 0
        else:
            nbytes = len(column) * values.type.bit_width // 8
        if nbytes <= _DECODED_BYTES_MAX:
            return column.dictionary_decode()
        problem = f"it is {nbytes:,} bytes when written out: write fewer rows at a time"
    except pa.ArrowException as error:
        problem = str(error)
    raise UsageError(f"{where}: column {field.name!r} cannot be read as {field.type}: {problem}")


def _named(field: pa.Field) -> str:
    """Python that gives the type of `field`, where a table is called ``table``: not every type has a name that pyarrow knows."""
    try:
        if pa.type_for_alias(str(field.type)) == field.type:
            return repr(str(field.type))
    except ValueError:
        pass
    return f"table.schema.field({field.name!r}).type"


def _represents_same(type_: pa.DataType, wanted: pa.DataType) -> bool:
    """Whether the two types hold the same values, so that a cast between them changes nothing."""
    if type_ == wanted:
        return True
    for family in (_STRINGS, _BINARIES):
        if type_ in family and wanted in family:
            return True
    if pt.is_floating(type_) and pt.is_floating(wanted):
        return bool(type_.bit_width < wanted.bit_width)
    if pt.is_timestamp(type_) and pt.is_timestamp(wanted):
        # Whatever the time zone is called, what is stored is the moment.
        return bool(type_.unit == wanted.unit and type_.tz and wanted.tz)
    return False


def _is_list(type_: pa.DataType) -> bool:
    kinds = pt.is_list, pt.is_large_list, pt.is_list_view, pt.is_large_list_view, pt.is_fixed_size_list
    return any(kind(type_) for kind in kinds)
