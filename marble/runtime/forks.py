"""What does not go along into a forked child: descriptors that stand for the parent alone, and gRPC.

A lock and a port are free when the last copy of their descriptor is closed. A child that kept its copies would hold them after the
parent's death, for as long as it lives.

gRPC's threads stay behind with its locks in whatever state: every call, and every destructor, would hang past any deadline.

Rule 1: the number stays taken, by ``/dev/null``: the child has copies of the objects that will close it, or write to it, one day.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import weakref

from marble.errors import UsageError
from marble.runtime import threads
from marble.runtime.grpc_logs import hide_grpc_logs

_held: dict[int, tuple[int, int]] = {}
"""By number, what each of them is: somebody may have closed one, and the number means something else by now."""


_parents_only: weakref.WeakSet[object] = weakref.WeakSet()

_grpc_used = _grpc_lost = False


def is_grpc_lost() -> bool:
    """Whether this is a child of a process that had used gRPC: all that it has of connections is the parent's."""
    return _grpc_lost


def check_grpc() -> None:
    """Raise UsageError in a child of a process that had used gRPC before the fork."""
    if _grpc_lost:
        raise UsageError(
            'gRPC was used before a fork and hangs in the child: start the process with multiprocessing\'s "spawn" or "forkserver", '
            "or connect for the first time after the fork"
        )


def use_grpc() -> None:
    """As `check_grpc`, and from now on children have none."""
    global _grpc_used
    check_grpc()
    if not _grpc_used:
        threads.patiently(threads.check_enough_for_grpc)
    hide_grpc_logs()
    _grpc_used = True


def keep_for_ever(value: object) -> None:
    """In a forked child: never destroy `value`, nor what it holds."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(value))


def keep_in_children(value: object) -> None:
    """Do `keep_for_ever` in every child that is forked while `value` lives."""
    _parents_only.add(value)


def hold(descriptor: int) -> None:
    """No child is to keep `descriptor`, until `release`."""
    _held[descriptor] = _identity(descriptor)


def release(descriptor: int) -> None:
    """`descriptor` is about to be closed."""
    _held.pop(descriptor, None)


def leave(descriptor: int) -> None:
    """In a forked child: give up its copy of what `descriptor` stands for."""
    nothing = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
    os.dup2(nothing, descriptor, inheritable=False)
    os.close(nothing)


def _after_fork_in_child() -> None:
    global _grpc_lost
    _grpc_lost = _grpc_used
    keep_for_ever([*_parents_only])
    for descriptor, identity in _held.items():
        with contextlib.suppress(OSError):
            if _identity(descriptor) == identity:
                leave(descriptor)
    _held.clear()


def _identity(descriptor: int) -> tuple[int, int]:
    status = os.fstat(descriptor)
    return status.st_dev, status.st_ino


os.register_at_fork(after_in_child=_after_fork_in_child)
