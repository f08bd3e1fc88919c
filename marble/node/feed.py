"""The change feed of a node: serves the fetches of all subscribers, embedded or remote, from applied entries.

A fetch opens a `ChangeCursor` and reads until it has a step. If it reaches the last applied entry first, it is parked and uses no thread.
One dispatcher thread looks at each newly applied entry once, and resumes only the fetches of the tables that the entry names.

Invariant: no entry after a parked fetch's position and up to `_Parked.scanned` changes its tables.
"""

from __future__ import annotations

import contextlib
import logging
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

import pyarrow as pa

from marble._core.raft import touched_tables
from marble.errors import MarbleError, UnavailableError
from marble.lsm.machine import TableMachine
from marble.model.changes import ChangesRequest, ChangeStep, FeedEnded, FetchKind
from marble.node import changes
from marble.node.changes import ChangeCursor
from marble.node.entry_cache import EntryCache, ReadableLog
from marble.router.subscription import Fetch, Fetches
from marble.runtime.deadlines import carried
from marble.runtime.later import later
from marble.runtime.pool import Pool
from marble.types import INDEX_MAX

READING_THREADS: Final = 4
CONFIRMING_THREADS: Final = 32
"""These wait for a leader, perhaps until a timeout. They are separate, so that a group without one holds up no reading."""

PROGRESS_S: Final = 1.0
"""How often the positions of parked fetches advance past entries of other tables."""

CLOSE_S: Final = 5.0

_log = logging.getLogger("marble.node")


class FeedNode(Protocol):
    """What the feed needs of a `marble.node.node.Node`."""

    @property
    def failure(self) -> BaseException | None: ...

    @property
    def is_elsewhere(self) -> bool: ...

    def decides_alone(self, group: int) -> bool: ...

    def attentive(self, group: int) -> contextlib.AbstractContextManager[None]: ...

    def dropped_machine(self, group: int) -> TableMachine | None: ...


@dataclass(frozen=True, slots=True, eq=False)
class LocalSource:
    """The `marble.router.subscription.ChangeSource` of one group at this node.

    Attributes
    ----------
    confirm
        Blocks until this node has applied everything that was acknowledged anywhere.
    check_end
        Raises if the group has ended for a reason that must not look like the end of the changes.
    """

    feed: ChangeFeed
    node: FeedNode
    group: int
    machine: TableMachine
    confirm: Callable[[], None]
    check_end: Callable[[], None]

    def fetch(self, request: ChangesRequest, after: Fetch | None = None) -> LocalFetch:
        return self.feed.fetch(self, request, after.cursor if isinstance(after, LocalFetch) else None)

    def check(self) -> None:
        if self.node.is_elsewhere:
            self.node.decides_alone(self.group)  # Raises: a forked child gets no entries.
        if self.machine.outcomes.ended and not self.is_dropped:
            raise self.end()

    @property
    def is_dropped(self) -> bool:
        """Whether it is a partition that ended with the drop of its tables. Its last changes can still be read."""
        return self.node.dropped_machine(self.group) is self.machine

    def end(self) -> Exception:
        """The error that says why the group applies no more entries here."""
        try:
            if self.node.failure is not None:
                self.node.decides_alone(self.group)
            self.check_end()
        except MarbleError as error:
            return error
        return FeedEnded("the node has stopped, or no longer has this partition: ask another node")

    def cursor(self, request: ChangesRequest) -> ChangeCursor:
        return ChangeCursor(self.feed.cache, self.group, self.machine, request)

    def must_confirm(self, request: ChangesRequest) -> bool:
        """Whether the request refers to the present, or to something that this replica has not applied yet."""
        if request.kind is FetchKind.HEAD or request.since is None:
            return True
        if request.kind is FetchKind.BEGIN and request.timeout_s is not None:
            return True
        is_unknown = max(info.id for info in request.tables) >= self.machine.catalog.next_id
        return is_unknown or request.since > self.machine.applied_index


class LocalFetch(Fetch):
    """A fetch at this node. The feed refers to it weakly, so it ends when no subscriber has it."""

    is_parked = False
    encoded: pa.Buffer | None = None
    """For the server, which encodes the step once for all clients that share the fetch."""

    def __init__(self, source: LocalSource, request: ChangesRequest, cursor: ChangeCursor | None) -> None:
        super().__init__(request)
        self.source = source
        self.cursor = cursor


_Ref = weakref.ref[LocalFetch]


class _Parked:
    """The parked fetches of one group. Only the dispatcher thread uses it. While it exists, each applied entry starts a scan."""

    def __init__(self, source: LocalSource) -> None:
        self.group, self.machine = source.group, source.machine
        self.scanned = source.machine.outcomes.last
        self.fetches: dict[_Ref, list[int]] = {}
        """Each with all ids that entries may use for its tables."""
        self.by_table: defaultdict[int, set[_Ref]] = defaultdict(set)
        self.until: dict[_Ref, int] = {}
        self.attention = contextlib.ExitStack()
        self.attention.enter_context(source.node.attentive(source.group))

    def add(self, reference: _Ref, ids: list[int], until: int | None) -> None:
        self.fetches[reference] = ids
        for id_ in ids:
            self.by_table[id_].add(reference)
        if until is not None:
            self.until[reference] = until

    def remove(self, reference: _Ref) -> None:
        self.until.pop(reference, None)
        for id_ in self.fetches.pop(reference):
            self.by_table[id_].discard(reference)
            if not self.by_table[id_]:
                del self.by_table[id_]

    def affected(self, tables: Iterable[int] | None, last: int) -> set[_Ref]:
        """The fetches that entries up to `last` complete, if these change `tables`; None: any table."""
        if tables is None:
            return {*self.fetches}
        found = {reference for id_ in tables for reference in self.by_table.get(id_, ())}
        if min(self.until.values(), default=INDEX_MAX) <= last:
            found.update(reference for reference, until in self.until.items() if until <= last)
        return found


class ChangeFeed:
    """The feed of one node, for all its groups. Thread-safe. Its threads ("marble-feed") end when they are idle."""

    def __init__(self, log: ReadableLog) -> None:
        self.cache = EntryCache(log)
        self.reading = Pool("marble-feed", READING_THREADS)
        self.confirming = Pool("marble-feed", CONFIRMING_THREADS, idle_s=PROGRESS_S)
        self._dispatcher = Pool("marble-feed")
        self._fetches: Fetches[LocalFetch] = Fetches()
        self._parked: dict[TableMachine, _Parked] = {}
        self._arrivals: deque[_Ref] = deque()
        """Fetches that have caught up, for the dispatcher to park."""
        self._closed = False

    def fetch(self, source: LocalSource, request: ChangesRequest, cursor: ChangeCursor | None) -> LocalFetch:
        """Start a fetch, or join an equal one. `cursor`: it continues that snapshot. Never blocks."""

        def start() -> LocalFetch:
            fetch = LocalFetch(source, request, cursor)
            if cursor is None and source.must_confirm(request):
                self.confirming.submit(carried(partial(self._run, self._confirm, weakref.ref(fetch))))
            elif request.kind is FetchKind.STEP and fetch.index >= source.machine.outcomes.last:
                self._arrive(fetch)
            else:
                self._read_soon(self._open if cursor is None else self._read, fetch)
            return fetch

        source.machine.outcomes.followed = True
        fetch = self._fetches.share(source.machine, request, start)
        if self._closed:
            fetch.fail(source.end())
        return fetch

    def close(self) -> None:
        """End all fetches and threads. Comes after the engine has stopped."""
        self._closed = True
        later.cancel(self._sweep_soon)
        pools = self.confirming, self.reading, self._dispatcher
        for pool in pools:
            pool.end()
        for fetch in self._fetches.live():
            fetch.fail(fetch.source.end())
        for pool in pools:
            pool.join(CLOSE_S)
        later.cancel(self._sweep_soon)

    def _read_soon(self, work: Callable[[LocalFetch], None], fetch: LocalFetch) -> None:
        self.reading.submit(partial(self._run, work, weakref.ref(fetch)))

    def _run(self, work: Callable[[LocalFetch], None], reference: _Ref) -> None:
        fetch = reference()
        if fetch is None or fetch.done:
            return
        try:
            work(fetch)
        except MarbleError as error:
            has_ended = fetch.source.machine.outcomes.ended and not fetch.source.is_dropped
            fetch.fail(fetch.source.end() if has_ended or isinstance(error, FeedEnded) else error)
        except Exception as error:
            fetch.fail(error)

    # -- reading ---------------------------------------------------------------------------------------------------------

    def _confirm(self, fetch: LocalFetch) -> None:
        source = fetch.source
        try:
            source.confirm()
        except UnavailableError:
            if not source.is_dropped:
                raise
        if fetch.request.kind is FetchKind.HEAD:
            fetch.finish(ChangeStep({}, source.machine.applied_index), ())
        else:
            self._open(fetch)

    def _open(self, fetch: LocalFetch) -> None:
        fetch.source.check()
        fetch.cursor = cursor = fetch.source.cursor(fetch.request)
        if fetch.request.kind is FetchKind.BEGIN:
            # The leader keeps announcing commits to a follower for a while after this, so also before the first fetch is parked.
            with fetch.source.node.attentive(fetch.source.group):
                fetch.finish(ChangeStep({}, cursor.index, cursor.span), cursor.tables)
        else:
            self._read(fetch)

    def _read(self, fetch: LocalFetch) -> None:
        """Read some entries. Other fetches get their turn before it reads more."""
        assert fetch.cursor is not None
        if self._step(fetch):
            return
        if fetch.cursor.is_caught_up:
            self._arrive(fetch)
        else:
            self._read_soon(self._read, fetch)

    def _step(self, fetch: LocalFetch) -> bool:
        """Take one step of the cursor. Returns whether that completed the fetch."""
        cursor = fetch.cursor
        assert cursor is not None
        step = next(cursor, None) or ChangeStep({}, cursor.index)
        is_snapshot = fetch.request.kind is FetchKind.SNAPSHOT
        ends_pieces = fetch.request.resume and not step.resume
        if not (step.batches or step.span is not None or is_snapshot or ends_pieces or cursor.is_complete):
            fetch.index = step.index or 0
            return False
        if step.index is not None:
            fetch.cursor = None
        fetch.finish(step, cursor.tables)
        return True

    # -- the dispatcher --------------------------------------------------------------------------------------------------

    def _arrive(self, fetch: LocalFetch) -> None:
        """Queue `fetch` for parking. Any thread. The dispatcher is not woken if the next entry will wake it anyway."""
        machine, index = fetch.source.machine, fetch.index
        # First, because the dispatcher looks here after it changes what is read below.
        self._arrivals.append(weakref.ref(fetch))
        outcomes = machine.outcomes
        if machine not in self._parked or index < outcomes.last or outcomes.ended or outcomes.halted:
            self._dispatcher.submit(self._park_arrivals)

    def _park_arrivals(self) -> None:
        for _ in range(len(self._arrivals)):
            self._run(self._park, self._arrivals.popleft())

    def _park(self, fetch: LocalFetch) -> None:
        source = fetch.source
        cursor = fetch.cursor = fetch.cursor or source.cursor(fetch.request)
        parked = self._parked.get(source.machine)
        if parked is None:
            if not self._parked:
                later.call(self._sweep_soon, PROGRESS_S)
            parked = self._parked[source.machine] = _Parked(source)
            self._arm(parked)
        # No scan can run meanwhile, so this catches up with it.
        while not self._step(fetch):
            if fetch.index >= parked.scanned:
                fetch.is_parked = True
                parked.add(weakref.ref(fetch), cursor.ids, fetch.request.until)
                return

    def _arm(self, parked: _Parked) -> None:
        parked.machine.outcomes.call_after(parked.scanned, partial(self._scan_soon, weakref.ref(parked)))

    def _scan_soon(self, reference: weakref.ref[_Parked]) -> None:
        """Runs on the applying thread. The sweeps keep the dispatcher alive, so this starts no thread."""
        if (parked := reference()) is not None:
            self._dispatcher.submit(partial(self._scan, parked))

    def _scan(self, parked: _Parked) -> None:
        """Look at the newly applied entries, and resume the fetches that they concern."""
        if self._parked.get(parked.machine) is not parked:
            return
        scanned, outcomes = parked.scanned, parked.machine.outcomes
        is_over = outcomes.ended or bool(outcomes.halted)
        tables, parked.scanned = self._touched(parked) if parked.fetches and not is_over else (None, outcomes.last)
        resumed = parked.affected(tables, parked.scanned)
        for reference in resumed:
            parked.remove(reference)
        if is_over:
            self._retire(parked)
        else:
            self._arm(parked)
        for reference in resumed:
            self._run(partial(self._resume, scanned), reference)
        self._park_arrivals()

    def _retire(self, parked: _Parked) -> None:
        del self._parked[parked.machine]
        parked.attention.close()

    def _touched(self, parked: _Parked) -> tuple[set[int] | None, int]:
        """The tables that the next entries change, and the last of these entries. None: the cursors have to find out."""
        outcomes, first = parked.machine.outcomes, parked.scanned + 1
        if first <= max(outcomes.floor, self.cache.first_index(parked.group) - 1):
            return None, outcomes.last
        end = min(outcomes.last + 1, first + changes.READ_ENTRIES_MAX)
        if end <= first:
            return set(), parked.scanned
        try:
            entries = self.cache.read(parked.group, first, end, changes.READ_BYTES_MAX)
        except Exception as error:
            _log.debug("the change feed cannot read entry %d of group %d: %s", first, parked.group, error)
            return None, outcomes.last
        tables = touched_tables(entries)
        if tables is not None:
            tables.update(each.origin for each in parked.machine.staging.commits_in(first, first + entries.num_rows))
        return tables, parked.scanned + entries.num_rows

    def _resume(self, scanned: int, fetch: LocalFetch) -> None:
        assert fetch.cursor is not None
        fetch.is_parked = False
        fetch.cursor.skip_to(scanned)
        fetch.index = max(fetch.index, scanned)
        self._read(fetch)

    def _sweep_soon(self) -> None:
        self._dispatcher.submit(self._sweep)

    def _sweep(self) -> None:
        """Advance the positions of parked fetches, and forget the cancelled ones."""
        self._park_arrivals()
        for parked in [*self._parked.values()]:
            for reference in [*parked.fetches]:
                if (fetch := reference()) is None:
                    parked.remove(reference)
                else:
                    fetch.advance(parked.scanned)
            if not parked.fetches:
                self._retire(parked)
        self._park_arrivals()
        if self._parked and not self._closed:
            later.call(self._sweep_soon, PROGRESS_S)
