"""Changes of tables, followed on a loop.

Rule 1: a step that was taken is given out, whoever asked for it: when waiting for it is cancelled, the next call has it.
Rule 2: all who follow one table without an end share a stream (`marble.aio.shared_changes`). Any other has a thread of its own, since it
may wait for ever; it takes a step only when somebody asks for one. It ends with the stream: when that is closed or complete, when nobody
has it any more, and with the database.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from types import TracebackType
from typing import Any, Generic, Protocol, Self, TypeVar

import pyarrow as pa

from marble.aio.calls import Calls
from marble.aio.forgotten import AsyncOnly
from marble.errors import UsageError
from marble.runtime.threads import close_with

T = TypeVar("T")


class Source(Protocol):
    """Where the changes come from. It knows nothing of the iterator, so that this can go while others wait."""

    closed: bool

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
    """A `Source` with a thread of its own."""

    def __init__(self, calls: Calls, begin: Callable[[], Any]) -> None:
        self._calls = calls
        self._begin = begin
        self._changes: Any = None
        self._taken: Future[tuple[Any, int | None]] | None = None
        self.closed = False
        self._lane = calls.lane("marble-aio-changes")
        calls.at_end(self, self.close)

    async def start(self) -> int | None:
        """Begin; the last entry of which it has all, None if a state comes first."""
        return await self._calls.wait(self._lane.submit(self._start))

    async def step(self) -> tuple[Any, int | None]:
        """The next item, None after the last, and the index after it."""
        if self._taken is None:
            self._taken = self._lane.submit(self._step)
        try:
            found = await self._calls.wait(self._taken)
        except Exception:
            self._taken = None
            raise
        self._taken = None
        return found

    def close(self) -> None:
        """On any thread, without waiting. Idempotent."""
        self.closed = True
        if self._changes is not None:
            self._changes.close()
        self._lane.end()
        self._calls.at_end(self, None)

    def _start(self) -> int | None:
        if self._changes is None:
            self._changes = self._begin()
            if self.closed:
                self._changes.close()
        index: int | None = self._changes.index
        return index

    def _step(self) -> tuple[Any, int | None]:
        self._start()
        return next(self._changes, None), self._changes.index


class _Following(AsyncOnly, Generic[T]):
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
