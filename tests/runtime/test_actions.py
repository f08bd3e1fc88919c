"""The engine's queue: in order, and nobody sleeps beside something to do."""

from __future__ import annotations

import queue
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from marble._core.threads import Actions, Reminder

WAIT_S = 60.0


def test_actions_and_reminders_come_in_order() -> None:
    actions, done = Actions(), []
    actions.reminded = done.append
    actions.put(lambda: done.append(1))
    Reminder(actions, 2)()
    actions.put(lambda: done.append(3))
    for _ in range(actions.qsize()):
        actions.get()()
    assert done == [1, 2, 3]
    with pytest.raises(queue.Empty):
        actions.get(0.01)


def test_who_waits_is_woken_each_time() -> None:
    def pass_on(own: Actions, other: Actions) -> None:
        passed = 0
        while passed < 5000:
            deadline = time.monotonic() + WAIT_S
            try:
                other.put(own.get(WAIT_S))
                passed += 1
            except queue.Empty:
                pass
            assert time.monotonic() < deadline

    one, two = Actions(), Actions()
    with ThreadPoolExecutor(1) as pool:
        passing = pool.submit(pass_on, two, one)
        one.put(lambda: None)
        pass_on(one, two)
        passing.result()
    assert (one.qsize(), two.qsize()) == (1, 0)
