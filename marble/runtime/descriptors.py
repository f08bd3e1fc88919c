"""File descriptors, of which a process has only so many: a node's files share them with its connections, and with the program around it.

Rule 1: an open that finds none has changed nothing. It is no failure of the disk, and is tried again for `WAIT_S`.
Rule 2: files come before connections. Whoever can do without some of these is asked to first.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import logging
import os
import resource
import time
from collections.abc import Callable
from typing import Final

from marble.errors import UnavailableError

WANTED: Final = 65_536
"""Several for each of the calls that a node serves at a time. Most shells and service managers begin with 1,024."""

WAIT_S: Final = 30.0
"""How long a file waits for a descriptor."""

LOOK_AGAIN_S: Final = 0.01
"""The kernel tells nobody when one becomes free."""

GRPC_BEGINS_WITH: Final = 4
"""Two to wait on, and two that wake these."""

relievers: Final[list[Callable[[], object]]] = []
"""Called when there is none left, on any thread: they free some, if they can."""

_MFD_CLOEXEC: Final = 1

_libc = ctypes.CDLL(None, use_errno=True)
_log = logging.getLogger("marble.node")


def in_memory(name: str) -> int:
    """That of a new file in memory. Pythons that are built for an old glibc, as conda's are, have no ``os.memfd_create``."""
    descriptor: int = _libc.memfd_create(name.encode(), _MFD_CLOEXEC)
    if descriptor < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return descriptor


def limit() -> int:
    """How many this process may have."""
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def raise_limit() -> None:
    """Let this process have `WANTED`, as far as its hard limit allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < min(WANTED, hard):
        with contextlib.suppress(OSError, ValueError):  # A sandbox may forbid it.
            resource.setrlimit(resource.RLIMIT_NOFILE, (min(WANTED, hard), hard))


def numbers() -> list[int] | range:
    """Those that are open, and perhaps others."""
    try:
        return [int(name) for name in os.listdir("/proc/self/fd")]
    except OSError as error:
        return range(limit()) if are_lacking(error) else []


def count() -> int:
    """How many are open; 0 if the machine does not say."""
    with contextlib.suppress(OSError):
        if known := os.stat("/proc/self/fd").st_size:  # From Linux 6.2 on.
            return known
    return len(numbers())


def are_lacking(error: OSError) -> bool:
    """Whether `error` says that the process, or the machine, has none left."""
    return error.errno in (errno.EMFILE, errno.ENFILE)


def patiently[T](opening: Callable[[], T]) -> T:
    """What `opening` gives, which needs a descriptor, and may be repeated. Raises as it does."""
    deadline = None
    while True:
        try:
            return opening()
        except OSError as error:
            if not are_lacking(error):
                raise
            if deadline is None:
                deadline = time.monotonic() + WAIT_S
                _log.warning("a file waits to be opened: %s", advice())
            elif time.monotonic() >= deadline:
                raise OSError(error.errno, f"{error.strerror} for {WAIT_S:g} s: {advice()}", error.filename) from None
        for relieve in [*relievers]:
            relieve()
        time.sleep(LOOK_AGAIN_S)


def check_enough_for_grpc() -> None:
    """Raise UnavailableError unless gRPC can begin, as it does with the only channel or server of a process. It would abort."""
    with contextlib.ExitStack() as taken:
        try:
            for _ in range(GRPC_BEGINS_WITH):
                taken.callback(os.close, os.eventfd(0))
        except OSError as error:
            if are_lacking(error):
                raise UnavailableError(f"too many files are open to make a connection: {advice()}") from None


def advice() -> str:
    """What to tell when they are short."""
    return f"this process may have {limit():,} open files and connections: raise `ulimit -n`"
