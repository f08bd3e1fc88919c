"""Python's values as an array of a column's type.

Rule 1: a value stays what it is, at any depth, or is refused. PyArrow cuts 1.5 to 1 and a moment to its day without a word, and would so
find, or delete, the row of another key. Only floats are rounded, to the nearest that a narrower type has.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, time
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.types as pt

from marble._core.key_codec import type_of_all
from marble._core.small_batches import column_of
from marble.model.schema import nearest

_INFINITE_FROM: Final = {16: 2.0**16 - 2.0**4, 32: 2.0**128 - 2.0**103}
"""By the bits of a float, the least number that is rounded to infinity."""


def array_of(values: Sequence[object], type_: pa.DataType) -> pa.Array:
    """`values` as an array of `type_`. Raises as `pyarrow.array` does, also for a value that `type_` cannot hold as it is."""
    column = column_of(values, type_)
    if column is not None:
        return column
    check_held(values, type_)
    return pa.array(values, type_)


def check_held(values: Iterable[Any], type_: pa.DataType) -> None:
    """Raise as `array_of`, but only for what `pyarrow.array` would change."""
    given = [value for value in values if value is not None]
    if pt.is_struct(type_):
        _check_structs(given, type_)
    elif pt.is_map(type_):
        lists = (value.items() if isinstance(value, Mapping) else value for value in _collections(given))
        _check_structs([*itertools.chain.from_iterable(lists)], pa.struct([type_.key_field, type_.item_field]))
    elif pt.is_nested(type_):
        _check_lists(_collections(given), type_.value_type)
    elif pt.is_floating(type_):
        _check_floats(given, type_)
    elif (
        (pt.is_integer(type_) or pt.is_temporal(type_)) and not pt.is_interval(type_) and type_of_all(given) is not int
    ):
        given = [value for value in given if value == value]
        for value in given if pt.is_temporal(type_) else ():
            _check_time(value, type_)
        # By their types, or the first would say what the others are.
        for _, alike in itertools.groupby(sorted(given, key=lambda value: id(type(value))), type):
            _check_cast([*alike], type_)


def _collections(values: list[Any]) -> list[Any]:
    return [value for value in values if isinstance(value, Iterable) and not isinstance(value, pa.Scalar | pa.Array)]


def _check_structs(values: list[Any], type_: pa.StructType) -> None:
    names = [field.name for field in type_]
    known = {*names, *(name.encode() for name in names)}
    rows = [
        dict(zip(names, value, strict=False)) if isinstance(value, tuple) else dict(value)
        for value in values
        if isinstance(value, Mapping | tuple | list)
    ]
    for row in rows:
        if not row.keys() <= known:
            name = next(name for name in row if name not in known)
            raise pa.ArrowInvalid(f"it has no field {name!r}{nearest(str(name), names)}")
    for field in type_:
        check_held([row.get(field.name) for row in rows], field.type)


def _check_lists(values: list[Any], items: pa.DataType) -> None:
    for value in values:
        if isinstance(value, str | Mapping):
            raise pa.ArrowInvalid(f"{value!r:.200} is no list: put it into one")
    check_held(itertools.chain.from_iterable(_doubtful(value, items) for value in values), items)


def _doubtful(values: Any, type_: pa.DataType) -> Iterable[Any]:
    """Those of `values` that have to be looked at: NumPy's arrays may have many."""
    kind = values.dtype.kind if isinstance(values, np.ndarray) else ""
    if kind == "f" and pt.is_floating(type_):
        return [np.abs(np.nan_to_num(values, posinf=0, neginf=0)).max(initial=0)]
    return () if kind in ("i", "u") and pt.is_integer(type_) else values


def _check_floats(values: list[Any], type_: pa.DataType) -> None:
    bound = _INFINITE_FROM.get(type_.bit_width, math.inf)
    for value in values:
        if isinstance(value, float | np.floating):
            if bound <= abs(float(value)) < math.inf:
                raise pa.ArrowInvalid(f"{value!r} is too large for it")
        elif isinstance(value, np.uint64):
            pa.scalar(int(value), type_)  # NumPy's own would be read with a sign.


def _check_time(value: object, type_: pa.DataType) -> None:
    if getattr(type_, "unit", None) != "ns" and (getattr(value, "nanosecond", 0) or getattr(value, "nanoseconds", 0)):
        raise pa.ArrowInvalid(f"{value!r} has nanoseconds: round it")
    if isinstance(value, time) and value.tzinfo is not None:
        raise pa.ArrowInvalid(f"{value!r} has a time zone, which a time of day cannot keep")
    if not isinstance(value, datetime):
        return
    if pt.is_date(type_) and value.time() != time(0):
        raise pa.ArrowInvalid(f"{value!r} is a moment and not a day")
    if pt.is_timestamp(type_) and (value.tzinfo is None) != (type_.tz is None):
        raise pa.ArrowInvalid(
            f"{value!r} has a time zone, and the column has none: give it without, value.replace(tzinfo=None)"
            if type_.tz is None
            else f"{value!r} has no time zone: say which moment it is, e.g. value.replace(tzinfo=datetime.timezone.utc)"
        )


def _check_cast(values: list[Any], type_: pa.DataType) -> None:
    if not pt.is_date(type_) and not isinstance(values[0], int | np.integer):
        pa.array(values).cast(type_)
