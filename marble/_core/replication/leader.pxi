"""The leader's side of log replication (Raft §5.3, §5.4.2). The caller holds the log's lock.

Messages are pulled: whichever thread can send to a peer asks for its next message, so entries that were appended in the
meantime share it.

Invariants:
1. Only `advance_commit` raises a leader's commit index, and only to an entry of its own term.
2. The leader counts towards the majority like any member: when its own disk has the entry.
"""

ctypedef uint64_t (*MemberValue)(Progress member) noexcept nogil

# The context of an empty APPEND_ENTRIES that only announces the commit index.
cdef uint64_t NO_RESPONSE = 1


cdef uint64_t majority_value(vector[uint64_t]& values) noexcept nogil:
    """The highest value that a majority of `values` has reached."""
    sort(values.begin(), values.end())
    return values[(values.size() - 1) // 2]


def majority_of(vector[uint64_t] values):
    if values.empty():
        raise InvariantError("a quorum of no voters")
    return majority_value(values)


cdef uint64_t quorum_value(Replication self, MemberValue value) noexcept nogil:
    """The highest value that a quorum has reached. A joint configuration needs a majority of both halves (Raft §6)."""
    cdef vector[uint64_t] incoming, outgoing
    cdef PyObject* member
    for member in self.members:
        if (<Progress>member).votes:
            incoming.push_back(value(<Progress>member))
        if (<Progress>member).votes_outgoing:
            outgoing.push_back(value(<Progress>member))
    if outgoing.empty():
        return majority_value(incoming)
    return min(majority_value(incoming), majority_value(outgoing))


cdef PyObject* find_member(Replication self, uint32_t node) noexcept nogil:
    cdef PyObject* member
    for member in self.members:
        if (<Progress>member).node == node:
            return member
    return NULL


cdef uint64_t match_index_of(Progress member) noexcept nogil:
    return member.match_index


cdef void advance_commit(Replication self) noexcept nogil:
    cdef uint64_t index = quorum_value(self, match_index_of)
    # An entry of an older term can be on a majority and still be replaced (Raft §5.4.2, figure 8).
    if index > self.log.commit_index and self.log.term_of(index) == self.term:
        self.log.commit_index = index
        probe_all(self)


cdef void request_append(Progress peer) noexcept nogil:
    """The peer is to get a message even if there are no entries for it."""
    if not peer.is_blocked():
        peer.append_due = True


cdef void probe_all(Replication self) noexcept nogil:
    cdef PyObject* member
    for member in self.members:
        if (<Progress>member).flow == PROBE:
            request_append(<Progress>member)


cdef Step on_append_response(Replication self, Progress peer, const RaftMessage& response) noexcept nogil:
    if not response.reject and response.log_index > self.log.last_index:
        return ACK_BEYOND_LOG
    peer.recent_active = True
    if response.reject:
        on_rejection(self, peer, response)
    else:
        peer.backlog, peer.wants_commits = response.reject_hint, response.context != 0
        on_ack(self, peer, response.log_index)
    return STEPPED


cdef void on_rejection(Replication self, Progress peer, const RaftMessage& response) noexcept nogil:
    cdef uint64_t hint = response.reject_hint
    if response.log_term > 0:
        # The peer has log_term at the hint, so no entry of a higher term here can match.
        hint = self.log.last_at_most(hint, response.log_term)
    if peer.maybe_decrease(response.log_index, hint):
        if peer.flow == REPLICATE:
            peer.become_probe()
        request_append(peer)


cdef void on_ack(Replication self, Progress peer, uint64_t index) noexcept nogil:
    # The second case lets a probe that taught nothing new restart the pipeline.
    if not peer.maybe_update(index) and not (peer.flow == PROBE and peer.match_index == index):
        return
    if peer.flow == REPLICATE:
        peer.free_inflight(index)
        peer.fed = peer.streamed
    elif peer.flow == PROBE or peer.match_index + 1 >= self.log.first_index:
        peer.become_replicate()
    elif peer.match_index >= peer.pending_snapshot:
        # The entries after its snapshot were purged meanwhile, so it needs the next one.
        peer.become_probe()
        request_append(peer)
    advance_commit(self)


cdef bint may_send_entries(Progress peer) noexcept nogil:
    return peer.flow == PROBE or (not peer.is_full() and peer.inflight.size() < peer.window)


cdef bint owes_commit(Replication self, Progress peer) noexcept nogil:
    """Whether the peer waits for a commit index that no further entries will bring."""
    return (
        peer.wants_commits and peer.flow == REPLICATE and peer.match_index == self.log.last_index
        and peer.can_bump_commit(self.log.commit_index)
    )


cdef bint has_append_for(Replication self, Progress peer) noexcept nogil:
    if peer.node == self.node or peer.is_blocked():
        return False
    if peer.next_index < self.log.first_index:
        return (peer.append_due or peer.flow == REPLICATE) and self.snapshot_index != 0 and peer.recent_active
    if peer.flow == REPLICATE and peer.next_index <= self.log.last_index and may_send_entries(peer):
        return True
    return peer.append_due or owes_commit(self, peer)


cdef uint64_t append_end(Replication self, Progress peer) noexcept nogil:
    """Where the entries of the peer's next message end."""
    if not may_send_entries(peer):
        return peer.next_index
    return self.log.entries._clip(peer.next_index, self.log.last_index + 1, self.append_bytes_max)


cdef RaftMessage empty_append(Replication self, Progress peer) noexcept nogil:
    cdef RaftMessage message = new_message(self, APPEND_ENTRIES, peer.node)
    message.log_index = peer.next_index - 1
    message.log_term = self.log.term_of(message.log_index)
    message.commit = peer.sent_commit = self.log.commit_index
    return message


cdef bint take_append(Replication self, Progress peer, uint64_t end_max, RaftMessage* message) noexcept nogil:
    """Makes the peer's next message, with entries before `end_max`. False if there is none."""
    if not has_append_for(self, peer):
        return False
    cdef uint64_t first = peer.next_index
    if first < self.log.first_index:
        peer.become_snapshot(self.snapshot_index)
        message[0] = new_message(self, INSTALL_SNAPSHOT, peer.node)
        return True
    cdef uint64_t count = max(first, min(append_end(self, peer), end_max)) - first
    if count == 0 and not peer.append_due and not owes_commit(self, peer):
        peer.paused = True  # The caller's budget is spent. The peer's next response resumes it.
        return False
    message[0] = empty_append(self, peer)
    message.count = count
    if count == 0 and not peer.append_due:
        message.context = NO_RESPONSE
    peer.append_due = False
    peer.sent_entries(count, self.log.size_of(first, first + count))
    return True
