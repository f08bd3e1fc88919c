"""Tables that lie together on real servers: on the same nodes, whoever comes, goes or restarts."""

from __future__ import annotations

import datetime
import time
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import pyarrow as pa
import pytest
from server.cluster import Cluster, eventually

import marble
from marble.commands.cli import main
from marble.errors import OutcomeUnknownError, UsageError
from marble.node.node import Node

ORDERS = pa.schema([("customer", pa.int64()), ("id", pa.int64())])
OFFSETS = pa.schema([("customer", pa.int64()), ("source", pa.string()), ("offset", pa.int64())])
CUSTOMERS = range(30)


@pytest.fixture
def cluster(make_cluster: Callable[..., Cluster]) -> Cluster:
    return make_cluster(3)


@pytest.fixture
def db(cluster: Cluster) -> Iterator[marble.Database]:
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values())) as found:
        yield found


def create(db: marble.Database) -> tuple[marble.Table, marble.Table]:
    orders = db.create_table("orders", ORDERS, ["customer", "id"], partitions=4)
    return orders, db.create_table("offsets", OFFSETS, ["customer", "source"], together_with=orders)


def take(db: marble.Database, offset: int) -> None:
    """What a worker does: a result and how far it has read, for each customer."""
    orders, offsets = db.table("orders"), db.table("offsets")
    for customer in CUSTOMERS:
        with db.transaction() as t:
            if offset:
                t.require(offsets, (customer, "shop"), equals={"offset": offset - 1})
            t.write(orders, [{"customer": customer, "id": offset}])
            t.write(offsets, [{"customer": customer, "source": "shop", "offset": offset}])


def check_taken(db: marble.Database, offset: int) -> None:
    assert db.table("orders").count_rows() == len(CUSTOMERS) * (offset + 1)
    assert db.table("offsets").scan(["offset"]).to_table()["offset"].to_pylist() == [offset] * len(CUSTOMERS)


@pytest.mark.slow
def test_a_transaction_goes_over_both_from_afar_and_from_a_node(cluster: Cluster, db: marble.Database) -> None:
    create(db)
    take(db, 0)
    for number, server in enumerate(cluster.servers.values(), 1):
        take(server.database, number)
    check_taken(db, 3)
    assert db.partitions("offsets") == db.partitions("orders")
    number = db.table("orders").partition_of(7)
    with db.changes(["orders", "offsets"], timeout_s=0) as changes:
        assert list(changes) == []
        position = changes.index
    with db.lease("worker", table="orders", partition=number) as lease, db.transaction() as t:
        t.require(lease)
        t.delete_range("orders", prefix=7)
        t.write("offsets", [{"customer": 7, "source": "web", "offset": 1}])
    for database in (db, *(server.database for server in cluster.servers.values())):
        [step] = database.changes(["orders", "offsets"], since=position, timeout_s=0)
        assert step["orders"]["_marble_operation"].to_pylist() == ["delete_range"]
        assert step["offsets"].select(["customer", "source", "_marble_partition"]).to_pylist() == [
            {"customer": 7, "source": "web", "_marble_partition": number}
        ]


@pytest.mark.long
def test_they_move_together_and_stay_when_all_nodes_restart(cluster: Cluster, db: marble.Database) -> None:
    create(db)
    take(db, 0)
    worker = cluster.servers[2].database
    wanted = [0, 3]
    worker.partitions("offsets", prefer=wanted)
    eventually(
        lambda: all(db.partitions("orders")[number].leader == 2 for number in wanted), "that node 2 leads what it wants"
    )
    take(worker, 1)
    for node in (1, 2, 3):
        cluster.stop_node(node)
        cluster.start_node(node)
        take(db, node + 1)
    check_taken(db, 4)


@pytest.mark.slow
def test_a_worker_that_leads_asks_nobody(cluster: Cluster, called: list[str]) -> None:
    create(cluster.servers[cluster.leader()].database)
    worker = cluster.servers[cluster.follower()].database
    orders, offsets = worker.table("orders"), worker.table("offsets")
    number = orders.partition_of(7)
    worker.partitions("orders", prefer=[number])
    eventually(lambda: worker.partitions("orders")[number].leader == cluster.follower(), "that it leads")
    for _ in range(2):  # The first time looks for the partition.
        called.clear()
        with worker.lease("worker", table=orders, partition=number) as lease, worker.transaction() as t:
            t.require(lease)
            t.write(orders, [{"customer": 7, "id": 1}])
            t.write(offsets, [{"customer": 7, "source": "shop", "offset": 1}])
    assert called == []


@pytest.mark.long
def test_one_is_dropped_while_a_node_is_away(cluster: Cluster, db: marble.Database) -> None:
    orders, _ = create(db)
    take(db, 0)
    cluster.stop_node(3)
    begun = time.monotonic()
    db.drop_table("orders")
    assert time.monotonic() - begun < 20
    with pytest.raises(UsageError, match="dropped"):
        orders.write([{"customer": 1, "id": 1}])
    db.create_table("orders", ORDERS, ["customer", "id"], together_with="offsets")
    take(db, 1)
    cluster.start_node(3)
    take(db, 2)
    assert db.table("orders").count_rows() == 2 * len(CUSTOMERS)
    db.drop_table("offsets")
    db.drop_table("orders")
    eventually(
        lambda: all(not server.database.status()["partitions"] for server in cluster.servers.values()), "no groups"
    )


@pytest.mark.slow
def test_one_is_made_while_a_partition_is_away(cluster: Cluster, db: marble.Database) -> None:
    db.create_table("orders", ORDERS, ["customer", "id"], partitions=3, replicas=1)
    away = next(node for node in cluster.servers if node != cluster.leader())
    cluster.stop_node(away)
    with marble.connect("grpc://" + cluster.config.endpoints[cluster.leader()], timeout_s=4) as hasty:
        with pytest.raises(
            OutcomeUnknownError, match="table 'offsets' is made, and some partitions do not have it yet"
        ):
            hasty.create_table("offsets", OFFSETS, ["customer", "source"], together_with="orders")
        unnoticed = mock.patch.object(Node, "misses", return_value=False)
        with unnoticed, pytest.raises(OutcomeUnknownError, match="table 'apart' is made"):
            hasty.create_table("apart", ORDERS, ["customer", "id"], partitions=3, replicas=1)
    cluster.start_node(away)
    take(db, 0)
    check_taken(db, 0)


@pytest.mark.long
def test_a_dropped_one_comes_back_beside_the_others(cluster: Cluster, db: marble.Database) -> None:
    url = "grpc://" + ",".join(cluster.config.endpoints.values())
    create(db)
    take(db, 0)
    before = datetime.datetime.now(datetime.UTC).isoformat()
    for names in (["offsets"], ["orders", "offsets"]):
        for name in names:
            db.drop_table(name)
        for name in names:
            assert main(["restore", url, url, "--table", name, "--at", before]) == 0
    assert db.table("offsets").info.lies_with(db.table("orders").info)
    take(db, 1)
    check_taken(db, 1)


@pytest.mark.slow
@pytest.mark.parametrize("consistency", ["linearizable", "local"])
def test_who_has_a_dropped_one_does_not_read_the_next_of_its_name(
    cluster: Cluster, db: marble.Database, consistency: Any
) -> None:
    """It may be divided by another column."""
    _, former = create(db)
    take(db, 0)
    reads = [
        lambda: former.get((1, "shop"), consistency=consistency),
        lambda: former.get_many([(1, "shop")], consistency=consistency),
        lambda: former.scan(consistency=consistency).to_table(),
        lambda: former.scan(at="now").to_table(),
        former.count_rows,
    ]
    assert all(read() for read in reads)
    other = cluster.servers[1].database
    other.drop_table("offsets")
    other.create_table("offsets", OFFSETS, ["customer", "source"], together_with="orders")
    for server in cluster.servers.values():
        assert server.database.table("offsets").count_rows() == 0
    for read in reads:
        with pytest.raises(UsageError, match="'offsets' that was meant has been dropped"):
            read()


def test_who_waits_for_a_lease_goes_on_when_its_partition_has_moved(cluster: Cluster, db: marble.Database) -> None:
    orders = db.create_table("orders", ORDERS, ["customer", "id"], partitions=1, replicas=1)
    home = db.partitions("orders")[0].leader
    waiter = orders.partition(0)._route.group.remote
    with db.lease("worker", table=orders, partition=0, ttl_s=600):
        assert main(["members", f"grpc://{cluster.config.endpoints[1]}", "--drain", str(home)]) == 0
        eventually(lambda: orders.info.group(0) not in cluster.servers[home].backend.node.machines, "the move")
        with mock.patch.object(waiter._tracker, "candidates", return_value=[cluster.config.endpoints[home]]):
            assert not waiter.await_lease("worker", 600, 0.01)
