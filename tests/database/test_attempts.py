"""Which transactions wait for one that is retried after a conflict, and when retries end."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor

import pyarrow as pa
import pytest
from server.cluster import WAIT_S, eventually

import marble
from marble.database import attempts

SCHEMA = pa.schema([("id", pa.string()), ("n", pa.int64())])


class Busy:
    """A database in which a transaction on the row "hot" has had a conflict. Its further attempts end as they are told."""

    def __init__(self, db: marble.Database, pool: ThreadPoolExecutor) -> None:
        self.db, self.pool = db, pool
        self.table = db.create_table("t", SCHEMA, ["id"])
        self.table.write({"id": "hot", "n": 0})
        self.outcomes: queue.Queue[str] = queue.Queue()
        self.outcomes.put("conflict")
        self.begin(self._attempt)
        self.await_queue(1)

    def _attempt(self) -> None:
        outcome = self.outcomes.get()
        if outcome == "conflict":
            self.pool.submit(self.table.write, {"id": "hot", "n": 1}).result()
        if outcome != "read":
            self.table.write({"id": "hot", "n": 2})

    def begin(self, act: Callable[[], object], row: str = "hot") -> Future[object]:
        return self.pool.submit(self.db.transact, lambda t: (t.get("t", row), act())[1])

    def await_queue(self, length: int) -> None:
        eventually(lambda: sum(map(len, [*attempts._queues._lines.values()])) == length, "the queue")


@pytest.fixture
def busy(monkeypatch: pytest.MonkeyPatch) -> Iterator[Busy]:
    monkeypatch.setattr(attempts, "STANDSTILL_S", 2 * WAIT_S)
    with marble.open(":memory:") as db, ThreadPoolExecutor(4) as pool:
        made = Busy(db, pool)
        yield made
        made.outcomes.put("read")
    made.await_queue(0)


def test_other_rows_and_other_databases_do_not_wait(busy: Busy) -> None:
    assert busy.begin(lambda: 7, "another").result(WAIT_S) == 7
    with marble.open(":memory:") as other:
        other.create_table("t", SCHEMA, ["id"])
        assert busy.pool.submit(other.transact, lambda t: t.get("t", "hot")).result(WAIT_S) is None


def test_after_another_conflict_the_next_one_tries(busy: Busy) -> None:
    second = busy.begin(lambda: 7)
    busy.await_queue(2)
    busy.outcomes.put("conflict")
    assert second.result(WAIT_S) == 7


def test_after_one_that_wrote_nothing_all_go_on_together(busy: Busy) -> None:
    together = threading.Barrier(2, timeout=WAIT_S)
    others = [busy.begin(together.wait) for _ in range(2)]
    busy.await_queue(3)
    busy.outcomes.put("read")
    assert {each.result() for each in others} == {0, 1}


def test_one_that_hangs_is_passed(busy: Busy, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attempts, "STANDSTILL_S", 0.01)
    assert busy.begin(lambda: 7).result(WAIT_S) == 7


def test_attempts_end_with_the_timeout() -> None:
    with marble.open(":memory:") as db, ThreadPoolExecutor(1) as other:
        table = db.create_table("t", SCHEMA, ["id"])
        table.write({"id": "hot", "n": 0})

        def overtaken(t: marble.Transaction) -> None:
            t.get(table, "hot")
            other.submit(table.write, {"id": "hot", "n": 1}).result()
            t.write(table, {"id": "hot", "n": 2})

        with pytest.raises(marble.ConditionError, match=r"all \d+ attempts conflicted") as caught:
            db.transact(overtaken, timeout_s=0.05)
        assert (caught.value.is_conflict, caught.value.row) == (True, {"id": "hot", "n": 1})
        assert table.get("hot") == {"id": "hot", "n": 1}
