"""A client's watch: it holds streams to their deadlines, and finds out whether those who owe an answer are there at all.

Rule 1: a node that is slow is waited for; one that does not even say that it is there is not. A process that was stopped, or hangs, takes
what it is sent and answers nothing, which no deadline of a call that may take its time notices soon.
Rule 2: a question to a node would wait behind large writes. Then another node is asked whether it still leads.
Rule 3: a stream may be lost without a word while its node is there, as behind a firewall: none stays silent for ever.

One thread ("marble-client-watch") looks after all clients of a process, and their partitions, from the first `start` until the last has
been closed or collected. It waits for nobody: nodes are asked by a thread that ends with the answers ("marble-client-probe").
"""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

import pyarrow as pa
import pyarrow.flight as fl

from marble._core.client import CallStream
from marble._core.net import Beginning
from marble.client.endpoints import PROBE_TIMEOUT_S, EndpointTracker
from marble.client.leader_client import BRIEF, RETRY_WAIT_MIN_S, act, as_object
from marble.client.timeouts import PROBE_AFTER_S, SILENCE_MAX_S, SLOW_BYTES_PER_S
from marble.errors import MarbleError, UnavailableError, UsageError
from marble.model.refusals import is_dropped
from marble.runtime.deadlines import until
from marble.runtime.failures import CurrentFailures, attempt
from marble.runtime.threads import Event, Thread
from marble.transport.link.pool import GroupClients
from marble.transport.wire.errors import STREAM_ERRORS, is_refusal

Leave = Callable[[], None] | None

REFRESH_S: Final = 10.0
"""How often a client with streams open asks which nodes there are. Those that it knows may all be removed in time."""

WAIT_MAX_S: Final = 1.0
"""How late the deadline of a stream may be noticed."""

SHARE_MAX: Final = 0.05
"""Of a processor's time, for looks: each partition has a watchdog, and of a thousand some are due at any moment."""


@dataclass(frozen=True, slots=True)
class _Wait:
    """Somebody reads from ``endpoint`` (None: it is not to be asked whether it is there) since then, and until then at the latest.

    ``leave`` is called if it is not there.
    """

    deadline: float
    endpoint: str | None
    since: float
    leave: Callable[[], None]


@dataclass(eq=False)
class OpenScan:
    """Has the stream of a scan or of changes, and so its socket, until `cancel`. Nobody else keeps it, or a traceback would."""

    reader: fl.FlightStreamReader | None
    schema: pa.Schema = None
    successor: OpenScan | None = None
    """Gives the rest of its rows."""

    def stream(self) -> fl.FlightStreamReader:
        if (reader := self.reader) is None:
            raise fl.FlightCancelledError("the stream was ended")
        return reader

    def cancel(self) -> None:
        reader, self.reader = self.reader, None
        if reader is not None:
            reader.cancel()
        if self.successor is not None:
            self.successor.cancel()


class StreamWatchdog:
    """Thread-safe, except that `start` is called under a lock of the caller's.

    Parameters
    ----------
    tracker, clients
        The nodes, and the connections to them.
    closed
        Ends the watch.
    written
        Gives the node and the stream on which changes of the group wait for answers, if any do.
    refresh
        Called every `REFRESH_S`: asks which nodes there are. None: somebody else does.
    silent
        Gives the streams of calls on which answers are owed for long, and to which nodes they lead.
    """

    def __init__(
        self,
        tracker: EndpointTracker,
        clients: GroupClients,
        closed: threading.Event,
        written: Callable[[], tuple[str, CallStream] | None],
        refresh: Callable[[], None] | None,
        silent: Callable[[], Sequence[tuple[str, CallStream]]],
    ) -> None:
        self._tracker = tracker
        self._clients = clients
        self._closed = closed
        self._written = written
        self._refresh = refresh
        self._silent = silent
        self._lock = threading.Lock()
        self._waits: dict[fl.FlightStreamReader, _Wait] = {}
        self._scans: weakref.WeakSet[OpenScan] = weakref.WeakSet()
        self._failures = CurrentFailures()
        self._probe: threading.Thread | None = None
        self._refreshed = self._due = math.inf

    def start(self) -> None:
        """Begin, unless it has begun."""
        if self._due == math.inf:
            self._refreshed = time.monotonic()
            _rounds.add(self)
            self._due = self._refreshed + min(REFRESH_S, WAIT_MAX_S)

    def join(self) -> None:
        """Wait for the end, once `closed` is set. Who still waits for a stream is not left to that."""
        _rounds.remove(self)
        with self._lock:
            probe, readers = self._probe, [*self._waits, *self._scans]
        for reader in readers:
            reader.cancel()
        if probe is not None:
            probe.join()

    def watched(
        self, reader: fl.FlightStreamReader, timeout_s: float, endpoint: str | None = None, leave: Leave = None
    ) -> contextlib.AbstractContextManager[None]:
        """Cancel `reader` if what happens in here takes longer than `timeout_s`; also if `endpoint` meanwhile does not say that it
        is there, unless there is another way to `leave` it.
        """
        return self._watched_until(reader, until(timeout_s), endpoint, leave)

    def do_get(self, endpoint: str, ticket: fl.Ticket, options: fl.FlightCallOptions, deadline: float) -> OpenScan:
        """A stream that has given its schema, by `deadline` (``time.monotonic()``) and from a node that says meanwhile that it is there.

        It ends with the client, also if nobody reads on.
        """
        beginning = Beginning()
        try:
            with self._watched_until(beginning, deadline, endpoint):
                scan = OpenScan(beginning.do_get(self._clients.get(endpoint), ticket, options))
                with self._lock:
                    self._scans.add(scan)
                scan.schema = scan.stream().schema
        except fl.FlightCancelledError:
            raise UnavailableError(f"{endpoint}: no answer in time") from None
        return scan

    @contextlib.contextmanager
    def _watched_until(
        self, reader: fl.FlightStreamReader | Beginning, deadline: float, endpoint: str | None, leave: Leave = None
    ) -> Iterator[None]:
        with self._lock:
            self._waits[reader] = _Wait(deadline, endpoint, time.monotonic(), leave or reader.cancel)
        try:
            if self._closed.is_set():
                reader.cancel()
            yield
        finally:
            with self._lock:
                del self._waits[reader]

    def ask[T](self, endpoint: str, call: Callable[[float], T], share_s: float, watched: bool) -> T:
        """What `call` gives within the seconds that it is told, unless the node does not say that it is there. It may be repeated.

        Only streams can be cancelled, and are `watched`. Other calls first get a short deadline, beside their `share_s`.
        """
        tracker, begun = self._tracker, time.monotonic()
        gains = share_s > PROBE_AFTER_S + PROBE_TIMEOUT_S
        if gains and not watched and tracker.node_is_fresh(endpoint) and tracker.may_cut(endpoint):
            try:
                return call(PROBE_AFTER_S)
            except (UnavailableError, *STREAM_ERRORS):
                if time.monotonic() - begun < PROBE_AFTER_S - RETRY_WAIT_MIN_S:
                    raise
            tracker.cut_short(endpoint)
            begun = time.monotonic()
        if not tracker.node_is_fresh(endpoint):
            self.ping(endpoint, min(share_s, tracker.patience_s(endpoint)))
        return call(share_s - (time.monotonic() - begun))

    def ping(self, endpoint: str, timeout_s: float) -> None:
        """Raise UnavailableError unless the node says that it is there."""
        try:
            act(self._clients.get(endpoint), "ping", b"", timeout_s, peer=endpoint)
        except UnavailableError as error:
            # A node that stops says so itself.
            if not is_refusal(error):
                self.lose(endpoint)
            raise
        except UsageError as error:
            if not is_dropped(error):  # Else it is there, and may have the last changes.
                raise
        self._tracker.answered(endpoint)

    def lose(self, endpoint: str) -> None:
        """A node did not answer: the connection may be at fault."""
        self._tracker.fell_silent(endpoint)
        self._clients.renew(endpoint)

    def look(self, now: float) -> float:
        """Do what is due, without waiting for anybody. Returns when to look again (``time.monotonic()``)."""
        if now >= self._due and not self._closed.is_set():
            self._due = now + min(REFRESH_S, WAIT_MAX_S)
            attempt("the watch over a client's calls", partial(self._look, now), self._failures)
        return math.inf if self._closed.is_set() else self._due

    def _look(self, now: float) -> None:
        with self._lock:
            waits = dict(self._waits)
        for reader, wait in waits.items():
            if wait.deadline <= now:
                reader.cancel()
            else:
                self._due = min(self._due, wait.deadline)
        if self._written() is not None:
            self._due = min(self._due, now + PROBE_AFTER_S / 4)
        for _, calls in self._silent():
            if calls.silent_s >= SILENCE_MAX_S:
                calls.cancel()
        if self._probe is None and (questions := self._questions(now, waits)):
            with self._lock:
                if not self._closed.is_set():
                    probe = threading.Thread(
                        target=self._ask, args=[questions], name="marble-client-probe", daemon=True
                    )
                    probe.start()
                    self._probe = probe

    def _questions(self, now: float, waits: dict[fl.FlightStreamReader, _Wait]) -> list[Callable[[], None]]:
        """What is to be found out now, and done about it."""
        owed = [(wait.endpoint, wait.since, wait.leave) for wait in waits.values() if wait.deadline > now]
        for endpoint, calls in self._silent():
            owed.append((endpoint, now - calls.silent_s + calls.unanswered_bytes / SLOW_BYTES_PER_S, calls.cancel))
        cancels: dict[str, list[Callable[[], None]]] = {}
        for node, since, cancel in owed:
            if node is not None and now - since >= PROBE_AFTER_S and not self._tracker.is_fresh(node):
                cancels.setdefault(node, []).append(cancel)
        questions: list[Callable[[], None]] = [partial(self._cancel_if_gone, *each) for each in cancels.items()]
        if (written := self._written()) is not None and written[1].silent_s >= PROBE_AFTER_S:
            questions.append(partial(self._cancel_if_replaced, *written))
        if self._refresh is not None and now >= self._refreshed + REFRESH_S:
            self._refreshed = now
            questions.append(self._refresh)
        return questions

    def _ask(self, questions: Sequence[Callable[[], None]]) -> None:
        for question in questions:
            if not self._closed.is_set():
                attempt("a question of the watch over a client's calls", question, self._failures)
        with self._lock:
            self._probe = None

    def _cancel_if_gone(self, endpoint: str, cancels: Sequence[Callable[[], None]]) -> None:
        """End what waits for a node that does not even say that it is there."""
        try:
            if not self._tracker.is_fresh(endpoint):
                self.ping(endpoint, PROBE_TIMEOUT_S)
        except UnavailableError:
            for cancel in cancels:
                cancel()
        except MarbleError:
            pass  # It is there, and has something against this client, which the call itself will be told.

    def _cancel_if_replaced(self, endpoint: str, calls: CallStream) -> None:
        """End a stream whose changes wait for a node that, as another one says, leads no more."""
        tracker = self._tracker
        other = next((each for each in tracker.candidates() if each != endpoint), None)
        if other is None:
            return
        try:
            status = as_object(act(self._clients.get(other), "status", BRIEF, PROBE_TIMEOUT_S))
        except MarbleError:
            tracker.refused(other)  # The next time another one is asked.
            return
        # The term, too: a node may be known by two addresses.
        if (
            status["leader_endpoint"] not in (None, endpoint)
            and status["term"] > tracker.term
            and calls.silent_s >= PROBE_AFTER_S
        ):
            self._clients.renew(endpoint)
            tracker.refused(endpoint)
            calls.cancel()


class _Rounds:
    """The thread that has all watchdogs look. Thread-safe."""

    def __init__(self) -> None:
        self.forget()

    def forget(self) -> None:
        """Begin without any, as a forked child does."""
        self._lock = threading.Lock()
        self._watchdogs: weakref.WeakSet[StreamWatchdog] = weakref.WeakSet()
        self._running: tuple[threading.Thread, threading.Event] | None = None

    def add(self, watchdog: StreamWatchdog) -> None:
        with self._lock:
            if self._running is None:
                ended = Event()
                thread = Thread("marble-client-watch", lambda: self._run(ended))
                try:
                    thread.start()
                except BaseException:
                    ended.set()  # After a Ctrl-C it runs all the same.
                    raise
                self._running = thread, ended
            self._watchdogs.add(watchdog)

    def remove(self, watchdog: StreamWatchdog) -> None:
        """Idempotent. With the last one the thread ends."""
        with self._lock:
            self._watchdogs.discard(watchdog)
            if self._watchdogs or self._running is None:
                return
            (thread, ended), self._running = self._running, None
        ended.set()
        thread.join()

    def _run(self, ended: threading.Event) -> None:
        wait_s = min(REFRESH_S, WAIT_MAX_S)
        while not ended.wait(wait_s):
            wait_s = self._look()

    def _look(self) -> float:
        """For how long nothing is due after that."""
        with self._lock:
            watchdogs = [*self._watchdogs]
            if not watchdogs and self._running is not None:
                self._running[1].set()
                self._running = None
        now, used_s = time.monotonic(), time.thread_time()
        due = min((watchdog.look(now) for watchdog in watchdogs), default=math.inf)
        pause_s = (time.thread_time() - used_s) / SHARE_MAX
        return min(max(RETRY_WAIT_MIN_S, pause_s, due - now), REFRESH_S, WAIT_MAX_S)


_rounds = _Rounds()
os.register_at_fork(after_in_child=_rounds.forget)
