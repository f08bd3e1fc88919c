"""The writes of one client's stream, in the two forms of docs/reference/flight.md.

A call (a transaction or a lease request) gets its own answer. Row writes and deletes come in ordered streams, called
lines: each write is acknowledged in order, and the line ends with one last answer when a write fails.

Thread safety: one thread takes requests, and one takes answers.

Invariants:
1. After a write of a line was refused before the log, no later one of that line enters the log.
2. A line ends as refused only if no write without an acknowledgement had any effect.
3. A line takes only writes with the group, table and kind of its first one, for which the rights were checked.
"""

cdef extern from "node/client_calls.hpp" namespace "marble" nogil:
    const uint64_t LINE_REFUSED "marble::kRefused"
    const uint64_t LINE_UNKNOWN "marble::kUnknown"
    const uint32_t kDone, kFailed, ANSWER_WRITTEN "marble::kWritten", kAwaitLease, kLeases
    const int64_t kPayloadAlignment

    cdef cppclass CCall "marble::Call":
        uint64_t number, session, sequence, begins
        uint32_t group, table, kind

    cdef cppclass CCallAnswer "marble::CallAnswer":
        uint64_t number, index
        int64_t value
        uint32_t outcome

    cdef cppclass ChangePart:
        uint32_t table
        cbool is_condition()

    void AppendCall(CCallAnswer answer, string_view payload, string* message)
    CResult[shared_ptr[CRecordBatch]] DecodePayload(shared_ptr[CBuffer] payload, const shared_ptr[CSchema]& schema)
    CResult[vector[ChangePart]] PartsOf(uint8_t kind, uint32_t table, shared_ptr[CBuffer] payload)
    CResult[shared_ptr[CBuffer]] CopyAligned(const CBuffer& payload)


cdef cppclass Line:
    PyObject* replicator  # NULL if it is not to be written to here.
    uint32_t group, table_id, kind
    CPlainTable table
    shared_ptr[WriteOrder] order
    uint64_t catalog_version, term, submitted, acknowledged, pending
    bint failed, unknown


ctypedef pair[uint64_t, uint64_t] LineAnswer

# Writing less takes hardly longer than waking the sync thread. Above it, the next message is read during the sync.
cdef int64_t SYNC_THREAD_BYTES_MIN = 64 << 10
cdef size_t RIGHTS_MAX = 4096
cdef int64_t LEASE_BYTES_MAX = 64 << 10


@cython.final
cdef class ClientWrites:
    cdef object owner
    cdef Replicators host
    cdef int64_t entry_bytes_max
    cdef shared_ptr[Mailbox] mailbox

    # The reading thread's.
    cdef Groups touched
    cdef int64_t touched_bytes
    cdef map[pair[uint32_t, uint64_t], PyObject*] rights  # By group, and by table and access.
    cdef uint64_t checked_line

    cdef cython.pymutex lock
    cdef map[uint64_t, shared_ptr[Line]] lines
    cdef vector[LineAnswer] line_answers
    cdef string call_answers
    cdef uint64_t pending

    def __cinit__(self, Replicators host not None, owner not None, int64_t entry_bytes_max):
        self.host, self.owner, self.entry_bytes_max = host, owner, entry_bytes_max
        self.mailbox = make_shared[Mailbox]()
        self.mailbox.get().bell, self.mailbox.get().resends = make_shared[Bell](), True

    cdef void submit(self, PyObject* group, const CCall& call, Request* request) noexcept nogil:
        request.entry.session, request.entry.sequence = call.session, call.sequence
        request.mailbox, request.tag = self.mailbox, call.number
        self.touched_bytes += request.entry.size()
        add_group(&self.touched, group)
        submit(<Replicator>group, request)
        if self.mailbox.get().IsFull():
            self.commit()
            self.mailbox.get().WaitForRoom()

    cdef void commit(self) noexcept nogil:
        """Sends and writes what was taken since the last call."""
        if self.touched_bytes >= SYNC_THREAD_BYTES_MIN:
            for group in self.touched:
                self.host.sync_soon(<Replicator>group)
            flush(self.touched, ANY_THREAD)
        elif not self.touched.empty():
            flush(self.touched, WRITER)
            write_logs(self.host, self.touched, True)
        self.touched.clear()
        self.touched_bytes = 0

    # Calls.

    cdef void take_call(self, const CCall& call, const shared_ptr[CBuffer]& payload) noexcept nogil:
        cdef CResult[shared_ptr[CBuffer]] aligned = CopyAligned(payload.get()[0])
        cdef Request request
        if not aligned.ok():
            self.host.fail(aligned.status())
            return
        request.entry.kind, request.entry.payload = call.kind, aligned.ValueOrDie()
        cdef vector[uint64_t] needed = rights_needed(request.entry, self.entry_bytes_max)
        cdef PyObject* group = NULL
        for right in needed:
            if not self.rights.count(pair[uint32_t, uint64_t](call.group, right)):
                group = NULL
                break
            group = self.rights[pair[uint32_t, uint64_t](call.group, right)]
        if group == NULL:
            group = self.authorize(call, &request.entry, needed)
        if group != NULL:
            with self.lock:
                self.pending += 1
            self.submit(group, call, &request)

    cdef PyObject* authorize(self, const CCall& call, ProposalData* entry, const vector[uint64_t]& needed) noexcept with gil:
        """Lets Python check a call, and remembers the rights that this has proved. NULL: the call was refused."""
        cdef CCallAnswer refusal
        cdef string why
        cdef size_t k
        try:
            replicator, payload = self.owner.check_call(call.kind, call.group, wrap_buffer(entry.payload))
            entry.payload = Proposal(call.kind, 0, payload).value.payload
        except Exception as error:
            refusal.number, refusal.outcome, why = call.number, kFailed, self.owner.explain(error)
            with self.lock:
                AppendCall(refusal, string_view(why.data(), why.size()), &self.call_answers)
            self.mailbox.get().bell.get().Ring()
            return NULL
        if self.rights.size() >= RIGHTS_MAX:
            self.rights.clear()
        for k in range(needed.size()):
            self.rights[pair[uint32_t, uint64_t](call.group, needed[k])] = <PyObject*>replicator
        return pointer_to(replicator)

    cdef void answer_call(self, const Reply& reply, string* answers) noexcept nogil:
        cdef CCallAnswer answer
        cdef string why
        answer.number, answer.index, answer.value, answer.outcome = reply.tag, reply.index, reply.value, kDone
        if reply.status != ReplyStatus.kApplied:
            answer.outcome = kFailed
            with gil:
                why = self.owner.explain(error_of(reply))
        AppendCall(answer, string_view(why.data(), why.size()), answers)

    # Lines.

    cdef void take_rows(self, const CCall& call, shared_ptr[CRecordBatch] rows, const shared_ptr[CBuffer]& payload) noexcept nogil:
        """Takes the next write of the line ``call.number``: its `rows`, or their `payload`."""
        cdef shared_ptr[Line] kept = self.find_line(call)
        cdef Line* line = kept.get()
        cdef CResult[shared_ptr[CRecordBatch]] decoded
        cdef RowChange change
        cdef Request request
        if line == NULL:
            return
        if line.replicator != NULL and line.catalog_version != (<Replicator>line.replicator).catalog_version:
            with gil:
                self.look_up_table(line)
        cdef bint valid = line.replicator != NULL and call.group == line.group and call.table == line.table_id
        valid = valid and call.kind == line.kind
        change.table, change.rows = &line.table, rows
        if valid and rows.get() == NULL:
            decoded = DecodePayload(payload, line.table.schema)
            valid = decoded.ok()
            if valid:
                change.rows = decoded.ValueOrDie()
        valid = valid and EncodeRowChange(change, self.entry_bytes_max, &request.entry)
        cdef uint64_t term = leading_term(<Replicator>line.replicator) if valid else 0
        with self.lock:
            if not term or line.failed:
                self.fail_line(call.number, line)
                return
            # Writes in flight together must share a term, or an earlier one could be lost and a later one applied.
            if not line.pending:
                line.term = term
            line.submitted += 1
            line.pending += 1
            self.pending += 1
            request.term, request.order, request.ordinal = line.term, line.order, line.submitted
        self.submit(line.replicator, call, &request)

    cdef shared_ptr[Line] find_line(self, const CCall& call) noexcept nogil:
        """Null if the line has ended."""
        cdef shared_ptr[Line] line
        with self.lock:
            if self.lines.count(call.number):
                return self.lines[call.number]
        if call.begins == 1:
            with gil:
                line = self.open_line(call)
        return line

    cdef shared_ptr[Line] open_line(self, const CCall& call) except *:
        cdef shared_ptr[Line] kept = make_shared[Line]()
        cdef Line* line = kept.get()
        # Two for each new line, so that lines into dropped tables never outnumber the others for long.
        self.end_next_line_if_unusable()
        self.end_next_line_if_unusable()
        line.group, line.table_id, line.kind, line.order = call.group, call.table, call.kind, make_shared[WriteOrder]()
        line.failed = line.unknown = False
        line.term = line.submitted = line.acknowledged = line.pending = 0
        self.look_up_table(line)
        with self.lock:
            self.lines[call.number] = kept
        return kept

    cdef int look_up_table(self, Line* line) except -1:
        line.replicator = NULL
        if (found := self.owner.open_line(line.group, line.table_id, line.kind)) is not None:
            replicator, line.catalog_version, table = found
            line.replicator = pointer_to(replicator)
            line.table = (<PlainTable?>table).core
        return 0

    cdef int end_next_line_if_unusable(self) except -1:
        cdef shared_ptr[Line] line
        cdef map[uint64_t, shared_ptr[Line]].iterator following
        with self.lock:
            if self.lines.empty():
                return 0
            following = self.lines.upper_bound(self.checked_line)
            if following == self.lines.end():
                following = self.lines.begin()
            self.checked_line, line = cython.operator.dereference(following).first, cython.operator.dereference(following).second
        if self.owner.open_line(line.get().group, line.get().table_id, line.get().kind) is None:
            with self.lock:
                self.fail_line(self.checked_line, line.get())
        return 0

    cdef void fail_line(self, uint64_t number, Line* line) noexcept nogil:
        """The line takes no more writes, and ends when its pending ones have their replies. Needs the lock."""
        line.failed = True
        if not line.pending and self.lines.erase(number):
            self.line_answers.push_back(LineAnswer(number, LINE_UNKNOWN if line.unknown else LINE_REFUSED))
            self.mailbox.get().bell.get().Ring()

    cdef void answer_line(self, const Reply& reply) noexcept nogil:
        cdef shared_ptr[Line] kept = self.lines[reply.tag]
        cdef Line* line = kept.get()
        line.pending -= 1
        if reply.status == ReplyStatus.kApplied and reply.ordinal == line.acknowledged + 1:
            line.acknowledged += 1
            self.line_answers.push_back(LineAnswer(reply.tag, reply.index))
        else:
            # Answers go by order, so a success after a failure cannot be told. Resent, each write gets its first result.
            line.unknown |= reply.status not in (ReplyStatus.kRefused, ReplyStatus.kOvertaken)
            line.failed = True
            line.order.get().Refuse()
        if line.failed:
            self.fail_line(reply.tag, line)

    cdef bint take_answers(self, string* calls, vector[LineAnswer]* lines) noexcept nogil:
        """Returns whether any request is still pending."""
        cdef vector[Reply] replies = self.mailbox.get().Take()
        cdef size_t k
        for k in range(replies.size()):
            if not replies[k].ordinal:
                self.answer_call(replies[k], calls)
        with self.lock:
            for k in range(replies.size()):
                if replies[k].ordinal:
                    self.answer_line(replies[k])
            self.pending -= replies.size()
            calls.append(self.call_answers)
            self.call_answers.clear()
            lines.swap(self.line_answers)
            return self.pending > 0

    # For adapters in Python.

    def write(self, writes):
        cdef CCall call
        cdef shared_ptr[CRecordBatch] rows
        call.kind = kWrite
        for call.number, call.session, call.sequence, call.group, call.table, call.begins, batch in writes:
            batch_of(batch, &rows)
            with nogil:
                self.take_rows(call, rows, shared_ptr[CBuffer]())

    def flush(self):
        with nogil:
            self.commit()

    def wait(self):
        with nogil:
            self.mailbox.get().bell.get().Wait()

    def take_line_answers(self):
        cdef string calls
        cdef vector[LineAnswer] lines
        cdef bint pending = self.take_answers(&calls, &lines)
        return lines, pending

    def wake(self):
        self.mailbox.get().bell.get().Ring()

    def close(self):
        self.mailbox.get().Close()


cdef uint64_t leading_term(Replicator group) noexcept nogil:
    with group.log.lock:
        return group.term if group.leads() else 0


cdef vector[uint64_t] rights_needed(const ProposalData& entry, int64_t bytes_max) noexcept nogil:
    """For each part of a call its table, and whether it only reads that. Empty if Python must look at the payload."""
    cdef vector[uint64_t] rights
    cdef CResult[vector[ChangePart]] parts
    if entry.size() % kPayloadAlignment or not 0 < entry.size() <= (LEASE_BYTES_MAX if entry.kind == kLease else bytes_max):
        return rights
    if entry.kind == kLease:
        rights.push_back(2 * kLeases)
    elif entry.kind != kJoint:  # Some of its steps are for leaders only.
        parts = PartsOf(entry.kind, 0, entry.payload)
        if parts.ok():
            for part in parts.ValueOrDie():
                rights.push_back(2 * <uint64_t>part.table + part.is_condition())
    return rights
