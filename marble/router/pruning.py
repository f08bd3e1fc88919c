"""Which partitions a range of keys and a filter can find rows in. The others are not asked, and may be away.

Invariant: a partition that is left out has no such row. In doubt it is asked.
"""

from __future__ import annotations

import functools
import itertools
import math
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from marble._core.rows import KeyCodec, conjuncts, prefix_end
from marble.errors import UsageError
from marble.model.constants import exactly
from marble.model.key_ranges import Part
from marble.model.metadata import is_nullable_key
from marble.model.schema import TableInfo
from marble.router.dividing import Divider

type Ranges = tuple[tuple[bytes, bytes | None], ...]

COMBINATIONS_MAX: Final = 10_000
"""Of values of the columns that divide a table: more of them are in nearly every partition."""

_TEXT_END: Final = b"\0\0"
"""See ``key_codec.hpp``."""


def pruned_by_hash(
    table: TableInfo, divider: Divider, lower: bytes | None, upper: bytes | None, condition: pc.Expression | None = None
) -> Sequence[int]:
    """The numbers of these partitions, one at least."""
    assert table.partitioning is not None
    by, count = table.partitioning.by, table.partitioning.count
    allowed = _common_start(table, by, lower or b"", upper)
    for name, op, values in _demands(table, by, condition):
        if op in ("==", "in") and (name not in allowed or len(values) < len(allowed[name])):
            allowed[name] = values
    sizes = [len(allowed.get(name, ())) for name in by]
    if not 0 < math.prod(sizes) <= COMBINATIONS_MAX:
        return range(count)
    columns = [allowed[name] for name in by]
    if len(by) > 1 and max(sizes) > 1:
        columns = [column.take(places.ravel()) for column, places in zip(columns, np.indices(sizes), strict=True)]
    rows = pa.RecordBatch.from_arrays(columns, schema=divider.codec.schema)
    if (only := divider.sole_number(rows)) >= 0:
        return [only]
    _, ends = divider.divide(rows)
    return [number for number, (start, end) in enumerate(itertools.pairwise([0, *ends])) if start < end]


def ranges_by_hash(table: TableInfo, divider: Divider, ranges: Ranges) -> dict[int, Ranges]:
    """Those of `ranges` that each partition can have rows in."""
    assert table.partitioning is not None
    by, count = table.partitioning.by, table.partitioning.count
    widths = [_codec_of(each).width for each in divider.codec.schema]
    starts = [start for lower, upper in ranges if (start := _leading(lower, upper, widths)) is not None]
    if by != table.key[: len(by)] or len(starts) < len(ranges):
        return dict.fromkeys(range(count), ranges)
    order, ends = divider.divide(divider.codec.decode(starts))
    ordered = [ranges[at] for at in order.to_pylist()]
    places = enumerate(itertools.pairwise([0, *ends]))
    return {number: tuple(ordered[start:end]) for number, (start, end) in places if start < end}


def _leading(lower: bytes, upper: bytes | None, widths: Sequence[int | None]) -> bytes | None:
    """The first columns, of these `widths`, if all keys of a range have them in common."""
    end = 0
    for width in widths:
        end += len(lower[end:].partition(_TEXT_END)[0] + _TEXT_END) if width is None else width
    behind = prefix_end(start := lower[:end])
    return None if end > len(lower) or (behind is not None and (upper is None or upper > behind)) else start


def pruned_by_range(table: TableInfo, parts: Sequence[Part], condition: pc.Expression | None) -> Sequence[Part]:
    """Those of `parts` that have keys whose first column is as `condition` demands."""
    for _, op, values in _demands(table, table.key[:1], condition):
        codec = _codec_of(table.key_schema.field(0))
        starts = sorted(codec.encode(pa.record_batch([values], codec.schema)).to_pylist())
        parts = [part for part in parts if _may_have(part, op, starts)]
    return parts


def _codec_of(field: pa.Field) -> KeyCodec:
    return _cached_codec(field, is_nullable_key(field))


@functools.lru_cache(maxsize=64)
def _cached_codec(field: pa.Field, is_nullable: bool) -> KeyCodec:
    """Fields that differ only in `is_nullable` are equal."""
    return KeyCodec(pa.schema([field]))


def _may_have(part: Part, op: str, starts: Sequence[bytes]) -> bool:
    """Whether a key of `part` can stand in `op` to one of these values, which are encoded and ascend."""
    first = 0 if op in (">", ">=") else bisect_left(starts, True, key=lambda each: each >= part.lower[: len(each)])
    return first < len(starts) and (op in ("<", "<=") or part.upper is None or starts[first] < part.upper)


def _demands(
    table: TableInfo, names: Sequence[str], condition: pc.Expression | None
) -> Iterator[tuple[str, str, pa.Array]]:
    """Comparisons of these key columns that all rows pass, with values that keys can have."""
    for name, op, given in () if condition is None else conjuncts(condition):
        if name not in names or op == "starts_with":
            continue
        values = exactly(given if op == "in" else pa.repeat(given, 1), table.schema.field(name).type)
        if values is not None and not (pa.types.is_floating(values.type) and pc.is_nan(values).true_count):
            yield name, op, values


def _common_start(table: TableInfo, names: Sequence[str], lower: bytes, upper: bytes | None) -> dict[str, pa.Array]:
    """Those of the columns `names` that have one value in all keys of a range."""
    found: dict[str, pa.Array] = {}
    start = 0
    for name, field in zip(table.key, table.key_schema, strict=True):
        codec = _codec_of(field)
        end = start + (len(lower[start:].partition(_TEXT_END)[0] + _TEXT_END) if codec.width is None else codec.width)
        behind = prefix_end(lower[:end])
        if end > len(lower) or (behind is not None and (upper is None or upper > behind)):
            break
        if name in names:
            try:
                found[name] = codec.decode([lower[start:end]]).column(0)
            except UsageError:  # A bound need not be a key.
                break
            if len(found) == len(names):
                break
        start = end
    return found
