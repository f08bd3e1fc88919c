"""What others do while a table is restored, loaded or exported, or a backup made, never lets wrong rows or a part pass for the table."""

from __future__ import annotations

import contextlib
import csv
import os
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pyarrow as pa
import pyarrow.compute as pc
import pytest
from server.cluster import WAIT_S, Cluster

import marble
from marble.backup.checkpoint import Checkpoints
from marble.backup.operations import _Cluster, backup
from marble.backup.repository import Repository, _Taken
from marble.commands import load
from marble.commands.cli import main
from marble.commands.member_commands import _all_places
from marble.commands.table_restore import _Target, restore_table
from marble.errors import MarbleError, UnavailableError, UsageError
from marble.replica.identity import CLUSTER_FORMAT, IDENTITY_FILE, unseal

COUNT = 100
ROWS = pa.table({"k": range(COUNT), "v": [100] * COUNT, "w": [2**60 + 1] * COUNT})
KINDS = {
    "plain": {"index": ["v"]},
    "spread": {"partitions": 2},
    "ranged": {"partitions": 2, "partition_by": marble.ranges},
}
kinds = pytest.mark.parametrize("kind", KINDS)


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    cluster = Cluster(tmp_path_factory.mktemp("meanwhile"), 1)
    yield f"grpc://{cluster.config.endpoints[1]}"
    cluster.stop()


@pytest.fixture
def db(url: str) -> Iterator[marble.Database]:
    with marble.connect(url, timeout_s=WAIT_S) as db:
        yield db
        for info in db.tables():
            db.drop_table(info.name)


def make(db: marble.Database, kind: str, name: str = "old") -> None:
    db.create_table(name, ROWS.schema, ["k"], **KINDS[kind]).write(ROWS)


@contextlib.contextmanager
def before(owner: object, name: str, act: Callable[[], object]) -> Iterator[None]:
    """`act` comes before all calls of that method."""
    method, lock, left = getattr(owner, name), threading.RLock(), [act]

    def late(*given: Any, **more: Any) -> Any:
        with lock:
            if left:
                left.pop()()
        return method(*given, **more)

    with mock.patch.object(owner, name, late):
        yield
    assert not left


@pytest.mark.slow(sample=1)
@kinds
@pytest.mark.parametrize(
    "change",
    [{"widen": {"v": pa.float64()}}, {"drop": ["v"], "add": {"x": pa.int64()}}, {"add": {"x": pa.string()}}],
    ids=["widen", "replace", "add"],
)
def test_its_rows_follow_an_alteration(db: marble.Database, url: str, kind: str, change: dict[str, Any]) -> None:
    make(db, kind)
    with before(_Target, "fill", lambda: db.table("new").alter(**change)):
        assert restore_table(url, url, "old", "new") == COUNT
    db.table("old").alter(**change)
    assert db.table("new").scan().to_table() == db.table("old").scan().to_table()


@pytest.mark.slow(sample=1)
@kinds
@pytest.mark.parametrize("step", ["fill", "open"])
def test_no_number_becomes_another_float(db: marble.Database, url: str, kind: str, step: str) -> None:
    make(db, kind)
    with before(_Target, step, lambda: db.table("new").alter(widen={"w": pa.float64()})):
        with pytest.raises(UsageError, match=r"846,?977"):
            restore_table(url, url, "old", "new")


@pytest.mark.slow(sample=1)
@kinds
def test_a_part_is_not_read_for_the_whole(
    db: marble.Database, url: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], kind: str
) -> None:
    def read(db: marble.Database) -> None:
        table = db.table("new")
        for call in (
            table.count_rows,
            table.scan().to_table,
            table.scan(limit=1).to_table,
            table.scan(filter=pc.field("v") == 100).to_table,
            lambda: db.sql("select count(*) from new join old using (k)"),
            lambda: db.sql("delete from new where v = 100"),
        ):
            with pytest.raises(UsageError, match="being restored"):
                call()
        if kind != "ranged":  # That waits for it.
            with pytest.raises(MarbleError, match="being restored"):
                table.get_many([1])

    def meanwhile() -> None:
        read(db)
        assert main(["tables", url]) == 1
        assert "being restored" in "".join(capsys.readouterr())
        assert main(["snapshot", url]) == 0
        backup(url, tmp_path / "backup")

    make(db, kind)
    with before(_Target, "open", meanwhile):
        assert restore_table(url, url, "old", "new") == COUNT
    with marble.open(tmp_path / "backup") as then:
        read(then)
    with pytest.raises(UsageError, match="being restored"):
        restore_table(tmp_path / "backup", url, "new", "again")
    assert [info.name for info in db.tables()] == ["new", "old"]


def test_another_table_of_its_name_is_not_counted(db: marble.Database, url: str) -> None:
    def replace(_: _Target) -> None:
        db.drop_table("new")
        make(db, "plain", "new")

    make(db, "plain")
    with mock.patch.object(_Target, "open", replace):
        with pytest.raises(UsageError, match="table 'new' was dropped"):
            restore_table(url, url, "old", "new")


def test_partitions_that_are_made_during_the_restore_are_in_it(db: marble.Database, url: str) -> None:
    with before(_Cluster, "everywhere", lambda: make(db, "spread")):
        assert restore_table(url, url, "old", "new") == COUNT


@pytest.mark.parametrize(("scheme", "step"), [("file://", "everywhere"), ("", "node")])
def test_the_first_partitions_are_in_a_backup_that_knows_them(
    db: marble.Database, url: str, tmp_path: Path, scheme: str, step: str
) -> None:
    with before(_Cluster, step, lambda: make(db, "spread")):
        backup(url, f"{scheme}{tmp_path}/backup")
    assert restore_table(tmp_path / "backup", url, "old", "new") == COUNT


def test_one_node_gives_no_whole_backup_of_partitions_that_are_made_meanwhile(
    db: marble.Database, url: str, tmp_path: Path
) -> None:
    with before(Checkpoints, "make", lambda: make(db, "spread")):
        backup(url, tmp_path / "backup")
    identity = (tmp_path / "backup" / IDENTITY_FILE).read_bytes()
    assert unseal(identity, "identity file", IDENTITY_FILE)["format"] == CLUSTER_FORMAT


def test_a_moment_that_lies_ahead_is_called_so(url: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["restore", url, url, "--table", "old", "--at", "2200-01-01T00:00:00Z"]) == 2
    assert "has not come yet" in capsys.readouterr().err


def test_a_restore_takes_credentials(url: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["restore", url, url, "--table", "old", "--token-file", str(tmp_path / "none")]) == 2
    told = capsys.readouterr().err
    assert str(tmp_path / "none") in told
    assert "unrecognized" not in told


@kinds
def test_an_export_has_the_header_of_its_rows(db: marble.Database, url: str, tmp_path: Path, kind: str) -> None:
    make(db, kind)
    with before(
        marble.Scan, "_begin", lambda: db.table("old").alter(drop=["w"], add={"x": pa.int64()}, default={"x": 9})
    ):
        assert main(["export", url, "old", str(tmp_path / "rows.csv")]) == 0
    assert next(csv.DictReader((tmp_path / "rows.csv").read_text().splitlines())) == {"k": "0", "v": "100", "x": "9"}


def test_a_load_says_that_its_table_was_dropped(
    db: marble.Database, url: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    make(db, "plain")
    (tmp_path / "rows.csv").write_text("k,v,w\n1,2,3\n")
    with before(load._Progress, "end", lambda: (db.drop_table("old"), make(db, "plain"))):
        assert main(["load", url, "old", str(tmp_path / "rows.csv")]) == 2
    assert "dropped" in capsys.readouterr().err


def empty(place: Path) -> None:
    """Do with a repository what ``--keep`` does when newer backups share nothing with those of yesterday."""
    for file in (place / "files").iterdir():
        os.utime(file, (0, 0))
    kept = Repository(place)
    kept.remove_timeline(kept.find().timeline.label)


def test_a_backup_whose_files_are_removed_meanwhile_fails(tmp_path: Path) -> None:
    marble.open(tmp_path / "db").close()
    place = tmp_path / "saved"
    backup(tmp_path / "db", f"file://{place}")
    with before(_Taken, "take", lambda: empty(place)), pytest.raises(UnavailableError, match="run one at a time"):
        backup(tmp_path / "db", place)
    assert Repository(place).backups() == []


def test_a_backup_that_lacks_files_pushes_no_other_out(db: marble.Database, url: str, tmp_path: Path) -> None:
    for name in ("old", "new"):
        make(db, "plain", name)
        backup(url, f"file://{tmp_path}")
    sound, lacking = Repository(tmp_path).backups()
    (tmp_path / "files" / min(lacking.stored - sound.stored)).unlink()
    Repository(tmp_path).keep(1, lacking)
    assert restore_table(tmp_path, url, "old", "again", name=sound.name) == COUNT


def test_a_backup_that_is_removed_meanwhile_is_not_called_damaged(url: str, tmp_path: Path) -> None:
    backup(url, f"file://{tmp_path}")
    with before(Repository, "read", lambda: empty(tmp_path)), pytest.raises(UsageError, match="removed meanwhile"):
        restore_table(tmp_path, url, "old")
    backup(url, tmp_path)
    with before(Repository, "_read", lambda: empty(tmp_path)):
        assert Repository(tmp_path).backups() == []


def test_a_restore_goes_on_when_the_leader_goes(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(3)
    url = "grpc://" + ",".join(cluster.config.endpoints.values())
    make(cluster.servers[1].database, "plain")
    # However long it takes to stop, the client has just heard of it.
    with mock.patch("marble.client.endpoints.EndpointTracker.is_fresh", return_value=True):
        with before(_Target, "fill", lambda: cluster.stop_node(cluster.leader())):
            assert restore_table(url, url, "old", "new") == COUNT


@kinds
def test_a_table_that_goes_while_it_is_counted_is_not_listed(
    db: marble.Database, url: str, capsys: pytest.CaptureFixture[str], kind: str
) -> None:
    for name in ("goes", "stays"):
        make(db, kind, name)
    with before(marble.Table, "count_rows", lambda: db.drop_table("goes")):
        assert main(["tables", url]) == 0
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()[2:]] == ["stays"]


@pytest.mark.parametrize("goes", ["old", "beside"])
def test_who_drains_a_node_counts_the_partitions_that_a_dropped_table_leaves(db: marble.Database, goes: str) -> None:
    make(db, "spread")
    db.create_table("beside", ROWS.schema, ["k"], together_with="old")
    with before(marble.Database, "partitions", lambda: db.drop_table(goes)):
        assert [place.number for place in _all_places(db)] == [0, 1]
