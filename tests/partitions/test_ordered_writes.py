"""Writes of a node's own process into a partition whose leader changes all the time: in order, and each once."""

from __future__ import annotations

import random
import threading
from concurrent.futures import Future

import pyarrow as pa
import pytest
from server.test_without_threads import lacking

from marble.errors import MarbleError, NotLeaderError, OutcomeUnknownError, UnavailableError
from marble.replica.futures import OfferStream, promise
from marble.server.ordered_writes import Leading, OrderedWrites

WRITES = 300
DEADLINE_S = 30.0


def batch(number: int) -> pa.RecordBatch:
    return pa.record_batch({"n": [number]})


class Group:
    """A partition's log as its clients know it. What was offered here is decided in order, or refused from some write on."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.lock = threading.Lock()
        self.log: list[int] = []
        self.term = 1
        self.led = 1
        self.here: list[tuple[int, Future[int], OfferStream]] = []
        self.elsewhere: list[tuple[int, Future[int]]] = []
        self.sent_here = self.sent_elsewhere = 0

    def leading(self) -> Leading | None:
        return Leading(self.term, self.offer) if self.term else None

    def offer(self, rows: pa.RecordBatch, term: int, lane: OfferStream) -> Future[int]:
        future: Future[int] = promise()
        with self.lock:
            if self.random.random() < 0.02:
                raise UnavailableError("too much waits")
            self.sent_here += 1
            if lane.refusal is None and term != self.term:
                lane.refusal = NotLeaderError("over")
            elif lane.refusal is None and self.random.random() < 0.02:
                lane.refusal = UnavailableError("full")
            if lane.refusal is None:
                self.here.append((rows.column(0)[0].as_py(), future, lane))
                return future
        future.set_exception(lane.refusal)
        return future

    def send(self, rows: pa.RecordBatch) -> Future[int]:
        future: Future[int] = promise()
        with self.lock:
            self.sent_elsewhere += 1
            self.elsewhere.append((rows.column(0)[0].as_py(), future))
        return future

    def step(self) -> None:
        """Decide about some, and let somebody else lead now and then."""
        with self.lock:
            over = self.random.random() < 0.1
            done = self.random.randint(0, len(self.here))
            decided = [(future, self._commit(number)) for number, future, _ in self.here[:done]]
            refused = self.here[done:] if over else []
            self.here = [] if over else self.here[done:]
            count = self.random.randint(0, len(self.elsewhere))
            decided += [(future, self._commit(number)) for number, future in self.elsewhere[:count]]
            del self.elsewhere[:count]
            if over:
                self.led += 1
                self.term = self.random.choice([0, self.led])
        for future, index in decided:
            future.set_result(index)
        for _, future, _ in refused:
            future.set_exception(UnavailableError("another leader took over"))

    def _commit(self, number: int) -> int:
        self.log.append(number)
        return len(self.log)


@pytest.mark.parametrize("seed", range(8))
def test_all_take_effect_once_and_in_order(seed: int) -> None:
    group = Group(seed)
    writes = OrderedWrites(group.leading, group.send, DEADLINE_S)
    futures = []
    for number in range(WRITES):
        futures.append(writes.write(batch(number)))
        if group.random.random() < 0.3:
            group.step()
    pause = threading.Event()
    while not all(future.done() for future in futures):
        group.step()
        pause.wait(0.0005)
    assert group.log == list(range(WRITES))
    assert [future.result() for future in futures] == list(range(1, WRITES + 1))
    assert group.sent_here
    assert group.sent_elsewhere
    writes.stop(DEADLINE_S)


@pytest.mark.parametrize("error", [OutcomeUnknownError("nobody knows"), UnavailableError("nobody took it")])
def test_what_may_have_taken_effect_is_not_sent_again(error: MarbleError) -> None:
    sent: list[int] = []

    def send(rows: pa.RecordBatch) -> Future[int]:
        sent.append(rows.column(0)[0].as_py())
        future: Future[int] = promise()
        future.set_exception(error)
        return future

    here = isinstance(error, OutcomeUnknownError)
    leading = Leading(1, lambda rows, term, lane: send(rows)) if here else None
    writes = OrderedWrites(lambda: leading, send, DEADLINE_S)
    with pytest.raises(type(error)):
        writes.write(batch(7)).result(DEADLINE_S)
    assert sent == [7]
    writes.stop(DEADLINE_S)


def test_who_waits_when_the_server_stops_is_told() -> None:
    def offer(rows: pa.RecordBatch, term: int, lane: OfferStream) -> Future[int]:
        raise UnavailableError("the log is full")

    writes = OrderedWrites(lambda: Leading(1, offer), lambda rows: promise(), DEADLINE_S)
    future = writes.write(batch(1))
    writes.stop(DEADLINE_S)
    with pytest.raises(UnavailableError, match="the log is full"):
        future.result(DEADLINE_S)
    with pytest.raises(UnavailableError, match="the server has stopped"):
        writes.write(batch(2))


def test_a_fault_of_ours_is_told_and_ends_no_thread() -> None:
    ready: Future[int] = promise()
    ready.set_result(1)
    answers: list[BaseException | Future[int]] = [UnavailableError("not yet"), MemoryError("ours"), ready]

    def offer(rows: pa.RecordBatch, term: int, lane: OfferStream) -> Future[int]:
        answer = answers.pop(0)
        if isinstance(answer, BaseException):
            raise answer
        return answer

    writes = OrderedWrites(lambda: Leading(1, offer), lambda rows: promise(), DEADLINE_S)
    with pytest.raises(MemoryError, match="ours"):
        writes.write(batch(1)).result(DEADLINE_S)
    assert writes.write(batch(2)).result(DEADLINE_S) == 1
    writes.stop(DEADLINE_S)


def test_a_write_that_finds_no_thread_to_send_it_again_ends_and_holds_up_no_other() -> None:
    group = Group(0)
    writes = OrderedWrites(group.leading, group.send, DEADLINE_S)
    first = writes.write(batch(0))
    ((_, offered, _),), group.here, group.term = group.here, [], 0
    with lacking("marble-partition-writes"):
        with pytest.raises(UnavailableError, match="nothing was written"):
            writes.write(batch(1))
        offered.set_exception(UnavailableError("another leader took over"))
        assert isinstance(first.exception(0), UnavailableError)
    assert writes.is_settled
    writes.write(batch(2))
    assert [number for number, _ in group.elsewhere] == [2]


@pytest.mark.parametrize("answer", [7, NotLeaderError("over")], ids=["written", "refused"])
def test_a_write_whose_time_is_over_ends_once_and_is_not_sent_again(answer: int | Exception) -> None:
    group = Group(0)
    writes = OrderedWrites(group.leading, group.send, DEADLINE_S)
    first = writes.write(batch(0))
    deadline = writes.expire(0.0)
    second = writes.write(batch(1))
    (_, offered, _), (_, later, _) = group.here
    assert writes.expire(deadline) > deadline
    assert isinstance(first.exception(DEADLINE_S), OutcomeUnknownError)
    assert not second.done()
    (offered.set_result if isinstance(answer, int) else offered.set_exception)(answer)
    later.set_result(8)
    assert second.result(0) == 8
    assert isinstance(first.exception(0), OutcomeUnknownError)
    assert writes.is_settled
    assert (group.sent_here, group.sent_elsewhere) == (2, 0)


def test_who_writes_whoever_leads_is_not_told_that_this_node_does_not() -> None:
    group = Group(0)
    writes = OrderedWrites(group.leading, group.send, 0.0)
    written = writes.write(batch(0))
    group.here[0][1].set_exception(NotLeaderError("over"))
    assert isinstance(written.exception(DEADLINE_S), UnavailableError)
    writes.stop(DEADLINE_S)
