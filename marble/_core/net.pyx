"""Flight transports and limits, and user messages."""

cimport cython
from cpython.buffer cimport (
    PyBUF_SIMPLE, PyBUF_WRITABLE, PyBuffer_FillInfo, PyBuffer_Release, PyObject_GetBuffer, Py_buffer,
)
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_CheckExact, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.ref cimport Py_INCREF
from libc.stdint cimport int64_t, uint32_t, uint8_t
from libc.string cimport memcpy
from libcpp cimport bool as cbool
from libcpp.memory cimport make_shared, shared_ptr
from libcpp.string cimport string
from libcpp.utility cimport pair
from libcpp.vector cimport vector
from pyarrow.includes.common cimport CStatus
from pyarrow.includes.libarrow cimport CBuffer, CRecordBatch, CSchema
from marble._core.bindings cimport (
    CResult, copy_of, import_pyarrow, raise_status, unwrap_batch, unwrap_buffer, wrap_batch, wrap_buffer, wrap_schema,
)

from marble.errors import InvariantError, ProtocolError

import_pyarrow()

include "net/packing.pxi"
include "net/dialer/flight_client.pxi"
include "net/port/gate.pxi"
include "net/port/shutdown.pxi"
