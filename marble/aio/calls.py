"""The way of a call from a loop to where it is carried out.

Rule 1: what was cancelled does not take effect after a later change: that waits until the outcome of the cancelled one is known.
Rule 2: what may read for long has threads of its own, and ends soon when it is cancelled: it holds up no other call. So have
look-ups, of which thousands may wait for one partition.
Rule 3: calls may come from any loop, one after the other or on several threads. Each loop gets the answers to its own calls.
Rule 4: calls about a table with partitions have threads and room of their own (`Calls.about`): one of these may be away for long.
Rule 5: writes into a table that are one entry each are sent in the order of their calls.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import functools
import math
import threading
import time
from collections.abc import Callable, Coroutine, Hashable, Iterable, Sequence
from concurrent.futures import Future
from typing import Any, Concatenate, Final

from marble.aio.abandoned import Abandoned
from marble.aio.answers import Answers, Room, closed
from marble.aio.crews import Crews
from marble.aio.finishing import Finishing
from marble.aio.patience import Patience, call_before
from marble.aio.window import Window
from marble.database.backend import Backend, Begun
from marble.database.window import told
from marble.database.write_gathering import size_of
from marble.errors import ConditionError, MarbleError, UnavailableError, UsageError
from marble.model.requests import TableChange, TableCondition
from marble.model.schema import TableInfo
from marble.runtime.deadlines import within
from marble.runtime.errands import Errands
from marble.runtime.pool import Pool
from marble.runtime.threads import ADVICE, LACKING, is_lacking

ENDINGS_S: Final = 10.0
"""How long `close` gives back leases, all together. Those that are left end by themselves."""

THREADS_END_S: Final = 1.0
"""How long a client's `close` waits for its threads. gRPC cannot break off a question to a silent node: such a one ends with that."""

ALONE_AFTER: Final = 4
"""So many writes in a row must have had no other beside them before the next goes the way of one that is alone."""

ORDER_S: Final = 1.0
"""For how long a write into a table with partitions holds up later ones: they may be for others than the one that it waits for."""

THREADS: Final = 8
"""That the blocking calls about one subject share. Each waits for one answer; more would hardly bring more under one interpreter's lock."""

LONG_THREADS: Final = 32
"""The same for what may read for long. They wait for DuckDB and for disks, so more of them than cores are of use."""

AT_ONCE_BYTES_MAX: Final = 1 << 20
"""Batches up to this size are checked and sent on the loop's own thread: that takes less than a millisecond."""

_NO_THREAD: Final = f"{LACKING}, so nothing was done: {ADVICE}"


class Calls:
    """Those of one database. Made on a loop's thread, and used on those of any loops, except where it says otherwise."""

    def __init__(self) -> None:
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            raise UsageError("marble.aio needs a running asyncio loop: call it within a coroutine") from None
        self._pool = Crews(THREADS, "marble-aio")
        self._long = Crews(LONG_THREADS, "marble-aio-long")
        self._looking = Crews(THREADS, "marble-aio-look-up")
        self._pools = self._pool, self._long, self._looking
        self.lease_errands: Final = Errands("marble-aio-lease")
        self._lock = threading.Lock()
        self.patience: Final = Patience()
        self._latest = Answers(loop, self.patience)
        self._loops = [self._latest]
        self._abandoned = Abandoned()
        self._endings: dict[object, Callable[[], object]] = {}
        self._shared: dict[object, Any] = {}
        self._not_begun: dict[object, Future[Any]] = {}
        self._closing: list[tuple[Pool, Future[None], Future[None]]] = []
        """One at most. Like all here it is changed in place, so that `about` shares it."""
        self._subject: Hashable = None

    def about(self, subject: Hashable) -> Calls:
        """The same, for calls that have threads and room of their own; see `subject_of`."""
        if subject == self._subject:
            return self
        calls = copy.copy(self)
        calls._subject = subject
        return calls

    @property
    def here(self) -> Answers:
        """The answers to the loop that runs in this thread."""
        loop, latest = asyncio.get_running_loop(), self._latest
        return latest if latest.loop is loop else self._answers_to(loop)

    def _answers_to(self, loop: asyncio.AbstractEventLoop) -> Answers:
        with self._lock:
            self._loops[:] = [each for each in self._loops if not each.loop.is_closed()]
            found = next((each for each in self._loops if each.loop is loop), None)
            if found is None:
                found = Answers(loop, self.patience)
                self._loops.append(found)
            self._latest = found
            return found

    # -- blocking calls ----------------------------------------------------------------------------------------------

    def submit[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Have `function` called on a shared thread."""
        return self._submit(self._pool, function, *args, **kwargs)

    def _submit[**P, T](self, pool: Crews, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        self.check_open()
        submitting, submitted = threading.Lock(), False

        def call() -> T:
            with submitting:
                if not submitted:
                    raise UnavailableError(_NO_THREAD)  # The pool has kept the job for which it found no thread.
            return self.patience.observe(functools.partial(function, *args, **kwargs))

        try:
            with submitting:
                future = pool.submit(self._subject, call)
                submitted = True
        except RuntimeError as error:
            self.check_open()  # Another thread was faster.
            raise UnavailableError(_NO_THREAD) if is_lacking(error) else error from None
        return future

    def queued[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> Callable[[], T]:
        """A task's call of `function`, which waits for its turn from now on: see `Patience`."""
        return functools.partial(
            self.patience.take_turn, time.monotonic(), functools.partial(function, *args, **kwargs)
        )

    async def run[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Call `function` on a shared thread. Cancelled before its turn, it is not called; after that it goes on to its end."""
        return await self._result(self.submit(self.queued(function, *args, **kwargs)))

    async def look_up[T](self, read: Callable[[], T], deadline: float) -> T:
        """As `run`, of a look-up that ends at `deadline` (``time.monotonic()``), however long it has waited for a thread."""
        return await self._result(self.submit_look_up(read, deadline))

    def submit_look_up[T](self, read: Callable[[], T], deadline: float) -> Future[T]:
        return self._submit(self._looking, call_before, deadline, read)

    async def _result[T](self, source: Future[T]) -> T:
        try:
            return await self.wait(source)
        except asyncio.CancelledError:
            source.cancel()
            raise

    async def run_for_all[T](self, read: Callable[[], T]) -> T:
        """As `run`. Who comes before a call of `read` has begun shares its result, if he has about the same deadline."""
        self.check_open()
        place = read, time.monotonic() // self.patience.brief_s
        source: Future[T] | None = self._not_begun.get(place)
        if source is None:
            with self._lock:
                source = self._not_begun[place] = self.submit(self._read_for_all, place, self.queued(read))
        return await self.wait(source)

    def _read_for_all[T](self, place: object, read: Callable[[], T]) -> T:
        with self._lock:
            self._not_begun.pop(place, None)
        return read()

    def submit_long[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """As `submit`, for what may read for long."""
        return self._submit(self._long, function, *args, **kwargs)

    async def run_long[**P, T](
        self, stop: Callable[[], bool], function: Callable[P, T], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """As `run`, for what may read for long, and is `queued` by its caller.

        When this is cancelled, or the database closed, `stop` ends it soon. It says whether nothing was changed, and nothing will be.
        """
        source = self.submit_long(function, *args, **kwargs)
        self.at_end(source, stop)
        source.add_done_callback(lambda source: self.at_end(source, None))

        def give_up(_: object) -> None:
            if not source.cancel() and not stop():
                self._abandoned.add(source)

        try:
            return await self.here.wait(source, given_up=give_up)
        except MarbleError:
            self.check_open()
            raise

    async def change[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """As `run`, for what changes something."""
        return await self._change(self.queued(function, *args, **kwargs))

    async def _change[T](self, queued: Callable[[], T]) -> T:
        await self.settle()
        return await self._end_of(self.submit(queued))

    async def _end_of[T](self, source: Future[T], room: Room | None = None) -> T:
        """As `wait`, for a change that a shared thread is to make. Cancelled before its turn, it is not made."""
        return await self.here.wait(source, room, self._call_off)

    def _call_off(self, source: Future[Any]) -> None:
        if not source.cancel():
            self._abandoned.add(source)

    async def outcome[T](self, sent: Future[T]) -> T:
        """As `wait`, for a change that was sent."""
        return await self.here.wait(sent, given_up=self._abandoned.add)

    async def transact(
        self, backend: Backend, changes: Sequence[TableChange], conditions: Sequence[TableCondition] = ()
    ) -> int:
        """The index of `Backend.change`, without a thread where that can be. Errors come out as `told` says."""
        begin = getattr(backend, "begin_change", None)  # To ask a protocol takes as long as all the rest.
        size = sum(size_of(part.batch) for parts in (changes, conditions) for part in parts if part.batch is not None)
        on_a_thread = self.queued(backend.change, changes, conditions)
        try:
            if begin is not None and size <= AT_ONCE_BYTES_MAX:
                index = await self._begun(self.queued(begin, changes, conditions))
                if index is not None:
                    return index
            return await self.outcome(await self._change(on_a_thread))
        except ConditionError as failed:
            raise told(failed, conditions) from None

    async def _begun(self, begin: Callable[[], Begun | None]) -> int | None:
        """The index of what `begin` sends from the loop's thread, when there is room; None if it sends nothing."""
        await self.settle()
        here = self.here
        async with here.window_of(self._subject).transactions:
            self.check_open()
            begun = begin()
            if begun is None:
                return None
            if begun.finish is None:
                return await self.outcome(begun.answer)
            finishing = Finishing(begun.answer, begun.finish, self.submit)
            late = None if begun.patience_s is None else here.loop.call_later(begun.patience_s, finishing.go_on)
            try:
                return await self.outcome(finishing.outcome)
            finally:
                if late is not None and finishing.outcome.done():
                    late.cancel()

    @property
    def is_settled(self) -> bool:
        """Whether `settle` has nothing to look at."""
        return not self._abandoned

    async def settle(self) -> None:
        """Wait until no change is at work of which nobody waits for the end."""
        while (source := self._abandoned.latest()) is not None:
            with contextlib.suppress(Exception):  # Nobody asks any more.
                await self.wait(source)

    def share[T](self, place: object, make: Callable[[], T]) -> T:
        """What all have in common at `place`, which `make` makes for the first."""
        self.check_open()
        with self._lock:
            found = self._shared.get(place)
            if found is None:
                found = self._shared[place] = make()
            shared: T = found
            return shared

    async def wait[T](self, source: Future[T]) -> T:
        """The result of `source`, which goes on if this is cancelled."""
        return await self.here.wait(source)

    # -- writes ------------------------------------------------------------------------------------------------------

    async def write(
        self,
        size: int,
        send: Callable[[], Future[int] | None],
        write_alone: Callable[[], int] | None = None,
        table: Hashable = None,
        version: tuple[int, Callable[[], object]] | None = None,
    ) -> int:
        """`send` a write of `size` bytes when there is room for it, and return its index; 0 if that sends nothing. See Rule 5.

        `write_alone` does it on a thread, and is quicker while writes come one at a time. `version` is the write's schema
        version, with a function that blocks until pending writes of other versions have ended: each has its own stream.
        """
        self.check_open()
        came, take_turn, here = time.monotonic(), self.patience.take_turn, self.here
        window, nested = here.window_of(self._subject), size > AT_ONCE_BYTES_MAX
        window.alone = window.alone + 1 if window.is_empty else 0
        alone = write_alone if window.alone > ALONE_AFTER else None
        if window.is_empty:
            window.versions.clear()
        await window.enter(size)
        try:
            if self._abandoned or here.order.must_wait(table):
                await self._turn_in(table)
            self.check_open()
            if version is not None and window.versions.setdefault(table, version[0]) != version[0]:
                nested, send = True, functools.partial(_send_in_version, window, table, *version, send)
            work: Callable[[], Any] = alone or send
            sent: Future[Any] | None = self.submit(take_turn, came, work) if alone or nested else take_turn(came, send)
        except BaseException:
            window.leave(size)
            raise
        if sent is None:
            window.leave(size)
            return 0
        if alone is not None:
            let_go = self._hold(table)
            try:
                index: int = await self._end_of(sent, (window, size))
                return index
            finally:
                let_go()
        if nested:
            let_go = self._hold(table)
            sent.add_done_callback(lambda _: here.tell(let_go))
        return await here.index(sent, (window, size), self._abandoned.add, nested=nested)

    async def _turn_in(self, table: Hashable) -> None:
        """Wait for earlier writes into `table` to be sent, and for Rule 1."""
        order = self.here.order
        if order.must_wait(table):
            await order.wait(table)
        if self._abandoned:
            let_go = self._hold(table)
            try:
                await self.settle()
            finally:
                let_go()

    def _hold(self, table: Hashable) -> Callable[[], None]:
        return self.here.order.hold(table, None if self._subject is None else ORDER_S)

    # -- the end -----------------------------------------------------------------------------------------------------

    @property
    def is_closed(self) -> bool:
        """Whether closing has begun."""
        return bool(self._closing)

    def check_open(self) -> None:
        if self._closing:
            raise closed()

    def at_end(self, owner: object, function: Callable[[], object] | None) -> None:
        """Call `function` on a thread when the database is closed; None: no longer, for `owner`. On any thread."""
        if function is None:
            self._endings.pop(owner, None)
        else:
            self._endings[owner] = function

    async def close(self, last: Callable[[], object]) -> None:
        """End all that is under way, call `last`, and return when no thread is left, but see `THREADS_END_S`.

        Cancelled, it goes on. Idempotent.
        """
        here = self.here
        with self._lock:
            if not self._closing:
                lane = Pool("marble-aio-close")
                self._closing.append((lane, lane.submit(functools.partial(self._end, last)), lane.submit(self._join)))
                lane.end()
                for each in self._loops:
                    if each is here:
                        each.close_windows()
                    else:
                        each.tell(each.close_windows)
            [(lane, ended, joined)] = self._closing
        with contextlib.suppress(Exception):  # That is told in the end.
            await here.wait(ended)
        # What was cancelled is not to take effect after the end.
        is_patient = self.patience.timeout_s == math.inf or bool(self._abandoned)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None if is_patient else THREADS_END_S):
                await here.wait(joined)
            lane.join()  # It has nothing left to do.
        here.end()
        ended.result()

    def abandon(self) -> None:
        """Let the shared threads end when what they do is done, without waiting: there is no database yet."""
        for pool in self._pools:
            pool.shutdown(wait=False)

    def _end(self, last: Callable[[], object]) -> None:
        # What has not begun must not begin, and whoever waits for it hears that.
        for pool in self._pools:
            pool.shutdown(wait=False, cancel_futures=True)
        try:
            with within(ENDINGS_S):
                for function in list(self._endings.values()):
                    function()
        finally:
            last()

    def _join(self) -> None:
        for pool in self._pools:
            pool.shutdown()
        self.lease_errands.join()


def _send_in_version(
    window: Window, table: Hashable, version: int, drain: Callable[[], object], send: Callable[[], Future[int] | None]
) -> Future[int] | None:
    """Runs on a thread, while later writes into `table` wait."""
    drain()
    window.versions[table] = version
    return send()


def subject_of(tables: Iterable[TableInfo]) -> Hashable:
    """What calls about `tables` wait for: their partitions, or None."""
    return frozenset(table.home for table in tables if table.partitioning is not None) or None


def elsewhere[S, **P, T](
    method: Callable[Concatenate[S, P], T],
) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]:
    """`method`, of a class of `marble.database`, for its namesake here: on a shared thread."""

    @functools.wraps(method)
    async def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        plain: S = self._plain
        calls: Calls = self._calls
        return await calls.run(method, plain, *args, **kwargs)

    return call


def changed_elsewhere[S, **P, T](
    method: Callable[Concatenate[S, P], T],
) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]:
    """As `elsewhere`, of what changes something."""

    @functools.wraps(method)
    async def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        plain: S = self._plain
        calls: Calls = self._calls
        return await calls.change(method, plain, *args, **kwargs)

    return call
