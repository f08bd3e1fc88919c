"""Writes into a table go out in the order of their calls: one that is left to a thread holds up the later ones."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from functools import partial


@dataclass(slots=True)
class _Line:
    holder: object = None
    waiting: deque[asyncio.Event] = field(default_factory=deque)


class WriteOrder:
    """Of one loop, and used on its thread. It has nothing of a table in which nobody holds up anybody."""

    def __init__(self) -> None:
        self._lines: dict[Hashable, _Line] = {}

    def must_wait(self, table: Hashable) -> bool:
        return table in self._lines

    async def wait(self, table: Hashable) -> None:
        """Until all who came before have gone on, if one `must_wait`. Who then awaits anything before he has sent is to `hold`."""
        line, turn = self._lines[table], asyncio.Event()
        line.waiting.append(turn)
        try:
            while line.holder is not None or line.waiting[0] is not turn:
                turn.clear()
                await turn.wait()
        finally:
            line.waiting.remove(turn)
            if line.holder is None and line.waiting:
                line.waiting[0].set()
            self._tidy(table, line)

    def hold(self, table: Hashable, most_s: float | None) -> Callable[[], None]:
        """Hold up the others until what is returned is called, or for `most_s` seconds."""
        line = self._lines.get(table) or self._lines.setdefault(table, _Line())
        holder = line.holder = object()
        let_go = partial(self._let_go, table, line, holder)
        if most_s is None:
            return let_go
        timer = asyncio.get_running_loop().call_later(most_s, let_go)

        def let_go_in_time() -> None:
            timer.cancel()
            let_go()

        return let_go_in_time

    def _let_go(self, table: Hashable, line: _Line, holder: object) -> None:
        if line.holder is holder:
            line.holder = None
            # All at once, so that they go out in one turn of the loop.
            for turn in line.waiting:
                turn.set()
            self._tidy(table, line)

    def _tidy(self, table: Hashable, line: _Line) -> None:
        if line.holder is None and not line.waiting:
            del self._lines[table]
