"""The caller's side of a change: its pending result, the order of a caller's changes, and the write queue of a group.

Nothing here does I/O or starts a thread, so the simulator runs it as production does.

Thread safety: the GIL guards all state. State is consistent wherever the GIL may be released: in a wait, in a link's
`flush`, and in callbacks. Cython runs no signal handler, so Ctrl-C cannot cut an update short.
"""

cimport cython
from cpython.exc cimport PyErr_CheckSignals
from cpython.time cimport monotonic
from libc.math cimport INFINITY
from libc.stdint cimport int64_t, uint32_t, uint64_t
from libcpp cimport bool as cbool
from libcpp.memory cimport shared_ptr
from libcpp.vector cimport vector
from pyarrow.includes.libarrow cimport CRecordBatch

from marble._core.bindings cimport CResult, import_pyarrow, raise_status, unwrap_batch, wrap_batch
from marble._core.rows cimport CKeyCodec, PlainTable

import logging
from collections import deque
from operator import attrgetter

from pyarrow import RecordBatch

from marble.errors import (
    REFUSALS, LimitError, NotLeaderError, OutcomeUnknownError, SessionExpiredError, UnavailableError,
)
from marble.model.sessions import CONDITIONS_TOLD_MAX
from marble.runtime.deadlines import THIS_CALL
from marble.runtime.engine_thread import check_may_wait, is_engine_thread
from marble.runtime.threads import Event, are_greenlets

import_pyarrow()

include "router/pending.pxi"
include "router/sequencer.pxi"
include "router/write_queue.pxi"
