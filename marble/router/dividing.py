"""Maps rows to the partitions of a table whose layout is fixed: by a hash of some columns, or by the number in one.

An explicit number that is out of range counts as the nearest partition, so that a read finds nothing there. `check_numbers` refuses it.
"""

from __future__ import annotations

import pyarrow as pa
import pyarrow.compute as pc

from marble._core.rows import KeyCodec, prefix_end
from marble.errors import UsageError
from marble.model.schema import TableInfo


class Divider:
    """Of one schema version of a table. Thread-safe.

    Attributes
    ----------
    codec
        Of the columns that choose the partition.
    """

    def __init__(self, table: TableInfo) -> None:
        assert table.partitioning is not None
        self._name, self._by, self.count = table.name, [*table.partitioning.by], table.partitioning.count
        self.codec = KeyCodec(pa.schema(map(table.schema.field, self._by)))
        self._numbers: list[bytes] = []
        if table.options.explicit_partitions:
            self._numbers = self.codec.encode(pa.record_batch([range(self.count)], self.codec.schema)).to_pylist()
        self._starts = self._numbers and [b"", *self._numbers[1:]]

    def divide(self, rows: pa.RecordBatch) -> tuple[pa.Int64Array, list[int]]:
        """The positions of `rows`, partition by partition, and where each partition ends among them."""
        keys = self.codec.encode(rows.select(self._by))
        return keys.divide_at(self._starts) if self._starts else keys.divide(self.count)

    def sole_number(self, rows: pa.RecordBatch) -> int:
        """The partition that has all of `rows`; -1 if there is none."""
        return self.codec.partition_of_each((rows,), self._starts or self.count)[0]

    def number_of(self, values: tuple[object, ...]) -> int:
        """-1 if the `values` must be converted to Arrow data first."""
        if not self._starts:
            return self.codec.partition_of_values(values, self.count)
        return values[0] if type(values[0]) is int and 0 <= values[0] < self.count else -1

    def check_numbers(self, rows: pa.RecordBatch) -> None:
        """Raise UsageError if one of `rows` names a partition that does not exist."""
        numbers = self._numbers
        if numbers and not self.codec.encode(rows.select(self._by)).within(numbers[0], prefix_end(numbers[-1])):
            least, most = pc.min_max(rows.column(self._by[0])).as_py().values()
            raise UsageError(
                f"table {self._name!r} has partitions 0 to {self.count - 1}, and column {self._by[0]!r} names partition "
                f"{least if least < 0 else most}: give it a number in that range"
            )
