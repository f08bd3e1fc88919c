"""The packet codec and the peer queue, for the streams of a link. The link's thread compresses, stripes and writes the packets."""

cdef Route route_of(route) except *:
    cluster, sender, to = route
    return Route(cluster, sender, to)


cdef vector[PeerMessage] peer_messages(messages) except *:
    cdef vector[PeerMessage] values
    cdef PeerMessage message
    for head, rows in messages:
        message.head = head
        message.rows = EntriesRef() if rows is None else entries_of(rows)
        values.push_back(message)
    return values


cdef tuple python_message(const PeerMessage& message):
    return message.head, None if message.rows.get() == NULL else wrap_batch(message.rows.get().Batch())


cdef list python_packets(CResult[vector[PeerPacket]] encoded):
    raise_status(encoded.status())
    cdef vector[PeerPacket] packets = encoded.ValueOrDie()
    return [
        (copy_of(packet.metadata.get()[0]), None if packet.batch.get() == NULL else wrap_batch(packet.batch))
        for packet in packets
    ]


def encode_packets(route, messages, int64_t batch_bytes_min):
    return python_packets(EncodePackets(route_of(route), peer_messages(messages), batch_bytes_min))


def decode_packet(route, metadata not None, batch, int64_t entry_bytes_max):
    cdef Route inbound = route_of(route)
    cdef CResult[shared_ptr[CBuffer]] buffer = unwrap_buffer(metadata)
    cdef CResult[shared_ptr[CRecordBatch]] unwrapped
    cdef shared_ptr[CRecordBatch] rows
    cdef CResult[vector[PeerMessage]] decoded
    raise_status(buffer.status())
    cdef int64_t nbytes = buffer.ValueOrDie().get().size()
    if batch is not None:
        unwrapped = unwrap_batch(batch)  # Not `batch_of`: nothing may read the batch before it is validated.
        raise_status(unwrapped.status())
        rows = unwrapped.ValueOrDie()
        nbytes += TotalBufferSize(rows.get()[0])
    cdef PyThreadState* released = release_gil(nbytes)
    decoded = DecodePacket(inbound, buffer.ValueOrDie(), rows.get(), entry_bytes_max)
    take_gil(released)
    raise_protocol_error(decoded.status())
    cdef vector[PeerMessage] messages = decoded.ValueOrDie()
    return [python_message(messages[k]) for k in range(messages.size())]


cdef int raise_protocol_error(const CStatus& status) except -1:
    if status.ok() or status.IsOutOfMemory():
        return raise_status(status)
    raise ProtocolError(status.message().decode("utf-8", "replace"))


@cython.final
cdef class LinkQueue:
    cdef unique_ptr[PeerQueue] core
    cdef Route route
    cdef object compressor, clock, sent, dropped

    def __cinit__(self, route, compressor, clock, sent, dropped, *, int64_t bytes_max, size_t messages_max, double in_flight_s):
        self.core.reset(new PeerQueue(QueueLimits(bytes_max, messages_max, in_flight_s)))
        self.route = route_of(route)
        self.compressor, self.clock, self.sent, self.dropped = compressor, clock, sent, dropped

    cdef int count_drops(self) except -1:
        cdef size_t count = self.core.get().TakeDropped()
        if count:
            self.dropped.add(count)
        return 0

    def put(self, messages):
        cdef vector[PeerMessage] values = peer_messages(messages)
        cdef bint queued = self.core.get().Put(values, self.clock.monotonic())
        self.count_drops()
        return queued

    def drop_all(self):
        cdef size_t count = self.core.get().DropAll()
        self.count_drops()
        return count

    @property
    def queued_bytes(self):
        return self.core.get().bytes()

    # See `marble.transport.link.interfaces.SendQueue`.

    def accept(self):
        self.core.get().Open()

    def refuse(self):
        self.core.get().Close(True)

    def wake(self):
        self.core.get().Wake()

    def take(self, double timeout_s):
        cdef PeerQueue* queue = self.core.get()
        if queue.empty():
            with nogil:
                queue.Wait(timeout_s)
        return queue.Take()

    def packets(self):
        cdef CResult[vector[PeerPacket]] encoded
        cdef PeerQueue* queue = self.core.get()
        # Only merging copies.
        cdef PyThreadState* released = release_gil(queue.taken_bytes() if queue.taken().size() > 1 else 0)
        # No entries are packed: only a batch can be compressed, and only its write fails once the peer has ended the stream.
        encoded = queue.Packets(self.route, 0)
        take_gil(released)
        return [self.compressor.wrap(metadata, batch) for metadata, batch in python_packets(encoded)]

    def written(self, double seconds):
        cdef PeerQueue* queue = self.core.get()
        self.sent.add(queue.taken().size())
        self.compressor.wrote(queue.taken_bytes(), seconds)
        queue.Written(self.clock.monotonic())

    def give_up(self):
        self.core.get().Close(False)
        self.core.get().Release()
        return self.drop_all()
