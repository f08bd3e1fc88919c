"""Partitions that have ended at a node leave neither rows nor connections behind."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from server.cluster import SCHEMA, Cluster, eventually, rows

import marble
from marble.lsm.machine import TableMachine


@pytest.mark.slow
def test_tables_that_come_and_go_cost_a_node_nothing(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(3)
    url = "grpc://" + ",".join(cluster.config.endpoints.values())
    machines: list[TableMachine] = []
    for _ in range(4):
        with marble.connect(url) as db:
            table = db.create_table("t", SCHEMA, ["id"], partitions=4)
            table.write(rows(0, 100))
            groups = [table.info.group(number) for number in range(4)]
        nodes = [server.backend.node for server in cluster.servers.values()]
        for server in cluster.servers.values():
            assert server.database.table("t").count_rows() == 100
        machines += [node.machines[group] for node in nodes for group in groups if group in node.machines]
        with marble.connect(url) as db:  # It has used no partition, and tells none.
            db.drop_table("t")
        eventually(lambda: not any(group in node.machines for node in nodes for group in groups), "their end")  # noqa: B023
    assert len(machines) >= 32
    eventually(lambda: not any(machine.table_bytes for machine in machines), "machines without rows")
    for server in cluster.servers.values():
        running = server._running
        assert len(running.groups._services) <= 4
        assert len(server.database._router.host._replicas) <= 5


@pytest.mark.slow
def test_a_scan_outlasts_its_table(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(1)
    server = cluster.servers[1]
    with marble.connect(f"grpc://{server.endpoint}") as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=2)
        table.write(rows(0, 60_000, "x" * 1000))
        groups = {table.info.group(number) for number in range(2)}
        reader = table.scan().to_reader()
        count = reader.read_next_batch().num_rows
        server.database.drop_table("t")
        eventually(lambda: groups.isdisjoint(server.backend.node.machines), "the end of its partitions")
        db.create_table("next", SCHEMA, ["id"], partitions=2).count_rows()
        assert count + reader.read_all().num_rows == 60_000
