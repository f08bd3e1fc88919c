"""Whom a client asks next, and how long it waits for whom."""

from __future__ import annotations

import contextlib
import time

import pytest

from marble.client.endpoints import (
    FRESH_S,
    PROBE_TIMEOUT_S,
    SEARCHES_MAX,
    SILENT_TIMEOUT_MAX_S,
    SILENT_TIMEOUT_MIN_S,
    EndpointTracker,
    Presence,
)
from marble.errors import UnavailableError


class Clock:
    now = 100.0

    def __call__(self) -> float:
        return self.now


def test_the_likely_leader_comes_first_and_the_silent_last() -> None:
    tracker = EndpointTracker(["a:1", "b:1"])
    tracker.learn({"nodes": {"1": "a:1", "2": "b:1", "3": "c:1", "4": "d:1"}})
    assert tracker.candidates() == ["a:1", "b:1", "c:1", "d:1"]
    tracker.leader = "c:1"
    assert tracker.candidates() == ["c:1", "a:1", "b:1", "d:1"]
    tracker.fell_silent("c:1")
    assert tracker.leader is None
    tracker.refused("a:1")
    # Who answers that it cannot help is at least there.
    assert tracker.candidates() == ["b:1", "d:1", "a:1", "c:1"]
    tracker.answered("c:1")
    tracker.helped("a:1")
    assert tracker.candidates() == ["a:1", "b:1", "d:1", "c:1"]
    tracker.helped("c:1")
    assert tracker.candidates() == ["a:1", "b:1", "c:1", "d:1"]
    assert tracker.willing_first(["d:1", "a:1"]) == ["d:1", "a:1"]


def test_who_fell_silent_is_asked_briefly_and_then_more_patiently() -> None:
    tracker = EndpointTracker(["a:1"])
    assert tracker.patience_s("a:1") == PROBE_TIMEOUT_S
    waits = []
    for _ in range(50):
        tracker.fell_silent("a:1")
        waits.append(tracker.patience_s("a:1"))
    assert waits[0] == SILENT_TIMEOUT_MIN_S
    assert waits == sorted(waits)
    assert waits[-1] == SILENT_TIMEOUT_MAX_S
    assert tracker.is_silent("a:1")
    tracker.answered("a:1")
    assert not tracker.is_silent("a:1")
    assert tracker.patience_s("a:1") == PROBE_TIMEOUT_S


def test_an_answer_is_fresh_for_a_while() -> None:
    clock = Clock()
    tracker = EndpointTracker(["a:1"], clock)
    assert not tracker.is_fresh("a:1")
    tracker.answered("a:1")
    assert tracker.is_fresh("a:1")
    clock.now += FRESH_S
    assert not tracker.is_fresh("a:1")
    tracker.answered("a:1")
    tracker.refused("a:1")
    assert not tracker.is_fresh("a:1")


def test_who_answers_about_one_partition_is_there_for_all() -> None:
    clock, presence = Clock(), Presence()
    first, second = (EndpointTracker(["a:1"], clock, presence) for _ in range(2))
    first.answered("a:1")
    assert second.node_is_fresh("a:1")
    assert not second.is_fresh("a:1"), "whether it leads the other one is not known"
    clock.now += FRESH_S
    assert not second.node_is_fresh("a:1")
    first.answered("a:1")
    second.fell_silent("a:1")
    assert not first.node_is_fresh("a:1")


def test_a_leader_that_fell_silent_for_another_partition_is_looked_for_anew() -> None:
    presence = Presence()
    first, second = (EndpointTracker(["a:1", "b:1"], presence=presence) for _ in range(2))
    second.leader = "a:1"
    first.fell_silent("a:1")
    assert second.leader is None


def test_who_shares_knows_who_is_silent_and_asks_for_all() -> None:
    presence = Presence()
    first, second = (EndpointTracker(["a:1", "b:1"], presence=presence) for _ in range(2))
    first.fell_silent("a:1")
    first.refused("b:1")
    assert second.candidates() == ["b:1", "a:1"]
    with presence.asking("a:1") as asks, presence.asking("a:1") as asks_too, presence.asking("b:1") as asks_other:
        assert (asks, asks_too, asks_other) == (True, False, True)
    with presence.asking("a:1") as asks:
        assert asks
    second.answered("a:1")
    assert first.candidates() == ["a:1", "b:1"]
    with presence.asking("a:1") as asks, presence.asking("a:1") as asks_too:
        assert asks
        assert asks_too, "it answers, so nobody waits for long"


def test_few_look_for_leaders_at_a_time() -> None:
    presence = Presence()
    with contextlib.ExitStack() as others:
        for _ in range(SEARCHES_MAX):
            others.enter_context(presence.searching(time.monotonic()))
        with pytest.raises(UnavailableError, match="could not begin"), presence.searching(time.monotonic() + 0.01):
            pass
    with presence.searching(time.monotonic()):
        pass
