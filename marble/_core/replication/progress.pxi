"""What a leader knows of one member's log, and its flow control. Follows etcd/raft's ``tracker.Progress``.

PROBE: the leader does not know where the logs diverge, and sends one message at a time.
REPLICATE: messages are pipelined up to the in-flight window.
SNAPSHOT: the member needs purged entries and was offered a snapshot. Nothing is sent until it has that.

Invariants:
1. ``match_index < next_index``. The match index never falls, and entries up to it are durable at the member.
2. ``pending_snapshot`` is not 0 exactly in SNAPSHOT.
"""

FLOW_STATES = ("probe", "replicate", "snapshot")


@cython.final
cdef class Progress:
    def __cinit__(self, uint32_t node, uint64_t next_index, uint64_t messages_max, uint64_t bytes_max):
        self.node, self.next_index, self.flow = node, next_index, PROBE
        self.messages_max = self.window = messages_max
        self.bytes_max = bytes_max

    cdef void reset(self, FlowState flow) noexcept nogil:
        self.flow = flow
        self.paused = self.fed = self.append_due = self.streamed = False
        self.pending_snapshot = self.inflight_bytes = self.unconfirmed_ticks = 0
        self.inflight.clear()
        self.next_index = self.match_index + 1
        self.sent_commit = min(self.sent_commit, self.match_index)

    cpdef void become_probe(self) noexcept nogil:
        # Messages in flight count as lost, but a snapshot may have arrived.
        cdef uint64_t pending = self.pending_snapshot
        self.reset(PROBE)
        self.next_index = max(self.match_index, pending) + 1

    cpdef void become_replicate(self) noexcept nogil:
        self.reset(REPLICATE)

    cpdef void become_snapshot(self, uint64_t index) noexcept nogil:
        self.reset(SNAPSHOT)
        self.pending_snapshot = index

    cpdef bint is_blocked(self) noexcept nogil:
        return self.paused or self.flow == SNAPSHOT

    cpdef bint is_full(self) noexcept nogil:
        return self.inflight.size() >= self.messages_max or self.inflight_bytes >= self.bytes_max

    cpdef void sent_entries(self, uint64_t count, uint64_t size) noexcept nogil:
        if self.flow == REPLICATE:
            if count:
                self.next_index += count
                self.inflight.push_back(pair[uint64_t, uint64_t](self.next_index - 1, size))
                self.inflight_bytes += size
            self.paused = self.is_full()
        elif count:
            self.paused = True

    cpdef void free_inflight(self, uint64_t index) noexcept nogil:
        while not self.inflight.empty() and self.inflight.front().first <= index:
            self.inflight_bytes -= self.inflight.front().second
            self.inflight.pop_front()

    cpdef bint can_bump_commit(self, uint64_t commit) noexcept nogil:
        return commit > self.sent_commit and self.sent_commit < self.next_index - 1

    cpdef bint maybe_update(self, uint64_t index) noexcept nogil:
        if index <= self.match_index:
            return False
        self.match_index = index
        self.next_index = max(self.next_index, index + 1)
        self.paused = False
        self.unconfirmed_ticks = 0
        return True

    cpdef bint maybe_decrease(self, uint64_t rejected, uint64_t hint) noexcept nogil:
        if self.flow == REPLICATE:
            if rejected <= self.match_index:
                return False
            self.next_index = self.match_index + 1
            self.sent_commit = min(self.sent_commit, self.match_index)
            return True
        # A probe is rejected at exactly its own index. Anything else answers an older probe.
        if self.next_index - 1 != rejected:
            return False
        self.next_index = max(min(rejected, hint + 1), self.match_index + 1)
        self.sent_commit = min(self.sent_commit, self.next_index - 1)
        self.paused = False
        return True

    @property
    def state(self):
        return FLOW_STATES[self.flow]

    @property
    def inflight_messages(self):
        return self.inflight.size()

    def catches_up(self, uint64_t commit):
        return self.next_index <= commit and not self.streamed

    def __repr__(self):
        text = f"{self.state} match={self.match_index} next={self.next_index}"
        if self.pending_snapshot:
            text += f" snapshot={self.pending_snapshot}"
        if self.paused:
            text += " paused"
        if not self.recent_active:
            text += " inactive"
        if self.inflight_messages:
            text += f" inflight={self.inflight_messages}" + ("[full]" if self.is_full() else "")
        return text
