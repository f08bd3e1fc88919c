"""Many ranges of keys in one call, for `Table.scan_many` and `Table.delete_ranges`."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Final

import numpy as np
import pyarrow as pa

from marble._core.rows import KeyCodec, prefix_end
from marble.database.arguments import is_arrow, key_batch, one_batch
from marble.database.overlay import keys_of
from marble.errors import UsageError
from marble.lsm.keyrange import Bounds
from marble.model.schema import TableInfo
from marble.model.selection import take_rows

REQUEST: Final = "_marble_request"
"""The column that says which prefix a row answers."""

_COLUMNS: Final = (pa.Array, pa.ChunkedArray, np.ndarray)


def prefix_ranges(table: TableInfo, prefixes: object, between: object) -> list[Bounds]:
    """One range for each of `prefixes`. Raises UsageError."""
    leading = _leading_keys(table, prefixes)
    if between is not None and (
        isinstance(between, str | bytes) or not isinstance(between, Sequence) or len(between) != 2
    ):
        raise UsageError(f"table {table.name!r}: between is a pair (from, to), each may be None, not {between!r:.200}")
    if not leading.num_rows:
        return []
    codec = KeyCodec(table.key_schema)
    lowers, lasts = (codec.encode_prefix(_with_bound(table, leading, each)) for each in between or (None, None))
    return [*zip(lowers, map(prefix_end, lasts), strict=True)]


def _leading_keys(table: TableInfo, prefixes: object) -> pa.RecordBatch:
    width = 1
    if is_arrow(prefixes) and not isinstance(prefixes, _COLUMNS) and type(prefixes).__name__ != "Series":
        width = (prefixes := one_batch(prefixes)).num_columns
    elif isinstance(prefixes, Sequence) and prefixes and isinstance(prefixes[0], tuple | dict):
        width = len(prefixes[0])
    if not 1 <= width <= len(table.key):
        raise UsageError(
            f"table {table.name!r}: a prefix has the first of the columns {[*table.key]}, not {width} values"
        )
    return key_batch(_keyed_by(table, table.key[:width]), prefixes)


def _with_bound(table: TableInfo, leading: pa.RecordBatch, bound: object) -> pa.RecordBatch:
    if bound is None:
        return leading
    if leading.num_columns == len(table.key):
        raise UsageError(f"table {table.name!r}: the prefixes are whole keys, so no column is left for between")
    name, is_column = table.key[leading.num_columns], isinstance(bound, (*_COLUMNS, list))
    [values] = key_batch(_keyed_by(table, (name,)), bound if is_column else [bound]).columns
    if is_column and len(values) != len(leading):
        raise UsageError(f"table {table.name!r}: between has {len(values):,} bounds for {len(leading):,} prefixes")
    return leading.append_column(name, values if is_column else pa.repeat(values[0], len(leading)))


def _keyed_by(table: TableInfo, columns: tuple[str, ...]) -> TableInfo:
    return TableInfo(table.id, table.name, table.schema, columns)


def answers(
    table: TableInfo, rows: pa.RecordBatch, ranges: Sequence[Bounds], reverse: bool, limit: int | None
) -> pa.RecordBatch:
    """Of `rows`, which are in the order of a scan, those of each range in turn, with the column `REQUEST`."""
    ends = sorted({b"", *filter(None, itertools.chain.from_iterable(ranges))})
    below = KeyCodec(table.key_schema).encode(keys_of(table, rows)).divide_at(ends)[1]
    count_below = dict(zip([*ends, None], [0, *below], strict=True))
    firsts, lasts = (np.array([count_below[each[end]] for each in ranges], np.int64) for end in (0, 1))
    counts = np.clip(lasts - firsts, 0, len(rows) if limit is None else min(limit, len(rows)))
    firsts = len(rows) - lasts if reverse else firsts
    requests = np.repeat(np.arange(len(ranges)), counts)
    places = np.arange(len(requests)) + np.repeat(firsts - (np.cumsum(counts) - counts), counts)
    return take_rows(rows, places).add_column(0, REQUEST, pa.array(requests))
