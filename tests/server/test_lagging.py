"""A node that has not yet applied what a caller has seen does not judge by what it has: be it a follower, or a leader that is new."""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Callable, Iterator
from typing import Any

import adbc_driver_flightsql.dbapi as adbc
import pyarrow as pa
import pyarrow.flight as flight
import pytest
from server.cluster import WAIT_S, Cluster, options

import marble
from marble.config import SqlConfig
from marble.model.changes import OPERATION, ChangesRequest
from marble.node import engine
from marble.transport.wire.changes import encode_changes_ticket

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


@changed
@pytest.mark.parametrize("by", ["id", "name"])
def test_a_follower_gives_the_changes_of_the_table_that_is_meant(
    shared: Cluster, db: marble.Database, old: marble.Table, change: Change, by: str
) -> None:
    node = shared.follower()
    with lagging(shared, node):
        table = change(db, old)
        index = table.write(ROW)
        ticket = json.loads(encode_changes_ticket(ChangesRequest((table.info,), index - 1, index)))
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
        assert [step.index for step in iter(lambda: next(changes, None), None)][-1] == last


def test_who_follows_an_altered_table_stays_with_the_leader(
    shared: Cluster, db: marble.Database, old: marble.Table
) -> None:
    first = old.write(ROW)
    old.alter(add={"note": pa.string()})
    last = old.write({**ROW, "note": "n"})
    assert sum(batch.num_rows for batch in old.changes(first - 1, until=last)) >= 2
    assert db._backend._tracker.candidates()[0] == shared.config.endpoints[shared.leader()]
