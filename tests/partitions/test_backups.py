"""Backups of running clusters whose tables have partitions, and other clusters made of them."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from server.cluster import PATIENT, SCHEMA, WAIT_S, Cluster, Writer, eventually, free_endpoints, rows

import marble
from marble.backup import cluster_backup
from marble.backup.operations import backup, restore, verify_directory
from marble.backup.repository import Repository
from marble.client.client import ClientOptions, ClusterClient
from marble.commands.cli import main
from marble.config import RaftClusterConfig
from marble.errors import UnavailableError, UsageError
from marble.model.partitioning import group_of
from marble.runtime.env import SystemFiles
from marble.server.server import create_arrow_flight_transport, create_raft_server

Make = Callable[..., Cluster]


def url_of(cluster: Cluster) -> str:
    return "grpc://" + ",".join(cluster.config.endpoints.values())


@contextlib.contextmanager
def restored(source: Path, target: Path, nodes: Sequence[int]) -> Iterator[marble.Database]:
    """A cluster of these nodes, made of a backup."""
    endpoints = dict(zip(nodes, free_endpoints(len(nodes)), strict=True))
    config = RaftClusterConfig("new", endpoints, **PATIENT)
    with contextlib.ExitStack() as stack:
        for node in nodes:
            restore(source, target / str(node), "new", endpoints, node)
        for node in nodes:
            server = create_raft_server(
                create_arrow_flight_transport(endpoints[node]), data_dir=target / str(node), node_id=node
            )
            stack.enter_context(server)
            server.initialize(config)
            server.start()
        yield stack.enter_context(marble.connect("grpc://" + ",".join(endpoints.values()), timeout_s=WAIT_S))


@pytest.mark.long
def test_a_cluster_with_partitions_becomes_others(make_cluster: Make, tmp_path: Path) -> None:
    cluster = make_cluster(5, snapshot_distance=50, **PATIENT)
    with marble.connect(url_of(cluster), timeout_s=WAIT_S) as db:
        plain = db.create_table("plain", SCHEMA, ["id"])
        plain.write(rows(0, 100))
        orders = db.create_table("orders", SCHEMA, ["id"], partitions=8)
        with Writer(orders) as writer:
            writer.wait_for_more(300)
            before = writer.written
            found = backup(url_of(cluster), tmp_path / "backup")
            writer.wait_for_more(1)
        orders.write(rows(0, 1, "changed later"))
    assert found.findings == []
    assert verify_directory(tmp_path / "backup").findings == []
    for node in cluster.config.voters:
        left = cluster.directory / str(node) / "checkpoints"
        assert not left.exists() or not list(left.iterdir())
    cluster.stop()
    for nodes in ((1, 2, 3), (7,)):
        with restored(tmp_path / "backup", tmp_path / f"of {len(nodes)}", nodes) as db:
            ids = db.table("orders").scan(["id"]).to_table()["id"].to_pylist()
            assert ids[:before] == list(range(before))
            assert len(set(ids)) == len(ids)
            assert db.table("plain").count_rows() == 100
            assert db.table("orders").get(0) == {"id": 0, "name": "x0"}
            db.table("orders").write(rows(1_000_000, 1_000_100))
            assert db.table("orders").count_rows() == len(ids) + 100
            assert {node for place in db.partitions("orders") for node in place.nodes} == set(nodes)


@pytest.mark.long
@pytest.mark.parametrize("from_snapshot", [False, True, "as of many tables"])
def test_other_nodes_get_tables_that_lie_together(
    make_cluster: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, from_snapshot: bool | str
) -> None:
    if from_snapshot == "as of many tables":
        monkeypatch.setattr("marble.lsm.snapshot.GATHERED_FROM", 0)
    cluster = make_cluster(3, **PATIENT)
    with marble.connect(url_of(cluster), timeout_s=WAIT_S) as db:
        orders = db.create_table("orders", SCHEMA, ["id"], partitions=4, replicas=2)
        notes = db.create_table("notes", SCHEMA, ["id"], together_with=orders)
        for table in (orders, notes):
            table.write(rows(0, 100))
        for node in cluster.servers if from_snapshot else ():
            cluster.act(node, "snapshot")
        backup(url_of(cluster), tmp_path / "both")
        db.drop_table("orders")  # By which the groups are numbered.
        backup(url_of(cluster), tmp_path / "one")
    cluster.stop()
    for name, nodes in (("both", (4, 5, 6)), ("one", (7,))):
        with restored(tmp_path / name, tmp_path / f"of {name}", nodes) as db:
            orders = db.create_table("orders", SCHEMA, ["id"], together_with="notes", exist_ok=True)
            with db.transaction() as t:
                t.write(orders, rows(7, 8, "new"))
                t.delete("notes", [7])
            assert orders.count_rows() == (100 if name == "both" else 1)
            assert db.table("notes").count_rows() == 99
            assert {node for place in db.partitions("notes") for node in place.nodes} == {*nodes}
            assert len({info.partitioning.voters for info in db.tables() if info.partitioning is not None}) == 1


@pytest.mark.slow
@pytest.mark.parametrize("into", ["{}/backup", "file://{}/backup"])
def test_transactions_over_partitions_are_in_it_as_a_whole_or_not_at_all(
    make_cluster: Make, tmp_path: Path, into: str
) -> None:
    url = url_of(make_cluster())
    with marble.connect(url, timeout_s=WAIT_S) as db:
        accounts = pa.schema({"id": pa.int64(), "cents": pa.int64()})
        table = db.create_table("accounts", accounts, ["id"], partitions=6, replicas=1)
        table.write(pa.table({"id": range(60), "cents": [0] * 60}))

        def pay(path: str) -> None:
            with db.transaction() as together:
                for account in range(60):
                    together.add(table, account, {"cents": 1})

        pay("")
        backup(url, into.format(tmp_path), pay)
        assert table.get(0)["cents"] > 3
    with restored(tmp_path / "backup", tmp_path, (1,)) as db:
        assert db.table("accounts").scan(at="now").to_table()["cents"].to_pylist() == [1] * 60


def before_checkpoints(monkeypatch: pytest.MonkeyPatch, action: Callable[[], object], times: int) -> None:
    """Let `action` happen after a backup has chosen its moment, so many `times`."""
    begin, left = cluster_backup._Attempt.begin, iter(range(times))

    def act_and_begin(attempt: Any) -> bool:
        if next(left, None) is not None:
            action()
        return begin(attempt)

    monkeypatch.setattr(cluster_backup._Attempt, "begin", act_and_begin)


@pytest.mark.slow
@pytest.mark.parametrize("into", ["{}/backup", "file://{}/backup"])
def test_snapshots_and_drops_while_it_is_made_do_not_tear_a_backup(
    make_cluster: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, into: str
) -> None:
    url = url_of(make_cluster())
    with marble.connect(url, timeout_s=WAIT_S) as db:
        accounts = pa.schema({"id": pa.int64(), "cents": pa.int64()})
        table = db.create_table("accounts", accounts, ["id"], partitions=3, replicas=1)
        table.write(pa.table({"id": range(60), "cents": [0] * 60}))
        db.create_table("gone", SCHEMA, ["id"], partitions=3, replicas=1).write(rows(0, 60))
        seen: list[str] = []

        def pay() -> None:
            with db.transaction() as together:
                for account in range(60):
                    together.add(table, account, {"cents": 1})
            assert main(["snapshot", url]) == 0

        def meanwhile(path: str) -> None:
            if not seen:
                db.drop_table("gone")
                pay()
            seen.append(path)

        before_checkpoints(monkeypatch, pay, 1)
        backup(url, into.format(tmp_path), meanwhile)
    with restored(tmp_path / "backup", tmp_path, (1,)) as db:
        assert db.table("accounts").scan().to_table()["cents"].to_pylist() == [1] * 60
        assert db.table("gone").count_rows() == 60
    assert not list(tmp_path.glob("**/checkpoints/*"))


@pytest.mark.slow
@pytest.mark.parametrize("into", ["{}/backup", "file://{}/backup"])
def test_a_backup_whose_checkpoints_are_lost_begins_anew(make_cluster: Make, tmp_path: Path, into: str) -> None:
    cluster = make_cluster()
    url = url_of(cluster)
    with marble.connect(url, timeout_s=WAIT_S) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=3, replicas=1)
        table.write(rows(0, 60, "old"))
        seen: list[str] = []

        def meanwhile(path: str) -> None:
            if not seen:
                table.write(rows(0, 60, "new"))
                assert main(["snapshot", url]) == 0
                for server in cluster.servers.values():
                    server._started("read").node.checkpoints.drop("00000001")
            seen.append(path)

        backup(url, into.format(tmp_path), meanwhile)
    with restored(tmp_path / "backup", tmp_path, (1,)) as db:
        assert db.table("t").scan().to_table().to_pylist() == rows(0, 60, "new").to_pylist()


@pytest.mark.slow
@pytest.mark.parametrize("into", ["{}/backup", "file://{}/backup"])
def test_a_backup_fails_when_snapshots_pass_its_moment_again_and_again(
    make_cluster: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, into: str
) -> None:
    monkeypatch.setattr(cluster_backup, "TRIES_MAX", 4)
    monkeypatch.setattr(cluster_backup, "MOMENTS_MAX", 1)
    url = url_of(make_cluster())
    with marble.connect(url, timeout_s=WAIT_S) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=3, replicas=1)

        def write_and_shorten() -> None:
            table.write(rows(0, 60))
            assert main(["snapshot", url]) == 0

        before_checkpoints(monkeypatch, write_and_shorten, 3)
        with pytest.raises(UnavailableError, match=r"part of a transaction.*Try again"):
            backup(url, into.format(tmp_path))
        assert not [*tmp_path.glob("backup*/identity.json"), *tmp_path.glob("backup/backups/*")]
        assert not list(tmp_path.glob("**/checkpoints/*"))
        monkeypatch.undo()
        assert backup(url, into.format(tmp_path)).findings == []
    with restored(tmp_path / "backup", tmp_path, (1,)) as db:
        assert db.table("t").count_rows() == 60


@pytest.mark.slow
def test_rows_that_go_into_a_new_table_while_snapshots_pass_the_moment_are_in_one_of_them(
    make_cluster: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = url_of(make_cluster())
    with marble.connect(url, timeout_s=WAIT_S) as db:
        old, busy = (db.create_table(name, SCHEMA, ["id"], partitions=3, replicas=1) for name in ("old", "busy"))
        old.write(rows(0, 60))
        end_at, seen, passes = cluster_backup.end_at, [], iter([False])
        monkeypatch.setattr(
            cluster_backup,
            "end_at",
            lambda *given: end_at(*given) and (given[2] != busy.info.group(2) or next(passes, True)),
        )

        def meanwhile(path: str) -> None:
            if not seen:
                db.create_table("new", SCHEMA, ["id"], partitions=3, replicas=1).write(old.scan().to_table())
                db.drop_table("old")
            seen.append(path)

        backup(url, tmp_path / "backup", meanwhile)
    with restored(tmp_path / "backup", tmp_path, (1,)) as db:
        assert db.table("new").count_rows() == 60


def test_a_moment_while_a_backup_was_made_is_taken_of_the_next_one(make_cluster: Make, tmp_path: Path) -> None:
    url, place = url_of(make_cluster()), f"file://{tmp_path}/kept"
    with marble.connect(url, timeout_s=WAIT_S) as db:
        table, moments = db.create_table("t", SCHEMA, ["id"], partitions=3, replicas=1), []

        def meanwhile(path: str) -> None:
            if not moments:
                table.write(rows(0, 60))
                moments.append(time.time_ns() // 1000)

        backup(url, place, meanwhile)
        backup(url, place)
    Repository(place).take_out(SystemFiles(tmp_path), "backup", str, moment_us=moments[0])
    with restored(tmp_path / "backup", tmp_path, (1,)) as db:
        assert db.table("t").count_rows() == 60


@pytest.mark.slow
def test_nodes_that_were_restored_from_different_backups_refuse_each_other(
    make_cluster: Make, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    url, place = url_of(make_cluster(1)), f"file://{tmp_path}/kept"
    endpoints = dict(enumerate(free_endpoints(3), 1))
    with marble.connect(url) as db:
        table = db.create_table("t", SCHEMA, ["id"])
        for first, nodes in ((0, (1, 2)), (10, (3,))):
            table.write(rows(first, first + 10))
            backup(url, place)
            for node in nodes:
                restore(place, tmp_path / f"new-{node}", "new", endpoints, node)
    with contextlib.ExitStack() as stack:
        for node, endpoint in endpoints.items():
            transport = create_arrow_flight_transport(endpoint)
            server = stack.enter_context(create_raft_server(transport, data_dir=tmp_path / f"new-{node}", node_id=node))
            server.initialize(RaftClusterConfig("new", endpoints, **PATIENT))
            server.start()
        eventually(lambda: "node 3 was restored from another backup" in caplog.text, "a refusal")
        with marble.connect("grpc://" + ",".join(endpoints.values()), timeout_s=WAIT_S) as db:
            db.table("t").write(rows(100, 101))
            assert db.table("t").count_rows() == 11


@pytest.mark.long
@pytest.mark.parametrize("goes_back", [False, True])
def test_tables_and_nodes_that_come_and_go_meanwhile(
    make_cluster: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, goes_back: bool
) -> None:
    end_at, passes = cluster_backup.end_at, iter([goes_back])
    monkeypatch.setattr(cluster_backup, "end_at", lambda *given: end_at(*given) and next(passes, True))
    cluster = make_cluster(4)
    url = url_of(cluster)
    with marble.connect(url) as db:
        for name in ("kept", "gone"):
            db.create_table(name, SCHEMA, ["id"], partitions=4, replicas=2).write(rows(0, 200))
        left = str(cluster.follower())
        seen: list[str] = []

        def meanwhile(path: str) -> None:
            if not seen:
                db.table("kept").alter(add={"note": pa.string()}, rename={"name": "label"})
                db.drop_table("gone")
                db.create_table("late", SCHEMA, ["id"], partitions=2).write(rows(0, 10))
                assert main(["members", url, "--drain", left]) == 0
            seen.append(path)

        assert backup(url, tmp_path / "backup", meanwhile).findings == []
    cluster.stop()
    with restored(tmp_path / "backup", tmp_path, (2, 3)) as db:
        if goes_back:
            assert [table.name for table in db.tables()] == ["gone", "kept"]
            assert db.table("gone").scan().to_table() == db.table("kept").scan().to_table()
            assert db.table("kept").scan().to_table().to_pylist() == rows(0, 200).to_pylist()
            return
        assert [table.name for table in db.tables()] == ["kept", "late"]
        kept = db.table("kept")
        assert kept.scan().to_table().column_names == ["id", "label", "note"]
        kept.write(pa.table({"id": [200], "label": ["x200"], "note": ["new"]}))
        assert kept.scan().to_table()["label"].to_pylist() == [f"x{number}" for number in range(201)]
        db.table("late").write(rows(0, 20))
        assert db.table("late").count_rows() == 20


def test_a_partition_that_no_node_gives(make_cluster: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_backup, "TRIES_MAX", 2)
    cluster = make_cluster(3)
    with marble.connect(url_of(cluster)) as db:
        db.create_table("orders", SCHEMA, ["id"], partitions=3, replicas=1).write(rows(0, 20))
        node = cluster.follower()
        lost = next(place for place in db.partitions("orders") if place.nodes == (node,))
        for make in (cluster.servers[node].checkpoint, cluster.servers[node].database.checkpoint):
            with pytest.raises(UsageError, match=f"node {node} does not hold partition"):
                make(tmp_path / "copy")
        cluster.stop_node(node)
        with pytest.raises(
            UnavailableError, match=f"no node gives partition {lost.number} of table 'orders': {lost.endpoint}"
        ):
            backup(url_of(cluster), tmp_path / "backup")
    assert not list(tmp_path.glob("backup*"))
    # Its directory has no more than its own, and neither has a copy of one node.
    with pytest.raises(UsageError, match="of table 'orders' is on others"):
        restore(cluster.directory / str(node), tmp_path / "new", "new")
    for into in (tmp_path / "backup", f"file://{tmp_path}/backup"):
        with pytest.raises(UsageError, match=r"of table 'orders' is on others.*marble backup grpc"):
            backup(cluster.directory / str(node), into)
    assert not list(tmp_path.glob("backup*"))
    backend = ClusterClient(tuple(cluster.config.endpoints.values()), ClientOptions())
    with contextlib.closing(backend), pytest.raises(UsageError, match="spread over partitions"):
        backend.ask_one(cluster.config.endpoints[cluster.leader()], "begin_backup", b"")


@pytest.mark.long
def test_a_stopped_node_that_has_all_partitions(make_cluster: Make, tmp_path: Path) -> None:
    cluster = make_cluster(3)
    with marble.connect(url_of(cluster)) as db:
        orders = db.create_table("orders", SCHEMA, ["id"], partitions=3)
        orders.write(rows(0, 200))
        stopped = cluster.follower()
        for number in range(3):
            # It may lag behind the other two.
            node = cluster.servers[stopped]._started("read").node
            node.read_index(group_of(orders.info.id, number)).result(30)
        cluster.servers[stopped].checkpoint(tmp_path / "copy")
        cluster.servers[stopped].database.checkpoint(tmp_path / "another")
        cluster.stop_node(stopped)
        orders.write(rows(200, 210))
    for number, source in enumerate((cluster.directory / str(stopped), tmp_path / "copy", tmp_path / "another")):
        with restored(source, tmp_path / f"new {number}", (1, 2)) as db:
            assert db.table("orders").scan(["id"]).to_table()["id"].to_pylist() == list(range(200))


def test_a_backup_begins_anew_when_integers_have_become_floats_meanwhile(
    make_cluster: Callable[..., Cluster], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its partitions would have a number that the table's column does not hold, and never get that column."""
    url, gather = f"grpc://{make_cluster(1).config.endpoints[1]}", cluster_backup._gather
    with marble.connect(url) as db:
        table = db.create_table("numbers", pa.schema([("k", pa.int64()), ("n", pa.int64())]), ["k"], partitions=2)
        table.write({"k": 1, "n": 2**53 + 1})

        def gather_and_widen(*given: Any) -> bytes:
            monkeypatch.undo()
            identity = gather(*given)
            table.write({"k": 1, "n": 5})
            table.alter(widen={"n": pa.float64()})
            return identity

        monkeypatch.setattr(cluster_backup, "_gather", gather_and_widen)
        backup(url, tmp_path / "backup")
    with marble.open(tmp_path / "backup") as saved:
        assert saved.table("numbers").get(1) == {"k": 1, "n": 5.0}


def test_indexes_go_on_behind_the_old_ones_after_a_read_at_one_moment(tmp_path: Path) -> None:
    with marble.open(tmp_path / "db") as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=2)
        table.write(rows(0, 6))
        table.scan(at="now").to_table()
        db.checkpoint(tmp_path / "backup")
        given = [table.write(rows(0, 6)) for _ in range(10)][-1]
    restore(tmp_path / "backup", tmp_path / "restored")
    with marble.open(tmp_path / "restored") as db:
        assert min(db.table("t").get(key, with_index=True)[1] for key in range(6)) > given
