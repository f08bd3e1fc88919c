"""The time of logs while the clocks of running nodes are wrong, or are set."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable

import pyarrow as pa
import pytest
from server.cluster import WAIT_S, Cluster, eventually

import marble
from marble.replica.groups import Groups

SECOND = 1_000_000
TIMED = pa.schema([("id", pa.int64()), ("at", pa.timestamp("us"))])


def set_clock(cluster: Cluster, node: int, ahead_s: int) -> None:
    cluster.servers[node].backend.node._clocks._wall_us = lambda: time.time_ns() // 1000 + ahead_s * SECOND


def hears(cluster: Cluster, node: int, other: int, ahead_s: int) -> bool:
    told_us = cluster.servers[node].backend.node._clocks.time_us([other])
    return told_us is not None and abs(told_us / SECOND - time.time() - ahead_s) < 3


def slow_down(cluster: Cluster, slow: int) -> None:
    set_clock(cluster, slow, -600)
    pairs = list(itertools.permutations(cluster.servers, 2))
    eventually(lambda: all(hears(cluster, a, b, -600 if b == slow else 0) for a, b in pairs), "all clocks at all nodes")


def connect(cluster: Cluster) -> marble.Database:
    return marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()), timeout_s=WAIT_S)


def behind_s(table: marble.Table) -> float:
    """How far a new row is dated back."""
    table.write({"id": 1})
    return time.time() - table.get_many([1])["at"][0].value / SECOND


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("nodes", [1, 3])
def test_a_partition_that_sleeps_hears_that_the_clocks_were_set(
    make_cluster: Callable[..., Cluster], nodes: int
) -> None:
    cluster = make_cluster(nodes)
    with connect(cluster) as db:
        table = db.create_table("t", TIMED, ["id"], partitions=1, ttl=3600, ttl_column="at", ttl_stamped=True)
        for _ in range(3):
            table.write({"id": 1})
        all_groups = [server.backend.node._groups for server in cluster.servers.values()]
        eventually(lambda: all(table.info.group(0) in groups._sleep_counted_at for groups in all_groups), "sleep")
        for node in cluster.servers:
            set_clock(cluster, node, 600)

        def has_stepped(groups: Groups) -> bool:
            noted_us = [each + groups.clocks._monotonic_us() for each in [*groups.clocks._noted_us.values()]]
            return len(noted_us) == nodes and min(noted_us) / SECOND > time.time() + 590

        eventually(lambda: all(map(has_stepped, all_groups)), "the new time at all nodes")
        for server in cluster.servers.values():
            server.backend.node.call(lambda raft: None).result(WAIT_S)  # The turn in which that was noted is over.
        assert behind_s(table) < -590


def test_a_new_leader_knows_the_clock_of_the_former_one(make_cluster: Callable[..., Cluster]) -> None:
    """Else it would go by the slow one, and all that is written until the other is back would end at once then."""
    cluster = make_cluster()
    leader, slow = cluster.leader(), cluster.follower()
    slow_down(cluster, slow)
    with connect(cluster) as db:
        table = db.create_table("t", TIMED, ["id"], ttl=3600, ttl_column="at", ttl_stamped=True)
        cluster.stop_node(leader)
        assert behind_s(table) < 60


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("slow_leads", [True, False])
def test_partitions_are_read_at_one_moment_while_one_clock_is_slow(
    make_cluster: Callable[..., Cluster], slow_leads: bool
) -> None:
    cluster = make_cluster()
    slow = cluster.leader() if slow_leads else cluster.follower()
    slow_down(cluster, slow)
    with connect(cluster) as db:
        table = db.create_table("t", TIMED, ["id"], partitions=3)
        table.write([{"id": id_, "at": None} for id_ in range(20)])
        assert table.scan(at="now").to_table().num_rows == 20
