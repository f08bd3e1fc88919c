"""Calls that are made after a while, unless somebody cancels them before."""

from __future__ import annotations

import queue
import threading
import time
from functools import partial

import pytest

from marble.runtime.later import LaterCalls


def test_calls_come_in_their_time_and_not_when_cancelled() -> None:
    later, begun = LaterCalls(), queue.Queue[str]()
    calls = {name: partial(begun.put, name) for name in ("late", "early", "never")}
    since = time.monotonic()
    with later._changed:
        later.call(calls["never"], 0.1)
        later.call(calls["late"], 0.2)
        assert later.cancel(calls["never"])
    later.call(calls["early"], since + 0.01 - time.monotonic())  # The thread sleeps until a later moment, and is woken.
    assert [begun.get(timeout=10) for _ in range(2)] == ["early", "late"]
    assert time.monotonic() >= since + 0.2
    assert not later.cancel(calls["late"])


def test_a_thread_that_could_not_begin_is_tried_again(monkeypatch: pytest.MonkeyPatch) -> None:
    later, called = LaterCalls(), threading.Event()

    def refuse(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr("marble.runtime.threads.WAIT_S", 0)
        patch.setattr(threading.Thread, "start", refuse)
        assert not later.call(called.set, 0)
        with pytest.raises(RuntimeError, match="raise the limit on threads"):
            later.call(print, 0, surely=True)
    assert later.cancel(print)
    assert later.call(list, 0)
    assert called.wait(10)


def test_a_call_is_due_when_it_was_asked_for_last_and_those_before_leave_nothing() -> None:
    later, called = LaterCalls(), threading.Event()
    for _ in range(10_000):
        later.call(called.set, 3600)
    assert len(later._times) < 300
    later.call(called.set, 0)
    assert called.wait(30)
    assert not later.cancel(called.set)
    assert not later._due
