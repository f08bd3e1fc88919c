"""A node that has not yet applied what a caller has seen does not judge by what it has: be it a follower, or a leader that is new."""

from __future__ import annotations

import contextlib
import json
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import adbc_driver_flightsql.dbapi as adbc
import pyarrow as pa
import pyarrow.flight as flight
import pytest
from server.cluster import WAIT_S, Cluster, eventually, options

import marble
from marble.backup import checkpoint
from marble.config import SqlConfig
from marble.errors import UnavailableError
from marble.model.changes import OPERATION, ChangesRequest
from marble.model.partitioning import Division
from marble.model.table_options import TableOptions
from marble.node import engine
from marble.router.tasks import is_calling_back

SCHEMA = pa.schema([("id", pa.int64()), ("left", pa.string()), ("right", pa.string())])
LAG_S = 1.0
ROW = {"id": 1, "left": "l", "right": "r"}


@contextlib.contextmanager
def lagging(cluster: Cluster, node: int) -> Iterator[None]:
    """`node` applies nothing until it asks the cluster how far it should be, or for `LAG_S`: a call may wait for it in another way."""
    backend, asked = cluster.servers[node].backend, threading.Event()
    backend.confirm()
    apply, read_index = backend.machine.apply, backend.node.read_index

    def late(batch: pa.RecordBatch) -> Any:
        asked.wait(LAG_S)
        asked.set()
        return apply(batch)

    def ask(*arguments: Any, **named: Any) -> Any:
        asked.set()
        return read_index(*arguments, **named)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(engine, "QUICK_APPLY_BYTES_MAX", -1)  # As with a backlog, the engine goes on beside it.
        patch.setattr(backend.machine, "apply", late)
        patch.setattr(backend.node, "read_index", ask)
        try:
            yield
        finally:
            asked.set()


def swap_columns(db: marble.Database, table: marble.Table) -> marble.Table:
    for old, new in [("left", "aside"), ("right", "left"), ("aside", "right")]:
        table.alter(rename={old: new})
    return table


def make_anew(db: marble.Database, table: marble.Table) -> marble.Table:
    db.drop_table(table.name)
    return db.create_table(table.name, SCHEMA, ["id"])


Change = Callable[[marble.Database, marble.Table], marble.Table]
changed = pytest.mark.parametrize("change", [swap_columns, make_anew])


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    class WithSql(Cluster):
        sql = SqlConfig()

    made = WithSql(tmp_path_factory.mktemp("lagging"), max_entry_size=256 * 1024)
    yield made
    made.stop()


@pytest.fixture
def db(shared: Cluster) -> Iterator[marble.Database]:
    with marble.connect("grpc://" + ",".join(shared.config.endpoints.values()), timeout_s=WAIT_S) as database:
        yield database


@pytest.fixture
def old(db: marble.Database) -> Iterator[marble.Table]:
    yield db.create_table("pairs", SCHEMA, ["id"])
    db.drop_table("pairs")


@pytest.mark.slow(sample=1)
@changed
@pytest.mark.parametrize("by", ["id", "name"])
def test_a_follower_gives_the_changes_of_the_table_that_is_meant(
    shared: Cluster, db: marble.Database, old: marble.Table, change: Change, by: str
) -> None:
    node = shared.follower()
    with lagging(shared, node):
        table = change(db, old)
        index = table.write(ROW)
        ticket = {"changes": [table.name], "ids": [table.info.id], "since": index - 1, "until": index}
        if by == "name":
            del ticket["ids"]
        reader = shared.client(node).do_get(flight.Ticket(json.dumps(ticket)), options())
        found = reader.read_all().drop_columns([OPERATION]).select(list(ROW)).to_pylist()
    assert found == [ROW]


@changed
def test_a_follower_ingests_into_the_table_that_is_there_now(
    shared: Cluster, db: marble.Database, old: marble.Table, change: Change
) -> None:
    node = shared.follower()
    address = f"grpc://{shared.config.endpoints[node]}"
    with adbc.connect(address, autocommit=True) as connection, connection.cursor() as cursor, lagging(shared, node):
        table = change(db, old)
        assert cursor.adbc_ingest(table.name, pa.Table.from_pylist([ROW], SCHEMA), mode="append") == 1
    assert table.scan(list(ROW)).to_table().to_pylist() == [ROW]


@pytest.mark.slow(sample=2)
@changed
@pytest.mark.parametrize("call", ["write", "alter", "index", "transaction"])
def test_a_new_leader_takes_calls_about_a_table_that_it_does_not_know_yet(
    shared: Cluster, db: marble.Database, old: marble.Table, change: Change, call: str
) -> None:
    node, leader = shared.follower(), shared.leader()
    many = pa.Table.from_pylist([ROW] * 10_000)  # Too much for a small call.
    with lagging(shared, node):
        table = change(db, old)
        table.write(many)  # To begin a session would wait until the new leader has applied all.
        shared.servers[leader].transfer_leadership(node)
        if call == "alter":
            table.alter(add={"note": pa.string()})
        elif call == "index":
            db.create_index(table.name, ["left"])
        elif call == "transaction":
            with db.transaction() as transaction:
                transaction.write(table, many)
        table.write(many)
    assert table.scan(list(ROW)).to_table().to_pylist() == [ROW]


@changed
def test_a_new_leader_takes_a_plain_stream_into_the_table_that_has_its_name_now(
    shared: Cluster, db: marble.Database, old: marble.Table, change: Change
) -> None:
    node, leader = shared.follower(), shared.leader()
    with lagging(shared, node):
        table = change(db, old)
        shared.servers[leader].transfer_leadership(node)
        [ack] = shared.put(node, [table.name], [pa.RecordBatch.from_pylist([ROW], SCHEMA)])
    assert ack.error_code is None
    assert table.scan(list(ROW)).to_table().to_pylist() == [ROW]


def test_a_follower_gives_its_own_process_the_changes_of_a_table_that_it_does_not_know_yet(
    shared: Cluster, db: marble.Database, old: marble.Table
) -> None:
    node, since = shared.follower(), old.write(ROW)
    with lagging(shared, node):
        old.alter(add={"note": pa.string()})
        last = old.write({**ROW, "note": "n"})
        changes = shared.servers[node].backend.changes(ChangesRequest((old.info,), since, last))
        assert [step.index for step in iter(changes.wait, None)][-1] == last


def test_who_follows_an_altered_table_stays_with_the_leader(
    shared: Cluster, db: marble.Database, old: marble.Table
) -> None:
    first = old.write(ROW)
    old.alter(add={"note": pa.string()})
    last = old.write({**ROW, "note": "n"})
    assert sum(batch.num_rows for batch in old.changes(first - 1, until=last)) >= 2
    assert db._router.cluster._tracker.candidates()[0] == shared.config.endpoints[shared.leader()]


@pytest.mark.parametrize("read", ["get", "scan"])
def test_a_local_read_is_of_the_table_that_is_meant_and_not_of_a_former_one_with_its_name(
    shared: Cluster, db: marble.Database, old: marble.Table, read: str
) -> None:
    node = shared.follower()
    old.write(ROW)
    with marble.connect(f"grpc://{shared.config.endpoints[node]}") as near, lagging(shared, node):
        table = marble.Table(near._router, make_anew(db, old).info)
        if read == "get":
            assert table.get(1, consistency="local") is None
        else:
            assert table.scan(consistency="local").to_table().num_rows == 0


def test_a_new_leader_reads_at_a_moment_the_table_that_has_the_name_then(
    shared: Cluster, db: marble.Database, old: marble.Table
) -> None:
    node, leader = shared.follower(), shared.leader()
    with lagging(shared, node):
        make_anew(db, old).write(ROW)
        shared.servers[leader].transfer_leadership(node)
        ticket = {"table": old.name, "moment": time.time_ns() // 1000 + 500_000}
        assert shared.client(node).do_get(flight.Ticket(json.dumps(ticket)), options()).read_all().to_pylist() == [ROW]


def test_changes_that_end_after_a_time_have_all_that_was_acknowledged_by_then(
    shared: Cluster, old: marble.Table
) -> None:
    node = shared.follower()
    changes = shared.servers[node].backend.changes(ChangesRequest((old.info,), None, timeout_s=WAIT_S))
    with lagging(shared, node):
        last = old.write(ROW)
        changes._deadline = time.monotonic()
        assert [step.index for step in iter(changes.wait, None) if step.batches] == [last]


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("by", ["database", "server"])
@pytest.mark.parametrize("partitions", [None, 2])
def test_a_checkpoint_at_a_follower_has_all_that_was_acknowledged(
    make_cluster: Callable[..., Cluster], tmp_path: Path, by: str, partitions: int | None
) -> None:
    cluster = make_cluster()
    node = cluster.follower()
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()), timeout_s=WAIT_S) as db:
        table = db.create_table("pairs", SCHEMA, ["id"], partitions=partitions)
        eventually(lambda: len(cluster.servers[node].backend.node.machines) > 1 + (partitions or 0), "its partitions")
        cluster.stop_node(node)
        table.write([{**ROW, "id": id_} for id_ in range(10)])
        db.create_table("later", SCHEMA, ["id"], partitions=partitions).write(ROW)
    cluster.start_node(node)
    server = cluster.servers[node]
    (server.database if by == "database" else server).checkpoint(tmp_path / "copy")
    with marble.open(tmp_path / "copy") as copy:
        assert [copy.table(name).count_rows() for name in ("pairs", "later")] == [10, 1]


@pytest.mark.slow
def test_without_a_majority_only_the_server_makes_a_checkpoint_of_what_it_has(
    make_cluster: Callable[..., Cluster], tmp_path: Path
) -> None:
    cluster = make_cluster()
    server = cluster.servers[cluster.leader()]
    server.database.create_table("pairs", SCHEMA, ["id"]).write(ROW)
    for node in [node for node, other in cluster.servers.items() if other is not server]:
        cluster.stop_node(node)
    with pytest.raises(UnavailableError, match=r"RaftServer\.checkpoint"):
        server.database.checkpoint(tmp_path / "copy")
    server.checkpoint(tmp_path / "copy")
    with marble.open(tmp_path / "copy") as copy:
        assert copy.table("pairs").get(1) == ROW


def test_a_checkpoint_has_the_partitions_of_a_table_that_comes_about_while_it_is_made(
    make_cluster: Callable[..., Cluster], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = make_cluster()
    server, write, copies = cluster.servers[cluster.follower()], checkpoint.write_checkpoint, []
    leader, division = cluster.servers[cluster.leader()].backend, Division(2, ("id",), 3)

    def write_late(*arguments: Any) -> Any:
        if not copies:
            leader.create_table("pairs", SCHEMA, ["id"], TableOptions(), division)
            server.backend.confirm()
        copies.append(arguments)
        return write(*arguments)

    monkeypatch.setattr(checkpoint, "write_checkpoint", write_late)
    server.database.checkpoint(tmp_path / "copy")
    assert len(copies) == 2
    with marble.open(tmp_path / "copy") as copy:
        assert copy.table("pairs").count_rows() == 0


@pytest.mark.parametrize("by", ["database", "server"])
def test_a_callback_of_a_write_makes_a_checkpoint_without_waiting_for_its_own_thread(
    shared: Cluster, old: marble.Table, tmp_path: Path, by: str
) -> None:
    server, made = shared.servers[shared.leader()], Future()
    table, source = server.database.table(old.name), server.database if by == "database" else server

    def make(_: object) -> None:
        try:
            made.set_result(is_calling_back() and source.checkpoint(tmp_path / "copy"))
        except marble.MarbleError as error:
            made.set_exception(error)

    while True:  # One that has ended before calls back on this thread.
        table.write_async(ROW).add_done_callback(make)
        if made.result(WAIT_S):
            break
        made = Future()
    with marble.open(tmp_path / "copy") as copy:
        assert copy.table(old.name).get(1) == ROW
