"""The session table: the result of each request, kept so that a retry is not executed again. `marble.model.sessions` has the rules.

Thread safety: one thread changes it, possibly without the GIL. `lock` lets other threads read it meanwhile.
"""


cdef struct KeptResult:
    uint64_t sequence
    uint64_t index
    int64_t value


cdef cppclass KeptError:
    string code
    string message
    int64_t cost


cdef cppclass Session:
    uint64_t id
    uint64_t active_us
    uint64_t floor  # the highest sequence whose result was dropped
    uint64_t generation  # It may be changed only while this equals the table's; see `SessionTable.capture`.
    int64_t cost  # what it counts against ANSWERS_MAX
    deque[KeptResult] results  # by ascending sequence
    ordered_map[uint64_t, KeptError] errors  # those of `results` that are errors


ctypedef shared_ptr[Session] SessionRef
ctypedef linked_list[SessionRef].iterator SessionPlace


cdef enum Request:
    NEW
    SUCCEEDED  # An earlier attempt did.
    REFUSED_OR_UNKNOWN


cdef string CONDITION_CODE = ConditionError.code.encode()
cdef string CONDITION_FAILED = b"a condition did not hold"


cdef inline int64_t error_cost(size_t characters) noexcept nogil:
    return 1 + characters // 32


cdef size_t position_of(Session* session, uint64_t sequence) noexcept nogil:
    """The position of the first result whose sequence is not below `sequence`."""
    cdef size_t low = 0, high = session.results.size(), middle
    if high == 0 or session.results.back().sequence < sequence:
        return high
    while low < high:
        middle = (low + high) // 2
        if session.results[middle].sequence < sequence:
            low = middle + 1
        else:
            high = middle
    return low


cdef int set_error(Session* session, uint64_t sequence, str code, str message) except -1:
    cdef KeptError* error = &session.errors[sequence]
    error.code, error.message, error.cost = code.encode(), message.encode(), error_cost(len(message))
    session.cost += error.cost
    return 0


@cython.final
cdef class CapturedSessions:
    cdef vector[SessionRef] sessions

    def __len__(self):
        return self.sessions.size()

    def __getitem__(self, size_t position):
        cdef Session* session = self.sessions.at(position).get()
        cdef vector[KeptResult] results
        results.assign(session.results.begin(), session.results.end())
        errors = [(each.first, each.second.code.decode(), each.second.message.decode()) for each in session.errors]
        packed = (<char*>results.data())[: results.size() * sizeof(KeptResult)] if results.size() else b""
        return session.id, session.active_us, session.floor, packed, errors


cdef class SessionTable:
    cdef linked_list[SessionRef] sessions  # least recently used first
    cdef unordered_map[uint64_t, SessionPlace] places
    cdef cython.pymutex lock
    cdef uint64_t time_us, generation
    cdef readonly int64_t cost
    cdef uint64_t ttl_us, conditions_told_max
    cdef size_t sessions_max, results_max
    cdef int64_t cost_max

    def __cinit__(self):
        self.ttl_us, self.conditions_told_max = limits.SESSION_TTL_US, limits.CONDITIONS_TOLD_MAX
        self.sessions_max, self.results_max, self.cost_max = limits.SESSIONS_MAX, limits.SESSION_ANSWERS_MAX, limits.ANSWERS_MAX

    def __len__(self):
        with self.lock:
            return self.places.size()

    def used_us(self, uint64_t session_id, uint64_t time_us):
        cdef Session* session
        with self.lock:
            session = self.find(session_id)
            return None if session == NULL or time_us > session.active_us + self.ttl_us else session.active_us

    def open(self, uint64_t session_id, uint64_t time_us):
        cdef cbool in_use = False
        with self.lock:
            self.advance(time_us)
            in_use = self.find(session_id) != NULL
            if not in_use:
                self.add(session_id, self.time_us)
                self.evict()
        if in_use:
            return Result(error_code=UnavailableError.code, message="the new session's random id is in use: try again")
        return Result(session_id)

    def close(self, uint64_t session_id):
        with self.lock:
            return self.remove(session_id)

    def recall(self, uint64_t session_id, uint64_t sequence, uint64_t time_us):
        cdef KeptResult kept
        cdef Request request = self.look_up(session_id, sequence, time_us, &kept)
        self.mark_used(session_id, time_us)
        if request != REFUSED_OR_UNKNOWN:
            return None if request == NEW else Result(kept.value, None, "", kept.index)
        cdef Session* session = self.find(session_id)
        if session == NULL:
            message = (
                f"session {session_id} is not known: it was closed, was not used for {self.ttl_us // 60_000_000} minutes, or had "
                f"to make room; write {sequence} of it was not executed now, but an earlier attempt may have been: read "
                "before writing it again, in a new session"
            )
            return Result(error_code=SessionExpiredError.code, message=message)
        if sequence <= session.floor:
            message = (
                f"write {sequence} of session {session_id} is older than the {self.results_max} answers kept: it was not executed "
                "now, but an earlier attempt may have been: read before writing it again, with a new number"
            )
            return Result(error_code=SessionExpiredError.code, message=message)
        cdef KeptError* error = &session.errors[sequence]
        return Result(kept.value, error.code.decode(), error.message.decode(), kept.index)

    def remember(self, uint64_t session_id, uint64_t sequence, uint64_t index, result):
        cdef Session* session = self.find(session_id)
        if session == NULL or sequence <= session.floor:
            raise InvariantError(f"write {sequence} of session {session_id} was not recalled")
        code, message, value = result.error_code, result.message, result.value
        if code is not None:
            with self.lock:
                session = self.own(session_id)
                self.cost -= session.cost
                set_error(session, sequence, code, message)
                self.cost += session.cost
        self.record(session_id, sequence, index, value, self.time_us)

    def capture(self):
        # Nothing is copied now: a session of an earlier generation is copied before it changes.
        cdef CapturedSessions captured = CapturedSessions()
        captured.sessions.assign(self.sessions.begin(), self.sessions.end())
        self.generation += 1
        return captured

    def load(self, uint64_t time_us, list sessions):
        cdef Session* session
        cdef const KeptResult* results
        cdef bytes packed
        self.sessions.clear()
        self.places.clear()
        self.time_us, self.cost = time_us, 0
        for id, active_us, floor, packed, errors in sessions:
            session, results = self.add(id, active_us), <const KeptResult*><const char*>packed
            session.floor = floor
            session.results.assign(results, results + len(packed) // sizeof(KeptResult))
            session.cost += session.results.size()
            for sequence, code, message in errors:
                set_error(session, sequence, code, message)
            self.cost += session.cost - 1

    @cython.final
    cdef Request look_up(self, uint64_t id, uint64_t sequence, uint64_t time_us, KeptResult* kept) noexcept nogil:
        """What became of this request. Sets `kept` if its result is known. Changes nothing."""
        cdef Session* session = self.find(id)
        if session == NULL or max(time_us, self.time_us) - session.active_us > self.ttl_us or sequence <= session.floor:
            return REFUSED_OR_UNKNOWN
        cdef size_t position = position_of(session, sequence)
        if position == session.results.size() or session.results[position].sequence != sequence:
            return NEW
        kept[0] = session.results[position]
        return REFUSED_OR_UNKNOWN if session.errors.count(sequence) else SUCCEEDED

    @cython.final
    cdef int mark_used(self, uint64_t id, uint64_t time_us) except -1 nogil:
        with self.lock:
            self.touch(id, time_us)
        return 0

    @cython.final
    cdef int record(self, uint64_t id, uint64_t sequence, uint64_t index, int64_t value, uint64_t time_us) except -1 nogil:
        """Keep the result of a request that was NEW at `time_us`."""
        cdef Session* session
        cdef KeptResult result
        result.sequence, result.index, result.value = sequence, index, value
        with self.lock:
            session = self.touch(id, time_us)
            self.cost -= session.cost
            session.results.insert(session.results.begin() + position_of(session, sequence), result)
            session.cost += 1
            if not session.errors.empty() and sequence > self.conditions_told_max:
                self.shorten_error(session, sequence - self.conditions_told_max)
            if session.results.size() > self.results_max:
                self.drop_lowest(session)
            self.cost += session.cost
            self.evict()
        return 0

    @cython.final
    cdef Session* touch(self, uint64_t id, uint64_t time_us) except? NULL nogil:
        """Let time pass, and mark the session as used if it still exists."""
        self.advance(time_us)
        if not self.places.count(id):
            return NULL
        cdef Session* session = self.own(id)
        session.active_us = self.time_us
        self.sessions.splice(self.sessions.end(), self.sessions, self.places[id])
        return session

    @cython.final
    cdef int shorten_error(self, Session* session, uint64_t sequence) except -1 nogil:
        """Forget the row on which an old condition failed."""
        if not session.errors.count(sequence):
            return 0
        cdef KeptError* error = &session.errors[sequence]
        if error.code == CONDITION_CODE:
            session.cost -= error.cost
            error.message, error.cost = CONDITION_FAILED, error_cost(CONDITION_FAILED.size())
            error.message.shrink_to_fit()
            session.cost += error.cost
        return 0

    @cython.final
    cdef int drop_lowest(self, Session* session) except -1 nogil:
        cdef uint64_t sequence = session.results.front().sequence
        session.floor = sequence
        session.results.pop_front()
        session.cost -= 1
        if session.errors.count(sequence):
            session.cost -= session.errors[sequence].cost
            session.errors.erase(sequence)
        return 0

    @cython.final
    cdef Session* find(self, uint64_t id) noexcept nogil:
        place = self.places.find(id)
        if place == self.places.end():
            return NULL
        return dereference(dereference(place).second).get()

    @cython.final
    cdef Session* own(self, uint64_t id) except NULL nogil:
        """The session, as an object that no capture shares."""
        cdef SessionRef* session = &dereference(self.places[id])
        if session.get().generation != self.generation:
            session[0] = make_shared[Session](session.get()[0])
            session.get().generation = self.generation
        return session.get()

    @cython.final
    cdef Session* add(self, uint64_t id, uint64_t active_us) except NULL nogil:
        self.sessions.push_back(make_shared[Session]())
        cdef SessionPlace place = self.sessions.end()
        self.places[id] = predecrement(place)
        cdef Session* session = self.sessions.back().get()
        session.id, session.active_us, session.floor, session.generation, session.cost = id, active_us, 0, self.generation, 1
        self.cost += 1
        return session

    @cython.final
    cdef cbool remove(self, uint64_t id) noexcept nogil:
        cdef Session* session = self.find(id)
        if session == NULL:
            return False
        self.cost -= session.cost
        self.sessions.erase(self.places[id])
        self.places.erase(id)
        return True

    @cython.final
    cdef void advance(self, uint64_t time_us) noexcept nogil:
        """Let time pass, and remove the sessions that have expired."""
        self.time_us = max(self.time_us, time_us)
        while not self.sessions.empty() and self.time_us - self.sessions.front().get().active_us > self.ttl_us:
            self.remove(self.sessions.front().get().id)

    @cython.final
    cdef void evict(self) noexcept nogil:
        while self.places.size() > self.sessions_max or (self.cost > self.cost_max and self.places.size() > 1):
            self.remove(self.sessions.front().get().id)
