"""Log replication and ReadIndex of one Raft group (Raft §5.3, §5.4.2, §7; thesis §6.4).

The module has no threads, clock or I/O, and does not depend on Arrow. `marble._core.node` drives it in a node and in
the simulator. `marble.raft` owns term, vote, role and members, and announces their changes by commands.
"""

cimport cython
from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer, Py_buffer
from cpython.object cimport PyObject
from libc.stdint cimport UINT64_MAX, uint32_t, uint64_t, uint8_t
from libc.string cimport memcpy, memset
from libcpp.algorithm cimport sort
from libcpp.utility cimport pair
from libcpp.vector cimport vector

from marble.errors import CorruptionError, InvariantError, ProtocolError

include "replication/term_index.pxi"
include "replication/log.pxi"
include "replication/progress.pxi"
include "replication/leader.pxi"
include "replication/follower.pxi"
include "replication/read_index.pxi"
include "replication/group.pxi"
