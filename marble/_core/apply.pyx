"""The applier: executes data entries, and deduplicates requests by session. See docs/design/apply.md."""

cimport cython
from cpython.pystate cimport PyThreadState
from cython.operator cimport dereference, predecrement
from libc.stdint cimport UINT64_MAX, int64_t, uint8_t, uint32_t, uint64_t
from libcpp cimport bool as cbool
from libcpp.algorithm cimport count
from libcpp.atomic cimport atomic
from libcpp.deque cimport deque
from libcpp.list cimport list as linked_list
from libcpp.map cimport map as ordered_map
from libcpp.memory cimport make_shared, shared_ptr
from libcpp.optional cimport optional
from libcpp.string cimport string
from libcpp.unordered_map cimport unordered_map
from libcpp.utility cimport pair
from libcpp.vector cimport vector
from pyarrow.includes.common cimport CStatus
from pyarrow.includes.libarrow cimport CBuffer, CRecordBatch, CSchema
from marble._core.bindings cimport (
    TotalBufferSize, batch_of, import_pyarrow, raise_status, release_gil, schema_of, take_gil, unwrap_buffer,
    wrap_batch, wrap_buffer,
)
from marble._core.lsm cimport (
    CColumnMapping, CMemtable, CState, CTableFile, Memtable, SSTable, Snapshot, raise_read_status, snapshot_of,
)
from marble._core.raft cimport Entries, OwnedEntries
from marble._core.rows cimport CPlainTable, PlainTable

from collections import namedtuple
from marble.errors import ConditionError, CorruptionError, InvariantError, SessionExpiredError, UnavailableError, UsageError
from marble.model import features
from marble.model import joint_changes as protocol
from marble.model import sessions as limits
from marble.model.machine import Result

import_pyarrow()

include "apply/sessions.pxi"
include "apply/tables.pxi"
include "apply/two_phase.pxi"
include "apply/publication.pxi"
include "apply/applier.pxi"
