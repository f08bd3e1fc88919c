"""While a node is not upgraded yet, what worked before goes on, and what that node would get wrong is refused."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from server.cluster import SCHEMA, WAIT_S, Cluster, eventually, rows

import marble
from marble.commands.cli import main
from marble.model.features import FeatureLevel


@pytest.fixture
def url(make_mixed_cluster: Callable[[int], Cluster]) -> str:
    return "grpc://" + ",".join(make_mixed_cluster(FeatureLevel.LOADS_OF_PARTITIONS).config.endpoints.values())


def test_statements_change_several_partitions(url: str) -> None:
    with marble.connect(url, timeout_s=WAIT_S) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=3)
        table.write(rows(0, 20))
        db.sql("update t set name = name || '!' where id >= 10")
        db.sql("delete from t where id in (0, 1, 2, 3, 4, 5)")
        db.sql("delete from t where id < 18")
        assert table.scan().to_table().to_pydict() == {"id": [18, 19], "name": ["x18!", "x19!"]}
        with pytest.raises(marble.UsageError, match="older marble"), db.transaction() as t:
            t.write(table, rows(0, 20))


def test_what_a_node_knows_is_remembered_while_it_is_away(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster()
    url = "grpc://" + ",".join(cluster.config.endpoints.values())
    with marble.connect(url, timeout_s=WAIT_S) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=3)
        table.write(rows(0, 20))
        eventually(lambda: all(each.backend.node.is_there(3) for each in cluster.servers.values()), "its hellos")
        for node in (3, 1, 2):
            cluster.stop_node(node)
        for node in (1, 2):
            cluster.start_node(node)
        db.sql("delete from t where id < 18")
        assert table.count_rows() == 2


def test_no_table_is_restored(url: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with marble.open(tmp_path / "db") as db:
        db.create_table("t", SCHEMA, ["id"]).write(rows(0, 3))
        db.checkpoint(tmp_path / "copy")
    assert main(["restore", str(tmp_path / "copy"), url, "--table", "t"]) == 2
    assert "while node 3 runs an older marble" in capsys.readouterr().err
    with marble.connect(url, timeout_s=WAIT_S) as db:
        assert not db.tables()
