"""A client's request streams: one to each node, for all groups.

Threads: one for each stream, from its beginning to its end ("marble-calls-<endpoint>"), receives answers.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
import weakref
from collections.abc import Callable
from typing import Final

import pyarrow.flight as fl

from marble._core.client import CallStream
from marble._core.router import Entry
from marble._core.threads import acquired, between
from marble.errors import ForbiddenError, MarbleError, OutcomeUnknownError, UnauthenticatedError, UnavailableError
from marble.runtime import forks
from marble.runtime.deadlines import left_s
from marble.runtime.pool import Pool
from marble.runtime.threads import Thread, alarm, are_greenlets
from marble.transport.security.files import Credentials
from marble.transport.wire.calls import call_options
from marble.transport.wire.errors import STREAM_ERRORS, TOO_LONG_ON_THE_WAY, from_flight_error, is_too_long
from marble.transport.wire.tables import CALLS, CALLS_SCHEMA

OPEN_TIMEOUT_S: Final = 5.0
"""How long a node may take to say that it takes such a stream."""

WITHOUT_S: Final = 30.0
AGAIN_S: Final = 1.0
"""For how long a node is not asked again that knows no such streams; or could not be reached, is about to stop, or refused the token."""

END_S: Final = 5.0
"""How long `close` waits for the streams' threads. One of them may be in a callback of the user's."""

CONNECTING_THREADS: Final = 8
"""For subscriptions that have lost their node. Hundreds of partitions may, and would keep each other too busy to hear any node."""

CUTS_MAX: Final = 4
"""An entry at which so many streams in a row were cut off is too long for a proxy. Fewer may be a node's failure."""

SILENT_S: Final = 1.0
"""Who owes answers to calls for so long, and gives none, is asked in another way, which finds out whether he is there."""

_log = logging.getLogger("marble.client")


class CallStreams:
    """Those of one client. They end when it is closed or collected. Thread-safe.

    Parameters
    ----------
    client
        Gives the client of the node at an endpoint.
    credentials
        Gives the present ones. A stream keeps those with which it began.
    watch
        Called when a stream has begun: somebody is to look after `silent` ones from now on.
    """

    def __init__(
        self,
        client: Callable[[str], fl.FlightClient],
        credentials: Callable[[], Credentials],
        watch: Callable[[], None],
    ) -> None:
        self._client = client
        self._credentials = credentials
        self._watch = watch
        self._lock = threading.Lock()
        self._places: dict[str, _Place] = {}
        self._threads: list[threading.Thread] = []
        self._closed = False
        self.connecting = Pool("marble-changes-connect", CONNECTING_THREADS, AGAIN_S)
        self.is_inherited = False
        """Whether this is the copy in a forked child."""
        weakref.finalize(self, _cancel, self._places).atexit = False

    def at(self, endpoint: str, connected: bool = False) -> CallStream | None:
        """The stream to the node at `endpoint`; None if it takes none, or not in time. `connected`: only if there is one already."""
        place = self._places.get(endpoint)
        stream = None if place is None else place.stream
        if stream is not None and not stream.ended:
            return None if stream.silent_s > SILENT_S else stream
        return None if connected else self._begun(endpoint)

    def renew(self, endpoint: str, stream: CallStream) -> None:
        """End `stream`, so that `at` opens another one with the current credentials. Does not block."""
        place = self._places.get(endpoint)
        if place is not None and place.stream is stream:
            place.stream = None
        stream.cancel()

    def silent(self) -> list[tuple[str, CallStream]]:
        """Where calls have had no answer for long, and their streams."""
        streams = [(endpoint, place.stream) for endpoint, place in [*self._places.items()]]
        return [
            (endpoint, stream)
            for endpoint, stream in streams
            if stream is not None and not stream.ended and stream.silent_s > SILENT_S
        ]

    def _begun(self, endpoint: str) -> CallStream | None:
        place = self._places.get(endpoint)
        if are_greenlets() or (place is not None and time.monotonic() < place.without_until):
            return None
        try:
            return self.open(endpoint, patient=False)
        except MarbleError as error:
            _log.debug("%s takes no request stream: %s", endpoint, error)
            return None

    def open(self, endpoint: str, *, patient: bool = True) -> CallStream:
        """The stream to the node at `endpoint`. Raises why there is none. Unless `patient`, a recent failure counts."""
        with self._lock:
            place = self._places.setdefault(endpoint, _Place(self._credentials))
        with acquired(place.lock, left_s(OPEN_TIMEOUT_S)) as held:
            if held and place.stream is not None and not place.stream.ended:
                return place.stream
            if not held or self._closed or (not patient and time.monotonic() < place.without_until):
                raise UnavailableError(f"{endpoint}: no request stream was opened in time")
            try:
                place.stream = self._open(endpoint, place)
            except MarbleError as error:
                passes = isinstance(error, UnavailableError | OutcomeUnknownError | UnauthenticatedError)
                place.without_until = time.monotonic() + (AGAIN_S if passes else WITHOUT_S)
                raise
            place.without_until = 0.0
            return place.stream

    def _open(self, endpoint: str, place: _Place) -> CallStream:
        place.failures.began_with = _identity(self._credentials())
        try:
            descriptor = fl.FlightDescriptor.for_path(*CALLS)
            writer, reader = self._client(endpoint).do_exchange(descriptor, call_options(None))
        except STREAM_ERRORS as error:
            raise from_flight_error(error, peer=endpoint) from None
        try:
            with alarm(f"marble-calls-alarm-{endpoint}", left_s(OPEN_TIMEOUT_S), reader.cancel):
                with contextlib.suppress(*STREAM_ERRORS):  # The reader learns why.
                    writer.begin(CALLS_SCHEMA)
                reader.read_chunk()
        except (StopIteration, *STREAM_ERRORS) as error:
            _end(writer, reader)
            if isinstance(error, StopIteration):
                raise UnavailableError(f"{endpoint}: the node ended the stream") from None
            raise from_flight_error(error, peer=endpoint) from None
        try:
            stream = CallStream(writer, reader, place.failures)
            thread = Thread(f"marble-calls-{endpoint}", lambda: _hear(stream, writer, reader))
            thread.start()
            with self._lock:
                self._threads = [*filter(threading.Thread.is_alive, self._threads), thread]
            self._watch()
        except BaseException:
            reader.cancel()  # No other thread knows of it.
            raise
        return stream

    def together(self) -> between:
        """Reads that are asked for in here go out at its end, in few messages."""
        streams = [stream for place in [*self._places.values()] if (stream := place.stream) is not None]
        return between([stream.hold for stream in streams], [stream.release for stream in streams])

    def close(self) -> None:
        """End all streams. What has no answer ends as if they had broken."""
        with self._lock:
            self._closed = True
            places = [*self._places.values()]
        self.connecting.end()
        for place in places:
            with place.lock:
                if place.stream is not None:
                    place.stream.cancel()
                    place.stream = None
        deadline = time.monotonic() + END_S
        for thread in self._threads:
            if thread is not threading.current_thread():
                thread.join(max(0.0, deadline - time.monotonic()))


class _Place:
    """Where one stream is, or was."""

    def __init__(self, credentials: Callable[[], Credentials]) -> None:
        self.lock = threading.Lock()
        self.stream: CallStream | None = None
        self.without_until = 0.0
        self.failures = _Failures(credentials)


class _Failures:
    """A `marble._core.client.Failures`, for the streams to one node. It does not keep their client alive."""

    def __init__(self, credentials: Callable[[], Credentials]) -> None:
        self.began_with: object = None
        self._credentials = credentials
        self._cuts = 0
        self._cut: Entry | None = None
        """The first unanswered entry when a proxy cut off the last stream."""

    def refused(self, stream: CallStream, error: MarbleError) -> MarbleError:
        if isinstance(error, ForbiddenError | UnauthenticatedError):
            with contextlib.suppress(MarbleError):
                if _identity(self._credentials()) != self.began_with:
                    stream.cancel()  # The next stream has the present token.
                    return UnavailableError(str(error))
        return error

    def lost(self, entries: list[Entry], broken: Exception | None) -> list[MarbleError]:
        why = "the stream ended, or had no answer for too long" if broken is None else from_flight_error(broken)
        errors: list[MarbleError] = [OutcomeUnknownError(str(why))] * len(entries)
        cut, self._cut = self._cut, entries[0] if entries and broken is not None and is_too_long(broken) else None
        self._cuts = self._cuts + 1 if cut is not None and cut is self._cut else 1
        if self._cuts == CUTS_MAX:
            errors[0], self._cut = ForbiddenError(TOO_LONG_ON_THE_WAY), None
        return errors


def _identity(credentials: Credentials) -> object:
    return credentials, credentials.token and credentials.token()


def _cancel(places: dict[str, _Place]) -> None:
    for place in () if forks.is_grpc_lost() else places.values():
        if place.stream is not None:
            place.stream.cancel()


def _hear(stream: CallStream, writer: fl.FlightStreamWriter, reader: fl.FlightStreamReader) -> None:
    """Hear answers until the end. pyarrow ends the whole exchange when its writer is collected, so it is held here."""
    try:
        while stream.hear():
            pass
    except Exception:
        _log.exception("a stream that many share failed, and another one begins")
        stream.end()
    _end(writer, reader)
    stream.let_go()


def _end(writer: fl.FlightStreamWriter, reader: fl.FlightStreamReader) -> None:
    reader.cancel()
    # This only collects the status, which is known.
    with contextlib.suppress(*STREAM_ERRORS):
        writer.close()
