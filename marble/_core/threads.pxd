from libc.stdint cimport uint32_t
from libcpp.vector cimport vector


cdef extern from "threads/doorbell.hpp" namespace "marble" nogil:
    cdef cppclass Doorbell:
        void Ring()
        void Ring(uint32_t number)
        vector[uint32_t] TakeNumbers()
        void Listen()
        void Wait(double seconds)


cdef class Actions:
    cdef Doorbell bell
    cdef object _waiting
    cdef public object reminded

    cdef Py_ssize_t _count(self) except -1


cdef class Reminder:
    cdef Actions actions
    cdef uint32_t number
