"""Limits are changed one node after the other, so for a while the nodes differ in them."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace

import pyarrow as pa
import pytest
from server.cluster import Cluster, eventually

SCHEMA = pa.schema([("id", pa.int64()), ("data", pa.binary())])
DATA = random.Random(1).randbytes(3 << 20)


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("purged", [False, True])
def test_a_node_takes_entries_that_it_would_not_write_itself(
    make_cluster: Callable[..., Cluster], purged: bool
) -> None:
    cluster = make_cluster(3)
    small, leader = cluster.follower(), cluster.servers[cluster.leader()]
    table = leader.database.create_table("t", SCHEMA, ["id"])
    cluster.stop_node(small)
    for _ in range(2):
        table.write({"id": 0, "data": DATA})
    if purged:
        leader.take_snapshot()
    cluster.config = replace(cluster.config, max_entry_size=4096, append_bytes_max=4096)
    server = cluster.start_node(small)
    for key in (1, 2):
        index = table.write({"id": key, "data": DATA})
        eventually(lambda index=index: server.backend.machine.applied_index >= index, "the entry at that node")
    assert server.database.table("t").scan(consistency="local").to_table()["data"].to_pylist() == [DATA] * 3


def test_one_entry_a_message_is_not_one_byte_of_a_snapshot(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(3, append_bytes_max=1, snapshot_distance=1, changes_bytes_max=0)
    away, leader = cluster.follower(), cluster.servers[cluster.leader()]
    cluster.stop_node(away)
    table = leader.database.create_table("t", SCHEMA, ["id"])
    index = table.write({"id": 0, "data": DATA})
    eventually(lambda: table.delete(1) and leader.get_cluster_status()["purged_index"] >= index, "a purge")
    server = cluster.start_node(away)
    eventually(lambda: server.backend.machine.applied_index >= index, "the snapshot at that node")
    assert server.database.table("t").get(0, consistency="local") == {"id": 0, "data": DATA}
