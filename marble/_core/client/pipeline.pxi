"""The hot part of a client's stream of writes: see `marble.transport.stream.writes`. Layout and invariants: head of ``pipeline.hpp``.

Ownership: a `Pipeline` holds the futures of the writes that it was given until they end.
Thread safety: any thread may write; `next` and all below it belong to the stream's own thread.
"""


cdef extern from "pthread.h" nogil:
    ctypedef unsigned long pthread_t
    pthread_t pthread_self()
    int pthread_setname_np(pthread_t thread, const char* name)


# So much any connection takes without making its sender wait, also if the other end is gone.
cdef int64_t UNREAD_BYTES_MAX = 32 << 10

# How often somebody who waits looks whether Python has a signal to handle, a Ctrl-C say.
cdef double SLICE_S = 0.05


# By the codes of Flight's statuses (arrow::flight::FlightStatusCode).
FLIGHT_ERRORS = (
    fl.FlightInternalError,
    fl.FlightTimedOutError,
    fl.FlightCancelledError,
    fl.FlightUnauthenticatedError,
    fl.FlightUnauthorizedError,
    fl.FlightUnavailableError,
    fl.FlightServerError,
)


cdef object error_of(const CStatus& status):
    """What pyarrow would raise of `status`; None if it is no error."""
    if status.ok():
        return None
    cdef CFailure failure = Explain(status)
    message = failure.message.decode("utf-8", "replace")
    if failure.code >= 0:
        return FLIGHT_ERRORS[failure.code](message, failure.extra)
    return OSError(message) if failure.code == -1 else pa.ArrowException(message)


@cython.final
cdef class Message:
    """One batch on its way, of one write or of several that share its fate.

    - ``session``, ``sequence``: its stamp; a ``sequence`` of 0 says that it has none yet.
    - ``open``: some attempt under its stamp may have taken effect, or may do so still.
    - ``deadline``: when its first write must have an answer, by the monotonic clock.
    """

    cdef CMessage value

    @property
    def session(self):
        return self.value.session

    @property
    def sequence(self):
        return self.value.sequence

    @property
    def deadline(self):
        return self.value.deadline

    @property
    def open(self):
        return self.value.open

    @open.setter
    def open(self, cbool open):
        self.value.open = open

    def renumber(self):
        """No attempt under its stamp was carried out, so that it may have another."""
        self.value.session = self.value.sequence = 0


cdef int wait_for(CCaller* caller) except -1:
    """Whether `caller` has its answer in time. It waits no more after this."""
    try:
        while not caller.answered():
            PyErr_CheckSignals()
            if caller.late():
                return 0
            with nogil:
                caller.Wait()
        return 1
    finally:
        caller.Leave()


cdef int64_t unread_bytes_max() except -1:
    """How much may be without an answer when this thread sends, if it is an event loop's, which must not wait; else 0."""
    # Who uses no asyncio is spared its import.
    running = getattr(sys.modules.get("asyncio"), "_get_running_loop", None)
    return 0 if running is None or running() is None else UNREAD_BYTES_MAX


cdef int send_aside(send) except -1:
    """Have a thread call `send`, which ends with the stream at the latest. Unlike `threading` this waits for no start, and Ctrl-C cannot cut it."""
    try:
        start_new_thread(_send_as_named, (send,))
    except RuntimeError:
        send()
    return 0


def _send_as_named(send):
    pthread_setname_np(pthread_self(), "marble-send")
    send()


# How many futures all pipelines hold. Mostly none, and then a transaction need not look for those of its tables.
cdef int64_t _pending = 0


def any_pending():
    return _pending > 0


cdef int _keep_future(dict futures, uint64_t ticket, future) except -1:
    global _pending
    _pending += 1
    futures[ticket] = future
    return 0


cdef object _take_future(dict futures, uint64_t ticket):
    global _pending
    future = futures.pop(ticket, None)
    _pending -= future is not None
    return future


cdef list messages_of(vector[CMessage]& values):
    cdef Message message
    found = []
    for value in values:
        message = Message.__new__(Message)
        message.value = value
        found.append(message)
    return found


@cython.final
cdef class Pipeline:
    """Writes of many callers on one stream at a time."""

    def __cinit__(self, double timeout_s, at_end, start, wake, PlainTable table=None):
        self.core = make_shared[CPipeline]()
        if table is not None:
            self.core.get().codec = table.core.codec
        self._futures = {}
        self._errors = {}
        self._at_end = at_end
        self._start = start
        self._wake = wake
        self._timeout_s = timeout_s

    cdef uint64_t _add(self, shared_ptr[CRecordBatch] rows, double timeout_s, shared_ptr[CCaller] caller, future) except 0:
        cdef int64_t nbytes = BytesOf(rows.get()[0])
        cdef double deadline = monotonic() + timeout_s
        cdef int room = self.core.get().WaitForRoom(nbytes, 0)
        cdef uint64_t ticket
        if not self.core.get().rests():
            self._start()
        while room == 0 and not is_calling_back():
            if monotonic() >= deadline:
                raise LimitError.of("writes_in_flight", "too many writes wait for their answer: nothing was sent; retry later")
            with nogil:
                room = self.core.get().WaitForRoom(nbytes, SLICE_S)
            PyErr_CheckSignals()
        ticket = 0 if room < 0 else self.core.get().Add(rows, nbytes, deadline, caller)
        if ticket == 0:
            raise UsageError("the connection is closed")
        if future is not None:
            # Nobody else could end it before this: that takes Python's lock.
            _keep_future(self._futures, ticket, future)
        if self.sleeps:
            self.sleeps = False
            self._wake()
        if future is None:
            with nogil:
                self.core.get().Send()
                caller.get().Wait()
            return ticket
        self._send()
        return ticket

    cdef int _send(self) except -1:
        if not self.core.get().MaySend():
            return 0
        cdef int64_t most = unread_bytes_max()
        if (shared := self.shared) is not None and most:
            shared._take_from(self)
        elif not most or self.core.get().unanswered_bytes() <= most:
            with nogil:
                self.core.get().Send()
        elif not self._has_sender:
            self._has_sender = True
            send_aside(self._send_for_a_loop)
        return 0

    def _send_for_a_loop(self):
        self._has_sender = False
        with nogil:
            self.core.get().Send()

    def write(self, batch not None, double patience_s):
        """Write `batch` and return its index; raises what it ended with, or OutcomeUnknownError after `patience_s` seconds."""
        return self._write(unwrap_batch(batch).ValueOrDie(), patience_s)

    def write_plain(self, PlainTable table not None, batch, double patience_s):
        """As `write`, of a batch that nobody has looked at. 0: it is large, or not right for `table` as it is."""
        cdef shared_ptr[CRecordBatch] rows = small_rows(table, batch)
        return 0 if rows.get() == NULL else self._write(rows, patience_s)

    cdef object _write(self, shared_ptr[CRecordBatch] rows, double patience_s):
        cdef double timeout_s = self._timeout_s if <double>THIS_CALL.deadline == INFINITY else left_s(self._timeout_s)
        patience_s = min(patience_s, timeout_s + <double>limits.LATE_MAX_S)
        cdef shared_ptr[CCaller] caller = self.core.get().NewCaller(patience_s)
        cdef uint64_t ticket = self._add(rows, timeout_s, caller, None)
        try:
            if not wait_for(caller.get()):
                raise OutcomeUnknownError(f"the write was not decided within {patience_s:g} s: it may still take effect")
            if caller.get().index == 0:
                raise self._errors[ticket]
        except MarbleError:
            self._errors.pop(ticket, None)
            raise
        except BaseException:
            self._abandon(ticket, caller.get())
            raise
        finally:
            self._send()
        return caller.get().index

    cdef int _abandon(self, uint64_t ticket, CCaller* caller) except -1:
        """Its caller was interrupted: a future takes his place."""
        future = ClientFuture()
        if self.core.get().Abandon(caller):
            _keep_future(self._futures, ticket, future)
            abandon(future)
        else:
            self._errors.pop(ticket, None)
        return 0

    def write_async(self, batch not None):
        """Write `batch`; the future gets its index."""
        future = ClientFuture()
        self._add(unwrap_batch(batch).ValueOrDie(), left_s(self._timeout_s), shared_ptr[CCaller](), future)
        return future

    def write_plain_async(self, PlainTable table not None, batch):
        """As `write_async`, with None where `write_plain` returns 0."""
        cdef shared_ptr[CRecordBatch] rows = small_rows(table, batch)
        if rows.get() == NULL:
            return None
        future = ClientFuture()
        self._add(rows, left_s(self._timeout_s), shared_ptr[CCaller](), future)
        return future

    def pending(self):
        """The futures of writes that have none yet, oldest first."""
        return [*self._futures.values()]

    def next(self):
        """Answer writes until there is something else to do: "open" a stream, settle one that has "ended", or all is "closed"; or nothing,
        as it "rests": on a stream of others, or without writes."""
        cdef CEvent event
        cdef vector[CAnswer] answers
        while True:
            with nogil:
                event = self.core.get().Next()
            if event == CEvent.kOpen:
                return "open"
            if event == CEvent.kEnded:
                return "ended"
            if event == CEvent.kClosed:
                return "closed"
            if event == CEvent.kRests:
                return "rests"
            answers = self.core.get().TakeAnswers()
            for answer in answers:
                self._tell(answer.tickets, answer.index)

    cdef int _tell(self, vector[uint64_t]& tickets, uint64_t index) except -1:
        for ticket in tickets:
            future = _take_future(self._futures, ticket)
            if future is not None:
                future.set_result(index)
        return 0

    def attach(self, _CRecordBatchWriter writer not None, _MetadataRecordBatchReader reader not None, uint64_t session,
               uint64_t sequence, int64_t gather_max):
        """Use this stream from now on, in which `sequence` is the last number that `session` has given."""
        with nogil:
            self.core.get().Attach(writer.writer, reader.reader, session, sequence, gather_max)

    @property
    def refused(self):
        """Whether the last stream was a shared one that refused what it had not answered: nothing of that was done."""
        return self.core.get().refused()

    def renew(self):
        """End a stream that is not shared when it has answered all, so that another one is opened."""
        with nogil:
            self.core.get().Renew()

    @property
    def rests(self):
        """Whether others read its answers, and a thread of its own has nothing to do until its line ends."""
        return self.core.get().rests()

    def fall_asleep(self, bint leave_line=False):
        """Whether it has nothing to do and no line, or has left it. Then it `sleeps` until the next write."""
        # Writes come under Python's lock, too: none comes in between.
        if not self.core.get().idle() or (self.core.get().rests() and not leave_line):
            return False
        if self.core.get().rests():
            self.core.get().EndLine(False)
        self.sleeps = True
        return True

    cdef int end_line(self, cbool refused) except -1:
        """Its line has ended; see ``EndLine``."""
        self.core.get().EndLine(refused)
        if self._at_end is not None:
            self._at_end()
        return 0

    cdef int tell(self) except -1:
        """Answer those who do not block, and send what may go then."""
        cdef vector[CAnswer] answers = self.core.get().TakeAnswers()
        for answer in answers:
            self._tell(answer.tickets, answer.index)
        with nogil:
            self.core.get().Send()
        return 0

    def detach(self):
        """Use the stream no more. What it owes, in order; an answer that was no plain one, or None; what broke it, or None; the last
        number that was given."""
        cdef shared_ptr[CBuffer] last
        cdef CStatus why
        cdef uint64_t sequence = 0
        cdef vector[CMessage] owed
        with nogil:
            owed = move(self.core.get().Detach(&last, &why, &sequence))
        said = None if last.get() == NULL else copy_of(last.get()[0])
        if self.shared is not None:
            self.shared.leave(self.line)
            self.shared = None
        return messages_of(owed), said, error_of(why), sequence

    def put_back(self, messages):
        """Send these first in the next stream, in order, as they were."""
        cdef vector[CMessage] values
        for message in messages:
            values.push_back((<Message?>message).value)
        self.core.get().PutBack(values)

    def take_waiting(self):
        """Everything that waits for a stream, in order."""
        cdef vector[CMessage] found = self.core.get().TakeWaiting()
        return messages_of(found)

    def first_deadline(self):
        """When the first of what waits for a stream must have its answer."""
        return self.core.get().FirstDeadline()

    def succeed(self, Message message not None, uint64_t index):
        """`message` was written at `index`."""
        cdef vector[uint64_t] others = self.core.get().Settle(message.value, index)
        self._tell(others, index)

    def fail(self, Message message not None, error):
        """`message` ends with `error`."""
        # First, since `Settle` wakes those who block.
        for ticket in message.value.tickets:
            self._errors[ticket] = error
        cdef vector[uint64_t] others = self.core.get().Settle(message.value, 0)
        for ticket in others:
            del self._errors[ticket]
            future = _take_future(self._futures, ticket)
            if future is not None:
                future.set_exception(error)

    def pause(self, double seconds):
        """Wait before a stream is opened again."""
        with nogil:
            self.core.get().Pause(seconds)

    def close(self, cbool abort=False):
        """Take no more; what waits still goes out, unless `abort`."""
        with nogil:
            self.core.get().Close(abort)

    def cancel(self):
        """Break the stream that is open, if there is one."""
        with nogil:
            self.core.get().CancelStream()

    @property
    def aborted(self):
        return self.core.get().aborted()

    def owed(self):
        """Of an open stream that owes answers: the first deadline, when the last answer came, and bytes without one. Else None."""
        cdef CDebt debt = self.core.get().Owed()
        return (debt.deadline, debt.heard, debt.bytes) if debt.any else None
