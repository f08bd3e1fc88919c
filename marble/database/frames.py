"""Rows of pandas DataFrames, whose types were mostly chosen by pandas: it has no integers beside missing values, and few that are narrow.

Rule 1: a number or a time stays what it is, or is refused.
"""

from __future__ import annotations

import contextlib
import sys
from datetime import date
from decimal import Decimal
from types import NoneType
from typing import Any, Final, TypeGuard

import pyarrow as pa
import pyarrow.types as pt

from marble.database.python_values import array_of, check_held
from marble.database.values import as_column, is_number, is_text, with_leaves
from marble.errors import UsageError
from marble.model.schema import TableInfo

_GUESSED_RIGHTLY: Final[tuple[set[type], ...]] = ({int, float, Decimal, NoneType}, {date, NoneType})
"""Types that may share a column: PyArrow keeps their values, or refuses them."""


def of_frame(frame: Any, table: TableInfo, *, keys: bool = False) -> pa.Table:
    """The rows of a `pandas.DataFrame` for `table`. NaN and NaT are null, and an index that has the name of a column is that column.

    `keys`: only of a column of the key. Raises UsageError for a column of values of several types, and for numbers that do not fit.
    """
    where = f"table {table.name!r}"
    wanted = table.key if keys else table.schema.names
    named = [name for name in frame.index.names if name in wanted and name not in frame.columns]
    frame = frame.reset_index(named) if named else frame
    try:
        rows = pa.Table.from_pandas(frame, preserve_index=False)
    except (pa.ArrowException, TypeError, ValueError, OverflowError) as error:
        raise UsageError(f"{where}: the DataFrame is no Arrow data: {'; '.join(map(str, error.args))}") from error
    fields = {field.name: field for field in table.schema}
    may_have_objects = b'"numpy_type": "object"' in rows.schema.metadata[b"pandas"]  # Quicker than asking pandas.
    columns = []
    for place, (name, column) in enumerate(zip(rows.column_names, rows.columns, strict=True)):
        if name in fields and pt.is_dictionary(column.type) and _may_be_misread(column.type.value_type):
            series = frame.iloc[:, place]
            if str(series.dtype) == "category" and _has_objects(series.cat.categories.to_series()):
                decoded = pa.chunked_array(
                    [chunk.dictionary_decode() for chunk in column.chunks], column.type.value_type
                )
                column = _of_objects(series.astype(object), decoded, fields[name], where)
        elif (
            may_have_objects
            and name in fields
            and _may_be_misread(column.type)
            and _has_objects(series := frame.iloc[:, place])
        ):
            column = _of_objects(series, column, fields[name], where)
        columns.append(column if name not in fields or is_text(column.type) else as_column(column, fields[name], where))
    return pa.table(columns, names=rows.column_names)


def with_exact_objects(keys: object, table: TableInfo) -> object:
    """`keys` as they are; as `of_frame` gives them if they are a DataFrame, or a Series with times or numbers among Python's objects."""
    if is_frame(keys):
        return of_frame(keys, table, keys=True)
    if not _has_objects(keys) or not any(map(_may_be_misread, table.key_schema.types)):
        return keys
    return of_frame(keys.to_frame(table.key[0]).reset_index(drop=True), table) if len(table.key) == 1 else keys


def _has_objects(data: object) -> TypeGuard[Any]:
    """Whether `data` is a Series or a DataFrame of pandas with Python's objects in it, whose type PyArrow would guess."""
    if not _is_of_pandas(data):
        return False
    return any(str(dtype) == "object" for dtype in ([data.dtype] if data.ndim == 1 else data.dtypes))


def _is_of_pandas(data: object) -> TypeGuard[Any]:
    return is_frame(data) or isinstance(data, _pandas_class("Series"))


def is_frame(data: object) -> bool:
    """Whether `data` is a DataFrame of pandas, which is not imported for that."""
    return isinstance(data, _pandas_class("DataFrame"))


def _pandas_class(name: str) -> type | tuple[()]:
    """For `isinstance`. There may be none yet: another thread may be importing pandas, as PyArrow does by itself."""
    return getattr(sys.modules.get("pandas"), name, ())


def _may_be_misread(type_: pa.DataType) -> bool:
    return bool(
        with_leaves(type_, lambda leaf: pa.null() if pt.is_temporal(leaf) or is_number(leaf) else leaf) != type_
    )


def _of_objects(series: Any, guessed: pa.ChunkedArray, field: pa.Field, where: str) -> pa.ChunkedArray:
    """`guessed`, unless it has cut values of `series`: its type is that of the first, and never has nanoseconds."""
    if any(map({*map(type, series.to_numpy())}.issubset, _GUESSED_RIGHTLY)):
        return guessed
    values = series.to_numpy(na_value=None).tolist()
    with contextlib.suppress(pa.ArrowException, TypeError, ValueError, OverflowError):
        check_held(values, guessed.type)
        return guessed
    try:
        return pa.chunked_array([array_of(values, field.type)])
    except (pa.ArrowException, TypeError, ValueError, OverflowError) as error:
        raise UsageError(f"{where}: column {field.name!r} must be {field.type}: {error}") from error
