"""A client's small calls to one node: see ``call_stream.hpp``.

Ownership: a `CallStream` holds the futures that it has given until they end.
Thread safety: any thread may call; `hear` belongs to the stream's own thread.
"""


cdef extern from "client/call_stream.hpp" namespace "marble" nogil:

    CStatus encode_keys "marble::EncodeKeys"(const CKeyCodec& codec, const CRecordBatch& keys, shared_ptr[CKeyColumn]* out)

    cdef cppclass CCallTable "marble::CallTable":
        uint32_t group, id
        cbool local
        shared_ptr[CKeyCodec] codec
        shared_ptr[CSchema] rows

    cdef cppclass CCall "marble::Call":
        uint64_t number, session, sequence, begins, local, queue
        uint32_t group, table, kind

    cdef cppclass CCallAnswer "marble::CallAnswer":
        uint64_t number, index
        int64_t value
        uint32_t outcome

    const uint32_t kDone, kFailed, kTooMany, kAllRows, kScan, kDefinition, kIndexScan, kAwaitLease, kElsewhere, kWrite
    const uint64_t kFetchBit, kChangeBit

    CCall NoCall "marble::Call"()
    CResult[shared_ptr[CRecordBatch]] DecodePayload(shared_ptr[CBuffer] payload, const shared_ptr[CSchema]& schema)

    cdef cppclass CAsked "marble::Asked":
        CCall head
        vector[pair[uint64_t, uint32_t]] tickets
        int state
        CCallAnswer answer
        shared_ptr[CBuffer] said
        shared_ptr[CRecordBatch] rows
        CSource source

    cdef cppclass CNews "marble::CallStream::News":
        vector[shared_ptr[CAsked]] asked
        vector[pair[CCallAnswer, shared_ptr[CBuffer]]] changed, fetched
        CStatus broken
        cbool empty()

    cdef cppclass CCallStream "marble::CallStream":
        shared_ptr[CAsked] Get(const shared_ptr[CCallTable]& table, const string& key, shared_ptr[CCaller] caller, uint32_t* row)
        void GetEach(const shared_ptr[CCallTable]& table, const vector[string]& keys, uint64_t ticket)
        shared_ptr[CAsked] GetMany(const shared_ptr[CCallTable]& table, const CKeyColumn& keys, shared_ptr[CCaller] caller, uint64_t ticket)
        shared_ptr[CAsked] Ask(const CCall& head, string payload, shared_ptr[CCaller] caller)
        void Post(const CCall& head, const string& payload, uint64_t ticket)
        void Park(const CCall& head, const string& payload, uint64_t ticket)
        void Fetch(uint64_t number, uint32_t group, string payload)
        void CancelFetch(uint64_t number)
        cbool PostChange(const CCall& head, shared_ptr[CRecordBatch] rows, shared_ptr[CBuffer] payload)
        uint64_t last_change_sent()
        int64_t unanswered_bytes()
        shared_ptr[CCaller] NewCaller(double patience_s)
        cbool MaySend()
        void Send()
        void Hurry(int64_t unread_max)
        cbool Relax()
        void Hold()
        void Release()
        CNews Read()
        void End()
        void Cancel()
        void LetGo()
        double silent_s()

    shared_ptr[CCallStream] MakeCalls(const shared_ptr[CStreamWriter]& writer, const shared_ptr[CStreamReader]& reader)


cdef extern from "rows/row_rules.hpp" namespace "marble" nogil:
    cbool IsEmptyRow(const CRecordBatch& rows, int64_t row) except +


@cython.final
cdef class CallTable:
    """A table as its look-ups know it."""

    cdef shared_ptr[CCallTable] core
    cdef tuple names

    def __cinit__(self, uint32_t group, uint32_t table, key_schema, lookup_schema, cbool local=False):
        cdef shared_ptr[CSchema] keys
        self.core = make_shared[CCallTable]()
        self.core.get().group, self.core.get().id, self.core.get().local = group, table, local
        schema_of(key_schema, &keys)
        schema_of(lookup_schema, &self.core.get().rows)
        raise_status(make_codec(keys, &self.core.get().codec))
        self.names = tuple(lookup_schema.names)

    cdef CCall scan_head(self, cbool by_index) noexcept:
        cdef CCall head = NoCall()
        head.kind = kIndexScan if by_index else kScan
        head.group, head.table, head.local = self.core.get().group, self.core.get().id, self.core.get().local
        return head

    cdef shared_ptr[CKeyColumn] encode(self, keys) except *:
        cdef shared_ptr[CRecordBatch] batch
        cdef shared_ptr[CKeyColumn] encoded
        batch_of(keys, &batch)
        raise_status(encode_keys(self.core.get().codec.get()[0], batch.get()[0], &encoded))
        return encoded

    cdef object row(self, const CAsked& found, uint32_t row):
        """A row as a dict, None if there is none; or all as a batch, with the index of their state."""
        cdef PyObject* value
        cdef int column
        cdef CSchema* schema = self.core.get().rows.get()
        if row == kAllRows:
            return wrap_batch(found.rows), state_index(found.answer.index, found.answer.value)
        values = {}
        if IsEmptyRow(found.rows.get()[0], row):
            return None
        for column in range(<int>len(self.names)):
            value = point_value(schema.field(column).get().type().get()[0], found.source, column, row)
            if value == NULL:
                values[self.names[column]] = wrap_array(found.rows.get().column(column))[row].as_py()
            else:
                values[self.names[column]] = <object>value
                Py_DECREF(<object>value)
        return values

    cdef list fill(self, list rows, const CAsked& found, uint32_t row):
        """`rows`, with those of `found` from `row` on in the places of None."""
        for at in range(len(rows)):
            if rows[at] is None:
                try:
                    rows[at] = self.row(found, row)
                except Exception:
                    rows[at] = False  # Python has no such value. Its caller asks again and is told so; the stream is everybody's.
                row += 1
        return rows


@cython.final
@cython.no_gc_clear
cdef class FetchCall:
    """An open fetch of changes. Dropping it cancels the fetch, and runs no Python code that could swallow a Ctrl-C."""

    cdef weak_ptr[CCallStream] stream  # Its socket is to close when it ends.
    cdef dict callbacks  # Its stream's.
    cdef pid_t process
    cdef readonly uint64_t number

    def __dealloc__(self):
        cdef shared_ptr[CCallStream] stream = self.stream.lock()
        if stream.get() != NULL and self.process == getpid():
            self.callbacks.pop(self.number, None)
            with nogil:
                stream.get().CancelFetch(self.number)


cdef object _scanned(const CAsked* asked, schema):
    """See `CallStream.scan`. Null: it has no answer."""
    cdef shared_ptr[CSchema] columns
    if asked == NULL or asked.state <= 0:
        return False
    if asked.answer.outcome != kDone:
        return None
    schema_of(schema, &columns)
    cdef CResult[shared_ptr[CRecordBatch]] rows = DecodePayload(asked.said, columns)
    return (wrap_batch(rows.ValueOrDie()), state_index(asked.answer.index, asked.answer.value)) if rows.status().ok() else False


cdef object refusal_of(const CCallAnswer& answer, const shared_ptr[CBuffer]& payload):
    """The error that `answer` says; None if the call was done."""
    if answer.outcome == kDone:
        return None
    if answer.outcome == kFailed:
        return decode_ack(copy_of(payload.get()[0]).rstrip(b"\0")).error()
    return Resend("an earlier write of its stream was refused: nothing was written; retry")


cdef int tell_lease(future, const CAsked* asked) except -1:
    """Ends a wait for a lease. Null: it has no answer."""
    if asked == NULL or asked.state != 1:
        future.set_exception(OutcomeUnknownError("the connection broke, or the node does not answer"))
    elif (error := refusal_of(asked.answer, asked.said)) is not None:
        future.set_exception(error)
    else:
        future.set_result(asked.answer.index)
    return 0


@cython.final
cdef class CallStream:
    """One stream to a node. One thread calls `hear` until that returns False."""

    cdef shared_ptr[CCallStream] core
    cdef dict _futures
    cdef dict _entries  # Of write queues, by the numbers of their calls.
    cdef object _failures
    cdef dict _fetches  # The callbacks of fetches of changes, by the numbers of their calls.
    cdef uint64_t _latest
    cdef bint _has_sender
    cdef readonly bint ended

    def __cinit__(self, _CRecordBatchWriter writer not None, _MetadataRecordBatchReader reader not None, failures):
        self.core = MakeCalls(writer.writer, reader.reader)
        self._futures, self._entries, self._fetches, self._failures = {}, {}, {}, failures

    def get_row(self, CallTable table not None, tuple key not None, double patience_s):
        cdef string encoded
        cdef uint32_t row = 0
        cdef shared_ptr[CAsked] asked
        if not encode_key(table.core.get().codec.get()[0], key, &encoded):
            return NotImplemented
        cdef shared_ptr[CCaller] caller = self.core.get().NewCaller(patience_s)
        with nogil:
            asked = self.core.get().Get(table.core, encoded, caller, &row)
            caller.get().Wait()
        if not self._wait(caller.get()):
            return False
        if asked.get().state < 0:
            return NotImplemented if asked.get().answer.outcome == kTooMany else False
        return table.row(asked.get()[0], row)

    def get_many(self, CallTable table not None, keys, double patience_s):
        cdef shared_ptr[CKeyColumn] encoded = table.encode(keys)
        cdef shared_ptr[CAsked] asked
        cdef shared_ptr[CCaller] caller = self.core.get().NewCaller(patience_s)
        with nogil:
            asked = self.core.get().GetMany(table.core, encoded.get()[0], caller, 0)
            caller.get().Wait()
        if not self._wait(caller.get()):
            return None
        if asked.get().state < 0:
            return (None, 0) if asked.get().answer.outcome == kTooMany else None
        return table.row(asked.get()[0], kAllRows)

    cdef int _wait(self, CCaller* caller) except -1:
        try:
            return wait_for(caller)
        finally:
            if self.core.get().MaySend():
                with nogil:
                    self.core.get().Send()

    cdef shared_ptr[CAsked] _ask(self, const CCall& head, const string& payload, double patience_s) except *:
        """Null: it has no answer in time."""
        cdef shared_ptr[CAsked] asked
        cdef shared_ptr[CCaller] caller = self.core.get().NewCaller(patience_s)
        with nogil:
            asked = self.core.get().Ask(head, payload, caller)
            caller.get().Wait()
        return asked if self._wait(caller.get()) else shared_ptr[CAsked]()

    def scan(self, CallTable table not None, bytes payload not None, cbool by_index, schema, double patience_s):
        cdef shared_ptr[CAsked] asked = self._ask(table.scan_head(by_index), payload, patience_s)
        return _scanned(asked.get(), schema)

    def scan_async(self, CallTable table not None, string payload, cbool by_index, schema):
        cdef CCall head = table.scan_head(by_index)
        future = LazyFuture()
        cdef uint64_t ticket = self._ticket(future, table, schema)
        if ticket == 0:
            return None
        self.core.get().Hurry(unread_bytes_max())
        with nogil:
            self.core.get().Post(head, payload, ticket)
        self._hand_over()
        return future

    def definition(self, uint32_t group, bytes name not None, cbool local, double patience_s):
        cdef CCall head = NoCall()
        head.kind, head.group, head.local = kDefinition, group, local
        cdef shared_ptr[CAsked] asked = self._ask(head, name, patience_s)
        if asked.get() == NULL or asked.get().state < 0 or asked.get().answer.outcome != kDone:
            return None
        return copy_of(asked.get().said.get()[0]).rstrip(b"\0")

    def await_lease(self, uint32_t group, string payload):
        cdef CCall head = NoCall()
        head.kind, head.group = kAwaitLease, group
        future = LazyFuture()
        cdef uint64_t ticket = self._ticket(future, None)
        if ticket == 0:
            return None
        self.core.get().Hurry(unread_bytes_max())
        with nogil:
            self.core.get().Park(head, payload, ticket)
        self._hand_over()
        return future

    def fetch(self, uint32_t group, string payload, callback):
        cdef FetchCall call = FetchCall.__new__(FetchCall)
        self._latest += 1
        call.number, call.callbacks, call.process = kFetchBit | self._latest, self._fetches, getpid()
        call.stream = weak_ptr[CCallStream](self.core)
        self._fetches[call.number] = callback
        if self.ended and self._fetches.pop(call.number, None) is not None:
            return None
        self.core.get().Hurry(unread_bytes_max())
        with nogil:
            self.core.get().Fetch(call.number, group, payload)
        self._hand_over()
        return call

    def get_each_async(self, CallTable table not None, list keys not None):
        cdef vector[string] encoded
        cdef string one
        cdef list rows = [False] * len(keys)
        for at, key in enumerate(keys):
            one.clear()
            if encode_key(table.core.get().codec.get()[0], key, &one):
                encoded.push_back(one)
                rows[at] = None
        if encoded.empty():
            return None
        future = LazyFuture()
        cdef uint64_t ticket = self._ticket(future, table, rows)
        if ticket == 0:
            return None
        self.core.get().Hurry(unread_bytes_max())
        with nogil:
            self.core.get().GetEach(table.core, encoded, ticket)
        self._hand_over()
        return future

    def get_many_async(self, CallTable table not None, keys):
        cdef shared_ptr[CKeyColumn] encoded = table.encode(keys)
        future = LazyFuture()
        cdef uint64_t ticket = self._ticket(future, table)
        if ticket == 0:
            return None
        self.core.get().Hurry(unread_bytes_max())
        with nogil:
            self.core.get().GetMany(table.core, encoded.get()[0], shared_ptr[CCaller](), ticket)
        self._hand_over()
        return future

    cdef uint64_t _ticket(self, future, CallTable table, rows=None) except? 0:
        """Under which `future` is told of a read of `table`, or without one of a lease; 0 if this has ended.

        `rows`: see `CallTable.fill`; of a scan their schema.
        """
        self._latest += 1
        # Another thread may ask while the lock is given up.
        cdef uint64_t ticket = self._latest
        self._futures[ticket] = future, table, rows
        # Only now: to make any object, even that tuple, may collect garbage, and so let `end` run.
        if self.ended:
            self._futures.pop(ticket, None)
            return 0
        return ticket

    def hold(self):
        self.core.get().Hold()

    def release(self):
        self.core.get().Hurry(unread_bytes_max())
        with nogil:
            self.core.get().Release()
        self._hand_over()

    cdef int _hand_over(self) except -1:
        """Follows each `Hurry`."""
        if self.core.get().Relax() and not self._has_sender:
            self._has_sender = True
            send_aside(self._send_for_a_loop)
        return 0

    def _send_for_a_loop(self):
        self._has_sender = False
        with nogil:
            self.core.get().Send()

    def hear(self):
        cdef CNews news
        with nogil:
            news = self.core.get().Read()
        self._tell(news.asked)
        for fetched in news.fetched:
            if (callback := self._fetches.get(fetched.first.number)) is not None:
                callback(fetched.first.number, fetched.first.outcome, fetched.first.index, wrap_buffer(fetched.second))
        if not news.changed.empty():
            self._answer_entries(news)
        if news.empty():
            self.end(error_of(news.broken))
        return not self.ended

    cdef int _tell(self, const vector[shared_ptr[CAsked]]& told) except -1:
        cdef CallTable table
        cdef size_t i, k
        cdef CAsked* asked
        for i in range(told.size()):
            asked = told[i].get()
            for k in range(asked.tickets.size()):
                future, table, rows = self._futures.pop(asked.tickets[k].first)
                if table is None:
                    tell_lease(future, asked)
                elif asked.state <= 0:
                    future.set_result(False)
                elif asked.head.kind == kScan or asked.head.kind == kIndexScan:
                    future.set_result(_scanned(asked, rows))
                else:
                    future.set_result(table.row(asked[0], kAllRows) if rows is None else table.fill(rows, asked[0], asked.tickets[k].second))
        return 0

    cdef int _answer_entries(self, CNews& news) except -1:
        answered = []
        for changed in news.changed:
            error = refusal_of(changed.first, changed.second)
            if (entry := self._entries.pop(changed.first.number, None)) is not None:
                answered.append(entry)
                entry.answer(changed.first.index, changed.first.value, error and self._failures.refused(self, error))
        flush_answered(answered)
        return 0

    def end(self, broken=None):
        self.ended = True
        with nogil:
            self.core.get().End()
        entries, self._entries = self._entries, {}
        sent = [entry for number, entry in entries.items() if number <= self.core.get().last_change_sent()]
        errors = self._failures.lost(sent, broken) + [Resend("the connection broke")] * (len(entries) - len(sent))
        for entry, error in zip(entries.values(), errors):
            entry.answer(None, 0, error)
        flush_answered(entries.values())
        # Also who asked after the last answer was heard.
        futures, self._futures = self._futures, {}
        for future, table, _ in futures.values():
            if table is None:
                tell_lease(future, NULL)
            else:
                future.set_result(False)
        while self._fetches:
            number, callback = self._fetches.popitem()
            callback(number, kElsewhere, 0, pa.py_buffer(b""))

    def let_go(self):
        with nogil:
            self.core.get().LetGo()

    def cancel(self):
        with nogil:
            self.core.get().Cancel()

    @property
    def silent_s(self):
        return self.core.get().silent_s()

    @property
    def unanswered_bytes(self):
        return self.core.get().unanswered_bytes()


@cython.final
cdef class RemoteLink:
    cdef readonly CallStream stream
    cdef uint32_t group
    cdef uint64_t queue
    cdef bint begun

    def __cinit__(self, CallStream stream not None, uint32_t group, bint ordered):
        stream._latest += 1
        self.stream, self.group, self.queue = stream, group, stream._latest if ordered else 0

    def send(self, entry, uint32_t kind, uint32_t table_id, uint64_t session, uint64_t sequence, data):
        cdef CCall head = NoCall()
        cdef shared_ptr[CRecordBatch] rows
        cdef shared_ptr[CBuffer] payload
        if kind == kWrite or kind == kDelete:
            rows, head.table = unwrap_batch(data).ValueOrDie(), table_id
        else:
            payload = unwrap_buffer(data).ValueOrDie()
        self.stream._latest += 1
        head.number, head.kind, head.group = kChangeBit | self.stream._latest, kind, self.group
        head.session, head.sequence, head.queue, head.begins = session, sequence, self.queue, not self.begun
        if self.stream.ended or not self.stream.core.get().PostChange(head, rows, payload):
            return Resend("the connection broke")
        self.stream._entries[head.number], self.begun = entry, True

    def flush(self, int mode):
        self.stream.core.get().Hurry(UNREAD_BYTES_MAX if mode == kNeverBlocks else unread_bytes_max())
        with nogil:
            self.stream.core.get().Send()
        self.stream._hand_over()
