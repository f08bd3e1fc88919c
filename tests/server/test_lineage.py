"""A repository belongs to one lineage and tells its timelines apart; `--at` restores the state that was current, or fails."""

from __future__ import annotations

import contextlib
import datetime
import json
import shutil
from collections.abc import Callable
from pathlib import Path

import pyarrow as pa
import pytest
from server.cluster import WAIT_S, Cluster, free_endpoints

import marble
from marble.backup import repository
from marble.backup.lineage import Timeline
from marble.backup.operations import backup, restore
from marble.backup.repository import Repository
from marble.commands.cli import main
from marble.config import RaftClusterConfig
from marble.errors import UsageError
from marble.replica.identity import seal
from marble.server.server import create_arrow_flight_transport, create_raft_server

SCHEMA = pa.schema({"id": pa.int64()})
Run = Callable[..., tuple[int, str]]


@pytest.fixture
def run(capsys: pytest.CaptureFixture[str]) -> Run:
    def run(*words: object) -> tuple[int, str]:
        capsys.readouterr()
        return main([str(word) for word in words]), "".join(capsys.readouterr())

    return run


@pytest.fixture
def kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """The URL of a repository, whose unused files go at once. Other paths are relative to its parent."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(repository, "UNUSED_S", -60)
    return (tmp_path / "kept").as_uri()


def write(place: str, *ids: int, partitions: int | None = None) -> None:
    with marble.connect(place, timeout_s=WAIT_S) if "://" in place else marble.open(place) as db:
        db.create_table("t", SCHEMA, ["id"], partitions=partitions, exist_ok=True).write(pa.table({"id": ids}))


def ids_in(place: str) -> list[int]:
    with marble.open(place) as db:
        return sorted(db.table("t").scan().to_table()["id"].to_pylist())


def now() -> str:
    return datetime.datetime.now(datetime.UTC).isoformat()


def contents(place: str = "kept") -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path(place).rglob("*") if path.is_file()}


def listed(run: Run) -> list[tuple[str, str]]:
    """The name and the timeline of each backup."""
    return [(line.split()[0], line.split()[-1]) for line in run("backups", "kept")[1].splitlines()[1:]]


def url_of(cluster: Cluster, *nodes: int) -> str:
    return "grpc://" + ",".join(cluster.config.endpoints[node] for node in nodes or cluster.config.endpoints)


def forget_timelines() -> None:
    """Make the lists what versions without timelines wrote."""
    for path in Path("kept/backups").iterdir():
        found = json.loads(path.read_text())
        del found["timeline"], found["until_us"]
        for given in found["given"]:
            del given["tail"]
        path.write_bytes(seal(found))


@pytest.mark.parametrize("old_lists", [False, True])
@pytest.mark.parametrize("other", ["another", "restarted empty", "restored from another"])
def test_another_database_is_refused(run: Run, kept: str, other: str, old_lists: bool) -> None:
    write("a", 1)
    assert run("backup", "a", kept)[0] == 0
    if old_lists:
        forget_timelines()
    shutil.move("a", "moved")
    source = "a" if other == "restarted empty" else "b"
    if other == "restored from another":
        write("c", 3)
        restore("c", "b")
    write(source, 2)
    before = contents()
    for more in ([], ["--keep", 1], ["--every", 0.01]):
        status, said = run("backup", source, kept, *more)
        assert (status, "another database" in said, "new place" in said) == (2, True, True)
    assert contents() == before
    assert run("backup", "moved", kept, "--keep", 1)[0] == 0
    restore(kept, "back")
    assert ids_in("back") == [1]


def test_a_database_that_comes_second_to_an_empty_repository_is_refused(kept: str) -> None:
    write("a", 1)
    write("b", 2)
    raced: list[object] = []
    with pytest.raises(UsageError, match="another database"):
        backup("b", kept, lambda path: raced or raced.append(backup("a", kept)))
    restore(kept, "back")
    assert ids_in("back") == [1]


def test_a_cluster_is_one_timeline_whichever_node_is_read(
    make_cluster: Callable[..., Cluster], run: Run, kept: str
) -> None:
    cluster = make_cluster(3)
    for node in (1, 2, 3):
        write(url_of(cluster), node)
        assert run("backup", url_of(cluster, node), kept, "--keep", 2)[0] == 0
        if node == 1:
            forget_timelines()
    assert len(listed(run)) == 2
    assert len({timeline for _, timeline in listed(run)}) == 1
    namesake = make_cluster(3)
    assert namesake.config.cluster_id == cluster.config.cluster_id
    assert "another database" in run("backup", url_of(namesake), kept)[1]


def test_a_stopped_node_does_not_vouch_for_what_came_after_it(
    make_cluster: Callable[..., Cluster], run: Run, kept: str
) -> None:
    cluster = make_cluster(3)
    write(url_of(cluster), 1)
    stopped = cluster.follower()
    cluster.servers[stopped].database.table("t").count_rows()
    cluster.stop_node(stopped)
    write(url_of(cluster), 2)
    then, directory = now(), cluster.directory / str(stopped)
    assert run("backup", directory, kept)[0] == run("backup", directory, "plain")[0] == 0
    for source in (kept, directory, "plain"):
        assert run("restore", source, "back", "--cluster-id", "embedded", "--at", then)[0] == 2
    assert run("backup", url_of(cluster), kept)[0] == 0
    assert run("restore", kept, "back", "--cluster-id", "embedded", "--at", then)[0] == 0
    assert ids_in("back") == [1, 2]
    status, said = run("backup", directory, kept, "--keep", 1)
    assert (status, "lacks writes" in said, len(listed(run))) == (2, True, 2)


@pytest.mark.parametrize("rows", [0, 1, 50])
def test_an_older_copy_of_the_directory_is_refused_until_it_is_restored(run: Run, kept: str, rows: int) -> None:
    write("a", 1)
    shutil.copytree("a", "copy")
    write("a", 2)
    assert run("backup", "a", kept)[0] == 0
    with marble.open("copy") as db:
        for row in range(rows):
            db.table("t").write({"id": 100 + row})
    before = contents()
    status, said = run("backup", "copy", kept, "--keep", 1)
    assert (status, "older copy" in said, contents() == before) == (2, True, True)
    restore("copy", "b")
    assert run("backup", "b", kept, "--keep", 1)[0] == 0
    assert len({timeline for _, timeline in listed(run)}) == 2


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("partitions", [None, 2])
def test_each_moment_comes_from_the_timeline_that_was_running(run: Run, kept: str, partitions: int | None) -> None:
    def at(moment: str, *more: str) -> list[int] | str:
        shutil.rmtree("then", ignore_errors=True)
        status, said = run("restore", kept, "then", "--at", moment, *more)
        assert status in (0, 2)
        assert Path("then").exists() == (status == 0)
        return said if status else ids_in("then")

    write("a", 1, partitions=partitions)
    early = now()
    write("a", 2, 3, partitions=partitions)
    late = now()
    backup("a", kept)
    between = now()
    assert run("restore", kept, "b", "--at", early)[0] == 0
    unused = now()
    write("b", 4, partitions=partitions)
    after = now()
    backup("b", kept)
    assert [at(early), at(late), at(after)] == [[1], [1, 2, 3], [1, 4]]
    assert "no backup shows the state" in at(between)
    assert "had not been used" in at(unused)
    assert "had not been used" in run("restore", "b", "c", "--at", between)[1]

    backup("a", kept)
    (first, _), (of_b, _), (of_a, _) = listed(run)
    assert at(between) == [1, 2, 3]
    assert "may both have been running" in at(after)
    assert [at(after, "--backup", of_a), at(after, "--backup", of_b)] == [[1, 2, 3], [1, 4]]
    assert "only up to" in at(after, "--backup", first)


def test_timelines_of_earlier_versions_are_told_apart(run: Run, kept: str) -> None:
    write("a", 1)
    covered = now()
    backup("a", kept)
    write("a", 2)
    between = now()
    restore(kept, "b")
    identity = json.loads(Path("b/identity.json").read_text())
    write("b", 3)
    backup("b", kept)
    forget_timelines()
    del identity["origin"]
    Path("b/identity.json").write_bytes(seal(identity))
    newest = max(Path("kept/backups").iterdir())
    found = json.loads(newest.read_text())
    found["given"][0]["identity"] = seal(identity).decode()
    newest.write_bytes(seal(found))
    assert run("backup", "b", kept)[0] == 0
    assert run("restore", kept, "c", "--at", between)[0] == 2
    assert run("restore", kept, "c", "--at", covered)[0] == 0
    assert ids_in("c") == [1]


def test_a_backup_that_an_earlier_version_took_of_too_few_partitions_is_not_restored(
    make_cluster: Callable[..., Cluster], run: Run, kept: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = make_cluster(2)
    with marble.connect(url_of(cluster), timeout_s=WAIT_S) as db:
        db.create_table("t", SCHEMA, ["id"], partitions=2, replicas=1).write(pa.table({"id": range(20)}))
    cluster.stop()
    with monkeypatch.context() as earlier:
        earlier.setattr("marble.backup.directories._check_held", lambda *_: None)
        backup(cluster.directory / "1", kept)
    (path,) = Path("kept/backups").iterdir()
    found = json.loads(path.read_text())
    found["given"][0]["applied"] = dict.fromkeys(found["given"][0]["applied"], 0)
    path.write_bytes(seal(found))
    status, said = run("restore", kept, "back", "--cluster-id", "embedded")
    assert (status, "lacks partitions of table 't'" in said, Path("back").exists()) == (2, True, False)


@pytest.mark.parametrize("kind", ["backup", "checkpoint", "repository"])
def test_a_moment_after_the_backup_began_is_refused(
    make_cluster: Callable[..., Cluster], run: Run, kept: str, kind: str
) -> None:
    cluster, moments = make_cluster(1), []
    write(url_of(cluster), 1)
    before = now()

    def meanwhile(path: str) -> None:
        if not moments:
            write(url_of(cluster), 2)
            moments.append(now())

    if kind == "checkpoint":
        cluster.servers[1].checkpoint("kept")
        meanwhile("")
    else:
        backup(url_of(cluster), kept if kind == "repository" else "kept", meanwhile)
    words = ("restore", "kept", "back", "--cluster-id", "embedded", "--at")
    status, said = run(*words, moments[0])
    assert (status, "leave out --at" in said) == (2, True)
    assert run(*words, before)[0] == 0
    assert ids_in("back") == [1]


def test_keep_leaves_other_timelines_until_they_are_removed(run: Run, kept: str) -> None:
    write("a", 1)
    backup("a", "plain")
    for row in (2, 3):
        write("a", row)
        backup("a", kept)
    old = listed(run)
    restore("plain", "b")
    restore("b", "c")
    for row in (4, 5, 6):
        write("c", row)
        assert run("backup", "c", kept, "--keep", 1)[0] == 0
    assert listed(run)[:-1] == old
    restore(kept, "of a", name=old[1][0])
    assert ids_in("of a") == [1, 2, 3]

    assert run("backups", kept, "--remove-timeline", "nothing")[0] == 2
    assert run("backups", kept, "--remove-timeline", old[0][1])[0] == 0
    (left,) = Repository(kept).backups()
    assert {path.name for path in Path("kept/files").iterdir()} == left.stored
    restore(kept, "of c")
    assert ids_in("of c") == [1, 4, 5, 6]


def test_a_node_that_joined_a_restored_cluster_continues_the_lineage(run: Run, kept: str) -> None:
    write("a", 1)
    backup("a", kept)
    first, second = free_endpoints(2)
    restore(kept, "1", "new", {1: first})
    unused = now()
    with contextlib.ExitStack() as stack:
        for node, endpoints in ((1, {1: first}), (2, {1: first, 2: second})):
            transport = create_arrow_flight_transport(endpoints[node])
            server = create_raft_server(transport, data_dir=str(node), node_id=node, join=second if node == 2 else None)
            stack.enter_context(server)
            server.initialize(RaftClusterConfig("new", endpoints))
            server.start()
        assert run("members", f"grpc://{first}", "--add", f"2={second}")[0] == 0
        write(f"grpc://{first}", 2)
        assert run("backup", f"grpc://{second}", kept)[0] == 0
    assert json.loads(Repository(kept).find().given[0].identity)["node_id"] == 2
    assert "had not been used" in run("restore", kept, "b", "--cluster-id", "embedded", "--at", unused)[1]
    restore(kept, "b", "embedded")
    assert ids_in("b") == [1, 2]


def test_a_new_cluster_that_has_met_a_node_of_the_old_one_is_another_timeline() -> None:
    old = Timeline(frozenset({(1, "a"), (2, "b"), (3, "c")}))
    assert old.is_same(Timeline(frozenset({(3, "c"), (4, "d")})))
    new = Timeline(frozenset({(1, "x"), (2, "y"), (3, "c")}))
    assert (new.is_same(old), new.is_related(old)) == (False, False)


def test_restore_creates_parents_and_removes_them_if_it_fails(run: Run, kept: str) -> None:
    write("a", 1)
    backup("a", kept)
    backup("a", "plain")
    for number, source in enumerate((kept, "plain")):
        assert run("restore", source, "x/y/z", "--at", "2001-01-01")[0] == 2
        assert not Path("x").exists()
        assert run("restore", source, f"{number}/data/restored")[0] == 0
        assert ids_in(f"{number}/data/restored") == [1]


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        (["a"], "exists already"),
        (["a/identity.json"], "exists already"),
        (["a/identity.json/new"], "no directory can be made"),
        (["new", "--node", "1=h:1"], "--cluster-id"),
        (["new", "--cluster-id", "c", "--node", "1=h:1", "--as", "2"], "none of the members"),
        (["new", "--at", "2999-01-01"], "has not come yet"),
        (["a", "--table", "t"], "has a table 't'"),
        (["missing", "--table", "t"], "nor a database's directory"),
    ],
)
def test_restore_checks_its_target_before_it_downloads(run: Run, kept: str, words: list[str], cause: str) -> None:
    write("a", 1)
    backup("a", kept)
    shutil.rmtree("kept/files")  # A download would fail with another error.
    status, said = run("restore", kept, *words)
    assert (status, cause in said) == (2, True), said
    assert sorted(path.name for path in Path().iterdir()) == ["a", "kept"]
