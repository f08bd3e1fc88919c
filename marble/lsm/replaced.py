"""The rows that changes replaced, of tables that keep them (`marble.model.table_options.TableOptions.keep_before`).

They are in the columns of `marble.model.schema.TableInfo.lookup_schema`, in the order in which changes are given out:

- of a write or a delete, one for each of its rows; null where there was none. A key that stands twice finds what its former row left;
- of a write that was merged, one for each key, in the order of `marble.lsm.merge.merge`: first those that were there;
- of a range that was deleted, all that there were, and a null behind them.

Rule 1: a row is null if its key is, which never is null in a table.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import pyarrow as pa

from marble._core.key_codec import KeyCodec
from marble.model.schema import TableInfo
from marble.model.selection import take_rows

RANGE_BYTES_MAX: Final = 64 * 1024 * 1024
"""Of the rows of one range that is deleted. Those of a larger one are not kept, and changes with what was before begin behind it."""


def before_write(there: pa.RecordBatch, rows: pa.RecordBatch, info: TableInfo) -> pa.RecordBatch:
    """Of `rows` that are written where there were the rows `there`, each at its place."""
    places = _former_places(rows.select(list(info.key)), info)
    if places is None:
        return there
    written = pa.RecordBatch.from_arrays(rows.columns, schema=there.schema)
    return take_rows(pa.concat_batches([there, written]), places)


def before_delete(there: pa.RecordBatch, keys: pa.RecordBatch, info: TableInfo) -> pa.RecordBatch:
    """The same of `keys` that are deleted."""
    places = _former_places(keys, info)
    if places is None:
        return there
    known = [place if place < keys.num_rows else None for place in places.to_pylist()]
    return take_rows(there, pa.array(known, pa.int64()))


def before_merge(there: pa.RecordBatch, merged: pa.RecordBatch) -> pa.RecordBatch:
    """Of rows that were `merged` with those `there`."""
    return pa.concat_batches([there, null_rows(there.schema, merged.num_rows - there.num_rows)])


def before_range(there: Iterable[pa.RecordBatch], info: TableInfo) -> pa.RecordBatch | None:
    """Of a range that has the rows `there`; None if they are too many to be kept."""
    found, nbytes = [], 0
    for rows in there:
        found.append(pa.RecordBatch.from_arrays(rows.columns, schema=info.lookup_schema))
        nbytes += rows.nbytes
        if nbytes > RANGE_BYTES_MAX:
            return None
    return pa.concat_batches([*found, null_rows(info.lookup_schema, 1)])


def null_rows(schema: pa.Schema, count: int) -> pa.RecordBatch:
    """`count` rows that were not there."""
    return pa.RecordBatch.from_arrays([pa.nulls(count, field.type) for field in schema], schema=schema)


def _former_places(keys: pa.RecordBatch, info: TableInfo) -> pa.Int64Array | None:
    """Where what was before each of `keys` is: at its own place, or, behind as many, at that of the same key before it. None: at its own
    place everywhere.
    """
    if keys.num_rows < 2:
        return None
    encoded = KeyCodec(info.key_schema).encode(keys).to_pylist()
    if len(set(encoded)) == len(encoded):
        return None
    latest: dict[bytes, int] = {}
    places = []
    for place, key in enumerate(encoded):
        places.append(keys.num_rows + latest[key] if key in latest else place)
        latest[key] = place
    return pa.array(places, pa.int64())
