"""SQL, datasets and the commands for data over a cluster, from outside."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import pyarrow as pa
import pytest
import server.cluster
from server.cluster import Cluster

import marble
from marble.client.client import RemoteBackend
from marble.commands.cli import main
from marble.database.sql import ATTEMPTS
from marble.errors import UnavailableError, UsageError
from marble.model.batches import Batches

SCHEMA = pa.schema([("id", pa.int64()), ("n", pa.int64())])


TABLE = "orders"


@pytest.fixture
def url(shared: Cluster) -> str:
    """Of the cluster, in which there is no such table yet."""
    found = url_of(shared)
    with marble.connect(found) as db:
        if any(info.name == TABLE for info in db.tables()):
            db.drop_table(TABLE)
    return found


def url_of(cluster: Cluster) -> str:
    return "grpc://" + ",".join(cluster.config.endpoints.values())


def test_queries_and_changes(url: str) -> None:
    with marble.connect(url) as db:
        db.create_table(TABLE, SCHEMA, key=["id"])
        db.sql(f"insert into {TABLE} select range, range * 2 from range(1000)")
        assert db.sql(f"select n from {TABLE} where id = ?", [7]).to_pylist() == [{"n": 14}]
        both = db.sql(f"select a.n from {TABLE} a join {TABLE} b on a.n = b.id where b.id > 900 order by a.n")
        assert both["n"].to_pylist() == list(range(902, 1000, 2))
        db.sql(f"delete from {TABLE} where id in (1, 2)")
        assert db.sql(f"select count(*) as n from {TABLE}").to_pylist() == [{"n": 998}]


def test_a_join_is_of_one_index_while_others_write(url: str) -> None:
    stop = threading.Event()
    with marble.connect(url) as db:
        counts = db.create_table(TABLE, SCHEMA, key=["id"])
        counts.write(pa.table([[0, 1], [0, 0]], schema=SCHEMA))

        def write() -> None:
            number = 0
            while not stop.wait(0.05):
                number += 1
                counts.write(pa.table([[0, 1], [number, number]], schema=SCHEMA))

        writer = threading.Thread(target=write, name="writer")
        writer.start()
        try:
            text = f"select a.n as a, b.n as b from {TABLE} a, {TABLE} b where a.id = 0 and b.id = 1"
            rows = [row for _ in range(10) for row in db.sql(text).to_pylist()]
        finally:
            stop.set()
            writer.join()
        assert len(rows) == 10
        assert [row for row in rows if row["a"] != row["b"]] == []


def test_the_commands_take_a_url(url: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "a.csv"
    path.write_text("id;n\n1;2\n3;4\n")
    assert main(["load", url, TABLE, str(path), "--key", "id"]) == 0
    assert main(["query", url, f"select sum(n) as n from {TABLE}"]) == 0
    assert main(["export", url, TABLE, str(tmp_path / "b.csv")]) == 0
    assert (tmp_path / "b.csv").read_text() == '"id","n"\n1,2\n3,4\n'
    assert main(["tables", url]) == 0
    out, err = capfd.readouterr()
    assert err == ""
    assert '"n"\n6\n' in out
    (row,) = (line for line in out.splitlines() if line.startswith(f"{TABLE} ") and "id int64" in line)
    assert row.split()[-2] == "2"
    assert int(row.split()[-1]) > 0


@pytest.mark.parametrize("writes", [1, 99])
def test_nodes_that_keep_no_past_are_asked_again(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch, writes: int
) -> None:
    monkeypatch.setattr(server.cluster, "PAST_ENTRIES", 0)
    hold, left = RemoteBackend.hold, [writes]
    with marble.connect(url_of(make_cluster(1))) as db:
        table = db.create_table(TABLE, SCHEMA, key=["id"])
        table.write(pa.table([[0], [0]], schema=SCHEMA))

        def held_and_written(*given: object) -> object:
            found = hold(*given)
            if left[0]:
                left[0] -= 1
                table.write(pa.table([[1], [left[0]]], schema=SCHEMA))
            return found

        monkeypatch.setattr(RemoteBackend, "hold", held_and_written)
        assert db.sql(f"select count(*) as n from {TABLE}").num_rows == 1
        join = f"select count(*) as n from {TABLE} a, {TABLE} b"
        if writes == 1:
            assert db.sql(join).to_pylist() == [{"n": 4}]
        else:
            with pytest.raises(UsageError, match="a larger retention keeps more"):
                db.sql(join)


@pytest.mark.parametrize(("breaks", "waited_s", "scans"), [(1, 1, 2), (99, 1, ATTEMPTS), (1, 29, 1)])
def test_a_query_begins_anew_when_its_node_goes_unless_its_time_is_up(
    url: str, monkeypatch: pytest.MonkeyPatch, breaks: int, waited_s: int, scans: int
) -> None:
    scan, begun = RemoteBackend.scan, []

    def break_off(batches: Batches) -> Iterator[pa.RecordBatch]:
        yield from batches
        if len(begun) <= breaks:
            raise UnavailableError("the connection broke")

    def scanned(*given: object) -> Batches:
        begun.append(batches := scan(*given))
        return Batches(batches.schema, break_off(batches))

    with marble.connect(url) as db:
        db.create_table(TABLE, SCHEMA, key=["id"]).write(pa.table([[0, 1], [3, 4]], schema=SCHEMA))
        monkeypatch.setattr(RemoteBackend, "scan", scanned)
        monkeypatch.setattr(
            "marble.database.sql.time", SimpleNamespace(monotonic=itertools.count(0, waited_s).__next__)
        )
        if scans > breaks:
            assert db.sql(f"select sum(n) as n from {TABLE}").to_pylist() == [{"n": 7}]
        else:
            with pytest.raises(UnavailableError, match="broke"):
                db.sql(f"select sum(n) as n from {TABLE}")
    assert len(begun) == scans
