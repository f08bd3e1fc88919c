"""Running coroutines in tests: within a deadline, and cancelled at any place where they wait."""

from __future__ import annotations

import asyncio
import functools
import threading
import types
from collections.abc import Callable, Coroutine, Generator
from typing import Any

from server.cluster import WAIT_S, eventually

import marble.aio
from marble._core.router import Pending
from marble.aio.calls import Calls
from marble.router.router import Router


def run[T](main: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Run `main` on a loop of its own; no thread of `marble.aio` is left behind."""

    async def within() -> T:
        async with asyncio.timeout(WAIT_S):
            return await main()

    result = asyncio.run(within())
    assert not (left := own_threads()), left
    return result


def own_threads() -> list[str]:
    return [thread.name for thread in threading.enumerate() if thread.name.startswith("marble-aio")]


async def wait_until(condition: Callable[[], Any], what: str) -> None:
    """`eventually`, while the loop goes on."""
    await asyncio.to_thread(eventually, condition, what)


async def next_turn() -> None:
    """Return when the tasks that could run have come to where they wait."""
    turn = asyncio.Event()
    asyncio.get_running_loop().call_soon(turn.set)
    await turn.wait()


@types.coroutine
def cancelled_at(place: int, work: Coroutine[Any, Any, Any]) -> Generator[Any, Any, bool]:
    """Run `work`, and cancel it where it waits for the time number `place`, from 0. Whether it came so far and was cancelled."""
    go_on: Callable[[], Any] = functools.partial(work.send, None)
    waits = 0
    while True:
        try:
            waiting = go_on()
        except StopIteration:
            return False
        except asyncio.CancelledError:
            if waits <= place:
                raise  # It was the test itself that was cancelled.
            return True
        if waits == place:
            # As a task does it: what is waited for is cancelled, and says so where it is awaited.
            waiting._asyncio_future_blocking = False
            waiting.cancel()
            go_on = functools.partial(work.throw, asyncio.CancelledError())
        else:
            try:
                yield waiting
                go_on = functools.partial(work.send, None)
            except BaseException as error:
                go_on = functools.partial(work.throw, error)
        waits += 1


def standing(db: marble.aio.Database) -> int:
    """How many tasks wait for leases."""
    lines = db._calls._shared.get("lines for leases")
    return 0 if lines is None else sum(map(len, [*lines._lines.values()]))


def sending_calls(timeout_s: float | None = None) -> Calls:
    """Calls without a database, for changes that the test finishes itself."""
    calls = Calls()
    calls.use(Router(None, None, timeout_s))
    return calls


def noting(note: Callable[[], object]) -> Pending:
    """A change that calls `note` when it is started, and then succeeds."""

    def start(change: Pending) -> None:
        note()
        change.finish(1)

    change = Pending(start)
    change.key = "one group"
    return change
