"""What the main thread shares with others is as it should be, wherever that is interrupted."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, as_completed

import pytest
from interrupting import Interrupted, Interruptions

from marble._core.threads import BriefLock, Condition, Semaphore, acquired, undisturbed
from marble.runtime import deadlines
from marble.runtime.threads import Event, Outcome, Thread

DEADLINE_S = 60.0


def everywhere(call: Callable[[], object], check: Callable[[], object]) -> None:
    """Interrupt `call` at each of its places, also those outside of marble; `check` must hold after each."""
    interruptions = Interruptions(within=__file__)
    while interruptions.next(call):
        assert check()
    assert interruptions.count


def is_free(lock: threading.Condition | threading.Lock | Semaphore) -> bool:
    with ThreadPoolExecutor(1) as other:
        return other.submit(lambda: lock.acquire(True, 0) and lock.release() is None).result()


@pytest.mark.parametrize("lock", [threading.Lock, threading.RLock])
def test_a_condition_is_not_left_locked(lock: Callable[[], threading.Lock]) -> None:
    changed = Condition(lock())

    def call() -> None:
        with changed:
            changed.wait_for(lambda: False, 0.001)
            changed.notify_all()

    everywhere(call, lambda: is_free(changed))


def test_nor_is_an_event_or_a_future() -> None:
    event, outcome = Event(), Outcome()
    everywhere(lambda: (event.wait(0.001), event.set(), event.clear()), lambda: is_free(event._cond))
    everywhere(lambda: (outcome.done(), outcome.add_done_callback(id)), lambda: is_free(outcome._condition))


def test_a_handler_that_notifies_behind_the_last_look_is_heard(monkeypatch: pytest.MonkeyPatch) -> None:
    changed, news = Condition(), []

    def is_interrupted() -> bool:
        found = bool(news)
        with changed:
            news.append("closed")
            changed.notify_all()
        return found

    monkeypatch.setattr(changed, "wait", lambda _: pytest.fail("it sleeps, and nobody will wake it"))
    with changed:
        assert changed.wait_for(is_interrupted)


@pytest.mark.parametrize("lock", [threading.Lock(), Semaphore(1)], ids=["lock", "semaphore"])
def test_what_was_acquired_is_released(lock: threading.Lock | Semaphore) -> None:
    def call() -> None:
        with acquired(lock, 0) as first, acquired(lock, 0.001) as second:
            assert (first, second) == (True, False)

    everywhere(call, lambda: is_free(lock))


def test_a_deadline_ends_with_its_block() -> None:
    def call() -> None:
        with deadlines.within(1):
            assert deadlines.left_s(DEADLINE_S) <= 1

    everywhere(call, lambda: deadlines.left_s(DEADLINE_S) == DEADLINE_S)


def test_a_notice_goes_to_who_still_waits() -> None:
    changed, waits = Condition(), threading.Event()
    with changed:
        assert not changed.wait(0.001)

    def wait() -> bool:
        with changed:
            waits.set()
            return changed.wait(DEADLINE_S)

    with ThreadPoolExecutor(1) as other:
        woken = other.submit(wait)
        assert waits.wait(DEADLINE_S)
        with changed:
            changed.notify()
        assert woken.result()


def test_a_handler_runs_after_what_is_undisturbed() -> None:
    steps = []

    @undisturbed
    def work() -> None:
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
        steps.extend(step for step in range(3))

    def interrupt(*_: object) -> None:
        raise Interrupted

    before = signal.signal(signal.SIGUSR1, interrupt)
    try:
        with pytest.raises(Interrupted):
            _ = work(), threading.Event().wait(DEADLINE_S)
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert steps == [0, 1, 2]


def test_its_error_is_its_caller_s() -> None:
    with pytest.raises(ZeroDivisionError):
        undisturbed(divmod)(1, 0)


def test_a_thread_has_begun_or_is_unknown() -> None:
    def call() -> None:
        Thread("interrupted", int).start()

    def ended() -> bool:
        for thread in threading.enumerate():
            if thread.name == "interrupted":
                thread.join(DEADLINE_S)  # Raises of one that is listed, and was never started.
        return all(thread.name != "interrupted" for thread in threading.enumerate())

    everywhere(call, ended)


def test_a_free_place_wakes_one_of_those_who_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """A thousand partitions may wait for one: all of them would be woken for each."""
    places, waits, count = Semaphore(0), threading.Semaphore(0), 20
    wait = places._changed.wait
    monkeypatch.setattr(places._changed, "wait", lambda timeout: waits.release() or wait(timeout))
    with ThreadPoolExecutor(count) as threads:
        got = [threads.submit(places.acquire, True, DEADLINE_S) for _ in range(count)]
        assert all(waits.acquire(timeout=DEADLINE_S) for _ in got)
        ended = as_completed(got, DEADLINE_S)
        for _ in got:
            places.release()
            assert next(ended).result()
    assert not waits.acquire(blocking=False)


def test_who_is_woken_for_a_place_and_interrupted_leaves_it_to_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    places, waits, faults = Semaphore(0), threading.Semaphore(0), [None, Interrupted()]
    wait = places._changed.wait

    def wait_or_fail(timeout: float) -> None:
        fault = faults.pop()
        waits.release()
        assert wait(timeout)
        if fault is not None:
            raise fault

    monkeypatch.setattr(places._changed, "wait", wait_or_fail)
    with ThreadPoolExecutor(2) as threads:
        got = []
        for _ in range(2):
            got.append(threads.submit(places.acquire, True, DEADLINE_S))
            assert waits.acquire(timeout=DEADLINE_S)
        places.release()
        assert isinstance(got[0].exception(), Interrupted)
        assert got[1].result()


def test_a_brief_lock_is_had_by_one_at_a_time_and_given_up_whole_by_who_waits() -> None:
    changed, counts, pause = Condition(BriefLock()), [0], threading.Event()

    def count(_: int) -> None:
        with changed:
            before = counts[0]
            with changed:
                changed.notify()
            pause.wait(1e-4)
            counts[0] = before + 1

    with ThreadPoolExecutor(8) as pool, changed, changed:
        pool.map(count, range(200))
        assert changed.wait_for(lambda: counts == [200], DEADLINE_S)
