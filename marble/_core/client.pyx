"""The client's end of request streams."""

cimport cython
from cpython.exc cimport PyErr_CheckSignals
from cpython.object cimport PyObject
from cpython.ref cimport Py_DECREF
from libc.stdint cimport int64_t, uint32_t, uint64_t
from libcpp cimport bool as cbool
from libcpp.memory cimport make_shared, shared_ptr, weak_ptr
from libcpp.string cimport string
from libcpp.utility cimport pair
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
from marble._core.rows cimport CKeyCodec, CKeyColumn, ImportDatetime, encode_key, kDelete, make_codec

import sys
from _thread import start_new_thread

import pyarrow as pa
import pyarrow.flight as fl

from marble._core.router import Resend, flush_answered
from marble.errors import OutcomeUnknownError
from marble.model.joint_changes import state_index
from marble.runtime.lazy_future import LazyFuture
from marble.transport.wire.acks import decode_ack

import_pyarrow()
ImportDatetime()

include "client/sending.pxi"
include "client/calls.pxi"
