"""Changes out of this node's log, and once they end here, by a client from the last entry of which all was given."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace

from marble.client.changes import is_too_old
from marble.errors import UnavailableError, UsageError
from marble.model.changes import ChangesRequest, ChangeStep, ChangeStream
from marble.model.refusals import DISK_STALLED
from marble.node.changes import LocalChanges


def is_local_end(end: Exception) -> bool:
    """Whether other nodes may have more."""
    return not isinstance(end, UsageError) or is_too_old(end)


def is_stall(end: Exception) -> bool:
    """Whether it is this node's disk that holds them up."""
    return isinstance(end, UnavailableError) and DISK_STALLED in str(end)


class MovingChanges:
    """A `ChangeStream`. `moves` says whether it goes on by `client` after what `here` has raised."""

    def __init__(
        self,
        here: LocalChanges,
        request: ChangesRequest,
        client: Callable[[ChangesRequest], ChangeStream],
        moves: Callable[[Exception], bool] = is_local_end,
    ) -> None:
        self.span = here.span
        self._stream: ChangeStream = here
        self._here: LocalChanges | None = here
        self._request = request
        self._client = client
        self._moves = moves
        self._deadline = None if request.timeout_s is None else time.monotonic() + request.timeout_s
        self._closed = False

    @property
    def index(self) -> int | None:
        return self._stream.index

    def __next__(self) -> ChangeStep:
        here = self._here
        if here is None:
            return next(self._stream)
        try:
            return next(here)
        except (StopIteration, UnavailableError, UsageError) as end:
            if (isinstance(end, StopIteration) and (here.complete or self._closed)) or not self._moves(end):
                raise
        left_s = None if self._deadline is None else max(0.0, self._deadline - time.monotonic())
        self._stream = self._client(replace(self._request, since=here.index, timeout_s=left_s))
        self._here = None
        if self._closed:
            self._stream.close()
        return next(self._stream)

    @property
    def is_behind(self) -> bool:
        return self._stream.is_behind

    @property
    def deadline(self) -> float:
        return self._stream.deadline

    def rest(self, wake: Callable[[], None]) -> bool:
        return self._stream.rest(wake)

    def take_ready(self) -> ChangeStep | None:
        try:
            return self._stream.take_ready()
        except UnavailableError, UsageError:
            return None  # A thread meets it again, and may go on elsewhere.

    def close(self) -> None:
        self._closed = True
        self._stream.close()
