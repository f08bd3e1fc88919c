"""Whom a step that has its turn keeps waiting, and whom not."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from unittest import mock

import pytest
from server.cluster import WAIT_S, eventually

from marble.database import sql_attempts
from marble.errors import ConditionError

OVERTAKEN = ConditionError("it was written")


class Busy:
    """A database in which a step has been overtaken. Its further attempts end as they are told."""

    timeout_s = None

    def __init__(self, pool: ThreadPoolExecutor) -> None:
        self.pool = pool
        self.outcomes: queue.Queue[int | Exception | None] = queue.Queue()
        self.outcomes.put(OVERTAKEN)
        self.begin(self._attempt)
        self.await_line(1)

    def _attempt(self) -> int | None:
        if isinstance(outcome := self.outcomes.get(), Exception):
            raise outcome
        return outcome

    def begin(self, step: Callable[[], int | None], row: str = "hot") -> Future[int | None]:
        return self.pool.submit(sql_attempts.attempted, self, step, row)

    def await_line(self, length: int) -> None:
        eventually(lambda: len(sql_attempts._lines._lines.get((id(self), "hot"), ())) == length, "the line")


@pytest.fixture
def busy(monkeypatch: pytest.MonkeyPatch) -> Iterator[Busy]:
    monkeypatch.setattr(sql_attempts, "STANDSTILL_S", 2 * WAIT_S)
    with ThreadPoolExecutor(3) as pool:
        made = Busy(pool)
        yield made
        made.outcomes.put(1)
    made.await_line(0)


def test_other_rows_and_other_databases_do_not_wait(busy: Busy) -> None:
    assert busy.begin(lambda: 7, "another").result(WAIT_S) == 7
    assert busy.pool.submit(sql_attempts.attempted, mock.Mock(timeout_s=None), lambda: 7, "hot").result(WAIT_S) == 7


def test_who_is_overtaken_lets_the_next_one_try(busy: Busy) -> None:
    second = busy.begin(lambda: 7)
    busy.await_line(2)
    busy.outcomes.put(OVERTAKEN)
    assert second.result(WAIT_S) == 7


def test_after_a_step_that_wrote_nothing_all_go_on_together(busy: Busy) -> None:
    together = threading.Barrier(2, timeout=WAIT_S)
    others = [busy.begin(together.wait) for _ in range(2)]
    busy.await_line(3)
    busy.outcomes.put(None)
    assert {each.result() for each in others} == {0, 1}


def test_a_step_that_hangs_is_passed(busy: Busy, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sql_attempts, "STANDSTILL_S", 0.01)
    assert busy.begin(lambda: 7).result(WAIT_S) == 7
