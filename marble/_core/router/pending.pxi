"""Results that are not known yet, and the ways to combine them."""

cdef extern from "threads/callers.hpp" namespace "marble" nogil:
    cdef cppclass Caller:
        cbool late()
        void Wait()
        void Leave()

    shared_ptr[Caller] NewCaller(double timeout_s)
    void TellCallers "marble::Caller::Tell"(const vector[shared_ptr[Caller]]& callers)


cdef extern from "threads/send_mode.hpp" namespace "marble":
    const int kWaits, kMayBlock, kNeverBlocks


WAITS, MAY_BLOCK, NEVER_BLOCKS = kWaits, kMayBlock, kNeverBlocks

# Threads whose results are ready. They are woken together and without the GIL, which each of them needs next.
cdef vector[shared_ptr[Caller]] ready_callers


cdef void wake_callers() noexcept:
    cdef vector[shared_ptr[Caller]] callers
    if not ready_callers.empty():
        callers.swap(ready_callers)
        with nogil:
            TellCallers(callers)


cdef class Pending:
    cdef readonly bint done
    cdef readonly object error
    cdef readonly int64_t value
    cdef readonly int64_t nbytes
    cdef public double deadline
    cdef public object key
    cdef object index, action
    cdef bint started
    cdef bint attended  # A thread blocks for it, or for the Fanout that it is a part of.
    cdef Pending parent
    cdef Sequencer sequencer
    cdef list callbacks
    cdef vector[shared_ptr[Caller]] callers
    cdef object __weakref__

    def __cinit__(self):
        self.deadline = INFINITY

    def __init__(self, action=None):
        self.action = action

    def finish(self, index=None, error=None):
        self.complete(index, error)
        wake_callers()

    def result(self):
        if self.error is not None:
            raise self.error
        return self.index

    def then(self, callback):
        if self.done:
            callback(self)
        elif self.callbacks is None:
            self.callbacks = [callback]
        else:
            self.callbacks.append(callback)

    cpdef bint join(self, double timeout_s=INFINITY) except -1:
        if self.done:
            return True
        check_may_wait()
        if are_greenlets():  # A greenlet that waited outside of Python would stop all others.
            event = Event()
            self.then(setter_of(event))
            return event.wait(None if timeout_s == INFINITY else timeout_s)
        if self.done:
            return True
        cdef shared_ptr[Caller] caller = NewCaller(timeout_s)
        self.callers.push_back(caller)
        try:
            while not self.done and not caller.get().late():
                with nogil:
                    caller.get().Wait()
                if not self.done:
                    PyErr_CheckSignals()
        finally:
            caller.get().Leave()
        return self.done

    cdef int launch(self, int mode) except -1:
        """Starts it now, or when its sequencer admits it."""
        cdef Sequencer sequencer = self.sequencer
        return self.start(mode) if sequencer is None else sequencer.enter(self, mode)

    cdef int start(self, int mode) except -1:
        self.started = True
        action, self.action = self.action, None
        if action is not None and not self.done:
            try:
                action(self)
            except BaseException as error:
                self.interrupt(error)
        return 0

    cdef int interrupt(self, error) except -1:
        """Python code that ran for it has raised `error`."""
        if isinstance(error, Exception):
            self.finish(None, error)
            return 0
        self.finish(None, OutcomeUnknownError("the call was interrupted: it may or may not take effect"))
        raise error

    cdef int expire(self, double now) except -1:
        """Fails it if its deadline has passed. Once started, an action keeps the deadline itself."""
        if not self.started and now >= self.deadline:
            self.complete(None, behind_others())
        return 0

    cdef int leave(self) except -1:
        """Its caller blocks no more."""
        self.attended = False
        return 0

    cdef int child_completed(self, Pending child) except -1:
        return 0

    cdef int complete(self, index, error) except -1:
        """Idempotent. `wake_callers` must follow."""
        if self.done:
            return 0
        self.done, self.index, self.error = True, index, error
        for caller in self.callers:
            ready_callers.push_back(caller)
        self.callers.clear()
        cdef Pending parent = self.parent
        cdef Sequencer sequencer = self.sequencer
        callbacks = self.callbacks
        self.parent = self.sequencer = self.callbacks = self.action = None
        for callback in callbacks or ():
            try:
                callback(self)
            except Exception:
                logging.getLogger("marble.client").exception("a callback failed")
        if parent is not None:
            parent.child_completed(self)
        if sequencer is not None:
            sequencer.remove(self)
        return 0


cdef object setter_of(event):
    return lambda _: event.set()


cdef object behind_others():
    return UnavailableError(
        "timed out behind earlier unanswered changes; this one was not sent and can be retried. "
        "Check the cluster with `marble status`"
    )


@cython.final
cdef class Fanout(Pending):
    cdef readonly list children
    cdef object combine
    cdef Py_ssize_t unfinished

    def __init__(self, list children not None, combine=None):
        self.children, self.combine, self.unfinished = children, combine, len(children)
        for child in children:
            self.nbytes += (<Pending?>child).nbytes

    def result(self):
        if self.combine is not None and self.started:
            return self.combine(self.children)
        if self.error is not None:
            raise self.error
        return self.children[0].result()

    cdef int start(self, int mode) except -1:
        cdef Pending child
        self.started = True
        queues = []
        for child in self.children:
            child.parent, child.deadline = self, min(child.deadline, self.deadline)
            if isinstance(child, Request) and child.sequencer is None:
                child.attended = self.attended
                (<Request>child).queue.add(<Request>child)
                queues.append((<Request>child).queue)
            else:
                child.launch(kMayBlock if mode == kWaits else mode)
        # All are queued first, so that a node gets one message and syncs once.
        return flush_queues(queues, mode)

    cdef int expire(self, double now) except -1:
        if not self.started:
            return Pending.expire(self, now)
        for child in self.children:
            if not (<Pending>child).done:
                (<Pending>child).expire(now)
        return 0

    cdef int leave(self) except -1:
        self.attended = False
        queues = []
        for child in self.children:
            if isinstance(child, Request):
                (<Request>child).release()
                queues.append((<Request>child).queue)
        return flush_queues(queues, kMayBlock)

    cdef int child_completed(self, Pending child) except -1:
        self.unfinished -= 1
        if self.error is None:
            self.error = child.error
        if not self.unfinished:
            self.complete(None, self.error)
        return 0


@cython.final
cdef class Procedure(Pending):
    cdef object steps
    cdef Pending current

    def __init__(self, steps not None, int64_t nbytes=0):
        self.steps, self.nbytes = steps, nbytes

    cdef int start(self, int mode) except -1:
        self.started = True
        return self.advance(kMayBlock if mode == kWaits else mode)

    cdef int child_completed(self, Pending child) except -1:
        return self.advance(kNeverBlocks)

    cdef int advance(self, int mode) except -1:
        cdef Pending step
        self.current = None
        try:
            step = next(self.steps)
            while step.done:
                step = next(self.steps)
        except StopIteration as end:
            self.steps = None
            return self.complete(end.value, None)
        except BaseException as error:
            self.steps = None
            return self.interrupt(error)
        self.current, step.parent, step.deadline = step, self, min(step.deadline, self.deadline)
        return step.launch(mode)

    cdef int expire(self, double now) except -1:
        cdef Pending current = self.current  # It may complete, which drops the attribute's reference.
        return Pending.expire(self, now) if current is None else current.expire(now)
