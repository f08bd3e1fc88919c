"""Followers of changes go on elsewhere a few at a time."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from server.cluster import WAIT_S, eventually

from marble.client import turns as module
from marble.client.turns import TURNS_MAX, Turns
from marble.errors import UnavailableError
from marble.runtime.deadlines import within


@contextlib.contextmanager
def all_but_one() -> Iterator[Turns]:
    turns = Turns()
    with contextlib.ExitStack() as taken:
        for _ in range(TURNS_MAX - 1):
            taken.enter_context(turns.take(threading.Event(), 0))
        yield turns


def test_turns_come_in_the_order_of_asking_whether_or_not_those_before_fail() -> None:
    order = []

    def take(number: int) -> None:
        with turns.take(threading.Event(), WAIT_S):
            order.append(number)
            if number % 2:
                raise UnavailableError("no node answers")

    with all_but_one() as turns, ThreadPoolExecutor(8) as pool, turns.take(threading.Event(), 0):
        for number in range(8):
            pool.submit(take, number)
            eventually(lambda before=TURNS_MAX + number: len(turns._line._lines[""]) > before, "one more in the line")
        assert not order
    assert order == [*range(8)]


def test_who_gets_no_turn_in_time_leaves_the_line() -> None:
    with all_but_one() as turns:
        with turns.take(threading.Event(), 0), pytest.raises(UnavailableError, match="in time"):
            turns.take(threading.Event(), 0.01).__enter__()
        assert len(turns._line._lines[""]) == TURNS_MAX - 1


@pytest.mark.parametrize(("gets_through", "left_s"), [(True, 60), (False, 10)])
def test_time_counts_only_while_nobody_gets_through(
    monkeypatch: pytest.MonkeyPatch, gets_through: bool, left_s: float
) -> None:
    now = [0.0]
    monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now[0]))

    def take() -> float:
        with turns.take(threading.Event(), 60) as timeout_s:
            return timeout_s

    with all_but_one() as turns, ThreadPoolExecutor(1) as pool:
        with contextlib.suppress(UnavailableError), turns.take(threading.Event(), 0):
            waiting = pool.submit(take)
            eventually(lambda: len(turns._line._lines[""]) > TURNS_MAX, "one in the line")
            now[0] = 50
            if not gets_through:
                raise UnavailableError("no node answers")
        assert waiting.result(WAIT_S) == left_s


def test_who_has_little_time_left_is_told_what_another_found_out() -> None:
    turns = Turns()
    for left_s, found in ((600, "no leader"), (1, "no answer in time")):
        with within(left_s), pytest.raises(UnavailableError, match="no leader"), turns.take(threading.Event(), 600):
            raise UnavailableError(found)
