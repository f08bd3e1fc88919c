"""Workers without numbers: each runs a node that is free, and writes whoever leads."""

from __future__ import annotations

import asyncio
import logging
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from server.cluster import SCHEMA, eventually, free_endpoints, rows

import marble
from marble.client.admin import ClusterAdmin
from marble.commands.cli import main
from marble.errors import UsageError
from marble.node.node import Node
from marble.server.worker_node import ADD_ATTEMPTS, WorkerNode

TIMES = {"election_timeout_ms": 600, "heartbeat_interval_ms": 100}


def node_of(db: marble.Database) -> int | None:
    """Which node runs in this worker."""
    node = db._router.host.catalog
    return None if node is None else int(node.node.options.node_id)


def leads(db: marble.Database) -> bool:
    return db._router.host.leader(0) is not None


@pytest.fixture
def config() -> marble.RaftClusterConfig:
    return marble.RaftClusterConfig("served", free_endpoints(3), **TIMES)


@pytest.fixture
def workers(config: marble.RaftClusterConfig, tmp_path: Path) -> Iterator[list[marble.Database]]:
    """Four for three nodes."""
    with ExitStack() as stack:
        yield [stack.enter_context(marble.serve(config, tmp_path)) for _ in range(4)]


def test_each_worker_takes_a_node_and_the_next_that_is_free(workers: list[marble.Database]) -> None:
    assert [node_of(each) for each in workers] == [1, 2, 3, None]
    with ThreadPoolExecutor(4) as threads:
        tables = [*threads.map(lambda db: db.create_table("t", SCHEMA, ["id"], exist_ok=True), workers)]
        writes = threads.map(
            lambda at: [tables[at].write({"id": at * 100 + n, "name": "x"}) for n in range(20)], range(4)
        )
        assert len({index for each in writes for index in each}) >= 20
    assert [table.count_rows() for table in tables] == [80] * 4
    # The leader's worker ends; the one that had no node takes its place, and nothing is lost.
    leader = next(each for each in workers[:3] if leads(each))
    node = node_of(leader)
    leader.close()
    eventually(lambda: node_of(workers[3]) == node, "the node in another worker")
    for worker, table in zip(workers, tables, strict=True):
        if worker is not leader:
            table.write({"id": 1000, "name": "y"})
            assert table.count_rows() == 81


def test_writes_of_a_worker_keep_their_order_while_the_lead_moves(workers: list[marble.Database]) -> None:
    table = workers[0].create_table("t", SCHEMA, ["id"])
    sent = []
    for number in range(600):
        sent.append(table.write_async({"id": 1, "name": f"{number}"}))
        if number % 200 == 100:
            leader = next(each for each in workers[:3] if leads(each))
            to = next(each for each in (1, 2, 3) if each != node_of(leader))
            leader._router.host.catalog.node.transfer_leadership(to)
        if number % 50 == 49:
            assert table.write({"id": 1, "name": f"{number}, waited for"}) >= sent[-1].result()
    indexes = [each.result(60) for each in sent]
    assert indexes == sorted(indexes)
    assert table.get(1) == {"id": 1, "name": "599, waited for"}
    table.delete(1)
    assert table.get(1) is None
    with workers[0].transaction() as t:
        t.write("t", {"id": 2, "name": "a"})
    assert workers[3].table("t").get(2) == {"id": 2, "name": "a"}


def test_a_deletion_comes_after_the_writes_from_before_it_while_the_lead_moves(workers: list[marble.Database]) -> None:
    workers[0].create_table("t", SCHEMA, ["id"])
    for key in range(8):
        worker = eventually(lambda: next((each for each in workers[:3] if leads(each)), None), "a leader")
        table = worker.table("t")
        writes = [table.write_async({"id": key, "name": f"{number}"}) for number in range(30)]
        to = next(each for each in (1, 2, 3) if each != node_of(worker))
        worker._router.host.catalog.node.transfer_leadership(to)
        writes += [table.write_async({"id": key, "name": f"{number}"}) for number in range(30)]
        deleted = table.delete(key)
        assert deleted > max(each.result(60) for each in writes)
        assert table.get(key) is None


def test_a_node_that_the_running_cluster_does_not_know_joins_it(tmp_path: Path) -> None:
    places = free_endpoints(2)
    with marble.serve(marble.RaftClusterConfig("grows", places[:1], **TIMES), tmp_path) as one:
        table = one.create_table("t", SCHEMA, ["id"])
        table.write({"id": 1, "name": "a"})
        both = marble.RaftClusterConfig("grows", places, **TIMES)
        for _ in range(2):  # It is the same node when it comes again.
            with marble.serve(both, tmp_path) as other:
                assert node_of(other) == 2
                node = other._router.host.catalog.node
                eventually(lambda node=node: node.members().voters == (1, 2), "its vote")
                other.table("t").write({"id": 2, "name": "b"})
                assert other.table("t").count_rows() == 2


@pytest.mark.slow
@pytest.mark.parametrize("apart", [False, True], ids=["on one machine", "on their own"])
def test_new_nodes_never_start_a_cluster_beside_the_one_that_is_down(tmp_path: Path, apart: bool) -> None:
    places = free_endpoints(3)
    with marble.serve(marble.RaftClusterConfig("grows", places[:1], **TIMES), tmp_path / "old") as one:
        one.create_table("t", SCHEMA, ["id"])
    all_three = marble.RaftClusterConfig("grows", places, **TIMES)
    directory = tmp_path / ("new" if apart else "old")
    with ExitStack() as stack:
        new = [
            stack.enter_context(marble.serve(all_three, directory, node=node, first=1 if apart else None, timeout_s=1))
            for node in (2, 3)
        ]
        for worker in new:
            with pytest.raises(marble.UnavailableError):
                worker.tables()
        stack.enter_context(marble.serve(all_three, tmp_path / "old", node=1))
        for worker, node in zip(new, (2, 3), strict=True):
            eventually(lambda worker=worker, node=node: node_of(worker) == node, "the node in its worker")
            assert [info.name for info in worker.tables()] == ["t"]


def test_the_first_node_starts_the_cluster_also_if_others_wait_to_join_it(tmp_path: Path) -> None:
    all_three = marble.RaftClusterConfig("begins", free_endpoints(3), **TIMES)
    with ExitStack() as stack:
        new = [
            stack.enter_context(marble.serve(all_three, tmp_path, node=node, first=1, timeout_s=1)) for node in (2, 3)
        ]
        one = stack.enter_context(marble.serve(all_three, tmp_path, node=1, first=1))
        one.create_table("t", SCHEMA, ["id"])
        for worker, node in zip(new, (2, 3), strict=True):
            eventually(lambda worker=worker, node=node: node_of(worker) == node, "the node in its worker")
            there = worker._router.host.catalog.node
            eventually(lambda there=there: there.members().voters == (1, 2, 3), "all votes")


def test_a_node_that_was_added_a_moment_ago_is_not_added_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    places = free_endpoints(2)
    asked: list[int] = []
    is_member = WorkerNode._is_member

    def before_it_was_added(worker: WorkerNode, node: int) -> bool:
        asked.append(node)
        if len(asked) > 1:
            return is_member(worker, node)
        worker._add(node)
        return False

    monkeypatch.setattr(WorkerNode, "_is_member", before_it_was_added)
    with marble.serve(marble.RaftClusterConfig("grows", places[:1], **TIMES), tmp_path) as one:
        one.create_table("t", SCHEMA, ["id"])
        with marble.serve(marble.RaftClusterConfig("grows", places, **TIMES), tmp_path) as other:
            assert node_of(other) == 2


@pytest.mark.parametrize("unheard", [ADD_ATTEMPTS - 1, ADD_ATTEMPTS], ids=["it stood still", "behind a firewall"])
def test_a_worker_asks_again_when_the_leader_has_not_heard_its_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, unheard: int
) -> None:
    places = free_endpoints(2)
    asked: list[str] = []
    identify = Node.identify

    def identify_late(node: Node, endpoint: str) -> int:
        asked.append(endpoint)
        if len(asked) <= unheard:
            raise marble.UnavailableError("no answer in time")
        return identify(node, endpoint)

    monkeypatch.setattr(Node, "identify", identify_late)
    both = marble.RaftClusterConfig("grows", places, **TIMES)
    with marble.serve(marble.RaftClusterConfig("grows", places[:1], **TIMES), tmp_path) as one:
        one.create_table("t", SCHEMA, ["id"])
        if unheard == ADD_ATTEMPTS:
            with pytest.raises(UsageError, match=r"node 2 does not answer.*no answer in time"):
                marble.serve(both, tmp_path)
        with marble.serve(both, tmp_path) as other:
            assert node_of(other) == 2
    assert len(asked) == unheard + 1


def test_workers_with_numbers_run_their_own_nodes(config: marble.RaftClusterConfig, tmp_path: Path) -> None:
    with ExitStack() as stack:
        workers = [stack.enter_context(marble.serve(config, tmp_path, node=node)) for node in (3, 1, 3)]
        assert [node_of(worker) for worker in workers] == [3, 1, None]
        workers[0].close()
        eventually(lambda: node_of(workers[2]) == 3, "the node in the next worker with its number")
    with pytest.raises(UsageError, match=r"node is 4, but the cluster's nodes are \[1, 2, 3\]"):
        marble.serve(config, tmp_path, node=4)
    wrong: Any = "1"
    with pytest.raises(UsageError, match="first is the number of a node, not '1'"):
        marble.serve(config, tmp_path, first=wrong)
    far = marble.RaftClusterConfig("far", [*free_endpoints(1), "192.0.2.1:5001"])
    with pytest.raises(UsageError, match=r"node 2 is at 192.0.2.1:5001, which is no address of this machine"):
        marble.serve(far, tmp_path, node=2)


@pytest.mark.slow
def test_a_worker_whose_node_is_removed_takes_another_and_nobody_runs_that_one(tmp_path: Path) -> None:
    places = free_endpoints(2)
    both = marble.RaftClusterConfig("shrinks", places, **TIMES)
    with ExitStack() as stack:
        one = stack.enter_context(marble.serve(marble.RaftClusterConfig("shrinks", places[:1], **TIMES), tmp_path))
        one.create_table("t", SCHEMA, ["id"]).write({"id": 1, "name": "a"})
        other = stack.enter_context(marble.serve(both, tmp_path))
        other.table("t").write({"id": 2, "name": "b"})
        with ClusterAdmin("grpc://" + ",".join(places)) as admin:
            admin.change_membership([marble.Change(marble.ChangeKind.REMOVE, 2)])
        eventually(lambda: node_of(other) is None, "a worker without a node")
        with pytest.raises(
            UsageError, match="node 2 was removed from the cluster: give this worker a node with a number"
        ):
            marble.serve(both, tmp_path, node=2)
        with marble.serve(both, tmp_path) as late:
            assert node_of(late) is None
            assert late.table("t").count_rows() == 2
        one.close()
        eventually(lambda: node_of(other) == 1, "the node that is left in the worker that is left")
        assert other.table("t").count_rows() == 2
    shutil.rmtree(tmp_path / "node-2")
    with pytest.raises(UsageError, match="node 2 was removed"):
        marble.serve(both, tmp_path, node=2)
    for name in ("shrinks", "restored"):
        source, target = tmp_path / "node-1", tmp_path / "node-2"
        assert main(["restore", str(source), str(target), "--cluster-id", name, "--node", f"2={places[1]}"]) == 0
        with marble.serve(marble.RaftClusterConfig(name, {2: places[1]}, **TIMES), tmp_path, node=2) as anew:
            assert anew.table("t").count_rows() == 2
        shutil.rmtree(target)


def test_who_leads_partitions_is_told_without_asking_others(workers: list[marble.Database]) -> None:
    workers[0].create_table("spread", SCHEMA, ["id"], partitions=6)

    def led() -> list[int]:
        return sorted(number for worker in workers for number in worker.led_partitions("spread"))

    eventually(lambda: led() == [*range(6)], "a leader of each partition")
    assert workers[3].led_partitions("spread") == []
    with pytest.raises(marble.UnavailableError, match="other workers run all nodes of this machine"):
        workers[3].partitions("spread", prefer=[1])


def test_partitions_are_written_by_every_worker(workers: list[marble.Database]) -> None:
    table = workers[3].create_table("spread", SCHEMA, ["id"], partitions=4)
    for number, worker in enumerate(workers):
        worker.table("spread").write([{"id": number * 100 + n, "name": "x"} for n in range(50)])
    assert table.count_rows() == 200


def test_on_a_loop(config: marble.RaftClusterConfig, tmp_path: Path) -> None:
    async def work(number: int) -> int:
        async with marble.aio.serve(config, tmp_path) as db:
            table = await db.create_table("t", SCHEMA, ["id"], exist_ok=True)
            await asyncio.gather(*(table.write({"id": number * 100 + n, "name": "x"}) for n in range(50)))
            await written.wait()
            count = await table.count_rows()
            await written.wait()  # Nobody leaves before all have counted.
            return count

    async def main() -> None:
        assert await asyncio.gather(*map(work, range(3))) == [150] * 3

    written = asyncio.Barrier(3)
    asyncio.run(main())


def test_who_waits_says_so(
    config: marble.RaftClusterConfig, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("marble.client.leader_client.TOLD_AFTER_S", 0.1)
    monkeypatch.setattr("marble.client.leader_client.Backoff._told", -100.0)
    with caplog.at_level(logging.WARNING, "marble.client"), marble.serve(config, tmp_path, timeout_s=1) as db:
        with pytest.raises(marble.UnavailableError):
            db.tables()
    assert "waits for the cluster, for up to" in caplog.text


def test_mistakes_are_named(tmp_path: Path) -> None:
    elsewhere = marble.RaftClusterConfig("far", ["192.0.2.1:5001"])
    with pytest.raises(
        UsageError, match=r"none of the cluster's nodes is at an address of this machine: 192.0.2.1:5001"
    ):
        marble.serve(elsewhere, tmp_path)
    wrong: Any = "grpc://127.0.0.1:5001"
    with pytest.raises(UsageError, match="serve takes a RaftClusterConfig"):
        marble.serve(wrong)
    with marble.serve(marble.RaftClusterConfig("alone", free_endpoints(1)), tmp_path) as db:
        with pytest.raises(UsageError, match="cannot have tables that are not replicated"):
            db.create_table("own", SCHEMA, ["id"], replicated=False)
    with pytest.raises(UsageError, match="closed"):
        db.tables()


@pytest.mark.slow
def test_the_first_worker_goes_on_when_its_partitions_and_its_node_have_gone(tmp_path: Path) -> None:
    endpoints = free_endpoints(2)
    with ExitStack() as stack:

        def worker(node: int) -> marble.Database:
            config = marble.RaftClusterConfig("grown", endpoints[:node], **TIMES)
            return stack.enter_context(marble.serve(config, tmp_path, node=node, first=1))

        first = worker(1)
        tables = [
            first.create_table(f"t{count}", SCHEMA, ["id"], partitions=count, replicas=count and 1)
            for count in (None, 2)
        ]
        for table in tables:
            table.write(rows(0, 10))
        worker(2)
        with ClusterAdmin(f"grpc://{endpoints[1]}") as admin:
            eventually(lambda: len(admin.members().members.voters) == 2, "the second voter")
        assert main(["members", f"grpc://{endpoints[1]}", "--drain", "1", "--remove", "1"]) == 0
        eventually(lambda: node_of(first) is None, "the end of the first node")
        for table in tables:
            assert table.scan(consistency="local").count_rows() == 10
            table.write(rows(10, 11))
            assert table.count_rows() == 11


@pytest.mark.slow
def test_without_a_majority_a_worker_ends_in_time_whatever_it_writes_into_partitions(
    config: marble.RaftClusterConfig, tmp_path: Path
) -> None:
    with marble.serve(config, tmp_path, timeout_s=3) as db:
        with marble.serve(config, tmp_path) as other, marble.serve(config, tmp_path):
            other.create_table("t", SCHEMA, ["id"], partitions=24)
            table = db.table("t")
            # The first write opens a session in each partition, which may take longer than this worker's timeout.
            eventually(lambda: table.write_async(rows(0, 200)).exception() is None, "a write into all partitions")
        table.write_async(rows(0, 200))
        begun = time.monotonic()
    assert time.monotonic() - begun < 20


def secured(place: Path, holder: str) -> marble.SecurityConfig:
    """Of a worker with the token of `holder`; the nodes know "admin" and "write"."""
    known = "".join(f'[tokens.{each}]\ntoken = "{each * 8}"\naccess = "{each}"\n' for each in ("admin", "write"))
    for name, text in {"tokens": known, "secret": "s" * 64, holder: holder * 8}.items():
        if not (place / name).exists():
            (place / name).touch(0o600)
            (place / name).write_text(text)
    return marble.SecurityConfig(None, marble.TokensConfig(place / "tokens"), place / "secret", place / holder)


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("first", [None, 2])
def test_a_worker_whose_token_is_refused_starts_no_cluster_of_its_own(tmp_path: Path, first: int | None) -> None:
    config = marble.RaftClusterConfig("served", free_endpoints(2), **TIMES)

    def second(holder: str) -> marble.Database:
        return marble.serve(config, tmp_path / "b", node=2, first=first, security=secured(tmp_path, holder))

    with marble.serve(config, tmp_path / "a", node=1, first=1, security=secured(tmp_path, "admin")) as db:
        db.create_table("t", SCHEMA, ["id"])
        with pytest.raises(marble.UnauthenticatedError, match="new node 2 cannot ask node 1"), second("stale"):
            pass
        with pytest.raises(marble.ForbiddenError, match="may not add its new node 2"), second("write"):
            pass
        with second("admin") as joined:
            assert [info.name for info in joined.tables()] == ["t"]
