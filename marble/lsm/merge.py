"""Merge operators: what a write to a table with them makes of the rows that are there.

Each column of such a table has an operator (`marble.model.table_options.TableOptions.merge`), which says what becomes of the value
that is there and those that are written, in the order of writes and, in one write, of rows:

=========  ===========================================================================================================
sum        their sum; it must fit the column
min, max   the smallest, the largest; of floats -0.0 counts as 0.0
count      how many rows were written: what a writer gives for the column does not count
append     the items of all lists, one after the other
last       the last one that is not null
bit_or     their bitwise or
none       the last one, also if it is null
=========  ===========================================================================================================

The operators of ``keep`` choose one whole row instead.

With an operator, a null changes nothing, and only nulls give null. Floats are added one after the other; NaN is one value.

The result depends only on the stored rows, the written rows and their order. The applier computes it, in
``marble/_core/apply/merge_operators.hpp``. This module repeats a merge for change feeds.
"""

from __future__ import annotations

import pyarrow as pa

from marble._core.apply import Refusal, merge_rows
from marble._core.plain import checked_table
from marble._core.rows import KeyCodec
from marble.lsm.refusals import usage_error
from marble.model.schema import TableInfo


def count_keys(keys: pa.RecordBatch) -> int:
    """The number of distinct `keys`."""
    return 1 if keys.num_rows == 1 else len({*KeyCodec(keys.schema).encode(keys).to_pylist()})


def merge(info: TableInfo, there: pa.RecordBatch, written: pa.RecordBatch) -> pa.RecordBatch:
    """Merge `written` into the rows `there`, which have distinct keys of `written`.

    Returns one row for each key: first those of `there`, in its order, and then the others in the order of `written`.
    Raises UsageError if a sum does not fit its column, or a list grows too long.
    """
    merged = merge_rows(checked_table(info), there, written)
    if isinstance(merged, Refusal):
        raise usage_error(merged, info)
    return merged
