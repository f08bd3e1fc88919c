"""What conditions of a transaction mean, and how the row that one failed on travels with the error.

Rule 1: a value is equal to what a read gives of it. So null is equal to null, NaN to NaN and 0.0 to -0.0; moments are compared, not what
their time zones are called.
Rule 2: the text of an error is a function of the rows alone: no locale, no time zones of this machine, nothing of Arrow's words.
"""

from __future__ import annotations

import base64
import contextlib
import enum
import itertools
import json
from collections.abc import Collection, Iterable, Iterator, Mapping
from decimal import Decimal
from typing import Any, Final

import pyarrow as pa
import pyarrow.types as pt

from marble.errors import ConditionError
from marble.model.decimals import decimal_of
from marble.model.schema import TableInfo
from marble.model.selection import without_nulls

ROW_CHARACTERS_MAX: Final = 500
"""Of the row that comes with an error, as text: all of a usual row. The whole error has to fit into an answer's trailer."""

VALUE_CHARACTERS_MAX: Final = 60

_AS_IN_JSON: Final = frozenset(
    each.id
    for each in (pa.int8(), pa.int16(), pa.int32(), pa.int64(), pa.uint32(), pa.uint64(), pa.bool_(), pa.string())
)
"""The most usual types whose values need no conversion: where many compare and set, most conditions fail."""


class ConditionKind(enum.IntEnum):
    """What is demanded of a row. The numbers are on disk and on the wire, beside those of `marble.types.EntryKind`: never reuse one."""

    ABSENT = 65
    EXISTS = 66
    EQUALS = 67
    """It has these values."""
    UNCHANGED = 68
    """It is there, and no entry after the given one has written it."""
    AT_LEAST = 69
    """Its values are these or larger ones. Null and NaN are neither."""
    AT_MOST = 70
    RANGES_UNCHANGED = 73
    """No row in these key ranges was written after the given log index. Its rows are of `READ_RANGES_SCHEMA`."""


READ_RANGES_SCHEMA: Final = pa.schema(
    [pa.field("lower", pa.binary(), False), ("upper", pa.binary()), pa.field("known", pa.uint64(), False)]
)
"""Encoded keys from ``lower`` on and before ``upper``. Rows that the entry at log index ``known`` wrote do not count."""

ONLY_LOCKS: Final = 2**64 - 1
"""As the log index of a RANGES_UNCHANGED: the ranges are locked, and nothing is demanded of them."""


BOUNDS: Final = frozenset({ConditionKind.AT_LEAST, ConditionKind.AT_MOST})
"""What only an ADJUSTMENT may have (`marble.types.EntryKind`)."""

COMPARING: Final = BOUNDS | {ConditionKind.EQUALS}
"""Those that name columns, and a value for each."""


def ranges_batch(ranges: Iterable[tuple[bytes, bytes | None]], known: int = 0) -> pa.RecordBatch:
    """The rows of a RANGES_UNCHANGED."""
    lowers, uppers = zip(*ranges, strict=True)
    return pa.record_batch([lowers, uppers, [known] * len(lowers)], schema=READ_RANGES_SCHEMA)


def has_bounds(type_: pa.DataType) -> bool:
    """Whether values of `type_` can be larger or smaller than others."""
    return bool(
        pt.is_integer(type_)
        or pt.is_float32(type_)
        or pt.is_float64(type_)
        or pt.is_decimal(type_)
        or (pt.is_temporal(type_) and not pt.is_interval(type_))
        or type_ in (pa.string(), pa.large_string(), pa.binary(), pa.large_binary())
    )


def same_values(one: pa.Array, other: pa.Array) -> bool:
    """Whether two arrays of one type hold the same values, by rule 1."""
    if one.equals(other):
        return True  # Arrow finds no more equal than rule 1 does: NaN it does not.
    if len(one) != len(other) or not one.is_valid().equals(other.is_valid()):
        return False
    one, other = without_nulls(one), without_nulls(other)
    type_ = one.type
    if pt.is_struct(type_):
        return all(same_values(a, b) for a, b in zip(one.flatten(), other.flatten(), strict=True))
    if pt.is_map(type_):
        return _lengths(one) == _lengths(other) and all(
            same_values(a, b) for a, b in zip(_entries(one), _entries(other), strict=True)
        )
    if pt.is_nested(type_):
        return _lengths(one) == _lengths(other) and same_values(one.flatten(), other.flatten())
    if pt.is_floating(type_):
        numbers = one.is_nan()
        return bool(numbers.equals(other.is_nan())) and bool(
            one.filter(_not(numbers)).equals(other.filter(_not(numbers)))
        )
    return bool(one.equals(other))


def _not(mask: pa.BooleanArray) -> pa.BooleanArray:
    return pa.compute.invert(mask)


def _lengths(lists: pa.Array) -> list[int]:
    return [len(each.values) for each in lists]


def _entries(maps: pa.MapArray) -> list[pa.Array]:
    pairs = pa.concat_arrays([each.values for each in maps]) if len(maps) else None
    return [] if pairs is None else pairs.flatten()


def failed(number: int, info: TableInfo, keys: pa.RecordBatch, row: pa.RecordBatch | None, why: str) -> ConditionError:
    """The error that condition `number` gives: it did not hold for the key in `keys`, whose row is `row`, if there is one.

    Its text has two lines, of which `explained` reads the second.
    """
    key = [text_of(column[0]) for column in keys.columns]
    told = key[0] if len(key) == 1 else f"({', '.join(key)})"
    values: dict[str, Any] | None = None
    if row is not None:
        values, left = {}, ROW_CHARACTERS_MAX
        for name in sorted(row.schema.names, key=lambda name: name not in info.key):
            value = plain(row.column(name)[0], iter(range(ROW_CHARACTERS_MAX)))
            left -= len(json.dumps({name: value}))
            if left < 0:
                break
            values[name] = value
    detail = json.dumps({"condition": number, "row": values})
    return ConditionError(f"table {info.name!r}, key {told}: {why}\n{detail}")


def failed_for_range(number: int, info: TableInfo, why: str) -> ConditionError:
    """As `failed`, for a condition on ranges of keys."""
    return ConditionError(f"table {info.name!r}: {why}\n{json.dumps({'condition': number, 'row': None})}")


def explained(error: ConditionError, tables: Collection[TableInfo]) -> ConditionError:
    """`error`, as `failed` made it for a condition on one of `tables` by its number, with what a caller can use."""
    text, _, detail = str(error).partition("\n")
    try:
        told = json.loads(detail)
        info = list(tables)[told["condition"]]
        return ConditionError(text, told["condition"], None if told["row"] is None else _row_of(told["row"], info))
    except ValueError, KeyError, IndexError, TypeError, pa.ArrowException:
        return ConditionError(text)


def _row_of(values: Mapping[str, Any], info: TableInfo) -> dict[str, Any]:
    def read(value: Any, type_: pa.DataType) -> Any:
        # A float may be of a column that has been widened.
        return (
            value
            if type_.id in _AS_IN_JSON or type(value) is float
            else pa.array([_value_of(value, type_)], type_)[0].as_py()
        )

    row = {}
    for field in info.schema:
        # It may not have come, or be of another column of that name by now, or Python may have no such value.
        with contextlib.suppress(KeyError, ArithmeticError, TypeError, ValueError):
            row[field.name] = read(values[field.name], field.type)
    return row


def text_of(value: pa.Scalar) -> str:
    """`value` for a message."""
    text = json.dumps(plain(value, iter(range(VALUE_CHARACTERS_MAX))))
    return text if len(text) <= VALUE_CHARACTERS_MAX else text[: VALUE_CHARACTERS_MAX - 3] + "..."


def plain(value: pa.Scalar, items: Iterator[int] | None = None) -> Any:
    """`value` as JSON has it: moments and the like as numbers of their units, bytes as base64, decimals as text.

    Its lists end when `items` does, from which each of their items takes one: a message has no room for millions.
    """
    type_, items = value.type, items or itertools.count()
    if type_.id in _AS_IN_JSON or not value.is_valid:
        return value.as_py()
    if pt.is_struct(type_):
        return {name: plain(each, items) for name, each in value.items()}
    if pt.is_map(type_):
        return [[plain(pair[0], items), plain(pair[1], items)] for pair, _ in zip(value.values, items, strict=False)]
    if pt.is_nested(type_):
        return [plain(each, items) for each, _ in zip(value.values, items, strict=False)]
    if pt.is_interval(type_):
        return list(value.as_py())
    if pt.is_temporal(type_):
        return value.value
    if pt.is_decimal(type_):
        return str(decimal_of(value))
    if pt.is_floating(type_):
        return float(value.as_py())
    found = value.as_py()
    return base64.b64encode(found).decode() if isinstance(found, bytes) else found


def _value_of(value: Any, type_: pa.DataType) -> Any:
    """The inverse of `plain`, as `pyarrow.array` takes it."""
    if value is None:
        return None
    if pt.is_struct(type_):
        return {field.name: _value_of(value[field.name], field.type) for field in type_}
    if pt.is_map(type_):
        return [(_value_of(key, type_.key_type), _value_of(item, type_.item_type)) for key, item in value]
    if pt.is_nested(type_):
        return [_value_of(each, type_.value_type) for each in value]
    if pt.is_interval(type_):
        return pa.MonthDayNano(value)
    if pt.is_decimal(type_):
        return Decimal(value)
    if pt.is_binary(type_) or pt.is_large_binary(type_) or pt.is_fixed_size_binary(type_):
        return base64.b64decode(value)
    return value
