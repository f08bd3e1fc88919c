"""Partitions for a program that embeds a node: in its own process where that leads, and at the others all the same."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from server.cluster import SCHEMA, Cluster, eventually, free_endpoints, rows
from transport.pki import Files

import marble
from marble.commands.cli import main
from marble.config import RaftClusterConfig, SecurityConfig
from marble.database.changes import Changes
from marble.errors import UnauthenticatedError
from marble.model.partitioning import group_of
from marble.node.node import Node
from marble.types import Role

Make = Callable[..., Cluster]
PARTITIONS = 6
ADMIN = "admin-0123456789"
TOKENS = f"""
[tokens.ops]
token = "{ADMIN}"
access = "admin"
"""


def led_by(db: marble.Database, node: int) -> list[int]:
    return [place.number for place in db.partitions("orders") if place.leader == node]


def spread(db: marble.Database, nodes: int) -> bool:
    return all(len(led_by(db, node)) == PARTITIONS // nodes for node in range(1, nodes + 1))


def transfer(server: marble.RaftServer, table: marble.Table, number: int, to: int) -> None:
    """Let another node lead a partition, if this one does, and the other one can."""
    node, group = server._started("a test").node, group_of(table.info.origin, number)
    if group in node.machines:
        node.transfer_leadership(to, group).exception(30)


@pytest.fixture
def cluster(make_cluster: Make) -> Cluster:
    cluster = make_cluster(3)
    db = cluster.servers[cluster.leader()].database
    db.create_table("orders", SCHEMA, ["id"], partitions=PARTITIONS, replicas=2)
    eventually(lambda: spread(db, 3), "an even share of leaders")
    return cluster


@pytest.mark.slow
def test_what_this_node_leads_is_written_and_read_in_this_process(cluster: Cluster, called: list[str]) -> None:
    for node, server in cluster.servers.items():
        table = server.database.table("orders")
        table.write(rows(0, 200, f"n{node}-"))
        mine = led_by(server.database, node)
        called.clear()
        for number in mine:
            part = table.partition(number)
            found = part.scan().to_table()
            keys = found.column("id").to_pylist()
            part.write(found)
            assert part.get(keys[0]) == {"id": keys[0], "name": f"n{node}-{keys[0]}"}
            assert part.get(keys[1], consistency="local") is not None
            part.delete(keys[0])
            assert part.count_rows() == len(keys) - 1
            part.write(rows(keys[0], keys[0] + 1), if_absent=True)
            changed = [row for batch in part.changes(since=0, timeout_s=0) for row in batch.column("id").to_pylist()]
            assert set(changed) == set(keys)
        assert called == []
        assert table.count_rows() == 200


@pytest.mark.long
def test_nothing_is_lost_or_out_of_order_while_leaders_change(cluster: Cluster) -> None:
    server = cluster.servers[1]
    table = server.database.table("orders")
    stop = threading.Event()
    counts = dict.fromkeys(range(4), 0)
    failures: list[BaseException] = []

    def write(first: int) -> None:
        """Each of some keys gets ever higher values, many at a time, so that one that overtakes another shows."""
        futures = []
        try:
            while not stop.is_set():
                counts[first] += 1
                futures.append(table.write_async(rows(first * 10, first * 10 + 10, f"{counts[first]}:")))
                if len(futures) > 20:
                    futures.pop(0).result(60)
            for future in futures:
                future.result(60)
        except BaseException as error:
            failures.append(error)

    threads = [threading.Thread(target=write, args=(first,)) for first in counts]
    for thread in threads:
        thread.start()
    try:
        for turn in range(4):
            for number in range(PARTITIONS):
                for each in cluster.servers.values():
                    transfer(each, table, number, to=turn % 3 + 1)
        cluster.stop_node(3)
        stop.wait(2)
        cluster.start_node(3)
        stop.wait(2)
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    assert failures == []
    found = {row["id"]: row["name"] for row in table.scan().to_table().to_pylist()}
    assert found == {key: f"{counts[key // 10]}:{key}" for key in range(40)}


@pytest.mark.slow
def test_changes_go_on_when_the_partition_moves_away(cluster: Cluster) -> None:
    leaving = cluster.follower()
    db = cluster.servers[leaving].database
    table = db.table("orders")
    [number, *_] = led_by(db, leaving)
    part = table.partition(number)
    table.write(rows(0, 100))
    mine = set(part.scan(["id"]).to_table().column("id").to_pylist())

    def follow(changes: Changes) -> list[int]:
        found: list[int] = []
        while set(found) != mine:
            found += next(changes).column("id").to_pylist()
        return found

    with part.changes(since=0) as changes:
        assert len(follow(changes)) == len(mine)
        url = "grpc://" + ",".join(cluster.config.endpoints.values())
        assert main(["members", url, "--drain", str(leaving)]) == 0
        assert not any(leaving in place.nodes for place in db.partitions("orders"))
        table.write(rows(0, 100, "later"))
        assert len(follow(changes)) == len(mine)
    assert table.count_rows() == 100


@pytest.mark.slow
def test_partitions_are_listed_as_their_leaders_know_them(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower still lists a member that has left until the next heartbeat."""
    status, left = Node._status, 9

    def lagging(*given: Any) -> dict[str, Any]:
        found = status(*given)
        return found if found["role"] == "leader" else found | {"members": [*found["members"], left]}

    monkeypatch.setattr(Node, "_status", lagging)
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values())) as client:
        for db in (client, *(server.database for server in cluster.servers.values())):
            assert not any(left in place.nodes for place in db.partitions("orders"))


@pytest.fixture
def guarded(tmp_path: Path) -> Iterator[Callable[[bool], list[marble.RaftServer]]]:
    """Makes three nodes with a secret and tokens, whose programs have one or not."""
    servers: list[marble.RaftServer] = []

    def make(with_token: bool) -> list[marble.RaftServer]:
        config = RaftClusterConfig(
            "guarded", free_endpoints(3), enable_ssl=True, election_timeout_ms=1000, heartbeat_interval_ms=100
        )
        for number in (1, 2, 3):
            (tmp_path / f"files-{number}").mkdir()
            files = Files(tmp_path / f"files-{number}")
            token = files.put("own.token", f"{ADMIN}\n".encode()) if with_token else None
            security = SecurityConfig(files.node(), files.tokens(TOKENS), files.secret(), token)
            server = marble.create_raft_server(data_dir=tmp_path / f"node-{number}", node_id=number, security=security)
            server.initialize(config)
            server.start()
            servers.append(server)
        return servers

    yield make
    for server in servers:
        server.stop()


def make_orders(servers: list[marble.RaftServer]) -> marble.RaftServer:
    """Make the table; return a server that does not lead group 0."""
    servers[0].wait_for_leader(30)
    leader = eventually(
        lambda: next((server for server in servers if server.get_role() is Role.LEADER), None), "a leader"
    )
    leader.database.create_table("orders", SCHEMA, ["id"], partitions=PARTITIONS, replicas=1)
    return next(server for server in servers if server is not leader)


def test_with_a_token_other_nodes_partitions_are_reached(guarded: Callable[[bool], list[marble.RaftServer]]) -> None:
    server = make_orders(guarded(True))
    table = server.database.table("orders")
    table.write(rows(0, 100))
    assert table.scan().to_table().equals(pa.Table.from_batches([rows(0, 100)]))
    with server.database.lease("batch", ttl_s=10):
        pass


def test_without_one_it_is_said_what_is_missing(guarded: Callable[[bool], list[marble.RaftServer]]) -> None:
    servers = guarded(False)
    with pytest.raises(UnauthenticatedError, match=r"token_file in \[node\] or SecurityConfig"):
        make_orders(servers)


def test_a_node_says_how_it_stands_while_groups_begin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with marble.open(tmp_path) as db:
        node = db._router.host.catalog.node
        ask = node._engine.ask

        def ask_late(question: Callable[[], object]) -> object:
            monkeypatch.undo()
            db.create_table("t", SCHEMA, ["id"], partitions=2)
            return ask(question)

        monkeypatch.setattr(node._engine, "ask", ask_late)
        assert node.standings().keys() >= {db.table("t").info.group(number) for number in (0, 1)}
