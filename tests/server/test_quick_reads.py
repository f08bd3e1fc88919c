"""Linearizable reads of a node's own process, and scans from afar: confirmed without the engine, at followers too."""

from __future__ import annotations

import functools
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
from server.cluster import SCHEMA, WAIT_S, Cluster, Writer, eventually, rows

import marble
from marble.config import TransportConfig
from marble.errors import UnavailableError
from marble.node.node import Node
from marble.transport.link.keepalive import Keepalive
from marble.transport.link.link import NEAR_S


def node_of(cluster: Cluster, number: int) -> Node:
    return cluster.servers[number]._started("a test").node


def connect(cluster: Cluster) -> marble.Database:
    return marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()), timeout_s=WAIT_S)


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "learners", "sockets"), [(3, 0, "auto"), (5, 0, "auto"), (4, 1, "off")])
def test_each_node_has_all_that_a_client_was_told(
    make_cluster: Callable[..., Cluster], nodes: int, learners: int, sockets: str
) -> None:
    """Such a write is answered before any node has applied it, and before followers know that it is committed."""
    cluster = make_cluster(nodes, transport=TransportConfig(sockets=sockets))

    def read(writer: Writer, number: int) -> int:
        node, here, quick = node_of(cluster, number), cluster.servers[number].database.table("t"), 0
        while writer.is_writing or not quick:
            key = writer.written - 1
            if node.confirm_quickly():
                quick += 1
                assert here.get(key, consistency="local") is not None, key
        return quick

    with connect(cluster) as db, ThreadPoolExecutor(nodes) as threads:
        written = db.create_table("t", SCHEMA, ["id"])
        if learners:
            demoted = cluster.follower()
            cluster.servers[cluster.leader()].add_node(demoted, cluster.config.endpoints[demoted], learner=True)
        with Writer(written) as writer:
            writer.wait_for_more(1)
            readers = threads.map(functools.partial(read, writer), cluster.servers)
            writer.wait_for_more(200)
        assert all(readers)


def test_threads_that_have_their_reads_confirmed_together_find_all_from_before_their_own(
    shared: Cluster, table: str
) -> None:
    here = shared.servers[shared.follower()].database.table(table)

    def read(writer: Writer) -> int:
        reads = 0
        while writer.is_writing:
            key = writer.written - 1
            assert here.get(key) is not None, key
            reads += 1
        return reads

    with connect(shared) as db, ThreadPoolExecutor(16) as threads, Writer(db.table(table)) as writer:
        writer.wait_for_more(1)
        readers = threads.map(read, [writer] * 16)
        writer.wait_for_more(150)
    assert sum(readers) > 0


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("leads", [True, False])
def test_a_node_that_is_left_alone_confirms_nothing(make_cluster: Callable[..., Cluster], leads: bool) -> None:
    cluster = make_cluster()
    number = cluster.leader() if leads else cluster.follower()
    node, table = node_of(cluster, number), cluster.servers[number].database.create_table("t", SCHEMA, ["id"])
    eventually(node.confirm_quickly, "a quick read")
    for other in [*cluster.servers.keys() - {number}]:
        cluster.stop_node(other)
    with ThreadPoolExecutor(16) as threads:
        assert not any(threads.map(lambda _: node.confirm_quickly(), range(16)))
    with pytest.raises(UnavailableError):
        table.get(1)


def test_a_process_that_answers_late_is_not_taken_for_a_distant_one(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    """As one does in which another thread computes. Distant nodes have no replication streams."""
    monkeypatch.setattr(Keepalive, "round_trip_s", 10 * NEAR_S)
    cluster = make_cluster()
    eventually(node_of(cluster, cluster.leader()).confirm_quickly, "a quick read")


def test_the_engine_does_not_wait_for_itself(make_cluster: Callable[..., Cluster]) -> None:
    """A callback of a write may run there."""
    cluster = make_cluster()
    for number in cluster.servers:
        node = node_of(cluster, number)
        eventually(node.confirm_quickly, "a quick read")
        assert node.call(lambda _, node=node: node.confirm_quickly()).result(WAIT_S) is False


def test_a_follower_of_five_needs_a_third_node(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(5)
    leader, number = cluster.leader(), cluster.follower()
    node = node_of(cluster, number)
    *others, third = cluster.servers.keys() - {leader, number}
    for other in others:
        cluster.stop_node(other)
    eventually(node.confirm_quickly, "a quick read")
    cluster.stop_node(third)
    assert not node.confirm_quickly()


@pytest.mark.long
def test_reads_leave_partitions_asleep(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster()
    nodes = [node_of(cluster, number) for number in cluster.servers]
    with connect(cluster) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=3)
        table.write(rows(0, 30))
        tables = [table, *(server.database.table("t") for server in cluster.servers.values())]
        groups = [table.info.group(number) for number in range(3)]

        def sleep() -> bool:
            return all(node.call(lambda raft: raft.quiesced, group).result() for node in nodes for group in groups)

        def read_in_their_sleep() -> bool:
            eventually(sleep, "sleep")
            assert [(each.count_rows(), each.scan().to_table().num_rows) for each in tables] == 4 * [(30, 30)]
            return sleep()

        # A follower's first read has no stream to ask on yet.
        eventually(read_in_their_sleep, "reads that wake nobody")


def test_those_of_threads_that_ask_together_are_counted_each(shared: Cluster, table: str) -> None:
    node = node_of(shared, shared.leader())
    eventually(node.confirm_quickly, "a quick read")
    before = node.metrics.snapshot()["reads_confirmed"]
    with ThreadPoolExecutor(16) as threads:
        quick = sum(threads.map(lambda _: sum(node.confirm_quickly() for _ in range(50)), range(16)))
    assert node.metrics.snapshot()["reads_confirmed"] - before >= quick > 0


def test_look_ups_from_afar_are_counted(shared: Cluster, table: str) -> None:
    def counted() -> int:
        return sum(node_of(shared, number).metrics.snapshot()["reads_confirmed"] for number in shared.servers)

    with connect(shared) as db:
        found, before = db.table(table), counted()
        for key in range(50):
            found.get(key)
    assert counted() - before >= 50
