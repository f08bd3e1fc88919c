"""The state of log replication. Methods declared here need `RaftLog.lock`, but not the GIL."""
cimport cython
from cpython.object cimport PyObject
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libcpp.deque cimport deque
from libcpp.utility cimport pair
from libcpp.vector cimport vector


# As in marble.raft.messages.MessageKind.
cdef enum:
    APPEND_ENTRIES = 5
    APPEND_ENTRIES_RESPONSE = 6
    READ_INDEX = 9
    READ_INDEX_RESPONSE = 10
    INSTALL_SNAPSHOT = 11
    CONFIRM = 19
    CONFIRM_RESPONSE = 20


cdef struct RaftMessage:
    uint8_t kind
    bint reject
    uint32_t peer  # The sender of an inbound message, the receiver of an outbound one.
    uint64_t term, log_index, log_term, commit, reject_hint, context
    uint64_t count  # Entries after `log_index`.


cdef struct NewEntries:
    uint64_t first
    vector[uint64_t] terms, sizes
    vector[uint64_t] changes  # Indexes of the membership entries.
    void* payloads  # Passed to `Replication.store`.


cdef enum Step:
    STEPPED
    OTHER_TERM_OR_ROLE  # `marble.raft` must see the message first.
    ACK_BEYOND_LOG
    COMMITTED_CONFLICT


cdef enum FlowState:
    PROBE
    REPLICATE
    SNAPSHOT


cdef enum ReadState:
    READ_WAITS
    READ_CONFIRMED
    READ_FAILED


@cython.final
cdef class EntrySpan:
    cdef uint64_t _first
    cdef vector[uint64_t] _terms
    cdef vector[uint64_t] _sizes

    cdef int _seal(self, first) except -1
    cdef size_t _offset(self, index) except? 0


@cython.final
cdef class TermIndex:
    cdef uint64_t _first
    cdef vector[uint64_t] _run_firsts
    cdef vector[uint64_t] _run_terms
    cdef vector[uint64_t] _sums
    cdef size_t _head
    cdef uint64_t _base  # The running sum before entry `_first`.

    cdef uint64_t _end(self) noexcept nogil
    cdef uint64_t _sum_before(self, uint64_t index) noexcept nogil
    cdef uint64_t _term(self, uint64_t index) noexcept nogil
    cdef void _push(self, uint64_t term, uint64_t size) noexcept nogil
    cdef void _truncate(self, uint64_t first) noexcept nogil
    cdef uint64_t _first_conflict(self, uint64_t first, const vector[uint64_t]& terms) noexcept nogil
    cdef uint64_t _clip(self, uint64_t first, uint64_t end, uint64_t bytes_max) noexcept nogil
    cdef uint64_t _last_at_most(self, uint64_t index, uint64_t term) noexcept nogil
    cdef int _check_range(self, first, end) except -1


cdef class RaftLog:
    cdef cython.pymutex lock
    cdef TermIndex entries
    cdef vector[uint64_t] change_indexes
    cdef deque[uint64_t] writes  # For each write in flight, the last of its entries that is still in the log.
    cdef readonly uint64_t first_index, last_index, written_index, persisted_index, commit_index, applied_index

    cdef uint64_t term_of(self, uint64_t index) noexcept nogil
    cdef bint has(self, uint64_t index, uint64_t term) noexcept nogil
    cdef uint64_t size_of(self, uint64_t first, uint64_t end) noexcept nogil
    cdef uint64_t last_at_most(self, uint64_t index, uint64_t term) noexcept nogil
    cdef uint64_t applicable(self) noexcept nogil
    cdef uint64_t next_change(self, uint64_t after) noexcept nogil
    cdef void push(self, uint64_t term, uint64_t size, bint change) noexcept nogil
    cdef void overwrite(self, uint64_t first, const NewEntries& entries) noexcept nogil
    cdef void start_write(self, uint64_t last) noexcept nogil
    cdef void finish_write(self, bint durable) noexcept nogil


@cython.final
cdef class Progress:
    cdef readonly uint32_t node
    cdef bint votes, votes_outgoing
    cdef FlowState flow
    cdef public uint64_t match_index, next_index, sent_commit, pending_snapshot, backlog
    cdef public bint paused, recent_active, fed
    cdef public int unconfirmed_ticks
    cdef deque[pair[uint64_t, uint64_t]] inflight  # Last index and bytes of each unanswered message.
    cdef readonly uint64_t inflight_bytes
    cdef uint64_t messages_max, bytes_max
    cdef bint append_due, wants_commits
    cdef readonly bint streamed
    cdef uint64_t window
    cdef uint64_t round_sent, round_acked

    cdef void reset(self, FlowState flow) noexcept nogil
    cpdef void become_probe(self) noexcept nogil
    cpdef void become_replicate(self) noexcept nogil
    cpdef void become_snapshot(self, uint64_t index) noexcept nogil
    cpdef bint is_blocked(self) noexcept nogil
    cpdef bint is_full(self) noexcept nogil
    cpdef void sent_entries(self, uint64_t count, uint64_t size) noexcept nogil
    cpdef void free_inflight(self, uint64_t index) noexcept nogil
    cpdef bint can_bump_commit(self, uint64_t commit) noexcept nogil
    cpdef bint maybe_update(self, uint64_t index) noexcept nogil
    cpdef bint maybe_decrease(self, uint64_t rejected, uint64_t hint) noexcept nogil


cdef struct RemoteRead:
    uint32_t node
    uint64_t context, round


cdef class Replication:
    cdef readonly RaftLog log
    cdef uint32_t node
    cdef uint64_t append_bytes_max, inflight_messages_max, inflight_bytes_max

    # Set by the commands of `marble.raft`.
    cdef uint64_t term, durable_term, snapshot_index
    cdef uint32_t leader
    cdef bint transferring

    # As leader.
    cdef readonly dict progress
    cdef vector[PyObject*] members  # The values of `progress`.
    cdef readonly uint64_t noop_index
    cdef vector[RemoteRead] remote_reads

    # As follower.
    cdef uint64_t verified_index, leader_commit
    cdef deque[RaftMessage] responses
    cdef bint heard, behind
    cdef uint64_t due_index, withheld_after, withheld_index, withheld_ack
    cdef readonly int watchers

    # ReadIndex rounds.
    cdef uint64_t round_wanted, round_started, round_confirmed, round_failed, confirmed_index
    cdef int round_ticks
    cdef bint request_due
    cdef uint64_t confirm_due

    cdef vector[RaftMessage] unsent

    cdef bint leads(self) noexcept nogil
    cdef Progress member(self, uint32_t node)
    cdef Step handle(self, const RaftMessage& message, const NewEntries* entries) noexcept nogil
    cdef int handle_python(self, message, void* payloads) except -1
    cdef uint64_t append_entry(self, uint64_t size, bint change) noexcept nogil
    cdef void finish_write(self, bint durable) noexcept nogil
    cdef bint wants_append(self, Progress peer) noexcept nogil
    cdef bint next_append(self, Progress peer, uint64_t end_max, RaftMessage* message) noexcept nogil
    cdef bint next_message(self, RaftMessage* message) noexcept nogil
    cdef bint has_messages_locked(self) noexcept nogil
    cdef uint64_t begin_round(self) noexcept nogil
    cdef ReadState round_state(self, uint64_t round) noexcept nogil
    cdef void retry_round(self) noexcept nogil

    # For the subclass that keeps payloads and has streams to peers.
    cdef void store(self, uint64_t first, void* payloads) noexcept nogil
    cdef void route(self, Progress peer) noexcept nogil
    cdef void collect(self) noexcept nogil
