"""Small writes into a table with partitions: who goes out with whom, and what each is told."""

from __future__ import annotations

import contextlib
import threading
from collections import defaultdict
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from random import Random
from typing import Any

import pyarrow as pa
import pytest

from marble.database import write_gathering
from marble.database.write_gathering import Divided, WriteGathering
from marble.errors import MovedError, OutcomeUnknownError, UnavailableError, UsageError
from marble.runtime.deadlines import within

PARTITIONS = 4
WAIT_S = 30.0


def rows(*keys: int, size: int = 1) -> pa.RecordBatch:
    return pa.record_batch({"k": pa.array(keys, pa.int64()), "v": pa.array(["x" * size] * len(keys))})


def divide(batch: pa.RecordBatch) -> Divided:
    """Each key is in the partition of its remainder."""
    keys = batch.column("k").to_pylist()
    order = sorted(range(len(keys)), key=lambda row: keys[row] % PARTITIONS)
    places = {}
    for place, row in enumerate(order):
        first, _ = places.get(keys[row] % PARTITIONS, (place, 0))
        places[keys[row] % PARTITIONS] = first, place + 1
    return Divided(pa.array(order, pa.int64()), places)


class Partitions:
    """What was sent to each, and the futures that wait for an answer."""

    def __init__(self) -> None:
        self.sent: list[tuple[int, list[int], Future[int]]] = []
        self.came = threading.Condition()

    def send(self, number: int, batch: pa.RecordBatch) -> Future[int]:
        future: Future[int] = Future()
        with self.came:
            self.sent.append((number, batch.column("k").to_pylist(), future))
            self.came.notify_all()
        return future

    def wait_for(self, count: int) -> None:
        with self.came:
            assert self.came.wait_for(lambda: len(self.sent) >= count, WAIT_S)

    def answer(self, at: int, index: int) -> None:
        self.sent[at][2].set_result(index)


@pytest.fixture
def partitions() -> Partitions:
    return Partitions()


@pytest.fixture
def gathering(partitions: Partitions, monkeypatch: pytest.MonkeyPatch) -> Iterator[WriteGathering]:
    monkeypatch.setattr(write_gathering, "PATIENCE_S", WAIT_S)
    made = WriteGathering("t", 1, divide, partitions.send, 0.05)
    yield made
    made.close()


def test_a_thread_that_could_not_begin_is_tried_again(
    partitions: Partitions, gathering: WriteGathering, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_: threading.Thread) -> None:
        raise RuntimeError("refused")

    gathering.write(rows(0))
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        with pytest.raises(RuntimeError, match="refused"):
            gathering.write(rows(4))
    gathering.write(rows(8))
    partitions.answer(0, 1)
    partitions.wait_for(2)
    assert partitions.sent[1][1] == [8]


def test_what_comes_while_others_wait_goes_out_together(
    partitions: Partitions, gathering: WriteGathering, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(write_gathering, "ROUNDS_MAX", 1)
    first = gathering.write(rows(0))
    others = [gathering.write(rows(key)) for key in (1, 4, 8, 5)]
    assert [keys for _, keys, _ in partitions.sent] == [[0]]  # Nothing was under way.
    partitions.answer(0, 10)
    assert first.result(WAIT_S) == 10
    partitions.wait_for(3)
    assert [keys for _, keys, _ in partitions.sent[1:]] == [[4, 8], [1, 5]]
    partitions.answer(2, 12)
    partitions.answer(1, 11)
    assert [other.result(WAIT_S) for other in others] == [12, 11, 11, 12]


@pytest.mark.parametrize(("is_own", "touched", "waits"), [(False, 1, False), (False, 0, True), (True, 1, True)])
def test_only_what_another_thread_writes_elsewhere_may_be_overtaken(
    gathering: WriteGathering, monkeypatch: pytest.MonkeyPatch, is_own: bool, touched: int, waits: bool
) -> None:
    monkeypatch.setattr(write_gathering, "PATIENCE_S", 0.01)
    with ThreadPoolExecutor(1) as other:
        write = partial(gathering.write, rows(0))
        written = write() if is_own else other.submit(write).result(WAIT_S)
    with pytest.raises(UnavailableError, match="writes from before") if waits else contextlib.nullcontext():
        gathering.settle(lambda: {touched})
    assert not written.done()


def test_no_write_goes_out_under_the_much_earlier_deadline_of_another(
    partitions: Partitions, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(write_gathering, "PATIENCE_S", WAIT_S)
    gathering = WriteGathering("t", 1, divide, partitions.send, 4 * WAIT_S, lambda: None)
    gathering.write(rows(0))
    with within(WAIT_S):
        gathering.write(rows(4))
    for key in (8, 12):
        gathering.write(rows(key))
    for count in (1, 2, 3):
        partitions.wait_for(count)
        partitions.answer(count - 1, count)
    gathering.close()
    assert [keys for _, keys, _ in partitions.sent] == [[0], [4], [8, 12]]


def test_a_partition_that_does_not_answer_holds_up_no_other(
    partitions: Partitions, gathering: WriteGathering, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(write_gathering, "PATIENCE_S", 0.01)
    silent = [gathering.write(rows(0)) for _ in range(2 * write_gathering.ROUNDS_MAX)]
    heard = gathering.write(rows(1))
    with partitions.came:
        assert partitions.came.wait_for(lambda: partitions.sent[-1][0] == 1, WAIT_S)
    partitions.answer(-1, 7)
    assert heard.result(WAIT_S) == 7
    assert not any(future.done() for future in silent)


def test_only_those_hear_of_a_failure_whom_it_concerns(partitions: Partitions, gathering: WriteGathering) -> None:
    blocking = gathering.write(rows(0))
    waiting = [gathering.write(batch) for batch in (rows(0, 1), rows(1), rows(2))]
    partitions.answer(0, 1)
    assert blocking.result(WAIT_S) == 1
    answered = 1
    while not all(future.done() for future in waiting):
        partitions.wait_for(answered + 1)
        number, _, future = partitions.sent[answered]
        if number == 1:
            future.set_exception(UnavailableError("away"))
        else:
            future.set_result(answered + 1)
        answered += 1
    assert isinstance(waiting[0].exception(), OutcomeUnknownError)
    assert isinstance(waiting[1].exception(), UnavailableError)
    assert waiting[2].result() > 0


@pytest.mark.parametrize("seed", range(5))
def test_each_partition_gets_what_a_caller_writes_in_order(seed: int) -> None:
    random = Random(seed)
    sent: dict[int, list[int]] = defaultdict(list)
    answers: list[Future[int]] = []
    came = threading.Condition()

    def send(number: int, batch: pa.RecordBatch) -> Future[int]:
        future: Future[int] = Future()
        with came:
            sent[number] += batch.column("k").to_pylist()
            answers.append(future)
            came.notify_all()
        return future

    def answer() -> None:
        for index in range(1, 1_000_000):
            with came:
                came.wait_for(lambda: bool(answers))
                future = answers.pop(random.randrange(len(answers)))
            if future is end:
                return
            future.set_result(index)

    end: Future[int] = Future()
    thread = threading.Thread(target=answer, name="answers")
    thread.start()
    gathering = WriteGathering("t", 1, divide, send, WAIT_S)
    futures, key = [], 0
    for _ in range(500):
        count = random.choice((1, 1, 1, 2, 50))
        size = random.choice((1, 1, 1, write_gathering.SMALL_BYTES_MAX // count + 1))
        futures.append(gathering.write(rows(*range(key, key + count), size=size), alone=random.random() < 0.1))
        key += count
    gathering.close()
    assert all(future.result(WAIT_S) > 0 for future in futures)
    with came:
        answers.append(end)
        came.notify_all()
    thread.join(WAIT_S)
    assert dict(sent) == {number: list(range(number, key, PARTITIONS)) for number in range(PARTITIONS)}


def test_writes_that_may_share_no_entry_go_out_together_and_fail_alone(
    partitions: Partitions, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(write_gathering, "PATIENCE_S", WAIT_S)
    monkeypatch.setattr(write_gathering, "ROUNDS_MAX", 1)
    messages: list[set[int]] = []

    def together(numbers: Iterable[int]) -> contextlib.AbstractContextManager[None]:
        messages.append({*numbers})
        return contextlib.nullcontext()

    gathering = WriteGathering("t", 1, divide, partitions.send, WAIT_S, together=together, writes_per_entry=None)
    written = [gathering.write(rows(*keys)) for keys in ([3], [4, 8], [5, 12, 1], [4], [9])]
    partitions.answer(0, 1)
    partitions.wait_for(6)
    assert messages == [{3}, {0, 1}]
    assert [each[:2] for each in partitions.sent[1:]] == [(0, [4, 8]), (0, [12]), (0, [4]), (1, [5, 1]), (1, [9])]
    partitions.sent[1][2].set_exception(UsageError("a sum is too large"))
    for at in range(2, 6):
        partitions.answer(at, 10 + at)
    assert isinstance(written[1].exception(WAIT_S), UsageError)
    assert [each.result(WAIT_S) for each in written[2:]] == [14, 13, 15]
    gathering.close()


def test_who_finds_no_room_is_told_so(
    partitions: Partitions, gathering: WriteGathering, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(write_gathering, "WAITING_MAX", 2)
    monkeypatch.setattr(write_gathering, "ROUNDS_MAX", 1)
    kept = [gathering.write(rows(key)) for key in range(3)]
    with pytest.raises(UnavailableError, match="nothing was sent"):
        gathering.write(rows(3))
    partitions.answer(0, 1)
    partitions.wait_for(3)
    partitions.answer(1, 2)
    partitions.answer(2, 3)
    assert [future.result(WAIT_S) for future in kept] == [1, 2, 3]


def test_what_cannot_be_sent_is_told_at_once(gathering: WriteGathering, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: Any) -> Future[int]:
        raise UnavailableError("full")

    monkeypatch.setattr(gathering, "_send", refuse)
    with pytest.raises(UnavailableError, match="full"):
        gathering.write(rows(0))
    future = gathering.write(rows(0, 1))  # Some partition might have taken it.
    assert isinstance(future.exception(WAIT_S), UnavailableError)
    gathering.close()
    with pytest.raises(UsageError, match="closed"):
        gathering.write(rows(0))


@pytest.mark.parametrize("fault", ["divide", "send"])
def test_a_fault_of_ours_is_told_and_ends_no_thread(
    partitions: Partitions, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    failing: list[bool] = []

    def meet(what: str) -> None:
        if fault == what and failing:
            raise MemoryError(failing.pop())

    def send(number: int, batch: pa.RecordBatch) -> Future[int]:
        meet("send")
        return partitions.send(number, batch)

    monkeypatch.setattr(write_gathering, "ROUNDS_MAX", 1)
    gathering = WriteGathering("t", 1, lambda batch: (meet("divide"), divide(batch))[1], send, WAIT_S)
    gathering.write(rows(0))
    failing.append(True)
    waiting = gathering.write(rows(1))
    partitions.answer(0, 1)
    with pytest.raises(MemoryError):
        waiting.result(WAIT_S)
    gathering.write(rows(2))
    partitions.wait_for(2)
    gathering.close()


def moving(partitions: Partitions, renewed: list[int], timeout_s: float = WAIT_S) -> WriteGathering:
    """Of a table whose keys may move; `renewed` gets an item whenever it is looked where they are."""
    return WriteGathering("t", 1, divide, partitions.send, timeout_s, lambda: renewed.append(len(partitions.sent)))


def test_what_was_refused_goes_out_again_before_all_that_came_later() -> None:
    partitions, renewed = Partitions(), list[int]()
    gathering = moving(partitions, renewed)
    first = gathering.write(rows(0, 1))
    later = [gathering.write(rows(0)), gathering.write(rows(5))]
    partitions.wait_for(2)
    assert [(number, keys) for number, keys, _ in partitions.sent] == [(0, [0]), (1, [1])]
    partitions.answer(1, 7)
    partitions.sent[0][2].set_exception(MovedError("elsewhere"))
    partitions.wait_for(3)
    assert renewed == [2], "it is looked before anything goes out"
    assert partitions.sent[2][:2] == (0, [0, 0]), "and what was refused is the first in its message"
    assert not first.done()
    for at in range(2, 4):
        partitions.wait_for(at + 1)
        partitions.answer(at, 8 + at)
    assert first.result(WAIT_S) == 10
    assert [each.result(WAIT_S) for each in later] == [10, 11]
    gathering.close()


def test_nothing_is_written_before_the_rows_are_that_were_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """One partition refuses its rows, and they are about to go out again when what another one has answered is heard."""
    partitions, heard, done = Partitions(), threading.Event(), list[bool]()
    answering = threading.Thread(target=lambda: partitions.answer(1, 7))
    ended = WriteGathering._part_ended

    def slowly_ended(gathering: WriteGathering, round_: write_gathering._Round) -> None:
        ended(gathering, round_)
        if threading.current_thread() is answering:
            assert heard.wait(WAIT_S)

    def renew() -> None:
        heard.set()
        answering.join(WAIT_S)
        done.append(write.done())

    monkeypatch.setattr(WriteGathering, "_part_ended", slowly_ended)
    gathering = WriteGathering("t", 1, divide, partitions.send, WAIT_S, renew)
    write = gathering.write(rows(0, 1))
    partitions.sent[0][2].set_exception(MovedError("elsewhere"))
    answering.start()
    partitions.wait_for(3)
    assert done == [False]
    assert not write.done()
    partitions.answer(2, 9)
    assert write.result(WAIT_S) == 9
    gathering.close()


def test_keys_that_move_for_too_long_are_given_up() -> None:
    partitions = Partitions()
    gathering = moving(partitions, [], 0.05)
    write = gathering.write(rows(0))
    for at in range(100):
        partitions.wait_for(at + 1)
        partitions.sent[at][2].set_exception(MovedError("elsewhere"))
        if write.done():
            break
        threading.Event().wait(0.01)
    with pytest.raises(UnavailableError, match="elsewhere: nothing was done; retry later"):
        write.result(0)
    gathering.close()


def test_what_is_refused_while_it_closes_goes_out_again() -> None:
    partitions = Partitions()
    gathering = moving(partitions, [])
    writes = [gathering.write(rows(0)), gathering.write(rows(4))]
    closing = threading.Thread(target=gathering.close)
    closing.start()
    partitions.sent[0][2].set_exception(MovedError("elsewhere"))
    partitions.wait_for(2)
    assert partitions.sent[1][:2] == (0, [0, 4])
    partitions.answer(1, 3)
    assert [each.result(WAIT_S) for each in writes] == [3, 3]
    closing.join(WAIT_S)
    assert not closing.is_alive()


def test_a_signals_handler_closes_in_the_middle_of_a_write(partitions: Partitions) -> None:
    def send(number: int, batch: pa.RecordBatch) -> Future[int]:
        if not partitions.sent:
            gathering.write(rows(2))  # So there is a thread, which waits for this one.
            gathering.close()
        return partitions.send(number, batch)

    gathering = WriteGathering("t", 1, divide, send, WAIT_S)
    gathering.write(rows(1))
    gathering.close()
    assert [keys for _, keys, _ in partitions.sent] == [[1], [2]]


def test_what_has_waited_beyond_its_time_is_not_tried(partitions: Partitions) -> None:
    """Each attempt takes a while where no node answers, and they are made one after the other."""
    gathering = moving(partitions, [])
    gathering.write(rows(0))
    with within(0):
        late = [gathering.write(rows(0, 1), alone=True) for _ in range(3)]
    in_time = gathering.write(rows(2))
    partitions.sent[0][2].set_exception(OutcomeUnknownError("no answer"))
    partitions.wait_for(2)
    assert partitions.sent[1][:2] == (2, [2])
    assert [type(each.exception(WAIT_S)) for each in late] == [UnavailableError] * 3
    partitions.answer(1, 7)
    assert in_time.result(WAIT_S) == 7
    gathering.close()
