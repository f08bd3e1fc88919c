"""Small writes into tables that merge or stamp rows share a client's one stream."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pytest
from server.cluster import WAIT_S, Cluster, eventually

import marble
from marble.errors import UsageError

SCHEMA = pa.schema([("id", pa.int64()), ("sum", pa.int8()), ("count", pa.int64()), ("order", pa.list_(pa.int64()))])
MERGE = {"sum": "sum", "count": "count", "order": "append"}


def connect(cluster: Cluster) -> marble.Database:
    return marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()))


def test_a_sum_that_does_not_fit_fails_alone(shared: Cluster) -> None:
    """Those behind it are in the log before anybody knows."""
    with connect(shared) as db:
        table = db.create_table("overflowing", SCHEMA, key=["id"], merge=MERGE)
        table.write({"id": 0})
        addends = [1, 100, 100, -1, 27, 1, -127, 5]
        written = [table.write_async({"id": 1, "sum": each, "order": [at]}) for at, each in enumerate(addends)]
        errors = {at: error for at, each in enumerate(written) if (error := each.exception(WAIT_S))}
        assert list(errors) == [2, 5]
        assert all(type(error) is UsageError and "too large for int8" in str(error) for error in errors.values())
        assert table.get(1) == {"id": 1, "sum": 5, "count": 6, "order": [0, 1, 3, 4, 6, 7]}
        indexes = [each.result() for at, each in enumerate(written) if at not in errors]
        assert indexes == sorted(set(indexes))
        table.write({"id": 0})


def test_columns_that_the_table_fills_may_be_left_out_and_no_others(shared: Cluster) -> None:
    schema = pa.schema([("id", pa.int64()), ("name", pa.string()), ("n", pa.int64()), ("at", pa.timestamp("us"))])
    with connect(shared) as db:
        table = db.create_table(
            "filled", schema, key=["id"], merge={"n": "sum"}, ttl=3600, ttl_column="at", ttl_stamped=True
        )
        table.write({"id": 0, "name": "x"})
        table.write({"id": 1, "name": "x", "n": 2})
        table.write({"id": 1, "name": "y"})
        with pytest.raises(UsageError, match="column 'name' is missing"):
            table.write(pa.record_batch({"id": [1], "n": [1]}))
        with pytest.raises(UsageError, match="has no column 'nn'"):
            table.write({"id": 1, "name": "z", "nn": 1})
        with pytest.raises(UsageError, match="has merge operators"), db.transaction() as t:
            t.add(table, 1, {"n": 1})
        row = table.get(1)
        assert (row["name"], row["n"]) == ("y", 2)
        assert row["at"].year >= 2025


def test_who_follows_is_given_the_stamps_and_the_deletes(shared: Cluster) -> None:
    schema = pa.schema([("id", pa.int64()), ("at", pa.timestamp("us"))])
    with connect(shared) as db:
        table = db.create_table("stamped", schema, key=["id"], ttl=3600, ttl_column="at", ttl_stamped=True)
        table.write({"id": 0})
        with table.changes() as changes:
            for key in range(1, 20):
                index = table.write({"id": key})
                [row] = next(changes).to_pylist()
                assert (row["id"], row["at"], row["_marble_index"]) == (key, table.get(key)["at"], index)
                index = table.delete([key])
                [row] = next(changes).to_pylist()
                assert (row["id"], row["_marble_operation"], row["_marble_index"]) == (key, "delete", index)


def test_such_tables_cost_no_thread_each(shared: Cluster) -> None:
    def threads() -> list[str]:
        return [each.name for each in threading.enumerate() if "many_merged" in each.name]

    with connect(shared) as db:
        tables = [db.create_table(f"many_merged{number}", SCHEMA, key=["id"], merge=MERGE) for number in range(8)]
        for table in tables:
            table.write({"id": 1})
        eventually(lambda: all(table.write({"id": 1}) for table in tables) and not threads(), "an end of their threads")


@pytest.mark.long(sample=1)
def test_each_counts_once_and_in_order_when_the_leader_goes(make_cluster: Callable[..., Cluster]) -> None:
    cluster, stop = make_cluster(), threading.Event()

    def write() -> int:
        sent = 0
        while not stop.is_set():
            for each in [table.write_async({"id": 1 + at // 500, "order": [at]}) for at in range(sent, sent + 50)]:
                each.result(WAIT_S)
            sent += 50
        return sent

    def rows() -> list[dict[str, object]]:
        return [row for row in table.scan().to_table().to_pylist() if row["id"]]

    with connect(cluster) as db, ThreadPoolExecutor(1) as pool:
        table = db.create_table("t", SCHEMA, key=["id"], merge=MERGE)
        table.write({"id": 0})
        writing = pool.submit(write)
        try:
            eventually(lambda: len(rows()) > 1, "some writes")
            node = cluster.servers[leader := cluster.leader()]._started("a test").node
            node.stop()
            cluster.stop_node(leader)
            before = len(rows())
            eventually(lambda: len(rows()) > before + 1 or writing.done(), "more writes")
        finally:
            stop.set()
        sent = writing.result(WAIT_S)
        assert [at for row in rows() for at in row["order"]] == list(range(sent))
        assert sum(row["count"] for row in rows()) == sent
