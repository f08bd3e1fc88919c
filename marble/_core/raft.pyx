"""Log entries and log frames."""

cimport cython
from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer, Py_buffer
from cpython.bytes cimport PyBytes_FromStringAndSize
from cpython.pystate cimport PyThreadState
from libc.errno cimport EIO
from libc.stdint cimport INT64_MAX, int64_t, uint32_t, uint64_t, uint8_t
from libcpp cimport bool as cbool
from libcpp.memory cimport make_shared, shared_ptr, unique_ptr
from libcpp.string cimport string
from libcpp.unordered_map cimport unordered_map
from libcpp.unordered_set cimport unordered_set
from libcpp.utility cimport move, pair
from libcpp.vector cimport vector
from pyarrow.includes.common cimport CStatus
from pyarrow.includes.libarrow cimport CBuffer, CRecordBatch, CSchema
from marble._core.bindings cimport (
    CResult, TotalBufferSize, batch_of, import_pyarrow, is_buffer, raise_status, release_gil, take_gil,
    unwrap_batch, unwrap_buffer, unwrap_schema, wrap_batch, wrap_buffer,
)
from marble._core.rows cimport CPlainTable, PlainTable

from pyarrow import py_buffer
from marble._core.replication import EntrySpan
from marble.errors import CorruptionError, InvariantError, ProtocolError, UsageError
from marble.model.schema import ENTRY_SCHEMA
from marble.types import EntryKind

import_pyarrow()

include "raft/entry_batch.pxi"
include "raft/frame.pxi"
include "raft/frame_appender.pxi"
