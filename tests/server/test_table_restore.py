"""One table back out of a backup, into what goes on: with its partitions, what merging made of its rows, and their time to live."""

from __future__ import annotations

import asyncio
import datetime
import hashlib
import signal
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from server.cluster import WAIT_S, Cluster

import marble
import marble.aio
from marble.backup.operations import backup
from marble.commands import table_restore
from marble.commands.cli import main
from marble.errors import UsageError
from marble.lsm import payload
from marble.model.alteration import Alteration
from marble.node import restoring

ROWS = 3000
SCHEMA = pa.schema(
    [
        ("k", pa.int64()),
        ("total", pa.int64()),
        ("seen", pa.int64()),
        ("at", pa.timestamp("us", "UTC")),
        ("text", pa.string()),
    ]
)
KINDS = {
    "plain": {"index": ["total"]},
    "spread": {"partitions": 3},
    "ranged": {"partition_by": marble.ranges, "partitions": 4},
    "own": {"replicated": False},
}


def content(path: Path) -> dict[str, tuple[str, int]]:
    """All files below `path`, with what is in them and when they were changed."""
    files = (each for each in sorted(path.rglob("*")) if each.is_file())
    return {str(each): (hashlib.sha256(each.read_bytes()).hexdigest(), each.stat().st_mtime_ns) for each in files}


@pytest.fixture(scope="module")
def saved(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, dict[str, pa.Table]]]:
    """A backup of tables of all kinds, and what was in them."""
    place = tmp_path_factory.mktemp("saved")
    found = {}
    with marble.open(place / "db") as db:
        for name, options in KINDS.items():
            table = db.create_table(
                name, SCHEMA, ["k"], merge={"total": "sum", "seen": "count"}, ttl=86_400, ttl_column="at", ttl_stamped=True, **options
            )  # fmt: skip
            for _ in range(2):
                table.write(pa.table({"k": range(ROWS), "total": range(ROWS), "text": ["x" * 50] * ROWS}))
            found[name] = table.scan().to_table()
            assert found[name]["seen"].to_pylist() == [2] * ROWS
    backup(place / "db", place / "backup")
    before = content(place / "backup")
    yield place / "backup", found
    assert content(place / "backup") == before, "who looks into a backup changes nothing there"


def test_a_backup_is_looked_into(saved: tuple[Path, dict[str, pa.Table]], capsys: pytest.CaptureFixture[str]) -> None:
    place, found = saved
    for name, rows in found.items():
        assert main(["export", str(place), name, str(place.parent / f"{name}.parquet")]) == 0
        assert pa.parquet.read_table(place.parent / f"{name}.parquet").num_rows == rows.num_rows
    assert main(["query", str(place), "select sum(spread.total) from spread join ranged using (k)"]) == 0
    with marble.open(place) as db:
        assert db.table("spread").scan().to_table() == found["spread"]
        for change in (
            lambda: db.table("plain").delete(1),
            lambda: db.table("spread").write(pa.table({"k": [1], "total": [1], "text": ["y"]})),
            lambda: db.drop_table("plain"),
            lambda: db.create_table("more", SCHEMA, ["k"]),
        ):
            with pytest.raises(UsageError, match="is a backup, which stays as it is: `marble restore`"):
                change()


def test_tables_come_back_into_an_embedded_database(
    saved: tuple[Path, dict[str, pa.Table]], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    place, found = saved
    with marble.open(tmp_path / "db") as db:
        db.create_table("other", SCHEMA, ["k"])
    for name in found:
        assert main(["restore", str(place), str(tmp_path / "db"), "--table", name]) == 0
        assert f"table {name} restored, {ROWS:,} rows" in capsys.readouterr().out
    assert main(["restore", str(place), str(tmp_path / "db"), "--table", "plain"]) == 2
    assert "has a table 'plain': drop it first, or choose another name with --rename" in capsys.readouterr().err
    assert main(["restore", str(place), str(tmp_path / "db"), "--table", "plane"]) == 2
    assert "there is no table 'plane'; did you mean 'plain'" in capsys.readouterr().err
    with marble.open(tmp_path / "db") as db:
        for name, rows in found.items():
            check(db, name, rows)


@pytest.mark.slow
def test_tables_come_back_into_a_cluster_that_is_written(
    make_cluster: Callable[..., Cluster], saved: tuple[Path, dict[str, pa.Table]]
) -> None:
    place, found = saved
    url = "grpc://" + ",".join(make_cluster().config.endpoints.values())
    with marble.connect(url, timeout_s=WAIT_S) as db:
        for name, rows in found.items():
            assert main(["restore", str(place), url, "--table", name, "--rename", f"{name}_again"]) == 0
            check(db, f"{name}_again", rows)


def check(db: marble.Database, name: str, rows: pa.Table) -> None:
    """The table has the rows as they were, and goes on as it did."""
    table = db.table(name)
    assert table.scan().to_table() == rows
    table.write(pa.table({"k": [1], "total": [10], "text": ["y"]}))
    row = table.get(1)
    assert (row["total"], row["seen"], row["text"]) == (12, 3, "y")
    assert row["at"] > rows["at"][1].as_py()
    assert table.info.options.ttl_us == 86_400_000_000
    assert table.info.indexes == ((("total",),) if name.startswith("plain") else ())


def test_who_follows_one_table_loses_nothing_when_another_comes_back(
    saved: tuple[Path, dict[str, pa.Table]], tmp_path: Path
) -> None:
    row = {"k": ROWS, "total": 1, "text": "y"}
    marble.open(tmp_path / "db").close()
    assert main(["restore", str(saved[0]), str(tmp_path / "db"), "--table", "plain"]) == 0
    with marble.open(tmp_path / "db") as db, db.table("plain").changes(timeout_s=0) as changes:
        assert list(changes) == []
        position = changes.index
        db.table("plain").write([row])
    assert main(["restore", str(saved[0]), str(tmp_path / "db"), "--table", "plain", "--rename", "again"]) == 0
    with marble.open(tmp_path / "db") as db:
        [batch] = db.table("plain").changes(since=position, timeout_s=0)
        assert batch["k"].to_pylist() == [ROWS]


def operations(batches: Iterable[pa.RecordBatch]) -> Counter[str]:
    return Counter(operation for batch in batches for operation in batch["_marble_operation"].to_pylist())


@pytest.mark.parametrize("name", KINDS)
def test_who_goes_on_from_before_a_table_came_back_gets_its_rows_or_is_told(
    saved: tuple[Path, dict[str, pa.Table]], tmp_path: Path, name: str
) -> None:
    marble.open(tmp_path / "db").close()
    assert main(["restore", str(saved[0]), str(tmp_path / "db"), "--table", name]) == 0
    with marble.open(tmp_path / "db") as db:
        table = db.table(name)
        since = 1 if table.info.partitioning is None else dict.fromkeys(range(table.partitions), 0)
        with pytest.raises(UsageError, match="snapshot=True"):
            list(table.changes(since=since, timeout_s=0))
        found = operations(table.changes(since=since, snapshot=True, timeout_s=0))
        assert found["write"] == ROWS
        assert found["delete_range"] >= 1
        if name == "plain":
            db.create_table("other", SCHEMA, ["k"])
            both = db.changes([name, "other"], since=since, snapshot=True, timeout_s=0)
            assert operations(each[name] for each in both if name in each)["write"] == ROWS


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("name", ["plain", "spread", "ranged"])
def test_who_follows_a_table_while_it_comes_back_gets_its_rows(
    make_cluster: Callable[..., Cluster],
    saved: tuple[Path, dict[str, pa.Table]],
    monkeypatch: pytest.MonkeyPatch,
    name: str,
) -> None:
    url, close = "grpc://" + ",".join(make_cluster().config.endpoints.values()), table_restore._close

    def written(changes: marble.Changes) -> int:
        count = 0
        while count < ROWS:
            count += operations([next(changes)])["write"]
        return count

    with marble.connect(url, timeout_s=WAIT_S) as db, ThreadPoolExecutor(1) as threads:
        followed: list[Future[int]] = []

        def follow_and_close(*given: Any) -> None:
            followed.append(threads.submit(written, db.table(name).changes(snapshot=True, timeout_s=WAIT_S)))
            close(*given)

        monkeypatch.setattr(table_restore, "_close", follow_and_close)
        assert main(["restore", str(saved[0]), url, "--table", name]) == 0
        assert followed[0].result() == ROWS


@pytest.mark.parametrize("name", KINDS)
def test_a_table_that_was_altered_takes_what_it_took_before(tmp_path: Path, name: str) -> None:
    first = pa.schema([("k", pa.int64()), ("total", pa.int32()), ("old", pa.string()), ("gone", pa.bool_())])
    with marble.open(tmp_path / "db") as db:
        table = db.create_table(name, first, ["k"], **KINDS[name])
        table.write({"k": 1, "total": 1, "old": "a", "gone": True})
        table.alter(add={"state": pa.string()}, default={"state": "new"}, drop=["gone"])
        db._router.alter_table(table.info, Alteration(rename=(("old", "old"),)))  # An older program did that.
        table.alter(rename={"old": "text"}, widen={"total": pa.float64()})
        schema = table.schema
        db.checkpoint(tmp_path / "backup")
        db.drop_table(name)
    assert main(["restore", str(tmp_path / "backup"), str(tmp_path / "db"), "--table", name]) == 0
    with marble.open(tmp_path / "db") as db:
        table, former = db.table(name), db.create_table(name, first, ["k"], exist_ok=True, **KINDS[name])
        assert table.schema == schema
        table.write({"k": 2, "total": 2, "text": "b"})
        former.write(pa.table([[3], [3], ["c"], [False]], schema=first))
        assert table.scan().to_table().to_pydict() == {
            "k": [1, 2, 3],
            "total": [1, 2, 3],
            "text": [*"abc"],
            "state": ["new"] * 3,
        }


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("name", ["spread", "ranged"])
@pytest.mark.parametrize("snapshot", [False, True])
def test_an_altered_table_comes_back_with_its_partitions_out_of_a_nodes_directory(
    make_cluster: Callable[..., Cluster], tmp_path: Path, name: str, snapshot: bool
) -> None:
    cluster = make_cluster(1)
    url = f"grpc://{cluster.config.endpoints[1]}"
    with marble.connect(url) as db:
        table = db.create_table(name, pa.schema({"k": pa.int64(), "n": pa.int64()}), ["k"], **KINDS[name])
        table.write({"k": 1, "n": 2})
        table.alter(widen={"n": pa.float64()})
    assert not snapshot or main(["snapshot", url]) == 0
    cluster.stop()
    marble.open(tmp_path / "db").close()
    assert main(["restore", str(cluster.directory / "1"), str(tmp_path / "db"), "--table", name]) == 0
    with marble.open(tmp_path / "db") as db:
        assert (db.table(name).partitions, db.table(name).get(1)) == (KINDS[name]["partitions"], {"k": 1, "n": 2.0})


@pytest.mark.parametrize("type_", [pa.int64(), pa.uint64()], ids=str)
def test_no_count_comes_back_that_a_merge_could_let_overflow(tmp_path: Path, type_: pa.DataType) -> None:
    schema = pa.schema([("k", pa.int64()), ("seen", type_)])
    with marble.open(tmp_path) as db:
        table = db.create_table("t", schema, ["k"], merge={"seen": "count"})

        def fill(*counts: int | None) -> None:
            rows = pa.record_batch([[*range(len(counts))], [*counts]], table.schema)
            restoring.fill(db._router.host.catalog, table.info.id, payload.encode_rows(rows)).result(WAIT_S)

        restoring.begin(db._router.host.catalog, table.info.id).result(WAIT_S)
        fill(None)
        fill(restoring.COUNT_MAX)
        with pytest.raises(UsageError, match=r"column 'seen': 9,223,372,036,854,775,807 is above"):
            fill(1, 2**63 - 1)
        restoring.end(db._router.host.catalog, table.info.id).result(WAIT_S)
        table.write([{"k": 0}, {"k": 1}])
        assert table.scan().to_table()["seen"].to_pylist() == [restoring.COUNT_MAX + 1, 1]
        with pytest.raises(UsageError, match="merge"):
            with db.transaction() as t:
                t.add(table, 0, {"seen": restoring.COUNT_MAX - 2})


def test_a_row_that_merges_have_made_larger_than_an_entry_is_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with marble.open(tmp_path / "db") as db:
        schema = pa.schema({"k": pa.int64(), "v": pa.list_(pa.binary())})
        table = db.create_table("t", schema, ["k"], merge={"v": "append"})
        table.write([{"k": 1, "v": []}, {"k": 3, "v": []}])
        for _ in range(3):
            table.write({"k": 2, "v": [bytes(6 << 20)]})
        db.checkpoint(tmp_path / "backup")
        db.drop_table("t")
    assert main(["restore", str(tmp_path / "backup"), str(tmp_path / "db"), "--table", "t"]) == 2
    assert "the row {'k': 2} takes 18," in capsys.readouterr().err
    with marble.open(tmp_path / "db") as db:
        assert not db.tables()


def test_a_backup_that_is_not_there_is_not_made(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    marble.open(tmp_path / "db").close()
    assert main(["restore", str(tmp_path / "typo"), str(tmp_path / "db"), "--table", "t"]) != 0
    assert "typo" in capsys.readouterr().err
    assert not (tmp_path / "typo").exists()


def test_a_task_that_follows_a_table_while_it_comes_back_gets_its_rows(
    make_cluster: Callable[..., Cluster], saved: tuple[Path, dict[str, pa.Table]], monkeypatch: pytest.MonkeyPatch
) -> None:
    url, close = f"grpc://{make_cluster(1).config.endpoints[1]}", table_restore._close
    begun, followed = threading.Event(), list[Future[int]]()

    async def written() -> int:
        count = 0
        async with marble.aio.connect(url) as db, (await db.table("plain")).changes(snapshot=True) as changes:
            while count < ROWS:
                count += operations([await asyncio.wait_for(anext(changes), WAIT_S)])["write"]
                begun.set()
        return count

    with ThreadPoolExecutor(1) as threads:

        def follow_and_close(*given: Any) -> None:
            followed.append(threads.submit(asyncio.run, written()))
            assert begun.wait(WAIT_S)
            close(*given)

        monkeypatch.setattr(table_restore, "_close", follow_and_close)
        assert main(["restore", str(saved[0]), url, "--table", "plain"]) == 0
        assert followed[0].result() == ROWS


def test_no_partition_answers_before_all_have_their_rows(
    saved: tuple[Path, dict[str, pa.Table]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps: list[str] = []
    for name in ("begin", "fill", "end"):
        step = getattr(restoring, name)
        monkeypatch.setattr(
            restoring, name, lambda *given, name=name, step=step, **more: steps.append(name) or step(*given, **more)
        )
    marble.open(tmp_path / "db").close()
    monkeypatch.setattr(table_restore, "WAITING_MAX", 1)
    assert main(["restore", str(saved[0]), str(tmp_path / "db"), "--table", "spread"]) == 0
    assert steps == ["begin"] * 3 + ["fill"] * 3 + ["end"] * 3


@pytest.mark.parametrize("replaced", [False, True])
def test_a_restore_that_is_stopped_takes_its_own_table_away(
    saved: tuple[Path, dict[str, pa.Table]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, replaced: bool
) -> None:
    def stopped(_: marble.Table, db: marble.Database, *others: object) -> None:
        if replaced:
            db.drop_table("plain")
            db.create_table("plain", SCHEMA, ["k"])
        assert signal.getsignal(signal.SIGTERM) != signal.SIG_DFL
        signal.raise_signal(signal.SIGTERM)

    marble.open(tmp_path / "db").close()
    monkeypatch.setattr(table_restore, "_take_steps", stopped)
    assert main(["restore", str(saved[0]), str(tmp_path / "db"), "--table", "plain"]) == 128 + signal.SIGTERM
    with marble.open(tmp_path / "db") as db:
        assert [info.name for info in db.tables()] == ["plain"] * replaced


@pytest.mark.parametrize("name", ["plain", "spread", "ranged"])
def test_what_a_program_has_written_before_the_restore_began_stays(
    saved: tuple[Path, dict[str, pa.Table]],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    name: str,
) -> None:
    close = table_restore._close

    def late(old: marble.Table, db: marble.Database, info: Any) -> None:
        db.table(name).write({"k": -1, "text": "theirs"})
        close(old, db, info)

    marble.open(tmp_path / "db").close()
    monkeypatch.setattr(table_restore, "_close", late)
    assert main(["restore", str(saved[0]), str(tmp_path / "db"), "--table", name]) == 2
    assert "a program wrote into the new table" in capsys.readouterr().err
    with marble.open(tmp_path / "db") as db:
        db.table(name).write([{"k": k, "text": "more"} for k in range(20)])
        assert db.table(name).scan().to_table()["text"].to_pylist() == ["theirs", *["more"] * 20]


def test_a_drop_is_taken_back(make_cluster: Callable[..., Cluster], capsys: pytest.CaptureFixture[str]) -> None:
    url = "grpc://" + ",".join(make_cluster().config.endpoints.values())
    with marble.connect(url, timeout_s=WAIT_S) as db:
        tables = [db.create_table(name, SCHEMA, ["k"], **KINDS[name]) for name in ("plain", "spread")]
        rows = pa.table({"k": range(ROWS), "total": range(ROWS), "seen": range(ROWS), "text": ["x"] * ROWS})
        rows = rows.append_column("at", pa.nulls(ROWS, pa.timestamp("us", "UTC")))
        for table in tables:
            table.write(rows)
        before = datetime.datetime.now(datetime.UTC).isoformat()
        tables[0].delete(1)
        db.drop_table("plain")
        assert main(["restore", url, url, "--table", "plain", "--at", before]) == 0
        assert f"table plain restored, {ROWS:,} rows" in capsys.readouterr().out
        assert db.table("plain").get(1)["text"] == "x"
        # A table that is there has a past, too.
        assert main(["restore", url, url, "--table", "spread", "--at", before, "--rename", "then"]) == 0
        assert db.table("then").count_rows() == ROWS


@pytest.mark.slow
def test_a_drop_of_partitions_is_taken_back(
    make_cluster: Callable[..., Cluster], capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = make_cluster(range_bytes_max=32 * 1024)
    url = "grpc://" + ",".join(cluster.config.endpoints.values())
    found = {}
    with marble.connect(url, timeout_s=WAIT_S) as db:
        for name in ("spread", "ranged"):
            table = db.create_table(
                name, SCHEMA, ["k"], merge={"total": "sum", "seen": "count"}, ttl=86_400, ttl_column="at", ttl_stamped=True, **KINDS[name]
            )  # fmt: skip
            for _ in range(2):
                table.write(pa.table({"k": range(ROWS), "total": range(ROWS), "text": ["x" * 50] * ROWS}))
            found[name] = table.scan().to_table()
        before = datetime.datetime.now(datetime.UTC).isoformat()
        for name in found:
            db.drop_table(name)
    # Neither a node that was started since nor one that is away changes anything.
    for node in (cluster.follower(), cluster.leader()):
        cluster.stop_node(node)
        cluster.start_node(node)
    cluster.stop_node(cluster.follower())
    for name in found:
        assert main(["restore", url, url, "--table", name, "--at", before, "--rename", f"{name}_again"]) == 0
        assert f"table {name}_again restored, {ROWS:,} rows" in capsys.readouterr().out
    with marble.connect(url, timeout_s=WAIT_S) as db:
        for name, rows in found.items():
            check(db, f"{name}_again", rows)


def test_a_drop_is_taken_back_in_a_directory(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    place = str(tmp_path / "db")
    with marble.open(place) as db:
        for _ in range(2):
            table = db.create_table("spread", SCHEMA.remove(3), ["k"], partitions=3)
            table.write(pa.table({"k": range(ROWS), "total": range(ROWS), "seen": range(ROWS), "text": ["x"] * ROWS}))
            before = datetime.datetime.now(datetime.UTC).isoformat()
            db.drop_table("spread")
    for _ in range(2):  # Also when it was opened since.
        assert main(["restore", place, place, "--table", "spread", "--at", before]) == 0
        assert f"table spread restored, {ROWS:,} rows" in capsys.readouterr().out
        with marble.open(place) as db:
            assert db.table("spread").get(7)["total"] == 7
            db.drop_table("spread")
