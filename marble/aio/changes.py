"""Changes of tables for asyncio: awaits the same subscription that threads use.

A step is taken on the loop, without blocking, and returned at once. So a cancelled wait loses nothing, and a waiting task uses no thread.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from concurrent.futures import Future
from types import TracebackType
from typing import Any, Self

import pyarrow as pa

from marble.aio.answers import Answers
from marble.aio.calls import Calls
from marble.aio.forgotten import AsyncOnly
from marble.database.changes import NotReady
from marble.errors import UsageError
from marble.runtime import forks
from marble.runtime.threads import close_with


class _Subscriber:
    """Holds the blocking iterator. It does not refer to the asynchronous one, so that this can be collected."""

    def __init__(self, calls: Calls, begin: Callable[[], Any]) -> None:
        calls.check_open()
        self._calls = calls
        self._begin = begin
        self.changes: Any = None
        self._begun: Future[None] | None = None
        self._waiter: tuple[Answers, asyncio.Future[None]] | None = None
        self._closed = False
        calls.at_end(self, self.close)
        forks.keep_in_children(self)  # A child that collected the loop would stop its wakeups in the parent.

    @property
    def closed(self) -> bool:
        return self._closed or self._calls.is_closed

    async def start(self) -> None:
        """Subscribe, on a shared thread. That continues if this is cancelled, so a cancelled first step keeps its position."""
        if self._begun is None:
            if self._closed:
                raise UsageError("the changes are closed")
            self._begun = self._calls.submit_long(self._calls.queued(self._subscribe))
        try:
            await self._calls.wait(self._begun)
        except Exception:
            self._begun = None
            raise

    def cancel_start(self) -> None:
        if self._begun is not None and self._begun.cancel():
            self._begun = None

    async def step(self) -> Any:
        """The next item; None after the last."""
        if self.changes is None:
            await self.start()
        while True:
            here = self._calls.here
            waiter = here.loop.create_future()
            self._waiter = here, waiter
            try:
                with contextlib.suppress(NotReady):
                    return next(self.changes, None)
                await waiter
            finally:
                self._waiter = None

    def close(self) -> None:
        """Any thread; idempotent; does not block."""
        self._closed = True
        if self.changes is not None:
            self.changes.close()
        self._calls.at_end(self, None)

    def _subscribe(self) -> None:
        if self._closed:  # Thousands may have been cancelled while they waited for this thread.
            raise UsageError("the changes are closed")
        changes = self._begin()
        changes._wake = self._wake
        self.changes = changes
        if self.closed:
            changes.close()

    def _wake(self) -> None:
        if (waiting := self._waiter) is not None:
            waiting[0].wake(waiting[1])


class _Following[T](AsyncOnly):
    """What following one table and several have in common. `begin` returns the blocking iterator."""

    def __init__(self, calls: Calls, begin: Callable[[], Any], since: int | None) -> None:
        self._index = since
        self._stream = _Subscriber(calls, begin)
        self._taken = False
        close_with(self, self._stream)

    @property
    def index(self) -> int | None:
        """The last entry of which all was given out: what to pass as ``since`` to go on from here. None while a snapshot comes."""
        return self._index

    async def close(self) -> None:
        """End it; a waiting task gets no more changes. Idempotent."""
        self._stream.close()

    aclose = close

    async def __aenter__(self) -> Self:
        """Begin: without `since`, what is written from now on comes."""
        try:
            await self._stream.start()
        except asyncio.CancelledError:
            self._stream.cancel_start()  # `__aexit__` will not run.
            raise
        self._index = self._stream.changes.index
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        if self._taken:
            raise UsageError("another task waits for the next change already: one at a time follows")
        if self._stream.closed:
            raise StopAsyncIteration
        self._taken = True
        try:
            item = await self._stream.step()
            self._index = self._stream.changes.index
        except Exception:
            if self._stream.closed:
                raise StopAsyncIteration from None
            raise
        finally:
            self._taken = False
        if item is None:
            await self.close()
            raise StopAsyncIteration
        found: T = item
        return found


class Changes(_Following[pa.RecordBatch]):
    """The changes of one table, as an asynchronous iterator of `pyarrow.RecordBatch`. See `marble.database.Table.changes`.

    It begins with its first step, or with ``async with``, which also closes it.
    """


class TablesChanges(_Following[dict[str, pa.RecordBatch]]):
    """The changes of several tables, as an asynchronous iterator of dicts. See `marble.database.Database.changes`, and `Changes`."""
