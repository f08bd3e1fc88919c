"""Results come in the source's order, few at a time, and threads end with their reader."""

from __future__ import annotations

import itertools
import os
import threading
from collections.abc import Callable

import pytest

from marble.errors import UsageError
from marble.runtime.read_ahead import AHEAD_BYTES_MAX, READERS, THREAD_NAME, THREADS_MAX, ahead_within, read_ahead

DEADLINE_S = 30.0


def counting(end: int) -> Callable[[], int | None]:
    numbers = iter(range(end))
    return lambda: next(numbers, None)


def readers() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == THREAD_NAME]


def await_end(threads: list[threading.Thread]) -> None:
    for thread in threads:
        thread.join(DEADLINE_S)
        assert not thread.is_alive()


def test_results_come_in_the_order_of_the_source_whichever_is_ready_first() -> None:
    second_done = threading.Event()

    def work(number: int) -> int:
        if number == 0:
            assert second_done.wait(DEADLINE_S)
        if number == 1:
            second_done.set()
        return number * number

    assert list(read_ahead(counting(50), work, threads=2, ahead_max=3)) == [number * number for number in range(50)]


def test_no_more_than_so_many_items_are_on_their_way() -> None:
    taken = itertools.count()
    full = threading.Event()
    surplus = threading.Event()

    def take() -> int:
        number = next(taken)
        if number == 4:
            full.set()
        if number > 4:
            surplus.set()
        return number

    reading = read_ahead(take, lambda number: number, threads=3, ahead_max=4)
    assert next(reading) == 0
    # The reader has one, and four more are on their way.
    assert full.wait(DEADLINE_S)
    assert not surplus.is_set()
    threads = readers()
    reading.close()
    await_end(threads)
    assert next(taken) == 5


def test_large_results_are_few() -> None:
    assert [ahead_within(nbytes) for nbytes in (0, AHEAD_BYTES_MAX // 2, AHEAD_BYTES_MAX, 1 << 40)] == [
        2 * READERS,
        2,
        1,
        1,
    ]
    # One at a time does, too.
    assert list(read_ahead(counting(9), lambda number: number, threads=2, ahead_max=1)) == list(range(9))


def test_an_error_has_its_place() -> None:
    def work(number: int) -> int:
        if number == 5:
            raise ZeroDivisionError
        return number

    found: list[int] = []
    with pytest.raises(ZeroDivisionError):
        found.extend(read_ahead(counting(20), work, threads=2, ahead_max=8))
    assert found == [0, 1, 2, 3, 4]


def test_an_error_of_the_source_comes_behind_what_it_gave_and_ends_the_threads() -> None:
    numbers = iter(range(3))

    def take() -> int:
        number = next(numbers, None)
        if number is None:
            raise OSError("the disk")
        return number

    reading = read_ahead(take, lambda number: number, threads=2, ahead_max=8)
    assert [next(reading) for _ in range(3)] == [0, 1, 2]
    threads = readers()
    with pytest.raises(OSError, match="the disk"):
        next(reading)
    await_end(threads)


def test_a_reader_that_goes_away_takes_its_threads_along() -> None:
    reading = read_ahead(itertools.count().__next__, lambda number: number, threads=2, ahead_max=4)
    assert next(reading) == 0
    threads = readers()
    assert len(threads) == 2
    del reading
    await_end(threads)


def test_nothing_starts_before_it_is_asked_for() -> None:
    reading = read_ahead(counting(3), lambda number: number, threads=2, ahead_max=4)
    assert readers() == []
    assert list(reading) == [0, 1, 2]


def test_many_readers_have_a_limited_number_of_threads() -> None:
    many = [read_ahead(counting(20), lambda number: number, threads=2, ahead_max=2) for _ in range(THREADS_MAX)]
    assert [next(reading) for reading in many] == [0] * THREADS_MAX
    threads = readers()
    assert len(threads) <= THREADS_MAX
    assert all(list(reading) == list(range(1, 20)) for reading in many)
    await_end(threads)
    assert list(read_ahead(counting(3), lambda number: number, threads=2, ahead_max=2)) == [0, 1, 2]


def test_without_threads_the_reader_works_himself(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    assert list(read_ahead(counting(4), lambda number: -number, threads=2, ahead_max=4)) == [0, -1, -2, -3]


def test_the_reader_works_rather_than_wait() -> None:
    """Item 0 ends only when somebody has worked on item 1: with one thread, that is the reader."""
    second_done = threading.Event()
    workers: dict[int, threading.Thread] = {}

    def work(number: int) -> int:
        workers[number] = threading.current_thread()
        if number == 0:
            assert second_done.wait(DEADLINE_S)
        if number == 1:
            second_done.set()
        return number

    assert list(read_ahead(counting(9), work, at_once=work, threads=1, ahead_max=2)) == list(range(9))
    assert {workers[0], workers[1]} > {threading.current_thread()}


def test_what_nobody_has_begun_the_reader_may_do_in_steps() -> None:
    given = read_ahead(
        counting(5), lambda number: iter([number]), at_once=lambda number: iter([number]), threads=0, ahead_max=2
    )
    assert [number for steps in given for number in steps] == list(range(5))


def test_a_forked_child_gets_an_error_and_no_endless_wait() -> None:
    reading = read_ahead(itertools.count().__next__, lambda number: number, threads=2, ahead_max=4)
    assert next(reading) == 0
    child = os.fork()
    if child == 0:
        try:
            next(reading)
        except UsageError:
            os._exit(7)
        os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
    assert next(reading) == 1
