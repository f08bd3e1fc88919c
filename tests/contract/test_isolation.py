"""The anomalies of Hermitage (Kleppmann), under the names of Adya's thesis. Each is prevented, mostly by a conflict at the commit."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pytest

import marble
from contract.support import WAIT_S, Create, rows

SCHEMA = pa.schema([("id", pa.string()), ("value", pa.int64())])
A, B, C, D = "pen", "mug", "ink", "cup"


class Session:
    """An open transaction on a thread of its own."""

    def __init__(self, db: marble.Database, table: marble.Table, thread: ThreadPoolExecutor) -> None:
        self._table, self._thread = table, thread
        self._block = db.transaction()
        self._do(self._block.__enter__)

    def _do(self, call: Callable[..., Any], *args: Any) -> Any:
        return self._thread.submit(call, *args).result(WAIT_S)

    def get(self, key: str) -> int:
        return self._do(self._table.get, key)["value"]

    def find(self, condition: pc.Expression) -> list[str]:
        return [row["id"] for row in self._do(rows, self._table, None, condition)]

    def put(self, key: str, value: int) -> None:
        self._do(self._table.write, {"id": key, "value": value})

    def abort(self) -> None:
        self._do(self._block.__exit__, KeyError, KeyError(), None)

    def commits(self) -> bool:
        try:
            self._do(self._block.__exit__, None, None, None)
        except marble.ConditionError as error:
            if not error.is_conflict:
                raise
            return False
        return True


@pytest.fixture
def table(create: Create) -> marble.Table:
    table = create(SCHEMA, ["id"])
    assert not table.partitions or table.partition_of(A) != table.partition_of(B)
    table.write([{"id": A, "value": 10}, {"id": B, "value": 20}])
    return table


@pytest.fixture
def begin(db: marble.Database, table: marble.Table) -> Iterator[Callable[[], Session]]:
    with ExitStack() as threads:
        yield lambda: Session(db, table, threads.enter_context(ThreadPoolExecutor(1)))


def state(table: marble.Table) -> dict[str, int]:
    return {row["id"]: row["value"] for row in rows(table)}


def test_g0_writes_do_not_interleave(begin: Callable[[], Session], table: marble.Table) -> None:
    one, two = begin(), begin()
    one.put(A, 11)
    two.put(A, 12)
    one.put(B, 21)
    assert one.commits()
    assert state(table) == {A: 11, B: 21}
    two.put(B, 22)
    assert two.commits()
    assert state(table) == {A: 12, B: 22}


def test_g1a_aborted_writes_are_never_read(begin: Callable[[], Session]) -> None:
    one, two = begin(), begin()
    one.put(A, 101)
    assert two.get(A) == 10
    one.abort()
    assert two.get(A) == 10
    assert two.commits()


def test_g1b_intermediate_values_are_never_read(begin: Callable[[], Session], table: marble.Table) -> None:
    one, two = begin(), begin()
    one.put(A, 101)
    assert two.get(A) == 10
    assert two.commits()
    one.put(A, 11)
    assert one.commits()
    assert state(table)[A] == 11


def test_g1c_information_does_not_flow_in_a_circle(begin: Callable[[], Session], table: marble.Table) -> None:
    one, two = begin(), begin()
    one.put(A, 11)
    two.put(B, 22)
    assert (one.get(B), two.get(A)) == (20, 10)
    assert (one.commits(), two.commits()) == (True, False)
    assert state(table) == {A: 11, B: 20}


def test_otv_an_observed_transaction_does_not_vanish(begin: Callable[[], Session]) -> None:
    one, two, three = begin(), begin(), begin()
    one.put(A, 11)
    one.put(B, 19)
    two.put(A, 12)
    assert one.commits()
    assert three.get(A) == 11
    two.put(B, 18)
    assert three.get(B) == 19
    assert two.commits()
    assert three.get(B) != 20
    assert not three.commits()


def test_pmp_a_predicate_does_not_gain_rows(begin: Callable[[], Session]) -> None:
    one, two = begin(), begin()
    assert one.find(pc.field("value") == 30) == []
    two.put(C, 30)
    assert two.commits()
    one.find(pc.field("value") >= 30)
    assert not one.commits()


def test_p4_no_update_is_lost(begin: Callable[[], Session], table: marble.Table) -> None:
    one, two = begin(), begin()
    one.put(A, one.get(A) + 1)
    two.put(A, two.get(A) + 5)
    assert (one.commits(), two.commits()) == (True, False)
    assert state(table)[A] == 11


def test_g_single_reads_are_not_skewed(begin: Callable[[], Session]) -> None:
    one, two = begin(), begin()
    assert one.get(A) == 10
    two.put(A, two.get(A) + 2)
    two.put(B, two.get(B) - 2)
    assert two.commits()
    one.get(B)
    assert not one.commits()


def test_g2_item_writes_are_not_skewed(begin: Callable[[], Session], table: marble.Table) -> None:
    one, two = begin(), begin()
    assert one.get(A) + one.get(B) == two.get(A) + two.get(B) == 30
    one.put(A, 0)
    two.put(B, 0)
    assert (one.commits(), two.commits()) == (True, False)
    assert state(table) == {A: 0, B: 20}


def test_g2_inserts_do_not_escape_a_predicate(begin: Callable[[], Session], table: marble.Table) -> None:
    one, two = begin(), begin()
    assert one.find(pc.field("value") > 25) == two.find(pc.field("value") > 25) == []
    one.put(C, 30)
    two.put(D, 42)
    assert (one.commits(), two.commits()) == (True, False)
    assert state(table) == {A: 10, B: 20, C: 30}
