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
        uint64_t session, sequence, begins, local
        uint32_t group, table, kind

    cdef cppclass CCallAnswer "marble::CallAnswer":
        uint64_t number, index
        int64_t value
        uint32_t outcome

    const uint32_t kDone, kFailed, kTooMany, kAllRows, kScan, kDefinition, kIndexScan, kAwaitLease, kElsewhere
    const uint64_t kFetchBit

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

    cdef cppclass CPartAnswer "marble::PartAnswer":
        uint64_t line, index

    const uint64_t kRefused

    cdef cppclass CNews "marble::CallStream::News":
        vector[shared_ptr[CAsked]] asked
        vector[uint64_t] written
        vector[CPartAnswer] ended
        vector[pair[CCallAnswer, shared_ptr[CBuffer]]] fetched
        cbool empty()

    cdef cppclass CCallStream "marble::CallStream":
        shared_ptr[CAsked] Get(const shared_ptr[CCallTable]& table, const string& key, shared_ptr[CCaller] caller, uint32_t* row)
        void GetEach(const shared_ptr[CCallTable]& table, const vector[string]& keys, uint64_t ticket)
        shared_ptr[CAsked] GetMany(const shared_ptr[CCallTable]& table, const CKeyColumn& keys, shared_ptr[CCaller] caller, uint64_t ticket)
        shared_ptr[CAsked] Ask(const CCall& head, string payload, shared_ptr[CCaller] caller)
        cbool GatherChange(const CCall& head, const string& payload, uint64_t ticket)
        void Post(const CCall& head, const string& payload, uint64_t ticket)
        void Park(const CCall& head, const string& payload, uint64_t ticket)
        void Fetch(uint64_t number, uint32_t group, string payload)
        void CancelFetch(uint64_t number)
        void SetLine(uint64_t line, shared_ptr[CPipeline] pipeline)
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

    shared_ptr[CLineStream] LinesOf(const shared_ptr[CCallStream]& calls)
    shared_ptr[CCallStream] MakeCalls(const shared_ptr[CStreamWriter]& writer, const shared_ptr[CStreamReader]& reader)


@cython.final
cdef class CallTable:
    """A table as its look-ups know it."""

    cdef shared_ptr[CCallTable] core
    cdef tuple names
    cdef int key  # A column that is null where there is no row.

    def __cinit__(self, uint32_t group, uint32_t table, key_schema, lookup_schema, cbool local=False):
        cdef shared_ptr[CSchema] keys
        self.core = make_shared[CCallTable]()
        self.core.get().group, self.core.get().id, self.core.get().local = group, table, local
        schema_of(key_schema, &keys)
        schema_of(lookup_schema, &self.core.get().rows)
        raise_status(make_codec(keys, &self.core.get().codec))
        self.names = tuple(lookup_schema.names)
        self.key = lookup_schema.get_field_index(key_schema.names[0])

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
            return wrap_batch(found.rows), found.answer.index
        values = {}
        if found.rows.get().column(self.key).get().IsNull(row):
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
    return (wrap_batch(rows.ValueOrDie()), asked.answer.index) if rows.status().ok() else False


cdef object _changed(const CAsked* asked):
    """The index and the value of a change; None if it is to be sent in another way. Null: it has no answer."""
    cdef int state = 0 if asked == NULL else asked.state
    if state == -1:
        return None
    if state != 1:
        raise OutcomeUnknownError("the connection broke, or the node does not answer")
    if asked.answer.outcome == kFailed:
        error = decode_ack(copy_of(asked.said.get()[0]).rstrip(b"\0")).error()
        if isinstance(error, (ForbiddenError, UnauthenticatedError)):
            return None  # The stream has the token or certificate with which it began, and the client may have another by now.
        raise error
    return asked.answer.index, asked.answer.value


cdef int _tell_changed(future, const CAsked* asked) except -1:
    try:
        done = _changed(asked)
    except MarbleError as error:
        future.set_exception(error)
        return 0
    if done is None:
        future.set_exception(UnavailableError("the node takes this change only by a call of its own"))
    else:
        future.set_result(done[0])
    return 0


@cython.final
cdef class CallStream:
    """One stream to a node. One thread calls `hear` until that returns False."""

    cdef shared_ptr[CCallStream] core
    cdef dict _futures
    cdef dict _lines  # Of plain writes: the pipelines, by their numbers.
    cdef dict _fetches  # The callbacks of fetches of changes, by the numbers of their calls.
    cdef uint64_t _latest, _latest_line
    cdef bint _has_sender
    cdef readonly bint ended

    def __cinit__(self, _CRecordBatchWriter writer not None, _MetadataRecordBatchReader reader not None):
        self.core = MakeCalls(writer.writer, reader.reader)
        self._futures, self._lines, self._fetches = {}, {}, {}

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
        future = ClientFuture()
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

    def change(self, uint32_t kind, uint32_t group, uint64_t session, uint64_t sequence, payload, cbool first, double patience_s):
        cdef CCall head = NoCall()
        head.kind, head.group, head.session, head.sequence, head.begins = kind, group, session, sequence, first
        cdef shared_ptr[CAsked] asked = self._ask(head, copy_of(unwrap_buffer(payload).ValueOrDie().get()[0]), patience_s)
        return _changed(asked.get())

    def change_async(self, uint32_t kind, uint32_t group, uint64_t session, uint64_t sequence, payload):
        cdef CCall head = NoCall()
        head.kind, head.group, head.session, head.sequence, head.begins = kind, group, session, sequence, True
        cdef string body = copy_of(unwrap_buffer(payload).ValueOrDie().get()[0])
        future = ClientFuture()
        cdef uint64_t ticket = self._ticket(future, None)
        if ticket == 0:
            return None
        if not self.core.get().GatherChange(head, body, ticket):
            self.core.get().Hurry(unread_bytes_max())
            with nogil:
                self.core.get().Post(head, body, ticket)
            self._hand_over()
        return future

    def await_lease(self, uint32_t group, string payload):
        cdef CCall head = NoCall()
        head.kind, head.group = kAwaitLease, group
        future = ClientFuture()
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
        future = ClientFuture()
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
        future = ClientFuture()
        cdef uint64_t ticket = self._ticket(future, table)
        if ticket == 0:
            return None
        self.core.get().Hurry(unread_bytes_max())
        with nogil:
            self.core.get().GetMany(table.core, encoded.get()[0], shared_ptr[CCaller](), ticket)
        self._hand_over()
        return future

    cdef uint64_t _ticket(self, future, CallTable table, rows=None) except? 0:
        """Under which `future` is told of a read of `table`, or without one of a change; 0 if this has ended.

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

    def attach(self, Pipeline pipeline not None, uint32_t kind, uint32_t group, uint32_t table, uint64_t session, uint64_t sequence, int64_t gather_max):
        if self.ended:
            return False
        self._latest_line += 1
        self._lines[self._latest_line] = pipeline
        pipeline.shared, pipeline.line = self, self._latest_line
        with nogil:
            self.core.get().SetLine(pipeline.line, pipeline.core)
            pipeline.core.get().AttachTo(LinesOf(self.core), pipeline.line, kind, group, table, session, sequence, gather_max)
        if self.ended:
            # Perhaps before this was attached.
            pipeline.end_line(False)
        return True

    def leave(self, uint64_t line):
        self._lines.pop(line, None)
        with nogil:
            self.core.get().SetLine(line, shared_ptr[CPipeline]())

    def hold(self):
        self.core.get().Hold()

    def release(self):
        self.core.get().Hurry(unread_bytes_max())
        with nogil:
            self.core.get().Release()
        self._hand_over()

    def _take_from(self, Pipeline pipeline not None):
        """Send what `pipeline` has."""
        self.core.get().Hurry(unread_bytes_max())
        with nogil:
            pipeline.core.get().Send()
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
        if not (news.written.empty() and news.ended.empty()):
            self.core.get().Hold()
            try:
                self._tell_lines(news)
            finally:
                with nogil:
                    self.core.get().Release()
        if news.empty():
            self.end()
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
                    _tell_changed(future, asked)
                elif asked.state <= 0:
                    future.set_result(False)
                elif asked.head.kind == kScan or asked.head.kind == kIndexScan:
                    future.set_result(_scanned(asked, rows))
                else:
                    future.set_result(table.row(asked[0], kAllRows) if rows is None else table.fill(rows, asked[0], asked.tickets[k].second))
        return 0

    cdef int _tell_lines(self, CNews& news) except -1:
        cdef Pipeline pipeline
        for line in news.written:
            if (pipeline := self._lines.get(line)) is not None:
                pipeline.tell()
        for end in news.ended:
            if (pipeline := self._lines.pop(end.line, None)) is not None:
                pipeline.end_line(end.index == kRefused)
        return 0

    def end(self):
        self.ended = True
        with nogil:
            self.core.get().End()
        lines, self._lines = self._lines, {}
        for pipeline in lines.values():
            (<Pipeline>pipeline).end_line(False)
        # Also who asked after the last answer was heard.
        futures, self._futures = self._futures, {}
        for future, table, _ in futures.values():
            if table is None:
                _tell_changed(future, NULL)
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
