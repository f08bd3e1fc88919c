"""When a partition sleeps. It gets no ticks then: nothing that it is asked for may be left to the next one."""

from __future__ import annotations

import time
from collections.abc import Callable

import pyarrow as pa
import pytest
from calm_cluster import cluster
from server.cluster import Cluster, eventually

import marble
from marble.replica import cluster_clock
from marble.testing.loop import SECOND

SCHEMA = pa.schema([("id", pa.int64())])
WAIT_S = 10.0


def test_it_writes_the_snapshot_that_it_is_asked_for(make_cluster: Callable[..., Cluster]) -> None:
    server = make_cluster(1).servers[1]
    node = server._started("").node
    with server.database as db:
        table = db.create_table("events", SCHEMA, ["id"], partitions=2)
        table.write(pa.table({"id": range(20)}))
        for group in (table.info.group(0), table.info.group(1)):
            eventually(lambda group=group: node.call(lambda raft: raft.quiesced, group).result(), "sleep")
            # That look was its first turn since the last tick; a busy group may put off what comes in a second one.
            assert node.snapshot(group).result(WAIT_S) == node.machines[group].applied_index


@pytest.mark.slow
def test_in_a_crowd_it_sleeps_in_place_of_its_heartbeats() -> None:
    """Simulated nodes with even numbers take any groups for a crowd."""
    seen = set()
    for seed in range(1, 4):
        calm = cluster(seed)
        calm.loop.run_for(10 * SECOND)
        for _ in range(100):
            calm.partitioned.write()
        calm.loop.run_for(SECOND // 10)
        nodes = {node.id: node.process.hosted for node in calm.nodes.values()}
        woken = [(id_, group) for id_, node in nodes.items() for group in node.awake if group and node.leads(group)]
        cores = [nodes[id_].core(group) for id_, group in woken]
        # None sleeps while a follower lacks entries.
        level = [raft for raft in cores if all(each.match_index == raft.last_index for each in raft.progress.values())]
        calm.loop.run_for(SECOND)
        seen |= {(raft.id % 2 == 0, raft.quiesced) for raft in level}
    assert seen == {(True, True), (False, False)}


@pytest.mark.slow
def test_a_lease_that_wakes_it_counts_from_then(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else it would end with the next entry, as would rows that expire."""
    monkeypatch.setattr(cluster_clock, "SLACK_US", 10_000)
    made = make_cluster()
    with marble.connect("grpc://" + ",".join(made.config.endpoints.values()), timeout_s=WAIT_S) as db:
        table = db.create_table("events", SCHEMA, ["id"], partitions=1)
        table.write({"id": 1})
        group, nodes = table.info.group(0), [server._started("").node for server in made.servers.values()]
        eventually(lambda: all(node.call(lambda raft: raft.quiesced, group).result() for node in nodes), "sleep")
        slept = time.time()
        eventually(lambda: time.time() > slept + 3, "some seconds of it")
        with db.lease("one", table=table, partition=0):
            assert max(node.machines[group].time_us for node in nodes) / 1e6 > slept + 1
