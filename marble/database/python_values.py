"""Python's values as an array of a column's type.

Rule 1: a value stays what it is, at any depth, or is refused. PyArrow cuts 1.5 to 1 and a moment to its day without a word, and would so
find, or delete, the row of another key. Only floats are rounded, to the nearest that a narrower type has.
"""

from __future__ import annotations

import contextlib
import itertools
import math
from collections.abc import Iterable, Mapping, Sequence
from datetime import MAXYEAR, MINYEAR, date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from numbers import Number
from types import NoneType
from typing import Any, Final
from uuid import UUID

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from marble._core.rows import column_of
from marble.database.values import is_text, with_leaves
from marble.model.decimals import check_decimals, check_rescaling, decimals_of
from marble.model.schema import nearest

_LENGTHS: Final = (
    "years",
    "months",
    "weeks",
    "days",
    "hours",
    "minutes",
    "seconds",
    "milliseconds",
    "microseconds",
    "nanoseconds",
)
"""All that PyArrow reads of an interval."""

_POSITIONS: Final = ("year", "month", "day", "weekday", "hour", "minute", "second", "microsecond", "nanosecond")
"""What a DateOffset or a relativedelta sets, and does not add."""


def array_of(values: Sequence[Any], type_: pa.DataType) -> pa.Array:
    """`values` as an array of `type_`. Raises as `pyarrow.array` does, also for a value that `type_` cannot hold as it is."""
    column = column_of(values, type_)
    if column is not None:
        return column
    if pt.is_decimal(type_) and {*map(type, values)} <= {Decimal, int, NoneType}:
        return decimals_of(values, type_)
    if _has_struct(type_):
        values = [_structs_by_name(value, type_) for value in values]
    check_held(values, type_)
    column = pa.array(values, type_)
    if infinite := _count_infinite(column):
        wide = with_leaves(type_, lambda leaf: pa.float64() if pt.is_floating(leaf) else leaf)
        with contextlib.suppress(pa.ArrowTypeError):  # NumPy's narrow floats, which fit.
            if infinite > _count_infinite(pa.array(values, wide)):
                raise pa.ArrowInvalid("a number is too large for it")
    return column


def by_name(value: Any) -> Any:
    """A named tuple as a dict, so that its fields are matched by name; any other value as it is."""
    return (
        dict(zip(value._fields, value, strict=True))
        if isinstance(value, tuple) and hasattr(value, "_fields")
        else value
    )


def _has_struct(type_: pa.DataType) -> bool:
    return bool(pt.is_struct(type_)) or any(_has_struct(type_.field(i).type) for i in range(type_.num_fields))


def _structs_by_name(value: Any, type_: pa.DataType) -> Any:
    """`value` with `by_name` applied wherever `type_` has a struct. PyArrow reads all tuples by position."""
    if value is None or not type_.num_fields:
        return value
    if pt.is_struct(type_):
        if isinstance(value := by_name(value), dict):
            types = {field.name: field.type for field in type_}
            return {name: _structs_by_name(each, types.get(name, pa.null())) for name, each in value.items()}
        if isinstance(value, tuple) and len(value) == type_.num_fields:
            return tuple(_structs_by_name(each, field.type) for each, field in zip(value, type_, strict=True))
        return value
    if pt.is_map(type_):
        pairs = [*value.items()] if isinstance(value, dict) else value
        if not isinstance(pairs, list | tuple):
            return value
        return [
            _structs_by_name(tuple(pair) if isinstance(pair, tuple) else pair, type_.field(0).type) for pair in pairs
        ]
    is_list = isinstance(value, list | tuple) or (isinstance(value, np.ndarray) and value.dtype == object)
    return [_structs_by_name(each, type_.value_type) for each in value] if is_list else value


def without_uuid(value: object, type_: pa.DataType) -> object:
    """`value`; or, of a UUID, what a column of `type_` has for it."""
    return (str(value) if is_text(type_) else value.bytes) if type(value) is UUID else value


def _count_infinite(column: pa.Array) -> int:
    if pt.is_struct(column.type):
        return sum(map(_count_infinite, column.flatten()))
    if pt.is_nested(column.type):
        return _count_infinite(column.values)
    return int(pc.is_inf(column).true_count) if pt.is_floating(column.type) else 0


def check_held(values: Iterable[Any], type_: pa.DataType) -> None:
    """Raise as `array_of`, but only for what `pyarrow.array` would cut, shift or drop."""
    if not _may_change(type_):
        return
    if pt.is_floating(type_):
        given = [*values]
        kinds = {*map(type, given)}
        if np.uint64 in kinds:  # It would be read with a sign.
            pa.array([int(value) for value in given if type(value) is np.uint64], type_)
        for value in given if np.longdouble in kinds else ():
            if type(value) is np.longdouble and math.isinf(value) and np.isfinite(value):
                raise pa.ArrowInvalid(f"{value!r} is too large for it: scale it down, or keep it as text")
        return
    given = [value for value in values if value is not None]
    if pt.is_struct(type_):
        _check_structs(given, type_)
    elif pt.is_map(type_):
        _check_maps(given, type_)
    elif pt.is_nested(type_):
        lists = filter(partial(_is_doubtful, items=type_.value_type), given)
        check_held(itertools.chain.from_iterable([*lists]), type_.value_type)
    elif pt.is_decimal(type_):
        check_decimals(
            [value for value in given if isinstance(value, int) or (isinstance(value, Decimal) and not value.is_nan())],
            type_,
        )
    elif pt.is_interval(type_):
        for value in given:
            _check_interval(value)
    else:
        # By their types, or the first would say what the others are.
        for kind in {*map(type, given)} - ({date} if pt.is_temporal(type_) else {int, date}):
            _check_alike([value for value in given if type(value) is kind], type_)


def _check_alike(values: list[Any], type_: pa.DataType) -> None:
    """Values of one of Python's types, for whole numbers or times."""
    for value in values if pt.is_temporal(type_) else ():
        _check_time(value, type_)
    if type(values[0]) is np.longdouble and all(value.is_integer() for value in values):
        return  # Arrow has no such type to cast from.
    # What pandas calls missing is null in a DataFrame, and `pyarrow.array` refuses it elsewhere.
    if isinstance(values[0], float | np.floating | Decimal):
        column = pa.array(values, from_pandas=True)
        if pt.is_temporal(type_):
            return  # All are NaN.
    elif not pt.is_date(type_) and not isinstance(values[0], int | np.integer):
        column = pa.array(values, from_pandas=True)
    else:
        return
    check_rescaling(column.type, type_)
    column.cast(type_)


def _may_change(type_: pa.DataType) -> bool:
    if pt.is_map(type_):
        return _may_change(type_.key_type) or _may_change(type_.item_type)
    kinds = pt.is_nested, pt.is_floating, pt.is_integer, pt.is_decimal, pt.is_temporal
    return any(kind(type_) for kind in kinds)


def _check_structs(values: list[Any], type_: pa.StructType) -> None:
    names = [field.name for field in type_]
    known = {*names, *(name.encode() for name in names)}
    rows = [
        dict(zip(names, value, strict=False)) if isinstance(value, tuple) else dict(value)
        for value in values
        if isinstance(value, dict | tuple | list)
    ]
    for row in rows:
        if not row.keys() <= known:
            name = next(name for name in row if name not in known)
            raise pa.ArrowInvalid(f"it has no field {name!r}{nearest(str(name), names)}")
    for name, field in zip(names, type_, strict=True):
        check_held((row[name] if name in row else row.get(name.encode()) for row in rows), field.type)


def _check_maps(values: list[Any], type_: pa.MapType) -> None:
    dicts = [value for value in values if isinstance(value, dict)]
    check_held(itertools.chain.from_iterable(dicts), type_.key_type)
    check_held(itertools.chain.from_iterable(value.values() for value in dicts), type_.item_type)
    pairs = [pair for value in values if isinstance(value, list | tuple | np.ndarray) for pair in value]
    _check_structs(pairs, pa.struct([type_.key_field, type_.item_field]))


def _is_doubtful(value: Any, items: pa.DataType) -> bool:
    """Whether what is in `value`, which is for a list of `items`, has to be looked at. Raises if it is wrong as a whole."""
    if isinstance(value, np.ndarray):
        if type(value) is not np.ndarray and np.ma.is_masked(value):
            raise pa.ArrowInvalid("an array would lose its mask: give its tolist()")
        kind = value.dtype.kind
        if kind in "Mm" and hasattr(items, "unit"):
            if np.datetime_data(value.dtype) != (items.unit, 1):  # Its numbers would be taken as they are.
                raise pa.ArrowInvalid(
                    f"an array of {value.dtype} has another unit: use astype('{kind}8[{items.unit}]')"
                )
            return False
        if kind == "f":
            return value.itemsize > 8 or not pt.is_floating(items)
        return not (kind in "iu" and pt.is_integer(items))
    if isinstance(value, list | tuple):
        return True
    if isinstance(value, str | Mapping):
        raise pa.ArrowInvalid(f"{value!r:.200} is no list: put it into one")
    if hasattr(value, "iloc") and not np.array_equal(value.index, np.arange(len(value))):
        raise pa.ArrowInvalid("a Series would be read in the order of its labels: give its tolist()")
    return isinstance(value, Iterable) and not isinstance(value, pa.Scalar | pa.Array)


def _is_misread(value: object, type_: pa.DataType) -> bool:
    """Of pandas' values PyArrow sees what Python's own hold. Of NumPy's units it misses multiples, and all for dates and times."""
    if isinstance(value, datetime):
        return not MINYEAR <= value.year <= MAXYEAR
    if isinstance(value, timedelta):
        return abs(value.days) > timedelta.max.days
    if not isinstance(value, np.datetime64 | np.timedelta64) or not (plain := value.item()):
        return False
    unit, multiple = np.datetime_data(value.dtype)
    is_counted = type(plain) is int and (pt.is_date(type_) or pt.is_time(type_))
    return multiple != 1 or (is_counted and unit != ("D" if pt.is_date32(type_) else getattr(type_, "unit", "ms")))


def _check_interval(value: Any) -> None:
    parts = value if isinstance(value, tuple) else [getattr(value, name, 0) for name in _LENGTHS]
    if any(part != int(part) for part in parts):
        problem = "has a fraction"
    elif isinstance(value, tuple):
        return
    elif any(getattr(value, name, None) is not None for name in _POSITIONS) or (
        getattr(value, "normalize", False) is True or getattr(value, "leapdays", 0) != 0
    ):
        problem = "depends on the calendar or the clock"
    # A DateOffset is n times its parts, or n days if it names none.
    elif hasattr(value, "kwds") and (value.n != 1 and any(parts) if value.kwds else value.n):
        problem = f"would lose its n={value.n}"
    else:
        return
    raise pa.ArrowInvalid(f"{value!r:.200} {problem}: give whole (months, days, nanoseconds)")


def _check_time(value: object, type_: pa.DataType) -> None:
    if isinstance(value, Number) and not isinstance(value, np.timedelta64) and value == value:
        kind = (
            "timedelta"
            if pt.is_duration(type_)
            else "time"
            if pt.is_time(type_)
            else "date"
            if pt.is_date(type_)
            else "datetime"
        )
        raise pa.ArrowInvalid(
            f"{value!r} is a number without a unit: give a {kind}, or say that it counts the column's unit with "
            "pyarrow.scalar(number, column_type)"
        )
    if isinstance(value, datetime) and value != value:
        if pt.is_date(type_):
            raise pa.ArrowInvalid("NaT is no day: give None")
        return
    if _is_misread(value, type_):
        raise pa.ArrowInvalid(
            f"{value!r} would be read as another time: give it in the column's unit, in an Arrow array"
        )
    if getattr(type_, "unit", None) != "ns" and (getattr(value, "nanosecond", 0) or getattr(value, "nanoseconds", 0)):
        raise pa.ArrowInvalid(f"{value!r} has nanoseconds: round it")
    if isinstance(value, time) and value.tzinfo is not None:
        raise pa.ArrowInvalid(f"{value!r} has a time zone, which a time of day cannot keep")
    if not isinstance(value, datetime):
        return
    if pt.is_date(type_) and value.time() != time(0):
        raise pa.ArrowInvalid(f"{value!r} is a timestamp, not a date")
    if pt.is_timestamp(type_) and (value.tzinfo is None) != (type_.tz is None):
        raise pa.ArrowInvalid(
            f"{value!r} has a time zone, and the column has none: give it without, value.replace(tzinfo=None)"
            if type_.tz is None
            else f"{value!r} has no time zone: add one, e.g. value.replace(tzinfo=datetime.timezone.utc)"
        )
