"""The calls of a marble transaction over RocksDB. Keys and values are packed and merged a column at a time, by NumPy.

rocksdict cannot read through a write batch. So each call writes without a sync, and the log is synced once for each batch of events.
That is as durable as marble, but not atomic.
"""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pyarrow as pa
import rocksdict
from nexmark_queries import State

REDUCE = {"sum": np.add, "min": np.minimum, "max": np.maximum}


class RocksState:
    """A key is the table's number and its key columns, each big-endian. No value is negative."""

    def __init__(self, path: Path, tables: dict[str, State]) -> None:
        options, blocks = rocksdict.Options(raw_mode=True), rocksdict.BlockBasedOptions()
        options.set_compression_type(rocksdict.DBCompressionType.none())
        blocks.set_bloom_filter(10, False)
        blocks.set_block_cache(rocksdict.Cache(64 << 20))
        options.set_block_based_table_factory(blocks)
        self.db = rocksdict.Rdict(str(path), options)
        self._tables = {name: table._replace(key=table.key or "position") for name, table in tables.items()}
        self._appended = 0
        self._swept: dict[str, int] = {}

    def write(self, name: str, rows: Any) -> None:
        if not len(rows):
            return
        table = self._tables[name]
        if table.key == "position":
            self._appended += len(rows)
            rows = rows.append_column("position", pa.arange(self._appended - len(rows), self._appended))
        width, matrix = len(table.key.split()), _matrix(rows.select(table.schema.names))
        if table.merge or table.keep:
            matrix = _combined(table, matrix)
            matrix = _combined(table, np.vstack([self._get(name, matrix[:, :width])[1], matrix]))
        batch = rocksdict.WriteBatch(raw_mode=True)
        for key, value in zip(self._keys(name, matrix[:, :width]), _packed(matrix[:, width:]), strict=True):
            batch.put(key, value)
        self.db.write(batch)

    def delete(self, name: str, keys: Any) -> None:
        batch = rocksdict.WriteBatch(raw_mode=True)
        for key in self._keys(name, _matrix(keys)):
            batch.delete(key)
        self.db.write(batch)

    def delete_ranges(self, name: str, prefixes: Any) -> None:
        """Key by key, because range tombstones slow RocksDB's reads down."""
        self.delete(name, self.scan_many(name, prefixes).select(self._tables[name].key.split()))

    def advance_watermark(self, name: str, watermark: int) -> None:
        """One scan for each time to live. No query reads a row that has expired, so reads need no filter."""
        table = self._tables[name]
        if watermark - self._swept.get(name, 0) >= table.ttl:
            self._swept[name], rows = watermark, self.scan(name).to_table()
            self.delete(name, rows.filter(rows["time"].to_numpy() <= watermark - table.ttl).select(table.key.split()))

    def consume(self, name: str) -> pa.Table:
        """Remove and return the rows of a queue."""
        rows = self.scan(name).to_table()
        self.delete(name, rows.select(["position"]))
        return rows

    def get_many(self, name: str, keys: Any) -> pa.RecordBatch:
        is_found, matrix = self._get(name, _matrix(keys))
        found = pa.record_batch([*matrix.T], self._tables[name].schema)
        return found.take(pa.array(np.cumsum(is_found) - 1, mask=~is_found))

    def scan(self, name: str, between: tuple[None, int] = (None, 1 << 62)) -> Any:
        lower, upper = self._keys(name, np.array([[0], [max(0, between[1] + 1)]]))
        found = pa.table(self._read(name, [lower], [upper], False, None).drop_columns("_marble_request"))
        return SimpleNamespace(to_table=lambda: found)

    def scan_many(
        self, name: str, prefixes: Any, between: Any = None, reverse: bool = False, limit: int | None = None
    ) -> pa.RecordBatch:
        starts = _matrix(prefixes)
        ends = starts + 1 if between is None else np.hstack([starts, _matrix(between[1]) + 1])
        return self._read(name, self._keys(name, starts), self._keys(name, ends), reverse, limit)

    def _keys(self, name: str, matrix: np.ndarray) -> list[bytes]:
        return _packed(np.insert(matrix, 0, [*self._tables].index(name), axis=1))

    def _get(self, name: str, keys: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Which `keys` are stored, and their rows."""
        values = self.db.get(self._keys(name, keys)) if len(keys) else []
        is_found = np.array([value is not None for value in values], bool)
        stored = _unpacked([*filter(None, values)], is_found.sum(), len(self._tables[name].values.split()))
        return is_found, np.hstack([keys[is_found], stored])

    def _read(
        self, name: str, lowers: list[bytes], uppers: list[bytes], reverse: bool, limit: int | None
    ) -> pa.RecordBatch:
        schema, cursor, parts, requests = self._tables[name].schema, self.db.iter(), [], []
        for request, (lower, upper) in enumerate(zip(lowers, uppers, strict=True)):
            if (
                limit is None
            ):  # Else it walks over all tombstones beyond the range. For one row, a shared iterator is faster.
                bounds = rocksdict.ReadOptions()
                bounds.set_iterate_lower_bound(lower)
                bounds.set_iterate_upper_bound(upper)
                cursor = self.db.iter(bounds)
            step = cursor.prev if reverse else cursor.next
            cursor.seek_for_prev(upper) if reverse else cursor.seek(lower)
            if reverse and cursor.valid() and cursor.key() == upper:
                step()
            left = limit or -1
            while left and cursor.valid() and lower <= (key := cursor.key()) < upper:
                parts += key, cursor.value()
                requests.append(request)
                left -= 1
                step()
        matrix = _unpacked(parts, len(requests), len(schema) + 1)
        return pa.record_batch([pa.array(requests, pa.int64()), *matrix.T[1:]], ["_marble_request", *schema.names])


def _combined(table: State, matrix: np.ndarray) -> np.ndarray:
    """One row for each key, as marble's merge operators and ``keep`` leave it."""
    names, width = table.schema.names, len(table.key.split())
    by = [*range(width), *([names.index(table.keep)] if table.keep in names else [])]
    matrix = matrix[np.lexsort(matrix.T[by[::-1]])]
    starts = np.flatnonzero(np.diff(matrix[:, :width], axis=0, prepend=-1).any(axis=1))
    combined = matrix[starts if table.keep == "first" else np.r_[starts[1:], len(matrix)] - 1]
    for name, operator in (table.merge or {}).items():
        combined[:, names.index(name)] = REDUCE[operator].reduceat(matrix[:, names.index(name)], starts)
    return combined


def _matrix(data: Any) -> np.ndarray:
    return np.column_stack([np.asarray(column, np.int64) for column in getattr(data, "columns", [data])])


def _packed(matrix: np.ndarray) -> list[bytes]:
    width = 8 * matrix.shape[1]
    return np.ascontiguousarray(matrix, ">i8").view(f"V{width}").ravel().tolist() if width else [b""] * len(matrix)


def _unpacked(parts: list[bytes], count: int, width: int) -> np.ndarray:
    return np.frombuffer(b"".join(parts), ">i8").reshape(count, width).astype(np.int64)
