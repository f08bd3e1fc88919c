"""The follower's side of log replication (Raft §5.3). The caller holds the log's lock.

Invariants:
1. An acknowledgement names the last index that its own request proved equal to the leader's log. Entries after it may be
   from another leader.
2. An acknowledgement leaves only when its entries and the current term are durable.
3. The follower commits only entries that are verified against the current leader.
"""

# Fewer unapplied entries are applied in a moment, and do not count as a backlog.
cdef uint64_t BACKLOG_MIN = 100


cdef Step on_append(Replication self, const RaftMessage& request, const NewEntries& entries) noexcept nogil:
    cdef uint64_t before = request.log_index, term = request.log_term
    cdef uint64_t last = before + entries.terms.size(), commit = self.log.commit_index, conflict
    self.heard = True
    if request.commit > min(before, self.log.last_index):
        fall_behind(self, request.commit)
    if before < commit < last and self.log.has(commit, entries.terms[commit - entries.first]):
        # Committed entries match anyway. Keep those after them: the next request builds on these.
        before, term = commit, self.log.term_of(commit)
    if before < commit:
        acknowledge(self, commit)  # The request is old, or the leader probes too low.
    elif not self.log.has(before, term):
        reject(self, request)
    else:
        conflict = self.log.entries._first_conflict(entries.first, entries.terms)
        if conflict <= last:
            if conflict <= commit:
                return COMMITTED_CONFLICT
            self.log.overwrite(conflict, entries)
            self.store(conflict, entries.payloads)
        self.verified_index = max(self.verified_index, last)
        learn_commit(self, request.commit)
        if request.context != NO_RESPONSE:
            acknowledge(self, last)
    return STEPPED


cdef void learn_commit(Replication self, uint64_t commit) noexcept nogil:
    self.leader_commit = max(self.leader_commit, commit)
    self.log.commit_index = max(self.log.commit_index, min(self.leader_commit, self.verified_index))


cdef void acknowledge(Replication self, uint64_t index) noexcept nogil:
    cdef RaftMessage response = new_message(self, APPEND_ENTRIES_RESPONSE, self.leader)
    response.log_index, response.reject_hint = index, backlog_of(self)
    self.responses.push_back(response)


cdef void reject(Replication self, const RaftMessage& request) noexcept nogil:
    cdef RaftMessage response = new_message(self, APPEND_ENTRIES_RESPONSE, self.leader)
    response.reject, response.log_index = True, request.log_index
    # The leader's terms up to log_index are at most log_term, so skip all entries of a higher term.
    response.reject_hint = self.log.last_at_most(min(request.log_index, self.log.last_index), request.log_term)
    response.log_term = self.log.term_of(response.reject_hint)
    self.responses.push_back(response)


cdef bint next_response(Replication self, RaftMessage* response) noexcept nogil:
    if self.responses.empty():
        return False
    response[0] = self.responses.front()
    if not response.reject:
        if response.log_index > self.log.persisted_index:
            return False
        response.context = self.watchers > 0
        withhold(self, response)
    self.responses.pop_front()
    return True


cdef void withhold(Replication self, RaftMessage* response) noexcept nogil:
    """A replica that lacks files does not acknowledge the membership entry that may give it a vote."""
    if self.withheld_after == UINT64_MAX:
        return
    if not self.withheld_index:
        self.withheld_index = self.log.next_change(self.withheld_after)
    if 0 < self.withheld_index <= response.log_index:
        self.withheld_ack, response.log_index = response.log_index, self.withheld_index - 1


cdef uint64_t backlog_of(Replication self) noexcept nogil:
    return self.due_index - self.log.applied_index if self.behind and self.due_index > self.log.applied_index else 0


cdef void fall_behind(Replication self, uint64_t commit) noexcept nogil:
    """Entries up to `commit` were committed without this replica, or before the previous heartbeat."""
    self.due_index = max(self.due_index, commit)
    self.behind = self.due_index >= self.log.applied_index + BACKLOG_MIN
