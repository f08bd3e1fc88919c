"""Constants of filters as values of the columns that they are compared with."""

from __future__ import annotations

import pyarrow as pa


def exactly(value: pa.Scalar | pa.Array, type_: pa.DataType) -> pa.Scalar | pa.Array | None:
    """`value` as one of the column's type, if it is one; the same of all values of an array."""
    # Arrow would compare the column as floats, and so find numbers equal that are not.
    if pa.types.is_floating(value.type) and not pa.types.is_floating(type_):
        return None
    # It compares these two as float64, and its cast to fewer bits misses the nearest one.
    if pa.types.is_decimal(value.type) and pa.types.is_floating(type_) and type_.bit_width < 64:
        return None
    try:
        cast = _as(value, type_)
        valid = cast.is_valid if isinstance(cast, pa.Scalar) else not cast.null_count
        same = valid and _as(cast, value.type).equals(value)
    except pa.ArrowException:
        return None
    return cast if same else None


def _as(value: pa.Scalar | pa.Array, type_: pa.DataType) -> pa.Scalar | pa.Array:
    """A cast takes as long as a look-up, also to the same type."""
    return value if value.type == type_ else value.cast(type_)
