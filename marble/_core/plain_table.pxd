"""What other Cython modules use of a plain table: its C++ object."""
from libc.stdint cimport uint8_t, uint32_t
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
    cdef cppclass CPlainTable "marble::PlainTable":
        uint32_t id
        uint8_t kind
        shared_ptr[CSchema] schema
        vector[int] required
        vector[int] key
        shared_ptr[CPlainCodec] codec
        optional[string] lower, upper
        cbool Fits(const CRecordBatch& rows)


cdef class PlainTable:
    cdef CPlainTable core
    cdef shared_ptr[CSchema] key_schema
    cdef tuple names  # of all columns


# `batch` if it is small, and right for `table` as it is; else null.
cdef shared_ptr[CRecordBatch] small_rows(PlainTable table, batch) except *
