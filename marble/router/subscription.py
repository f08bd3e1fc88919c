"""A subscription to the changes of one Raft group: the same for embedded and remote subscribers, threads and tasks.

A subscription is a position and one `Fetch`, the request for the step after that position. Subscribers at the same position share
the fetch, so many of them cost little more than one. See docs/design/changes.md.

Invariant: a step is returned together with its position, and the next fetch starts there. So nothing is repeated or skipped, whichever
node serves it.
"""

from __future__ import annotations

import math
import queue
import time
import weakref
from collections.abc import Callable, Collection, Hashable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple, Protocol

import pyarrow as pa

from marble.errors import MarbleError, UsageError
from marble.model.changes import ChangesRequest, ChangeStep, FeedEnded, FetchKind
from marble.model.refusals import is_too_old
from marble.runtime.engine_thread import is_engine_thread
from marble.runtime.later import later

Wake = Callable[[], object]
"""Called on any thread. It must not block."""

_PRUNE_MIN: Final = 64


def _none() -> None:
    return None


class Fetch:
    """A request for one step, which its source completes on another thread. Dropping the last reference cancels it.

    Attributes
    ----------
    index
        The tables have no changes between ``request.since`` and this log index. It advances while the fetch waits.
    step, error
        The result. Both are None until the fetch is `done`.
    tables
        With `step`: the ids of the tables that can still change afterwards, that is, were not dropped.
    """

    def __init__(self, request: ChangesRequest) -> None:
        self.request = request
        self.index = request.since or 0
        self.step: ChangeStep | None = None
        self.error: Exception | None = None
        self.tables: Collection[int] = ()
        self.successor: Callable[[], Fetch | None] = _none
        """A weak reference to the fetch after `step`, so that the next subscriber need not build the request again."""
        self.listeners: set[Wake] = set()
        """Each is removed and called when the fetch is done, or when `index` has advanced."""

    @property
    def done(self) -> bool:
        return self.step is not None or self.error is not None

    def finish(self, step: ChangeStep, tables: Collection[int]) -> None:
        if not self.done:
            self.tables, self.step = tables, step
            self._notify()

    def fail(self, error: Exception) -> None:
        if not self.done:
            self.error = error
            self._notify()

    def advance(self, index: int) -> None:
        if index > self.index:
            self.index = index
            self._notify()

    def _notify(self) -> None:
        for listener in self.listeners.copy():  # A listener may add itself again.
            self.listeners.discard(listener)
            listener()


class Fetches[F: Fetch]:
    """The live fetches of a source, so that equal requests share one. Thread-safe.

    Its weak references have no callbacks, because a Ctrl-C inside one would be lost.
    """

    def __init__(self) -> None:
        self._known: dict[Hashable, weakref.ref[F]] = {}
        self._prunes_above = _PRUNE_MIN

    def share(self, group: Hashable, request: ChangesRequest, start: Callable[[], F]) -> F:
        """A live fetch of `request`, or a new one from `start`. Only steps are shared: other results depend on when they are asked for."""
        key: Hashable = object()
        if request.kind is FetchKind.STEP:
            ids = (info.id for info in request.tables)
            key = (
                group,
                request.since,
                request.until,
                request.spans,
                request.before,
                request.from_start,
                request.resume,
                *ids,
            )
            known = self._known.get(key)
            if known is not None and (fetch := known()) is not None and fetch.error is None:
                return fetch
        fetch = start()
        self._known[key] = weakref.ref(fetch)
        if len(self._known) > self._prunes_above:
            for old, reference in self._known.copy().items():
                if reference() is None and self._known.get(old) is reference:
                    self._known.pop(old, None)
            self._prunes_above = 2 * len(self._known) + _PRUNE_MIN
        return fetch

    def live(self) -> list[F]:
        return [fetch for reference in self._known.copy().values() if (fetch := reference()) is not None]


class ChangeSource(Protocol):
    """The change feed of one Raft group, at the local node or in the cluster. Thread-safe; nothing here blocks."""

    def fetch(self, request: ChangesRequest, after: Fetch | None = None) -> Fetch:
        """Start a fetch. `after`: one of this source that gave a part of a snapshot; then the new one gives the next part."""
        ...

    def check(self) -> None:
        """Raise if the source is closed, or belongs to the parent process. `FeedEnded` is a normal end."""
        ...


class Failover(NamedTuple):
    """Where a worker's subscription continues once its own node fails with an error to which this ``applies``."""

    source: Callable[[], ChangeSource]
    applies: Callable[[MarbleError], bool]


class _Waker:
    """Calls the subscriber's `Wake` once. Fetches and timers hold this, so that they do not keep the subscription alive."""

    def __init__(self) -> None:
        self.armed: list[Wake] = []

    def __call__(self) -> None:
        try:
            wake = self.armed.pop()
        except IndexError:
            return
        wake()


class Subscription:
    """The steps that `request` asks for, without gaps. One thread or task at a time takes them; any may close it.

    The constructor blocks until the start is known, unless ``request.first`` gives it. It raises as `poll`, and UsageError if
    ``request.since`` lies beyond the log.

    Attributes
    ----------
    index
        The position: that of the last step, or the start. None during a snapshot.
    span
        With ``request.spans`` and without ``since``: the partition's keys at the start.
    complete
        Whether it ended as the request says, or with the drop of its tables.
    """

    def __init__(self, source: ChangeSource, request: ChangesRequest, failover: Failover | None = None) -> None:
        self._source = source
        self._failover: Failover | None = None
        self._request = replace(request, from_start=request.since == 0, first=None)
        self._deadline = math.inf if request.timeout_s is None else time.monotonic() + request.timeout_s
        self._waker = _Waker()
        self._fetch: Fetch | None = None
        self._is_awaited = False
        """Whether the subscriber has waited for `_fetch`. An error from before that may be out of date."""
        self._pieces: list[ChangeStep] = []
        """Of a staged transaction, until its last one has come."""
        self._closed = self.complete = False
        self.index = request.since
        first = request.first
        if first is None or first.index is None:
            first = self._begin()
        else:
            self.index = first.index
            self._fetch_next()
        self.span = first.span
        self._failover = failover
        if request.timeout_s and not self._closed:
            later.call(self._waker, max(0.0, self._deadline - time.monotonic()), surely=True)

    def _begin(self) -> ChangeStep:
        self._source.check()
        woken: queue.SimpleQueue[None] = queue.SimpleQueue()
        fetch = self._source.fetch(replace(self._request, kind=FetchKind.BEGIN))
        fetch.listeners.add(partial(woken.put, None))
        if not fetch.done:
            _block(woken, None)
        return self._take(fetch)

    def poll(self, wake: Wake) -> ChangeStep | None:
        """The next step, which may be empty. None: there is none yet, and `wake` is called once when there may be. Never blocks.

        Raises
        ------
        StopIteration
            There are no more.
        UsageError
            The next changes are not kept any more.
        UnavailableError
            No node can give them now.
        """
        self._waker.armed[:] = [wake]
        while not self._closed:
            try:
                self._source.check()
                fetch = self._current()
                if fetch is None:
                    break
                fetch.listeners.add(self._waker)
                if not fetch.done:
                    self._is_awaited = True
                    return self._progress(fetch)
                if fetch.error is not None and not self._is_awaited:
                    self._fetch, self._is_awaited = None, True
                elif fetch.request.kind is FetchKind.HEAD:
                    self._end_at(fetch)
                elif not (step := self._take(fetch)).resume:
                    self._waker.armed.clear()
                    return step
            except MarbleError as error:
                self._recover(error)
        self.close()
        raise StopIteration

    def wait(self, timeout_s: float | None = None) -> ChangeStep | None:
        """As `poll`, but blocks. None: there was no step for `timeout_s` seconds."""
        woken: queue.SimpleQueue[None] = queue.SimpleQueue()
        wake = partial(woken.put, None)
        while (step := self.poll(wake)) is None and _block(woken, timeout_s):
            continue
        return step

    def close(self) -> None:
        """End it, also for a waiting subscriber. Any thread; idempotent."""
        self._closed = True
        fetch, self._fetch = self._fetch, None
        if fetch is not None:
            fetch.listeners.discard(self._waker)
        if self._request.timeout_s:
            later.cancel(self._waker)
        self._waker()

    @property
    def _is_due(self) -> bool:
        """Whether the time is over, and the last log index has yet to be found."""
        return self.index is not None and time.monotonic() >= self._deadline

    def _current(self) -> Fetch | None:
        """The fetch to wait for; None at the end."""
        fetch = self._fetch
        is_replaced = fetch is not None and self._is_due and fetch.request.kind is FetchKind.STEP
        if is_replaced and fetch is not None and fetch.step is None:
            if fetch.index > (self.index or 0):
                return fetch  # Its progress comes first: the log before it may be purged.
            fetch.listeners.discard(self._waker)
            fetch = None
        return fetch or self._fetch_next(prefetch=False)

    def _fetch_next(self, *, prefetch: bool = True, after: Fetch | None = None) -> Fetch | None:
        request, index = self._request, self.index
        self._fetch = None
        if prefetch:
            self._is_awaited = False
        if not request.tables or (index is not None and request.until is not None and index >= request.until):
            self.complete = True
            return None
        if index is None:
            self._pieces = []
            asked = replace(request, since=None, snapshot=True, kind=FetchKind.SNAPSHOT)
        elif not self._is_due:
            asked = replace(request, since=index, snapshot=False, resume=self._pieces[-1].resume if self._pieces else 0)
        elif prefetch:
            return None  # The end is fixed when the subscriber asks, so that it sees its own writes.
        else:
            asked = replace(request, kind=FetchKind.HEAD)
        self._fetch = fetch = self._source.fetch(asked, after)
        if self._closed:
            self._fetch = None
        return fetch

    def _progress(self, fetch: Fetch) -> ChangeStep | None:
        """An empty step if the position has advanced past entries of other tables."""
        if fetch.request.kind is not FetchKind.STEP or self.index is None or fetch.index <= self.index:
            return None
        self.index = fetch.index
        self._waker.armed.clear()
        return ChangeStep({}, self.index)

    def _take(self, fetch: Fetch) -> ChangeStep:
        step = _result(fetch)
        self.index = step.index
        if step.resume:
            self._pieces.append(step)
        elif self._pieces:
            step, self._pieces = _joined([*self._pieces, step]), []
        if step.index is not None and len(fetch.tables) < len(self._request.tables):
            left = tuple(info for info in self._request.tables if info.id in fetch.tables)
            self._request = replace(self._request, tables=left)
        fetch.listeners.discard(self._waker)
        following = fetch.successor()
        if following is not None and following.error is None and not self._is_due:
            self._fetch, self._is_awaited = following, False
        elif (following := self._fetch_next(after=fetch if step.index is None else None)) is not None:
            fetch.successor = weakref.ref(following)
        return step

    def _end_at(self, head: Fetch) -> None:
        last, until = _result(head).index, self._request.until
        assert last is not None
        self._request = replace(self._request, until=last if until is None else min(last, until))
        self._deadline, self._fetch = math.inf, None

    def _recover(self, error: MarbleError) -> None:
        """Prepare to continue after `error`, or raise it."""
        self._fetch = None
        if self._request.snapshot and self.index is not None and is_too_old(error):
            self.index = None
        elif self._failover is not None and self._failover.applies(error):
            self._source, self._failover = self._failover.source(), None
        elif isinstance(error, FeedEnded):
            self.close()
        else:
            raise error


def _joined(pieces: Sequence[ChangeStep]) -> ChangeStep:
    tables = dict.fromkeys(id_ for piece in pieces for id_ in piece.batches)
    batches = {id_: pa.concat_batches([each.batches[id_] for each in pieces if id_ in each.batches]) for id_ in tables}
    return replace(pieces[-1], batches=batches)


def _block(woken: queue.SimpleQueue[None], timeout_s: float | None) -> bool:
    """Wait for a wakeup. False: the time is over."""
    if timeout_s is None and is_engine_thread():
        raise UsageError("a callback on a node's own thread cannot wait for changes: follow them on another thread")
    try:
        woken.get(timeout=timeout_s)
    except queue.Empty:
        return False
    return True


def _result(fetch: Fetch) -> ChangeStep:
    if fetch.error is not None:
        raise fetch.error.with_traceback(None)
    assert fetch.step is not None
    return fetch.step
