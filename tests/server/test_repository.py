"""Backups that follow a database or a cluster, each with what is new, and the state of any moment that they cover."""

from __future__ import annotations

import datetime
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pyarrow as pa
import pyarrow.fs as pafs
import pytest
from server.cluster import WAIT_S, Cluster, eventually

import marble
from marble.backup import repository
from marble.backup.operations import backup, restore
from marble.backup.repository import BACKUPS, FILES, UNUSED_S, Repository
from marble.backup.repository_store import Store
from marble.commands.cli import main
from marble.errors import CorruptionError, UsageError
from marble.runtime.env import SystemFiles

SCHEMA = pa.schema([("k", pa.int64()), ("v", pa.string())])
ROWS = 20_000


def rows(value: str, count: int = 1) -> pa.Table:
    return pa.table({"k": range(count), "v": [value] * count})


def moment() -> int:
    """Now, with nothing written in the same microsecond."""
    before = time.time_ns() // 1000
    while time.time_ns() // 1000 < before + 1000:
        pass
    return before + 500


def stored(place: Path) -> dict[str, int]:
    return {each.name: each.stat().st_size for each in (place / FILES).iterdir()}


@pytest.mark.slow
def test_each_backup_brings_what_is_new(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    place, source = tmp_path / "kept", tmp_path / "db"
    with marble.open(source, snapshot_distance=1) as db:
        db.create_table("t", SCHEMA, ["k"]).write(rows("x" * 500, ROWS))
        db.create_table("p", SCHEMA, ["k"], partitions=3).write(rows("first", 100))
        db.table("t").write(rows("more"))
    first = backup(source, f"file://{place}")
    with marble.open(source) as db:
        db.table("t").write(rows("second"))
        db.table("p").write(rows("second"))
    second = backup(source, place)
    assert second.nbytes < first.nbytes / 10, "the table's files are there already"
    assert main(["backups", str(place)]) == 0
    names = [line.split()[0] for line in capsys.readouterr().out.splitlines()[1:]]
    assert len(names) == 2

    restore(place, tmp_path / "newest")
    restore(place, tmp_path / "older", name=names[0])
    for directory, value in (("newest", "second"), ("older", "more")):
        with marble.open(tmp_path / directory) as db:
            assert db.table("t").get(0)["v"] == value
            assert db.table("t").count_rows() == ROWS
            assert db.table("p").count_rows() == 100
    with pytest.raises(UsageError, match="there is no backup 'x' in"):
        restore(place, tmp_path / "other", name="x")


@pytest.mark.parametrize("tail", [0, 3], ids=["before the log", "within the log"])
def test_a_moment_in_a_gap_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str], tail: int) -> None:
    """The backup before has a snapshot that is old enough, but no log goes on from that."""
    place, source = tmp_path / "kept", tmp_path / "db"
    for part in range(2):
        with marble.open(source, changes_bytes_max=tail * 300_000) as db:
            table = db.create_table("t", SCHEMA, ["k"], exist_ok=True)
            for number in range(12):
                table.write(rows(f"{part}.{number}" * 1000, 100))
                if number == 10:
                    when = moment()
            db._router.host.catalog.node.snapshot(0).result(WAIT_S)
        backup(source, f"file://{place}")
    assert main(["restore", str(place), str(tmp_path / "then"), "--at", _said(when)]) == 2
    assert "goes back to" in capsys.readouterr().err


@pytest.mark.long
def test_the_state_of_any_moment_that_is_covered(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    place, source = tmp_path / "kept", tmp_path / "db"
    moments = {}
    for part in range(4):
        with marble.open(source, snapshot_distance=4) as db:
            table = db.create_table("t", SCHEMA, ["k"], exist_ok=True)
            spread = db.create_table("p", SCHEMA, ["k"], partitions=2, exist_ok=True)
            for number in range(5):
                value = f"{part}.{number}"
                table.write(rows(value, 10))
                spread.write(rows(value, 10))
                moments[value] = moment()
        backup(source, f"file://{place}")
    with marble.open(source) as db:
        db.drop_table("p")
    backup(source, place)
    # Snapshots come more often than backups: what lies between the last two of them is told apart, too.
    covered = 0
    for value, when in moments.items():
        target = tmp_path / f"at-{value}"
        if main(["restore", str(place), str(target), "--at", _said(when)]) == 2:
            assert "goes back to" in capsys.readouterr().err
            continue
        covered += 1
        with marble.open(target) as db:
            for name in ("t", "p"):
                assert {row["v"] for row in db.table(name).scan().to_table().to_pylist()} == {value}
    assert covered >= 8
    assert main(["restore", str(place), str(source), "--table", "p", "--at", _said(moments["3.4"])]) == 0
    with marble.open(source) as db:
        assert db.table("p").get(3)["v"] == "3.4"
    with pytest.raises(UsageError, match="begin at"):
        restore(place, tmp_path / "before", moment_us=1)
    with pytest.raises(UsageError, match="has not come yet"):
        restore(place, tmp_path / "after", moment_us=moment() + 10**9)


def _said(moment_us: int) -> str:
    return datetime.datetime.fromtimestamp(moment_us / 1e6, datetime.UTC).isoformat()


def last_backup_s(server: marble.RaftServer) -> float:
    (line,) = (line for line in server.get_metrics_text().splitlines() if line.startswith("marble_backup_last_success"))
    return float(line.split()[1])


@pytest.mark.slow
def test_of_a_cluster_whose_metrics_tell_of_it(make_cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    cluster, place = make_cluster(4), tmp_path / "kept"
    url = "grpc://" + ",".join(cluster.config.endpoints.values())
    with marble.connect(url, timeout_s=WAIT_S) as db:
        db.create_table("t", SCHEMA, ["k"]).write(rows("one", 100))
        db.create_table("p", SCHEMA, ["k"], partitions=6, replicas=2).write(rows("one", 100))
        begun = time.time()
        assert main(["backup", url, f"file://{place}"]) == 0
        then = moment()
        db.table("p").write(rows("two", 100))
        assert main(["backup", url, str(place)]) == 0
    for server in cluster.servers.values():
        # Metrics may be older than both backups, which take a moment only.
        assert begun <= eventually(partial(last_backup_s, server), "the backup among the metrics") <= time.time()
    for name, when, value in (("now", None, "two"), ("then", then, "one")):
        restore(place, tmp_path / name, "other", {1: "127.0.0.1:1"}, moment_us=when)
        Repository(place).take_out(SystemFiles(tmp_path), f"{name}-out", str, moment_us=when)
        with marble.open(tmp_path / f"{name}-out") as db:
            for table in ("t", "p"):
                found = db.table(table).scan().to_table()
                assert found.num_rows == 100
                assert set(found["v"].to_pylist()) == {value if table == "p" else "one"}


def test_old_ones_go_with_what_only_they_have(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    place, source = tmp_path / "kept", tmp_path / "db"
    for value in ("a", "b", "c"):
        with marble.open(source, snapshot_distance=1) as db:
            table = db.create_table("t", SCHEMA, ["k"], exist_ok=True)
            table.write(rows(value * 300, ROWS))
            table.write(rows(value))
        backup(source, f"file://{place}")
    before = stored(place)
    assert Repository(place).keep(1, Repository(place).find()) == (2, 0), "a backup that is being made may want them"
    monkeypatch.setattr("marble.backup.repository.UNUSED_S", 0)
    assert UNUSED_S > 0
    assert main(["backup", str(source), str(place), "--keep", "1"]) == 0
    assert sum(stored(place).values()) < sum(before.values())
    assert len(list((place / BACKUPS).iterdir())) == 1
    restore(place, tmp_path / "restored")
    with marble.open(tmp_path / "restored") as db:
        assert db.table("t").get(1)["v"] == "c" * 300


@pytest.mark.slow
def test_damage_in_a_repository_is_found_and_spoils_no_other_backup(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    place, source = tmp_path / "kept", tmp_path / "db"
    for value in "abc":
        with marble.open(source, snapshot_distance=1) as db:
            db.create_table("t", SCHEMA, ["k"], exist_ok=True).write(rows(value * 300, ROWS))
            db._router.host.catalog.node.snapshot().result(60)  # An interrupted one leaves files that nothing needs.
        backup(source, f"file://{place}")
    assert main(["verify", f"file://{place}"]) == main(["verify", str(place)]) == 0
    first, _, last = sorted((place / BACKUPS).iterdir())
    first.write_bytes(first.read_bytes()[:-9])
    restore(place, tmp_path / "newest")
    assert len(Repository(place).backups()) == 2
    last.write_bytes(b"")
    with pytest.raises(CorruptionError, match=last.name):
        restore(place, tmp_path / "not the one before")
    assert main(["backup", str(source), str(place), "--keep", "2"]) == 0
    assert not first.exists()
    assert main(["verify", str(place)]) == 0
    largest = max(Repository(place).backups()[-1].stored, key=stored(place).get)
    with (place / FILES / largest).open("r+b") as file:
        file.seek(1000)
        file.write(b"damage")
    capsys.readouterr()
    assert main(["verify", str(place)]) == 1
    assert "back up into a new place" in capsys.readouterr().err


@pytest.mark.parametrize("snapshot_distance", [1, 10_000], ids=["a table's file", "the log"])
def test_a_damaged_file_that_backups_share_is_brought_anew_when_its_turn_comes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, snapshot_distance: int
) -> None:
    place, source = tmp_path / "kept", tmp_path / "db"
    for value in "ab":
        with marble.open(source, snapshot_distance=snapshot_distance) as db:
            db.create_table(value, SCHEMA, ["k"]).write(rows(value * 300, ROWS))
            if snapshot_distance == 1:
                db._router.host.catalog.node.snapshot().result(60)
        backup(source, f"file://{place}")
    monkeypatch.setattr(repository, "SCRUB_S", 0.001)
    backup(source, f"file://{place}")
    assert "corrupt" not in caplog.text
    largest = max(Repository(place).backups()[-1].stored, key=stored(place).get)
    with (place / FILES / largest).open("r+b") as file:
        file.seek(100_000)
        file.write(b"damage")
    assert main(["verify", str(place)]) == 1
    backup(source, f"file://{place}")
    assert f"{largest} is corrupt" in caplog.text
    assert main(["verify", str(place)]) == 0


def test_each_file_has_one_turn_a_week_and_no_backup_has_many() -> None:
    names, hours = [f"{number:032x}.arrow" for number in range(1000)], range(1_700_000_000, 1_700_604_800, 3600)
    due = [[name for name in names if repository._is_due(name, last_s, last_s + 3600)] for last_s in hours]
    assert sorted(name for each in due for name in each) == names
    assert max(map(len, due)) < 25


def test_survivors_go_into_no_repository(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["backup", "grpc://127.0.0.1:1", f"file://{tmp_path}/kept", "--survivors"]) == 2
    assert "not into a repository" in capsys.readouterr().err


def test_a_backup_that_breaks_off_is_none(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    place, source = tmp_path / "kept", tmp_path / "db"
    with marble.open(source) as db:
        db.create_table("t", SCHEMA, ["k"]).write(rows("x" * 500, ROWS))
    real, left = Store.write, [2]

    def write(self: Store, path: str, pieces: object) -> None:
        left[0] -= 1
        if left[0] < 0:
            raise OSError(28, "No space left on device")
        real(self, path, pieces)  # type: ignore[arg-type]

    monkeypatch.setattr(Store, "write", write)
    assert main(["backup", str(source), f"file://{place}"]) == 1
    monkeypatch.undo()
    assert Repository(place).backups() == []
    backup(source, f"file://{place}")
    restore(place, tmp_path / "restored")
    with marble.open(tmp_path / "restored") as db:
        assert db.table("t").count_rows() == ROWS


def test_what_goes_only_with_a_repository(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with marble.open(tmp_path / "db") as db:
        db.create_table("t", SCHEMA, ["k"])
    for words, told in (
        (["backup", str(tmp_path / "db"), str(tmp_path / "plain"), "--keep", "2"], "go with a repository"),
        (["backup", str(tmp_path / "db"), f"file://{tmp_path}/kept", "--every", "0"], "must be above 0"),
        (["backup", str(tmp_path / "db"), "nowhere://x"], "is no place for backups"),
        (["restore", f"file://{tmp_path}/kept", str(tmp_path / "new")], "there is no backup in"),
        (["restore", str(tmp_path / "db"), str(tmp_path / "new"), "--backup", "x"], "no repository of several"),
        (["restore", str(tmp_path / "db"), str(tmp_path / "new"), "--at", "soon"], "is not a timestamp"),
    ):
        assert main(words) == 2
        assert told in capsys.readouterr().err


def test_what_pyarrow_cannot_name_is_a_short_error(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """As when a service refuses credentials in a way of its own."""

    class Refusing:
        @classmethod
        def from_uri(cls, place: str) -> tuple[Refusing, str]:
            return cls(), "orders"

        def get_file_info(self, selector: object) -> None:
            raise pa.ArrowException("Unknown error: no tokens without TLS")

    monkeypatch.setattr(pafs, "FileSystem", Refusing)
    assert main(["backups", "abfs://name:key@host/orders"]) == 1
    said = capsys.readouterr().err
    assert said == "marble: abfs://host/orders cannot be used: Unknown error: no tokens without TLS\n"


def test_a_node_lets_go_of_a_copy_that_nobody_fetches(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = make_cluster(1)
    asked = {"token": cluster.act(1, "begin_backup")["token"], "path": "identity.json", "offset": 0, "bytes": 1 << 16}
    assert cluster.act(1, "read_backup", asked)["node_id"] == 1
    [copy] = cluster.directory.glob("*/checkpoints/*")
    monkeypatch.setattr("marble.backup.checkpoint.UNREAD_S", 0.1)
    eventually(lambda: not copy.exists(), "its end")


def test_a_backup_that_breaks_off_leaves_the_file_that_another_has_brought_meanwhile(tmp_path: Path) -> None:
    place = Store(f"file://{tmp_path}")

    def overtaken() -> Iterator[bytes]:
        yield b"wh"
        place.write("files/shared", [b"whole"])
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        place.write("files/shared", overtaken())
    assert {each.name: each.read_bytes() for each in (tmp_path / "files").iterdir()} == {"shared": b"whole"}


@pytest.mark.parametrize("kind", [pa.ArrowException, pa.ArrowInvalid, pa.ArrowCancelled, pa.ArrowNotImplementedError])
@pytest.mark.parametrize("step", ["get_file_info", "open_input_file", "open_output_stream", "delete_file"])
def test_backups_go_on_after_errors_that_are_no_os_errors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], kind: type, step: str
) -> None:
    """pyarrow raises these for some answers of GCS."""
    marble.open(tmp_path / "db").close()
    backup(tmp_path / "db", f"file://{tmp_path}/kept")
    failures = iter([kind("the store is away"), KeyboardInterrupt()])

    class Failing:
        @classmethod
        def from_uri(cls, place: str) -> tuple[Failing, str]:
            return cls(), str(tmp_path / "kept")

        def __getattr__(self, name: str) -> object:
            if name == step:
                raise next(failures)
            return getattr(pafs.LocalFileSystem(), name)

    monkeypatch.setattr(pafs, "FileSystem", Failing)
    assert main(["backup", str(tmp_path / "db"), "store://kept", "--every", "0.001", "--keep", "1"]) == 130
    assert "this time: store://kept cannot be used: the store is away" in capsys.readouterr().err


def test_backups_go_on_when_old_ones_cannot_be_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    marble.open(tmp_path / "db").close()
    failures = iter([OSError("the store is away"), UsageError("enough")])

    def keep(*_: object) -> None:
        raise next(failures)

    monkeypatch.setattr(repository.Repository, "keep", keep)
    assert main(["backup", str(tmp_path / "db"), f"file://{tmp_path}/kept", "--every", "0.01", "--keep", "1"]) != 0
    assert "old ones are not removed this time: the store is away" in capsys.readouterr().err
    assert len(repository.Repository(tmp_path / "kept").backups()) == 2


@pytest.mark.parametrize("words", [["backups", "{}"], ["tables", "{}"], ["backup", "{}", "nowhere"]])
def test_a_key_is_not_shown(capsys: pytest.CaptureFixture[str], words: list[str]) -> None:
    """None of these is a URL that anything could be reached by."""
    assert main([word.format("nostore://name:TOP/SECRET+x@bucket/a?sig=SECRET") for word in words]) != 0
    said = capsys.readouterr().err
    assert ("nostore://bucket/a" in said, "SECRET" in said, "TOP" in said) == (True, False, False)
