"""The first write into a partition opens a stream: so many go out at a time that no node is buried under them."""

from __future__ import annotations

import threading
from concurrent.futures import Future
from dataclasses import replace
from typing import Any, cast

import pyarrow as pa

from marble.database.read_arguments import Backend
from marble.database.first_writes import THREADS_MAX, UNDER_WAY_MAX, FirstWrites, Send
from marble.database.partitions import Partitions
from marble.errors import UnavailableError
from marble.model.partitioning import Partitioning
from marble.model.schema import TableInfo
from marble.placement.plan import place
from marble.runtime.deadlines import left_s, within

COUNT = 3 * UNDER_WAY_MAX
VOTERS = place("t", COUNT, 1, (1,))
SCHEMA = pa.schema([pa.field("k", pa.int64(), nullable=False)])
TABLE = TableInfo(1, "t", SCHEMA, ("k",), partitioning=Partitioning(("k",), VOTERS, VOTERS, 1))
ROWS = pa.record_batch([pa.array(range(50 * COUNT), pa.int64())], schema=SCHEMA)


class Nodes:
    """All partitions, whose writes end when the test says so."""

    def __init__(self) -> None:
        self.under_way: list[Future[int]] = []
        self.changed = threading.Condition()

    def create_partitioned(self, *_: Any) -> TableInfo:
        raise AssertionError("the table is there")

    def partition(self, table: TableInfo, number: int) -> Nodes:
        return self

    def find(self, name: str) -> TableInfo:
        return replace(TABLE, partitioning=None)

    def write(self, table: TableInfo, batch: pa.RecordBatch) -> Future[int]:
        answer: Future[int] = Future()
        with self.changed:
            self.under_way.append(answer)
            self.changed.notify_all()
        return answer

    def answer(self, count: int) -> None:
        """End `count` writes, when so many are under way."""
        with self.changed:
            assert self.changed.wait_for(lambda: len(self.under_way) >= count, 10)
            ended, self.under_way = self.under_way[:count], self.under_way[count:]
        for answer in ended:
            answer.set_result(1)


def test_nothing_goes_out_at_once_while_a_write_waits() -> None:
    """It waits if its caller has looked a moment before the first one left, or if the table was altered."""
    first_writes, where, found = FirstWrites(10), (1, 0), threading.Event()
    written: Future[int] = Future()
    written.set_result(1)

    def find() -> Send:
        assert found.wait(10)
        return lambda rows: written

    for _ in range(2):
        found.clear()
        waiting = first_writes.write(where, ROWS, find)
        assert not first_writes.has_been(where)
        found.set()
        assert waiting.result(10) == 1
        first_writes.close()
        assert first_writes.has_been(where)


def test_few_streams_open_at_a_time_and_then_all_are_written_at_once() -> None:
    nodes = Nodes()
    partitions = Partitions(cast(Backend, nodes))
    caller = threading.Thread(target=lambda: partitions.write(TABLE, ROWS).result(10))
    caller.start()
    for _ in range(3):
        with nodes.changed:
            assert nodes.changed.wait_for(lambda: len(nodes.under_way) == UNDER_WAY_MAX, 10)
            assert not nodes.changed.wait_for(lambda: len(nodes.under_way) > UNDER_WAY_MAX, 0.05)
        nodes.answer(UNDER_WAY_MAX)
    caller.join(10)
    assert not caller.is_alive()
    later = partitions.write(TABLE, ROWS)
    nodes.answer(COUNT)
    assert later.result(10) == 1


def test_those_that_get_no_answer_hold_up_the_others_once() -> None:
    """Else a write into hundreds of partitions that are away would take minutes to go out, whatever its deadline."""
    nodes = Nodes()
    partitions = Partitions(cast(Backend, nodes))
    caller = threading.Thread(target=lambda: partitions.write(TABLE, ROWS).result(10))
    caller.start()
    nodes.answer(COUNT)
    caller.join(10)
    assert not caller.is_alive()


def test_nor_do_those_that_are_not_found_take_all_threads() -> None:
    first_writes, back = FirstWrites(60), threading.Event()
    written: Future[int] = Future()
    written.set_result(1)

    def find_away() -> Send:
        if not back.wait(left_s(60)):
            raise UnavailableError("nobody has it")
        return lambda rows: written

    away = [first_writes.write((1, number), ROWS, find_away) for number in range(THREADS_MAX)]
    assert first_writes.write((2, 0), ROWS, lambda: lambda rows: written).result(30) == 1
    assert not any(each.done() for each in away)
    back.set()
    assert {each.result(30) for each in away} == {1}
    first_writes.close()


def test_nobody_searches_for_a_write_that_has_waited_beyond_its_time() -> None:
    """Each search takes a while where no node answers, and they are made one after the other."""
    first_writes, all_wait, searches = FirstWrites(60), threading.Event(), []

    def find() -> Send:
        assert all_wait.wait(30)
        searches.append(left_s(60))
        raise UnavailableError("no node answers")

    with within(0):
        late = [first_writes.write((1, 0), ROWS, find) for _ in range(100)]
    in_time = first_writes.write((1, 0), ROWS, find)
    all_wait.set()
    assert {type(each.exception(30)) for each in (*late, in_time)} == {UnavailableError}
    assert [bool(each) for each in searches] == [False, False, True]
    first_writes.close()
