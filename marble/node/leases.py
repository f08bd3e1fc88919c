"""Waiting at a node until a lease may be free."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from typing import Any, Final

from marble.lsm.machine import TableMachine
from marble.runtime.threads import wait_for_all

LOOK_S: Final = 1.0


def wait_until_free(
    machine: TableMachine,
    name: str,
    free_s: float,
    timeout_s: float,
    stopped: Sequence[Future[Any]] = (),
    look: Callable[[], object] = lambda: None,
) -> bool:
    """Wait until lease `name` was given back, or its time is over; False after `timeout_s` seconds, or when one of `stopped` ends.

    This node has applied the answer that the lease is held. `free_s`: after how many seconds its time is over, unless it is renewed.
    Whoever then asks for it moves the log's time on. `look` is called every `LOOK_S`, and ends the wait by what it raises.
    """
    now = time.monotonic()
    free, deadline = now + free_s, now + timeout_s
    while now < free and machine.lease(name) is not None:
        if now >= deadline:
            return False
        news = machine.watch_lease(name)
        if machine.lease(name) is None:  # It went meanwhile, and no news of it may come.
            news.cancel()
            return True
        wait_s = min(free - now, deadline - now, LOOK_S)
        if stopped:
            wait([news, *stopped], wait_s, FIRST_COMPLETED)  # On a thread of the port, which nobody interrupts.
        else:
            wait_for_all([news], wait_s)
        look()
        if any(future.done() for future in stopped):
            return False
        now = time.monotonic()
        if not news.cancel():
            held = machine.lease(name)
            if held is None:
                return True
            free = now + (held.until_us - machine.time_us) / 1_000_000
    return True
