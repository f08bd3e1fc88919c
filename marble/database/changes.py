"""Changes of tables as a user follows them.

Thread safety: one thread iterates; any may close.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import CancelledError, Future, InvalidStateError
from dataclasses import replace
from functools import partial
from types import TracebackType
from typing import Self

import pyarrow as pa

from marble.database.read_arguments import check_count
from marble.errors import UsageError
from marble.model.changes import ChangesRequest, ChangeStep, change_schema
from marble.model.schema import TableInfo
from marble.router.route import GroupRoute
from marble.router.subscription import Wake
from marble.runtime.deadlines import TIMEOUT_MAX_S
from marble.runtime.pool import Pool
from marble.runtime.threads import Outcome, set_aside


class NotReady(Exception):
    """A step of a task's subscription would have to wait: see `Following._wake`."""


def check_timeout(timeout_s: float | None) -> float | None:
    """Return `timeout_s` if changes can be followed for so long, else raise UsageError."""
    number = isinstance(timeout_s, int | float) and not isinstance(timeout_s, bool)
    if timeout_s is not None and not (number and 0 <= timeout_s <= TIMEOUT_MAX_S):
        raise UsageError(
            f"timeout_s must be a number of seconds from 0 to {TIMEOUT_MAX_S:g}, or None, not {timeout_s!r}"
        )
    return timeout_s


def deadline_of(timeout_s: float | None) -> float | None:
    """When a `timeout_s` ends that begins now (``time.monotonic()``). Raises as `check_timeout`."""
    checked = check_timeout(timeout_s)
    return None if checked is None else time.monotonic() + checked


def left_until(deadline: float | None) -> float | None:
    """The inverse of `deadline_of`."""
    return None if deadline is None else max(0.0, deadline - time.monotonic())


class Following:
    """What following one table and several have in common.

    A step that raises, as by Ctrl-C, may have taken changes along. So the next one begins anew behind what was given out: on a thread,
    which further interrupts do not set back, and for which nobody waits after `close`.
    """

    _broken = _closed = False
    _wake: Wake | None = None
    """If set, a step never blocks: it raises `NotReady`, and this is called when it is worth trying again."""
    _mending: Future[None] | None = None
    _mender: Pool | None = None

    def __init__(self, route: GroupRoute, request: ChangesRequest) -> None:
        check_count(request.since, "since")
        check_count(request.until, "until")
        self._route, self._request = route, request
        self._deadline = deadline_of(request.timeout_s)
        stream = route.subscribe(request)
        self._stream = stream
        self._index = stream.index

    @property
    def index(self) -> int | None:
        """The last log index that was delivered completely. Pass it as ``since`` to resume. None during a snapshot."""
        return self._index

    def _next[T](self, shape: Callable[[Mapping[int, pa.RecordBatch]], T | None]) -> T:
        """What `shape` makes of the next step of which it makes something."""
        if self._broken:
            self._mend()
        self._broken = True
        while not self._closed and (step := self._step()) is not None:
            found = shape(step.batches)
            # No call comes between this and the return: that is where Python runs the handlers of signals.
            self._index = step.index
            if found is not None:
                self._broken = False
                return found
        self._broken = False
        raise StopIteration

    def _step(self) -> ChangeStep | None:
        try:
            step = self._stream.wait() if self._wake is None else self._stream.poll(self._wake)
        except StopIteration:
            return None
        if step is None:
            self._broken = False
            raise NotReady
        return step

    def _mend(self) -> None:
        """Wait for `_begin_again`, or for `close`."""
        if self._mending is None and not self._closed:
            self._mender = mender = self._mender or Pool("marble-changes-again")
            mending: Future[None] = Outcome()
            mender.submit(partial(self._mend_aside, mending))
            self._mending = mending
            if self._wake is not None:
                # Thousands may follow so, and none is to keep a thread.
                self._mender = None
                mender.end()
        if (wake := self._wake) is not None and self._mending is not None and not self._mending.done():
            self._mending.add_done_callback(lambda _: wake())
            raise NotReady
        try:
            if self._mending is not None and not self._closed:
                with contextlib.suppress(CancelledError):
                    self._mending.result()
            self._broken = False
        finally:
            if self._mending is not None and self._mending.done():
                self._mending = None

    def _mend_aside(self, mending: Future[None]) -> None:
        with contextlib.suppress(InvalidStateError):
            try:
                self._end_streams()
                self._begin_again()
            except Exception as error:
                mending.set_exception(error)
            else:
                if self._closed:
                    self._end_streams()
                mending.set_result(None)

    def _begin_again(self) -> None:
        request = replace(self._request, since=self._index, timeout_s=left_until(self._deadline))
        self._stream = self._route.subscribe(request)

    def _end_streams(self) -> None:
        self._stream.close()

    def close(self) -> None:
        """End the subscription, also for a thread that is waiting on it. Thread-safe and idempotent."""
        self._closed = True
        self._end_streams()
        if (mending := self._mending) is not None:
            mending.cancel()
        mender, self._mender = self._mender, None
        if mender is not None:
            set_aside("marble-changes-end", mender.end)  # A signal's handler may have come while its lock was held.

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()


class Changes(Following):
    """The changes of one table, as an iterator of `pyarrow.RecordBatch`. See `Table.changes`.

    Attributes
    ----------
    schema
        Of the batches; it changes when the table is altered.
    """

    def __init__(
        self, route: GroupRoute, table: TableInfo, request: ChangesRequest, position: Callable[[int], int] | None = None
    ) -> None:
        super().__init__(route, request)
        self.schema = change_schema(table, request.before)
        self._id = table.id
        self._position = position

    @property
    def index(self) -> int | None:
        """What to pass as ``since`` to continue after the changes given so far. None while a snapshot comes.

        For one partition the number also identifies the table, so that a new table of the same name does not take it for its own.
        """
        return self._index if self._index is None or self._position is None else self._position(self._index)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> pa.RecordBatch:
        return self._next(self._own)

    def _own(self, batches: Mapping[int, pa.RecordBatch]) -> pa.RecordBatch | None:
        batch = batches.get(self._id)
        if batch is not None:
            self.schema = batch.schema
        return batch


class TablesChanges(Following):
    """The changes of several tables, as an iterator of dicts: a `pyarrow.RecordBatch` by name of its table. See `Database.changes`."""

    def __init__(self, route: GroupRoute, tables: Sequence[TableInfo], request: ChangesRequest) -> None:
        super().__init__(route, request)
        self._names = {info.id: info.name for info in tables}

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> dict[str, pa.RecordBatch]:
        return self._next(self._named)

    def _named(self, batches: Mapping[int, pa.RecordBatch]) -> dict[str, pa.RecordBatch] | None:
        return {self._names[id_]: batch for id_, batch in batches.items()} or None
