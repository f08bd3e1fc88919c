"""The writes of one client's stream, in the two forms of docs/reference/flight.md.

A call gets its own answer. Calls that name the same queue take effect in order. Row writes and deletes without a queue
come in lines: each write is acknowledged in order, and the line ends with one last answer when a write fails.

Thread safety: one thread takes requests, and one takes answers.

Invariants:
1. After a write of a queue or line was refused before the log, no later one of it enters the log.
2. A line ends as refused only if no write without an acknowledgement had any effect.
3. A line takes only writes with the group, table and kind of its first one, for which the rights were checked.
"""

cdef extern from "node/client_calls.hpp" namespace "marble" nogil:
    const uint64_t LINE_REFUSED "marble::kRefused"
    const uint64_t LINE_UNKNOWN "marble::kUnknown"
    const uint32_t kDone, kElsewhere, kFailed, ANSWER_WRITTEN "marble::kWritten", kAwaitLease, kLeases
    const int64_t kPayloadAlignment

    cdef cppclass CCall "marble::Call":
        uint64_t number, session, sequence, begins, queue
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


cdef cppclass Target:  # A table that the client may write into, or delete from.
    PyObject* replicator
    uint64_t catalog_version
    CPlainTable table


cdef cppclass Queue:
    uint64_t id, term
    shared_ptr[WriteOrder] order


cdef cppclass Line:
    uint32_t group, table_id, kind
    shared_ptr[WriteOrder] order
    uint64_t term, submitted, acknowledged, pending
    bint failed, unknown


ctypedef pair[uint32_t, uint64_t] TableKey
ctypedef pair[uint64_t, uint64_t] LineAnswer

# Writing less takes hardly longer than waking the sync thread. Above it, the next message is read during the sync.
cdef int64_t SYNC_THREAD_BYTES_MIN = 64 << 10
cdef size_t RIGHTS_MAX = 4096
# A term that no leader has, so that the engine refuses the write and names the leader.
cdef uint64_t NO_TERM = INT64_MAX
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
    cdef map[TableKey, PyObject*] rights  # By group, and by table and access.
    cdef map[TableKey, Target] targets  # By group, and by table and kind.
    cdef map[uint32_t, Queue] queues  # The present one of each group, until it has a refusal.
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
        cdef Request request
        cdef Queue* queue = self.find_queue(call) if call.queue else NULL
        if call.queue and queue == NULL:
            self.refuse_call(call.number, kElsewhere, string())
            return
        cdef PyObject* group = self.check_call(call, payload, &request.entry)
        if group == NULL:
            if queue != NULL:
                self.queues.erase(call.group)
            return
        if queue != NULL:
            # Writes in flight together must share a term, or an earlier one could be lost and a later one applied.
            queue.term = queue.term or leading_term(<Replicator>group) or NO_TERM
            request.term, request.order = queue.term, queue.order
        with self.lock:
            self.pending += 1
        self.submit(group, call, &request)

    cdef Queue* find_queue(self, const CCall& call) noexcept nogil:
        """NULL if it has had a refusal."""
        cdef Queue* queue
        if call.begins != 1 and not self.queues.count(call.group):
            return NULL
        queue = &self.queues[call.group]
        if call.begins == 1:
            queue.id, queue.term, queue.order = call.queue, 0, make_shared[WriteOrder]()
        return queue if queue.id == call.queue else NULL

    cdef PyObject* check_call(self, const CCall& call, const shared_ptr[CBuffer]& payload, ProposalData* entry) noexcept nogil:
        """Makes the `entry` of a call, and returns its group. NULL: the call was refused."""
        cdef PyObject* group = NULL
        cdef vector[uint64_t] needed
        cdef bint has_rows = call.kind == kWrite or call.kind == kDelete
        if has_rows and (group := self.check_rows(call, shared_ptr[CRecordBatch](), payload, entry)) != NULL:
            return group
        cdef CResult[shared_ptr[CBuffer]] aligned = CopyAligned(payload.get()[0])
        if not aligned.ok():
            self.host.fail(aligned.status())
            return NULL
        entry.kind, entry.table, entry.payload = call.kind, call.table if has_rows else 0, aligned.ValueOrDie()
        if not has_rows:
            needed = rights_needed(entry[0], self.entry_bytes_max)
        for right in needed:
            if not self.rights.count(TableKey(call.group, right)):
                return self.authorize(call, entry, needed)
            group = self.rights[TableKey(call.group, right)]
        return group if group != NULL else self.authorize(call, entry, needed)

    cdef PyObject* authorize(self, const CCall& call, ProposalData* entry, const vector[uint64_t]& needed) noexcept with gil:
        """Lets Python check a call and word its refusal, and remembers the rights that this has proved."""
        cdef size_t k
        try:
            replicator, payload = self.owner.check_call(call.kind, call.group, entry.table, wrap_buffer(entry.payload))
            entry.payload = Proposal(call.kind, entry.table, payload).value.payload
        except Exception as error:
            self.refuse_call(call.number, kFailed, self.owner.explain(error))
            return NULL
        if self.rights.size() >= RIGHTS_MAX:
            self.rights.clear()
        for k in range(needed.size()):
            self.rights[TableKey(call.group, needed[k])] = <PyObject*>replicator
        return pointer_to(replicator)

    cdef void refuse_call(self, uint64_t number, uint32_t outcome, string why) noexcept nogil:
        cdef CCallAnswer refusal
        refusal.number, refusal.outcome = number, outcome
        with self.lock:
            AppendCall(refusal, string_view(why.data(), why.size()), &self.call_answers)
        self.mailbox.get().bell.get().Ring()

    cdef PyObject* check_rows(
        self, const CCall& call, shared_ptr[CRecordBatch] rows, const shared_ptr[CBuffer]& payload, ProposalData* entry
    ) noexcept nogil:
        """Makes the `entry` of a write or delete from its `rows` or their `payload`. Returns its group; NULL if it is invalid."""
        cdef CResult[shared_ptr[CRecordBatch]] decoded
        cdef TableKey key = TableKey(call.group, 2 * <uint64_t>call.table + (call.kind == kDelete))
        cdef Target* target = &self.targets[key] if self.targets.count(key) else NULL
        if target == NULL or target.catalog_version != (<Replicator>target.replicator).catalog_version:
            target = self.look_up_target(call, key)
        if target == NULL:
            return NULL
        if rows.get() == NULL:
            decoded = DecodePayload(payload, target.table.schema)
            if not decoded.ok():
                return NULL
            rows = decoded.ValueOrDie()
        return target.replicator if EncodeRows(target.table, rows, self.entry_bytes_max, entry) else NULL

    cdef Target* look_up_target(self, const CCall& call, TableKey key) noexcept with gil:
        self.targets.erase(key)
        if (found := self.owner.find_target(call.group, call.table, call.kind)) is None:
            return NULL
        if self.targets.size() >= RIGHTS_MAX:
            self.targets.clear()
        cdef Target* target = &self.targets[key]
        replicator, target.catalog_version, table = found
        target.replicator, target.table = pointer_to(replicator), (<PlainTable?>table).core
        return target

    cdef void answer_call(self, const Reply& reply, string* answers) noexcept nogil:
        cdef CCallAnswer answer
        cdef string why
        answer.number, answer.index, answer.value, answer.outcome = reply.tag, reply.index, reply.value, kDone
        if reply.status == ReplyStatus.kOutOfOrder:
            answer.outcome = kElsewhere
        elif reply.status != ReplyStatus.kApplied:
            answer.outcome = kFailed
            with gil:
                why = self.owner.explain(error_of(reply))
        AppendCall(answer, string_view(why.data(), why.size()), answers)

    # Lines.

    cdef void take_rows(self, const CCall& call, shared_ptr[CRecordBatch] rows, const shared_ptr[CBuffer]& payload) noexcept nogil:
        """Takes the next write of the line ``call.number``: its `rows`, or their `payload`."""
        cdef shared_ptr[Line] kept = self.find_line(call)
        cdef Line* line = kept.get()
        cdef Request request
        if line == NULL:
            return
        cdef bint same = call.group == line.group and call.table == line.table_id and call.kind == line.kind
        cdef PyObject* group = self.check_rows(call, rows, payload, &request.entry) if same else NULL
        cdef uint64_t term = 0 if group == NULL else leading_term(<Replicator>group)
        with self.lock:
            if not term or line.failed:
                self.fail_line(call.number, line)
                return
            if not line.pending:
                line.term = term
            line.submitted += 1
            line.pending += 1
            self.pending += 1
            request.term, request.order, request.ordinal = line.term, line.order, line.submitted
        self.submit(group, call, &request)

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
        with self.lock:
            self.lines[call.number] = kept
        return kept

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
        if self.owner.find_target(line.get().group, line.get().table_id, line.get().kind) is None:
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
            line.unknown |= reply.status not in (ReplyStatus.kRefused, ReplyStatus.kOvertaken, ReplyStatus.kOutOfOrder)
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

    def call(self, number, queue, begins, session, sequence, group, table, kind, payload):
        cdef CCall call
        call.number, call.queue, call.begins, call.session, call.sequence = number, queue, begins, session, sequence
        call.group, call.table, call.kind = group, table, kind
        cdef shared_ptr[CBuffer] body = unwrap_buffer(payload).ValueOrDie()
        with nogil:
            self.take_call(call, body)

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

    def take_call_answers(self):
        cdef string calls
        cdef vector[LineAnswer] lines
        cdef bint pending = self.take_answers(&calls, &lines)
        return <bytes>calls, pending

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
