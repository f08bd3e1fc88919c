"""One Raft group at a node: its replication state, with payloads, streams to peers and waiting requests.

A replicator is created once for each group number and reopened when the group returns, because streams keep pointers to
it. Python methods belong to the engine thread unless the stub says otherwise.

Invariants:
1. Entries are written only when their term, and a snapshot before them, are durable.
2. One thread at a time writes the group's entries, and one at a time applies them.
3. A peer's entries are in flight on its stream or on the transport's link, never on both, so they arrive in order.
"""

# Messages in flight on a stream: one travels while one is synced, and the next entries are batched meanwhile.
cdef uint64_t STREAM_WINDOW = 2
# The most that is buffered for a slow peer, and for applying. Beyond it entries are read back from the log.
cdef int64_t LEADER_BUFFER_MAX = 32 << 20
cdef int64_t FOLLOWER_BUFFER_MAX = 1 << 20
# A follower applies at each tick, or once so many entries wait.
cdef uint64_t FOLLOWER_BATCH = 256
cdef uint32_t READ_LANE = 255
cdef uint64_t AWAKE = UINT64_MAX

# A pause between two readings of the clocks would skew this group's time against that of the node's other groups.
cdef int64_t CLOCK_READING_US_MAX = 100
cdef int CLOCK_READINGS_MAX = 8


cdef int64_t boot_time_us() noexcept nogil:
    """Also counts while the machine is suspended: a quiesced group is not told the time afterwards."""
    cdef timespec now
    clock_gettime(CLOCK_BOOTTIME, &now)
    return <int64_t>now.tv_sec * 1_000_000 + now.tv_nsec // 1000


@cython.final
cdef class Replicator(Replication):
    cdef readonly uint32_t group
    cdef uint32_t lane
    cdef readonly Replicators host
    cdef object driver
    cdef object notifier
    cdef bint running, notified
    cdef public bint paused
    cdef public uint64_t catalog_version
    cdef ObjectRef stop_error

    cdef EntryBuffer buffer
    cdef uint64_t time_us, time_ahead_us
    cdef map[uint32_t, ChannelRef] streams  # To followers.
    cdef ChannelRef ack_channel  # On which the last append arrived; null: the link.
    cdef map[uint32_t, ChannelRef] read_channels  # The same for each peer's last read request.
    cdef bint retries_reads

    cdef vector[Request] queued
    cdef deque[Request] writes, reads
    cdef uint64_t open_term, open_bytes_max
    cdef uint64_t seen_commit
    cdef double committed_at
    cdef shared_ptr[Mailbox] engine_mailbox
    cdef dict futures
    cdef uint64_t last_tag

    cdef Applier applier
    cdef public object observer
    cdef bint applying, engine_applies
    cdef uint64_t inline_limit, inline_entries, inline_bytes, inline_total

    cdef bint engine_waits
    cdef uint64_t quiesced_index, engine_mark

    def __cinit__(self, Replicators host not None, uint32_t group, uint32_t lane, notifier):
        self.host, self.group, self.lane, self.notifier = host, group, lane, notifier
        self.buffer = EntryBuffer()
        self.engine_mailbox = make_shared[Mailbox]()
        self.futures = {}
        self.stop_error = KeepObject(UnavailableError(f"group {group} does not run on this node"))

    def start(self, driver, Applier applier not None):
        self.driver, self.applier = driver, applier
        with self.log.lock:
            self.buffer.restart(self.log.last_index + 1)
            self.running, self.quiesced_index = True, AWAKE
            self.paused = self.applying = self.engine_applies = self.notified = False
            self.open_term = self.inline_limit = self.inline_entries = self.inline_bytes = 0

    def stop(self, error):
        cdef ObjectRef kept = KeepObject(error)
        self.follow(self.term, 0)
        with self.log.lock:
            self.running, self.inline_limit = False, 0
            kept, self.stop_error = self.stop_error, kept
            for k in range(self.queued.size()):
                refuse_request(&self.queued[k], self.stop_error)
            for k in range(self.writes.size()):
                answer(&self.writes[k], ReplyStatus.kStopped)
            for k in range(self.reads.size()):
                answer(&self.reads[k], ReplyStatus.kStopped)
            self.queued.clear()
            self.writes.clear()
            self.reads.clear()
            self.buffer.restart(self.log.last_index + 1)
        self.driver = None

    # Payloads.

    cdef uint64_t now_us(self) noexcept nogil:
        """The log's time, continued from what the engine last said."""
        return self.time_ahead_us + (boot_time_us() if self.host.has_clock else 0)

    cdef uint64_t append_data(self, const ProposalData& entry, uint64_t time_us) noexcept nogil:
        self.buffer.unsealed.push_back(UnsealedEntry(entry, self.term, time_us))
        if entry.kind == kJoint:
            self.open_term = 0  # Later writes may have to wait for the rows that it locks.
        return self.append_entry(entry.size(), entry.kind == kMembership)

    cdef void seal(self) noexcept nogil:
        self.buffer.seal(self.group, self.append_bytes_max)

    cdef void store(self, uint64_t first, void* payloads) noexcept nogil:
        if payloads == NULL:
            self.buffer.restart(first)
        else:
            self.seal()
            self.buffer.overwrite(first, (<EntriesRef*>payloads)[0])

    cdef void trim(self) noexcept nogil:
        cdef uint64_t durable_end = self.log.persisted_index + 1, needed = self.log.applied_index + 1
        cdef PyObject* member
        for member in self.members:
            if (<Progress>member).node != self.node and (<Progress>member).flow == REPLICATE:
                if (<Progress>member).next_index >= self.buffer.first():
                    needed = min(needed, (<Progress>member).next_index)
        self.buffer.forget(min(needed, durable_end), -1)
        self.buffer.forget(durable_end, LEADER_BUFFER_MAX if self.leads() else FOLLOWER_BUFFER_MAX)

    cdef bint may_write(self) noexcept nogil:
        return (
            self.running and self.log.written_index < self.log.last_index and self.log.writes.empty()
            and self.log.term_of(self.log.last_index) <= self.durable_term
            and self.log.persisted_index + 1 >= self.log.first_index
        )

    @property
    def needs_write(self):
        with self.log.lock:
            return self.may_write()

    def buffered(self, uint64_t first, uint64_t end):
        cdef EntriesRef rows
        with self.log.lock:
            self.seal()
            first = max(first, self.buffer.first())
            if first < end:
                rows = self.buffer.read(first, end)
        raise_status(self.buffer.failure)
        return None if rows.get() == NULL else wrap_batch(rows.get().Batch())

    def clip(self, uint64_t first, uint64_t end, uint64_t bytes_max):
        with self.log.lock:
            return self.log.entries.clip(first, end, bytes_max)

    def append_own(self, members):
        proposal, future = self.driver.own_entry(members)
        cdef ProposalData entry = (<Proposal?>proposal).value
        cdef uint64_t time_us = self.driver.time_us()
        if future is not None:
            return self.propose([(proposal, future, None)], time_us)
        with self.log.lock:
            return self.append_data(entry, time_us)

    # Peers.

    cdef void route(self, Progress peer) noexcept nogil:
        if peer.flow != REPLICATE or peer.node == self.node:
            return
        if peer.next_index < self.log.first_index:
            peer.streamed = False  # It needs a snapshot.
            return
        if peer.streamed and self.streams[peer.node].get().broken():
            peer.streamed = False
            if not peer.inflight.empty():
                peer.become_probe()
                peer.append_due = True
                return
        cdef bint streams = peer.next_index >= self.buffer.first()
        if streams and not peer.streamed:
            self.streams[peer.node] = self.host.channel(peer.node, self.lane)
            streams = self.streams[peer.node].get() != NULL
        if peer.inflight.empty():
            peer.streamed = streams
        peer.window = 0 if streams != peer.streamed else STREAM_WINDOW if streams else self.inflight_messages_max

    cdef ChannelRef channel_for(self, const RaftMessage& message) noexcept nogil:
        """The stream for a message without entries; null if it is to take the link."""
        cdef ChannelRef channel
        if message.kind == APPEND_ENTRIES_RESPONSE:
            channel = self.ack_channel
        elif message.kind == CONFIRM_RESPONSE or message.kind == READ_INDEX_RESPONSE:
            channel = self.read_channels[message.peer]
        elif not self.retries_reads:
            channel = self.host.channel(message.peer, READ_LANE)
        return ChannelRef() if channel.get() == NULL or channel.get().broken() else channel

    cdef void retry_round(self) noexcept nogil:
        Replication.retry_round(self)
        self.retries_reads = True  # The stream may be dropping messages.

    cdef void resend_round(self) noexcept nogil:
        with self.log.lock:
            self.retry_round()

    cdef void collect(self) noexcept nogil:
        """`flush` has collected the messages, so the engine only notes how much it has seen."""
        self.engine_mark = self.mark()

    cdef bint receive(self, uint32_t sender, const PeerMessage& received, const ChannelRef& channel) noexcept nogil:
        """Steps a message from a stream, without the lock. False: the engine must see it."""
        cdef RaftMessage message = message_of(received.head, sender)
        cdef NewEntries entries
        if not describe_entries(received, &entries):
            return False
        with self.log.lock:
            if not self.running or self.paused or self.handle(message, &entries) != STEPPED:
                return False
            if message.kind == APPEND_ENTRIES:
                self.ack_channel = channel
            elif message.kind == CONFIRM or message.kind == READ_INDEX:
                self.read_channels[sender] = channel
        return True

    def step(self, message, rows=None):
        cdef EntriesRef entries
        cdef uint8_t kind = message.kind
        cdef uint32_t sender = message.sender
        if rows is not None:
            entries = entries_of(rows)
        with self.log.lock:
            if kind == APPEND_ENTRIES:
                self.ack_channel.reset()
            elif kind == CONFIRM or kind == READ_INDEX:
                self.read_channels.erase(sender)
        self.handle_python(message, &entries)

    def on_snapshot(self, uint64_t index, uint64_t term):
        with self.log.lock:
            self.ack_channel.reset()  # Snapshots come on the link. The last append may have been a previous leader's.
        return Replication.on_snapshot(self, index, term)

    # Requests.

    def take_queued(self):
        cdef vector[Request] queued
        with self.log.lock:
            queued.swap(self.queued)
            if not queued.empty():
                self.open_term = 0  # Nothing may overtake them.
        return [queued_write(queued[k]) for k in range(queued.size())]

    def propose(self, writes, uint64_t time_us):
        cdef vector[Request] requests
        for proposal, reply_to, arrived in writes:
            if isinstance(reply_to, QueuedWrite):
                requests.push_back((<QueuedWrite>reply_to).request)
            else:
                requests.push_back(self.engine_request(proposal, reply_to))
                requests.back().arrived = arrived or SteadySeconds()
        with self.log.lock:
            for k in range(requests.size()):
                append_request(self, &requests[k], time_us)
            return self.log.last_index + 1 - requests.size()

    cdef Request engine_request(self, Proposal proposal, future) except *:
        cdef Request request
        self.last_tag += 1
        self.futures[self.last_tag] = future
        request.mailbox, request.tag = self.engine_mailbox, self.last_tag
        if proposal is not None:
            request.entry, request.bytes = proposal.value, proposal.value.size()
        return request

    def submit(self, Proposal proposal not None, future):
        cdef Request request = self.engine_request(proposal, future)
        submit(self, &request)

    def submit_read(self, future):
        cdef Request request = self.engine_request(None, future)
        submit_read(self, &request, False)

    def take_replies(self):
        cdef vector[Reply] replies
        if self.engine_mailbox.get().size():
            replies = self.engine_mailbox.get().Take()
        return [
            (self.futures.pop(reply.tag), (reply.index, reply.term, reply.value) if reply.status == ReplyStatus.kApplied
             else error_of(reply))
            for reply in replies
        ]

    @property
    def has_writes(self):
        with self.log.lock:
            return not (self.writes.empty() and self.queued.empty()) or self.engine_mailbox.get().size() > 0

    @property
    def has_reads(self):
        with self.log.lock:
            return not self.reads.empty()

    def expire(self, double now, double timeout_s):
        with self.log.lock:
            expire_requests(&self.writes, now, timeout_s)
            expire_requests(&self.reads, now, timeout_s)

    def release_resenders(self):
        cdef deque[Request] waiting
        with self.log.lock:
            waiting.swap(self.writes)
            for k in range(waiting.size()):
                if waiting[k].mailbox.get().resends and not (self.leads() and waiting[k].term == self.term):
                    answer(&waiting[k], ReplyStatus.kDeposed)
                else:
                    self.writes.push_back(waiting[k])

    # Applying on the engine's or the apply thread.

    def begin_apply(self):
        with self.log.lock:
            # If another thread is applying, it stops after its run and notifies the engine.
            self.engine_applies = self.applying
            self.applying = True
            return not self.engine_applies

    def complete(self, uint64_t first, results):
        cdef DeferredWakeups unused
        cdef vector[Reply] replies = replies_of(results)
        with self.log.lock:
            complete_writes(self, first, replies)

    def end_apply(self, uint64_t inline_limit):
        with self.log.lock:
            self.applying, self.inline_limit = False, inline_limit

    def take_inline(self):
        with self.log.lock:
            applied = self.inline_entries, self.inline_bytes
            self.inline_entries = self.inline_bytes = 0
            return applied

    # What the engine is notified of.

    cdef uint64_t mark(self) noexcept nogil:
        """Grows with each event that the engine's own requests may be waiting for."""
        return self.inline_total + self.round_confirmed + self.round_failed

    cdef bint has_news(self) noexcept nogil:
        if self.quiesced_index != AWAKE and self.log.last_index != self.quiesced_index:
            return True
        return (self.engine_waits or self.watchers > 0) and self.mark() != self.engine_mark

    cdef bint needs_engine(self) noexcept nogil:
        if self.has_news() or self.has_messages_locked() or not self.queued.empty() or self.transferring:
            return True
        if self.engine_mailbox.get().size():
            return True
        if self.log.persisted_index + 1 < self.log.first_index:
            return self.log.writes.empty()  # The snapshot waits for the last write before it.
        if self.applying:
            return False
        cdef uint64_t first = self.log.applied_index + 1, end = self.log.applicable() + 1
        return self.engine_applies or (first < end and (
            self.leads() or self.engine_waits or self.watchers > 0 or not self.reads.empty()
            or end - first >= FOLLOWER_BATCH or 2 * self.log.size_of(first, end) >= <uint64_t>FOLLOWER_BUFFER_MAX
        ))

    cdef void notify(self) noexcept nogil:
        with self.log.lock:
            if self.notified or not self.running:
                return
            self.notified = True
        if (<PyObject*>self.notifier).ob_type == <void*>Reminder:
            (<Reminder>self.notifier).actions.bell.Ring((<Reminder>self.notifier).number)
        else:
            with gil:
                self.notifier()

    def notification_taken(self):
        with self.log.lock:
            self.notified = False

    def settle(self, uint64_t open_term, uint64_t open_bytes_max, clock, bint engine_waits, quiesced_index):
        cdef uint64_t quiesced = AWAKE if quiesced_index is None else quiesced_index
        cdef uint64_t ahead_us = 0
        cdef int64_t read_at_us
        cdef bint missed = False
        for _ in range(CLOCK_READINGS_MAX if open_term else 0):
            read_at_us = boot_time_us() if self.host.has_clock else 0
            ahead_us = <uint64_t>clock() - read_at_us
            if not self.host.has_clock or boot_time_us() - read_at_us <= CLOCK_READING_US_MAX:
                break
        with self.log.lock:
            self.open_term, self.open_bytes_max, self.time_ahead_us = open_term, open_bytes_max, ahead_us
            self.engine_waits, self.quiesced_index = engine_waits, quiesced
            missed = self.has_news()
        if missed:
            self.notify()


cdef RaftMessage message_of(const WireMessage& head, uint32_t sender) noexcept nogil:
    return RaftMessage(
        head.kind, head.flags & kReject, sender, head.term, head.log_index, head.log_term, head.commit, head.reject_hint,
        head.context, 0,
    )


cdef bint describe_entries(const PeerMessage& message, NewEntries* entries) noexcept nogil:
    """False if the codec must judge the message: it is malformed, or has a membership entry, whose payload needs parsing."""
    cdef const WireMessage* head = &message.head
    cdef OwnedEntries* rows = message.rows.get()
    cdef int64_t row
    if (head.term | head.log_index | head.log_term | head.commit | head.reject_hint | head.context) > kIndexMax:
        return False
    entries.first, entries.payloads = head.log_index + 1, <void*>&message.rows
    if rows == NULL:
        return head.flags & ~kReject == 0
    if head.kind != APPEND_ENTRIES or head.flags or rows.group[0] != head.group:
        return False
    if rows.index[0] != entries.first or not head.log_term <= rows.term[0] <= rows.term[rows.rows - 1] <= head.term:
        return False
    for row in range(rows.rows):
        if rows.kind[row] == kMembership:
            return False
        entries.terms.push_back(rows.term[row])
        entries.sizes.push_back(rows.size(row))
    return True
