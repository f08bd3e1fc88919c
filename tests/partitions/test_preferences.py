"""Nodes that want to lead partitions: what the replicas keep of that, and how a worker asks for it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pyarrow as pa
import pytest
from aio.running import run
from server.cluster import SCHEMA, WAIT_S, Cluster, Writer, eventually, refused, rows

import marble
import marble.aio
from marble._core.raft import Proposal, build_entries
from marble.errors import UsageError
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.model.machine import Result
from marble.model.partitioning import Partitioning, group_of
from marble.types import EntryKind

PARTITIONS = 6


def apply(machine: TableMachine, *proposals: Proposal) -> list[Result]:
    return machine.apply(build_entries(0, machine.applied_index + 1, 1, list(proposals), 1))


def create(name: str, partitions: int = 4) -> Proposal:
    voters = ((1, 2),) * partitions
    definition = payload.encode_create_table(name, SCHEMA, ["id"])
    return Proposal(
        EntryKind.CREATE_PARTITIONED, 0, payload.encode_partitioned(definition, Partitioning(("id",), voters, voters))
    )


def wish(table: int, node: int, *numbers: int) -> Proposal:
    return Proposal(EntryKind.PREFER_PARTITIONS, 0, payload.encode_preference(table, node, numbers))


def preferred(machine: TableMachine) -> dict[str, tuple[int, ...]]:
    return {info.name: info.partitioning.preferred for info in machine.tables() if info.partitioning is not None}


def sections(machine: TableMachine) -> list[str]:
    return [name for batch in machine.capture().batches() for name in batch.column("section").to_pylist()]


def test_the_newest_wish_counts_and_lives_as_long_as_the_table() -> None:
    machine = TableMachine()
    apply(machine, create("t"), create("u"))
    without = sections(machine)
    apply(machine, wish(1, 2, 0, 1), wish(1, 3, 1, 2), wish(2, 3, 0))
    assert preferred(machine) == {"t": (2, 3, 3, 0), "u": (3, 0, 0, 0)}
    other = TableMachine()
    other.restore(machine.applied_index, machine.capture().batches())
    for each in (machine, other):
        assert preferred(each) == {"t": (2, 3, 3, 0), "u": (3, 0, 0, 0)}
        apply(each, Proposal(EntryKind.DROP_TABLE, 0, payload.encode_drop_table("t")), create("t"))
        assert preferred(each) == {"t": (), "u": (3, 0, 0, 0)}
        apply(each, wish(2, 3))
        assert preferred(each) == {"t": (), "u": ()}
        # Older nodes can read this.
        assert sections(each) == without


def test_a_wish_that_cannot_be_changes_nothing() -> None:
    machine = TableMachine()
    apply(
        machine, create("t"), Proposal(EntryKind.CREATE_TABLE, 0, payload.encode_create_table("whole", SCHEMA, ["id"]))
    )
    assert apply(machine, wish(9, 1, 0)) == [Result(0)]  # Its table may have been dropped.
    results = apply(machine, wish(1, 1, 4), wish(2, 1, 0), wish(1, 0, 1), wish(1, 1, 2, 2))
    assert all(result.error_code for result in results)
    assert preferred(machine) == {"t": ()}


def led_by(db: marble.Database, node: int) -> list[int]:
    return [place.number for place in db.partitions("orders") if place.leader == node]


@pytest.fixture
def cluster(make_cluster: Callable[..., Cluster]) -> Cluster:
    cluster = make_cluster(3)
    db = cluster.servers[cluster.leader()].database
    db.create_table("orders", SCHEMA, ["id"], partitions=PARTITIONS, replicas=2)
    db.table("orders").write(rows(0, 200))
    return cluster


@pytest.mark.slow
def test_a_worker_gets_its_partitions_and_works_in_its_own_process(cluster: Cluster, called: list[str]) -> None:
    worker, other = cluster.follower(), cluster.leader()
    db = cluster.servers[worker].database
    wanted = [place.number for place in db.partitions("orders") if worker not in place.nodes][:1] + [
        place.number for place in db.partitions("orders") if worker in place.nodes
    ][:3]
    found = db.partitions("orders", prefer=wanted)
    assert [place.number for place in found] == [*range(PARTITIONS)]
    eventually(lambda: set(wanted) <= set(led_by(db, worker)), "the lead of what was asked for")
    table = db.table("orders")
    called.clear()
    for number in wanted:
        part = table.partition(number)
        kept = part.scan().to_table()
        part.write(kept)
        assert part.get(kept.column("id")[0].as_py()) is not None
    assert called == []
    assert table.count_rows() == 200

    # Another one comes up, and wants some of them.
    cluster.servers[other].database.partitions("orders", prefer=wanted[:2])
    eventually(lambda: set(wanted[:2]) <= set(led_by(db, other)), "the lead of what was asked for later")
    assert set(wanted[2:]) <= set(led_by(db, worker))
    for node in (worker, other):
        cluster.servers[node].database.partitions("orders", prefer=[])
    eventually(lambda: all(len(led_by(db, node)) == 2 for node in cluster.servers), "even shares")
    assert table.count_rows() == 200


@pytest.mark.slow
def test_a_partition_ends_where_it_has_left_while_it_is_written(make_cluster: Callable[..., Cluster]) -> None:
    """Its log is never empty there if it goes on taking entries."""
    cluster = make_cluster(3)
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()), timeout_s=WAIT_S) as db:
        table = db.create_table("moving", SCHEMA, ["id"], partitions=1, replicas=1)
        table.write(pa.table({"id": range(-10_000, 0), "name": ["x" * 2000] * 10_000}))  # Its snapshot takes a while.
        [[old]] = (place.nodes for place in db.partitions("moving"))
        new = cluster.servers[next(node for node in cluster.servers if node != old)].database
        with Writer(table) as writer, Writer(table), Writer(table):
            writer.wait_for_more()
            new.partitions("moving", prefer=[0])
            eventually(lambda: cluster.servers[old].database.status()["partitions"] == 0, "the end of the group")
            writer.wait_for_more()
        assert table.count_rows() >= 10_000 + writer.written


@pytest.mark.slow
def test_partitions_that_sleep_are_handed_over_too(cluster: Cluster) -> None:
    worker = cluster.follower()
    server = cluster.servers[worker]
    table = server.database.table("orders").info
    groups = [group_of(table.origin, number) for number in range(PARTITIONS)]

    def asleep() -> bool:
        return all(
            node.status(group)["quiesced"]
            for each in cluster.servers.values()
            for group in groups
            if group in (node := each._started("a test").node).machines
        )

    eventually(asleep, "rest")
    held = [place.number for place in server.database.partitions("orders") if worker in place.nodes]
    server.database.partitions("orders", prefer=held)
    eventually(lambda: led_by(server.database, worker) == held, "the lead of partitions that slept")


def test_who_cannot_lead_is_told_so(cluster: Cluster) -> None:
    db = cluster.servers[1].database
    db.create_table("whole", SCHEMA, ["id"])
    wrong: Any
    for wrong in ([PARTITIONS], [-1], ["1"], "1", 1, [True], [1.0], {1: 2}.items()):
        with pytest.raises(UsageError, match="prefer is a list of numbers of partitions, from 0 to 5, not "):
            db.partitions("orders", prefer=wrong)
    with pytest.raises(UsageError, match="'whole' has no partitions"):
        db.partitions("whole", prefer=[0])
    url = "grpc://" + ",".join(cluster.config.endpoints.values())
    with (
        marble.connect(url, timeout_s=WAIT_S) as client,
        pytest.raises(UsageError, match="client of the cluster: call it on"),
    ):
        client.partitions("orders", prefer=[1])
    leader = cluster.servers[cluster.leader()]
    learner = cluster.join_node(4)
    leader.add_node(4, learner.endpoint, learner=True)
    eventually(lambda: 4 in learner.get_members().all, "a learner")
    with pytest.raises(UsageError, match="node 4 has no vote in the cluster, so it cannot lead"):
        learner.database.partitions("orders", prefer=[1])
    assert learner.database.partitions("orders", prefer=[])


def test_on_a_loop(tmp_path: Any) -> None:
    async def main() -> None:
        async with marble.aio.open(tmp_path / "own") as db:
            await db.create_table("orders", SCHEMA, ["id"], partitions=2)
            assert [place.leader for place in await db.partitions("orders", prefer=[1])] == [1, 1]
            with pytest.raises(UsageError, match="from 0 to 1"):
                await db.partitions("orders", prefer=[2])

    run(main)


def test_what_clients_send_is_looked_at(cluster: Cluster) -> None:
    for body, told in (
        ({"name": "orders", "node": 1, "partitions": [PARTITIONS]}, "has no partition 6"),
        ({"name": "orders", "node": 0, "partitions": [1]}, ">= 1 at `$.node`"),
        ({"name": "orders", "node": 1, "partitions": ["1"]}, "Expected `int`, got `str`"),
        ({"name": "none", "node": 1, "partitions": [1]}, "there is no table 'none'"),
    ):
        with refused(UsageError, told):
            cluster.act(cluster.follower(), "prefer_partitions", body)
    assert isinstance(
        cluster.act(cluster.follower(), "prefer_partitions", {"name": "orders", "node": 1, "partitions": [1]})["index"],
        int,
    )


def test_a_node_tells_what_it_leads_without_a_majority(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(3)
    db = cluster.servers[1].database
    db.create_table("t", SCHEMA, ["id"], partitions=3, replicas=1)
    eventually(lambda: len(db.led_partitions("t")) == 1, "its share")
    cluster.stop_node(2)
    cluster.stop_node(3)
    assert len(db.led_partitions("t")) == 1
    cluster.stop_node(1)
    with pytest.raises(marble.UnavailableError):
        db.led_partitions("t")
