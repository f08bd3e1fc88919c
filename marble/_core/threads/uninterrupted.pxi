"""Steps that Ctrl-C cannot cut in two.

A signal's handler may raise wherever a function of Python's begins, a call has ended or a loop goes round, but not within compiled code.
`threading.Condition` is written in Python: the main thread can be torn from it with its lock taken, and who needs that next waits for ever.

Rule 1: a block that one of these begins is ended by it, whatever is raised and when. To wait can be interrupted all the same.
"""


@cython.final
cdef class BriefLock:
    cdef PyThread_type_lock _lock
    cdef long _owner, _depth

    def __cinit__(self):
        self._lock = PyThread_allocate_lock()
        if self._lock == NULL:
            raise MemoryError

    def __dealloc__(self):
        if self._lock != NULL:
            PyThread_free_lock(self._lock)

    def acquire(self):
        if not self._depth or self._owner != <long>PyThread_get_thread_ident():
            while not PyThread_acquire_lock(self._lock, NOWAIT_LOCK):
                with nogil:
                    PyThread_acquire_lock(self._lock, WAIT_LOCK)
                    PyThread_release_lock(self._lock)
            self._owner = <long>PyThread_get_thread_ident()
        self._depth += 1
        return True

    def release(self):
        self._depth -= 1
        if not self._depth:
            PyThread_release_lock(self._lock)

    def locked(self):
        return self._depth > 0

    def _release_save(self):
        depth, self._depth = self._depth, 1
        self.release()
        return depth

    def _acquire_restore(self, long depth):
        self.acquire()
        self._depth = depth


class Condition(threading.Condition):
    """As `threading.Condition`."""

    def __init__(self, lock=None):
        self._guard = threading.RLock() if lock is None else lock
        self._sleepers = deque()
        self._notices = 0
        threading.Condition.__init__(self, self._guard)

    def __enter__(self):
        return self._guard.acquire()

    def __exit__(self, kind, error, traceback):
        self._guard.release()

    def wait(self, timeout=None):
        guard, sleeper = self._guard, threading.Lock()
        sleeper.acquire()
        self._sleepers.append(sleeper)
        woken = False
        depth = guard._release_save() if hasattr(guard, "_release_save") else guard.release()
        try:
            woken = sleeper.acquire(True, -1 if timeout is None else max(0.0, timeout))
            return woken
        finally:
            try:
                if depth is None:
                    _insist_on(guard)
                else:
                    guard._acquire_restore(depth)
            finally:
                if not woken and sleeper in self._sleepers:
                    self._sleepers.remove(sleeper)

    def wait_for(self, predicate, timeout=None):
        end = None if timeout is None else monotonic() + timeout
        while True:
            notices = self._notices
            result = predicate()
            if result or (timeout is not None and timeout <= 0):
                return result
            # A handler that ran within `predicate` had the lock, too, and may have found nobody to wake.
            if notices == self._notices:
                self.wait(timeout)
            if end is not None:
                timeout = end - monotonic()

    def notify(self, n=1):
        self._notices += 1
        for _ in range(min(n, len(self._sleepers))):
            self._sleepers.popleft().release()

    def notify_all(self):
        self.notify(len(self._sleepers))


cdef void _insist_on(lock) except *:
    """Acquire `lock`. What interrupts that is raised afterwards."""
    try:
        lock.acquire()
    except BaseException:
        _insist_on(lock)
        raise


class Semaphore:
    """So many places, for `acquired`."""

    def __init__(self, places):
        self._free = places
        self._changed = Condition()

    def acquire(self, blocking, timeout):
        with self._changed:
            try:
                found = self._free > 0 or (blocking and self._changed.wait_for(lambda: self._free > 0, timeout))
            except BaseException:
                self._changed.notify()  # It may have been woken for a place.
                raise
            self._free -= found
            return found

    def release(self):
        with self._changed:
            self._free += 1
            self._changed.notify()


@cython.final
cdef class acquired:
    """Has `lock` in here, if it is to be had within `timeout_s` seconds, and says whether it is so."""

    cdef object _lock
    cdef double _timeout_s
    cdef bint _held

    def __init__(self, lock, double timeout_s):
        self._lock = lock
        self._timeout_s = max(0.0, timeout_s)

    def __enter__(self):
        self._held = self._lock.acquire(True, self._timeout_s)
        return self._held

    def __exit__(self, kind, error, traceback):
        if self._held:
            self._lock.release()


@cython.final
cdef class assigned:
    """The attribute `name` of `owner` is `value` in here."""

    cdef object _owner, _name, _value, _before

    def __init__(self, owner, name, value):
        self._owner = owner
        self._name = name
        self._value = value

    def __enter__(self):
        self._before = getattr(self._owner, self._name)
        setattr(self._owner, self._name, self._value)

    def __exit__(self, kind, error, traceback):
        setattr(self._owner, self._name, self._before)


@cython.final
cdef class between:
    """Calls each of `begins` before the block, and each of `ends` behind it. None of them is written in Python, or fails."""

    cdef list _begins, _ends

    def __init__(self, list begins, list ends):
        self._begins = begins
        self._ends = ends

    def __enter__(self):
        for begin in self._begins:
            begin()

    def __exit__(self, kind, error, traceback):
        for end in self._ends:
            end()


def mended_by(mend):
    """For a method: if it raises anything, even before its first line, ``mend(self)`` is called first."""

    def decorate(method):
        @functools.wraps(method)
        def call(self, *args, **kwargs):
            try:
                return method(self, *args, **kwargs)
            except BaseException:
                mend(self)
                raise

        return call

    return decorate


def undisturbed(method):
    """For a short method that gives nothing. In the main thread another one carries it out, and handlers of signals run afterwards."""

    @functools.wraps(method)
    def call(*args):
        if _thread.get_ident() != _main or not _has_threads():
            return method(*args)
        cdef _Errand errand = _Errand(method, args)
        try:
            _thread.start_new_thread(errand.run, ())
        except RuntimeError:
            return method(*args)
        errand.wait()

    return call


cdef bint _has_threads() except -1:
    """Whether one that begins would run while this one waits outside of Python: not if it is gevent's, or Python ends."""
    return isinstance(_thread.start_new_thread, BuiltinFunctionType) and not sys.is_finalizing()


@cython.final
cdef class _Errand:
    cdef object _method, _args, _failure
    cdef PyThread_type_lock _under_way  # To wait for a lock of Python's would run the handlers.

    def __cinit__(self, method, args):
        self._method, self._args = method, args
        self._under_way = PyThread_allocate_lock()
        if self._under_way == NULL:
            raise MemoryError
        PyThread_acquire_lock(self._under_way, WAIT_LOCK)

    def __dealloc__(self):
        if self._under_way != NULL:
            PyThread_free_lock(self._under_way)

    def run(self):
        try:
            self._method(*self._args)
        except BaseException as error:
            self._failure = error
        self._method = self._args = None
        PyThread_release_lock(self._under_way)

    cdef void wait(self) except *:
        with nogil:
            PyThread_acquire_lock(self._under_way, WAIT_LOCK)
        if self._failure is not None:
            raise self._failure


def _after_fork_in_child():
    global _main
    _main = _thread.get_ident()


_main = threading.main_thread().ident  # To ask each time would be a call of Python's.
os.register_at_fork(after_in_child=_after_fork_in_child)
