"""Memtables, sstables, reads across them, and the payloads of transactions."""

cimport cython
from cpython.bytes cimport PyBytes_FromStringAndSize
from cpython.object cimport PyObject
from cpython.pystate cimport PyThreadState
from cpython.ref cimport Py_DECREF
from libc.stdint cimport INT32_MAX, int64_t, uint32_t, uint64_t, uint8_t
from libcpp cimport bool as cbool
from libcpp.memory cimport make_shared, shared_ptr, unique_ptr
from libcpp.string cimport string
from libcpp.string_view cimport string_view
from libcpp.utility cimport move
from libcpp.vector cimport vector
from pyarrow.includes.common cimport CStatus
from pyarrow.includes.libarrow cimport CArray, CArrayData, CBuffer, CRecordBatch, CSchema
from marble._core.bindings cimport (
    CResult, TotalBufferSize, batch_of, column_numbers, import_pyarrow, is_array, is_batch, is_buffer, raise_status,
    refuse, release_gil, schema_of, take_gil, unwrap_array, unwrap_buffer, wrap_array, wrap_batch, wrap_buffer,
    wrap_schema,
)
from marble._core.rows cimport ArrayOf, CPlainTable, ImportDatetime, PlainTable, encode_key

from typing import NamedTuple
import pyarrow as pa
from marble.errors import CorruptionError, UsageError, check

import_pyarrow()
ImportDatetime()

# Passed to constructors that only this module may call, so that no object lacks its C++ part.
cdef object _MAKER = object()

include "lsm/memtable.pxi"
include "lsm/sstable.pxi"
include "lsm/reader.pxi"
include "apply/change_parts.pxi"
