"""What other Cython modules use of a plain table: its C++ object."""
from libc.stdint cimport int64_t, uint8_t, uint32_t
from libcpp cimport bool as cbool
from libcpp.memory cimport shared_ptr
from libcpp.optional cimport optional
from libcpp.string cimport string
from libcpp.vector cimport vector
from pyarrow.includes.libarrow cimport CRecordBatch, CSchema


cdef extern from "plain_table.hpp" namespace "marble" nogil:
    const uint8_t kDelete

    cdef cppclass CPlainCodec "const marble::KeyCodec":
        pass
    cdef cppclass CExpiry "marble::Expiry":
        int column
        int64_t ttl_us, unit_ns
        cbool stamped
    cdef enum class MergeOperator(uint8_t):
        kNone
    cdef cppclass CFormerColumns "marble::FormerColumns"
    cdef cppclass CPlainTable "marble::PlainTable":
        uint32_t id
        uint8_t kind
        shared_ptr[CSchema] schema
        vector[int] key
        shared_ptr[CPlainCodec] codec
        optional[string] lower, upper
        CExpiry expiry
        vector[MergeOperator] operators
        shared_ptr[CRecordBatch] lacking
        shared_ptr[CFormerColumns] former
        int64_t certain_rows_max
        cbool Fits(const CRecordBatch& rows)
    cdef cppclass CFormerColumns "marble::FormerColumns":
        CPlainTable table
        vector[int] places
        shared_ptr[CRecordBatch] defaults
        int64_t rows_max


cdef class PlainTable:
    cdef CPlainTable core
    cdef shared_ptr[CSchema] key_schema
    cdef tuple names  # of all columns


# `batch` if it is small, and right for `table` as it is; else null.
cdef shared_ptr[CRecordBatch] small_rows(PlainTable table, batch) except *
