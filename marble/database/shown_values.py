"""Values as people are shown them, in files, terminals and pages: whatever Python's own types cannot hold is text."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from marble.database.values import TICKS_PER_S, loosened, with_leaves


def as_python(column: pa.Array | pa.ChunkedArray) -> list[Any]:
    """The values of `column`; times that Python's own types cannot hold, such as those of nanoseconds, as text."""
    try:
        return _with_texts(column, _is_finer).to_pylist()  # type: ignore[no-any-return]
    except ValueError, OverflowError:
        return _with_texts(column, pt.is_temporal).to_pylist()  # type: ignore[no-any-return]


def _with_texts(column: pa.Array, is_meant: Callable[[pa.DataType], bool]) -> pa.Array:
    """`column` with text in place of some kinds of times. Moments within lists and structs are written in UTC."""

    def is_local(type_: pa.DataType) -> bool:
        return is_meant(type_) and getattr(type_, "tz", None) not in (None, "UTC")

    if is_local(column.type):
        return local_times(column)
    in_utc = with_leaves(column.type, lambda type_: pa.timestamp(type_.unit, "UTC") if is_local(type_) else type_)
    spoken = with_leaves(in_utc, lambda type_: pa.string() if is_meant(type_) else type_)
    return column if spoken == column.type else column.cast(loosened(in_utc)).cast(loosened(spoken))


def _is_finer(type_: pa.DataType) -> bool:
    return getattr(type_, "unit", None) == "ns" and not pt.is_duration(type_)


def local_times(moments: pa.Array) -> pa.Array:
    """As the clocks of their zone had them, or in UTC where these were off by seconds, which no offset says."""
    utc = moments.cast(pa.timestamp(moments.type.unit, "UTC"))
    offset = pc.subtract(pc.local_timestamp(moments), utc.cast(pa.timestamp(moments.type.unit))).cast(pa.int64())
    minute = 60 * TICKS_PER_S[moments.type.unit]
    odd = pc.not_equal(pc.multiply(pc.divide(offset, minute), minute), offset)
    return pc.if_else(odd, utc.cast(pa.string()), moments.cast(pa.string()))
