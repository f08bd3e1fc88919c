"""Keys, filters, checksums and conversions of Arrow rows."""

cimport cython
from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer, Py_buffer
from cpython.bytes cimport PyBytes_FromStringAndSize
from cpython.object cimport PyObject
from cpython.pystate cimport PyThreadState
from cpython.ref cimport Py_DECREF
from libc.stdint cimport int64_t, uint32_t, uint64_t, uint8_t
from libc.string cimport memcpy
from libcpp cimport bool as cbool
from libcpp.memory cimport make_shared, shared_ptr
from libcpp.string cimport string
from libcpp.string_view cimport string_view
from libcpp.utility cimport move
from libcpp.vector cimport vector
from pyarrow._compute cimport Expression
from pyarrow.includes.common cimport CStatus
from pyarrow.includes.libarrow cimport CArray, CBuffer, CDataType, CExpression, CRecordBatch, CScalar, CSchema
from marble._core.bindings cimport (
    CResult, TotalBufferSize, aligned_batch, batch_of, column_numbers, import_pyarrow, is_batch, raise_status,
    release_gil, schema_of, take_gil, unwrap_array, unwrap_batch, unwrap_type, wrap_array, wrap_batch, wrap_buffer,
    wrap_schema, wrap_type,
)

import pyarrow as pa
from marble.errors import UsageError

import_pyarrow()
ImportDatetime()

# Passed to constructors that only this module may call, so that no object lacks its C++ part.
cdef object _MAKER = object()

include "rows/checksum.pxi"
include "rows/key_codec.pxi"
include "rows/expression.pxi"
include "rows/validity.pxi"
include "rows/small_batches.pxi"
include "rows/text_dictionary.pxi"
include "rows/plain_table.pxi"
