"""Databases in memory are as those in a directory, and leave nothing behind."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pyarrow as pa
import pytest

import marble
from marble.errors import UsageError
from marble.runtime.memory_files import MemoryFiles

SCHEMA = pa.schema([("id", pa.int64()), ("text", pa.string())])


def test_each_is_one_of_its_own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with marble.open(":memory:") as one, marble.connect(":memory:") as other:
        one.create_table("t", SCHEMA, key=["id"]).write({"id": 1, "text": "a"})
        assert other.tables() == []
        assert one.sql("select text from t").to_pylist() == [{"text": "a"}]
    with marble.open(":memory:") as again:
        assert again.tables() == []
    assert list(tmp_path.iterdir()) == []


def test_it_keeps_tables_in_files_too(tmp_path: Path) -> None:
    """Snapshots, flushes and compactions go on as on a disk."""
    with marble.open(":memory:", snapshot_distance=20, retention=5, max_log_size=None) as db:
        table = db.create_table("t", SCHEMA, key=["id"])
        divided = db.create_table("d", SCHEMA, key=["id"], partitions=3)
        for first in range(0, 6_000, 100):
            rows = pa.record_batch([range(first, first + 100), [f"{first}" * 100] * 100], schema=SCHEMA)
            index = table.write(rows)
            divided.write(rows)
        table.delete_range(between=(0, 2_999))
        assert table.count_rows() == 3_000
        assert table.get(0, at_index=index) == {"id": 0, "text": "0" * 100}
        assert divided.count_rows() == 6_000
        assert sum(batch.num_rows for batch in table.changes(since=index, timeout_s=0)) == 1
        with pytest.raises(UsageError, match="a database in memory has no files that could be linked"):
            db.checkpoint(tmp_path / "copy")


def test_files_in_memory_are_files() -> None:
    files = MemoryFiles()
    files.make_directory("a/b")
    made = files.create("a/b/one")
    made.write(b"hello" + bytes(3))
    made.close()
    assert (files.size("a/b/one"), files.read("a/b/one", 1, 3), files.list("a")) == (8, b"ell", ["b"])
    mapped = files.map("a/b/one")
    files.link("a/b/one", "two")
    assert not files.set_aside("two", "three")
    with pytest.raises(FileExistsError):
        files.create("two")
    files.rename("a", "c")
    files.remove("c/b/one")
    assert files.set_aside("two", "three")
    files.truncate("three", 5)
    assert files.below("c").list("b") == []
    assert files.list(".") == ["c", "three"]
    files.overwrite("three", b"J")
    assert files.read("three") == b"Jello"
    files.remove("three")
    files.remove_tree("c")
    assert files.list("") == []
    assert mapped.to_pybytes()[1:] == b"ello\0\0\0"
    with pytest.raises(FileNotFoundError, match=":memory:/three"):
        files.read("three")


def test_connect_takes_what_a_service_is_told(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for place in (tmp_path / "data", str(tmp_path / "data"), "./data"):
        with marble.connect(place) as db:
            db.create_table("t", SCHEMA, key=["id"], exist_ok=True)
            assert repr(db) == f"<marble.Database at {place}: see tables()>"
    with pytest.raises(UsageError, match=r"for the directory write ./data, or use marble\.open"):
        marble.connect("data")
    with pytest.raises(UsageError, match="is not the address of a cluster"):
        marble.connect("localhost:5001")


@pytest.mark.slow
def test_the_fixture_for_other_projects(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(
        "import pytest\n"
        "@pytest.mark.parametrize('number', [1, 2])\n"
        "def test_it(marble_db, number):\n"
        "    assert marble_db.tables() == []\n"
        "    marble_db.create_table('t', __import__('pyarrow').schema([('a', 'int64')]), key=['a'])\n"
    )
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-p",
        "marble.testing.fixtures",
        "-p",
        "no:cacheprovider",
        str(tmp_path),
    ]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert "2 passed" in done.stdout, done.stdout + done.stderr
