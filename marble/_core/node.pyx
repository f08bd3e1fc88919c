"""A node's path for requests: proposal queue, log buffer, streams to peers, and the request streams of clients.

Threads that have an event carry out what follows from it, without the GIL. The simulator runs the same code.
"""

cimport cython
from cpython.exc cimport PyErr_CheckSignals
from cpython.object cimport PyObject
from cpython.pystate cimport PyThreadState
from libc.stdint cimport INT64_MAX, UINT64_MAX, int64_t, uint32_t, uint64_t, uint8_t
from libcpp cimport bool as cbool
from libcpp.algorithm cimport find
from libcpp.atomic cimport atomic
from libcpp.deque cimport deque
from libcpp.map cimport map
from libcpp.memory cimport make_shared, shared_ptr, unique_ptr
from libcpp.optional cimport optional
from libcpp.string cimport string
from libcpp.string_view cimport string_view
from libcpp.utility cimport move, pair
from libcpp.vector cimport vector
from posix.time cimport clock_gettime, timespec
from pyarrow.includes.common cimport CStatus
from pyarrow.includes.libarrow cimport CBuffer, CRecordBatch, CSchema
from marble._core.apply cimport Applier, EntryResult
from marble._core.bindings cimport (
    CResult, TotalBufferSize, batch_of, copy_of, import_pyarrow, raise_status, release_gil, take_gil, unwrap_batch, unwrap_buffer,
    wrap_batch, wrap_buffer,
)
from marble._core.lsm cimport CLsmReader, CScanOptions, Reader
from marble._core.raft cimport Entries, FrameAppender, OwnedEntries, Proposal, ProposalData
from marble._core.replication cimport (
    APPEND_ENTRIES, APPEND_ENTRIES_RESPONSE, CONFIRM, CONFIRM_RESPONSE, READ_CONFIRMED, READ_FAILED, READ_INDEX,
    READ_INDEX_RESPONSE, REPLICATE, STEPPED, NewEntries, Progress, RaftMessage, Replication,
)
from marble._core.rows cimport CPlainTable, PlainTable
from marble._core.threads cimport Reminder

from marble._core.router import Resend, flush_answered
from marble.errors import MarbleError, OutcomeUnknownError, ProtocolError, UnavailableError

import_pyarrow()

include "node/declarations.pxi"
include "node/entry_buffer.pxi"
include "node/requests.pxi"
include "node/replicator.pxi"
include "node/flush.pxi"
include "node/link_queue.pxi"
include "node/replicators.pxi"
include "node/local_reads.pxi"
include "node/local_connection.pxi"
include "node/client_writes.pxi"
include "node/client_streams.pxi"
