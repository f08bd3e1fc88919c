"""Partitions on real servers: where they are, who takes writes, and what happens when nodes come and go."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import chain, repeat
from types import SimpleNamespace

import pyarrow as pa
import pyarrow.flight as flight
import pytest
from server.cluster import SCHEMA, Cluster, Writer, eventually, refused, rows

import marble
from marble.commands.cli import main
from marble.commands.demo.processes import find_free_ports
from marble.errors import UnavailableError, UsageError
from marble.lsm.catalog import Catalog
from marble.model.partitioning import Partitioning, group_of
from marble.model.schema import TableInfo
from marble.server.change_streams import not_held
from marble.transport.wire.calls import GROUP_HEADER

Make = Callable[..., Cluster]


def connect(cluster: Cluster) -> marble.Database:
    return marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()))


@pytest.fixture
def cluster(make_cluster: Make) -> Cluster:
    return make_cluster(4)


@pytest.fixture
def db(cluster: Cluster) -> Iterator[marble.Database]:
    with connect(cluster) as found:
        yield found


@pytest.mark.slow
def test_partitions_are_spread_and_led_by_all(db: marble.Database) -> None:
    table = db.create_table("orders", SCHEMA, ["id"], partitions=8, replicas=3)
    table.write(rows(0, 500))
    assert table.scan().to_table().equals(pa.Table.from_batches([rows(0, 500)]))

    def places() -> list[marble.database.PartitionPlace] | None:
        found = db.partitions("orders")
        return found if Counter(place.leader for place in found) == {1: 2, 2: 2, 3: 2, 4: 2} else None

    found = eventually(places, "an even share of leaders")
    assert all(len(place.nodes) == 3 for place in found)
    assert Counter(node for place in found for node in place.nodes) == {1: 6, 2: 6, 3: 6, 4: 6}


@pytest.mark.slow
def test_a_dropped_table_keeps_nobody_waiting(db: marble.Database) -> None:
    for replicas in (1, 3, 1, 3):
        table = db.create_table("orders", SCHEMA, ["id"], partitions=5, replicas=replicas)
        table.write(rows(0, 50))
        begun = time.monotonic()
        db.drop_table("orders")
        with pytest.raises(UsageError, match="has been dropped"):
            table.write(rows(0, 50))
        assert time.monotonic() - begun < 20, "as long as a client waits for a leader"


@pytest.mark.slow
def test_a_table_is_dropped_while_a_node_is_away(cluster: Cluster, db: marble.Database) -> None:
    table = db.create_table("orders", SCHEMA, ["id"], partitions=6)
    table.write(rows(0, 50))
    cluster.stop_node(2)
    begun = time.monotonic()
    db.drop_table("orders")
    assert time.monotonic() - begun < 20, "as long as a client waits for a leader"
    assert db.tables() == []


def test_a_process_that_serves_has_them_too(cluster: Cluster) -> None:
    before = {*threading.enumerate()}
    cluster.servers[cluster.leader()].database.create_table("orders", SCHEMA, ["id"], partitions=4)
    for number, server in cluster.servers.items():
        own = server.database.table("orders")
        own.write(rows(number * 100, number * 100 + 50))
        assert own.get(number * 100) == {"id": number * 100, "name": f"x{number * 100}"}
    assert cluster.servers[1].database.table("orders").count_rows() == 200
    cluster.stop()
    eventually(
        lambda: not [each for each in {*threading.enumerate()} - before if each.name.startswith("marble-client-")],
        "the end of clients",
    )


def test_a_partition_is_found_after_all_nodes_that_it_had_are_gone(cluster: Cluster, db: marble.Database) -> None:
    """Who has held a connection to it for long knows only those; where the others are, all partitions know together."""
    table = db.create_table("orders", SCHEMA, ["id"], partitions=2)
    table.write(rows(0, 50))
    for ask in (lambda table: table.get(0), lambda table: table.delete(0)):
        with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values())) as other:
            table, gone = other.table("orders"), f"127.0.0.1:{find_free_ports(1)[0]}"
            tracker = other._router.partitions(table.info).group(table.partition_of(0)).remote._tracker
            tracker.given, tracker.learnt = (gone,), ()
            assert ask(table)


@pytest.mark.slow
def test_writes_go_on_while_a_node_is_away(cluster: Cluster, db: marble.Database) -> None:
    table = db.create_table("orders", SCHEMA, ["id"], partitions=6)
    with Writer(table) as writer:
        writer.wait_for_more(20)
        cluster.stop_node(2)
        writer.wait_for_more(20)
        cluster.start_node(2)
        eventually(
            lambda: any(place.leader == 2 for place in db.partitions("orders")), "node 2 leads again what it led"
        )
        writer.wait_for_more(20)
    assert table.count_rows() == writer.written


@pytest.mark.long
def test_nodes_come_and_go_for_good(cluster: Cluster, db: marble.Database) -> None:
    table = db.create_table("orders", SCHEMA, ["id"], partitions=8)
    with Writer(table) as writer:
        writer.wait_for_more(20)
        leader = cluster.leader()
        cluster.join_node(5)
        cluster.servers[leader].add_node(5, cluster.joined[5])
        share = 8 * 3 // 5
        eventually(lambda: sum(5 in place.nodes for place in db.partitions("orders")) >= share, "a share for node 5")
        writer.wait_for_more(20)
        lost = next(node for node in (2, 3) if node != cluster.leader())
        cluster.stop_node(lost)
        leader = cluster.servers[cluster.leader()]
        eventually(lambda: not leader.get_health_status()[f"transport/{lost}"], f"that node {lost} is known to be gone")
        leader.remove_node(lost)
        eventually(
            lambda: all(lost not in place.nodes and len(place.nodes) == 3 for place in db.partitions("orders")),
            f"others in the place of node {lost}",
        )
        writer.wait_for_more(20)
    assert table.scan(["id"]).to_table().column("id").to_pylist() == list(range(writer.written))


@pytest.mark.long
def test_a_node_is_emptied_before_it_leaves(
    cluster: Cluster, db: marble.Database, capsys: pytest.CaptureFixture[str]
) -> None:
    table = db.create_table("orders", SCHEMA, ["id"], partitions=8)
    table.write(rows(0, 300))
    leaving = str(cluster.follower())
    url = "grpc://" + ",".join(cluster.config.endpoints.values())
    with pytest.raises(UsageError, match=f"node {leaving} holds 6 partitions: empty it first"):
        cluster.servers[cluster.leader()].remove_node(int(leaving))
    assert main(["members", url, "--drain", leaving]) == 0
    assert f"node {leaving} is empty and can be removed" in capsys.readouterr().out
    assert not any(int(leaving) in place.nodes for place in db.partitions("orders"))
    assert main(["members", url, "--remove", leaving]) == 0
    assert table.count_rows() == 300


def test_who_knows_no_partitions_is_told(cluster: Cluster, db: marble.Database) -> None:
    db.create_table("orders", SCHEMA, ["id"], partitions=2)
    with refused(UsageError, "has 2 partitions"):
        cluster.get(1, b"orders")
    [ack] = cluster.put(1, ["orders"], [rows(0, 1)])
    assert "has 2 partitions" in str(ack.error())
    listed = {info.descriptor.path[0]: info for info in cluster.client(1).list_flights()}
    assert listed[b"orders"].schema == SCHEMA


def ask(cluster: Cluster, node: int, group: str) -> None:
    headers = [(GROUP_HEADER.encode(), group.encode())]
    call = flight.FlightCallOptions(timeout=10, headers=headers)
    list(cluster.client(node).do_action(flight.Action("status", b""), call))


@pytest.mark.parametrize("looks_before", [1, 2])
def test_a_table_that_is_made_meanwhile_is_not_taken_for_another_kind(looks_before: int) -> None:
    """Its creator asks all nodes for its partitions, and some of them are just applying it."""
    division = Partitioning(("id",), ((1,),), ((1,),))
    made, info = Catalog().create("orders", SCHEMA, ["id"], partitioning=division)
    states = chain([Catalog()] * looks_before, repeat(made))

    class Machine:
        catalog = property(lambda _: next(states))

        def tables(self) -> list[TableInfo]:
            return self.catalog.tables()

    backend = SimpleNamespace(machine=Machine(), node=SimpleNamespace(options=SimpleNamespace(node_id=1)))
    assert isinstance(not_held(backend, group_of(info.id, 0)), UnavailableError)


def test_a_header_names_a_partition_or_is_refused(cluster: Cluster, db: marble.Database) -> None:
    table = db.create_table("orders", SCHEMA, ["id"], partitions=1, replicas=1)
    group = str(group_of(table.info.id, 0))
    [place] = db.partitions("orders")
    assert place.leader is not None
    ask(cluster, place.leader, group)
    other = next(node for node in cluster.servers if node != place.leader)
    with refused(marble.NotLeaderError, "does not hold partition 0") as told:
        ask(cluster, other, group)
    assert isinstance(told[0], marble.NotLeaderError)
    assert told[0].leader == place.endpoint
    with refused(UsageError, "must be one number"):
        ask(cluster, 1, "first")
    with refused(UnavailableError, "does not know of group"):
        ask(cluster, 1, str(group_of(900, 0)))
    db.drop_table("orders")
    with refused(UsageError, "has been dropped"):
        ask(cluster, other, group)


def test_each_node_says_how_many_partitions_it_leads(make_cluster: Make) -> None:
    cluster = make_cluster()
    cluster.servers[1].database.create_table("t", SCHEMA, ["id"], partitions=4).write(rows(0, 60))
    eventually(lambda: sum(cluster.act(node, "status")["partitions_led"] for node in (1, 2, 3)) == 4, "four leaders")


def test_a_partition_says_that_its_table_was_dropped(db: marble.Database) -> None:
    part = db.create_table("t", SCHEMA, ["id"], partitions=1).partition(0)
    assert part.count_rows() == 0
    db.drop_table("t")
    with pytest.raises(UsageError, match="has been dropped"):
        part.count_rows()
