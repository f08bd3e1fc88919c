"""Data that released versions of marble stored opens whole: directories, backups, repositories and clusters.

Each archive in `stored/` is named after the commit that wrote it. It holds the directory `embedded`, a `backup` of it, the three
directories of a `cluster`, and in `expected` every table as that commit read it. The latest also has a `repository` of the cluster.
"""

from __future__ import annotations

import contextlib
import shutil
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc
import pytest
from server.cluster import WAIT_S, free_endpoints

import marble
from marble.commands.cli import main

RELEASES = ("f8e822e", "5a420ea", "3cd575c6")

NOT_REPLICATED = "window"
"""A table of `embedded` that backups leave out."""


@pytest.fixture(scope="module", params=RELEASES)
def stored(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The unpacked archive. Each test opens a different part of it."""
    folder = tmp_path_factory.mktemp(request.param)
    with tarfile.open(Path(__file__).parent / "stored" / f"{request.param}.tar.xz") as archive:
        archive.extractall(folder)
    [unpacked] = folder.iterdir()
    yield unpacked
    shutil.rmtree(folder)  # Up to 180 MB.


def check(db: marble.Database, stored: Path, source: str, without: str = "") -> None:
    """`db` has exactly the tables and rows that were read from `source`."""
    paths = {path.name.split(".")[1]: path for path in (stored / "expected").glob(f"{source}.*.arrow")}
    paths.pop(without, None)
    assert "orders" in paths
    assert {table.name for table in db.tables()} - {without} == paths.keys()
    for name, path in paths.items():
        assert db.table(name).scan().to_table().equals(pa.ipc.open_file(path).read_all()), name
    if "accounts" in paths:
        by_index = db.table("accounts").scan(["owner"], pc.field("city") == "moved").to_table()
        assert by_index["owner"].to_pylist() == [0, 40, 80, 120, 160]


def write_more(db: marble.Database) -> int:
    """Merge into a stored row and make a conditional write. Returns the new total of that row."""
    totals = db.table("totals")
    total: int = totals.get("k0")["total"] + 1
    with db.transaction() as t:
        t.require(totals, "k0", at_least={"total": 1})
        t.write(totals, {"k": "k0", "total": 1})
    return total


def test_a_directory_opens_and_takes_writes(stored: Path) -> None:
    with marble.open(stored / "embedded") as db:
        check(db, stored, "embedded")
        total = write_more(db)
    with marble.open(stored / "embedded") as db:
        assert db.table("totals").get("k0")["total"] == total


def test_a_backup_is_restored(stored: Path) -> None:
    assert main(["restore", "--cluster-id", "embedded", str(stored / "backup"), str(stored / "from-backup")]) == 0
    with marble.open(stored / "from-backup") as db:
        check(db, stored, "embedded", without=NOT_REPLICATED)


@pytest.mark.parametrize("stored", RELEASES[2:], indirect=True)
def test_a_repository_is_restored(stored: Path) -> None:
    repository, target = (stored / "repository").as_uri(), stored / "from-repository"
    assert main(["restore", "--cluster-id", "embedded", repository, str(target)]) == 0
    with marble.open(target) as db:
        check(db, stored, "cluster")


@contextlib.contextmanager
def running_cluster(config: marble.RaftClusterConfig, folder: Path) -> Iterator[marble.Database]:
    with contextlib.ExitStack() as running:
        for node, endpoint in config.endpoints.items():
            transport = marble.create_arrow_flight_transport(endpoint)
            server = marble.create_raft_server(transport, data_dir=folder / f"node-{node}")
            server.initialize(config)
            server.start()
            running.callback(server.stop)
        with marble.connect("grpc://" + ",".join(config.endpoints.values()), timeout_s=WAIT_S) as db:
            yield db


def test_a_cluster_starts_and_takes_writes(stored: Path) -> None:
    with running_cluster(marble.RaftClusterConfig("kept", free_endpoints(3)), stored / "cluster") as db:
        check(db, stored, "cluster")
        total = write_more(db)
        assert db.table("totals").get("k0")["total"] == total


@pytest.mark.parametrize("stored", ["3cd575c6-entries"], indirect=True)
def test_a_log_with_the_rarer_entry_kinds_is_replayed(stored: Path) -> None:
    """Two nodes were killed after conditional writes, of which four were refused, alterations of partitions, splits and moves."""
    config = marble.RaftClusterConfig("entries", free_endpoints(2), range_bytes_max=4096)
    with running_cluster(config, stored) as db:
        assert sorted(table.name for table in db.tables()) == ["hashed", "ranged", "stock"]
        for table in db.tables():
            expected = pa.ipc.open_file(stored / "expected" / f"{table.name}.arrow").read_all()
            assert db.table(table.name).scan().to_table().equals(expected), table.name
