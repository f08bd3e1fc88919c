"""The way of a call from a loop to where it is carried out.

Rule 1: what was cancelled does not take effect after a later change: that waits until the outcome of the cancelled one is known.
Rule 2: what may read for long has threads of its own, and ends soon when it is cancelled: it holds up no other call. So have
look-ups, of which thousands may wait for one partition.
Rule 3: calls may come from any loop, one after the other or on several threads. Each loop gets the answers to its own calls.
Rule 4: calls about a table with partitions have threads of their own (`Calls.about`): one of these may be away for long.
Rule 5: changes that are one entry each go to the router in the order of their calls, and need no thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import functools
import math
import threading
import time
from collections.abc import Callable, Coroutine, Generator, Hashable, Iterable
from concurrent.futures import Future
from typing import Any, Concatenate, Final

from marble._core.router import Pending, Procedure, Sequencer
from marble.aio.answers import Answers, closed
from marble.aio.crews import Crews
from marble.aio.patience import Patience, call_before
from marble.database.blocks import refuse_in_block
from marble.errors import MarbleError, UnavailableError, UsageError
from marble.model.schema import TableInfo
from marble.router.router import Router
from marble.runtime.deadlines import within
from marble.runtime.errands import Errands
from marble.runtime.pool import Pool
from marble.runtime.threads import ADVICE, LACKING, is_lacking

ENDINGS_S: Final = 10.0
"""How long `close` gives back leases, all together. Those that are left end by themselves."""

THREADS_END_S: Final = 1.0
"""How long a client's `close` waits for its threads. gRPC cannot break off a question to a silent node: such a one ends with that."""

COMMITS_MAX: Final = 16
"""Of transactions over several partitions of the same tables at a time. More would only wait for each other's row locks."""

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
        self._router: Router | None = None
        self._sequencer = Sequencer(math.inf)
        """Until `use`."""
        self._endings: dict[object, Callable[[], object]] = {}
        self._shared: dict[object, Any] = {}
        self._not_begun: dict[object, Future[Any]] = {}
        self._closing: list[tuple[Pool, Future[None], Future[None]]] = []
        """One at most. Like all here it is changed in place, so that `about` shares it."""
        self._subject: Hashable = None

    def use(self, router: Router) -> None:
        """The database is open."""
        self._router, self._sequencer = router, router.new_sequencer(by_key=False)
        self.patience.timeout_s = router.timeout_s or math.inf

    def about(self, subject: Hashable) -> Calls:
        """The same, for calls that have threads of their own; see `subject_of`."""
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
                self._sequencer.hold(_pending(source))

        try:
            return await self.here.wait(source, given_up=give_up)
        except MarbleError:
            self.check_open()
            raise

    async def change[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """As `run`, for what changes something."""
        queued = self.queued(function, *args, **kwargs)
        await self.after_cancelled()
        return await self.here.wait(self.submit(queued), self._call_off)

    def _call_off(self, source: Future[Any]) -> None:
        if not source.cancel():
            self._sequencer.hold(_pending(source))

    async def send(self, make: Callable[[], Pending | None], nbytes: int) -> int:
        """Start the change that `make` gives, and return its log index; 0 if it gives none. See Rule 5."""
        self.check_open()
        assert self._router is not None
        self._router.check_accepting()
        if nbytes > AT_ONCE_BYTES_MAX:
            made = _pending(self.about("conversions").submit(self._limited, make))
            self._sequencer.hold(made)  # Later changes must not pass it.
            change: Pending | None = Procedure(_when_made(made))
        else:
            change = self._limited(make)
        if change is None:
            return 0
        self._sequencer.submit(change, False)
        await self.here.done(change, self._sequencer.hold)
        if change.error is not None:
            self.patience.note(change.error)
        index: int = change.result()
        return index

    def start(self, change: Pending) -> None:
        """As `send`, without waiting for it."""
        self.check_open()
        assert self._router is not None
        self._router.check_accepting()
        self._sequencer.submit(change, False)

    def _limited(self, make: Callable[[], Pending | None]) -> Pending | None:
        change = make()
        if change is None or change.key is not None:
            return change
        commits = functools.partial(Sequencer, self.patience.timeout_s, by_key=False, running_max=COMMITS_MAX)
        return self.share(("commits", self._subject), commits).through(change)

    @property
    def has_cancelled(self) -> bool:
        """Whether `after_cancelled` would wait."""
        return self._sequencer.is_held

    async def after_cancelled(self) -> None:
        """Wait until no change is in flight whose task was cancelled. See Rule 1."""
        if self.has_cancelled:
            self._sequencer.submit(turn := Pending(Pending.finish), False)
            await self.here.done(turn, lambda _: None)
            self.check_open()
            turn.result()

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
            [(lane, ended, joined)] = self._closing
        with contextlib.suppress(Exception):  # That is told in the end.
            await here.wait(ended)
        # What was cancelled is not to take effect after the end.
        is_patient = self.patience.timeout_s == math.inf or self.has_cancelled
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


def _pending(job: Future[Any]) -> Pending:
    """What a thread does, as the router waits for it."""
    pending = Pending()

    def finish(_: object) -> None:
        error = closed() if job.cancelled() else job.exception()
        pending.finish(None if error else job.result(), error)

    job.add_done_callback(finish)
    return pending


def _when_made(made: Pending) -> Generator[Pending, None, int]:
    if (change := made.result()) is None:
        return 0
    yield change
    index: int = change.result()
    return index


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
        refuse_in_block(self._plain._router, method.__qualname__)
        return await calls.change(method, plain, *args, **kwargs)

    return call
