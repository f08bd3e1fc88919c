"""Changes of tables, followed on a loop.

Rule 1: a step that was taken is given out, whoever asked for it: when waiting for it is cancelled, the next call has it.
Rule 2: all who follow one table without an end share a stream (`marble.aio.shared_changes`). Any other has one of its own, which takes a
step only when somebody asks for one, and has no thread while it waits for news. It ends when it is closed or complete, when nobody has it
any more, and with the database.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable
from concurrent.futures import Future
from types import TracebackType
from typing import Any, Protocol, Self

import pyarrow as pa

from marble.aio.calls import Calls
from marble.aio.forgotten import AsyncOnly
from marble.database.followed_streams import NoNews
from marble.errors import UsageError
from marble.runtime.threads import Outcome, close_with


class Source(Protocol):
    """Where the changes come from. It knows nothing of the iterator, so that this can go while others wait."""

    @property
    def closed(self) -> bool: ...

    async def start(self) -> int | None:
        """Begin; the last entry of which it has all, None if a state comes first."""
        ...

    async def step(self) -> tuple[Any, int | None]:
        """The next item, None after the last, and the index after it. What was cancelled is had by the next call."""
        ...

    def close(self) -> None:
        """On any thread, without waiting. Idempotent."""
        ...


class OwnStream:
    """A `Source` that shares its stream with nobody. Errands take its steps, so that the loop hears of nothing but what is given out."""

    def __init__(self, calls: Calls, begin: Callable[[], Any]) -> None:
        calls.check_open()
        self._calls = calls
        self._begin = begin
        self._changes: Any = None
        self._begun: Future[None] | None = None
        self._taken: Future[tuple[Any, int | None]] | None = None
        self._index: int | None = None
        self._closed = False
        calls.at_end(self, self.close)

    @property
    def closed(self) -> bool:
        return self._closed or self._calls.is_closed

    async def start(self) -> int | None:
        """Begin; the last entry of which it has all, None if a state comes first."""
        try:
            return await self._beginning()
        except asyncio.CancelledError:
            # Nobody will leave what he has not entered. A step that is cancelled keeps its place instead.
            if self._begun is not None and self._begun.cancel():
                self._begun = None
            raise

    async def _beginning(self) -> int | None:
        if self._begun is None:
            if self._closed:
                raise UsageError("the changes are closed")
            self._begun = self._calls.submit_long(self._calls.queued(self._start))
        try:
            await self._calls.wait(self._begun)
        except Exception:
            self._begun = None
            raise
        return self._index

    async def step(self) -> tuple[Any, int | None]:
        """The next item, None after the last, and the index after it."""
        if self._changes is None:
            await self._beginning()
        if self._taken is None:
            self._taken = Outcome()
            self._try_soon(self._taken)
        try:
            item, self._index = await self._calls.wait(self._taken)
        except Exception:
            self._taken = None
            raise
        self._taken = None
        return item, self._index

    def close(self) -> None:
        """On any thread, without waiting. Idempotent."""
        self._closed = True
        if self._changes is not None:
            self._changes.close()
        self._calls.at_end(self, None)

    def _start(self) -> None:
        if self._closed:  # Thousands may have been cancelled while they waited for this thread.
            raise UsageError("the changes are closed")
        changes = self._begin()
        changes._blocks = False
        self._index, self._changes = changes.index, changes
        if self.closed:
            changes.close()

    def _try_soon(self, taken: Future[tuple[Any, int | None]]) -> None:
        self._calls.errand_for_changes(functools.partial(self._try, taken))

    def _try(self, taken: Future[tuple[Any, int | None]]) -> None:
        try:
            try:
                taken.set_result((next(self._changes, None), self._changes.index))
            except NoNews as quiet:
                quiet.rest(functools.partial(self._try_soon, taken))
        except Exception as error:
            taken.set_exception(error)


class _Following[T](AsyncOnly):
    """What following one table and several have in common. `begin` begins a stream of its own, unless it has a `source`."""

    def __init__(self, calls: Calls, begin: Callable[[], Any], since: int | None, source: Source | None = None) -> None:
        self._index = since
        self._stream = source or OwnStream(calls, begin)
        self._taken = False
        close_with(self, self._stream)

    @property
    def index(self) -> int | None:
        """The last entry of which all was given out: what to pass as ``since`` to go on from here. None while a snapshot comes."""
        return self._index

    async def close(self) -> None:
        """End it; who waits for the next change gets no more. Idempotent."""
        self._stream.close()

    aclose = close

    async def __aenter__(self) -> Self:
        """Begin: without `since`, what is written from now on comes."""
        self._index = await self._stream.start()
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
            item, self._index = await self._stream.step()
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
