"""A command that is asked wrongly says what is wrong and what to do, and leaves all as it was."""

from __future__ import annotations

import os
import threading
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet
import pytest

import marble
from marble.commands.cli import main

BYTE = os.fsdecode(b"\xff")
"""How Python hands over a byte of the command line that is no UTF-8."""

INSERT = "insert into t values (7, 'z')"


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with marble.open("db") as db:
        db.create_table("t", pa.schema([("k", pa.int64()), ("v", pa.string())]), key=["k"])
    Path("a.csv").write_text("k,v\n1,a\n")
    Path("odd.csv").write_text("k§v\n1§a\n")
    Path("sep.csv").write_text("sep=§\nk§v\n1§a\n")
    Path("bytes").write_bytes(b"\xff\n")
    Path("deep").write_text("[" * 100_000)
    Path("directory.csv").mkdir()


@pytest.mark.slow(sample=8)
@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["load", "127.0.0.1:7401", "t", "a.csv", "--key", "k"], "write grpc://127.0.0.1:7401"),
        (["load", "localhost:7401,[::1]:7402", "t", "a.csv"], "looks like the address of a cluster"),
        (["load", "grpc:/127.0.0.1:7401", "t", "a.csv", "--key", "k"], "write grpc://host:port"),
        (["load", "~/shop", "t", "a.csv", "--key", "k"], "write the directory out"),
        (["export", "db", "t", "db/identity.json"], "belongs to a database"),
        (["load", "", "t", "a.csv", "--key", "k"], "the name of the database is empty"),
        (["load", "db", "t", "a.csv", "missing.csv"], "missing.csv: no such file"),
        (["load", "new", "t", "missing.csv", "--key", "k"], "missing.csv: no such file"),
        (["load", "new", "t", "a.csv"], "with --key A,B"),
        (["load", "new", "t", "a.csv", "--key", "x"], "key column 'x' is not in the schema"),
        (["load", "new", "a b", "a.csv", "--key", "k"], "cannot be the name of a table"),
        (["load", "new", "t", "odd.csv", "--key", "k", "--delimiter", "§"], "only an ASCII character"),
        (["load", "db", "t", "sep.csv"], "only an ASCII character"),
        (["load", "new", "t", "a.csv", "--key", "k", "--encoding", "hex"], "no such encoding of text"),
        (["load", "db", "t", "a.csv", "--encoding", "rot13"], "no such encoding of text"),
        (["load", "db", "t", "a.csv", "--encoding", "utf-16"], "mac_roman or utf-16-le"),
        (["load", "db", "t", "a.csv", "--null", BYTE], "--null has a byte that is not UTF-8"),
        (["query", "db", INSERT, "--output", "o.txt"], "the ending says the format"),
        (["query", "db", INSERT, "--output", "missing/o.csv"], "there is no directory missing"),
        (["query", "db", INSERT, "--output", "directory.csv"], "is a directory"),
        (["query", "db", f"select '{BYTE}'"], "the statement has a byte that is not UTF-8"),
        (["changes", "db", "t", "--position", "deep"], "this is no position"),
        (["backups", "missing"], "there is no repository"),
        (["backups", "a.csv"], "there is no repository"),
        (["backups", BYTE], "is not UTF-8"),
        (["backups", "file://HERE/%ff"], "is not UTF-8"),
        (["backup", "db", f"file://HERE/{BYTE}"], "is not UTF-8"),
        (["backup", "db", "file://HERE/kept", "--every", "nan"], "a number of seconds"),
        (["backup", "db", "file://HERE/kept", "--every", "1e400"], "a number of seconds"),
        (["backup", "db", "file://HERE/kept", "--every", "1e10"], "a number of seconds"),
        (["restore", "db", "new", "--at", "1969-12-31 00:00:00"], "these data begin at"),
        (["certs", "new", "--client", "ca"], "choose another name"),
        (["certs", "new", "--node", "n", "--client", "n"], "choose another name"),
        (["certs", "new", "--name", ""], "1 to 64 bytes"),
        (["certs", "new", "--name", "x" * 65], "1 to 64 bytes"),
        (["token", "bytes", "a", "--access", "read"], "not a UTF-8 text file"),
    ],
)
def test_a_mistake_is_told_and_nothing_is_done(
    capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, arguments: list[str], says: str
) -> None:
    before = sorted(os.listdir())
    with monkeypatch.context() as patch:
        if "--every" in arguments:  # Else it would never end.
            patch.setattr(threading.Event, "wait", lambda *_: pytest.fail("it has begun"))
        assert main([each.replace("HERE", os.getcwd()) for each in arguments]) == 2
    out, err = capfd.readouterr()
    assert (out, says in err) == ("", True), err
    assert sorted(os.listdir()) == before
    with marble.open("db") as db:
        assert db.table("t").count_rows() == 0


def test_what_only_looks_like_a_mistake_is_done() -> None:
    Path("there:1").mkdir()
    Path("~/old").mkdir(parents=True)
    for place in (
        "~/old",
        "./~/new",
        "grpc/data",
        "there:1",
        "./host:1",
        "host:1",
        "host:2/db",
        "2026-12-22T10:30:00",
        ":memory:",
    ):
        assert main(["load", place, "t", "a.csv", "--key", "k"]) == 0, place
    # Options for text mean nothing to other files, nor a name to a CA that is there.
    pyarrow.parquet.write_table(pa.table({"k": [1], "v": ["a"]}), "a.parquet")
    assert main(["load", "db", "t", "a.parquet", "--delimiter", "§", "--encoding", "hex", "--null", BYTE]) == 0
    assert main(["certs", "certs", "--name", "x" * 64]) == 0
    assert main(["certs", "certs", "--name", "", "--node", "n,ca"]) == 0
    assert main(["backups", "directory.csv"]) == 0


def test_changes_as_csv_go_on_behind_an_alteration(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    with marble.open(tmp_path / "db") as db:
        table = db.create_table("moving", pa.schema([("k", pa.int64()), ("x", pa.float32())]), ["k"])
        table.write({"k": 1, "x": 0.5})
        table.alter(widen={"x": pa.float64()})
        table.write({"k": 2, "x": 123456789.125})
        table.alter(rename={"x": "y"})
        table.write({"k": 3, "y": 1.5})
    command = [
        "changes",
        str(tmp_path / "db"),
        "moving",
        "--output",
        "csv",
        "--position",
        str(tmp_path / "at"),
        "--since",
        "0",
    ]
    assert main(command) == 2
    out, err = capfd.readouterr()
    assert "needs another header" in err
    assert [line.split(",")[:2] for line in out.splitlines()] == [
        ['"k"', '"x"'],
        ["1", "0.5"],
        ["", ""],
        ["2", "123456789.125"],
    ]
    assert main(command) == 0
    assert [line.split(",")[:2] for line in capfd.readouterr().out.splitlines()] == [
        ['"k"', '"y"'],
        ["", ""],
        ["3", "1.5"],
    ]
