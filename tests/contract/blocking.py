"""Gives the classes of `marble.aio` the interface of the blocking ones, so that one test runs against both."""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any, Self

import marble.aio


class Loop:
    """An event loop on a thread of its own. Each calling thread acts as one task."""

    def __enter__(self) -> Self:
        self._loop = asyncio.new_event_loop()
        self._callers = threading.local()
        self._tasks: list[asyncio.Task[None]] = []
        self._thread = threading.Thread(target=self._loop.run_forever, name="contract-loop")
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        for task in self._tasks:
            task.cancel()
        self._loop.run_until_complete(asyncio.wait(self._tasks))
        self._loop.close()

    def submit(self, function: Callable[..., Any], /, *args: Any, is_task: bool = False, **kwargs: Any) -> Future[Any]:
        """Call `function` in the task of this thread, or in a new one that it starts, and await its result."""
        future: Future[Any] = Future()

        async def call() -> None:
            try:
                result = function(*_unwrap(args), **{name: _unwrap(value) for name, value in kwargs.items()})
                future.set_result(self._wrap(await result if inspect.isawaitable(result) else result))
            except BaseException as error:
                future.set_exception(error)

        async def start() -> None:
            self._tasks.append(asyncio.create_task(call(), eager_start=True))

        async def serve(calls: asyncio.Queue[Any]) -> None:
            while True:
                await (await calls.get())()

        if (calls := getattr(self._callers, "calls", None)) is None:
            calls = self._callers.calls = asyncio.Queue()
            self._loop.call_soon_threadsafe(lambda: self._tasks.append(self._loop.create_task(serve(calls))))
        self._loop.call_soon_threadsafe(calls.put_nowait, start if is_task else call)
        return future

    def _wrap(self, value: Any) -> Any:
        names = (
            marble.aio.Database,
            marble.aio.Table,
            marble.aio.Transaction,
            marble.aio.Lease,
            marble.aio.ConsumerBatch,
        )
        is_async = isinstance(value, names) or hasattr(value, "__aiter__") or hasattr(value, "__aenter__")
        return Blocking(self, value) if is_async else value


class Blocking:
    """Forwards every call to an object of `marble.aio`, and waits for the result."""

    def __init__(self, loop: Loop, target: Any) -> None:
        self._loop = loop
        self.target = target

    def __getattr__(self, name: str) -> Any:
        value = getattr(self.target, name)
        if not callable(value):
            return value
        return lambda *args, **kwargs: self._loop.submit(value, *args, **kwargs).result()

    def write_async(self, data: object) -> Future[int]:
        """With asyncio, a write that the caller does not wait for is another task."""
        return self._loop.submit(self.target.write, data, is_task=True)

    def __enter__(self) -> Any:
        return self.__aenter__()

    def __exit__(self, *error: object) -> Any:
        return self.__aexit__(*error)

    def __iter__(self) -> Iterator[Any]:
        return self.__aiter__()

    def __next__(self) -> Any:
        try:
            return self.__anext__()
        except StopAsyncIteration:
            raise StopIteration from None


def _unwrap(value: Any) -> Any:
    if type(value) in (list, tuple) and any(isinstance(each, Blocking | list) for each in value):
        return type(value)(map(_unwrap, value))
    return value.target if isinstance(value, Blocking) else value
