"""Flight transports and limits, user messages, replication to peers, and request streams at the node."""

cimport cython
from cpython.buffer cimport (
    PyBUF_SIMPLE, PyBUF_WRITABLE, PyBuffer_FillInfo, PyBuffer_Release, PyObject_GetBuffer, Py_buffer,
)
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_CheckExact, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.ref cimport Py_INCREF
from libc.stdint cimport int64_t, uint32_t, uint64_t, uint8_t
from libc.string cimport memcpy
from libcpp cimport bool as cbool
from libcpp.memory cimport make_shared, shared_ptr, unique_ptr
from libcpp.optional cimport optional
from libcpp.string cimport string
from libcpp.string_view cimport string_view
from libcpp.utility cimport pair
from libcpp.vector cimport vector
from pyarrow.includes.common cimport CStatus
from pyarrow.includes.libarrow cimport CBuffer, CRecordBatch, CSchema
from marble._core.bindings cimport (
    CResult, copy_of, import_pyarrow, raise_status, unwrap_batch, unwrap_buffer, wrap_batch, wrap_buffer, wrap_schema,
)
from marble._core.lsm cimport CLsmReader, CScanOptions, Reader
from marble._core.raft cimport FrameAppender, Proposal, ProposalData
from marble._core.rows cimport PlainTable

from marble.errors import InvariantError, ProtocolError, UnavailableError

import_pyarrow()

include "net/packing.pxi"
include "net/dialer/flight_client.pxi"
include "net/port/gate.pxi"
include "net/port/shutdown.pxi"
include "net/replication/replicator.pxi"
include "net/replication/client_streams.pxi"
