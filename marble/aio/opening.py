"""Opening and connecting on a loop."""

from __future__ import annotations

import asyncio
import functools
import threading
from collections.abc import Callable, Generator
from concurrent.futures import Future
from types import TracebackType
from typing import TYPE_CHECKING, Any, NoReturn

from marble import database
from marble.aio.calls import Calls
from marble.aio.database import Database
from marble.aio.forgotten import AsyncOnly
from marble.node import connecting
from marble.runtime.deadlines import wanted_until
from marble.runtime.threads import set_aside


class Opening(AsyncOnly):
    """A database that is being opened: ``async with`` it, which closes it again, or ``await`` it and close it yourself."""

    def __init__(self, make: Callable[[], database.Database]) -> None:
        self._make = make
        self._database: Database | None = None

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> NoReturn:
            raise AttributeError(
                f"the database is not open yet, so it has no {name!r}: write `async with` and `as db`, or `db = await ...`"
            )

    def __await__(self) -> Generator[Any, None, Database]:
        return self._open().__await__()

    async def __aenter__(self) -> Database:
        self._database = await self._open()
        return self._database

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        assert self._database is not None
        await self._database.close()

    async def _open(self) -> Database:
        calls, cancelled = Calls(), threading.Event()

        def make() -> database.Database:
            with wanted_until(cancelled):
                return self._make()

        source = calls.submit(make)
        try:
            return Database(await calls.wait(source), calls)
        except asyncio.CancelledError:
            cancelled.set()
            if not source.cancel():
                source.add_done_callback(_close)
            calls.abandon()
            raise
        except BaseException:
            await calls.close(lambda: None)
            raise


def _close(source: Future[database.Database]) -> None:
    """What was opened for nobody."""
    if source.exception() is None:
        set_aside("marble-close", source.result().close)  # This may be the loop's thread.


def on_a_loop[**P](make: Callable[P, database.Database]) -> Callable[P, Opening]:
    @functools.wraps(make)
    def begin(*args: P.args, **kwargs: P.kwargs) -> Opening:
        return Opening(functools.partial(make, *args, **kwargs))

    return begin


connect = on_a_loop(connecting.connect)
