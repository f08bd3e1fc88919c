"""The connection of a router to the node in its own process.

Entries go to the replicators on the thread that flushes. One thread calls `serve`, which delivers the replies.

Invariant: entries are submitted in the order in which they were sent, whichever threads flush.
"""

cdef extern from "threads/send_mode.hpp" namespace "marble":
    const int kWaits, kMayBlock, kNeverBlocks


cdef extern from "node/row_entries.hpp" namespace "marble" nogil:
    cdef cppclass LocalWrite:
        Request request
        shared_ptr[CRecordBatch] rows
        void* replicator
        CStatus Encode()


# A thread that must not block leaves more than this to the connection's thread, which encodes it.
cdef int64_t ENCODED_INLINE_BYTES_MAX = 1 << 20


@cython.final
cdef class LocalConnection:
    cdef Replicators host
    cdef int64_t entry_bytes_max
    cdef object too_large
    cdef shared_ptr[Mailbox] mailbox
    cdef dict entries  # In flight, by tag.
    cdef deque[Reply] replies  # Taken from the mailbox, and not delivered yet.
    cdef uint64_t last_tag
    cdef bint closed
    cdef cython.pymutex lock  # Guards the following.
    cdef vector[LocalWrite] outbox
    cdef int64_t outbox_bytes
    cdef bint submitting

    def __cinit__(self, Replicators host not None, int64_t entry_bytes_max, too_large):
        self.host, self.entry_bytes_max, self.too_large, self.entries = host, entry_bytes_max, too_large, {}
        self.mailbox = make_shared[Mailbox]()
        self.mailbox.get().bell, self.mailbox.get().resends = make_shared[Bell](), True

    def serve(self):
        while not self.closed:
            with nogil:
                self.mailbox.get().bell.get().Wait()
            self.deliver(False)
            self.flush(kMayBlock)

    def close(self):
        self.closed = True
        self.mailbox.get().bell.get().Ring()

    cdef int add(self, entry, LocalWrite* write, int64_t nbytes) except -1:
        self.last_tag += 1
        write.request.tag, write.request.mailbox = self.last_tag, self.mailbox
        self.entries[write.request.tag] = entry
        with self.lock:
            self.outbox.push_back(write[0])
            self.outbox_bytes += nbytes
        return 0

    cdef int flush(self, int mode) except -1:
        cdef Groups groups
        with self.lock:
            if self.submitting or self.outbox.empty():
                return 0
            if mode == kNeverBlocks and self.outbox_bytes > ENCODED_INLINE_BYTES_MAX:
                self.mailbox.get().bell.get().Ring()
                return 0
            self.submitting = True
        with nogil:
            self.submit_outbox(&groups)
            if mode == kWaits and all_are_alone(groups):
                # A small sync takes less time than two context switches, and so does taking the reply here.
                self.mailbox.get().Attend(True)
                write_logs(self.host, groups, False)
                self.mailbox.get().Attend(False)
            else:
                # With peers the caller's timeout must hold on a hung disk, and the sync overlaps with the sending.
                for group in groups:
                    self.host.sync_soon(<Replicator>group)
                flush(groups, ANY_THREAD)
        return self.deliver(True) if mode == kWaits else 0

    cdef void submit_outbox(self, Groups* groups) noexcept nogil:
        cdef vector[LocalWrite] writes
        cdef LocalWrite* write
        cdef CStatus status
        cdef size_t k
        while True:
            writes.clear()
            with self.lock:
                writes.swap(self.outbox)
                self.outbox_bytes, self.submitting = 0, not writes.empty()
            if writes.empty():
                return
            for k in range(writes.size()):
                write = &writes[k]
                status = write.Encode()
                if status.ok() and write.request.entry.size() <= self.entry_bytes_max:
                    add_group(groups, <PyObject*>write.replicator)
                    submit(<Replicator>write.replicator, &write.request)
                else:
                    self.refuse(&write.request, status)

    cdef void refuse(self, Request* request, const CStatus& status) noexcept with gil:
        try:
            raise_status(status)
            raise self.too_large(request.entry.size(), self.entry_bytes_max)
        except Exception as error:
            refuse_request(request, KeepObject(error))

    cdef int deliver(self, bint quietly) except -1:
        """Answers entries. `quietly`: on a caller's thread, where Ctrl-C could cut other callers' callbacks short."""
        cdef Reply reply
        for reply in self.mailbox.get().Take():
            self.replies.push_back(reply)
        answered = []
        while not self.replies.empty():
            reply = self.replies.front()
            entry = self.entries[reply.tag]
            if quietly and not (reply.status == ReplyStatus.kApplied and entry.is_quiet):
                self.mailbox.get().bell.get().Ring()
                break
            self.replies.pop_front()
            del self.entries[reply.tag]
            answered.append(entry)
            entry.answer(reply.index, reply.value, None if reply.status == ReplyStatus.kApplied else error_of(reply))
        if answered:
            flush_answered(answered)
        return 0


@cython.final
cdef class LocalLink:
    cdef LocalConnection connection
    cdef Replicator replicator
    cdef shared_ptr[WriteOrder] order
    cdef uint64_t term, catalog_version
    cdef object check
    cdef dict rows_max  # By table id, for the tables that `check` has accepted in this version of the catalog.

    def __cinit__(self, LocalConnection connection not None, Replicator replicator not None, uint64_t term, bint ordered, check):
        self.connection, self.replicator, self.term, self.check, self.rows_max = connection, replicator, term, check, {}
        if ordered:
            self.order = make_shared[WriteOrder]()

    def send(self, entry, uint8_t kind, table_id, uint64_t session, uint64_t sequence, data):
        cdef LocalWrite write
        cdef int64_t rows = 0, nbytes
        if not self.replicator.running:
            return Resend("the group does not run at this node")
        if kind == kWrite or kind == kDelete:
            write.rows, write.request.entry.table = unwrap_batch(data).ValueOrDie(), table_id
            rows, nbytes = write.rows.get().num_rows() if kind == kWrite else 0, BytesOfBuffers(write.rows.get()[0])
        else:
            write.request.entry.payload = unwrap_buffer(data).ValueOrDie()
            nbytes = write.request.entry.size()
        if self.catalog_version != self.replicator.catalog_version:
            self.catalog_version, self.rows_max = self.replicator.catalog_version, {}
        if table_id and rows > self.rows_max.get(table_id, -1):
            try:
                self.rows_max[table_id] = self.check(table_id, rows)
            except MarbleError as refusal:
                return refusal
        write.replicator, write.request.order, write.request.term = <void*>self.replicator, self.order, self.term
        write.request.entry.kind, write.request.entry.session, write.request.entry.sequence = kind, session, sequence
        self.connection.add(entry, &write, nbytes)

    def flush(self, int mode):
        self.connection.flush(mode)


cdef bint is_sole_member(Replicator group) noexcept nogil:
    with group.log.lock:
        return group.members.size() == 1


cdef bint all_are_alone(const Groups& groups) noexcept nogil:
    cdef size_t k
    for k in range(groups.size()):
        if not is_sole_member(<Replicator>groups[k]):
            return False
    return not groups.empty()
