"""Limits are changed one node after the other, so for a while the nodes differ in them."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace

import pyarrow as pa
import pytest
from server.cluster import Cluster, eventually


@pytest.mark.parametrize("purged", [False, True])
def test_a_node_takes_entries_that_it_would_not_write_itself(
    make_cluster: Callable[..., Cluster], purged: bool
) -> None:
    cluster = make_cluster(3)
    small, leader = cluster.follower(), cluster.servers[cluster.leader()]
    table = leader.database.create_table("t", pa.schema([("id", pa.int64()), ("data", pa.binary())]), ["id"])
    data = random.Random(1).randbytes(3 << 20)
    cluster.stop_node(small)
    for _ in range(2):
        table.write({"id": 0, "data": data})
    if purged:
        leader.take_snapshot()
    cluster.config = replace(cluster.config, max_entry_size=4096, append_bytes_max=4096)
    server = cluster.start_node(small)
    for key in (1, 2):
        index = table.write({"id": key, "data": data})
        eventually(lambda index=index: server.backend.machine.applied_index >= index, "the entry at that node")
    assert server.database.table("t").scan(consistency="local").to_table()["data"].to_pylist() == [data] * 3
