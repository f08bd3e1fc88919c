"""What a client has the leader do: an action that is carried out once, over lost answers and changes of leader.

Rule 1: what is stamped is sent again under the same stamp until its deadline; its session is opened with the first of them.
Rule 2: what cannot be stamped is sent again only after a refusal.
"""

from __future__ import annotations

import itertools
import logging
import math
import random
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

import pyarrow.flight as fl

from marble._core.threads import acquired
from marble.client.timeouts import FIRST_ATTEMPT_S, HASTY_S, SLOW_BYTES_PER_S
from marble.errors import (
    ForbiddenError,
    MarbleError,
    NotLeaderError,
    OutcomeUnknownError,
    ProtocolError,
    Reason,
    SessionExpiredError,
    UnauthenticatedError,
    UnavailableError,
)
from marble.model.refusals import is_of_stranger
from marble.model.sessions import SESSION_ANSWERS_MAX
from marble.router.connections import RETRIED
from marble.runtime.deadlines import left_s, until
from marble.transport.wire.acks import Stamp, sequence_start
from marble.transport.wire.calls import call_options
from marble.transport.wire.errors import (
    STREAM_ERRORS,
    TOO_LONG_ON_THE_WAY,
    from_flight_error,
    is_of_proxy,
)
from marble.transport.wire.json_values import Message, Positive, decode_json

_log = logging.getLogger("marble.client")

RETRY_WAIT_MIN_S: Final = 0.01
RETRY_WAIT_MAX_S: Final = 0.5
STATUS_BYTES_MAX: Final = 1024 * 1024
BRIEF: Final = b'{"brief":true}'
"""Asks for a status that costs a node the same however many tables it has. Older ones tell all."""

ATTEMPT_TIMEOUT_S: Final = 8.0
"""How long one node may take to answer a call before the next one is asked: above a node's own deadlines, which give the better error."""

TOLD_AFTER_S: Final = 2.0
"""After so long the log says what a call waits for: longer than most elections."""

TOLD_EVERY_S: Final = 10.0

LONG_BYTES: Final = 64 * 1024
"""From this length on a body may be more than a proxy on the way takes."""


class Backoff:
    """Waits that grow, with jitter, until a deadline (``time.monotonic()``) or until `closed` is set. Long ones are logged."""

    _told = -TOLD_EVERY_S
    """When the log last said so, for all calls of this process."""

    def __init__(self, deadline: float, closed: threading.Event) -> None:
        self._deadline = deadline
        self._closed = closed
        self._wait_s = RETRY_WAIT_MIN_S
        self._begun = time.monotonic()
        self._before_last: MarbleError | None = None
        """Why the try before failed, if the present one has less than `HASTY_S`."""

    def wait(self, why: MarbleError) -> None:
        """Wait before the next try; raise `why` if there is no time for one."""
        wait_s = self._wait_s * (0.5 + random.random())
        self._wait_s = min(2 * self._wait_s, RETRY_WAIT_MAX_S)
        now = time.monotonic()
        if now + wait_s >= self._deadline:
            was_cut_short = now + RETRY_WAIT_MIN_S >= self._deadline
            if was_cut_short and isinstance(self._before_last, type(why)):
                raise self._before_last
            raise why
        if now + wait_s + HASTY_S > self._deadline:
            self._before_last = why
        if now - self._begun >= TOLD_AFTER_S and now - Backoff._told >= TOLD_EVERY_S:
            Backoff._told = now
            _log.warning("waits for the cluster, for up to %.0f s more: %s", self._deadline - now, why)
        if self._closed.wait(wait_s):
            raise why


class _Session:
    """Gives stamps without a lock: behind a thread that lost Python's while it had one, all others would queue up for good."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.sequences = itertools.count(sequence_start() + 1)
        self.sequence_max = math.inf if number else 0
        """Behind this number a new session begins. 0: it has ended."""


class LeaderClient:
    """Sends actions to the leader. Thread-safe.

    Parameters
    ----------
    locate
        Finds the leader until the given moment; its second argument says that the last guess did not work out.
    timeout_s
        How long one action may take, finding the leader included.
    closed
        Set when the client is closed.
    """

    def __init__(
        self, locate: Callable[[float, bool], fl.FlightClient], timeout_s: float, closed: threading.Event
    ) -> None:
        self._locate = locate
        self._timeout_s = timeout_s
        self._closed = closed
        self._opening = threading.Lock()
        """Held while a session is opened, so that all threads share that one."""
        self._session = _Session(0)

    @property
    def session(self) -> int:
        """The session of what is stamped; 0 if there is none now."""
        session = self._session
        return session.number if session.sequence_max else 0

    def once(self, name: str, body: bytes) -> bytes:
        """Have the leader do what must not be repeated: sent again only after a refusal. Raises like `change`."""
        deadline = until(self._timeout_s)
        backoff = Backoff(deadline, self._closed)
        why: MarbleError | None = None
        while True:
            try:
                return act(self._locate(deadline, why is not None), name, body, _left(deadline), changes=True)
            except (NotLeaderError, UnavailableError) as error:
                why = error
            except OutcomeUnknownError as error:
                if why is None:
                    raise
                # The last attempt may only have lacked the time for the same answer.
                raise OutcomeUnknownError(f"{error}; the attempt before: {why}") from None
            except MarbleError as error:
                if why is not None or not is_of_stranger(error):
                    raise
                why = error
            backoff.wait(why)

    def change(self, name: str, body: bytes) -> bytes:
        """Have the leader do the action `name`, which changes something. It takes effect once, however often it is sent.

        Raises
        ------
        UnavailableError
            If nothing was done in time.
        OutcomeUnknownError
            If it was sent and has no answer in time, or its session ended before one came.
        MarbleError
            What the leader answered.
        """
        deadline = until(self._timeout_s)
        backoff, attempt_s = Backoff(deadline, self._closed), first_attempt_s(len(body), deadline)
        stamp, unresolved, failed, too_long = None, False, False, False
        why: MarbleError
        while True:
            client = None
            try:
                client = self._locate(deadline, failed)
                stamp = stamp or self._next_stamp(client, deadline, attempt_s)
                return act(client, name, body, min(_left(deadline), attempt_s), stamp)
            except SessionExpiredError as error:
                self._end_session(stamp)
                if unresolved:
                    raise
                stamp, why = None, UnavailableError(str(error))
            except RETRIED as error:
                unresolved = unresolved or isinstance(error, OutcomeUnknownError)
                why = unanswered(name, error) if unresolved else error
                # Once may be an answer that was lost; the second call would have had it.
                again, too_long = too_long, error.reason is Reason.MESSAGE_TOO_LARGE
                if again and too_long:
                    raise why from None
            except MarbleError as error:
                unread = (
                    isinstance(error, ForbiddenError | UnauthenticatedError) or error.reason is Reason.MESSAGE_TOO_LARGE
                )
                if unresolved and (client is None or unread):
                    raise OutcomeUnknownError(
                        f"{name} was sent, has no answer, and cannot be repeated: {error}"
                    ) from error
                if failed or client is None or not is_of_stranger(error):
                    # Who keeps the refusal would keep the connection with its frames, also after `close`.
                    client = None
                    raise error.with_traceback(None) from error.__cause__
                why = error  # Nobody has asked yet whether it still leads.
            if unresolved:
                self._keep_answer(stamp)
            failed, attempt_s = True, ATTEMPT_TIMEOUT_S
            backoff.wait(why)

    def _stamp_at_once(self) -> Stamp | None:
        """A new one, if that needs no waiting."""
        session = self._session
        sequence = next(session.sequences)
        return Stamp(session.number, sequence) if sequence <= session.sequence_max else None

    def _next_stamp(self, client: fl.FlightClient, deadline: float, attempt_s: float) -> Stamp:
        while (stamp := self._stamp_at_once()) is None:
            with acquired(self._opening, _left(deadline)) as held:
                if not held:
                    raise UnavailableError("the leader did not open a session in time: nothing was sent")
                if self._stamp_at_once() is None:
                    self._session = _Session(open_session(client, min(deadline, time.monotonic() + attempt_s)))
        return stamp

    def _keep_answer(self, stamp: Stamp | None) -> None:
        """`stamp` is to be sent again after a pause, in which others must not fill its session until that forgets the answer."""
        if stamp is not None and stamp.session == (session := self._session).number:
            session.sequence_max = min(session.sequence_max, stamp.sequence + SESSION_ANSWERS_MAX // 2)

    def _end_session(self, stamp: Stamp | None) -> None:
        if stamp is not None and stamp.session == (session := self._session).number:
            session.sequence_max = 0


class _Opened(Message):
    session: Positive


def open_session(client: fl.FlightClient, deadline: float) -> int:
    """Open a session at the leader `client`; its number. Raises what the leader answers, or UnavailableError."""
    # Opening another one in place of one whose number was lost is harmless.
    answer = act(client, "open_session", b"", min(_left(deadline), ATTEMPT_TIMEOUT_S))
    return decode_json(answer, _Opened, "the answer to open_session", STATUS_BYTES_MAX, ProtocolError).session


def unanswered(name: str, last: MarbleError) -> OutcomeUnknownError:
    """For who has sent the action `name`, whatever came of the `last` attempt."""
    return OutcomeUnknownError(f"{name} was sent and has no answer: {last}")


def first_attempt_s(nbytes: int, deadline: float) -> float:
    """How long the first attempt at a change of `nbytes` may take."""
    return min(FIRST_ATTEMPT_S + nbytes / SLOW_BYTES_PER_S, ATTEMPT_TIMEOUT_S, _left(deadline))


def _left(deadline: float) -> float:
    return max(RETRY_WAIT_MIN_S, deadline - time.monotonic())


def act(
    client: fl.FlightClient,
    name: str,
    body: bytes,
    timeout_s: float,
    stamp: Stamp | None = None,
    *,
    changes: bool = False,
    peer: str = "",
) -> bytes:
    """One action of `peer`; what Flight raises comes out as a MarbleError: a lost answer, if it `changes` something, as unknown
    outcome.
    """
    options = call_options(max(RETRY_WAIT_MIN_S, left_s(timeout_s)), stamp=stamp)
    try:
        answers = list(client.do_action(fl.Action(name, body), options))
    except STREAM_ERRORS as error:
        changes = changes or stamp is not None
        if changes and len(body) >= LONG_BYTES and is_of_proxy(error) and _passes(client):
            # It may also have lost the answer.
            raise OutcomeUnknownError(TOO_LONG_ON_THE_WAY).because(Reason.MESSAGE_TOO_LARGE) from None
        raise from_flight_error(error, changes=changes, peer=peer) from None
    if len(answers) != 1:
        raise ProtocolError(f"a node answered {name} {len(answers)} times")
    return bytes(answers[0].body.to_pybytes())


def _passes(client: fl.FlightClient) -> bool:
    """Whether a short action reaches the node."""
    try:
        return bool(list(client.do_action(fl.Action("status", BRIEF), call_options(ATTEMPT_TIMEOUT_S))))
    except STREAM_ERRORS:
        return False


def as_object(answer: bytes) -> dict[str, Any]:
    """The JSON object that an action answered. Raises ProtocolError for anything else."""
    return decode_json(answer, dict[str, Any], "an answer", STATUS_BYTES_MAX, ProtocolError)


def no_leader(nodes: Sequence[str], silent: Sequence[str], unreached: str | None = None) -> str:
    """Why there is nobody to write to: `silent` has what came of asking those of `nodes` that did not answer.

    `unreached`: one of these, of which others say that it leads.
    """
    if len(silent) >= len(nodes):
        return f"none answers ({'; '.join(silent)}): `marble doctor {','.join(nodes)}` says more"
    but = f" ({'; '.join(silent)})" if silent else ""
    if unreached is not None:
        return f"the others follow {unreached}, which this client does not reach{but}: see `marble doctor {unreached}`"
    return (
        f"no leader is known to {', '.join(nodes)}{but}: a majority of the voters must run and reach each other, see "
        f"`marble doctor {nodes[0]}`"
    )
