"""The table that most benchmarks use: orders with random ids, ten for each customer."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

import numpy as np
import pyarrow as pa

import marble

SCHEMA = pa.schema([("id", pa.int64()), ("customer", pa.int64()), ("note", pa.string()), ("amount", pa.int64())])
DDL = "create table {} (id {} primary key, customer bigint, note text, amount bigint)"


class Orders:
    """Its methods give other rows each time."""

    def __init__(self, count: int) -> None:
        self._random = random = np.random.default_rng(96)
        self.ids = np.sort(random.choice(1 << 40, count, replace=False))
        notes = pa.array([random.bytes(size).hex() for size in random.integers(5, 40, 1000)])
        columns = self.ids, random.integers(count // 10, size=count), notes.take(random.integers(1000, size=count))
        self.rows = pa.record_batch([*columns, random.integers(1000, size=count)], SCHEMA).take(
            random.permutation(count)
        )
        self.key = self.cycle(lambda: int(random.choice(self.ids)), 5000)
        self.customer = self.cycle(lambda: int(random.integers(count // 10)), 1000)
        self.row = self.cycle(lambda: self.some(1).to_pylist()[0], 500)
        self.ten = self.cycle(lambda: tuple(self.ids[int(random.integers(count - 10)) :][[0, 9]].tolist()), 1000)

    @staticmethod
    def cycle[T](draw: Callable[[], T], count: int = 8) -> Callable[[], T]:
        """Gives values that were drawn beforehand, so that drawing is not timed."""
        return itertools.cycle([draw() for _ in range(count)]).__next__

    def some(self, count: int) -> pa.RecordBatch:
        return self.rows.take(self._random.choice(len(self.ids), min(count, len(self.ids)), replace=False))

    def batches(self, count: int, convert: Callable[[pa.RecordBatch], Any] = lambda rows: rows) -> Callable[[], Any]:
        return self.cycle(lambda: convert(self.some(count)), 8 if count <= 1000 else 2)

    def table(self, db: marble.Database, name: str = "orders", **options: Any) -> marble.Table:
        table = db.create_table(name, SCHEMA, ["id"], **options)
        table.write(self.rows)
        return table
