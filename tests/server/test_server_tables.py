"""`RaftServer.database` changes tables whoever leads, in the order of the calls."""

from __future__ import annotations

import threading
from collections.abc import Callable

import pyarrow as pa
import pytest
from server.cluster import SCHEMA, WAIT_S, Cluster, rows

from marble.errors import ConditionError, NotLeaderError, UnavailableError
from marble.lsm.catalog import Catalog


def test_a_follower_changes_all_that_a_client_can(shared: Cluster) -> None:
    db = shared.servers[shared.follower()].database
    table = db.create_table("at_follower", SCHEMA, ["id"], index=["name"])
    assert table.scan(consistency="local").count_rows() == 0
    table.write(rows(0, 10))
    table.write_async(rows(10, 12)).result(WAIT_S)
    table.delete(0)
    table.delete_range(between=(1, 2))
    with db.transaction() as t:
        t.require(table, 3, equals={"name": "x3"})
        t.write(table, {"id": 3, "name": "y"})
    with pytest.raises(ConditionError):
        table.write(rows(4, 5), if_absent=True)
    table.alter(add={"note": pa.string()})
    there = shared.servers[shared.leader()].database.table("at_follower")
    assert there.count_rows() == 9
    assert there.get(3) == {"id": 3, "name": "y", "note": None}

    parts = db.create_table("parts_at_follower", SCHEMA, ["id"], partitions=2)
    with db.transaction() as t:
        t.write(parts, rows(0, 8))
        t.delete(table, 3)
    assert (parts.count_rows(), there.get(3)) == (8, None)
    db.drop_table("at_follower")
    assert "at_follower" not in [info.name for info in db.tables()]


def test_tables_of_the_node_alone_stay_there(shared: Cluster) -> None:
    db = shared.servers[shared.follower()].database
    own = db.create_table("own", SCHEMA, ["id"], replicated=False)
    own.write(rows(0, 3))
    own.delete(1)
    assert db.table("own").count_rows() == 2
    assert "own" not in [info.name for info in shared.servers[shared.leader()].database.tables()]


def test_who_asks_for_it_is_told_that_another_node_leads(shared: Cluster, table: str) -> None:
    with pytest.raises(NotLeaderError) as refusal:
        shared.servers[shared.follower()].leader_database.table(table).write(rows(0, 1))
    assert refusal.value.leader == shared.config.endpoints[shared.leader()]
    at_leader = shared.servers[shared.leader()].leader_database.table(table)
    assert at_leader.count_rows() == 0
    assert at_leader.write(rows(0, 1)) > 0


def test_a_table_is_found_by_its_name_alone(shared: Cluster, table: str, monkeypatch: pytest.MonkeyPatch) -> None:
    db = shared.servers[shared.follower()].database
    listers: list[threading.Thread] = []
    every = Catalog.tables
    monkeypatch.setattr(Catalog, "tables", lambda all_: (listers.append(threading.current_thread()), every(all_))[1])
    assert db.table(table).name == table
    assert threading.current_thread() not in listers


@pytest.mark.slow
def test_writes_keep_their_order_while_the_lead_comes_and_goes(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster()
    server = cluster.servers[1]
    server.database.create_table("t", SCHEMA, ["id"])
    # Two databases of one process have one order.
    tables = server.database.table("t"), server.database.table("t")
    sent = []
    for number in range(1200):
        sent.append(tables[number % 2].write_async({"id": 1, "name": f"{number}"}))
        if number % 200 == 100:
            leader = cluster.leader()
            cluster.servers[leader].backend.node.transfer_leadership(2 if leader == 1 else 1)
        if number % 300 == 299:
            assert tables[0].write({"id": 1, "name": "waited for"}) >= sent[-1].result(0)
    deleted = tables[1].delete(1)
    indexes = [each.result(WAIT_S) for each in sent]
    assert indexes == sorted(indexes)
    assert deleted > indexes[-1]
    with tables[0].changes(since=0, until=deleted) as changes:
        names = [name for batch in changes for name in batch["name"].to_pylist()]
    assert [name for name in names if name and name.isdigit()] == [f"{number}" for number in range(1200)]


def test_it_goes_on_when_the_leader_is_gone_and_ends_with_its_own_node(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster()
    leader, follower = cluster.leader(), cluster.follower()
    table = cluster.servers[follower].database.create_table("t", SCHEMA, ["id"])
    table.write(rows(0, 1))
    cluster.stop_node(leader)
    table.write(rows(1, 2))
    assert table.count_rows() == 2
    cluster.stop_node(follower)
    with pytest.raises(UnavailableError, match="has stopped"):
        table.write(rows(2, 3))


def test_writes_into_partitions_keep_their_order_however_often_the_database_is_asked_for(shared: Cluster) -> None:
    server = shared.servers[shared.follower()]
    server.database.create_table("asked_anew", SCHEMA, ["id"], partitions=2)
    with server.database as db:  # Who closes it leaves it to the others.
        early = db.table("asked_anew")
    for _ in range(20):
        sent = [early.write_async(rows(0, 4, f"early{number}")) for number in range(10)]
        server.database.table("asked_anew").write(rows(0, 4, "late"))
        assert all(each.result(WAIT_S) for each in sent)
        assert early.get(1) == {"id": 1, "name": "late1"}
