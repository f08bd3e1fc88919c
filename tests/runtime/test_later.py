"""Threads that begin after a while, unless somebody cancels them before."""

from __future__ import annotations

import queue
import threading
import time

import pytest

from marble.runtime.later import LaterThreads


def test_threads_begin_in_their_time_and_not_when_cancelled() -> None:
    later, begun = LaterThreads(), queue.Queue[str]()
    threads = {name: threading.Thread(target=begun.put, args=(name,)) for name in ("late", "early", "never")}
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
    thread = threading.Thread(target=begun.set)
    start = thread.start

    def fail_once() -> None:
        tries.append(1)
        if len(tries) == 1:
            raise RuntimeError("can't start new thread")
        start()

    monkeypatch.setattr(thread, "start", fail_once)
    later.add(thread, 0)
    assert begun.wait(10)
    assert len(tries) == 2


def test_a_starter_that_could_not_begin_is_tried_again(monkeypatch: pytest.MonkeyPatch) -> None:
    later, begun = LaterThreads(), threading.Event()
    refused = threading.Thread(target=print)

    def refuse(_: threading.Thread) -> None:
        raise RuntimeError("refused")

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        with pytest.raises(RuntimeError, match="refused"):
            later.add(refused, 0)
    assert later.cancel(refused)
    later.add(threading.Thread(target=begun.set), 0)
    assert begun.wait(10)
