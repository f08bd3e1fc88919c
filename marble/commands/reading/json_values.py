"""Values of JSON as arrays of a type, at any depth.

JSON has one word for all numbers. Those with a point or an exponent are kept as they are written until their type is known: as bytes, which
no other value of JSON is.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence, Set
from itertools import accumulate, chain
from typing import Any, Final

import pyarrow as pa
import pyarrow.types as pt

from marble.commands.reading.converting import values_of
from marble.commands.reading.inference import Spelling
from marble.database.values import is_text

NoneType: Final = type(None)


DECODER: Final = json.JSONDecoder(parse_float=str.encode, parse_constant=lambda name: str(float(name)).encode())


def parsed(texts: pa.Array) -> list[Any]:
    """What each of `texts` says. Raises ValueError."""
    return [None if text is None else DECODER.decode(text) for text in texts.to_pylist()]


def as_array(values: Sequence[Any], type_: pa.DataType) -> pa.Array:
    """`values` as an array of `type_`. Raises ValueError or `pyarrow.ArrowException` for one that it does not hold."""
    if pt.is_struct(type_):
        return _structs(values, type_)
    if pt.is_map(type_):
        return _maps(values, type_)
    if pt.is_nested(type_):
        return _lists(values, type_)
    if pt.is_interval(type_):
        return _intervals(values, type_)
    kinds = set(map(type, values)) - {NoneType}
    if not kinds:
        return pa.nulls(len(values), type_)
    if kinds & {dict, list} and not is_text(type_):
        raise pa.ArrowInvalid(f"a list or an object is no {type_}")
    if (kinds == {int} and pt.is_integer(type_)) or (kinds == {bool} and pt.is_boolean(type_)):
        return pa.array(values, type_)
    return values_of(_texts(values, kinds), Spelling("text", type_))


def _texts(values: Sequence[Any], kinds: Set[type]) -> pa.Array:
    if kinds <= {str}:
        return pa.array(values, pa.string())
    if kinds == {bytes}:
        return pa.array(values, pa.binary()).cast(pa.string())
    return pa.array([None if value is None else as_text(value) for value in values], pa.string())


def as_text(value: Any) -> str:
    """Text as it is, and anything else as JSON writes it."""
    return value if isinstance(value, str) else _written(value)


def _written(value: Any) -> str:
    if isinstance(value, dict):
        return "{" + ", ".join(f"{json.dumps(name)}: {_written(each)}" for name, each in value.items()) + "}"
    if isinstance(value, list):
        return f"[{', '.join(map(_written, value))}]"
    return value.decode() if isinstance(value, bytes) else json.dumps(value, ensure_ascii=False)


def _check_kind(values: Iterable[Any], kind: type, type_: pa.DataType) -> None:
    if set(map(type, values)) - {kind, NoneType}:
        raise pa.ArrowInvalid(f"{'an object' if kind is dict else 'a list'} is what {type_} asks for")


def _is_null(values: Sequence[Any]) -> pa.Array:
    return pa.array([value is None for value in values], pa.bool_())


def _structs(values: Sequence[Any], type_: pa.StructType) -> pa.Array:
    _check_kind(values, dict, type_)
    fields = list(type_)
    unknown = set(chain.from_iterable(filter(None, values))) - {field.name for field in fields}
    if unknown:
        raise pa.ArrowInvalid(f"it has no field {min(unknown)!r}")
    columns = [as_array([value and value.get(field.name) for value in values], field.type) for field in fields]
    return pa.StructArray.from_arrays(columns, fields=fields, mask=_is_null(values))


def _maps(values: Sequence[Any], type_: pa.MapType) -> pa.Array:
    """From objects, or from lists of pairs, which have keys of any type."""
    pairs = [list(value.items()) if isinstance(value, dict) else value for value in values]
    _check_kind(pairs, list, type_)
    flat = [pair for value in pairs if value for pair in value]
    if any(not isinstance(pair, list | tuple) or len(pair) != 2 for pair in flat):
        raise pa.ArrowInvalid("a map is written as an object, or as a list of pairs of key and value")
    keys = as_array([key for key, _ in flat], type_.key_type)
    items = as_array([item for _, item in flat], type_.item_type)
    return pa.MapArray.from_arrays(_offsets(pairs, pa.int32()), keys, items, type=type_, mask=_is_null(values))


def _lists(values: Sequence[Any], type_: pa.DataType) -> pa.Array:
    _check_kind(values, list, type_)
    if pt.is_fixed_size_list(type_):
        size = type_.list_size
        if any(value is not None and len(value) != size for value in values):
            raise pa.ArrowInvalid(f"each list has {size} values")
        items = as_array([each for value in values for each in value or [None] * size], type_.value_type)
        return pa.FixedSizeListArray.from_arrays(items, type=type_, mask=_is_null(values))
    items = as_array([each for value in values if value for each in value], type_.value_type)
    kind, offset = (pa.LargeListArray, pa.int64()) if pt.is_large_list(type_) else (pa.ListArray, pa.int32())
    return kind.from_arrays(_offsets(values, offset), items, type=type_, mask=_is_null(values))


def _intervals(values: Sequence[Any], type_: pa.DataType) -> pa.Array:
    _check_kind(values, list, type_)
    if any(value is not None and [*map(type, value)] != [int] * 3 for value in values):
        raise pa.ArrowInvalid("an interval is a list of its months, days and nanoseconds")
    return pa.array([None if value is None else tuple(value) for value in values], type_)


def _offsets(values: Sequence[Any], type_: pa.DataType) -> pa.Array:
    return pa.array(accumulate((len(value or ()) for value in values), initial=0), type_)
