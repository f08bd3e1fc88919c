"""A restore needs the past of the tables that it brings back, and not that of other tables' partitions."""

from __future__ import annotations

import datetime
from collections.abc import Callable
from pathlib import Path

import pyarrow as pa
import pytest
from server.cluster import WAIT_S, Cluster

import marble
from marble.backup.operations import backup
from marble.commands.cli import main

SCHEMA = pa.schema([("k", pa.int64()), ("v", pa.string())])
ROWS = 50


def rows(value: str) -> pa.Table:
    return pa.table({"k": range(ROWS), "v": [value] * ROWS})


def now() -> str:
    return datetime.datetime.now(datetime.UTC).isoformat()


def values(place: Path, table: str) -> list[str]:
    with marble.open(place) as db:
        return db.table(table).scan().to_table()["v"].to_pylist()


def forget_past(db: marble.Database, table: marble.Table) -> None:
    """Of its first partition."""
    for _ in range(3):
        table.write(rows("later" * 1000))
        db._router.host.catalog.node.snapshot(table.info.group(0)).result(WAIT_S)


@pytest.fixture(params=["directory", "repository"])
def source(request: pytest.FixtureRequest, tmp_path: Path) -> Callable[[], str]:
    """What to restore from, once ``db`` is closed."""

    def made() -> str:
        if request.param == "directory":
            return str(tmp_path / "db")
        backup(tmp_path / "db", f"file://{tmp_path / 'kept'}")
        return str(tmp_path / "kept")

    return made


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("partition_by", [None, marble.ranges], ids=["hash", "ranges"])
def test_a_busy_table_hides_only_its_own_past(
    tmp_path: Path, source: Callable[[], str], capsys: pytest.CaptureFixture[str], partition_by: object
) -> None:
    with marble.open(tmp_path / "db", changes_bytes_max=0) as db:
        busy = db.create_table("busy", SCHEMA, ["k"], partitions=2, partition_by=partition_by)
        quiet = [db.create_table("plain", SCHEMA, ["k"]), db.create_table("spread", SCHEMA, ["k"], partitions=2)]
        with db.transaction() as t:
            for table in (busy, *quiet):
                t.write(table, rows("then"))
        then = now()
        for table in quiet:
            table.write(rows("by mistake"))
        forget_past(db, busy)
    place, target = source(), tmp_path / "target"
    marble.open(target).close()
    for name in ("plain", "spread"):
        assert main(["restore", place, str(target), "--table", name, "--at", then]) == 0
        assert values(target, name) == ["then"] * ROWS
    for wanted in ([str(target), "--table", "busy"], [str(tmp_path / "all")]):
        assert main(["restore", place, *wanted, "--at", then]) == 2
        assert "what is kept of table 'busy' goes back to" in capsys.readouterr().err


def test_a_table_that_came_later_needs_no_past(tmp_path: Path, source: Callable[[], str]) -> None:
    with marble.open(tmp_path / "db", changes_bytes_max=0) as db:
        db.create_table("plain", SCHEMA, ["k"]).write(rows("then"))
        then = now()
        forget_past(db, db.create_table("later", SCHEMA, ["k"], partitions=2))
    assert main(["restore", source(), str(tmp_path / "all"), "--at", then]) == 0
    assert values(tmp_path / "all", "plain") == ["then"] * ROWS
    with marble.open(tmp_path / "all") as db:
        assert db.create_table("later", SCHEMA, ["k"], partitions=2).count_rows() == 0


@pytest.mark.slow
def test_partitions_of_other_tables_may_be_missing(
    make_cluster: Callable[..., Cluster], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = make_cluster()
    url, kept = "grpc://" + ",".join(cluster.config.endpoints.values()), f"file://{tmp_path / 'kept'}"
    with marble.connect(url, timeout_s=WAIT_S) as db:
        db.create_table("plain", SCHEMA, ["k"]).write(rows("then"))
        db.create_table("elsewhere", SCHEMA, ["k"], partitions=3, replicas=1).write(rows("then"))
        db.create_table("dropped", SCHEMA, ["k"], partitions=2).write(rows("then"))
        then = now()
        db.drop_table("dropped")
    backup(url, kept)
    leader = cluster.leader()
    one_node = str(cluster.servers[leader]._data_dir)
    cluster.stop_node(leader)
    for given, missing, why in (
        ([kept, "--at", then], "dropped", "was dropped"),
        ([one_node], "elsewhere", "on others"),
    ):
        target = tmp_path / missing
        marble.open(target).close()
        command = ["restore", given[0], str(target), *given[1:], "--table"]
        assert main([*command, "plain"]) == 0
        assert values(target, "plain") == ["then"] * ROWS
        assert main([*command, missing]) == 2
        assert why in capsys.readouterr().err


@pytest.mark.parametrize("partitions", [None, 2])
def test_a_cluster_gets_its_table_where_the_node_has_one_of_that_name(
    tmp_path: Path, make_cluster: Callable[..., Cluster], partitions: int | None
) -> None:
    made = make_cluster(1)
    url, copy = "grpc://" + made.config.endpoints[1], str(tmp_path / "backup")
    made.servers[1].database.create_table("same", SCHEMA, ["k"], replicated=False).write(rows("own"))
    with marble.connect(url) as db:
        db.create_table("same", SCHEMA, ["k"], partitions=partitions).write(rows("of all"))
        backup(url, copy)
        assert main(["restore", copy, url, "--table", "same", "--rename", "again"]) == 0
        assert db.table("again").scan().to_table()["v"].to_pylist() == ["of all"] * ROWS
    assert values(Path(copy), "same") == ["own"] * ROWS
