"""Scans of all partitions at one moment."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from pathlib import Path
from time import time_ns
from typing import Any

import pyarrow as pa
import pytest
from server.cluster import PATIENT, Cluster, refused

import marble
from marble._core.raft import Proposal, build_entries, concat_entries
from marble.client.remote_reads import RemoteReads
from marble.errors import NotLeaderError, UnavailableError, UsageError
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.lsm.moments import ANNOUNCED_MAX, KEPT_US
from marble.lsm.view import TableView
from marble.model.batches import Batches
from marble.model.requests import ScanRequest
from marble.model.schema import TableInfo
from marble.node.local_replica import LocalReplica
from marble.replica.cluster_clock import NodeClocks
from marble.router.snapshots import ANNOUNCE_US, MOMENT_AHEAD_US
from marble.router.tasks import CALLS_MAX
from marble.types import EntryKind

SCHEMA = pa.schema([("id", pa.int64()), ("n", pa.int64())])
ACCOUNTS = 24
WAIT_S = 30.0


def some_rows(ids: list[int], n: int) -> pa.RecordBatch:
    return pa.record_batch({"id": ids, "n": [n] * len(ids)}, SCHEMA)


def entries(first: int, times: list[int]) -> pa.RecordBatch:
    """Writes of these times, each of its own time to one key."""
    return concat_entries(
        [
            build_entries(
                0, first + at, 1, [Proposal(EntryKind.WRITE, 1, payload.encode_rows(some_rows([0], time)))], time
            )
            for at, time in enumerate(times)
        ]
    )


def test_a_moment_has_all_entries_up_to_it_and_none_behind() -> None:
    machine = TableMachine()
    create = Proposal(EntryKind.CREATE_TABLE, 0, payload.encode_create_table("t", SCHEMA, ["id"]))
    machine.apply(build_entries(0, 1, 1, [create], 10))
    moments = {time: machine.moments.wait_for(time) for time in (11, 14, 20, 21, 99)}
    with pytest.raises(UsageError, match="that timestamp has passed"):
        machine.moments.wait_for(10)
    machine.apply(entries(2, [12, 13]))
    machine.apply(entries(4, [15, 14, 20, 22]))  # A clock that went back does not take the log's time back.
    found = {
        time: machine.read_moment("t", moment).get_many(pa.record_batch({"id": [0]}))
        for time, moment in moments.items()
        if time < 99
    }
    assert {time: rows.column("n")[0].as_py() for time, rows in found.items()} == {11: None, 14: 13, 20: 20, 21: 20}
    assert not moments[99].state.done()
    machine.moments.forget()
    with pytest.raises(UnavailableError, match="not known here"):
        machine.read_moment("t", moments[99])


def test_an_announced_moment_is_kept_for_one_scan_and_not_for_ever() -> None:
    machine = TableMachine()
    create = Proposal(EntryKind.CREATE_TABLE, 0, payload.encode_create_table("t", SCHEMA, ["id"]))
    machine.apply(build_entries(0, 1, 1, [create], 10))
    for time in (13, 14):
        machine.moments.announce(time)
    machine.apply(entries(2, [12, 15]))
    view = machine.read_moment("t", machine.moments.wait_for(13))
    assert view.get_many(pa.record_batch({"id": [0]}))["n"].to_pylist() == [12]
    machine.apply(entries(4, [15 + KEPT_US]))
    for time, ask in ((13, machine.moments.wait_for), (14, machine.moments.wait_for), (16, machine.moments.announce)):
        with pytest.raises(UsageError, match="that timestamp has passed"):
            ask(time)


def test_only_so_many_moments_are_kept() -> None:
    moments = TableMachine().moments
    for time in range(1, ANNOUNCED_MAX + 1):
        moments.announce(time)
    with pytest.raises(UnavailableError, match="have not started"):
        moments.announce(ANNOUNCED_MAX + 1)
    moments.announce(2 + KEPT_US)


def test_a_scan_of_one_partition_of_many_waits_for_that_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    status, view, times = LocalReplica.status, LocalReplica.views_at_moment, []

    def tell(self: LocalReplica) -> dict[str, Any]:
        said = status(self)
        times.append(said["time_us"])
        return said

    def view_moment(self: LocalReplica, table: int | str, time_us: int) -> TableView:
        times.append(time_us)
        return view(self, table, time_us)

    with marble.open(tmp_path / "db") as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=2 * CALLS_MAX, partition_by=marble.ranges)
        table.write(some_rows([1], 0))
        monkeypatch.setattr(LocalReplica, "status", tell)
        monkeypatch.setattr(LocalReplica, "views_at_moment", view_moment)
        assert table.scan(at="now").to_table().num_rows == 1
    assert times[1] - times[0] == MOMENT_AHEAD_US + ANNOUNCE_US


@pytest.fixture(params=["client", "embedded node", "file"])
def db(
    request: pytest.FixtureRequest, make_cluster: Callable[..., Cluster], tmp_path: Path
) -> Iterator[marble.Database]:
    if request.param == "file":
        with marble.open(tmp_path / "db") as found:
            yield found
        return
    cluster = make_cluster(3)
    if request.param == "embedded node":
        with cluster.servers[cluster.leader()].database as found:
            yield found
        return
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()), timeout_s=WAIT_S) as found:
        yield found


@pytest.mark.long(sample=2)
@pytest.mark.parametrize(
    "by", [{}, {"partition_by": marble.ranges}, {"partitions": CALLS_MAX + 4}], ids=["hash", "ranges", "many"]
)
def test_who_writes_one_row_after_the_other_is_never_seen_out_of_order(db: marble.Database, by: dict[str, Any]) -> None:
    """Round after round all rows get the number of the round, one by one: at any moment those written already are one ahead."""
    table = db.create_table("accounts", SCHEMA, ["id"], **({"partitions": 4} | by))
    table.write(some_rows([*range(ACCOUNTS)], 0))
    stop, written = threading.Event(), Future[int]()

    def write() -> None:
        try:
            number = 0
            while not stop.is_set():
                number += 1
                for account in range(ACCOUNTS):
                    table.write(some_rows([account], number))
            written.set_result(number)
        except BaseException as error:
            written.set_exception(error)

    thread = threading.Thread(target=write, name="writer")
    thread.start()
    try:
        for _ in range(10):
            before = table.get(0)
            assert before is not None
            numbers = table.scan(["n"], at="now").to_table().column("n").to_pylist()
            assert len(numbers) == ACCOUNTS
            assert numbers == sorted(numbers, reverse=True)
            assert numbers[0] - numbers[-1] <= 1
            assert numbers[0] >= before["n"]
    finally:
        stop.set()
        thread.join(WAIT_S)
    assert written.result(0) > 0
    assert table.scan(at="now").to_table().num_rows == ACCOUNTS, "also when nobody writes"


def test_many_partitions_cost_no_thread_each(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    begin, threads = RemoteReads.scan, set()

    def scan(self: RemoteReads, table: TableInfo, request: ScanRequest) -> Batches:
        threads.add(threading.current_thread().name)
        return begin(self, table, request)

    monkeypatch.setattr(RemoteReads, "scan", scan)
    cluster = make_cluster(1, **PATIENT)
    with marble.connect("grpc://" + cluster.config.endpoints[1], timeout_s=WAIT_S) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=2 * CALLS_MAX)
        table.write(some_rows([*range(100)], 0))
        assert table.scan(at="now").to_table().num_rows == 100
    assert {"moment" in name for name in threads} == {False}


def test_only_a_leader_takes_an_announcement_and_only_of_a_near_moment(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(3, **PATIENT)
    leader, soon = cluster.leader(), time_ns() // 1000 + 4_000_000
    cluster.create_table("t")
    for node, moment, error, words in (
        (cluster.follower(), soon, NotLeaderError, "where the leader is"),
        (leader, "now", UsageError, "moment"),
        (leader, 1, UsageError, "that timestamp has passed"),
        (leader, 2**60, UnavailableError, "a clock that is behind"),
    ):
        with refused(error, words):
            cluster.act(node, "announce_moment", {"name": "t", "moment": moment})


def test_other_words_are_refused(tmp_path: Path) -> None:
    with marble.open(tmp_path / "db") as db:
        table = db.create_table("t", SCHEMA, ["id"])
        assert table.scan(at="now").to_table().num_rows == 0
        for arguments in ({"at": "then"}, {"at": "now", "at_index": 3}):
            with pytest.raises(UsageError, match='at is "now" or None'):
                table.scan(**arguments)  # type: ignore[arg-type]


def test_a_moment_needs_no_node_that_the_client_was_given(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(3)
    given = cluster.follower()
    with marble.connect(f"grpc://{cluster.config.endpoints[given]}", timeout_s=WAIT_S) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=2)
        table.write(some_rows([1, 2, 3], 0))
        cluster.stop_node(given)
        assert table.scan(at="now").to_table().num_rows == 3


def test_a_pause_of_the_engine_does_not_skew_timestamps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Partitions of one node with skewed clocks would show writes out of order."""
    read, caller, armed, resumed = NodeClocks.time_us, threading.current_thread(), threading.Event(), threading.Event()

    def pausing(clocks: NodeClocks, voters: list[int]) -> int | None:
        time_us = read(clocks, voters)
        if armed.is_set() and threading.current_thread() is not caller:
            armed.clear()
            threading.Event().wait(0.05)
            resumed.set()
        return time_us

    monkeypatch.setattr(NodeClocks, "time_us", pausing)
    with marble.open(tmp_path) as db:
        schema = pa.schema([("id", pa.int64()), ("at", pa.timestamp("us"))])
        table = db.create_table("t", schema, ["id"], ttl=3600, ttl_column="at", ttl_stamped=True)
        for key in range(8):
            resumed.clear()
            armed.set()
            assert resumed.wait(WAIT_S)
            before_us = time_ns() // 1000
            table.write({"id": key})
            stamp_us = table.get_many([key])["at"][0].value
            assert before_us - 1000 <= stamp_us <= time_ns() // 1000 + 1000
