"""Binds ``client_calls.hpp``, a client's request stream.

Thread safety: `serve` belongs to one thread, the rest to any.
"""


ctypedef void* GroupPointer
ctypedef pair[GroupPointer, Request] GroupRead


cdef extern from "node/client_calls.hpp" namespace "marble" nogil:
    cdef cppclass CKeyRange "marble::KeyRange":
        string lower
        optional[string] upper

    cdef cppclass CPresentTable "marble::PresentTable":
        cbool known
        uint64_t index, joint_index
        shared_ptr[CLsmReader] reader
        CKeyRange keys
        int ttl_column
        int64_t expired_until

    cdef cppclass CReadAnswer "marble::ReadAnswer":
        uint32_t outcome
        uint64_t index
        shared_ptr[CBuffer] payload

    cdef cppclass CReadCallbacks "marble::ReadCallbacks":
        void* self
        void (*confirm)(vector[GroupRead]* reads) noexcept
        void* (*open)(void* self, uint32_t group, uint32_t table) noexcept
        CPresentTable (*present)(void* self, uint32_t group, uint32_t table, uint64_t index) noexcept
        CReadAnswer (*read)(void* self, const CCall& call, const CBuffer& payload, uint64_t index) noexcept

    cdef cppclass CCallsCallbacks "marble::CallsCallbacks":
        void* self
        void (*write)(void* self, const CCall& call, const shared_ptr[CBuffer]& payload) noexcept
        void (*commit)(void* self) noexcept
        cbool (*answer_writes)(void* self, string* heads) noexcept
        void (*take)(void* self, const vector[pair[CCall, shared_ptr[CBuffer]]]& calls) noexcept

    cdef cppclass CClientCalls "marble::ClientCalls":
        CClientCalls(CCallsCallbacks callbacks, CReadCallbacks reads, shared_ptr[Mailbox] writes)
        CStatus Serve(CStreamReader* reader, CStreamWriter* writer)
        void Tell(const CCallAnswer& answer, string_view payload)
        void TellChanges(const CCallAnswer& answer, shared_ptr[CBuffer] payload)
        int64_t unsent_bytes()
        void Stop()

    const uint32_t kGet, kScan, kDefinition, kIndexScan

    CStatus ReadKeys(const CBuffer& payload, vector[string]* keys)
    cbool ReadScan(const CBuffer& payload, CScanOptions* options)
    CStatus ScanSmall(const CLsmReader& reader, CScanOptions options, shared_ptr[CRecordBatch]* rows)
    CReadAnswer AnswerWith(uint64_t index, uint64_t joint_index, const shared_ptr[CRecordBatch]& rows)
    shared_ptr[CBuffer] BufferOf "arrow::Buffer::FromString"(string text)


AWAIT_LEASE = kAwaitLease
REFUSED, UNKNOWN = LINE_REFUSED, LINE_UNKNOWN


cdef void on_write(void* self, const CCall& call, const shared_ptr[CBuffer]& payload) noexcept nogil:
    if (call.kind == kWrite or call.kind == kDelete) and not call.queue:
        (<ClientCalls>self).writes.take_rows(call, shared_ptr[CRecordBatch](), payload)
    else:
        (<ClientCalls>self).writes.take_call(call, payload)


cdef void on_commit(void* self) noexcept nogil:
    (<ClientCalls>self).writes.commit()


cdef cbool on_answer_writes(void* self, string* heads) noexcept nogil:
    cdef vector[LineAnswer] lines
    cdef CCallAnswer answer
    cdef bint pending = (<ClientCalls>self).writes.take_answers(heads, &lines)
    for line in lines:
        answer.number, answer.index, answer.outcome = line.first, line.second, ANSWER_WRITTEN
        AppendCall(answer, string_view(), heads)
    return pending


cdef void on_confirm(vector[GroupRead]* reads) noexcept nogil:
    cdef Groups groups
    cdef size_t k
    for k in range(reads.size()):
        groups.push_back(<PyObject*>reads.at(k).first)
        submit_read(<Replicator>groups.back(), &reads.at(k).second, True)
    flush(groups, ANY_THREAD)


cdef void* on_open_table(void* self, uint32_t group, uint32_t table) noexcept with gil:
    replicator = (<ClientCalls>self).owner.open(group, table)
    if replicator is None:
        return NULL
    return <void*><Replicator?>replicator


cdef CPresentTable on_present(void* self, uint32_t group, uint32_t table, uint64_t index) noexcept with gil:
    cdef CPresentTable present
    found = (<ClientCalls>self).owner.present(group, table, index)
    if found is not None:
        present.known = True
        present.index, present.joint_index, reader, present.keys.lower, upper, present.ttl_column, present.expired_until = found
        if reader is not None:
            present.reader = (<Reader?>reader).reader
        if upper is not None:
            present.keys.upper = <string>upper
    return present


cdef CReadAnswer on_read(void* self, const CCall& call, const CBuffer& payload, uint64_t index) noexcept with gil:
    cdef CReadAnswer answer
    cdef vector[string] keys
    cdef CScanOptions scan
    cdef shared_ptr[CRecordBatch] rows
    owner, found = (<ClientCalls>self).owner, None
    if call.kind == kDefinition:
        if (found := owner.definition(call.group, copy_of(payload).rstrip(b"\0"), index)) is not None:
            answer.outcome, answer.index, answer.payload = kDone, index, BufferOf(found + bytes(-len(found) % 8))
        return answer
    if call.kind == kGet and ReadKeys(payload, &keys).ok():
        found = owner.find(call.group, call.table, keys, index)
    elif call.kind == kScan and ReadScan(payload, &scan):
        asked = scan.columns, scan.lower, <bytes>scan.upper if scan.has_upper else None, scan.reverse, scan.limit
        found = owner.scan(call.group, call.table, asked, index)
    elif call.kind == kIndexScan:
        found = owner.scan_index(call.group, call.table, copy_of(payload).rstrip(b"\0"), index)
    if found is None:
        return answer
    if found[0] is not None:
        rows = unwrap_batch(found[0]).ValueOrDie()
    return AnswerWith(found[1], found[2], rows)


def scan_small(Reader reader not None, vector[int] columns, bytes lower not None, bytes upper, cbool reverse, uint64_t limit):
    cdef CScanOptions options
    cdef shared_ptr[CRecordBatch] rows
    cdef CStatus status
    options.columns, options.lower, options.reverse, options.limit = columns, lower, reverse, limit
    if upper is not None:
        options.has_upper, options.upper = True, upper
    with nogil:
        status = ScanSmall(reader.reader.get()[0], options, &rows)
    return wrap_batch(rows) if status.ok() and rows.get() != NULL else None


cdef void on_take(void* self, const vector[pair[CCall, shared_ptr[CBuffer]]]& calls) noexcept with gil:
    cdef size_t i
    taken = []
    for i in range(calls.size()):
        call = calls[i].first
        taken.append((call.number, call.kind, call.group, call.table, call.session, call.sequence, wrap_buffer(calls[i].second)))
    (<ClientCalls>self).owner.take(<ClientCalls>self, taken)


@cython.final
cdef class ClientCalls:
    cdef object owner
    cdef ClientWrites writes
    cdef unique_ptr[CClientCalls] core

    def __cinit__(self, ClientWrites writes not None, owner not None):
        cdef CCallsCallbacks callbacks
        cdef CReadCallbacks reads
        callbacks.self = reads.self = <void*>self
        callbacks.write, callbacks.commit, callbacks.answer_writes, callbacks.take = on_write, on_commit, on_answer_writes, on_take
        reads.confirm, reads.open, reads.present, reads.read = on_confirm, on_open_table, on_present, on_read
        self.owner, self.writes = owner, writes
        self.core.reset(new CClientCalls(callbacks, reads, writes.mailbox))

    def serve(self, _MetadataRecordBatchReader reader not None, _CRecordBatchWriter writer not None):
        cdef CStatus status
        with nogil:
            status = self.core.get().Serve(reader.reader.get(), MetadataWriterOf(writer.writer).get())
        raise_status(status)

    def done(self, uint64_t number, uint64_t index, int64_t value):
        cdef CCallAnswer answer
        answer.number, answer.index, answer.value, answer.outcome = number, index, value, kDone
        self.core.get().Tell(answer, string_view())

    def tell_changes(self, uint64_t number, uint32_t outcome, uint64_t index, payload not None):
        cdef CCallAnswer answer
        answer.number, answer.index, answer.value, answer.outcome = number, index, 0, outcome
        self.core.get().TellChanges(answer, unwrap_buffer(payload).ValueOrDie())

    @property
    def unsent_bytes(self):
        return self.core.get().unsent_bytes()

    def failed(self, uint64_t number, bytes why not None):
        cdef CCallAnswer answer
        answer.number, answer.index, answer.value, answer.outcome = number, 0, 0, kFailed
        self.core.get().Tell(answer, string_view(<const char*>why, len(why)))

    def stop(self):
        self.core.get().Stop()
