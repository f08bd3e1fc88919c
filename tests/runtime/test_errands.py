"""Many blocking calls on few threads."""

from __future__ import annotations

import threading
from functools import partial

import pytest

from marble.runtime.errands import WIDTH, Errands
from marble.runtime.threads import LACKING

WAIT_S = 30.0


def test_subjects_that_hang_have_so_many_threads_and_hold_up_no_other() -> None:
    errands, begun, go_on = Errands("hanging"), threading.Semaphore(0), threading.Event()

    def hang() -> bool:
        begun.release()
        return go_on.wait(WAIT_S)

    hanging = [errands.submit(subject, 0, hang) for subject in "ab" for _ in range(5 * WIDTH)]
    assert all(begun.acquire(timeout=WAIT_S) for _ in range(2 * WIDTH))
    assert errands.submit("c", 1, lambda: 7).result(WAIT_S) == 7
    assert sum(each.running() for each in hanging) == 2 * WIDTH
    go_on.set()
    assert all(each.result(WAIT_S) for each in hanging)
    errands.join()
    assert not errands._lines
    assert "hanging" not in [thread.name for thread in threading.enumerate()]


def test_the_lowest_rank_goes_first_and_what_was_cancelled_never(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("marble.runtime.errands.WIDTH", 1)
    errands, go_on, done = Errands("errand"), threading.Event(), []
    errands.submit("a", 0, partial(go_on.wait, WAIT_S))
    futures = {rank: errands.submit("a", rank, partial(done.append, rank)) for rank in (4, 2, 1, 3)}
    assert futures[2].cancel()
    go_on.set()
    futures[4].result(WAIT_S)
    assert done == [1, 3, 4]


def test_what_finds_no_thread_for_now_is_done_later(monkeypatch: pytest.MonkeyPatch) -> None:
    start, refused = threading.Thread.start, []

    def refuse_thrice(thread: threading.Thread) -> None:
        if thread.name == "errand" and len(refused) < 3:
            refused.append(thread)
            raise RuntimeError(LACKING)
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", refuse_thrice)
    assert Errands("errand").submit("a", 0, lambda: len(refused)).result(WAIT_S) == 3


def test_who_brings_an_errand_waits_for_no_start(monkeypatch: pytest.MonkeyPatch) -> None:
    start, brought = threading.Thread.start, threading.Event()
    monkeypatch.setattr(threading.Thread, "start", lambda it: (it.name == "slow" and brought.wait(WAIT_S), start(it)))
    done = Errands("slow").submit("a", 0, brought.is_set)
    assert "slow" not in [thread.name for thread in threading.enumerate()]
    brought.set()
    assert done.result(WAIT_S)
