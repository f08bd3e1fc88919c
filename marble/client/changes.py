"""The change feed of one Raft group in a cluster: sends each fetch to a node on the request stream, and retries it at other nodes.

Any replica can serve a fetch. The leader is preferred, because it applies entries first. A fetch names its position, so retrying is safe.
"""

from __future__ import annotations

import random
import threading
import time
import weakref
from collections.abc import Callable
from functools import partial
from typing import Final

import pyarrow as pa

from marble._core.client import CallStream, FetchCall
from marble.client.call_streams import CallStreams
from marble.client.endpoints import FRESH_S, EndpointTracker
from marble.client.leader_client import RETRY_WAIT_MAX_S, RETRY_WAIT_MIN_S
from marble.errors import (
    CorruptionError,
    ForbiddenError,
    MarbleError,
    NotLeaderError,
    OutcomeUnknownError,
    UnauthenticatedError,
    UnavailableError,
)
from marble.model.changes import ChangesRequest, FeedEnded, FetchKind
from marble.model.refusals import is_dropped, is_too_old
from marble.router.subscription import Fetch, Fetches
from marble.runtime import forks
from marble.runtime.deadlines import until, within
from marble.runtime.later import later
from marble.runtime.threads import check_real
from marble.transport.wire import change_calls as wire
from marble.transport.wire.acks import decode_ack

CONNECT_S: Final = 5.0
"""For one search for the leader, and for opening one stream."""


class RemoteFetch(Fetch):
    """A fetch with the state of its retries. One thread at a time works on it: the sender, then the receiver of the answer."""

    def __init__(self, request: ChangesRequest, deadline: float, after: RemoteFetch | None) -> None:
        super().__init__(request)
        self.deadline: float | None = deadline
        """When it gives up. None while a node has it parked."""
        self.after = after
        self.endpoint = ""
        self.stream: CallStream | None = None
        self.call: FetchCall | None = None
        self.attempt: object = None
        """Identifies the latest call, so that answers to earlier ones are ignored."""
        self.number = 0
        self.refusals: dict[str, MarbleError] = {}
        """By endpoint, in this round over the nodes."""
        self.last_error: MarbleError = UnavailableError("the cluster gave no answer in time: see `marble doctor`")
        self.wait_s = RETRY_WAIT_MIN_S
        self.has_reconnected = False


_Ref = weakref.ref[RemoteFetch]


class RemoteSource:
    """The `marble.router.subscription.ChangeSource` of `group` at a client. Thread-safe.

    Parameters
    ----------
    streams, tracker
        The request streams, and the nodes of the group.
    timeout_s
        How long a fetch is retried while no node takes it.
    seek_leader
        Asks the nodes once which of them leads, until a deadline. Raises what all of them have against this client.
    look_around
        Finds more nodes when none of the known ones can help.
    check_dropped
        Raises if the client was closed because its table was dropped.
    """

    def __init__(
        self,
        group: int,
        streams: CallStreams,
        tracker: EndpointTracker,
        timeout_s: float,
        seek_leader: Callable[[float], object],
        look_around: Callable[[], None],
        check_dropped: Callable[[], None],
    ) -> None:
        self._group = group
        self._streams = streams
        self._tracker = tracker
        self._timeout_s = timeout_s
        self._seek_leader = seek_leader
        self._look_around = look_around
        self._check_dropped = check_dropped
        self._fetches: Fetches[RemoteFetch] = Fetches()
        self._lock = threading.Lock()
        self._unsent: list[_Ref] = []
        self._is_connecting = self._closed = False
        self._sought = -FRESH_S

    def fetch(self, request: ChangesRequest, after: Fetch | None = None) -> Fetch:
        def start() -> RemoteFetch:
            is_first = request.kind is FetchKind.BEGIN
            if is_first:
                check_real("a client that follows changes")
            deadline = until(self._timeout_s) if is_first else time.monotonic() + self._timeout_s
            fetch = RemoteFetch(request, deadline, after if isinstance(after, RemoteFetch) else None)
            if request.kind in (FetchKind.BEGIN, FetchKind.HEAD):  # A node may wait longer for a leader than this.
                expire = partial(_expire, weakref.ref(fetch))
                later.call(expire, max(RETRY_WAIT_MIN_S, deadline - time.monotonic()))
                fetch.listeners.add(partial(later.cancel, expire))
            self._route(fetch)
            return fetch

        fetch = self._fetches.share(None, request, start)
        if self._closed:
            fetch.fail(_closed())
        return fetch

    def check(self) -> None:
        forks.check_grpc()
        if self._closed:
            self._check_dropped()
            raise _closed()

    def close(self) -> None:
        """End all fetches."""
        self._closed = True
        for fetch in self._fetches.live():
            fetch.fail(_closed())
            fetch.call = None

    # -- sending ---------------------------------------------------------------------------------------------------------

    def _route(self, fetch: RemoteFetch) -> None:
        """Send `fetch` if its node is known and connected, or else queue it for `_connect`. Never blocks."""
        after, fetch.after = fetch.after, None
        if after is not None and after.stream is not None:
            self._send(fetch, after.endpoint, after.stream, after.number)
            return
        endpoint = self._next_node(fetch)
        must_seek = self._tracker.leader is None and time.monotonic() >= self._sought + FRESH_S
        stream = None if endpoint is None or must_seek else self._streams.at(endpoint, connected=True)
        if endpoint is None or stream is None:
            self._queue(weakref.ref(fetch))
        else:
            self._send(fetch, endpoint, stream)

    def _next_node(self, fetch: RemoteFetch) -> str | None:
        return next((each for each in self._tracker.candidates() if each not in fetch.refusals), None)

    def _send(self, fetch: RemoteFetch, endpoint: str, stream: CallStream, after: int | None = None) -> None:
        request = fetch.request
        since = fetch.index if request.kind is FetchKind.STEP else request.since
        fetch.endpoint, fetch.stream, fetch.call = endpoint, stream, None
        attempt = fetch.attempt = object()
        callback = partial(self._receive, weakref.ref(fetch), attempt)
        call = stream.fetch(self._group, wire.encode_fetch(request, since, after), callback)
        if call is None:
            self._retry(fetch, _lost(endpoint))
        elif fetch.attempt is attempt:  # Else it has been refused and sent again meanwhile.
            fetch.call = call

    def _queue(self, reference: _Ref) -> None:
        self._unsent.append(reference)
        try:
            job = self._streams.connecting.submit(self._connect)
            refusal: MarbleError | None = _closed() if job.done() and job.exception() else None
        except RuntimeError as error:
            refusal = UnavailableError(f"cannot reconnect: {error}")
        if refusal is not None and (fetch := reference()) is not None:
            fetch.fail(refusal)

    def _connect(self) -> None:
        """Find nodes for all queued fetches. One thread does this for a group, however many fetches have lost their node."""
        with self._lock:
            if self._is_connecting:
                return
            self._is_connecting = True
        while True:
            with self._lock:
                if not (count := len(self._unsent)):
                    self._is_connecting = False
                    return
                queued, self._unsent[:count] = self._unsent[:count], []
            try:
                self._send_queued(queued)
            except Exception as error:
                for fetch in _pending(queued):
                    fetch.fail(_closed() if self._closed else error)

    def _send_queued(self, queued: list[_Ref]) -> None:
        if self._closed or not any(_pending(queued)):
            return
        with within(CONNECT_S):
            self._find_leader()
        opened: dict[str, CallStream | None] = {}
        for fetch in _pending(queued):
            if (endpoint := self._next_node(fetch)) is None:
                self._end_round(fetch)
                continue
            if endpoint not in opened:
                opened[endpoint] = None if self._tracker.is_silent(endpoint) else self._streams.at(endpoint)
            if (stream := opened[endpoint]) is None:
                self._refused(fetch, endpoint, UnavailableError(f"{endpoint} cannot be reached"))
            else:
                self._send(fetch, endpoint, stream)

    def _find_leader(self) -> None:
        leader = self._tracker.leader
        if leader is not None and self._tracker.is_fresh(leader):
            return
        try:
            self._seek_leader(until(CONNECT_S))
        except MarbleError as error:
            if not (is_dropped(error) or isinstance(error, UnavailableError)):  # A dropped partition has no leader.
                raise
        finally:
            self._sought = time.monotonic()
        if self._tracker.leader is None:
            self._look_around()

    # -- answers ---------------------------------------------------------------------------------------------------------

    def _receive(
        self, reference: _Ref, attempt: object, number: int, outcome: int, index: int, data: pa.Buffer
    ) -> None:
        """Runs on the thread that reads the stream."""
        fetch = reference()
        if fetch is None or fetch.done or fetch.attempt is not attempt:
            return
        try:
            if outcome == wire.QUIET:
                fetch.deadline, fetch.wait_s, fetch.has_reconnected = None, RETRY_WAIT_MIN_S, False
                fetch.refusals.clear()
                fetch.advance(index)
            elif outcome in (wire.DONE, wire.PART):
                fetch.number = number
                fetch.finish(*wire.decode_fetched(fetch.request.tables, data))
            else:
                told = decode_ack(data.to_pybytes().rstrip(b"\0")).error() if outcome == wire.FAILED else None
                self._retry(fetch, told or _lost(fetch.endpoint))
        except Exception as error:
            fetch.fail(error)

    def _retry(self, fetch: RemoteFetch, error: MarbleError) -> None:
        """The node has refused `fetch`, or is gone."""
        endpoint, stream, fetch.attempt, fetch.stream = fetch.endpoint, fetch.stream, None, None
        if fetch.deadline is None:
            fetch.deadline = time.monotonic() + self._timeout_s
        if isinstance(error, UnauthenticatedError | ForbiddenError) and stream and not fetch.has_reconnected:
            # A stream keeps the credentials with which it was opened, and this client may have newer ones.
            fetch.has_reconnected = True
            self._streams.renew(endpoint, stream)
            self._queue(weakref.ref(fetch))
        elif isinstance(error, UnavailableError | NotLeaderError | OutcomeUnknownError):
            self._tracker.refused(endpoint)
            if isinstance(error, NotLeaderError) and error.leader:
                self._tracker.learn_more([error.leader])
            self._refused(fetch, endpoint, error)
        elif self._is_about_replica(error):
            self._refused(fetch, endpoint, error)
        else:
            fetch.fail(error)

    def _is_about_replica(self, error: MarbleError) -> bool:
        """Whether another replica may have what this one lacks. Retrying the same one does not help."""
        return is_too_old(error) or isinstance(error, CorruptionError) or (bool(self._group) and is_dropped(error))

    def _refused(self, fetch: RemoteFetch, endpoint: str, error: MarbleError) -> None:
        fetch.refusals[endpoint] = fetch.last_error = error
        if self._next_node(fetch) is None:
            self._end_round(fetch)
        else:
            self._route(fetch)

    def _end_round(self, fetch: RemoteFetch) -> None:
        """Every known node has refused `fetch`: give up, or try them again after a pause."""
        refusals, fetch.refusals = fetch.refusals, {}
        wait_s = fetch.wait_s * (0.5 + random.random())
        fetch.wait_s = min(2 * fetch.wait_s, RETRY_WAIT_MAX_S)
        lacking = next(filter(self._is_about_replica, refusals.values()), None)
        if lacking is not None:
            fetch.fail(lacking)
            return
        why = "; ".join(dict.fromkeys(map(str, refusals.values()))) or "no node answers"
        fetch.last_error = UnavailableError(f"{why}; see `marble doctor {','.join(refusals)}`")
        if fetch.deadline is not None and time.monotonic() + wait_s >= fetch.deadline:
            fetch.fail(fetch.last_error)
        elif not self._closed:
            later.call(partial(self._queue, weakref.ref(fetch)), wait_s)


def _pending(references: list[_Ref]) -> list[RemoteFetch]:
    return [fetch for reference in references if (fetch := reference()) is not None and not fetch.done]


def _expire(reference: _Ref) -> None:
    if (fetch := reference()) is not None:
        error = fetch.last_error
        fetch.fail(error if isinstance(error, UnavailableError) else UnavailableError(str(error)))


def _lost(endpoint: str) -> UnavailableError:
    return UnavailableError(f"the connection to {endpoint} was lost")


def _closed() -> FeedEnded:
    return FeedEnded("the connection is closed")
