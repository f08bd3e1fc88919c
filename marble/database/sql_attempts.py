"""A step of a statement reads rows, and writes if nobody has written them meanwhile; else it is attempted again.

Rule 1: once a step was overtaken, those of its database that begin with the same row take turns. Together all but one would fail each time.
Rule 2: turns only save work: nobody waits long for a line that does not move.
"""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Final

import pyarrow as pa

from marble._core.rows import KeyCodec
from marble._core.threads import assigned
from marble.database.arguments import key_batch
from marble.errors import ConditionError
from marble.model.schema import TableInfo
from marble.router.router import Router
from marble.runtime.deadlines import left_s
from marble.runtime.threads import Event
from marble.runtime.waiting_lines import WaitingLines

UPDATE_ATTEMPTS: Final = 100
"""To change rows that others change at the same time. Each one that fails means that another writer got on."""

STANDSTILL_S: Final = 5.0
"""How long one step keeps the others from an attempt."""

_lines = WaitingLines()
os.register_at_fork(after_in_child=_lines.__init__)  # type: ignore[misc]  # Who stands in them is the parent's.


class Turn:
    """A place in the line for a row of `database`, which is taken when that is needed, and lasts for one attempt."""

    def __init__(self, database: object, place: contextlib.ExitStack) -> None:
        self._database = id(database)
        self._place = place
        self._was_overtaken = self._has_waited = False

    def wait(self, row: Hashable, deadline: float) -> None:
        """Until an attempt at `row` may be made."""
        line = self._database, row
        if self._has_waited or not (self._was_overtaken or _lines.first(line)):
            return
        self._has_waited, called, before = True, Event(), None
        self._place.enter_context(_lines.join(called, line))
        while not called.is_set() and (first := _lines.first(line)) is not before:
            before = first
            called.wait(left_s(min(STANDSTILL_S, deadline - time.monotonic())))
        if not called.is_set() and left_s(deadline - time.monotonic()) > 0:
            _lines.dissolve(line)  # Its head may have been interrupted, and be kept by the traceback.

    def overtaken(self) -> None:
        """The others come first: they may not want the row at which this one fails."""
        self._place.close()
        self._was_overtaken, self._has_waited = True, False

    def wrote_nothing(self, row: Hashable) -> None:
        """Nor will the others, most likely, and readers need no turns."""
        _lines.dissolve((self._database, row))


class _Here(threading.local):
    turn: Turn | None = None


_here = _Here()


@contextlib.contextmanager
def one_turn(database: object) -> Iterator[Turn]:
    """The steps of this thread share it in here, so that it lasts for who gathers them and writes at the end."""
    with contextlib.ExitStack() as place, assigned(_here, "turn", turn := _here.turn or Turn(database, place)):
        yield turn


def first_row(info: TableInfo, parts: Sequence[pa.RecordBatch]) -> Hashable:
    """Names the row with which a step begins that is about these rows, or keys."""
    keys = [key_batch(info, part.slice(0, 1).select(list(info.key))) for part in parts[:1]]
    return info.name, *(key for each in keys for key in KeyCodec(info.key_schema).encode(each).to_pylist())


def attempted(router: Router, change: Callable[[], int | None], row: Hashable = None) -> int | None:
    """What the step `change` returns, which is called again while it is overtaken and there is time. `row`: see `first_row`."""
    attempts, deadline = 0, time.monotonic() + (router.timeout_s or math.inf)
    with one_turn(router) as turn:
        while True:
            turn.wait(row, deadline)
            try:
                index = change()
                if index is None:
                    turn.wrote_nothing(row)
                return index
            except ConditionError as error:
                attempts += 1
                turn.overtaken()
                if attempts == UPDATE_ATTEMPTS or time.monotonic() >= deadline:
                    raise ConditionError(
                        f"others were quicker to write the statement's rows in each attempt, {attempts} in all: change fewer rows at a "
                        f"time, or run it again when they pause. In the last one: {error}",
                        error.condition,
                        error.row,
                    ) from None
