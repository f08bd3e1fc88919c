"""ReadIndex: linearizable reads without a log entry (thesis §6.4). The caller holds the log's lock.

Reads are confirmed in numbered rounds. One round is in flight, and all reads that arrive meanwhile share the next. In a
round a leader sends CONFIRM to the voters, and a follower sends READ_INDEX to its leader. Neither wakes a quiesced group.

Invariants:
1. A read is confirmed only by a round that started after the read arrived.
2. A leader starts no round before it has committed an entry of its own term (Raft §8).
3. Round numbers are never reused. They start at a random number, so a response to an earlier run confirms nothing.
"""


cdef bint round_is_open(Replication self) noexcept nogil:
    return self.round_started > max(self.round_confirmed, self.round_failed)


cdef bint committed_in_term(Replication self) noexcept nogil:
    return self.log.term_of(self.log.commit_index) == self.term


cdef uint64_t acked_round_of(Progress member) noexcept nogil:
    return member.round_acked


cdef void start_round(Replication self) noexcept nogil:
    """Starts the next round if a read waits for it and none is in flight."""
    if round_is_open(self) or self.round_wanted <= self.round_started:
        return
    if self.leads() and not committed_in_term(self):
        return
    self.round_started, self.round_ticks = self.round_wanted, 0
    if self.leads():
        (<Progress>find_member(self, self.node)).round_acked = self.round_started
        confirm_round(self)
    else:
        self.request_due = True


cdef void confirm_round(Replication self) noexcept nogil:
    if round_is_open(self) and quorum_value(self, acked_round_of) >= self.round_started:
        self.round_confirmed, self.confirmed_index = self.round_started, self.log.commit_index


cdef void fail_rounds(Replication self) noexcept nogil:
    self.round_failed = self.round_started = self.round_wanted
    self.request_due = False


cdef void on_confirm_response(Replication self, Progress peer, uint64_t round) noexcept nogil:
    if round <= self.round_started:  # A round that was never sent confirms nothing.
        peer.round_acked = max(peer.round_acked, round)
        confirm_round(self)


cdef bint is_quorum_with(Replication self, uint32_t node) noexcept nogil:
    """Whether this leader and `node` are a quorum."""
    cdef vector[uint64_t] counted
    cdef PyObject* member
    for member in self.members:
        if (<Progress>member).votes_outgoing:
            return False
        if (<Progress>member).votes:
            counted.push_back((<Progress>member).node in (self.node, node))
    return majority_value(counted) == 1


cdef void on_read_index(Replication self, const RaftMessage& request) noexcept nogil:
    cdef RemoteRead read
    cdef size_t k
    for k in range(self.remote_reads.size()):
        if self.remote_reads[k].node == request.peer:
            if self.remote_reads[k].context == request.context:
                self.retry_round()  # The follower has waited in vain.
                return
            self.remote_reads.erase(self.remote_reads.begin() + k)
            break
    read.node, read.context = request.peer, request.context
    # The request itself shows that its sender still follows this term.
    read.round = 0 if committed_in_term(self) and is_quorum_with(self, request.peer) else self.begin_round()
    self.remote_reads.push_back(read)


cdef void on_read_index_response(Replication self, const RaftMessage& response) noexcept nogil:
    if not round_is_open(self) or response.context != self.round_started:
        return
    if response.reject:
        self.round_failed = self.round_started
        return
    self.round_confirmed, self.confirmed_index = self.round_started, response.log_index
    learn_commit(self, response.log_index)


cdef bint next_remote_response(Replication self, RaftMessage* message) noexcept nogil:
    cdef RemoteRead read
    cdef ReadState state
    cdef size_t k
    for k in range(self.remote_reads.size()):
        read = self.remote_reads[k]
        state = self.round_state(read.round) if read.round else READ_CONFIRMED
        if state != READ_WAITS:
            message[0] = new_message(self, READ_INDEX_RESPONSE, read.node)
            message.context, message.reject = read.context, state == READ_FAILED or not self.leads()
            message.log_index = 0 if message.reject else self.log.commit_index
            self.remote_reads.erase(self.remote_reads.begin() + k)
            return True
    return False


cdef bint needs_confirm(Replication self, Progress peer) noexcept nogil:
    # One unanswered request for each peer, so that a hung peer's queue does not grow.
    return (peer.votes or peer.votes_outgoing) and peer.round_sent <= peer.round_acked < self.round_started


cdef bint next_read_message(Replication self, RaftMessage* message) noexcept nogil:
    cdef PyObject* member
    start_round(self)
    if self.confirm_due:
        message[0] = new_message(self, CONFIRM_RESPONSE, self.leader)
        message.context, self.confirm_due = self.confirm_due, 0
        return True
    if self.request_due:
        message[0] = new_message(self, READ_INDEX, self.leader)
        message.context, self.request_due = self.round_started, False
        return True
    if round_is_open(self):
        for member in self.members:
            if needs_confirm(self, <Progress>member):
                message[0] = new_message(self, CONFIRM, (<Progress>member).node)
                message.context = (<Progress>member).round_sent = self.round_started
                return True
    return next_remote_response(self, message)
