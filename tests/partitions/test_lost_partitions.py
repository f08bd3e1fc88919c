"""Nodes go down, and each of the others says which partitions are offline or lack replicas: in metrics, health, status and doctor."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from prometheus_client.parser import text_string_to_metric_families
from server.cluster import SCHEMA, WAIT_S, Cluster, eventually, rows

import marble
import marble.client
from marble.commands.cli import main
from marble.model.partitioning import FIRST_GROUP

Make = Callable[..., Cluster]
PARTITIONS = 10


def metric(cluster: Cluster, node: int, name: str) -> dict[str, float]:
    """The values of a gauge, by its label, if it has one."""
    text = cluster.servers[node].get_metrics_text()
    (family,) = [family for family in text_string_to_metric_families(text) if family.name == name]
    return {"".join(sample.labels.values()): sample.value for sample in family.samples}


def faults(cluster: Cluster, node: int) -> tuple[float, float]:
    """How many partitions `node` says are offline, and lack replicas."""
    offline, lacking = (
        metric(cluster, node, f"marble_partitions_{name}")[""] for name in ("offline", "under_replicated")
    )
    return offline, lacking


def asleep(cluster: Cluster) -> bool:
    """Whether all partitions rest everywhere."""
    nodes = [server._started("a test").node for server in cluster.servers.values()]
    groups = [(node, group) for node in nodes for group in [*node.machines] if group >= FIRST_GROUP]
    return all(node.call(lambda raft: raft.quiesced, group).result() for node, group in groups)


@pytest.mark.long
def test_each_survivor_tells_which_partitions_are_lost(make_cluster: Make, capsys: pytest.CaptureFixture[str]) -> None:
    cluster = make_cluster(5, election_timeout_ms=3000)
    url = ",".join(cluster.config.endpoints.values())
    with marble.connect(f"grpc://{url}") as db:
        db.create_table("orders", SCHEMA, ["id"], partitions=PARTITIONS, replicas=3).write(rows(0, 100))
        plan = [set(place.nodes) for place in db.partitions("orders")]
    eventually(lambda: {faults(cluster, node) for node in cluster.servers} == {(0, 0)}, "all to be well")
    eventually(lambda: asleep(cluster), "the partitions to rest")
    for node in (4, 5):
        cluster.stop_node(node)
    offline = [number for number, nodes in enumerate(plan) if {4, 5} <= nodes]
    lacking = [number for number, nodes in enumerate(plan) if {4, 5} & nodes]
    assert 0 < len(offline) < len(lacking), "the plan shows nothing"
    # Nobody writes, and none of them wakes for this.
    eventually(
        lambda: {faults(cluster, node) for node in cluster.servers} == {(len(offline), len(lacking))},
        "all survivors to count them",
    )
    for node in cluster.servers:
        by_replicas = metric(cluster, node, "marble_partitions")
        assert by_replicas["1"] == len(offline)
        assert sum(by_replicas.values()) == PARTITIONS
        check = cluster.servers[node].get_health_details()["partitions"]
        assert not check.healthy
        assert f"orders partition{'s' if len(offline) > 1 else ''} {offline[0]}" in check.detail
        assert "nodes 4 and 5 are away" in check.detail
    main(["status", f"grpc://{cluster.servers[1].endpoint}"])
    told = capsys.readouterr().out
    assert f"{len(offline)} partition" in told.splitlines()[0]
    assert "offline, 1 of 3 replicas, nodes 4 and 5 are away" in told
    assert main(["doctor", cluster.servers[1].endpoint, "--timeout", "5"]) == 1
    assert "start node 4 or 5 again" in " ".join(capsys.readouterr().out.split())
    # One of the two is enough for a majority of each.
    cluster.start_node(4)
    eventually(lambda: {faults(cluster, node)[0] for node in cluster.servers} == {0}, "none to be offline")
    cluster.start_node(5)
    eventually(lambda: {faults(cluster, node) for node in cluster.servers} == {(0, 0)}, "all to be well again")


@pytest.mark.slow
def test_a_partition_that_moved_to_a_lost_majority_is_offline_whatever_the_plan_says(make_cluster: Make) -> None:
    """Its nodes were given up before others had its rows: nobody can carry out the new plan."""
    cluster = make_cluster(5, election_timeout_ms=3000)
    with marble.connect(f"grpc://{','.join(cluster.config.endpoints.values())}") as db:
        db.create_table("orders", SCHEMA, ["id"], partitions=PARTITIONS, replicas=3)
        plan = [set(place.nodes) for place in db.partitions("orders")]
    leader = cluster.leader()
    gone = [node for node in (1, 2, 3, 4, 5) if node != leader][:2]
    stuck = [nodes - set(gone) for nodes in plan if set(gone) <= nodes]
    assert stuck, "the plan shows nothing"
    for node in gone:
        cluster.stop_node(node)
    for node in gone:
        cluster.servers[cluster.leader()].remove_node(node, force=True)
    # Only who is left of each can know it, and tells the others.
    eventually(lambda: {faults(cluster, node)[0] for node in cluster.servers} == {len(stuck)}, "all to say so")


@pytest.mark.long
def test_a_node_that_is_away_with_the_only_copy_is_not_called_empty(
    make_cluster: Make, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The plan has its partition elsewhere as soon as it has lost its vote."""
    cluster = make_cluster(3)
    url, away = f"grpc://{','.join(cluster.config.endpoints.values())}", cluster.follower()
    with marble.connect(url) as db:
        db.create_table("orders", SCHEMA, ["id"], partitions=3, replicas=1).write(rows(0, 100))
    cluster.stop_node(away)
    assert main(["members", url, "--demote", str(away)]) == 0
    for server in cluster.servers.values():
        eventually(
            lambda each=server: (
                "the nodes that have the rows are away" in each.get_health_details()["partitions"].detail
            ),
            "all to say so",
        )
    with pytest.raises(marble.UsageError, match=f"Start node {away} again"):
        cluster.servers[cluster.leader()].remove_node(away)

    monkeypatch.setattr(marble.client, "connect", partial(marble.connect, timeout_s=2))
    capsys.readouterr()
    with ThreadPoolExecutor(1) as pool:
        draining = pool.submit(main, ["members", url, "--drain", str(away), "--remove", str(away)])
        try:
            said = eventually(lambda: "".join(capsys.readouterr()), "its first word")
            assert "perhaps 1 that have no leader" in said
        finally:
            cluster.start_node(away)
        assert draining.result(WAIT_S) == 0
    cluster.stop_node(away)
    with marble.connect(url) as db:
        assert db.table("orders").count_rows() == 100
    eventually(lambda: {faults(cluster, node) for node in cluster.servers} == {(0, 0)}, "all to be well")
