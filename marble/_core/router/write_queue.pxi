"""The write queue of one Raft group: it batches requests into entries, sends them over a link, and retries them.

Invariants:
1. In an ordered queue no request takes effect after a later one. The node refuses all that follows a refused entry on a
   link. A new link is used only when the old one has answered everything, and entries are resent in their first order.
2. An entry keeps its request id while an attempt under that id may have taken effect. So it takes effect once.
3. A request that is told "nothing was written" is in no entry that may still take effect.
"""

cdef extern from "rows/joined_writes.hpp" namespace "marble" nogil:
    const int64_t kSharingBytesMax, kSharedBytesMax

    cdef cppclass JoinedWrites:
        size_t count
        shared_ptr[CRecordBatch] rows

    int64_t BytesOf(const CRecordBatch& rows)
    vector[JoinedWrites] JoinWrites(const CKeyCodec& codec, const vector[shared_ptr[CRecordBatch]]& writes, int64_t bytes_max) except +


# A quarter of the results that a session keeps, so that a retry always finds its own.
cdef Py_ssize_t ENTRIES_IN_FLIGHT_MAX = 1024
# Half of what a node takes of one stream before it stops reading.
cdef int64_t BYTES_IN_FLIGHT_MAX = 32 << 20
# Each message costs every node a sync, however much is in it. Small requests wait for an answer beyond this many.
cdef Py_ssize_t MESSAGES_IN_FLIGHT_MAX = 3
cdef Py_ssize_t CONDITIONALS_IN_FLIGHT_MAX = CONDITIONS_TOLD_MAX


class Resend(UnavailableError):
    pass


@cython.final
cdef class Request(Pending):
    cdef WriteQueue queue
    cdef object kind, table_id, data, route, mark
    cdef PlainTable batching
    cdef Entry entry
    cdef bint conditional
    cdef bint wakes  # It counts in the queue's `waking`.

    def __init__(
        self, WriteQueue queue not None, kind, table_id, data, route=None, PlainTable batching=None, key=None, mark=None,
        bint conditional=False,
    ):
        self.queue, self.kind, self.table_id, self.data, self.route = queue, kind, table_id, data, route
        self.batching, self.key, self.mark, self.conditional = batching, key, mark, conditional
        self.nbytes = BytesOf(unwrap_batch(data).ValueOrDie().get()[0]) if type(data) is RecordBatch else data.size

    def result(self):
        if self.error is not None:
            raise self.error
        return self.index if self.mark is None else self.mark(self.index)

    cdef int start(self, int mode) except -1:
        self.queue.add(self)
        return flush_queues([self.queue], mode)

    cdef int expire(self, double now) except -1:
        if not self.started:
            return Pending.expire(self, now)
        if not self.done and now >= self.queue.deadline_of(self):
            self.give_up(self.queue.timeout_error())
        return 0

    cdef int give_up(self, error) except -1:
        """Fails it with `error`, which says that nothing was written, unless an attempt may take effect."""
        cdef Entry entry = self.entry
        if entry is not None and (entry.in_flight or entry.unknown):
            cause, error = error, OutcomeUnknownError(f"the write was sent and has no answer, so it may still take effect ({error})")
            error.__cause__ = cause
        elif entry is not None:
            entry.data = None  # Invariant 3.
        return self.complete(None, error)

    cdef int release(self) except -1:
        """Its caller blocks no more. The queue must be flushed."""
        self.queue.waking -= self.wakes
        self.attended = self.wakes = False
        self.queue.needs_watch |= self.started and not self.done
        return 0

    cdef int leave(self) except -1:
        self.release()
        return flush_queues([self.queue], kMayBlock) if self.queue.waiting or not self.done else 0

    cdef int complete(self, index, error) except -1:
        if not self.done and self.attended and self.started:
            self.wakes = True
            self.queue.waking += 1
        self.data = self.entry = None
        Pending.complete(self, index, error)
        self.route = None  # Last: this may release the database.
        return 0

    cdef bint is_quiet(self) noexcept:
        """Whether its completion runs no Python code."""
        cdef Pending root = self if self.parent is None else self.parent
        return self.done or (self.attended and self.callbacks is None and root.callbacks is None)


@cython.final
cdef class Entry:
    cdef readonly uint64_t number
    cdef WriteQueue queue
    cdef list requests
    cdef object kind, table_id
    cdef object data  # None: some requests have expired, and the others must be joined again.
    cdef object refusal  # Why the last attempt certainly had no effect.
    cdef uint64_t session, sequence
    cdef int64_t nbytes
    cdef bint conditional, in_flight, ends_message
    cdef bint unknown  # An earlier attempt may have taken effect.

    def answer(self, index, int64_t value=0, error=None):
        self.queue.take_answer(self, index, value, error)

    @property
    def is_quiet(self):
        for request in self.requests:
            if not (<Request>request).is_quiet():
                return False
        return True

    cdef bint is_finished(self) except -1:
        for request in self.requests:
            if not (<Request>request).done:
                return False
        return True

    cdef list unfinished(self):
        return [request for request in self.requests if not (<Request>request).done]

    cdef int finish(self, index, int64_t value, error) except -1:
        cdef Request request
        requests, self.requests, self.data = self.requests, [], None
        for request in requests:
            request.value = value
            request.complete(index, error)
        return 0

    cdef int give_up(self, error) except -1:
        for request in self.unfinished():
            (<Request>request).give_up(error)
        return 0


@cython.final
cdef class WriteQueue:
    cdef readonly uint64_t session
    cdef readonly int failures
    cdef readonly object last_error
    cdef readonly bint ordered
    cdef object connect, watcher, clock, link, retried, closed
    cdef object waiting  # Requests that are in no entry yet.
    cdef object ready  # Entries that are to be sent, or sent again.
    cdef dict in_flight  # Entries, in the order in which they were sent.
    cdef uint64_t sequence, entries
    cdef int64_t waiting_bytes, bytes_in_flight, joined_bytes_max
    cdef Py_ssize_t window, messages, requests_in_flight, conditionals
    cdef Py_ssize_t waking  # Callers that have their answers and have not run yet. Most will send again at once.
    cdef double timeout_s, answered_at
    cdef bint connecting, pumping, watched
    cdef bint needs_watch  # A request has no caller that would notice its deadline.
    cdef object __weakref__

    def __cinit__(self, connect, watcher, double timeout_s, *, bint ordered=True, clock=None):
        self.connect, self.watcher, self.timeout_s, self.ordered, self.clock = connect, watcher, timeout_s, ordered, clock
        self.waiting, self.ready, self.in_flight = deque(), deque(), {}
        self.window, self.answered_at = ENTRIES_IN_FLIGHT_MAX, -INFINITY

    # For whoever connects.

    def open_session(self, uint64_t session, uint64_t sequence):
        self.session, self.sequence = session, sequence

    def attach(self, link, tuple retried not None, int64_t entry_bytes_max, int mode=kMayBlock):
        self.connecting = False
        if self.closed is None and self.link is None and not (self.ordered and self.in_flight):
            self.link, self.retried, self.joined_bytes_max = link, retried, min(entry_bytes_max // 2, kSharedBytesMax)
            self.ready = deque(sorted(self.ready, key=attrgetter("number")))
        flush_queues([self], mode)

    def connect_failed(self, error, double now):
        self.failures += 1
        if error is not None:
            self.last_error = error
        self.expire_all(now)
        self.connecting = False
        flush_queues([self], kNeverBlocks)

    def fail(self, error, route=None):
        cdef Request request
        for request in self.unsent():
            if route is None:
                request.give_up(error)
            elif request.route is route:
                if request.entry is not None:
                    request.entry.data = None
                request.complete(None, error)
        wake_callers()

    def routes(self):
        return {(<Request>request).route for request in self.unsent()} - {None}

    def first_deadline(self):
        self.drop_finished()
        if self.ready:
            return self.deadline_of((<Entry>self.ready[0]).unfinished()[0])
        return self.deadline_of(self.waiting[0]) if self.waiting else -INFINITY

    # For any thread.

    def expire(self, double now):
        self.expire_all(now)
        flush_queues([self], kNeverBlocks)
        self.watched = self.needs_watch = bool(self.waiting or self.ready or self.in_flight)
        return self.watched

    def close(self, error):
        cdef Entry entry
        self.closed, self.link = error, None
        entries, self.in_flight = [*self.in_flight, *self.ready], {}
        for entry in entries:
            entry.unknown, entry.in_flight = entry.unknown or entry.in_flight, False
            entry.give_up(error)
        self.fail(error)
        self.drop_finished()

    @property
    def is_idle(self):
        self.drop_finished()
        return not (self.waiting or self.ready or self.in_flight)

    # Sending.

    cdef int add(self, Request request) except -1:
        request.started = True
        if self.closed is not None:
            return request.complete(None, self.closed)
        self.waiting.append(request)
        self.waiting_bytes += request.nbytes
        self.needs_watch |= not request.attended
        return 0

    cdef object pump(self, int mode):
        """Hands the link what may be sent now. Returns the link if it must be flushed."""
        cdef Entry entry = None, last = None
        if self.needs_watch and not self.watched:
            self.watcher(self)
            self.watched = True
        if self.link is None:
            self.drop_finished()
            if (self.waiting or self.ready) and not (self.connecting or self.closed or (self.ordered and self.in_flight)):
                self.connecting = True
                try:
                    self.connect(self, mode)
                except BaseException:
                    self.connecting = False
                    raise
            return None
        if self.pumping or not (self.ready or self.is_batch_due()):
            return None
        link, self.pumping = self.link, True  # A link may run Python code, and so let other threads in.
        try:
            while self.link is not None and (entry := self.next_entry()) is not None:
                link = self.link
                self.send(entry)
                last = entry if entry.in_flight else last
        except BaseException:
            link.flush(mode)  # It has earlier entries.
            raise
        finally:
            self.pumping = False
        if last is not None and last.in_flight and not last.ends_message:
            last.ends_message = True
            self.messages += 1
        if self.link is None:
            self.pump(mode)
        return link

    cdef bint is_batch_due(self) except -1:
        if not self.waiting:
            return False
        if not self.ordered or self.waiting_bytes > kSharingBytesMax:
            return True
        return self.messages < MESSAGES_IN_FLIGHT_MAX and len(self.waiting) >= self.requests_in_flight + self.waking

    cdef Entry next_entry(self):
        """The first of `ready`, if the window has room for it."""
        cdef Entry entry = None
        cdef Py_ssize_t window = self.window
        while True:
            self.drop_finished()
            if not self.ready and self.waiting:
                self.ready.extend(self.join(self.take_batch()))
            if not self.ready:
                return None
            entry = self.ready[0]
            if entry.data is not None:
                break
            self.ready.popleft()
            self.ready.extendleft(reversed(self.join(entry.unfinished(), entry.number)))
        if not (self.ordered and self.in_flight):
            return entry
        if self.conditionals or entry.conditional:  # A session keeps the details of so many failed conditions.
            window = min(window, CONDITIONALS_IN_FLIGHT_MAX)
        return entry if len(self.in_flight) < window and self.bytes_in_flight + entry.nbytes <= BYTES_IN_FLIGHT_MAX else None

    cdef int send(self, Entry entry) except -1:
        # Under an expired session it would be refused, while the entries after it take effect.
        if self.session and (not entry.sequence or (entry.session != self.session and not entry.unknown)):
            self.sequence += 1
            entry.session, entry.sequence = self.session, self.sequence
        self.ready.popleft()
        entry.in_flight, entry.refusal = True, None
        self.in_flight[entry] = None
        self.count(entry, 1)
        try:
            refusal = self.link.send(entry, entry.kind, entry.table_id, entry.session, entry.sequence, entry.data)
        except BaseException:
            self.take_answer(entry, None, 0, Resend("the sender was interrupted"))
            raise
        return 0 if refusal is None else self.take_answer(entry, None, 0, refusal)

    cdef void count(self, Entry entry, int sign) except *:
        self.bytes_in_flight += sign * entry.nbytes
        self.requests_in_flight += sign * len(entry.requests)
        self.conditionals += sign * entry.conditional

    cdef list take_batch(self):
        """The first waiting request, and the small writes into the same table that follow it."""
        cdef Request first = self.pop_waiting(), other
        cdef int64_t nbytes = first.nbytes
        batch = [first]
        while self.waiting and first.batching is not None and first.nbytes <= kSharingBytesMax:
            other = self.waiting[0]
            nbytes += other.nbytes
            if other.done or other.batching is None or other.nbytes > kSharingBytesMax or nbytes > self.joined_bytes_max:
                break
            if other.kind is not first.kind or other.table_id != first.table_id:
                break
            batch.append(self.pop_waiting())
        return batch

    cdef Request pop_waiting(self):
        cdef Request request = self.waiting.popleft()
        self.waiting_bytes -= request.nbytes
        return request

    cdef list join(self, list requests, uint64_t number=0):
        """The entries that `requests` become. `number`: of the entry that they shared before."""
        cdef Request first = requests[0]
        cdef vector[shared_ptr[CRecordBatch]] writes
        cdef size_t start = 0
        if len(requests) == 1:
            return [self.new_entry(requests, first.data, number)]
        for request in requests:
            writes.push_back(unwrap_batch((<Request>request).data).ValueOrDie())
        entries = []
        for joined in JoinWrites(first.batching.core.codec.get()[0], writes, self.joined_bytes_max):
            entries.append(self.new_entry(requests[start : start + joined.count], wrap_batch(joined.rows), number))
            start += joined.count
        return entries

    cdef Entry new_entry(self, list requests, data, uint64_t number):
        cdef Entry entry = Entry.__new__(Entry)
        cdef Request request = requests[0]
        self.entries += 1
        entry.number, entry.queue, entry.requests, entry.data = number or self.entries, self, requests, data
        entry.kind, entry.table_id, entry.conditional = request.kind, request.table_id, request.conditional
        for request in requests:
            request.entry = entry
            entry.nbytes += request.nbytes
        return entry

    # Answers.

    cdef int take_answer(self, Entry entry, index, int64_t value, error) except -1:
        if not entry.in_flight:  # The queue was closed.
            return 0
        del self.in_flight[entry]
        self.count(entry, -1)
        self.messages -= entry.ends_message
        entry.in_flight = entry.ends_message = False
        return self.settle(entry, index, value, error)

    cdef int settle(self, Entry entry, index, int64_t value, error) except -1:
        """An attempt has ended: finishes `entry`, or keeps it for the next link."""
        cdef Entry earlier
        if error is not None and self.may_retry(entry, error):
            if self.link is not None:
                self.link, self.last_error, self.window = None, error, 1
                self.failures += 1
            self.ready.append(entry)
            return 0
        if entry.session and not self.session:  # It has expired, and the next link brings another.
            self.link = None
        if self.link is None and self.ordered:
            # Apply has refused these and then executed this one, so a retry would overtake it.
            for earlier in [*self.ready]:
                if earlier.number < entry.number and earlier.refusal is not None:
                    earlier.give_up(unavailable(earlier.refusal))
        self.failures, self.window = 0, min(self.window + 1, ENTRIES_IN_FLIGHT_MAX)
        if error is None:
            self.answered_at = monotonic() if self.clock is None else self.clock()
            if self.link is not None:
                self.last_error = None
        if entry.unknown and isinstance(error, REFUSALS):
            return entry.give_up(error)
        return entry.finish(index, value, error)

    cdef bint may_retry(self, Entry entry, error) except -1:
        if isinstance(error, SessionExpiredError):
            if entry.session == self.session:
                self.session = 0
            if not entry.unknown:
                entry.session = entry.sequence = 0
            return not entry.unknown
        if isinstance(error, Resend):
            return True
        if not isinstance(error, self.retried):
            return False
        if not isinstance(error, OutcomeUnknownError):
            entry.refusal = error
            return True
        entry.unknown = True
        return entry.session != 0

    # Deadlines.

    cdef double deadline_of(self, Request request) noexcept:
        """A long queue is no failure while it moves, unless a caller blocks."""
        return request.deadline if request.attended or not self.ordered else max(request.deadline, self.answered_at + self.timeout_s)

    cdef object timeout_error(self):
        if self.last_error is None:
            return UnavailableError("no leader has answered in time: do a majority of the nodes run, and do their disks work?")
        return unavailable(self.last_error)

    cdef int expire_all(self, double now) except -1:
        cdef Request request
        for entry in [*self.in_flight, *self.ready]:
            for request in (<Entry>entry).unfinished():
                request.expire(now)
        self.drop_finished()
        while self.waiting and now >= self.deadline_of(self.waiting[0]):
            request = self.waiting[0]
            request.expire(now)
            self.drop_finished()
        return 0

    cdef int drop_finished(self) except -1:
        while self.waiting and (<Request>self.waiting[0]).done:
            self.pop_waiting()
        while self.ready and (<Entry>self.ready[0]).is_finished():
            self.ready.popleft()
        return 0

    cdef list unsent(self):
        requests = [request for entry in self.ready for request in (<Entry>entry).unfinished()]
        return requests + [request for request in self.waiting if not (<Request>request).done]


cdef object unavailable(error):
    """`error` of an attempt, as the caller of a write that was not carried out gets it."""
    if isinstance(error, UnavailableError) and not isinstance(error, Resend):
        return error
    return UnavailableError(f"no node took the write in time: {error}")


cdef int flush_queues(list queues, int mode) except -1:
    """Sends what these queues may send now, in one message for each connection."""
    links, interruption = [], None
    for queue in queues:
        try:
            links.append((<WriteQueue>queue).pump(mode))
        except BaseException as error:  # After a Ctrl-C the requests go on.
            interruption = error
            links.append((<WriteQueue>queue).pump(mode))
    for link in links:
        if link is not None:
            link.flush(mode)
    wake_callers()
    if interruption is not None:
        raise interruption
    return 0


def flush_answered(entries):
    flush_queues([*{(<Entry?>entry).queue: None for entry in entries}], kNeverBlocks)
