"""One stream of a table's changes for all who follow it on loops, however many they are.

Invariant: each listener gets every change after its own position once, in the order of the log, as from a stream of its own.
Rule 1: errands read the stream, and the latest steps are kept for a while. A listener has nothing but a position, so that one who is
slow, or does not ask for long, costs no memory.
Rule 2: who is behind what is kept reads up to there by himself, on threads that all share. Between two steps he holds none.
Rule 3: when the stream fails, those who wait hear why. Each goes on from his position with another one at his next step.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

import pyarrow as pa
import pyarrow.compute as pc

from marble.aio.calls import Calls
from marble.client.changes import is_too_old
from marble.database import Changes
from marble.database.followed_streams import NoNews
from marble.errors import UsageError
from marble.model.changes import INDEX
from marble.model.refusals import is_dropped
from marble.model.selection import filter_rows

KEPT_BYTES_MAX: Final = 8 * 1024 * 1024
KEPT_STEPS_MAX: Final = 4096
"""Of the latest steps, for listeners who have not asked for them yet."""

JOINED_BYTES_MAX: Final = 4 * 1024 * 1024
JOINED_STEPS_MAX: Final = 1024
"""Of those that become one batch, which is made on the loop."""

WAITING_MAX: Final = 4
"""Streams of a database that wait for news on a thread each, which brings these a quarter sooner."""


class Follow(Protocol):
    """Begins a stream of its own: see `marble.database.Table.changes`."""

    def __call__(
        self, since: int | None, *, until: int | None = None, timeout_s: float | None = None, snapshot: bool = False
    ) -> Changes: ...


@dataclass(frozen=True, slots=True, eq=False)
class _Step:
    before: int
    """From here on it is the next one."""
    batch: pa.RecordBatch
    index: int


class SharedChanges:
    """The stream. Thread-safe; it runs from the first listener to the last.

    Parameters
    ----------
    calls
        Of the database.
    follow
        See there.
    ended
        Called when nobody can join any more.
    """

    def __init__(self, calls: Calls, follow: Follow, ended: Callable[[SharedChanges], object]) -> None:
        self.follow = follow
        self._calls = calls
        self._ended = ended
        self._lock = threading.Lock()
        self._listeners = 0
        self._steps: deque[_Step] = deque()
        self._bytes = 0
        self._first = 0
        """The number of the first step that is kept, counted from the beginning."""
        self.since = 0
        """All after this entry is kept, or is to come."""
        self._waiters: dict[asyncio.AbstractEventLoop, set[asyncio.Future[None]]] = {}
        self._changes: Changes | None = None
        self._over = False
        self._error: BaseException | None = None
        self._begun: Future[int] | None = None
        self._asked: Future[int] | None = None
        calls.at_end(self, self.close)

    @property
    def has_failed(self) -> bool:
        """Whether it has ended with an error."""
        return self._error is not None

    def join(self) -> bool:
        """There is one more listener. False: it has ended, and another one is to take its place."""
        with self._lock:
            if not self._over:
                self._listeners += 1
            return not self._over

    def leave(self) -> None:
        """There is one less. On any thread, without waiting."""
        with self._lock:
            self._listeners -= 1
            self._over = self._over or not self._listeners
            over = self._over
        if over:
            self.close()

    def begin(self, *, now: bool) -> list[Future[int]]:
        """Have it run. When these have ended, the last one has an entry; with `now`, all that was acknowledged before lies up to there."""
        with self._lock:
            if self._begun is None:
                self._begun = self._calls.errand_for_changes(
                    partial(self._start, self._calls.queued(self.follow, None))
                )
            elif now:
                # Who comes before the question is asked shares the answer.
                if self._asked is None:
                    self._asked = self._calls.submit(self._ask, self._calls.queued(self.follow, None, timeout_s=0))
                return [self._begun, self._asked]
            return [self._begun]

    def find(self, index: int, number: int) -> tuple[_Step | None, int] | None:
        """The next steps for who has all up to `index`, as one, and the number of the last. None: they are not kept any more.

        `number` is where to look first. There may be no such step yet.
        """
        with self._lock:
            if index < self.since:
                return None
            place = max(0, number - self._first)
            while place < len(self._steps) and self._steps[place].index <= index:
                place += 1
            steps, first = _run_of(self._steps, place), self._first + place
        if len(steps) < 2:
            return next(iter(steps), None), first
        joined = pa.concat_batches([step.batch for step in steps])
        return _Step(steps[0].before, joined, steps[-1].index), first + len(steps) - 1

    def wait(self, number: int, waiter: asyncio.Future[None]) -> bool:
        """End `waiter` when there is a step with this number, or no more is to come. False: none has come, and none will.

        Raises what the stream ended with, if that was an error.
        """
        with self._lock:
            if number < self._first + len(self._steps):
                waiter.set_result(None)
                return True
            if self._over and self._error is not None:
                raise self._error.with_traceback(None)
            if not self._over:
                self._waiters.setdefault(waiter.get_loop(), set()).add(waiter)
            return not self._over

    def forget(self, waiter: asyncio.Future[None]) -> None:
        """Nobody waits for this one any more."""
        with self._lock:
            self._waiters.get(waiter.get_loop(), set()).discard(waiter)

    def close(self) -> None:
        """End it. On any thread, without waiting; idempotent."""
        with self._lock:
            self._over, changes = True, self._changes
        if changes is not None:
            changes.close()
        self._calls.at_end(self, None)
        self._ended(self)
        self._wake()

    # -- on threads --------------------------------------------------------------------------------------------------

    def _start(self, follow: Callable[[], Changes]) -> int:
        try:
            changes = self._calls.patience.observe(follow)
        except BaseException:
            self.close()
            raise
        changes._blocks = self._calls.shared_count <= WAITING_MAX
        index = changes.index
        assert index is not None
        with self._lock:
            self._changes, self.since, over = changes, index, self._over
        if over:
            changes.close()
        self._read_soon()
        return index

    def _ask(self, follow: Callable[[], Changes]) -> int:
        with self._lock:
            self._asked = None
        with follow() as changes:
            assert changes.index is not None
            return changes.index

    def _read_soon(self) -> None:
        self._calls.errand_for_changes(self._read)

    def _read(self) -> None:
        changes = self._changes
        assert changes is not None
        try:
            try:
                self._take(changes)
                while changes._blocks:
                    self._take(changes)
            except NoNews as quiet:
                quiet.rest(self._read_soon)
            else:
                self._read_soon()  # Other tables are to have their turn.
        except StopIteration:
            self.close()
        except Exception as error:
            self._error = error
            self.close()

    def _take(self, changes: Changes) -> None:
        batch, index = next(changes), changes.index
        assert index is not None
        self._keep(_Step(self._steps[-1].index if self._steps else self.since, batch, index))

    def _keep(self, step: _Step) -> None:
        with self._lock:
            self._steps.append(step)
            self._bytes += step.batch.nbytes
            while len(self._steps) > KEPT_STEPS_MAX or (self._bytes > KEPT_BYTES_MAX and len(self._steps) > 1):
                gone = self._steps.popleft()
                self._bytes -= gone.batch.nbytes
                self._first += 1
                self.since = gone.index
        self._wake()

    def _wake(self) -> None:
        with self._lock:
            waiting, self._waiters = self._waiters, {}
        for loop, waiters in waiting.items():
            _tell(loop, waiters)


class Listener:
    """One who follows. A task at a time uses it, on any loop.

    Parameters
    ----------
    calls
        Of the database.
    shared
        Finds the stream, or makes it.
    since, snapshot
        As for `marble.database.Table.changes`.
    """

    def __init__(self, calls: Calls, shared: Callable[[], SharedChanges], since: int | None, snapshot: bool) -> None:
        self.closed = False
        self._calls = calls
        self._find = shared
        self._shared: SharedChanges | None = None
        self._begun = False
        self._beginning: list[Future[int]] = []
        """Where it begins. That stays so if who waits for it is cancelled."""
        self._index = since
        self._snapshot = snapshot
        self._number = 0
        self._own: Changes | None = None
        """What is read up to where the shared stream has all."""
        self._alone = False
        """The table is gone, so that no shared stream begins: its own reads up to the drop."""
        self._read: Future[tuple[pa.RecordBatch | None, int | None]] | None = None
        self._waiter: asyncio.Future[None] | None = None

    def close(self) -> None:
        """On any thread, without waiting. Idempotent."""
        self.closed = True
        shared, self._shared = self._shared, None
        own, waiter = self._own, self._waiter
        if own is not None:
            own.close()
        if waiter is not None:
            _tell(waiter.get_loop(), {waiter})
        if shared is not None:
            shared.leave()

    async def start(self) -> int | None:
        """Begin; the last entry of which it has all, None if a state comes first."""
        await self._begin()
        return self._index

    async def step(self) -> tuple[pa.RecordBatch | None, int | None]:
        """The next batch, None after the last, and the index after it. What was cancelled is had by the next call."""
        failed_before = self._shared if self._shared is not None and self._shared.has_failed else None
        shared = await self._begin()
        while not self.closed:
            found = None
            if self._index is not None and self._own is None and self._read is None and not self._alone:
                found = shared.find(self._index, self._number)
            if found is None:
                if self._read is None:
                    self._read = self._calls.submit_long(self._calls.queued(self._catch_up, shared))
                try:
                    batch, self._index = await self._calls.wait(self._read)
                except Exception:
                    self._read = None
                    raise
                self._read = None
                if batch is None and self._alone:
                    break
            else:
                step, self._number = found
                if step is None:
                    try:
                        if not await self._news(shared):
                            break
                    except UsageError as error:
                        if not self._snapshot or not is_too_old(error):
                            raise
                        self._leave()  # This takes the rows that are there, and goes on with a new stream.
                    except Exception:
                        self._leave()
                        if shared is not failed_before:
                            raise
                    if self._shared is None and not self.closed:
                        shared = await self._begin()
                    continue
                batch = step.batch
                if self._index is not None and self._index > step.before:
                    batch = filter_rows(batch, pc.greater(batch.column(INDEX), self._index))
                self._index = step.index
            if batch is not None and batch.num_rows:
                return batch, self._index
        return None, self._index

    async def _begin(self) -> SharedChanges:
        while True:
            if self.closed:
                raise UsageError("the changes are closed")
            shared = self._shared
            if shared is None:
                shared = self._find()
                if not shared.join():
                    continue
                self._shared = shared
            if self._begun:
                return shared
            try:
                self._beginning = self._beginning or shared.begin(now=self._index is None)
                for each in self._beginning:
                    now = await self._calls.wait(each)
                if self._index is not None and self._index > now:
                    await self._calls.wait(
                        self._calls.submit_long(self._calls.queued(self._check, shared, self._index))
                    )
            except Exception as error:
                if is_dropped(error) and (self._index is not None or self._snapshot):
                    self._alone = self._begun = True
                    continue
                # The next call begins anew.
                self._shared, self._beginning = None, []
                shared.leave()
                raise
            if not self._snapshot:
                self._index = now if self._index is None else self._index
            self._begun, self._beginning = True, []

    def _leave(self) -> None:
        """The shared stream has failed: `_begin` finds another one."""
        shared, self._shared, self._begun, self._number = self._shared, None, False, 0
        if shared is not None:
            shared.leave()

    async def _news(self, shared: SharedChanges) -> bool:
        """Wait for the next step; False if there is none any more."""
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiter = waiter
        try:
            if not shared.wait(self._number, waiter) or self.closed:
                return False
            await waiter
            return True
        finally:
            self._waiter = None
            shared.forget(waiter)

    def _check(self, shared: SharedChanges, index: int) -> None:
        """Raise UsageError if there is no such entry yet."""
        try:
            shared.follow(index, timeout_s=0).close()
        except UsageError as error:
            if not is_too_old(error):  # The shared stream may have it still, or a snapshot is wanted.
                raise

    def _catch_up(self, shared: SharedChanges) -> tuple[pa.RecordBatch | None, int | None]:
        """The next step of those that the shared stream does not have; None after the last."""
        if self._own is None:
            self._own = shared.follow(self._index, until=None if self._alone else shared.since, snapshot=self._snapshot)
            if self.closed:
                self._own.close()
        batch = next(self._own, None)
        index = self._own.index
        if batch is None:
            self._own = None
        return batch, index


def _run_of(steps: deque[_Step], place: int) -> list[_Step]:
    """Those from `place` on that are given out together: a slow listener would fall behind with one at a time."""
    run: list[_Step] = []
    nbytes = 0
    for at in range(place, min(len(steps), place + JOINED_STEPS_MAX)):
        step = steps[at]
        nbytes += step.batch.get_total_buffer_size()
        if run and (nbytes > JOINED_BYTES_MAX or not step.batch.schema.equals(run[0].batch.schema)):
            break
        run.append(step)
    return run


def _tell(loop: asyncio.AbstractEventLoop, waiters: set[asyncio.Future[None]]) -> None:
    """End `waiters`, which belong to `loop`. On any thread."""

    def tell() -> None:
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)

    try:
        loop.call_soon_threadsafe(tell)
    except RuntimeError:
        pass  # The loop has been closed: nobody waits there.
