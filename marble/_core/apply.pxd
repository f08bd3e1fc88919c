"""What other extension modules use of the applier."""
from libc.stdint cimport int64_t, uint64_t
from libcpp.memory cimport shared_ptr
from libcpp.vector cimport vector

from marble._core.raft cimport OwnedEntries


cdef struct EntryResult:
    int64_t value
    uint64_t first_index  # of the first attempt if the entry is a duplicate, else 0


# The base class of `TableApplier`, so that callers need not compile its headers.
cdef class Applier:
    # Applies and publishes `entries`, which follow the applied index, and appends a result for each. Neither needs nor releases the GIL.
    # Stops before the first entry that needs Python, which has had no effect then. Pass it and the rest to `TableMachine.apply`.
    cdef void apply(self, const shared_ptr[OwnedEntries]& entries, vector[EntryResult]* results) noexcept nogil
