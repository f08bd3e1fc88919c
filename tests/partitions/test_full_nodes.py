"""A node whose disk is full answers, and learns nothing new: others neither wait for it nor believe it."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

import pytest
from server.cluster import SCHEMA, WAIT_S, Cluster, eventually

import marble
from marble.commands.cli import main
from marble.lsm.machine import TableMachine
from marble.model.partitioning import partition_of
from marble.node import partition_groups
from marble.node.hosted_groups import HostedGroups
from marble.node.node import Node
from marble.node.options import NodeOptions
from marble.replica.futures import promise
from marble.runtime.disk_space import NoSpaceToStartError
from marble.testing.disk import SimulatedFiles
from marble.web.partitions import most_informed


@pytest.mark.slow
def test_moves_that_do_not_end_hold_up_no_others(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, change = make_cluster(2), HostedGroups.change_members
    url, leaving = "grpc://" + ",".join(cluster.config.endpoints.values()), cluster.follower()
    with marble.connect(url, timeout_s=WAIT_S) as db:
        stuck, _ = (db.create_table(name, SCHEMA, ["id"], partitions=4, replicas=1) for name in ("stuck", "free"))

        def hang(host: HostedGroups, group: int, changes: Any) -> Any:
            return promise() if partition_of(group)[0] == stuck.info.home else change(host, group, changes)

        monkeypatch.setattr(HostedGroups, "change_members", hang)
        monkeypatch.setattr(partition_groups, "MOVES_MAX", 1)
        assert main(["members", url, "--demote", str(leaving)]) == 0
        eventually(lambda: all(leaving not in place.nodes for place in db.partitions("free")), "the others' moves")
        eventually(lambda: cluster.act(leaving, "status")["partitions_moving"] == 2, "word of those that wait")


def test_each_replica_is_asked_in_turn_until_one_knows_the_present(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, status = make_cluster(3), Node._status
    stale = {1, 2, 3}

    def told(node: Node, *given: Any, **more: Any) -> dict[str, Any]:
        found = status(node, *given, **more)
        return found | {"lacks_space": True, "members": [9]} if found["node_id"] in stale else found

    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()), timeout_s=WAIT_S) as db:
        db.create_table("t", SCHEMA, ["id"], partitions=1)
        monkeypatch.setattr(Node, "_status", told)
        for well in (3, 2, 1, 3, 2):
            stale = {1, 2, 3} - {well}
            eventually(lambda: db.partitions("t")[0].nodes == (1, 2, 3), f"the word of node {well}")


def test_its_view_of_partitions_is_not_shown() -> None:
    full, other = {"leader_id": 1, "lacks_space": True, "partitions_offline": 4}, {"leader_id": 1}
    assert most_informed([full, other]) is other


def test_one_that_cannot_open_its_log_says_why() -> None:
    files, options = SimulatedFiles(Random(1)), NodeOptions("test", 1, {1: "a:1"})
    files.full = True
    with pytest.raises(NoSpaceToStartError, match="free some space"):
        Node(options, files, {0: TableMachine()})
