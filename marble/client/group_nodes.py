"""The nodes of one Raft group, as a client knows them: which of them leads, and which to ask next."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import pyarrow.flight as fl

from marble._core.client import CallStream
from marble.client.call_streams import CallStreams
from marble.client.endpoints import EndpointTracker, Presence
from marble.client.leader_client import (
    ATTEMPT_TIMEOUT_S,
    BRIEF,
    RETRY_WAIT_MIN_S,
    Backoff,
    act,
    as_object,
    no_leader,
)
from marble.client.watchdog import Leave, StreamWatchdog
from marble.errors import (
    CorruptionError,
    ForbiddenError,
    MarbleError,
    NotLeaderError,
    OutcomeUnknownError,
    UnauthenticatedError,
    UnavailableError,
    UsageError,
)
from marble.model.refusals import is_dropped, is_of_stranger, table_dropped
from marble.router.router import inherited
from marble.runtime.deadlines import left_s, until, within
from marble.runtime.threads import Event
from marble.transport.link.pool import GroupClients
from marble.transport.security.files import PLAIN, Credentials
from marble.transport.wire.calls import check_versions, having_choice
from marble.transport.wire.codec import HELLO_VERSION
from marble.transport.wire.errors import STREAM_ERRORS, from_flight_error, is_refusal

FOLLOW_MAX: Final = 3
"""How often a node's word about who leads is followed before all are asked anew."""

REFRESH_TIMEOUT_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class ClientOptions:
    """Deadlines of a client, in seconds, and who it is."""

    timeout_s: float = 30.0
    """After this a read ends in UnavailableError, and a write in UnavailableError (nothing was written) or OutcomeUnknownError."""

    credentials: Credentials = PLAIN
    """What the client brings to the nodes, and what it wants of them."""


class GroupNodes:
    """Thread-safe.

    Parameters
    ----------
    endpoints
        ``host:port`` of some or all nodes. Others are learned from them.
    presence, clients, streams
        What all groups of a client share: which nodes answer, the connections, and the request streams.
    """

    def __init__(
        self,
        group: int,
        endpoints: Sequence[str],
        options: ClientOptions,
        presence: Presence,
        clients: GroupClients,
        streams: CallStreams,
    ) -> None:
        self._group = group
        self._options = options
        self.timeout_s: float | None = options.timeout_s
        """See `marble.runtime.deadlines.in_time`."""
        self._tracker = EndpointTracker(endpoints, presence=presence)
        self._clients = clients
        self._call_streams = streams
        self._entry_bytes_max = 0
        self._lock = threading.Lock()
        self._closed = Event()
        self._dropped: str | None = None
        """Of a partition: the table with which it has ended."""
        self._written: Callable[[], tuple[str, CallStream] | None] = lambda: None
        """Where its changes go."""
        # The request streams and the list of nodes belong to no partition.
        self._watchdog = StreamWatchdog(
            self._tracker,
            clients,
            self._closed,
            lambda: self._written(),
            None if group else self._refresh,
            tuple if group else streams.silent,
        )

    def _locate(self, deadline: float, failed: bool) -> fl.FlightClient:
        """The client of the leader, which is sought until `deadline`. `failed`: the last guess did not work out."""
        backoff, why = Backoff(deadline, self._closed), None
        while True:
            try:
                return self._client(self._leader(deadline, failed))
            except UnavailableError as error:
                if (
                    why is None or time.monotonic() < deadline
                ):  # Without time for an answer every node looks unresponsive.
                    why = error
            failed = False
            backoff.wait(why)

    def _leader(self, deadline: float, failed: bool) -> str:
        """The leader's endpoint, after at most one round of questions. Raises UnavailableError if that finds none."""
        tracker = self._tracker
        if failed:
            tracker.leader = None
        elif (leader := tracker.leader) is not None and tracker.is_fresh(leader):
            return leader  # If it leads no longer, it says so.
        with tracker.presence.searching(deadline, self._group):
            if (leader := tracker.leader) is not None and tracker.is_fresh(leader):
                return leader  # Another thread has found it meanwhile.
            leader, why = self._seek_leader(deadline)
        if leader is None:
            self._look_around()
            raise UnavailableError(f"no node took the write: {why}")
        return leader

    def _seek_leader(self, deadline: float) -> tuple[str | None, str]:
        """Ask around once who leads: its endpoint, if it says so itself, or else why there is none.

        Raises what all who answer have against this client.
        """
        tracker = self._tracker
        silent: list[str] = []
        followed, hope, unreached = 0, False, None
        lasting: MarbleError | None = None
        candidates = tracker.candidates()
        while candidates:
            endpoint = candidates.pop(0)
            try:
                status = self._ask_who_leads(endpoint, deadline)
            except MarbleError as failure:
                # Waiting does not give the client other rights, nor bring back the table whose partition this was.
                if isinstance(failure, UnauthenticatedError | ForbiddenError | UsageError):
                    lasting = failure
                else:
                    hope |= is_refusal(failure)
                silent.append(str(failure))
                if not is_refusal(failure):
                    self._watchdog.lose(endpoint)
                elif not isinstance(failure, NotLeaderError):
                    tracker.refused(endpoint)
                elif failure.leader and followed < FOLLOW_MAX:
                    # It does not hold that partition, and knows who does.
                    followed += 1
                    candidates = [failure.leader, *(each for each in candidates if each != failure.leader)]
                continue
            if status is None:
                silent.append(f"{endpoint}: does not answer")
                continue
            hope = True
            tracker.answered(endpoint)
            self._learn(status)
            if status["role"] == "leader":
                tracker.helped(endpoint)  # Whatever it refused before: only who is asked first is found to be gone.
                tracker.leader, tracker.term = endpoint, status["term"]
                return endpoint, ""
            named = status["leader_endpoint"]
            # Its followers may not have noticed yet that it is gone.
            if named and tracker.is_silent(named):
                unreached = named
            elif named and followed < FOLLOW_MAX:
                # Ask it next; nodes whose news is old may name one another for a while.
                followed += 1
                candidates = [named, *(each for each in candidates if each != named)]
        tracker.leader = None
        # A node that was removed never hears that a table went.
        if lasting is not None and (not hope or is_dropped(lasting)):
            raise lasting
        return None, no_leader(tracker.candidates(), silent, unreached)

    def _ask_who_leads(self, endpoint: str, deadline: float) -> dict[str, Any] | None:
        """The node's status; None if somebody else waits for it already, in vain so far."""
        timeout_s = max(RETRY_WAIT_MIN_S, min(self._tracker.patience_s(endpoint), deadline - time.monotonic()))
        with self._tracker.presence.asking(endpoint) as asks:
            if not asks:
                return None
            status = as_object(self._action(endpoint, "status", BRIEF, timeout_s))
        # Nodes of version 1 neither report their version nor check the client's.
        check_versions(HELLO_VERSION, status.get("protocol_version", 1))
        return status

    def _learn(self, status: dict[str, Any]) -> None:
        self._tracker.learn(status)
        self._clients.pool.meet(status)
        self._entry_bytes_max = status.get("max_entry_size", 0)

    def _refresh(self) -> None:
        """Ask the likely leader which nodes there are, and another node the next time if it does not say."""
        endpoint = self._tracker.candidates()[0]
        try:
            status = as_object(self._action(endpoint, "status", BRIEF, REFRESH_TIMEOUT_S))
            self._learn(status)
        except MarbleError:
            if not self._tracker.is_fresh(endpoint):
                self._tracker.refused(endpoint)
            return
        if status.get("role") != "leader" and self._tracker.leader == endpoint:
            self._tracker.leader = None  # It passes everything on, so that no call would find that out.

    def _look_around(self) -> None:
        """No node that is known could help: others may be known elsewhere, also by one that was removed."""
        if not self._tracker.presence.named and not self._tracker.is_silent(self._tracker.candidates()[0]):
            self._refresh()
        self._tracker.learn_more(self._tracker.presence.named)

    def _replicas(self, consistency: str) -> tuple[str, ...] | None:
        """Whom to ask: about one replica's own state only those whom the user named."""
        return None if consistency == "linearizable" else self._tracker.given

    def _client(self, endpoint: str) -> fl.FlightClient:
        self._check_open()
        return self._clients.get(endpoint)

    def _action(self, endpoint: str, name: str, body: bytes, timeout_s: float) -> bytes:
        """One action at one node; what Flight raises comes out as a MarbleError."""
        return act(self._client(endpoint), name, body, timeout_s, peer=endpoint)

    def _call[T](
        self, attempt: Callable[[str, float], T], only: Sequence[str] | None = None, watched: bool = False
    ) -> T:
        """Run `attempt`, which may be repeated, at one node after the other until one answers or the time is up.

        It gets an endpoint (of `only`, if given) and how many seconds it may take. `watched`: it leaves a silent node by itself.
        """
        deadline = until(self._options.timeout_s)

        def at(endpoint: str, has_choice: bool, timeout_s: float) -> T:
            with within(max(RETRY_WAIT_MIN_S, min(timeout_s, deadline - time.monotonic()))), having_choice(has_choice):
                return attempt(endpoint, max(RETRY_WAIT_MIN_S, left_s(timeout_s)))

        backoff, chooses = Backoff(deadline, self._closed), only is None
        while True:
            error: MarbleError = UnavailableError("no node answers")
            refused: dict[str, None] = {}
            damage: CorruptionError | None = None
            stranger: MarbleError | None = None
            hope = False
            tracker = self._tracker
            candidates = tracker.candidates() if only is None else tracker.willing_first(only)
            for number, endpoint in enumerate(candidates):
                self._check_open()
                # Its share of the time that is left: one that hangs must not use up the others'.
                share_s = max(RETRY_WAIT_MIN_S, (deadline - time.monotonic()) / (len(candidates) - number))
                share_s = min(share_s, ATTEMPT_TIMEOUT_S)
                call = partial(at, endpoint, chooses and endpoint != candidates[-1])
                try:
                    answer = self._watchdog.ask(endpoint, call, share_s, watched) if candidates[1:] else call(share_s)
                    tracker.helped(endpoint)
                    return answer
                except (MarbleError, *STREAM_ERRORS) as failure:
                    error = from_flight_error(failure, peer=endpoint)
                if isinstance(error, NotLeaderError):
                    tracker.leader = error.leader
                elif isinstance(error, CorruptionError):
                    damage = error  # That of one replica, which may be fetching the file.
                elif isinstance(error, UnavailableError | OutcomeUnknownError) or is_of_stranger(error):
                    tracker.refused(endpoint)
                    refused[str(error)] = None
                else:
                    raise error
                if is_of_stranger(error):
                    stranger = error
                else:
                    hope |= is_refusal(error)
            if damage is not None:
                raise damage
            if stranger is not None and not hope:
                raise stranger
            if refused and not isinstance(error, OutcomeUnknownError):
                error = UnavailableError(f"{'; '.join(refused)}; see `marble doctor {','.join(candidates)}`")
            if only is None:
                self._look_around()
            backoff.wait(error)
            chooses = False  # One that catches up is better than none.

    def _start_watch(self) -> None:
        with self._lock:
            self._check_open()
            self._watchdog.start()

    def _watched(
        self, reader: fl.FlightStreamReader, timeout_s: float, endpoint: str | None = None, leave: Leave = None
    ) -> contextlib.AbstractContextManager[None]:
        """See `StreamWatchdog.watched`."""
        self._start_watch()
        return self._watchdog.watched(reader, timeout_s, endpoint, leave)

    def _check_not_dropped(self) -> None:
        if self._dropped is not None:
            raise table_dropped(self._dropped)

    def _check_open(self) -> None:
        if self._call_streams.is_inherited:
            raise inherited()  # gRPC's threads did not come along, so any call would hang.
        if self._closed.is_set():
            self._check_not_dropped()
            raise UsageError("the connection is closed")
