"""Keeps the changes of one caller in order across write queues.

Invariant: a change starts only when all earlier ones have completed, or run beside it safely. Changes with equal keys
do, because each write queue keeps their order. So do changes whose keys are disjoint sets of row keys.
"""

# Of one caller's changes that it does not wait for. A single larger change is admitted alone.
cdef int64_t UNANSWERED_MAX = 16_384
cdef int64_t UNANSWERED_BYTES_MAX = 64 << 20
# A connection attempt that ends at the deadline knows better what is wrong, so the caller gives it a moment.
cdef double EXPIRY_GRACE_S = 0.05
cdef double EXPIRY_INTERVAL_S = 0.25


@cython.final
cdef class Sequencer:
    cdef readonly int64_t count
    cdef int64_t nbytes, running, running_max, holds
    cdef double timeout_s
    cdef bint by_key, releasing, may_block
    cdef object key, backlog, clock
    cdef Pending shrunk  # Completes when the next change has.
    cdef object __weakref__

    def __cinit__(self, double timeout_s, *, bint by_key=True, int64_t running_max=2**62, clock=None):
        self.timeout_s, self.by_key, self.running_max, self.clock = timeout_s, by_key, running_max, clock
        self.backlog = deque()
        self.may_block = not is_engine_thread()

    def run(self, Pending change not None):
        if change.done:
            return change.result()
        self.adopt(change)
        change.attended = self.may_block
        try:
            self.enter(change, kWaits if self.may_block else kNeverBlocks)
            while not change.join(max(change.deadline + EXPIRY_GRACE_S - monotonic(), 0) or EXPIRY_INTERVAL_S):
                if monotonic() >= change.deadline:  # A staged transaction extends it as it advances.
                    change.expire(INFINITY)  # Its caller's deadline holds for all steps, even in a queue that moves.
                    wake_callers()
        finally:
            change.leave()
        return change.result()

    def submit(self, Pending change not None, bint may_block=True):
        if change.done:
            return
        self.adopt(change)
        may_block = may_block and self.may_block
        while may_block and self.count and (self.count >= UNANSWERED_MAX or self.nbytes + change.nbytes > UNANSWERED_BYTES_MAX):
            if not self.await_shrinking(change.deadline):
                raise LimitError.of("writes_in_flight", "too many writes wait for their answer: nothing was sent; retry later")
        self.enter(change, kMayBlock if may_block else kNeverBlocks)

    def through(self, Pending change not None):
        change.sequencer = self
        return Fanout([change])

    def hold(self, Pending change not None):
        if change.sequencer is self and not change.started:
            change.finish(None, UnavailableError("the change was called off before it was sent"))
        else:
            self.holds += 1
            change.then(self._release_hold)

    @property
    def is_held(self):
        return self.holds > 0 or bool(self.backlog)

    def drain(self, double timeout_s):
        cdef double deadline = monotonic() + timeout_s
        while self.count:
            if not self.await_shrinking(deadline):
                return False
        return True

    def _release_hold(self, Pending change):
        self.holds -= 1
        self.release(change)

    cdef double now(self) except? -1:
        return monotonic() if self.clock is None else self.clock()

    cdef int adopt(self, Pending change) except -1:
        change.sequencer = self
        change.deadline = min(change.deadline, self.now() + self.timeout_s, <double>THIS_CALL.deadline)
        return 0

    cdef bint await_shrinking(self, double deadline) except -1:
        if self.shrunk is None:
            self.shrunk = Pending()
        cdef Pending shrunk = self.shrunk  # A call through the attribute would hold no reference.
        return deadline > monotonic() and shrunk.join(deadline - monotonic())

    cdef bint admits(self, Pending change) except -1:
        if self.holds or self.running >= self.running_max:
            return False
        if not self.running or not self.by_key:
            return True
        if type(change.key) is set:
            return type(self.key) is set and (<set>self.key).isdisjoint(change.key)
        return change.key is not None and change.key == self.key

    cdef int enter(self, Pending change, int mode) except -1:
        self.count += 1
        self.nbytes += change.nbytes
        if self.backlog or not self.admits(change):
            self.backlog.append(change)
            return 0
        return self.begin(change, mode)

    cdef int begin(self, Pending change, int mode) except -1:
        if type(change.key) is not set:
            self.key = change.key
        elif self.running:
            self.key |= change.key
        else:
            self.key = set(change.key)
        self.running += 1
        return change.start(mode)

    cdef int remove(self, Pending change) except -1:
        """`change` has completed."""
        self.count -= 1
        self.nbytes -= change.nbytes
        self.running -= change.started
        if change.started and type(self.key) is set:
            self.key -= change.key
        cdef Pending shrunk = self.shrunk
        if shrunk is not None:
            self.shrunk = None
            shrunk.complete(None, None)
        return self.release(change)

    cdef int release(self, Pending completed) except -1:
        """Starts what may start after `completed`."""
        cdef Pending change
        if self.releasing or not self.backlog:
            return 0
        cdef bint answered = not isinstance(completed.error, (UnavailableError, OutcomeUnknownError))
        cdef double now = self.now()
        self.releasing = True
        try:
            while self.backlog:
                change = self.backlog[0]
                if answered and not change.attended:  # A long backlog is no failure while it moves.
                    change.deadline = max(change.deadline, now + self.timeout_s)
                change.expire(now)
                if not change.done:
                    if not self.admits(change):
                        break
                    # It stays in the backlog meanwhile, so that no other thread's change passes it.
                    self.begin(change, kNeverBlocks)
                self.backlog.popleft()
        finally:
            self.releasing = False
        return 0
