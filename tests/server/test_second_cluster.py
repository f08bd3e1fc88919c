"""New nodes that are a majority of their configuration must not write over the cluster that is there."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from server.cluster import SCHEMA, WAIT_S, Cluster, eventually, free_endpoints, rows

import marble
from marble.client.admin import ClusterAdmin
from marble.commands.cli import main
from marble.errors import UnavailableError
from marble.model.refusals import directory_replaced
from marble.node.first_election import FirstElection
from marble.raft.messages import Message, MessageKind
from marble.transport.wire.codec import Envelope


@pytest.fixture
def grown(make_cluster: Callable[..., Cluster]) -> Cluster:
    cluster = make_cluster(1)
    cluster.servers[1].database.create_table("t", SCHEMA, ["id"]).write(rows(0, 3))
    cluster.config = replace(cluster.config, node_endpoints=[cluster.config.endpoints[1], *free_endpoints(2)])
    return cluster


def await_refusal(cluster: Cluster, node: int) -> None:
    status = cluster.servers[node].get_cluster_status
    reason = eventually(lambda: status()["refusals"].get("1"), f"the refusal of node {node}")
    assert reason.startswith(f"node {node} begins another cluster")
    assert reason.endswith("join = true, and add them by `marble members`")


def ids_at(cluster: Cluster, node: int) -> list[int]:
    return cluster.servers[node].database.table("t").scan().to_table()["id"].to_pylist()


def test_new_nodes_elect_nobody_and_can_be_added_as_they_are_told(grown: Cluster) -> None:
    for node in (2, 3):
        grown.start_node(node)
        await_refusal(grown, node)
    eventually(lambda: grown.servers[2].get_cluster_status()["unconfirmed"] == [1], "node 3 to confirm")
    grown.stop_node(1)
    with pytest.raises(UnavailableError):
        grown.servers[2].backend.node.wait_for_leader(3)
    grown.start_node(1)
    for node in (2, 3):
        grown.stop_node(node)
    for node in (2, 3):
        shutil.rmtree(grown.directory / str(node))
        grown.joined[node] = grown.config.endpoints[node]
        grown.start_node(node)
        with ClusterAdmin(f"grpc://{grown.config.endpoints[1]}") as admin:
            admin.change_membership([marble.Change(marble.ChangeKind.ADD_LEARNER, node)], {node: grown.joined[node]})
        eventually(lambda node=node: node in grown.servers[node].get_members().all, "the new member")
        assert ids_at(grown, node) == [0, 1, 2]


def test_new_nodes_elect_nobody_while_the_old_one_is_away(grown: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    grown.stop_node(1)
    servers = [grown.start_node(node) for node in (2, 3)]
    eventually(lambda: all(each.get_cluster_status()["unconfirmed"] == [1] for each in servers), "both to confirm")
    with pytest.raises(UnavailableError):
        servers[0].wait_for_leader(2)
    assert main(["doctor", grown.config.endpoints[2]]) == 1
    assert "confirmed that they are empty: start node 1" in " ".join(capsys.readouterr().out.split())


def test_workers_that_start_before_the_old_one_join_it_when_it_is_back(tmp_path: Path) -> None:
    places = free_endpoints(3)

    def serve(node: int, nodes: int = 3, timeout_s: float = WAIT_S) -> marble.Database:
        config = marble.RaftClusterConfig("grows", places[:nodes], election_timeout_ms=600, heartbeat_interval_ms=100)
        return marble.serve(config, tmp_path / f"machine-{node}", node=node, timeout_s=timeout_s)

    with serve(1, nodes=1) as db:
        db.create_table("t", SCHEMA, ["id"]).write(rows(0, 3))
    with serve(2) as second, serve(3) as third:
        with marble.connect(f"grpc://{places[1]},{places[2]}", timeout_s=3) as client, pytest.raises(UnavailableError):
            client.create_table("t", SCHEMA, ["id"])
        with serve(1), ClusterAdmin(f"grpc://{places[0]}") as admin:
            eventually(lambda: admin.members().members.voters == (1, 2, 3), "the cluster to grow")
            second.table("t").write(rows(3, 4))
            assert third.table("t").scan().to_table()["id"].to_pylist() == [0, 1, 2, 3]


@pytest.fixture
def majority_suffices(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes the data directories that format version 1 can have: its clusters started without all their nodes."""
    monkeypatch.setattr(FirstElection, "admit", lambda _, envelopes: envelopes)


@pytest.mark.usefixtures("majority_suffices")
def test_nodes_that_began_while_the_old_one_was_away_stay_apart(grown: Cluster) -> None:
    grown.stop_node(1)
    for node in (2, 3):
        grown.start_node(node)
    other = grown.servers[grown.leader()].database.create_table("t", SCHEMA, ["id"])
    grown.start_node(1)
    for node in (2, 3):
        await_refusal(grown, node)
    other.write(rows(100, 101))
    grown.servers[1].database.table("t").write(rows(3, 4))
    assert [ids_at(grown, node) for node in (1, 2, 3)] == [[0, 1, 2, 3], [100], [100]]


@pytest.fixture
def without_node_2(make_cluster: Callable[..., Cluster], majority_suffices: None) -> Cluster:
    """Node 2 has never run. The others have written rows, and then node 3 has lost its directory."""
    cluster = make_cluster(1)
    cluster.stop_node(1)
    shutil.rmtree(cluster.directory / "1")
    cluster.config = replace(cluster.config, node_endpoints=free_endpoints(3))
    for node in (1, 3):
        cluster.start_node(node)
    cluster.servers[cluster.leader()].database.create_table("t", SCHEMA, ["id"]).write(rows(0, 3))
    assert ids_at(cluster, 1) == [0, 1, 2]
    cluster.stop_node(3)
    shutil.rmtree(cluster.directory / "3")
    return cluster


def await_words(cluster: Cluster, node: int, peer: int, words: str) -> None:
    status = cluster.servers[node].get_cluster_status
    eventually(lambda: words in status()["refusals"].get(str(peer), ""), f"the refusal of node {peer}")


def test_first_nodes_that_began_with_two_of_one_number_stay_apart(without_node_2: Cluster) -> None:
    cluster = without_node_2
    cluster.stop_node(1)
    for node in (2, 3):
        cluster.start_node(node)
    other = cluster.servers[cluster.leader()].database.create_table("t", SCHEMA, ["id"])
    for key in (100, 101):  # A restart changes nothing, although each has been called by the other by then.
        cluster.start_node(1)
        for node, peer in ((1, 2), (2, 1)):
            await_words(cluster, node, peer, "know node 3 by different data directories")
        other.write(rows(key, key + 1))
        assert cluster.servers[1].get_leader_endpoint() is None
        cluster.stop_node(1)
    assert ids_at(cluster, 2) == [100, 101]


def test_a_late_node_learns_of_the_others_which_directory_is_right(without_node_2: Cluster) -> None:
    cluster = without_node_2
    cluster.start_node(2)
    cluster.leader()
    assert ids_at(cluster, 2) == [0, 1, 2]
    cluster.stop_node(1)
    cluster.start_node(3)
    await_words(cluster, 3, 2, directory_replaced(3))


def test_votes_count_once_every_initial_member_has_shown_an_empty_log() -> None:
    def message(kind: MessageKind, sender: int, **fields: Any) -> Envelope:
        return Envelope(0, Message(kind, sender, 1, 1, **fields))

    election = FirstElection(1, [1, 2, 3, 4, 5])
    votes = [message(MessageKind.REQUEST_PRE_VOTE_RESPONSE, sender) for sender in (2, 3, 4)]
    assert election.admit(votes) == []
    no_proof = [
        message(MessageKind.REQUEST_PRE_VOTE_RESPONSE, 5, reject=True),
        message(MessageKind.REQUEST_VOTE, 5, log_index=7, log_term=1),
    ]
    assert election.admit(no_proof) == no_proof
    proof = message(MessageKind.REQUEST_PRE_VOTE, 5)
    assert election.admit([proof]) == [proof, *votes]
