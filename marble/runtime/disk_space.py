"""Waiting while a disk is full: that is no failure of the disk, and whoever frees space need not start anything again.

Rule 1: only what has changed nothing is tried again: a write that found no room. A sync never is.
"""

from __future__ import annotations

import contextlib
import errno
import threading
from collections.abc import Iterator
from typing import Final

from marble.errors import InvariantError, UnavailableError

NO_SPACE: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
"""Ends when somebody frees space, or raises a quota."""

LOOK_AGAIN_S: Final = 0.2
"""The kernel tells nobody when space is freed."""


class NoSpaceToStartError(UnavailableError):
    """A node cannot start while its disk is full."""


@contextlib.contextmanager
def starting(node: int) -> Iterator[None]:
    """In here a full disk comes out as `NoSpaceToStartError`: nobody waits for space yet, and the disk has not failed."""
    try:
        yield
    except (OSError, InvariantError) as error:
        cause = error if isinstance(error, OSError) else error.__cause__
        if isinstance(cause, OSError) and cause.errno in NO_SPACE:
            raise NoSpaceToStartError(
                f"the disk of node {node} is full: free some space there, and start it again"
            ) from error
        raise


class DiskSpace:
    """Lets writers of one log wait for space. Thread-safe.

    ``is_short``: whether one of them waits, or has just waited.
    """

    def __init__(self) -> None:
        self.is_short = False
        self._given_up = threading.Event()
        self._given_up.set()

    def begin(self) -> None:
        """From now on writers wait. Before, as after `give_up`, they get the error."""
        self._given_up.clear()

    def give_up(self) -> None:
        """Let nobody wait any more."""
        self._given_up.set()

    def wait(self, error: OSError) -> None:
        """Return when the operation that ended in `error` is worth another try, or raise `error`."""
        if error.errno not in NO_SPACE or self._given_up.is_set():
            raise error
        self.is_short = True
        if self._given_up.wait(LOOK_AGAIN_S):
            raise error

    def found(self) -> None:
        """A write has found room."""
        self.is_short = False
