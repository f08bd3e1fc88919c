"""SQL, datasets and the commands for data over a cluster, from outside."""

from __future__ import annotations

import threading
from pathlib import Path

import pyarrow as pa
import pytest
from server.cluster import Cluster

import marble
from marble.commands.cli import main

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
