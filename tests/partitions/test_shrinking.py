"""Nodes are drained and removed while others are away, and the command that does it is interrupted."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
from server.cluster import SCHEMA, WAIT_S, Cluster, eventually, rows

import marble
from marble.commands import member_commands
from marble.commands.cli import main
from marble.node.node import Node
from marble.node.partition_groups import PartitionGroups

Make = Callable[..., Cluster]


def url_of(cluster: Cluster) -> str:
    return "grpc://" + ",".join(cluster.config.endpoints.values())


def test_the_node_that_is_away_loses_its_vote_before_the_one_that_is_drained(make_cluster: Make) -> None:
    cluster = make_cluster(3)
    with marble.connect(url_of(cluster), timeout_s=WAIT_S) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=3)
        table.write(rows(0, 100))
        cluster.stop_node(3)
        cluster.leader()
        assert main(["members", url_of(cluster), "--demote", "2", "--remove", "3"]) == 0
        eventually(lambda: {place.nodes for place in db.partitions("t")} == {(1,)}, "all to be at node 1")
        table.write(rows(100, 200))
        assert table.count_rows() == 200


def test_a_node_keeps_its_vote_while_those_that_stay_are_no_majority(make_cluster: Make) -> None:
    cluster, looks, next_changes = make_cluster(3), [], PartitionGroups._next_changes
    with marble.connect(url_of(cluster), timeout_s=WAIT_S) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=3)
        table.write(rows(0, 100))
        with mock.patch.object(PartitionGroups, "_next_changes", return_value=[]):
            assert main(["members", url_of(cluster), "--demote", "2"]) == 0
            first = cluster.servers[1].database
            eventually(lambda: all(2 not in each for each in first.table("t").info.partitioning.voters), "the plan")
            cluster.stop_node(3)
            eventually(lambda: all(each.backend.node.misses(3) for each in cluster.servers.values()), "its end")
        with mock.patch.object(
            PartitionGroups, "_next_changes", lambda *given: looks.extend([next_changes(*given)]) or []
        ):
            eventually(lambda: len(looks) > 20, "leaders to look for their next steps")
        assert not any(looks)
        cluster.start_node(3)
        eventually(lambda: {place.nodes for place in db.partitions("t")} == {(1, 3)}, "the move")


@pytest.mark.slow
def test_a_drain_that_was_interrupted_goes_on_by_the_same_command(
    make_cluster: Make, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(member_commands, "STANDSTILL_S", 0)
    cluster = make_cluster(3)
    members, leaving = ["members", url_of(cluster)], cluster.follower()
    command = [*members, "--add", f"4={cluster.join_node(4).endpoint}", f"--drain={leaving}", f"--remove={leaving}"]
    with marble.connect(url_of(cluster), timeout_s=WAIT_S) as db, ThreadPoolExecutor(1) as pool:
        db.create_table("t", SCHEMA, ["id"], partitions=2).write(rows(0, 100))
        with mock.patch.object(PartitionGroups, "_next_changes", return_value=[]):
            with mock.patch.object(member_commands, "_wait_until_empty", side_effect=KeyboardInterrupt):
                assert main(command) == 130
            eventually(lambda: all(leaving not in each for each in db.table("t").info.partitioning.voters), "the plan")
            assert main([*members, f"--remove={leaving}"]) == 2
            assert f"node {leaving} still holds 2 partitions" in capsys.readouterr().err
            again = pool.submit(main, command)
            eventually(lambda: "waits until other nodes have" in capsys.readouterr().out, "its reason")
        assert again.result(WAIT_S) == 0
        assert db.table("t").count_rows() == 100
    assert main(command) == 2
    assert "has been removed already" in capsys.readouterr().err


def test_a_node_that_has_just_fallen_silent_is_not_counted_on(make_cluster: Make) -> None:
    cluster = make_cluster(3)
    leader = cluster.leader()
    silent, other = cluster.servers.keys() - {leader}
    cluster.stop_node(silent)
    with mock.patch.object(Node, "is_there", return_value=True), pytest.raises(marble.UsageError, match="would stop"):
        cluster.servers[cluster.leader()].remove_node(other)


def test_a_drain_takes_another_target_when_its_own_has_gone(make_cluster: Make) -> None:
    cluster = make_cluster(4)
    with marble.connect(url_of(cluster), timeout_s=WAIT_S) as db:
        db.create_table("t", SCHEMA, ["id"], partitions=1, replicas=1).write(rows(0, 100))
        [source] = db.partitions("t")[0].nodes
        with mock.patch.object(PartitionGroups, "_next_changes", return_value=[]):
            assert main(["members", url_of(cluster), f"--demote={source}"]) == 0
            [target] = eventually(lambda: {*db.table("t").info.partitioning.voters[0]} - {source}, "the plan")
            cluster.stop_node(target)
        eventually(lambda: {source, target}.isdisjoint(db.partitions("t")[0].nodes), "the move")
        assert db.table("t").count_rows() == 100
