# distutils: language = c++
"""Daemon threads that want Python's lock when the interpreter has ended: see ``daemons.hpp``."""


cdef extern from "daemons.hpp" namespace "marble":
    void KeepDaemons()


def keep():
    KeepDaemons()
