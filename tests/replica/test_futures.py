"""When a read that waits at the engine ends."""

from __future__ import annotations

from concurrent.futures import Future

import pytest

from marble.errors import UnavailableError
from marble.raft.messages import ReadState
from marble.replica.futures import ReadFutures, promise


def _promises(asked: list[int] | None = None) -> ReadFutures:
    asked = [] if asked is None else asked
    return ReadFutures(5.0, lambda request, lease: asked.append(request), 3)


def test_a_read_is_answered_when_its_index_is_applied_and_not_before() -> None:
    asked: list[int] = []
    pending = _promises(asked)
    first: Future[int] = promise()
    second: Future[int] = promise()
    pending.add_read(first, 0.0)
    pending.add_read(second, 0.0)
    pending.answered([ReadState(asked[0], 6), ReadState(asked[1], 7)], applied_index=6)
    assert first.result(0) == 6
    assert not second.done()
    pending.answered([], applied_index=9)
    assert second.result(0) == 9


def test_a_read_that_the_core_does_not_answer_is_asked_again_and_the_old_number_no_longer_counts() -> None:
    asked: list[int] = []
    pending = _promises(asked)
    future: Future[int] = promise()
    pending.add_read(future, 0.0)
    # The core dropped it: no index, so the question is repeated after its patience of three ticks.
    pending.answered([ReadState(asked[0], 0)], applied_index=5)
    for tick in range(1, 4):
        pending.expire(tick / 10)
        assert len(asked) == 1
    pending.expire(0.4)
    assert len(asked) == 2
    pending.answered([ReadState(asked[0], 4)], applied_index=5)
    assert not future.done()
    pending.answered([ReadState(asked[1], 5)], applied_index=5)
    assert future.result(0) == 5


def test_a_read_with_an_index_waits_for_it_and_is_not_asked_again() -> None:
    asked: list[int] = []
    pending = _promises(asked)
    future: Future[int] = promise()
    pending.add_read(future, 0.0)
    pending.answered([ReadState(asked[0], 8)], applied_index=5)
    for tick in range(1, 10):
        pending.expire(tick / 10)
    assert len(asked) == 1
    pending.answered([], applied_index=8)
    assert future.result(0) == 8


def test_a_read_that_nobody_confirms_in_time_may_be_retried() -> None:
    pending = _promises()
    future: Future[int] = promise()
    pending.add_read(future, 0.0)
    pending.expire(4.9)
    assert not future.done()
    pending.expire(5.0)
    assert isinstance(future.exception(0), UnavailableError)


def test_when_the_engine_ends_a_read_ends_as_the_engine_did() -> None:
    pending = _promises()
    read: Future[int] = promise()
    pending.add_read(read, 0.0)
    gone = UnavailableError("the node has stopped")
    pending.abandon(gone)
    assert read.exception(0) is gone


def test_a_read_that_no_leader_confirms_is_refused_before_its_deadline() -> None:
    pending = ReadFutures(5.0, lambda request, lease: None, 3, confirm_timeout_s=2.0)
    future: Future[int] = promise()
    pending.add_read(future, 100.0)
    pending.expire(101.9)
    assert not future.done()
    pending.expire(102.0)
    with pytest.raises(UnavailableError, match="ask another"):
        future.result(0)


def test_a_read_that_is_confirmed_and_not_applied_has_its_deadline() -> None:
    pending = ReadFutures(5.0, lambda request, lease: None, 3, confirm_timeout_s=2.0)
    future: Future[int] = promise()
    pending.add_read(future, 100.0)
    pending.answered([ReadState(1, 50)], applied_index=49)
    pending.expire(104.9)
    assert not future.done()
    pending.expire(105.0)
    with pytest.raises(UnavailableError, match="not applied"):
        future.result(0)


def test_who_has_known_no_leader_for_long_refuses_reads_at_once() -> None:
    asked: list[int] = []
    pending = ReadFutures(5.0, lambda request, lease: asked.append(request), 3, confirm_timeout_s=2.0)
    pending.led(False, 100.0)
    pending.led(False, 101.5)  # Another term, and still nobody.
    early: Future[int] = promise()
    pending.add_read(early, 101.9)
    assert not early.done()
    late: Future[int] = promise()
    pending.add_read(late, 102.0)
    with pytest.raises(UnavailableError, match="ask another"):
        late.result(0)
    pending.led(True, 102.1)
    again: Future[int] = promise()
    pending.add_read(again, 110.0)
    assert not again.done()
    assert len(asked) == 2
