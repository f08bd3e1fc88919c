"""Rows expire in partitions into which nothing is written."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pyarrow as pa
import pytest
from server.cluster import Cluster, eventually

import marble

SCHEMA = pa.schema([("id", pa.int64()), ("at", pa.timestamp("us", "UTC"))])


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("nodes", [1, 3])
def test_rows_go_without_a_write(make_cluster: Callable[..., Cluster], nodes: int) -> None:
    made = make_cluster(nodes)
    with marble.connect("grpc://" + ",".join(made.config.endpoints.values())) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=3, ttl=1, ttl_column="at", ttl_stamped=True)
        with table.changes(timeout_s=30) as changes:
            table.write(pa.table({"id": range(30)}))
            eventually(lambda: table.count_rows() == 0, "the rows' end")
            seen: list[tuple[str, int]] = []
            while len(seen) < 60:
                seen += [(row["_marble_operation"], row["id"]) for row in next(changes).to_pylist()]
        assert sorted(seen) == [(operation, id_) for operation in ("delete", "write") for id_ in range(30)]


def test_a_scan_at_one_moment_has_rows_of_one_time_all_or_not_at_all(tmp_path: Path) -> None:
    with marble.open(tmp_path) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=4, ttl=1000, ttl_column="at")
        over = datetime.now(UTC) + timedelta(seconds=0.5)
        table.write([{"id": id_, "at": over - timedelta(seconds=1000)} for id_ in range(100)])
        eventually(lambda: datetime.now(UTC) > over, "their end")
        table.write({"id": 100, "at": None})
        assert table.scan(at="now").to_table()["id"].to_pylist() == [100]


def test_a_scan_at_one_moment_and_a_failed_transaction_do_not_spoil_a_position(tmp_path: Path) -> None:
    with marble.open(tmp_path, changes_bytes_max=0) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=2)
        table.write([{"id": id_, "at": None} for id_ in range(20)])
        with table.changes() as changes:
            position = changes.index
        assert table.scan(at="now").count_rows() == 20

        def delete_unless_there(id_: int) -> None:
            with db.transaction() as t:
                t.require(table, id_, absent=True)
                t.delete(table, list(range(20)))

        for id_ in range(4):
            with pytest.raises(marble.ConditionError):
                delete_unless_there(id_)
        db._router.host.catalog.node.shorten_log(60)
        assert list(table.changes(position, timeout_s=0)) == []
