"""A future that is made when somebody looks behaves as one that was there from the start."""

from __future__ import annotations

import asyncio
import concurrent.futures
import threading

import pytest

from marble.runtime.lazy_future import LazyFuture


def later(action: object, *arguments: object) -> threading.Thread:
    thread = threading.Timer(0.01, action, arguments)  # type: ignore[arg-type]
    thread.start()
    return thread


def test_it_gives_what_it_was_told_before_or_after_somebody_looked() -> None:
    early, late = LazyFuture(), LazyFuture()
    early.set_result(1)
    thread = later(late.set_result, 2)
    assert (early.result(), early.done(), early.exception()) == (1, True, None)
    assert late.result(10) == 2
    thread.join()


def test_it_raises_what_it_was_told() -> None:
    early, late = LazyFuture(), LazyFuture()
    early.set_exception(ValueError("early"))
    thread = later(late.set_exception, ValueError("late"))
    assert early.done()
    with pytest.raises(ValueError, match="early"):
        early.result()
    with pytest.raises(ValueError, match="late"):
        late.result(10)
    thread.join()


def test_it_cannot_be_cancelled_and_waits_no_longer_than_it_is_told_to() -> None:
    future = LazyFuture()
    assert not future.cancel()
    assert not future.done()
    with pytest.raises(TimeoutError):
        future.result(0.01)


def test_whoever_takes_futures_takes_it() -> None:
    futures = [LazyFuture() for _ in range(4)]
    called: list[int] = []
    futures[0].add_done_callback(lambda future: called.append(future.result()))
    thread = later(lambda: [future.set_result(i) for i, future in enumerate(futures)])
    done, waiting = concurrent.futures.wait(futures, 10)
    assert (done, waiting, called) == (set(futures), set(), [0])
    thread.join()

    async def awaited() -> int:
        future = LazyFuture()
        later(future.set_result, 7)
        return int(await asyncio.wrap_future(future))

    assert asyncio.run(awaited()) == 7


def test_it_ends_once_whoever_comes_first() -> None:
    for _ in range(300):
        future = LazyFuture()
        thread = threading.Thread(target=future.set_result, args=(1,))
        thread.start()
        assert future.exception(10) is None
        assert future.result() == 1
        thread.join()


def test_each_callback_is_called_once_and_in_order_whoever_is_first() -> None:
    for _ in range(300):
        future, called = LazyFuture(), list[int]()
        gate = threading.Barrier(2)

        def end(future: LazyFuture = future, gate: threading.Barrier = gate) -> None:
            gate.wait()
            future.set_result(1)

        thread = threading.Thread(target=end)
        thread.start()
        gate.wait()
        for number in range(3):
            future.add_done_callback(lambda done, number=number, called=called: called.append(number + done.result()))
        thread.join()
        assert called == [1, 2, 3]


def test_a_callback_that_fails_harms_nobody(caplog: pytest.LogCaptureFixture) -> None:
    future, called = LazyFuture(), list[object]()
    future.add_done_callback(lambda _: 1 / 0)
    future.add_done_callback(called.append)
    future.set_exception(ValueError("x"))
    assert called == [future]
    assert "division by zero" in caplog.text
    assert isinstance(future.exception(), ValueError)
    assert not future.cancelled()


def test_a_callback_that_is_added_twice_is_called_twice() -> None:
    future, called = LazyFuture(), []
    callback = called.append
    future.add_done_callback(callback)
    future.add_done_callback(callback)
    future.set_result(1)
    assert called == [future, future]
