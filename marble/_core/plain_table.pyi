"""What kernels know of a table whose small writes need no look of Python's."""

from collections.abc import Sequence
from typing import Self, final

import pyarrow as pa

@final
class PlainTable:
    """What is written into it, or deleted: its id, its columns, the positions of the key's; and if not all keys are taken, the range
    that is. See `marble._core.plain.plain_table`.

    Parameters
    ----------
    expiry
        Where rows have a time to live: the place of its column, its microseconds, the nanoseconds of the column's unit, and whether
        rows are stamped.
    operators
        Where there are some, the merge operator of each column: its place in `MERGE_OPERATORS`, counted from 1; 0: none.
    certain_rows_max
        See `marble._core.plain.certain_rows_max`.
    lacking
        One row of the columns that a writer may leave out.
    former
        If a leader is given rows in former columns: the table as it was, what `marble.model.alteration.mapping` gives for the two, and
        how many rows it takes so at a time.
    """

    def __new__(
        cls,
        table: int,
        schema: pa.Schema,
        key: Sequence[int],
        lower: bytes | None = None,
        upper: bytes | None = None,
        *,
        deletes: bool = False,
        expiry: tuple[int, int, int, bool] | None = None,
        operators: Sequence[int] = (),
        lacking: pa.RecordBatch | None = None,
        former: tuple[PlainTable, Sequence[int], pa.RecordBatch, int] | None = None,
        certain_rows_max: int | None = None,
    ) -> Self: ...
    def writes_per_entry(self, rows: pa.RecordBatch, lengths: Sequence[int]) -> list[int]:
        """How many writes go into each entry; see ``entry_keys.hpp``. `lengths`: how many of `rows` each write has."""
    def rows_of(self, rows: object) -> pa.RecordBatch | None:
        """`rows` as a batch that is right for the table: one that is small and so already, or a dict with the values that it needs.

        None: others are to look at it, who say what is wrong, if something is.
        """
    def takes(self, batch: pa.RecordBatch) -> bool:
        """Whether `batch`, of any size, is right for the table as it is."""
    def keys_of(self, keys: object) -> pa.RecordBatch | None:
        """One key, or a list of keys, in the key's columns. None: as for `rows_of`."""
    def asked_of(self, kind: int, key: object, values: dict[str, object]) -> pa.RecordBatch | None:
        """One key, and behind it `values` for columns outside of it: what a condition of `kind` compares, or an ADD adds.

        None: as for `rows_of`.
        """

def bytes_of_buffers(batch: pa.RecordBatch) -> int:
    """No less than the columns of `batch` take when they are written; quick, and lets no other thread run.

    A buffer counts in full, and for each column that has it: `pyarrow.RecordBatch.get_total_buffer_size` counts it once.
    """
