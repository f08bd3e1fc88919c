"""What other extension modules use of keys and tables."""
from cpython.object cimport PyObject
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libcpp cimport bool as cbool
from libcpp.memory cimport shared_ptr
from libcpp.optional cimport optional
from libcpp.string cimport string
from libcpp.vector cimport vector
from pyarrow.includes.common cimport CStatus
from pyarrow.includes.libarrow cimport CArray, CDataType, CRecordBatch, CSchema

from marble._core.bindings cimport CResult


cdef extern from "rows/key_codec.hpp" namespace "marble" nogil:
    cdef cppclass CKeyColumn "const marble::KeyColumn":
        int64_t rows
        int64_t width
        const uint8_t* data(int64_t row) noexcept
        uint64_t size(int64_t row) noexcept
        uint64_t nbytes() noexcept

    cdef cppclass CKeyCodec "const marble::KeyCodec":
        const shared_ptr[CSchema]& schema() noexcept
        int64_t width() noexcept
        CStatus Encode(const CRecordBatch& batch, shared_ptr[CKeyColumn]* out) noexcept

    CStatus make_codec "marble::KeyCodec::Make"(shared_ptr[CSchema] schema, shared_ptr[CKeyCodec]* out) noexcept


cdef extern from "rows/key_value.hpp" namespace "marble":
    cbool encode_key "marble::EncodeKey"(const CKeyCodec& codec, object values, string* key) except +


cdef extern from "rows/python_columns.hpp" namespace "marble":
    int ImportDatetime() except -1
    CResult[shared_ptr[CArray]] ArrayOf(PyObject* values, const shared_ptr[CDataType]& type)


cdef extern from "rows/plain_table.hpp" namespace "marble" nogil:
    const uint8_t kDelete

    cdef cppclass CExpiry "marble::Expiry":
        int column
        int64_t ttl_us, unit_ns
        cbool stamped, by_watermark
    cdef enum class MergeOperator(uint8_t):
        kNone
    cdef cppclass CPlainTable "marble::PlainTable":
        uint32_t id
        uint8_t kind
        shared_ptr[CSchema] schema
        vector[int] key
        shared_ptr[CKeyCodec] codec
        optional[string] lower, upper
        CExpiry expiry
        vector[MergeOperator] operators
        shared_ptr[CRecordBatch] lacking
        int64_t rows_max
        cbool appends
        cbool Fits(const CRecordBatch& rows)


cdef class PlainTable:
    cdef CPlainTable core
    cdef shared_ptr[CSchema] key_schema
    cdef tuple names  # of all columns


# `batch` if it is small, and right for `table` as it is; else null.
cdef shared_ptr[CRecordBatch] small_rows(PlainTable table, batch) except *
