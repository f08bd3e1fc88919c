"""Whether a batch keeps Arrow's own promises. Layout, ownership and invariants: head of ``validity.pyx``."""

import pyarrow as pa

def mended(batch: pa.RecordBatch) -> pa.RecordBatch:
    """`batch` so that Arrow's own functions bear it (``empty_columns.hpp``), and look at no rows but its own
    (``narrowed_columns.hpp``). It need not be valid. Mostly the same object.
    """

def copied(batch: pa.RecordBatch) -> pa.RecordBatch:
    """`batch`, `mended`, in memory of its own: the caller may reuse the original's. It need not be valid."""

def fault_of(batch: pa.RecordBatch, full: bool = True) -> str:
    """What is wrong with `batch`, in Arrow's words; empty if nothing is.

    Looked for are wrong lengths and offsets, text that is not UTF-8, dictionary indexes without a value, decimals that are
    too long, as by ``pyarrow.RecordBatch.validate(full=True)``. Unless `full`, only lengths, and the first and last offsets.

    Raises
    ------
    UsageError
        It is not a batch.
    """
