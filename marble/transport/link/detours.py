"""Streams that took a slower way because a quicker one failed when they began. They would stay there for as long as both ends run.

Rule 1: such a stream ends only when another one has got through: behind a firewall it is never disturbed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from marble._core.net import open_ways, own_way
from marble.config.endpoints import parse_endpoint
from marble.errors import MarbleError
from marble.runtime.threads import Event, Thread
from marble.transport.wire.errors import STREAM_ERRORS

TRY_MIN_S: Final = 60.0
TRY_MAX_S: Final = 3600.0
"""After so long the quicker way is tried again; doubling."""

_RANKS: Final = {"": 0, "grpc": 1, "tcp": 2, "unix": 3, "ucx": 4}
"""Which carrier is preferred where there are both."""


def slowest_way(addresses: Iterable[str]) -> tuple[str, str]:
    """What carries the slowest of this process's streams to a node, and why nothing quicker; empty if none is open."""
    ways = [way for address in addresses for way in open_ways(*parse_endpoint(address))]
    carrier, why = min(ways, key=lambda way: _RANKS[way[0]], default=("", ""))
    slow = sum(way[0] == carrier for way in ways)
    if slow < len(ways):
        why = f"{slow} of {len(ways)} streams{why and ': '}{why}"
    return carrier, why


def until_direct(try_another: Callable[[], None], end: Callable[[], None]) -> contextlib.AbstractContextManager[None]:
    """For using the stream that this thread has just begun. If it is a detour, a thread `end`s it when it need not be any more."""
    carrier, is_detour = own_way()
    return _until_quicker(carrier, try_another, end) if is_detour else contextlib.nullcontext()


@contextlib.contextmanager
def _until_quicker(carrier: str, try_another: Callable[[], None], end: Callable[[], None]) -> Iterator[None]:
    over = Event()

    def watch() -> None:
        wait_s = TRY_MIN_S
        while not over.wait(wait_s):
            with contextlib.suppress(MarbleError, *STREAM_ERRORS):
                try_another()
            if _RANKS[own_way()[0]] > _RANKS[carrier]:
                end()
                return
            wait_s = min(2 * wait_s, TRY_MAX_S)

    try:
        Thread("marble-detour", watch).start_if_possible()
        yield
    finally:
        over.set()
