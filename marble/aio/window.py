"""Room for writes that are under way, which tasks take in the order in which they came. Only on the loop's thread."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Hashable
from typing import Final

from marble.model.sessions import CONDITIONS_TOLD_MAX

WRITES_MAX: Final = 1000
"""Under way at a time. Below what a client's stream and a node take before they make a caller wait, which a loop must not."""

BYTES_MAX: Final = 32 << 20
"""The same in bytes of Arrow buffers; a single larger batch is let through alone."""


class Window:
    """What is under way: at most `WRITES_MAX` writes of `BYTES_MAX` bytes, or one.

    A node limits the bytes of all tables together. So several windows may take room in a `whole` one, which `counts` no writes, and of
    which each leaves some to the others.

    - ``transactions``: room for those that have no thread.
    - ``alone``: so many writes in a row had no other beside them.
    - ``versions``: by table, the schema version of the writes in flight.
    """

    def __init__(self, whole: Window | None = None, *, counts: bool = True) -> None:
        self.transactions: Final = asyncio.Semaphore(CONDITIONS_TOLD_MAX)
        self.alone = 0
        self.versions: Final[dict[Hashable, int]] = {}
        self._whole = whole
        self._writes_max = WRITES_MAX if counts else math.inf
        self._bytes_max = BYTES_MAX if whole is None else BYTES_MAX * 3 // 4
        self._writes = 0
        self._bytes = 0
        self._admitted = 0
        """Tasks that have room and have not gone on yet. Who comes meanwhile is not to pass them."""
        self._waiting: deque[tuple[asyncio.Future[None], int]] = deque()

    @property
    def is_empty(self) -> bool:
        return not self._writes

    async def enter(self, size: int) -> None:
        """Take room for a write of `size` bytes, once there is some."""
        if not (self._waiting or self._admitted) and self._fits(size):
            self._take(size)
        else:
            await self._wait(size)
        if self._whole is not None:
            try:
                await self._whole.enter(size)
            except BaseException:
                self._give_back(size)
                raise

    async def _wait(self, size: int) -> None:
        loop = asyncio.get_running_loop()
        turn = loop.create_future()
        if not self._waiting and self._fits(size):
            loop.call_soon(self._admit)
        self._waiting.append((turn, size))
        try:
            await turn
        except asyncio.CancelledError:
            if turn.cancelled():
                self._admit()  # It may have stood before smaller ones.
            elif turn.exception() is None:
                self._admitted -= 1
                self._give_back(size)
            raise
        self._admitted -= 1

    def leave(self, size: int) -> None:
        """A write of `size` bytes has ended."""
        if self._whole is not None:
            self._whole.leave(size)
        self._give_back(size)

    def _give_back(self, size: int) -> None:
        self._writes -= 1
        self._bytes -= size
        self._admit()

    def end(self, error: Exception) -> None:
        """All who wait for room get `error`."""
        while self._waiting:
            turn, _ = self._waiting.popleft()
            if not turn.done():
                turn.set_exception(error)

    def _fits(self, size: int) -> bool:
        return not self._writes or (self._writes < self._writes_max and self._bytes + size <= self._bytes_max)

    def _take(self, size: int) -> None:
        self._writes += 1
        self._bytes += size

    def _admit(self) -> None:
        while self._waiting:
            turn, size = self._waiting[0]
            if not turn.done():
                if not self._fits(size):
                    return
                self._take(size)
                self._admitted += 1
                turn.set_result(None)
            self._waiting.popleft()
