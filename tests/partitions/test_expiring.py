"""Rows expire in partitions into which nothing is written, and that costs little."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from concurrent.futures import Future
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pyarrow as pa
import pytest
from server.cluster import Cluster, eventually

import marble
from marble.errors import UnavailableError, UsageError
from marble.node.quiet_partitions import MOVED_MAX, QuietPartitions
from marble.router.positions import log_index

SCHEMA = pa.schema([("id", pa.int64()), ("at", pa.timestamp("us", "UTC"))])
SECOND = 1_000_000


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("nodes", [1, 3])
def test_rows_go_without_a_write(make_cluster: Callable[..., Cluster], nodes: int) -> None:
    made = make_cluster(nodes)
    with marble.connect("grpc://" + ",".join(made.config.endpoints.values())) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=3, ttl=1, ttl_column="at", ttl_stamped=True)
        with table.changes(timeout_s=30) as changes:
            table.write(pa.table({"id": range(30)}))
            eventually(lambda: table.count_rows() == 0, "the rows' end")
            table.write({"id": 30})
            seen: list[int] = []
            while 30 not in seen or len(seen) < 31:
                seen += next(changes)["id"].to_pylist()
        assert sorted(seen) == list(range(31))


def test_a_scan_at_one_moment_has_rows_of_one_time_all_or_not_at_all(tmp_path: Path) -> None:
    with marble.open(tmp_path) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=4, ttl=1000, ttl_column="at")
        over = datetime.now(UTC) + timedelta(seconds=0.5)
        table.write([{"id": id_, "at": over - timedelta(seconds=1000)} for id_ in range(100)])
        eventually(lambda: datetime.now(UTC) > over, "their end")
        table.write({"id": 100, "at": None})
        assert table.scan(at="now").to_table()["id"].to_pylist() == [100]


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("follows", [False, True])
def test_who_has_missed_only_such_entries_goes_on_when_the_log_has_lost_them(tmp_path: Path, follows: bool) -> None:
    with marble.open(tmp_path, changes_bytes_max=0) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=1, ttl=1, ttl_column="at")
        node, group = db._router.host.catalog.node, table.info.group(0)
        table.write({"id": 0, "at": None})
        with table.changes() as early, contextlib.ExitStack() as stack:
            behind = early.index
            table.write({"id": 1, "at": None})
            slow = stack.enter_context(table.partition(0).changes())
            position, last = {**behind, 0: slow.index}, log_index(slow.index)
            eventually(lambda: node.machines[group].applied_index > last, "an entry that moves the time")
            node.shorten_log(60)
            assert node.log.first_index(group) > last + 1
            if follows:
                table.write({"id": 2, "at": None})
                assert next(slow)["id"].to_pylist() == [2]
                return
    with marble.open(tmp_path, changes_bytes_max=0) as db:
        table = db.table("t")
        table.write({"id": 2, "at": None})
        assert [each["id"].to_pylist() for each in table.changes(position, timeout_s=0)] == [[2]]
        with pytest.raises(UsageError, match="not kept any more"):
            list(table.changes(behind, timeout_s=0))


def test_nor_do_a_scan_at_one_moment_and_a_failed_transaction_spoil_a_position(tmp_path: Path) -> None:
    with marble.open(tmp_path, changes_bytes_max=0) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=2)
        table.write([{"id": id_, "at": None} for id_ in range(20)])
        with table.changes() as changes:
            position = changes.index
        assert table.scan(at="now").count_rows() == 20

        def delete_unless_there(id_: int) -> None:
            with db.transaction() as t:
                t.require(table, id_, absent=True)
                t.delete(table, list(range(20)))

        for id_ in range(4):
            with pytest.raises(marble.ConditionError):
                delete_unless_there(id_)
        db._router.host.catalog.node.shorten_log(60)
        assert list(table.changes(position, timeout_s=0)) == []


class Partitions:
    """Led here, with one table each, and looked at each second."""

    def __init__(self, count: int, ttl_s: int, nbytes: int = 1, stamped: bool = False) -> None:
        options = SimpleNamespace(ttl_us=ttl_s * SECOND, ttl_stamped=stamped)
        catalog = SimpleNamespace(by_id={1: SimpleNamespace(id=1, options=options)})
        self.machines: dict[int, Any] = {
            group: SimpleNamespace(time_us=0, applied_index=1, catalog=catalog, table_bytes={1: nbytes})
            for group in range(count)
        }
        self.now_us = self.offers = 0
        self.is_led, self.refuses = True, False
        self._quiet = QuietPartitions(self, self.machines)
        self._quiet.expiring = {*self.machines}

    def leads(self, group: int) -> bool:
        return self.is_led

    def time_us(self, group: int) -> int:
        return self.now_us

    def offer_to(self, group: int, proposal: object) -> Future[Any]:
        self.offers += 1
        entry: Future[Any] = Future()
        if self.refuses:
            entry.set_exception(UnavailableError("the disk is full"))
        else:
            entry.set_result(SimpleNamespace(index=self.write(group)))
        return entry

    def write(self, group: int) -> int:
        machine = self.machines[group]
        machine.time_us, machine.applied_index = self.now_us, machine.applied_index + 1
        return machine.applied_index

    def wait(self, seconds: int) -> int:
        """Returns by how many seconds the time of any has lagged."""
        lag_us = 0
        for _ in range(seconds):
            self.now_us += SECOND
            lag_us = max(lag_us, self.now_us - min(each.time_us for each in self.machines.values()))
            self._quiet.look()
        return lag_us // SECOND


def test_entries_come_the_more_seldom_the_longer_it_is_quiet() -> None:
    partitions = Partitions(1, ttl_s=5)
    assert partitions.wait(100) == 1
    assert partitions.wait(86_400) == 600
    assert partitions.offers < 1000
    partitions.write(0)
    assert partitions.wait(100) == 1


def test_rows_that_live_long_need_few() -> None:
    partitions = Partitions(1, ttl_s=3600)
    assert (partitions.wait(3600), partitions.offers) == (36, 100)


def test_none_comes_where_there_are_no_rows_or_writes_or_another_leader() -> None:
    empty, busy, elsewhere = Partitions(1, ttl_s=5, nbytes=0), Partitions(1, ttl_s=200), Partitions(1, ttl_s=5)
    elsewhere.is_led = False
    for _ in range(10):
        busy.write(0)
        for each in (empty, busy, elsewhere):
            each.wait(1)
    assert empty.offers == busy.offers == elsewhere.offers == 0


def test_they_end_when_the_last_stamp_is_over() -> None:
    partitions = Partitions(1, ttl_s=5, stamped=True)
    for writes in (1, 2):
        partitions.write(0)
        partitions.wait(100)
        assert partitions.offers == 5 * writes


@pytest.mark.parametrize("refused", [False, True])
def test_a_write_beside_such_an_entry_gets_its_whole_time(refused: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    partitions = Partitions(1, ttl_s=5, stamped=True)
    partitions.wait(3)
    partitions.refuses, offer = refused, partitions.offer_to
    with monkeypatch.context() as patch:
        patch.setattr(partitions, "offer_to", lambda group, entry: (partitions.write(group), offer(group, entry))[1])
        partitions.wait(1)
    partitions.refuses = False
    partitions.wait(100)
    assert partitions.machines[0].time_us == 9 * SECOND


def test_many_take_turns() -> None:
    partitions = Partitions(10 * MOVED_MAX, ttl_s=5)
    assert partitions.wait(30) == 10
    assert partitions.offers == 30 * MOVED_MAX


def test_what_is_refused_is_tried_again_no_sooner() -> None:
    partitions = Partitions(1, ttl_s=1000)
    partitions.refuses = True
    partitions.wait(100)
    assert partitions.offers == 10
    partitions.refuses = False
    partitions.wait(10)
    assert partitions.machines[0].time_us == partitions.now_us
