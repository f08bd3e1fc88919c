"""Threads that do jobs: as many as are needed, and none for ever."""

from __future__ import annotations

import threading

import pytest
from interrupting import Interruptions

from marble.errors import UsageError
from marble.runtime.pool import Pool

DEADLINE_S = 60.0


def threads_of(name: str) -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == name]


def test_jobs_run_beside_each_other_on_so_many_threads_at_most() -> None:
    pool, together = Pool("beside", 3), threading.Barrier(3, timeout=DEADLINE_S)
    assert pool.each(lambda number: (together.wait(), number)[1], range(9)) == [*range(9)]
    assert len(threads_of("beside")) == 3
    pool.end()
    pool.join()
    assert threads_of("beside") == []
    assert isinstance(pool.submit(int).exception(), UsageError)


def test_idle_threads_that_have_not_woken_yet_count_as_busy() -> None:
    for _ in range(20):
        pool = Pool("waking", 3)
        for count in (2, 3):
            together = threading.Barrier(count, timeout=DEADLINE_S)
            met = [pool.submit(together.wait) for _ in range(count)]
            assert sorted(each.result() for each in met) == [*range(count)]
        pool.end()
        pool.join()


def test_who_finds_all_threads_hung_does_his_jobs_himself() -> None:
    pool, freed = Pool("hung"), threading.Event()
    hung = pool.submit(lambda: freed.wait(DEADLINE_S))
    assert pool.each(lambda number: (number, threading.get_ident()), range(3)) == [
        (n, threading.get_ident()) for n in range(3)
    ]
    freed.set()
    assert hung.result(DEADLINE_S)
    pool.end()
    pool.join()


def test_after_an_error_no_more_jobs_begin(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("marble.runtime.pool.PATIENCE_S", DEADLINE_S)
    pool, begun, told = Pool("failing"), [], threading.Event()

    def act(number: int) -> None:
        begun.append(number)
        assert number
        assert told.wait(DEADLINE_S)

    with pytest.raises(AssertionError):
        pool.each(act, range(5))
    told.set()
    pool.end()
    pool.join()
    assert begun in ([0], [0, 1])


def test_the_threads_of_a_pool_that_nobody_has_end() -> None:
    pool = Pool("forgotten", 2)
    assert pool.each(abs, [-1, -2]) == [1, 2]
    threads = threads_of("forgotten")
    del pool
    for thread in threads:
        thread.join(DEADLINE_S)
    assert threads_of("forgotten") == []


def test_who_is_interrupted_leaves_it_working() -> None:
    interruptions = Interruptions()
    while True:
        pool = Pool("left", 2)
        interrupted = interruptions.next(lambda pool=pool: pool.each(abs, [-1, -2]))
        assert pool.submit(int).result(DEADLINE_S) == 0
        pool.end()
        for thread in threads_of("left"):
            thread.join(DEADLINE_S)
        assert threads_of("left") == []
        if interrupted is None:
            break
    assert interruptions.count > 10


def test_threads_end_when_they_are_idle_and_others_begin(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("marble.runtime.pool.IDLE_S", 0.0001)
    pool = Pool("marble-idle", 2)
    for _ in range(500):  # Some come just while a thread ends.
        thread = pool.submit(threading.current_thread).result(60)
    thread.join(60)
    assert not thread.is_alive()
    assert pool.submit(lambda: 7).result(60) == 7
    pool.end()
    pool.join()
