"""A queue of actions for one thread, which native threads can wake: see ``doorbell.hpp``.

Thread safety: any thread may put; one gets. Python's lock guards the actions.
"""


@cython.final
cdef class Actions:
    def __cinit__(self):
        self._waiting = deque()

    cdef Py_ssize_t _count(self) except -1:
        for number in self.bell.TakeNumbers():
            self._waiting.append(partial(self.reminded, number))
        return len(self._waiting)

    def put(self, action):
        self._waiting.append(action)
        self.bell.Ring()

    def get(self, double timeout=0):
        if not self._count() and timeout > 0:
            self.bell.Listen()
            if not self._count():
                with nogil:
                    self.bell.Wait(timeout)
        if not self._count():
            raise Empty
        return self._waiting.popleft()

    def qsize(self):
        return len(self._waiting)


@cython.final
cdef class Reminder:
    def __cinit__(self, Actions actions not None, uint32_t number):
        self.actions, self.number = actions, number

    def __call__(self):
        self.actions.put(partial(self.actions.reminded, self.number))
