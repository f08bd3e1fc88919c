"""What other extension modules use of log entries and of the log's writer."""
from libc.stdint cimport int32_t, int64_t, uint8_t, uint32_t, uint64_t
from libcpp.memory cimport shared_ptr
from pyarrow.includes.libarrow cimport CBuffer, CRecordBatch


cdef extern from "raft/entry_columns.hpp" namespace "marble" nogil:
    cdef cppclass Entries:
        int64_t rows
        const uint32_t* group
        const uint64_t* index
        const uint64_t* term
        const uint8_t* kind
        const uint64_t* session
        const uint64_t* sequence
        const uint64_t* time_us
        const uint32_t* table
        const int32_t* offsets
        @staticmethod
        Entries Of(const CRecordBatch& batch)
        Entries Slice(int64_t first, int64_t count)
        int64_t size(int64_t row)
        int64_t payload_bytes()

    cdef cppclass OwnedEntries(Entries):
        OwnedEntries(shared_ptr[CRecordBatch] batch)
        shared_ptr[CRecordBatch] Batch()
        shared_ptr[CBuffer] Payload(int64_t row) except +


cdef extern from "raft/entry_batch.hpp" namespace "marble" nogil:
    cdef cppclass ProposalData:
        uint8_t kind
        uint32_t table
        uint64_t session
        uint64_t sequence
        uint64_t checksum
        shared_ptr[CBuffer] payload
        int64_t size()


cdef class Proposal:
    cdef ProposalData value
    cdef readonly object payload


cdef extern from "raft/frame_appender.hpp" namespace "marble" nogil:
    cdef cppclass CFrameAppender "marble::FrameAppender":
        pass


cdef class FrameAppender:
    cdef shared_ptr[CFrameAppender] core
    cdef object injected, injected_error
