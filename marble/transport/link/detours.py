"""Streams that took gRPC because a node's plain socket was not reached. They would stay there for as long as both ends run.

Rule 1: such a stream ends only when another one has got through: behind a firewall it is never disturbed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Final

from marble.config.endpoints import addresses_of
from marble.errors import MarbleError
from marble.runtime.threads import Event, Thread
from marble.transport.security.files import PLAIN
from marble.transport.wire.errors import STREAM_ERRORS

TRY_MIN_S: Final = 60.0
TRY_MAX_S: Final = 3600.0
"""After so long the socket is tried again; doubling."""


def is_detour(endpoint: str) -> bool:
    """Whether the last stream of this process to that node is one."""
    whys = (PLAIN.way_to(address)[1] for address in addresses_of(endpoint))
    return any("was not reached" in why or "gave no answer" in why for why in whys)


@contextlib.contextmanager
def until_direct(endpoint: str, try_another: Callable[[], None], end: Callable[[], None]) -> Iterator[None]:
    """A stream to `endpoint` has just begun, and is used in here. If it is a detour, a thread `end`s it when it need not be any more."""
    over = Event()

    def watch() -> None:
        wait_s = TRY_MIN_S
        while not over.wait(wait_s):
            with contextlib.suppress(MarbleError, *STREAM_ERRORS):
                try_another()
            if not is_detour(endpoint):
                end()
                return
            wait_s = min(2 * wait_s, TRY_MAX_S)

    try:
        if is_detour(endpoint):
            Thread("marble-detour", watch).start_if_possible()
        yield
    finally:
        over.set()
