"""One group's part in two-phase commit: its prepared transactions and its decisions. `marble.model.joint_changes` has the protocol.

Invariant: a prepared transaction can commit whatever happens meanwhile. It was tried when it was prepared, its keys are locked, and
changes to its tables as a whole are refused. A staged transaction counts as prepared from its BEGIN on, and has its tables to itself.

Thread safety: the applying thread changes it, possibly without the GIL. `lock` lets other threads read it meanwhile.
"""


cdef extern from "apply/joint_steps.hpp" namespace "marble" nogil:
    cdef cppclass CJointStep "marble::JointStep":
        uint8_t kind
        uint64_t transaction
        uint32_t group
        vector[uint64_t] times, numbers

    CStatus ReadStep(const shared_ptr[CBuffer]& payload, CJointStep* step) noexcept
    cbool HaveSameOperations(const shared_ptr[CBuffer]& one, const shared_ptr[CBuffer]& other) except +
    CStatus CopyPayload(const CBuffer& payload, shared_ptr[CBuffer]* copy) noexcept


cdef enum:  # StepKind
    HOLD = 1
    DECIDE = 2
    MAKE = 3
    DROP = 4
    ASK = 5
    FORGET = 6
    # 7 to 9 are messages between leaders.
    BEGIN = 10
    STAGE = 11
    SEAL = 12


cdef enum Staging:
    NOT_STAGED
    OPEN
    SEALED


cdef enum StepEffect:
    NO_EFFECT
    LOCK
    TOUCH
    RELEASE
    RECORD_DECISION
    FORGET_DECISIONS


cdef uint64_t DECIDE_US = protocol.DECIDE_US
cdef size_t HELD_MAX = protocol.HELD_MAX
cdef size_t ENDED_MAX = 4096  # Outcomes that are kept for readers of a timestamp at which a transaction was prepared.


cdef cppclass LockedKeys:
    uint32_t table  # the id that the entry names
    uint32_t origin
    vector[string] keys
    vector[CKeyRange] ranges


cdef cppclass Prepared:
    uint64_t transaction, index, time_us
    uint32_t coordinator
    Staging staging
    shared_ptr[CBuffer] payload
    vector[LockedKeys] locked


cdef cppclass Decision:
    uint64_t time_us  # If there are no `groups`, it was aborted, and this is when the record expires.
    vector[uint64_t] groups


ctypedef shared_ptr[Prepared] PreparedRef
ctypedef vector[PreparedRef] PreparedList


cdef cbool is_valid_step(CJointStep* step) noexcept nogil:
    cdef uint64_t group
    if step.kind == DECIDE:
        for group in step.numbers:
            if group >> 32:
                return False
        return step.times.size() == 2
    return step.times.size() == 1 if step.kind == MAKE else HOLD <= step.kind <= SEAL


cdef cbool locks_table(Prepared* prepared, uint32_t origin) noexcept nogil:
    cdef size_t i
    for i in range(prepared.locked.size()):
        if prepared.locked[i].origin == origin:
            return True
    return False


@cython.final
cdef class PreparedTransaction:
    cdef PreparedRef core

    @property
    def transaction(self):
        return self.core.get().transaction

    @property
    def index(self):
        return self.core.get().index

    def describe(self):
        cdef Prepared* core = self.core.get()
        locked = [(core.locked[i].origin, core.locked[i].keys, ranges_of(core.locked[i].ranges)) for i in range(core.locked.size())]
        return core.coordinator, core.time_us, wrap_buffer(core.payload), locked, core.staging == OPEN


cdef list wrap_prepared(PreparedList& prepared):
    cdef PreparedTransaction wrapped
    found = []
    for each in prepared:
        wrapped = PreparedTransaction.__new__(PreparedTransaction)
        wrapped.core = each
        found.append(wrapped)
    return found


@cython.final
cdef class TwoPhaseState:
    cdef cython.pymutex lock
    cdef PreparedList prepared  # oldest first. Other threads read the published copy.
    cdef cbool prepared_changed
    cdef ordered_map[uint64_t, Decision] decided
    cdef uint64_t expiry_us  # No record of an abort expires before this timestamp.
    cdef deque[pair[uint64_t, uint64_t]] outcomes  # a transaction, and when its commit was decided or 0

    def decisions(self):
        cdef ordered_map[uint64_t, Decision] decided
        with self.lock:
            decided = self.decided
        return [(each.first, each.second.time_us, tuple(each.second.groups)) for each in decided]

    def ended(self):
        cdef vector[pair[uint64_t, uint64_t]] outcomes
        with self.lock:
            outcomes.assign(self.outcomes.begin(), self.outcomes.end())
        return outcomes

    def restore_decision(self, uint64_t transaction, uint64_t time_us, vector[uint64_t] groups):
        self.record(transaction, time_us, groups)

    def locks(self, uint32_t origin, bytes key=None):
        cdef LockedKeys* locked
        cdef size_t i
        cdef string wanted = key or b""
        for each in self.prepared:
            for i in range(each.get().locked.size()):
                locked = &each.get().locked[i]
                if locked.origin == origin and (key is None or count(locked.keys.begin(), locked.keys.end(), wanted)):
                    return True
        return False

    cdef void clear(self) noexcept nogil:
        self.prepared.clear()
        self.prepared_changed = True
        with self.lock:
            self.decided.clear()

    cdef size_t position(self, uint64_t transaction) noexcept nogil:
        """In `prepared`; its size if the transaction is not prepared."""
        cdef size_t i = 0
        while i < self.prepared.size() and self.prepared[i].get().transaction != transaction:
            i += 1
        return i

    cdef Decision* decision(self, uint64_t transaction, uint64_t time_us) noexcept nogil:
        place = self.decided.find(transaction)
        if place == self.decided.end() or (dereference(place).second.groups.empty() and dereference(place).second.time_us < time_us):
            return NULL
        return &dereference(place).second

    cdef int record(self, uint64_t transaction, uint64_t time_us, const vector[uint64_t]& groups) except -1 nogil:
        cdef Decision decision
        decision.time_us, decision.groups = time_us, groups
        with self.lock:
            self.decided[transaction] = decision
        if groups.empty():
            self.expiry_us = min(self.expiry_us, time_us)
        return 0

    cdef void forget(self, vector[uint64_t]& transactions) noexcept nogil:
        with self.lock:
            for transaction in transactions:
                self.decided.erase(transaction)

    cdef int expire(self, uint64_t time_us) except -1 nogil:
        cdef vector[uint64_t] expired
        if time_us <= self.expiry_us:
            return 0
        self.expiry_us = UINT64_MAX
        for each in self.decided:
            if each.second.groups.empty() and each.second.time_us < time_us:
                expired.push_back(each.first)
            elif each.second.groups.empty():
                self.expiry_us = min(self.expiry_us, each.second.time_us)
        self.forget(expired)
        return 0

    cdef int end(self, size_t position, uint64_t decided_us) except -1 nogil:
        cdef pair[uint64_t, uint64_t] outcome
        outcome.first, outcome.second = self.prepared[position].get().transaction, decided_us
        with self.lock:
            self.outcomes.push_back(outcome)
            if self.outcomes.size() > ENDED_MAX:
                self.outcomes.pop_front()
        self.prepared.erase(self.prepared.begin() + position)
        self.prepared_changed = True
        return 0
