"""What the groups of a node share: streams to peers, the sync thread, and counters.

A peer has several streams, called lanes. The messages of one lane are handled in order, and each may wait for the disk.
Reads have a lane of their own.

Thread safety: all of it. `lock` is taken after a group's lock, never before.
"""

cdef struct WriteSample:
    double seconds, commit_seconds
    int64_t count, nbytes

# Beyond this many samples between two looks, the last one takes the rest.
cdef size_t SAMPLES_MAX = 16384


cdef cppclass PythonChannel(PeerChannel):
    ObjectRef send

    cbool Write(const PeerQueue& queue) noexcept with gil:
        cdef size_t k
        for k in range(queue.taken().size()):
            (<object>ObjectOf(this.send))(*python_message(queue.taken()[k]))
        return True


@cython.final
cdef class Channel:
    cdef ChannelRef core

    def __cinit__(self, send):
        cdef PythonChannel* channel = new PythonChannel()
        channel.send = KeepObject(send)
        self.core.reset(channel)

    @property
    def broken(self):
        return self.core.get().broken()


@cython.final
cdef class Replicators:
    cdef cython.pymutex lock
    cdef uint32_t node
    cdef FrameAppender appender
    cdef object owner
    cdef bint has_clock, has_written
    cdef dict by_group
    cdef map[uint32_t, PyObject*] groups
    cdef map[pair[uint32_t, uint32_t], ChannelRef] channels  # By peer and lane.

    # Of reads in this process: threads that have their answers and have not run yet, and groups whose round waits for them.
    cdef shared_ptr[atomic[int64_t]] waking_readers
    cdef Groups unasked

    cdef Groups unsynced
    cdef Bell sync_bell
    cdef bint syncs, stopping

    cdef vector[WriteSample] write_samples
    cdef vector[pair[double, int64_t]] read_samples
    cdef map[uint32_t, pair[uint64_t, uint64_t]] messages  # Sent and received, by peer.

    def __cinit__(self, uint32_t node, FrameAppender appender not None, owner not None, bint has_clock=True):
        self.waking_readers = make_shared[atomic[int64_t]](0)
        self.node, self.appender, self.owner, self.has_clock = node, appender, owner, has_clock
        self.by_group = {}

    def get(self, uint32_t group):
        replicator = self.by_group.get(group)
        if replicator is None:
            made = Replicator(self, group, self.owner.lane_of(group), self.owner.notifier(group))
            replicator = self.by_group.setdefault(group, made)
            with self.lock:
                self.groups[group] = <PyObject*>replicator
        return replicator

    cdef void fail(self, const CStatus& status) noexcept with gil:
        self.owner.failed(OSError(status.ToString().decode("utf-8", "replace")))

    cdef bint roll(self, uint64_t full) noexcept with gil:
        try:
            self.owner.roll(full)
        except BaseException as error:
            self.owner.failed(error)
            return False
        return True

    def flush(self, replicators, bint by_engine=True):
        flush(groups_of(replicators), ENGINE if by_engine else ANY_THREAD)

    def sync(self, replicators):
        cdef Groups groups = groups_of(replicators)
        cdef bint durable
        with nogil:
            durable = write_logs(self, groups, True)
        return durable

    def take_written(self):
        written, self.has_written = self.has_written, False
        return written

    # The sync thread writes for threads that must not wait for the disk.

    cdef bint sync_soon(self, Replicator group) noexcept nogil:
        """False if there is no sync thread."""
        with self.lock:
            if not self.syncs:
                return False
            add_group(&self.unsynced, <PyObject*>group)
        self.sync_bell.Ring()
        return True

    def request_sync(self, Replicator replicator not None):
        return self.sync_soon(replicator)

    def run_syncs(self):
        cdef Groups groups
        with nogil:
            while True:
                with self.lock:
                    groups.swap(self.unsynced)
                    self.syncs = not self.stopping
                if not groups.empty():
                    write_logs(self, groups, True)
                    groups.clear()
                elif self.syncs:
                    self.sync_bell.Wait()
                else:
                    break

    def stop_syncs(self):
        with self.lock:
            self.stopping = True
        self.sync_bell.Ring()

    # Streams.

    cdef ChannelRef channel(self, uint32_t peer, uint32_t lane) noexcept nogil:
        cdef ChannelRef found
        with self.lock:
            if self.channels.count(pair[uint32_t, uint32_t](peer, lane)):
                found = self.channels[pair[uint32_t, uint32_t](peer, lane)]
        return ChannelRef() if found.get() == NULL or found.get().broken() else found

    cdef void add_channel(self, uint32_t peer, uint32_t lane, const ChannelRef& channel) noexcept nogil:
        with self.lock:
            self.channels[pair[uint32_t, uint32_t](peer, lane)] = channel

    cdef void channel_ended(self, uint32_t lane) noexcept nogil:
        """Lets the groups resend what was in flight on a stream that this node had opened."""
        cdef Groups groups
        cdef PyObject* group
        with self.lock:
            for each in self.groups:
                if lane == READ_LANE or (<Replicator>each.second).lane == lane:
                    groups.push_back(each.second)
        if lane == READ_LANE:
            for group in groups:
                (<Replicator>group).resend_round()
        flush(groups, ANY_THREAD)

    cdef vector[size_t] receive(self, uint32_t sender, const vector[PeerMessage]& messages, const ChannelRef& channel,
                                bint writes) noexcept nogil:
        """Steps messages from one stream. Returns the positions of those that the engine must see."""
        cdef vector[size_t] others
        cdef Groups stepped, waiting
        cdef PyObject* group = NULL
        cdef bint appended = False
        cdef size_t k
        for k in range(messages.size()):
            with self.lock:
                group = self.groups[messages[k].head.group] if self.groups.count(messages[k].head.group) else NULL
            # A message must not overtake an earlier one of its group that goes to the engine.
            if group != NULL and find(waiting.begin(), waiting.end(), group) == waiting.end() \
                    and (<Replicator>group).receive(sender, messages[k], channel):
                add_group(&stepped, group)
                appended |= messages[k].rows.get() != NULL
            else:
                add_group(&waiting, group)
                others.push_back(k)
        self.count_messages(sender, 0, messages.size())
        if appended and writes:
            write_logs(self, stepped, True)
        else:
            flush(stepped, ANY_THREAD)
        return others

    def serve(self, uint32_t peer, lane, codec, _MetadataRecordBatchReader reader not None,
              _CRecordBatchWriter writer not None):
        cdef Route outbound = Route(codec.cluster_hash, self.node, peer), inbound = Route(codec.cluster_hash, peer, self.node)
        cdef int64_t entry_bytes_max = codec.entry_bytes_max
        cdef bint opened_here = lane is not None
        cdef uint32_t number = lane or 0
        cdef FlightChannel* stream = new FlightChannel(
            outbound, MetadataWriterOf(writer.writer), reader.reader if opened_here else shared_ptr[CStreamReader]()
        )
        cdef ChannelRef channel = ChannelRef(stream)
        cdef vector[PeerMessage] messages
        cdef vector[size_t] others
        cdef CStatus status
        cdef cbool is_open = True
        try:
            with nogil:
                if opened_here:
                    self.add_channel(peer, number, channel)
                while is_open and status.ok() and not stream.broken():
                    messages.clear()
                    status = ReadPeerMessages(reader.reader.get(), inbound, entry_bytes_max, &messages, &is_open)
                    others = self.receive(peer, messages, channel, True)
                    if not others.empty():
                        with gil:
                            self.owner.receive(peer, [python_message(messages[k]) for k in others])
        finally:
            with nogil:
                stream.End()
                if opened_here:
                    self.channel_ended(number)
        raise_protocol_error(status)

    def break_stuck(self):
        with nogil, self.lock:
            for each in self.channels:
                each.second.get().BreakIfStuck()

    def connect(self, uint32_t peer, uint32_t lane, Channel channel not None):
        self.add_channel(peer, lane, channel.core)

    def disconnect(self, uint32_t lane, Channel channel not None):
        channel.core.get().Break()
        self.channel_ended(lane)

    def deliver(self, uint32_t sender, WireMessage head, rows, Channel channel not None):
        cdef vector[PeerMessage] messages
        messages.resize(1)
        messages[0].head = head
        if rows is not None:
            messages[0].rows = entries_of(rows)
        return self.receive(sender, messages, channel.core, False).empty()

    # Counters.

    cdef void count_writes(self, WriteSample sample) noexcept nogil:
        cdef WriteSample* last  # Cython would add to a copy of `back()`.
        with self.lock:
            if self.write_samples.size() < SAMPLES_MAX:
                self.write_samples.push_back(sample)
            else:
                last = &self.write_samples.back()
                last.count, last.nbytes = last.count + sample.count, last.nbytes + sample.nbytes

    cdef void count_reads(self, double seconds, int64_t count) noexcept nogil:
        cdef pair[double, int64_t]* last
        with self.lock:
            if self.read_samples.size() < SAMPLES_MAX:
                self.read_samples.push_back(pair[double, int64_t](seconds, 0))
            last = &self.read_samples.back()
            last.second += count

    cdef void count_messages(self, uint32_t peer, uint64_t sent, uint64_t received) noexcept nogil:
        cdef pair[uint64_t, uint64_t]* counts
        with self.lock:
            counts = &self.messages[peer]
            counts.first, counts.second = counts.first + sent, counts.second + received

    def take_counts(self):
        cdef vector[WriteSample] writes
        cdef vector[pair[double, int64_t]] reads
        cdef map[uint32_t, pair[uint64_t, uint64_t]] messages
        with self.lock:
            writes.swap(self.write_samples)
            reads.swap(self.read_samples)
            messages.swap(self.messages)
        return [(each.seconds, max(0.0, each.commit_seconds), each.count, each.nbytes) for each in writes], reads, messages


cdef PyObject* pointer_to(replicator) except NULL:
    return <PyObject*><Replicator?>replicator


cdef Groups groups_of(replicators) except *:
    cdef Groups groups
    for replicator in replicators:
        groups.push_back(pointer_to(replicator))
    return groups
