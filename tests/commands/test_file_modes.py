"""Rows are readable only by the user who stored them, and a replaced file keeps its access rights."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pytest
from machine import machine_lacks

import marble
from marble.commands.cli import main


@pytest.fixture(autouse=True)
def usual_umask() -> Iterator[None]:
    before = os.umask(0o022)
    yield
    os.umask(before)


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def open_to_others(directory: Path) -> list[Path]:
    return [path for path in (directory, *directory.rglob("*")) if mode(path) & 0o077]


def fill(path: Path) -> None:
    with marble.open(path, snapshot_distance=1) as db:
        table = db.create_table("t", pa.schema({"k": pa.int64(), "v": pa.string()}), ["k"], exist_ok=True)
        table.write(pa.table({"k": range(2000), "v": ["x" * 100] * 2000}))
        db._router.host.catalog.node.snapshot(0).result(30)


@pytest.mark.parametrize("exists", [False, True], ids=["new", "empty"])
def test_data_and_all_copies_are_private(tmp_path: Path, exists: bool) -> None:
    source, copies = tmp_path / "parent/db", [tmp_path / name for name in ("backup", "restored", "kept", "checkpoint")]
    if exists:
        for path in (source, *copies[:3]):
            path.mkdir(parents=True)
    fill(source)
    assert main(["backup", str(source), str(copies[0])]) == 0
    assert main(["restore", str(copies[0]), str(copies[1])]) == 0
    assert main(["backup", str(source), copies[2].as_uri()]) == 0
    with marble.open(source) as db:
        db.checkpoint(copies[3])
    assert list(source.glob("tables/*.arrow"))
    assert [path for each in (source, *copies) for path in open_to_others(each)] == []
    assert mode(source.parent) == 0o755


def test_rows_of_an_open_directory_become_private_when_it_is_opened(tmp_path: Path) -> None:
    fill(tmp_path)
    for path in (tmp_path, *tmp_path.rglob("*")):
        path.chmod(0o755 if path.is_dir() else 0o644)
    marble.open(tmp_path).close()
    assert [mode(tmp_path / name) for name in ("log", "snapshots", "tables")] == [0o700] * 3
    assert mode(tmp_path) == 0o755, "it may hold other files of the user"


@pytest.mark.slow(sample=3)
@pytest.mark.parametrize("before", [None, 0o600, 0o640, 0o666])
@pytest.mark.parametrize(
    "words",
    [["export", "t"], ["query", "select * from t", "--output"], ["changes", "t", "--snapshot", "--position"]],
    ids=lambda words: words[0],
)
def test_a_replaced_file_keeps_its_mode(tmp_path: Path, words: list[str], before: int | None) -> None:
    fill(tmp_path / "db")
    file = tmp_path / "file.json"
    if before is not None:
        file.write_text("1")
        file.chmod(before)
    assert main([words[0], str(tmp_path / "db"), *words[1:], str(file)]) == 0
    assert file.read_text() not in ("", "1")
    assert mode(file) == (before or 0o644)
    assert sorted(each.name for each in tmp_path.iterdir()) == ["db", "file.json"]


def test_a_replaced_file_keeps_its_owner(tmp_path: Path) -> None:
    if os.geteuid():
        machine_lacks("only root can give a file away")
    fill(tmp_path / "db")
    file = tmp_path / "rows.csv"
    file.touch(0o640)
    os.chown(file, 1234, 5678)
    assert main(["export", str(tmp_path / "db"), "t", str(file)]) == 0
    assert (file.stat().st_uid, file.stat().st_gid, mode(file)) == (1234, 5678, 0o640)
