"""Carries out what follows from an event: send, write, apply, reply. Runs on the event's thread, with no lock held.

Groups that are flushed together share a message to each peer, and a sync.

Invariant: after a flush, all that is left to do has a thread: one that is already writing or applying, the sync thread,
or the engine, which is notified.
"""

cdef enum Flusher:
    ANY_THREAD
    WRITER  # It calls `write_logs` next.
    ENGINE  # It holds the GIL, and looks for remaining work by itself.

# Committing threads apply at most so much between two turns of the engine, which keeps the memory limit.
cdef uint64_t INLINE_BYTES_MAX = 256 << 10
cdef int INLINE_RUNS_MAX = 4


cdef void flush(const Groups& groups, Flusher flusher) noexcept nogil:
    cdef vector[ChannelRef] channels
    cdef PyThreadState* released
    cdef size_t k
    for k in range(groups.size()):
        enqueue_messages(<Replicator>groups[k], &channels)
    if flusher != ENGINE:
        send(channels)
        apply_groups(groups)
    elif not channels.empty():
        # Only then does the engine release the GIL: in a busy process it would wait long to get it back.
        released = PyEval_SaveThread()
        send(channels)
        PyEval_RestoreThread(released)
    for k in range(groups.size()):
        delegate(<Replicator>groups[k], flusher)


cdef void send(const vector[ChannelRef]& channels) noexcept nogil:
    cdef size_t k
    for k in range(channels.size()):
        channels[k].get().Flush()


cdef void enqueue(Replicator self, ChannelRef channel, const RaftMessage& message, vector[ChannelRef]* used) noexcept nogil:
    cdef PeerMessage out
    out.head = WireMessage(
        self.group, message.kind, kReject if message.reject else 0, 0, message.term, message.log_index, message.log_term,
        message.commit, message.reject_hint, message.context,
    )
    if message.count:
        out.rows = self.buffer.read(message.log_index + 1, message.log_index + 1 + message.count)
    channel.get().Enqueue(out)
    self.host.count_messages(message.peer, 1, 0)
    if find(used.begin(), used.end(), channel) == used.end():
        used.push_back(channel)


cdef void enqueue_appends(Replicator self, Progress peer, vector[ChannelRef]* used) noexcept nogil:
    cdef RaftMessage message
    while self.wants_append(peer) and peer.streamed and self.next_append(peer, UINT64_MAX, &message):
        enqueue(self, self.streams[peer.node], message, used)


cdef void enqueue_messages(Replicator self, vector[ChannelRef]* used) noexcept nogil:
    cdef DeferredWakeups unused
    cdef RaftMessage message
    cdef ChannelRef channel
    cdef PyObject* member
    with self.log.lock:
        self.seal()
        if self.seen_commit != self.log.commit_index:
            self.seen_commit, self.committed_at = self.log.commit_index, SteadySeconds()
        for member in self.members:
            enqueue_appends(self, <Progress>member, used)
        while self.next_message(&message):
            channel = self.channel_for(message)
            if channel.get() == NULL:
                self.unsent.push_back(message)
            else:
                enqueue(self, channel, message, used)
        self.retries_reads = False
        complete_reads(self)


cdef EntriesRef begin_inline_apply(Replicator self) noexcept nogil:
    """The entries that this thread is to apply now, because a write waits for them; null if there are none."""
    cdef uint64_t first, end
    cdef EntriesRef entries
    with self.log.lock:
        first, end = self.log.applied_index + 1, min(self.log.applicable(), self.inline_limit) + 1
        if self.applying or self.engine_applies or self.writes.empty() or first >= end or first < self.buffer.first():
            return entries
        if self.inline_bytes + self.log.size_of(first, end) > INLINE_BYTES_MAX:
            return entries
        entries = self.buffer.read(first, end)
        self.applying = entries.get() != NULL
    return entries


cdef void apply_groups(const Groups& groups) noexcept nogil:
    cdef size_t k
    for k in range(groups.size()):
        for _ in range(INLINE_RUNS_MAX):
            if not apply_inline(<Replicator>groups[k]):
                break


cdef bint apply_inline(Replicator self) noexcept nogil:
    cdef EntriesRef entries = begin_inline_apply(self)
    cdef vector[EntryResult] results
    if entries.get() == NULL:
        return False
    self.applier.apply(entries, &results)
    if self.observer is not None and not results.empty():
        observe(self, entries, results)
    end_inline_apply(self, entries.get().rows, results)
    return True


cdef void observe(Replicator self, const EntriesRef& entries, const vector[EntryResult]& results) noexcept with gil:
    cdef vector[EntryResult] copied = results
    try:
        self.observer(wrap_batch(entries.get().Batch()), [(result.value, result.first_index) for result in copied])
    except BaseException as error:
        self.host.owner.failed(error)


cdef void end_inline_apply(Replicator self, size_t count, const vector[EntryResult]& results) noexcept nogil:
    """The engine applies those of the `count` entries that have no result: they need Python."""
    cdef DeferredWakeups unused
    cdef vector[Reply] replies
    cdef uint64_t first
    cdef size_t k
    replies.resize(results.size())
    for k in range(results.size()):
        replies[k].index, replies[k].value = results[k].first_index, results[k].value
    with self.log.lock:
        first = self.log.applied_index + 1
        self.log.applied_index += results.size()
        self.inline_entries += results.size()
        self.inline_total += results.size()
        self.inline_bytes += self.log.size_of(first, first + results.size())
        self.applying = False
        self.engine_applies |= results.size() < count
        complete_writes(self, first, replies)
        complete_reads(self)


cdef void delegate(Replicator self, Flusher flusher) noexcept nogil:
    cdef bint notifies = False, failed = False
    with self.log.lock:
        self.trim()
        failed = not self.buffer.failure.ok()
        if flusher != ENGINE:
            notifies = self.needs_engine()
        if flusher == ANY_THREAD and self.may_write():
            notifies |= not self.host.sync_soon(self)
    if failed:
        self.host.fail(self.buffer.failure)
    if notifies:
        self.notify()


cdef struct GroupWrites:
    Groups groups
    vector[vector[EntryRun]] runs
    vector[CResult[WriteOutcome]] outcomes


cdef bint write_logs(Replicators host, const Groups& groups, bint waits) noexcept nogil:
    """Writes and syncs what `groups` have, and flushes them. `waits`: for space on the disk. False if the disk failed."""
    cdef GroupWrites writes
    cdef size_t k
    for k in range(groups.size()):
        begin_write(<Replicator>groups[k], &writes)
    if not run_writes(host, &writes, waits):
        return False
    end_writes(writes)
    flush(groups, ANY_THREAD)
    return True


cdef void begin_write(Replicator self, GroupWrites* writes) noexcept nogil:
    with self.log.lock:
        self.seal()
        if self.may_write() and self.buffer.failure.ok():
            writes.groups.push_back(<PyObject*>self)
            writes.runs.push_back(self.buffer.next_write(self.log.written_index + 1))
            self.log.start_write(writes.runs.back().back().end - 1)
            self.host.has_written = True


cdef bint run_writes(Replicators host, GroupWrites* writes, bint waits) noexcept nogil:
    cdef LogWriter* writer = <LogWriter*>host.appender.core.get()
    cdef uint64_t segment = writer.segment()
    cdef size_t k
    if not writes.runs.empty():
        writes.outcomes = writer.WriteEach(writes.runs, waits)
    for k in range(writes.outcomes.size()):
        while waits and writes.outcomes[k].ok() and writes.outcomes[k].ValueOrDie() == WriteOutcome.kFull:
            if not host.roll(segment):
                return False
            segment = writer.segment()
            writes.outcomes[k] = writer.Write(writes.runs[k], True)
        if not writes.outcomes[k].ok():
            host.fail(writes.outcomes[k].status())
            return False
    return True


cdef void end_writes(GroupWrites& writes) noexcept nogil:
    cdef size_t k
    for k in range(writes.groups.size()):
        end_write(<Replicator>writes.groups[k], writes.outcomes[k].ValueOrDie() == WriteOutcome.kWritten)


cdef void end_write(Replicator self, bint durable) noexcept nogil:
    with self.log.lock:
        self.finish_write(durable)


@cython.final
cdef class LogWrite:
    cdef Replicators host
    cdef GroupWrites writes

    def __cinit__(self, Replicators host not None, replicators):
        self.host = host
        for replicator in replicators:
            begin_write(<Replicator?>replicator, &self.writes)

    @property
    def entries(self):
        return [wrap_batch(run.rows.get().Batch()) for runs in self.writes.runs for run in runs]

    def run(self):
        return run_writes(self.host, &self.writes, True)

    def finish(self):
        end_writes(self.writes)
        flush(self.writes.groups, ANY_THREAD)
