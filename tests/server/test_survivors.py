"""Nodes that are gone for good: partitions are not given up without a word, and the rest of a lost majority becomes a new cluster."""

from __future__ import annotations

import contextlib
import dataclasses
import re
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from server.cluster import PATIENT, SCHEMA, WAIT_S, Cluster, eventually, free_endpoints, rows

import marble
from marble.backup.operations import restore
from marble.client.admin import ClusterAdmin
from marble.commands.cli import main
from marble.commands.survivors import back_up_survivors
from marble.config import RaftClusterConfig
from marble.errors import CorruptionError, UnavailableError, UsageError
from marble.logstore.log import Log
from marble.runtime.env import SystemFiles
from marble.server.server import create_raft_server
from marble.types import Change, ChangeKind

MakeCluster = Callable[..., Cluster]
PARTITIONS = 10
ROWS = 200


def url_of(cluster: Cluster, *nodes: int) -> str:
    return "grpc://" + ",".join(cluster.config.endpoints[node] for node in nodes or cluster.config.voters)


def filled(cluster: Cluster) -> dict[int, tuple[int, ...]]:
    """A table without partitions and one with; the nodes of each partition."""
    with marble.connect(url_of(cluster), timeout_s=WAIT_S) as db:
        db.create_table("whole", SCHEMA, ["id"]).write(rows(0, ROWS))
        db.create_table("spread", SCHEMA, ["id"], partitions=PARTITIONS).write(rows(0, ROWS))
        return {place.number: place.nodes for place in db.partitions("spread")}


def cut_off(places: dict[int, tuple[int, ...]], gone: set[int]) -> set[int]:
    return {number for number, nodes in places.items() if len(gone.intersection(nodes)) > 1}


@pytest.mark.long
def test_nodes_whose_partitions_need_them_are_not_removed(
    make_cluster: MakeCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = make_cluster(5, election_timeout_ms=2000)
    places = filled(cluster)
    # Two that have some partition's majority, and leave the cluster its own.
    gone = next({one, other} for one in range(1, 6) for other in range(1, one) if cut_off(places, {one, other}))
    for node in gone:
        cluster.stop_node(node)
    cluster.leader()
    url = url_of(cluster, *cluster.servers)
    words = [each for node in gone for each in ("--remove", str(node))]
    first = min(cut_off(places, gone))
    for named in (words, words[:2], words[2:]):
        assert main(["members", url, *named]) == 2
        told = capsys.readouterr().err
        assert f"partition {first} of table 'spread'" in told
        assert "would never have a leader again" in told
        assert "--force" in told
    with ClusterAdmin(url, timeout_s=WAIT_S) as admin:
        assert gone < set(admin.members().members.voters)

    assert main(["members", url, *words, "--force"]) == 0
    told = capsys.readouterr().out
    found = {int(number) for number in re.findall(r"given up: partition (\d+) of table 'spread'", told)}
    assert found == cut_off(places, gone)


@pytest.mark.long
def test_a_transition_does_not_end_without_a_node_that_is_needed_by_now(
    make_cluster: MakeCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = make_cluster(5, election_timeout_ms=2000)
    removed, lost, _ = filled(cluster)[0]
    cluster.stop_node(removed)
    cluster.leader()
    assert main(["members", url_of(cluster, *cluster.servers), f"--remove={removed}", "--transition=explicit"]) == 0
    cluster.stop_node(lost)
    eventually(lambda: not any(each.backend.node.is_there(lost) for each in cluster.servers.values()), "its end")
    leave = ["members", url_of(cluster, *cluster.servers), "--leave"]
    assert main(leave) == 2
    assert "would never have a leader again" in capsys.readouterr().err
    assert main([*leave, "--force"]) == 0


def test_a_node_keeps_its_vote_while_the_others_that_answer_are_no_majority(
    make_cluster: MakeCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = make_cluster(3)
    url, leader = url_of(cluster), cluster.leader()
    away, needed = cluster.servers.keys() - {leader}
    cluster.stop_node(away)
    eventually(lambda: not any(each.backend.node.is_there(away) for each in cluster.servers.values()), "its end")
    for option in ("--drain", "--demote", "--remove"):
        assert main(["members", url, option, str(needed)]) == 2
        assert f"no majority without node {away}" in capsys.readouterr().err
    assert main(["members", url, "--remove", str(away)]) == 0
    assert main(["members", url, "--drain", str(needed)]) == 0


def test_a_leader_that_is_needed_must_answer_where_it_is_to_be(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(2)
    leader, (nowhere,) = cluster.leader(), free_endpoints(1)
    moved = [Change(ChangeKind.ADD_VOTER, leader)]
    with ClusterAdmin(url_of(cluster), timeout_s=WAIT_S) as admin:
        with pytest.raises(UsageError, match=f"node {leader} runs at .* no node at {nowhere}"):
            admin.change_membership(moved, {leader: nowhere})
        by_name = cluster.config.endpoints[leader].replace("127.0.0.1", "localhost")
        admin.change_membership(moved, {leader: by_name})
        assert admin.members().endpoints[leader] == by_name


def test_a_drain_says_that_it_waits_for_the_end_of_its_transition(
    make_cluster: MakeCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["members", url_of(make_cluster(2)), "--drain", "2", "--transition", "explicit"]) == 0
    assert "no partition moves until" in capsys.readouterr().out


def test_a_survivor_is_asked_where_it_answers(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = make_cluster(1)
    cluster.join_node(2)
    assert main(["members", url_of(cluster), "--add", f"2={cluster.joined[2]}"]) == 0
    cluster.create_table("t")
    for node in (1, 2):
        cluster.stop_node(node)
    del cluster.joined[2]
    cluster.join_node(2)
    assert main(["backup", f"grpc://{cluster.joined[2]}", str(tmp_path / "saved"), "--survivors"]) == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "named"), [("test", [1]), ("test", [2, 1, 3]), ("other", [1])], ids=["emptied", "all named", "foreign"]
)
def test_nodes_that_have_begun_anew_are_no_survivors(
    make_cluster: MakeCluster, tmp_path: Path, name: str, named: list[int]
) -> None:
    cluster = make_cluster(3)
    filled(cluster)
    incarnations = lambda: cluster.servers[1].get_cluster_status()["incarnations"]  # noqa: E731
    eventually(lambda: len(incarnations()) == 3, "node 1 to know the others")
    for node in (2, 3):
        cluster.stop_node(node)
        shutil.rmtree(cluster.directory / str(node))
    eventually(lambda: _leaderless(cluster), "the survivor to know that nobody leads")
    # With node 1 among them, they would wait for it to confirm that it is empty.
    whole = cluster.config
    cluster.config = dataclasses.replace(
        whole, cluster_id=name, node_endpoints={node: whole.endpoints[node] for node in (2, 3)}
    )
    for node in (2, 3):
        cluster.start_node(node)
    cluster.servers[2].wait_for_leader(WAIT_S)
    url = "grpc://" + ",".join(whole.endpoints[node] for node in named)
    _, remains = back_up_survivors(url, tmp_path / "saved")
    assert [each.survivors for each in remains] == [{1}] * (1 + PARTITIONS)
    assert not any(each.is_whole for each in remains)
    # The survivor has never heard of one that joins them.
    cluster.join_node(4)
    assert main(["members", url_of(cluster, 2), "--learner", f"4={cluster.joined[4]}"]) == 0
    eventually(lambda: len(cluster.servers[4].get_cluster_status()["incarnations"]) > 1, "node 4 to meet them")
    with pytest.raises(UsageError, match="are not of one cluster: name only"):
        back_up_survivors("grpc://" + ",".join(whole.endpoints.values()), tmp_path / "mixed")


def test_a_node_without_whom_there_would_be_no_majority_must_answer(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(1)
    (nowhere,) = free_endpoints(1)
    with ClusterAdmin(url_of(cluster), timeout_s=WAIT_S) as admin:
        with pytest.raises(UsageError, match="node 2 does not answer, and without it there would be no majority"):
            admin.change_membership([Change(ChangeKind.ADD_VOTER, 2)], {2: nowhere})
        # Without a vote it harms nobody.
        admin.change_membership([Change(ChangeKind.ADD_LEARNER, 2)], {2: nowhere})
        with pytest.raises(UsageError, match="node 2 does not answer"):
            admin.change_membership([Change(ChangeKind.ADD_VOTER, 2)])
        assert admin.members().members.voters == (1,)


@pytest.mark.long
def test_what_a_lost_majority_leaves_becomes_a_new_cluster(
    make_cluster: MakeCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = make_cluster(5, election_timeout_ms=2000)
    places = filled(cluster)
    with pytest.raises(UsageError, match="every group has a leader"):
        back_up_survivors(url_of(cluster), tmp_path / "early")
    for node in (1, 2, 3):
        cluster.stop_node(node)
    lost = {number for number, nodes in places.items() if not {4, 5}.intersection(nodes)}
    assert lost, "some partition is to be lost"
    url = url_of(cluster, 4)
    eventually(lambda: _leaderless(cluster), "the survivors to know that nobody leads")
    assert main(["backup", url, str(tmp_path / "saved"), "--survivors"]) == 2
    told = capsys.readouterr().err
    assert f"no node that answers has a copy of partition {min(lost)} of table 'spread'" in told
    assert main(["backup", url, str(tmp_path / "saved"), "--survivors", "--without-lost"]) == 0
    told = capsys.readouterr().out
    assert re.search(r"[45] +what was written after 20\d\d-.* UTC +the tables without partitions", told)
    assert re.search(rf"- +everything +partition {min(lost)} of table 'spread'", told)

    cluster.stop()
    config = RaftClusterConfig("new", free_endpoints(2), election_timeout_ms=600, heartbeat_interval_ms=100)
    with contextlib.ExitStack() as stack:
        for node in config.voters:
            restore(tmp_path / "saved", tmp_path / f"new-{node}", "new", config.endpoints, node)
            server = stack.enter_context(create_raft_server(data_dir=tmp_path / f"new-{node}", node_id=node))
            server.initialize(config)
            server.start()
        with marble.connect("grpc://" + ",".join(config.endpoints.values()), timeout_s=WAIT_S) as db:
            assert db.table("whole").count_rows() == ROWS
            spread = db.table("spread")
            kept = {number: spread.partition(number).count_rows() for number in places}
            assert {number for number, count in kept.items() if not count} == lost
            assert sum(kept.values()) == spread.scan().to_table().num_rows
            # It goes on, the empty partitions too.
            spread.write(rows(0, ROWS, "again"))
            assert set(spread.scan().to_table()["name"].to_pylist()) == {f"again{number}" for number in range(ROWS)}


@pytest.mark.long
def test_who_has_given_a_partition_away_has_no_copy_of_it(make_cluster: MakeCluster, tmp_path: Path) -> None:
    """Though it runs that group again for a stale node that wants its vote, with a longer log than that has."""
    cluster = make_cluster(5, election_timeout_ms=2000)
    with marble.connect(url_of(cluster), timeout_s=WAIT_S) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=1)
        index, group = table.write(rows(0, ROWS, "x" * 5000)), table.info.group(0)
        _, stale, drained = table.info.partitioning.voters[0]
        machines = cluster.servers[stale].backend.node.machines
        eventually(lambda: group in machines and machines[group].applied_index >= index, "the rows")
        cluster.stop_node(stale)
    assert main(["members", url_of(cluster, *cluster.servers), "--drain", str(drained)]) == 0
    node, files = cluster.servers[drained].backend.node, cluster.directory / str(drained) / "tables"
    eventually(lambda: group not in node.machines and not [*files.glob(f"{group:08x}-*")], "its files' end", 60)
    for other in cluster.servers.keys() - {drained}:
        cluster.stop_node(other)
    cluster.start_node(stale)
    eventually(lambda: group in node.machines, "the question for a vote")
    _, (catalog, partition) = back_up_survivors(url_of(cluster, stale), tmp_path / "saved")
    assert (catalog.copy.node, partition.copy.node, partition.is_whole) == (drained, stale, False)
    restore(tmp_path / "saved", tmp_path / "new", "embedded")
    with marble.open(tmp_path / "new") as db:
        assert db.table("t").count_rows() == ROWS


def test_a_removal_gets_to_the_disk_without_further_writes(make_cluster: MakeCluster) -> None:
    """Else the last node would wait, after a crash, for the vote of one that is gone."""
    cluster = make_cluster(2, **PATIENT)
    leader = cluster.leader()
    with ClusterAdmin(url_of(cluster, leader)) as admin:
        admin.change_membership([Change(ChangeKind.REMOVE, cluster.follower())])

    def is_stored() -> bool:
        files = SystemFiles(cluster.directory / str(leader))
        # It is being written.
        with contextlib.suppress(CorruptionError), contextlib.closing(Log.open(files, writable=False)) as log:
            return log.groups[0].hard_state.commit >= log.groups[0].changes[-1]
        return False

    eventually(is_stored, "the commit index on the disk")


def _leaderless(cluster: Cluster) -> bool:
    with contextlib.suppress(UnavailableError):
        return all(server.get_cluster_status()["leader_id"] == 0 for server in cluster.servers.values())
    return False
