"""Makes a process wait at exit for its pending `Table.write_async` calls, and fail if they do.

Invariant: a process ends with status 0 only if every write that was pending at its exit is durable.
"""

from __future__ import annotations

import atexit
import ctypes
import logging
import os
import sys
import weakref
from typing import Final

from marble._core.router import Pending

KEPT_MIN: Final = 1024
"""Finished writes are forgotten once there are this many, or twice as many as were pending last time."""

# Weak references: a queue holds its pending changes.
_writes: list[weakref.ref[Pending]] = []
_prune_at = KEPT_MIN
os.register_at_fork(after_in_child=_writes.clear)


def wait_at_exit() -> None:
    """Call when a database has been opened. Exit handlers run in reverse order, so this one then precedes those that stop it."""
    atexit.unregister(_finish)
    atexit.register(_finish)


def note_pending(change: Pending) -> None:
    """Remember a write that the caller does not wait for. Thread-safe."""
    global _prune_at
    _writes.append(weakref.ref(change))
    if len(_writes) > _prune_at:
        _prune_at = sys.maxsize  # Keeps other threads from pruning too.
        try:
            noted = _writes.copy()  # Other threads may append meanwhile.
            _writes[: len(noted)] = [each for each in noted if (write := each()) is not None and not write.done]
        finally:
            _prune_at = max(KEPT_MIN, 2 * len(_writes))


def _finish() -> None:
    pending = [write for each in [*_writes] if (write := each()) is not None and not write.done]
    try:
        for write in pending:
            write.join()
            write.result()
    except BaseException as error:
        logging.getLogger("marble.client").error("a write_async that was pending at exit has failed: %r", error)
        # Python's exit handlers cannot set the status. The C library's run after all of them, and can.
        libc = ctypes.CDLL(None)
        libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(1), None)
