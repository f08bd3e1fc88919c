"""The client's end of write streams and request streams."""

cimport cython
from cpython.exc cimport PyErr_CheckSignals
from cpython.object cimport PyObject
from cpython.ref cimport Py_DECREF
from cpython.time cimport monotonic
from libc.math cimport INFINITY
from libc.stdint cimport int64_t, uint32_t, uint64_t
from libcpp cimport bool as cbool
from libcpp.memory cimport make_shared, shared_ptr, weak_ptr
from libcpp.string cimport string
from libcpp.utility cimport move, pair
from libcpp.vector cimport vector
from posix.types cimport pid_t
from posix.unistd cimport getpid
from pyarrow.includes.common cimport CStatus
from pyarrow.includes.libarrow cimport CBuffer, CRecordBatch, CSchema
from marble._core.bindings cimport (
    CResult, batch_of, copy_of, import_pyarrow, raise_status, schema_of, unwrap_batch, unwrap_buffer, wrap_array,
    wrap_batch, wrap_buffer,
)
from marble._core.lsm cimport CSource, point_value
from marble._core.rows cimport CKeyCodec, CKeyColumn, ImportDatetime, PlainTable, encode_key, make_codec, small_rows

import os
import sys
from _thread import start_new_thread
import pyarrow as pa
import pyarrow.flight as fl
from pyarrow import RecordBatch
from marble._core.rows import mended
from marble.errors import (
    ForbiddenError, LimitError, MarbleError, OutcomeUnknownError, UnauthenticatedError, UnavailableError, UsageError,
)
from marble.runtime.deadlines import THIS_CALL, left_s
from marble.runtime.lazy_future import ClientFuture
from marble.runtime.settling import THIS_THREAD, abandon, is_calling_back
from marble.transport.stream import limits
from marble.transport.wire.acks import decode_ack

import_pyarrow()
ImportDatetime()

include "client/pipeline.pxi"
include "client/calls.pxi"
include "client/shortcuts.pxi"
