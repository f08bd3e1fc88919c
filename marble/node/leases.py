"""Waiting at a node until a lease may be free.

Rule 1: of those who wait, one at a time is told that it was given back. All would ask for it, each by a log entry, and all but one in vain.
Rule 2: that one is drawn. A client's wait is made of short calls, in none of which it might get to the head of a queue.
Rule 3: nobody depends on who stands before him: that one may never ask.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from typing import Any, Final

from marble.lsm.machine import TableMachine
from marble.model.leases import HeldLease
from marble.runtime.threads import Event, wait_for_all

LOOK_S: Final = 1.0

HEAD_START_S: Final = 0.025
"""How long who was told has to ask for the lease, before the next one is told."""


def wait_until_free(
    machine: TableMachine,
    name: str,
    free_s: float,
    timeout_s: float,
    stopped: Sequence[Future[Any]] = (),
    look: Callable[[], object] = lambda: None,
) -> bool:
    """Wait until it is worth asking for lease `name` again; False after `timeout_s` seconds, or when one of `stopped` ends.

    This node has applied the answer that the lease is held. `free_s`: after how many seconds its time is over, unless it is renewed.
    Whoever then asks for it moves the log's time on. `look` is called every `LOOK_S`, and ends the wait by what it raises.
    """

    def end_of(lease: HeldLease) -> float:
        return now + (lease.until_us - machine.time_us) / 1_000_000

    now, held, called = time.monotonic(), machine.lease(name), Event()
    expected, deadline = now + free_s, now + timeout_s
    free = expected if held is None else min(expected, end_of(held))
    with machine.lease_lines.join(called, name):
        is_first = may_ask = called.is_set()
        while now < free and (held is not None or not may_ask):
            if now >= deadline:
                # Another holder may have less time, which the next wait has to count.
                return held is None or (timeout_s > 0 and free < expected - LOOK_S)
            wait_s = min(free - now, deadline - now, LOOK_S)
            if is_first:
                _await_entry(machine, name, held, wait_s if held else min(wait_s, HEAD_START_S), stopped)
                may_ask = True
            else:
                first = machine.lease_lines.first(name)
                is_first = called.wait(wait_s)
                may_ask = not is_first and machine.lease_lines.first(name) is first
            look()
            if any(future.done() for future in stopped):
                return False
            now, before, held = time.monotonic(), held, machine.lease(name)
            if held is not None:  # A lease is seen a moment before the time of its entry is.
                free = min(free, end_of(held)) if held == before else end_of(held)
    return True


def _await_entry(
    machine: TableMachine, name: str, seen: HeldLease | None, wait_s: float, stopped: Sequence[Future[Any]]
) -> None:
    """Until one about the lease has been applied since it was `seen`."""
    news = machine.watch_lease(name)
    if machine.lease(name) == seen:
        if stopped:
            wait([news, *stopped], wait_s, FIRST_COMPLETED)  # On a thread of the port, which nobody interrupts.
        else:
            wait_for_all([news], wait_s)
    news.cancel()
