"""The before-images of each kind of operation, as `marble.lsm.replaced_store` describes them."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import pyarrow as pa

from marble._core.rows import KeyCodec
from marble.errors import UsageError
from marble.lsm.kept_rows import null_rows
from marble.lsm.replaced_store import MEMORY_BYTES_MAX, RANGE_BYTES_MAX
from marble.lsm.view import KEYS_AT_ONCE, in_one_batch
from marble.model.schema import TableInfo
from marble.model.selection import take_rows

LookUp = Callable[[pa.RecordBatch], pa.RecordBatch]
"""Gives the row of each of some keys. It is asked for each once: a small change may name a large row many times."""


def before_write(look_up: LookUp, rows: pa.RecordBatch, info: TableInfo) -> pa.RecordBatch | None:
    """Of `rows` that are written."""
    keys = rows.select(list(info.key))
    if (repeats := _repeats(keys, info)) is None:
        return _few_rows(look_up, keys, info)
    firsts, places = repeats
    if (there := _few_rows(look_up, keys.take(firsts), info)) is None:
        return None
    written = pa.RecordBatch.from_arrays(rows.columns, schema=there.schema)
    return take_rows(pa.concat_batches([there, written]), pa.array(places, pa.int64()))


def before_delete(look_up: LookUp, keys: pa.RecordBatch, info: TableInfo) -> pa.RecordBatch | None:
    """Of `keys` that are deleted."""
    if (repeats := _repeats(keys, info)) is None:
        return _few_rows(look_up, keys, info)
    firsts, places = repeats
    if (there := _few_rows(look_up, keys.take(firsts), info)) is None:
        return None
    return take_rows(there, pa.array([place if place < len(firsts) else None for place in places], pa.int64()))


def before_merge(there: pa.RecordBatch, merged: pa.RecordBatch) -> pa.RecordBatch:
    """Of rows that were `merged` with those `there`."""
    return pa.concat_batches([there, null_rows(there.schema, merged.num_rows - there.num_rows)])


def before_range(there: Iterable[pa.RecordBatch], info: TableInfo) -> pa.RecordBatch | None:
    """Of a range that has the rows `there`."""
    found, nbytes = [], 0
    for rows in there:
        found.append(pa.RecordBatch.from_arrays(rows.columns, schema=info.lookup_schema))
        nbytes += rows.nbytes
        if nbytes > RANGE_BYTES_MAX:
            return None
    return pa.concat_batches([*found, null_rows(info.lookup_schema, 1)])


def _few_rows(look_up: LookUp, keys: pa.RecordBatch, info: TableInfo) -> pa.RecordBatch | None:
    """The rows of `keys`; None as soon as they are more than is kept. Few steps find out: each may read all blocks of a file."""
    found: list[pa.RecordBatch] = []
    done = nbytes = 0
    while not found or done < keys.num_rows:
        fitting = done * (MEMORY_BYTES_MAX - nbytes) // max(nbytes, 1)
        try:
            with in_one_batch(info):
                found.append(look_up(keys.slice(done, max(KEYS_AT_ONCE, fitting))))
        except UsageError:
            return None
        done += found[-1].num_rows
        nbytes += found[-1].nbytes
        if nbytes > MEMORY_BYTES_MAX:
            return None
    return found[0] if len(found) == 1 else pa.concat_batches(found)


def _repeats(keys: pa.RecordBatch, info: TableInfo) -> tuple[list[int], list[int]] | None:
    """Where each key stands first; and where what was before each of `keys` is: among those, or, behind as many, at the place of the same
    key before it. None: no key stands twice.
    """
    if keys.num_rows < 2:
        return None
    encoded = KeyCodec(info.key_schema).encode(keys).to_pylist()
    if (distinct := len(set(encoded))) == len(encoded):
        return None
    latest: dict[bytes, int] = {}
    firsts: list[int] = []
    places = []
    for place, key in enumerate(encoded):
        if key in latest:
            places.append(distinct + latest[key])
        else:
            places.append(len(firsts))
            firsts.append(place)
        latest[key] = place
    return firsts, places
