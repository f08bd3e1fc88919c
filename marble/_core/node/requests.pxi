"""Requests that wait in a group, and their replies. Functions on a `Replicator` need the log's lock.

A write enters the log at once while the group's queue is open. Otherwise it is queued for the engine, which appends or
refuses it: backpressure, row locks and a change of leader are decided there. The reply always follows apply.

Invariants:
1. Every request gets exactly one reply.
2. Writes enter the log in the order of their submission.
3. A write is known to have failed only when it was refused, or when an entry of a later term was applied at or before
   its index (Log Matching, Raft §5.3). Otherwise its outcome is unknown.
"""

# Beyond this many unapplied entries writes are queued, so that the engine's limits apply to them.
cdef uint64_t UNAPPLIED_MAX = 8192


cdef void answer(Request* request, ReplyStatus status) noexcept nogil:
    cdef Reply reply
    reply.status = status
    request.Answer(reply)


cdef void refuse_request(Request* request, const ObjectRef& error) noexcept nogil:
    cdef Reply reply
    reply.status, reply.error = ReplyStatus.kRefused, error
    if request.order.get() != NULL:
        request.order.get().Refuse()
    request.Answer(reply)


cdef object error_of(const Reply& reply):
    """The exception for a reply whose status is not `kApplied`."""
    entry = f"entry {reply.index} of term {reply.term}"
    if reply.status == ReplyStatus.kRefused:
        return <object>ObjectOf(reply.error)
    if reply.status == ReplyStatus.kOvertaken:
        return UnavailableError("another leader took over before the write was replicated: nothing was written; retry")
    if reply.status == ReplyStatus.kOutOfOrder:
        return Resend("an earlier write of its stream was refused: nothing was written; retry")
    if reply.status == ReplyStatus.kSkipped:
        return OutcomeUnknownError(f"a snapshot has taken the place of {entry}: it may have been committed")
    if reply.status == ReplyStatus.kDeposed:
        return OutcomeUnknownError("the node leads no more: ask the leader")
    if reply.status == ReplyStatus.kStopped:
        return OutcomeUnknownError(f"the node stopped before entry {reply.index} was decided")
    return OutcomeUnknownError(
        f"{entry} was not decided within {reply.value / 1e6:g} s: it may still be committed "
        "(no majority of the nodes, or a disk that is full or hangs?)"
    )


cdef bint may_append(Replicator self, Request* request) noexcept nogil:
    return (
        self.leads() and self.open_term == self.term and not self.transferring and self.queued.empty()
        and (request.term == 0 or request.term == self.term)
        and (request.order.get() == NULL or not request.order.get().IsRefused())
        and request.entry.kind != kJoint  # It may lock rows.
        and self.log.last_index - self.log.applied_index < UNAPPLIED_MAX
        and self.log.size_of(self.log.commit_index + 1, UINT64_MAX) <= self.open_bytes_max
    )


cdef void submit(Replicator self, Request* request) noexcept nogil:
    """Takes a write, without the lock. `flush` must follow."""
    SetChecksum(&request.entry)
    request.bytes, request.arrived = request.entry.size(), SteadySeconds()
    request.mailbox.get().Charge(request.bytes)
    with self.log.lock:
        if not self.running:
            refuse_request(request, self.stop_error)
        elif may_append(self, request):
            append_request(self, request, self.now_us())
        else:
            self.queued.push_back(request[0])


cdef void append_request(Replicator self, Request* request, uint64_t time_us) noexcept nogil:
    request.index, request.term = self.append_data(request.entry, time_us), self.term
    request.appended = SteadySeconds()
    request.entry.payload.reset()
    self.writes.push_back(request[0])


cdef void complete_writes(Replicator self, uint64_t first, const vector[Reply]& results) noexcept nogil:
    """The entries from `first` on were applied with these `results`. A snapshot covers those before, if any still wait."""
    cdef uint64_t last = first + results.size() - 1
    cdef Request* write
    cdef WriteSample sample = WriteSample(0, 0, 0, 0)
    while not self.writes.empty():
        write = &self.writes.front()
        if write.index < first:
            answer(write, ReplyStatus.kSkipped)
        elif write.index <= last and self.log.term_of(write.index) == write.term:
            if not sample.count:  # Writes that complete together share the times of the first.
                sample.seconds, sample.commit_seconds = SteadySeconds() - write.arrived, self.committed_at - write.appended
            sample.count, sample.nbytes = sample.count + 1, sample.nbytes + write.bytes
            write.Answer(results[write.index - first])
        elif write.index <= last or write.term < self.log.term_of(last):
            answer(write, ReplyStatus.kOvertaken)
        else:
            break
        self.writes.pop_front()
    if sample.count:
        self.host.count_writes(sample)


cdef vector[Reply] replies_of(results) except *:
    """Converts the `marble.model.machine.Result` of each entry."""
    cdef vector[Reply] replies
    cdef Reply* reply
    replies.resize(len(results))
    for position, result in enumerate(results):
        reply = &replies[position]
        reply.index, reply.value = result.index, result.value
        if result.error_code is not None:
            reply.status, reply.error = ReplyStatus.kRefused, KeepObject(result.error())
    return replies


cdef void submit_read(Replicator self, Request* read, bint leader_only) noexcept nogil:
    """Takes ``read.count`` reads, without the lock. `flush` must follow. A failed read can simply be asked again."""
    read.arrived = SteadySeconds()
    with self.log.lock:
        read.round = self.begin_round() if self.leads() or not leader_only else 0
        if read.round:
            self.reads.push_back(read[0])
        else:
            answer(read, ReplyStatus.kDeposed)


cdef void complete_reads(Replicator self) noexcept nogil:
    cdef Request* read
    cdef size_t k
    for k in range(self.reads.size()):
        read = &self.reads[k]
        if not read.index and self.round_state(read.round) == READ_CONFIRMED:
            read.index = self.confirmed_index
    while not self.reads.empty():
        read = &self.reads.front()
        if 0 < read.index <= self.log.applied_index:
            self.host.count_reads(SteadySeconds() - read.arrived, read.count)
            answer(read, ReplyStatus.kApplied)
        elif self.round_state(read.round) == READ_FAILED:
            answer(read, ReplyStatus.kDeposed)
        else:
            break
        self.reads.pop_front()


cdef void expire_requests(deque[Request]* requests, double now, double timeout_s) noexcept nogil:
    """A request's time counts from the first tick that sees it, so that only the engine needs a clock."""
    cdef Reply reply
    cdef size_t k = requests.size()
    reply.status, reply.value = ReplyStatus.kTimedOut, <int64_t>(timeout_s * 1e6)
    while k and not requests.at(k - 1).deadline:
        k -= 1
        requests.at(k).deadline = now + timeout_s
    while not requests.empty() and requests.front().deadline <= now:
        requests.front().Answer(reply)
        requests.pop_front()


@cython.final
cdef class QueuedWrite:
    cdef Request request
    cdef readonly Proposal proposal

    @property
    def term(self):
        return self.request.term or None

    @property
    def is_of_line(self):
        return self.request.ordinal != 0

    @property
    def follows_refusal(self):
        return self.request.order.get() != NULL and self.request.order.get().IsRefused()

    def skip(self):
        answer(&self.request, ReplyStatus.kOutOfOrder)

    def set_exception(self, error):
        refuse_request(&self.request, KeepObject(error))


cdef QueuedWrite queued_write(const Request& request):
    cdef QueuedWrite write = QueuedWrite.__new__(QueuedWrite)
    cdef const ProposalData* entry = &request.entry
    write.request = request
    payload = None if entry.payload.get() == NULL else wrap_buffer(entry.payload)
    write.proposal = Proposal(entry.kind, entry.table, payload, entry.session, entry.sequence)
    return write
