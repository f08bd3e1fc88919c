"""Whether a peer answers, measured on made-up clocks."""

from __future__ import annotations

import math

import pytest

from marble.transport.link.keepalive import LATEST, UNANSWERED_MAX, Keepalive


def test_nothing_is_due_before_a_stream_and_after_it() -> None:
    keepalive = Keepalive(0.1, 0.2)
    assert keepalive.due_in(5.0) is None
    keepalive.sent(5.0)
    assert keepalive.waited_s(9.0) == 0.0
    keepalive.begin(10.0)
    assert keepalive.due_in(10.0) == 0.0
    keepalive.sent(10.0)
    assert keepalive.due_in(10.03) == pytest.approx(0.07)
    assert keepalive.waited_s(10.5) == pytest.approx(0.5)
    keepalive.end()
    assert keepalive.due_in(11.0) is None
    assert keepalive.waited_s(11.0) == 0.0
    assert keepalive.answered(11.0) is None


def test_answers_belong_to_the_oldest_question() -> None:
    keepalive = Keepalive(0.1, 0.2)
    keepalive.begin(0.0)
    keepalive.sent(0.0)
    keepalive.sent(0.1)
    assert keepalive.answered(0.25) == pytest.approx(0.25)
    assert keepalive.waited_s(0.3) == pytest.approx(0.2)
    assert keepalive.answered(0.35) == pytest.approx(0.25)
    assert keepalive.answered(0.36) is None
    assert keepalive.round_trip_s == pytest.approx(0.25)


def test_questions_without_answers_come_to_an_end() -> None:
    keepalive = Keepalive(0.1, 0.2)
    keepalive.begin(0.0)
    for at in range(UNANSWERED_MAX):
        assert keepalive.due_in(at * 0.1) == pytest.approx(0.0)
        keepalive.sent(at * 0.1)
    assert keepalive.due_in(100.0) == pytest.approx(0.1)
    keepalive.answered(100.0)
    assert keepalive.due_in(100.0) == 0.0


def test_a_long_way_is_no_dead_one() -> None:
    keepalive = Keepalive(0.1, 0.2)
    keepalive.begin(0.0)
    for at in range(10):
        keepalive.sent(float(at))
        assert not keepalive.late(at + 0.19)
        keepalive.answered(at + 0.5)
    # It is used to half a second by now, so 0.45 s are nothing.
    keepalive.sent(20.0)
    assert not keepalive.late(20.45)
    assert keepalive.late(21.5)
    # A new stream on the same way begins with what is known of it.
    keepalive.begin(30.0)
    keepalive.sent(30.0)
    assert not keepalive.late(30.45)


def test_a_short_way_has_its_patience() -> None:
    keepalive = Keepalive(0.1, 0.2)
    keepalive.begin(0.0)
    keepalive.sent(0.0)
    assert not keepalive.late(0.2)
    assert keepalive.late(0.21)
    keepalive.answered(0.001)
    for at in range(1, 20):
        keepalive.sent(float(at))
        keepalive.answered(at + 0.001)
    keepalive.sent(50.0)
    assert not keepalive.late(50.19)
    assert keepalive.late(50.21)


def test_what_is_overdue_is_much_later_than_usual() -> None:
    keepalive = Keepalive(0.1, 0.2)
    keepalive.begin(0.0)
    keepalive.sent(0.0)
    assert not keepalive.overdue(0.9, 1.0, 5.0)
    assert keepalive.overdue(1.1, 1.0, 5.0)
    keepalive.answered(0.001)
    for at in range(1, 20):
        keepalive.sent(float(at))
        keepalive.answered(at + 0.5)
    # Half a second is usual by now: two of them are not much.
    keepalive.sent(50.0)
    assert not keepalive.overdue(51.5, 1.0, 5.0)
    assert keepalive.overdue(54.0, 1.0, 5.0)
    # There is an end to patience.
    assert keepalive.overdue(51.5, 1.0, 1.4)


def test_what_tcp_sent_again_is_not_what_the_way_takes() -> None:
    keepalive = Keepalive(0.1, 0.2)
    keepalive.begin(0.0)
    for at in range(LATEST):
        assert keepalive.least_s == 0.0
        keepalive.sent(float(at))
        keepalive.answered(at + (0.002 if at == 3 else 0.9))
    assert keepalive.least_s == pytest.approx(0.002)
    for at in range(10, 10 + LATEST):
        keepalive.sent(float(at))
        keepalive.answered(at + 0.3)
    assert keepalive.least_s == pytest.approx(0.3)
    assert keepalive.shortest_s == pytest.approx(0.002)


def test_late_with_a_proof_is_what_was_asked_before_it() -> None:
    keepalive = Keepalive(1.0, 0.1)
    assert keepalive.proved_at == -math.inf
    keepalive.begin(0.0)
    keepalive.sent(1.0)
    assert keepalive.late(2.0)
    assert keepalive.late(2.0, 1.5)
    assert not keepalive.late(2.0, 1.0)
    assert not keepalive.late(2.0, keepalive.proved_at)
    keepalive.answered(2.0)
    assert keepalive.proved_at == 1.0
    keepalive.end()
    keepalive.begin(3.0)
    assert keepalive.proved_at == 1.0
