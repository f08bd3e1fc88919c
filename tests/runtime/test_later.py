"""Threads that begin after a while, unless somebody cancels them before."""

from __future__ import annotations

import queue
import threading
import time
from functools import partial

import pytest

from marble.runtime.later import LaterThreads
from marble.runtime.threads import Thread


def test_threads_begin_in_their_time_and_not_when_cancelled() -> None:
    later, begun = LaterThreads(), queue.Queue[str]()
    threads = {name: Thread(name, partial(begun.put, name)) for name in ("late", "early", "never")}
    since = time.monotonic()
    later.add(threads["late"], 0.2)
    later.add(threads["never"], 0.1)
    later.add(threads["early"], 0.01)  # The starter sleeps until a later moment, and is woken.
    assert later.cancel(threads["never"])
    assert [begun.get(timeout=10) for _ in range(2)] == ["early", "late"]
    assert time.monotonic() >= since + 0.2
    assert not later.cancel(threads["late"])


def test_who_cannot_begin_for_now_does_so_later(monkeypatch: pytest.MonkeyPatch) -> None:
    later, begun, tries = LaterThreads(), threading.Event(), []
    start = threading.Thread.start

    def fail_until_told(thread: threading.Thread) -> None:
        if thread.name == "wanted" and len(tries) < 2:
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", fail_until_told)
    later.add(Thread("wanted", begun.set), 0, lambda: tries.append(1))
    assert begun.wait(10)
    assert len(tries) == 2


def test_a_starter_that_could_not_begin_is_tried_again(monkeypatch: pytest.MonkeyPatch) -> None:
    later, begun = LaterThreads(), threading.Event()
    refused = Thread("refused", print)

    def refuse(_: threading.Thread) -> None:
        raise RuntimeError("refused")

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        with pytest.raises(RuntimeError, match="refused"):
            later.add(refused, 0)
    assert later.cancel(refused)
    later.add(Thread("wanted", begun.set), 0)
    assert begun.wait(10)


def test_a_call_is_due_when_it_was_asked_for_last_and_those_before_leave_nothing() -> None:
    later, called = LaterThreads(), threading.Event()
    for _ in range(10_000):
        later.call(called.set, 3600)
    assert len(later._times) < 300
    later.call(called.set, 0)
    assert called.wait(30)
    assert not later.cancel(called.set)
    assert not later._due
