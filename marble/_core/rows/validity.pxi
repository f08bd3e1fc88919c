"""Whether a batch keeps Arrow's own promises, which nothing that reads it checks again.

Layout: none of its own. Ownership: the batch is the caller's. Thread safety: pure.
Invariants: the answer is that of ``pyarrow.RecordBatch.validate``, which gives the GIL back even for one row; here
that happens only where it pays (``gil.hpp``).
"""


cdef extern from "rows/empty_columns.hpp" namespace "marble":
    shared_ptr[CRecordBatch] MendEmptyColumns(shared_ptr[CRecordBatch] batch)


cdef extern from "rows/narrowed_columns.hpp" namespace "marble":
    CResult[shared_ptr[CRecordBatch]] Narrowed "marble::Narrowing::Of"(shared_ptr[CRecordBatch] batch)


cdef extern from "rows/copied_buffers.hpp" namespace "marble":
    CResult[shared_ptr[CRecordBatch]] CopyBorrowed(const shared_ptr[CRecordBatch]& rows)


def mended(batch):
    cdef CResult[shared_ptr[CRecordBatch]] given = unwrap_batch(batch)
    raise_status(given.status())
    cdef CResult[shared_ptr[CRecordBatch]] made = Narrowed(MendEmptyColumns(given.ValueOrDie()))
    raise_status(made.status())
    return batch if made.ValueOrDie() == given.ValueOrDie() else wrap_batch(made.ValueOrDie())


def copied(batch):
    batch = mended(batch)
    cdef shared_ptr[CRecordBatch] rows = unwrap_batch(batch).ValueOrDie()
    cdef CResult[shared_ptr[CRecordBatch]] copy = CopyBorrowed(rows)
    raise_status(copy.status())
    return batch if copy.ValueOrDie() == rows else wrap_batch(copy.ValueOrDie())


def fault_of(batch, bint full=True):
    """What is wrong with `batch`, in Arrow's words; empty if nothing is."""
    cdef shared_ptr[CRecordBatch] value
    cdef CStatus status
    batch_of(batch, &value)
    cdef PyThreadState* released = release_gil(TotalBufferSize(value.get()[0]) if full else 0)
    status = value.get().ValidateFull() if full else value.get().Validate()
    take_gil(released)
    return "" if status.ok() else status.message().decode("utf-8", "replace")
