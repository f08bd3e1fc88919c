"""Daemon threads that want Python's lock when the interpreter has ended: see ``daemons.hpp``."""

def keep() -> None:
    """From now on such a thread stays where it is, if ending it would abort the process. For `atexit`."""
