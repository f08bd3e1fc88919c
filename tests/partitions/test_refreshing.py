"""A client's upkeep of what it knows of the nodes costs them no more with many partitions."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from server.cluster import SCHEMA, Cluster, rows

import marble
from marble.client.group_nodes import GroupNodes


def test_one_partition_asks_for_all_where_the_nodes_are(
    make_cluster: Callable[..., Cluster], called: list[str]
) -> None:
    cluster = make_cluster(1)
    [endpoint] = cluster.config.endpoints.values()
    with marble.connect(f"grpc://{endpoint}") as db:
        table = db.create_table("orders", SCHEMA, ["id"], partitions=8)
        table.write(rows(0, 100))
        client = db._router.cluster
        partitions = [client.group(table.info.group(number), [1]) for number in range(8)]
        client._refreshed = float("-inf")
        called.clear()
        for partition in partitions:
            partition._refresh()
            assert partition._tracker.candidates() == [endpoint]
            partition.close()
        assert called == [endpoint]


@pytest.mark.parametrize(("farewell_s", "ended"), [(60.0, 9), (0.0, 1)])
def test_sessions_in_many_partitions_hold_nobody_up_who_closes(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch, farewell_s: float, ended: int
) -> None:
    cluster = make_cluster(1)
    act, acted = GroupNodes._action, []

    def watch(nodes: GroupNodes, endpoint: str, name: str, *more: Any) -> bytes:
        acted.append(name)
        return act(nodes, endpoint, name, *more)

    monkeypatch.setattr(GroupNodes, "_action", watch)
    with marble.connect(f"grpc://{cluster.config.endpoints[1]}") as db:
        db.create_table("orders", SCHEMA, ["id"], partitions=8).write(rows(0, 100))
        monkeypatch.setattr("marble.router.router.FAREWELL_S", farewell_s)
    assert acted.count("close_session") == ended, "that of the catalog, and one for each partition"
