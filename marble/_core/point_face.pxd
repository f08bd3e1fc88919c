"""Single rows as Python's objects, without a batch in between: see ``point.hpp``."""
from cpython.object cimport PyObject
from libc.stdint cimport uint32_t
from libcpp cimport bool as cbool
from libcpp.memory cimport shared_ptr
from libcpp.string cimport string
from libcpp.vector cimport vector
from marble._core.memtable cimport CKeyCodec
from pyarrow.includes.libarrow cimport CArrayData, CDataType


cdef extern from "point.hpp" namespace "marble":
    cdef cppclass CSource "const marble::Source":
        vector[shared_ptr[CArrayData]] columns

    cdef cppclass CPointHit "marble::PointHit":
        CSource* source
        uint32_t row

    # A module calls it once, before it encodes keys.
    int ImportDatetime() except -1
    cbool encode_key "marble::EncodeKey"(const CKeyCodec& codec, object values, string* key) except +
    PyObject* point_value "marble::PointValue"(
        const CDataType& type, CSource& source, int column, uint32_t row) except? NULL
