"""Python's side of clients' streams that need it seldom: ``client_calls.hpp`` and ``partition_writes.hpp``, which say who may do what, and when.

Ownership: a stream keeps its `owner`. Whoever serves it keeps the replicators that the owner names until it has ended.
Thread safety: `serve` belongs to one thread, `stop` to any.
"""


cdef extern from "net/replication/partition_writes.hpp" namespace "marble" nogil:
    const uint64_t kRefused, kUnknown
    const uint32_t kAwaitLease

    cdef cppclass CPartWrite "marble::PartWrite":
        uint64_t session, sequence
        uint32_t group, table

    cdef cppclass CSlowWrite "marble::SlowWrite":
        CPartWrite place
        uint32_t kind
        shared_ptr[CRecordBatch] rows
        uint64_t term

    cdef cppclass COpenedLine "marble::OpenedLine":
        CReplicator* group
        CClientTable table
        uint64_t used_us

    cdef cppclass CLineCallbacks "marble::LineCallbacks":
        void* self
        COpenedLine (*open)(void* self, const CPartWrite& asked, uint32_t kind) noexcept
        vector[uint64_t] (*write)(void* self, const vector[CSlowWrite]& writes) noexcept

    cdef cppclass CPartitionWrites "marble::PartitionWrites":
        CPartitionWrites(CLineCallbacks callbacks)
        CStatus Serve(CStreamReader* reader, CStreamWriter* writer)
        void Stop()


cdef extern from "net/replication/client_calls.hpp" namespace "marble" nogil:
    cdef cppclass CKeyRange "marble::KeyRange":
        string lower
        optional[string] upper

    cdef cppclass CPresentTable "marble::PresentTable":
        cbool known
        uint64_t index
        shared_ptr[CLsmReader] reader
        CKeyRange keys
        int ttl_column
        int64_t expired_until

    cdef cppclass CReadAnswer "marble::ReadAnswer":
        uint32_t outcome
        uint64_t index
        shared_ptr[CBuffer] payload

    cdef cppclass CCall "marble::Call":
        uint64_t number, session, sequence
        uint32_t group, table, kind

    cdef cppclass CReadCallbacks "marble::ReadCallbacks":
        void* self
        CReplicator* (*open)(void* self, uint32_t group, uint32_t table) noexcept
        CPresentTable (*present)(void* self, uint32_t group, uint32_t table, uint64_t index) noexcept
        CReadAnswer (*read)(void* self, const CCall& call, const CBuffer& payload, uint64_t index) noexcept

    cdef cppclass CCallsCallbacks "marble::CallsCallbacks":
        void* self
        COpenedLine (*open_changed)(void* self, const CPartWrite& asked, uint32_t kind) noexcept
        void (*take)(void* self, const vector[pair[CCall, shared_ptr[CBuffer]]]& calls) noexcept

    cdef cppclass CClientCalls "marble::ClientCalls":
        CClientCalls(CCallsCallbacks callbacks, CLineCallbacks lines, CReadCallbacks reads)
        CStatus Serve(CStreamReader* reader, CStreamWriter* writer)
        void Tell(const CCallAnswer& answer, string_view payload)
        void TellChanges(const CCallAnswer& answer, shared_ptr[CBuffer] payload)
        int64_t unsent_bytes()
        void Stop()

    const uint32_t kGet, kScan, kDefinition, kIndexScan

    CStatus ReadKeys(const CBuffer& payload, vector[string]* keys)
    cbool ReadScan(const CBuffer& payload, CScanOptions* options)
    CStatus ScanSmall(const CLsmReader& reader, CScanOptions options, shared_ptr[CRecordBatch]* rows)
    CReadAnswer AnswerWith(uint64_t index, const shared_ptr[CRecordBatch]& rows)
    shared_ptr[CBuffer] BufferOf "arrow::Buffer::FromString"(string text)


REFUSED, UNKNOWN = kRefused, kUnknown
AWAIT_LEASE = kAwaitLease


cdef class _ClientStream:
    """What asks its `owner`."""

    cdef readonly object owner


cdef COpenedLine on_open(void* self, const CPartWrite& asked, uint32_t kind) noexcept with gil:
    return opened_line((<_ClientStream>self).owner.open_line(asked.group, asked.table, asked.session, kind), asked.session)


cdef COpenedLine on_open_changed(void* self, const CPartWrite& asked, uint32_t kind) noexcept with gil:
    return opened_line((<_ClientStream>self).owner.open_changed(asked.group, asked.table, asked.session, kind), asked.session)


cdef COpenedLine opened_line(found, uint64_t session) except *:
    cdef COpenedLine opened
    if found is not None:
        replicator, table, entry_bytes_max, known_at, sequence, used_us, term = found
        opened.group = (<Replicator?>replicator).core.get()
        if table is not None:
            opened.table.table = (<PlainTable?>table).core
        opened.table.entry_bytes_max, opened.table.known_at = entry_bytes_max, known_at
        opened.table.session, opened.table.sequence, opened.table.term = session, sequence, term
        opened.used_us = used_us
    return opened


cdef vector[uint64_t] on_write(void* self, const vector[CSlowWrite]& writes) noexcept with gil:
    cdef vector[uint64_t] indexes
    cdef size_t i
    asked = []
    for i in range(writes.size()):
        asked.append((writes[i].kind, writes[i].place.group, writes[i].place.table, writes[i].place.session, writes[i].place.sequence,
                      wrap_batch(writes[i].rows), writes[i].term))
    for index in (<_ClientStream>self).owner.write(asked):
        indexes.push_back(index)
    indexes.resize(writes.size(), kUnknown)
    return indexes


@cython.final
cdef class PartitionWrites(_ClientStream):
    """One client's stream of writes into many partitions."""

    cdef unique_ptr[CPartitionWrites] core

    def __cinit__(self, owner not None):
        cdef CLineCallbacks callbacks
        callbacks.self = <void*>self
        callbacks.open, callbacks.write = on_open, on_write
        self.owner = owner
        self.core.reset(new CPartitionWrites(callbacks))

    def serve(self, _MetadataRecordBatchReader reader not None, _CRecordBatchWriter writer not None):
        cdef CStatus status
        with nogil:
            status = self.core.get().Serve(reader.reader.get(), MetadataWriterOf(writer.writer).get())
        raise_status(status)

    def stop(self):
        self.core.get().Stop()


cdef CReplicator* on_open_table(void* self, uint32_t group, uint32_t table) noexcept with gil:
    replicator = (<ClientCalls>self).owner.open(group, table)
    if replicator is None:
        return NULL
    return (<Replicator?>replicator).core.get()


cdef CPresentTable on_present(void* self, uint32_t group, uint32_t table, uint64_t index) noexcept with gil:
    cdef CPresentTable present
    found = (<ClientCalls>self).owner.present(group, table, index)
    if found is not None:
        present.known = True
        present.index, reader, present.keys.lower, upper, present.ttl_column, present.expired_until = found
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
    return AnswerWith(found[1], rows)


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
cdef class ClientCalls(_ClientStream):
    """All small calls of one client."""

    cdef unique_ptr[CClientCalls] core

    def __cinit__(self, owner not None):
        cdef CCallsCallbacks callbacks
        cdef CLineCallbacks lines
        cdef CReadCallbacks reads
        callbacks.self = lines.self = reads.self = <void*>self
        lines.open, lines.write = on_open, on_write
        reads.open, reads.present, reads.read = on_open_table, on_present, on_read
        callbacks.open_changed, callbacks.take = on_open_changed, on_take
        self.owner = owner
        self.core.reset(new CClientCalls(callbacks, lines, reads))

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
