"""What a client has the leader do, without a cluster."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pyarrow as pa
import pyarrow.flight as fl
import pytest

from marble.client import leader_client
from marble.client.leader_client import LONG_BYTES, Backoff, LeaderClient
from marble.errors import (
    ConditionError,
    ForbiddenError,
    LimitError,
    MarbleError,
    OutcomeUnknownError,
    Reason,
    SessionExpiredError,
    UnauthenticatedError,
    UnavailableError,
    UsageError,
)
from marble.lsm.sessions import Sessions
from marble.model.machine import Result
from marble.model.sessions import SESSION_ANSWERS_MAX
from marble.runtime.deadlines import within
from marble.transport.wire.acks import Stamp

WAIT_S = 30.0


def test_who_is_in_a_hurry_does_not_wait_for_the_session_of_another(monkeypatch: pytest.MonkeyPatch) -> None:
    opening, go_on, answers = threading.Event(), threading.Event(), []

    def open_slowly(client: object, deadline: float) -> int:
        opening.set()
        assert go_on.wait(WAIT_S)
        return 7

    monkeypatch.setattr(leader_client, "open_session", open_slowly)
    monkeypatch.setattr(leader_client, "act", lambda client, name, *_: name.encode())
    nobody: Any = None
    leader = LeaderClient(lambda deadline, failed: nobody, WAIT_S, threading.Event())
    patient = threading.Thread(target=lambda: answers.append(leader.change("first", b"")))
    patient.start()
    assert opening.wait(WAIT_S)
    release = threading.Timer(WAIT_S / 6, go_on.set)
    release.start()
    begun = time.monotonic()
    with pytest.raises(UnavailableError), within(0.1):
        leader.change("second", b"")
    assert time.monotonic() - begun < WAIT_S / 6
    release.cancel()
    go_on.set()
    patient.join(WAIT_S)
    assert (answers, leader.session) == ([b"first"], 7)


@pytest.mark.parametrize(
    ("locating", "sending", "told"),
    [
        (None, UnauthenticatedError, OutcomeUnknownError),
        (None, ForbiddenError, OutcomeUnknownError),
        (None, lambda _: UsageError("too large").because(Reason.MESSAGE_TOO_LARGE), OutcomeUnknownError),
        (None, UsageError, UsageError),
        (UsageError, None, OutcomeUnknownError),
        (None, ConditionError, ConditionError),
    ],
)
def test_a_repeat_that_is_turned_away_says_nothing_of_the_first_attempt(
    monkeypatch: pytest.MonkeyPatch,
    locating: type[MarbleError] | None,
    sending: Callable[[str], MarbleError] | None,
    told: type[MarbleError],
) -> None:
    monkeypatch.setattr(leader_client, "open_session", lambda client, deadline: 7)
    answers = [OutcomeUnknownError, sending]

    def locate(deadline: float, failed: bool) -> Any:
        if failed and locating is not None:
            raise locating("no")
        return "a client"

    def send(*_: object) -> None:
        raise answers.pop(0)("no")

    monkeypatch.setattr(leader_client, "act", send)
    with pytest.raises(told):
        LeaderClient(locate, WAIT_S, threading.Event()).change("drop_table", b"")


def test_a_repeat_is_not_left_so_far_behind_that_its_answer_is_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    """After an election some go on at once, thousands a second, while others still pause before their repeat."""
    numbers = itertools.count(1)
    sessions = Sessions()
    done: list[str] = []

    def open_session(client: object, deadline: float) -> int:
        sessions.open(session := next(numbers), 0)
        return session

    def order(name: str, stamp: Stamp) -> int:
        known = sessions.recall(stamp.session, stamp.sequence, 0)
        if known is not None and known.error_code is not None:
            raise SessionExpiredError(known.message)
        if known is None:
            done.append(name)
            sessions.remember(stamp.session, stamp.sequence, len(done), Result(0))
        return len(done) if known is None else known.index

    def act(client: object, name: str, body: bytes, left_s: float, stamp: Stamp) -> int:
        if name == "other":
            return order(name, stamp)
        if not done:
            order("unlucky", stamp)
            raise OutcomeUnknownError("its answer is lost")
        for _ in range(2 * SESSION_ANSWERS_MAX):
            leader.change("other", b"")
        return order("unlucky", stamp)

    monkeypatch.setattr(leader_client, "open_session", open_session)
    monkeypatch.setattr(leader_client, "act", act)
    nobody: Any = None
    leader = LeaderClient(lambda deadline, failed: nobody, WAIT_S, threading.Event())
    assert leader.change("unlucky", b"") == 1
    assert (done.count("unlucky"), len(sessions)) == (1, 2)


def test_a_last_attempt_without_an_answer_does_not_hide_the_refusal_before(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = [UnavailableError("node 3 did not take over"), OutcomeUnknownError("no answer in time")]

    def act(*_: object, **__: object) -> bytes:
        raise answers.pop(0)

    monkeypatch.setattr(leader_client, "act", act)
    nobody: Any = None
    with pytest.raises(OutcomeUnknownError, match=r"no answer in time.*node 3 did not take over"):
        LeaderClient(lambda deadline, failed: nobody, WAIT_S, threading.Event()).once("transfer_leadership", b"")


class _Proxy:
    """Lets short actions pass. Of long ones it loses so many answers, in words that it also has for what is too long."""

    def __init__(self, loses: int) -> None:
        self.loses = loses
        self.taken: list[fl.FlightCallOptions] = []

    def do_action(self, action: fl.Action, options: Any) -> list[fl.Result]:
        if action.body.size >= LONG_BYTES:
            self.taken.append(options)
            if len(self.taken) <= self.loses:
                raise fl.FlightUnavailableError("Data frame with END_STREAM flag received")
        return [fl.Result(pa.py_buffer(b"done"))]


def test_an_answer_that_a_proxy_lost_is_no_refusal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader_client, "open_session", lambda client, deadline: 7)
    proxy: Any = _Proxy(1)
    leader = LeaderClient(lambda deadline, failed: proxy, WAIT_S, threading.Event())
    assert leader.change("large", b"x" * LONG_BYTES) == b"done"
    proxy.taken, proxy.loses = [], 1000
    with pytest.raises(OutcomeUnknownError, match="takes no request as long as this"):
        leader.change("larger", b"x" * LONG_BYTES)
    assert len(proxy.taken) == 2


@pytest.mark.parametrize(
    ("left_s", "last", "told"),
    [(0.1, UnavailableError, "full"), (5, UnavailableError, "silent"), (0.1, OutcomeUnknownError, "silent")],
)
@pytest.mark.parametrize("first", [UnavailableError, LimitError])
def test_an_attempt_that_had_no_time_hides_no_reason(
    monkeypatch: pytest.MonkeyPatch, first: type[MarbleError], left_s: float, last: type[Exception], told: str
) -> None:
    clock = SimpleNamespace(monotonic=lambda: 10 - left_s)
    monkeypatch.setattr("marble.client.leader_client.time", clock)
    backoff = Backoff(10, threading.Event())
    backoff.wait(first("full"))
    clock.monotonic = lambda: 10
    with pytest.raises(last, match=told):
        backoff.wait(last("silent"))
