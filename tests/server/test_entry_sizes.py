"""Calls that are cut into entries go by the `max_entry_size` of their cluster, and by the rows as they will be."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import adbc_driver_flightsql.dbapi as adbc
import pyarrow as pa
import pytest
from server.cluster import WAIT_S, Cluster, eventually, free_endpoints

import marble
from marble.commands.cli import main
from marble.config import SqlConfig

LIMIT = 1 << 18
COUNT = 5000
ROWS = pa.table({"k": range(COUNT), "v": ["x" * 200] * COUNT})


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    class WithSql(Cluster):
        sql = SqlConfig(timeout_ms=60_000)

    made = WithSql(tmp_path_factory.mktemp("sizes"), 1, max_entry_size=LIMIT)
    yield made
    made.stop()


@pytest.fixture(params=[None, 2])
def url(cluster: Cluster, request: pytest.FixtureRequest) -> str:
    """Of a cluster that has an empty table, of which a new client knows nothing."""
    url = f"grpc://{cluster.config.endpoints[1]}"
    with marble.connect(url, timeout_s=WAIT_S) as db:
        for info in db.tables():
            db.drop_table(info.name)
        db.create_table("t", ROWS.schema, ["k"], partitions=request.param)
    return url


def test_the_first_write_of_a_client_is_cut(url: str) -> None:
    with marble.connect(url, timeout_s=WAIT_S) as db:
        db.table("t").write(ROWS)
        assert db.table("t").scan().to_table() == ROWS


@pytest.mark.parametrize("partitions", [None, 1])
@pytest.mark.parametrize("way", ["client", "worker", "embedded"])
def test_a_write_that_is_small_for_the_short_ways_is_cut_too(tmp_path: Path, way: str, partitions: int | None) -> None:
    limit, rows = 16 * 1024, ROWS.slice(0, 200).to_batches()[0]
    config = marble.RaftClusterConfig("alone", free_endpoints(1), max_entry_size=limit)
    with ExitStack() as opened:
        node = marble.open(tmp_path, max_entry_size=limit) if way == "embedded" else marble.serve(config, tmp_path)
        db = opened.enter_context(node)
        db.create_table("t", ROWS.schema, ["k"], partitions=partitions)
        if way == "client":
            db = opened.enter_context(marble.connect(f"grpc://{config.endpoints[1]}", timeout_s=WAIT_S))
        table = db.table("t")
        for _ in range(3):  # They open those ways.
            table.write(rows.slice(0, 1))
        table.write(rows)
        assert table.scan().to_table() == pa.table(rows)


def test_the_first_write_into_a_partition_or_through_a_follower_is_cut(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(max_entry_size=16 * 1024, append_bytes_max=16 * 1024)
    rows, url = ROWS.slice(0, 200), f"grpc://{cluster.config.endpoints[1]}"
    with marble.connect(url, timeout_s=WAIT_S) as db:
        db.create_table("whole", ROWS.schema, ["k"])
        db.create_table("divided", ROWS.schema, ["k"], partitions=1)
    with marble.connect(url, timeout_s=WAIT_S) as db:
        for table in (db.table("divided").partition(0), cluster.servers[cluster.follower()].database.table("whole")):
            table.write(rows)
            assert table.scan().to_table() == rows


@pytest.mark.parametrize("ending", ["", "on conflict do nothing", "on conflict do update set v = excluded.v"])
def test_inserts_may_exceed_an_entry(url: str, ending: str) -> None:
    with marble.connect(url, timeout_s=WAIT_S) as db:
        db.sql(f"insert into t select range, repeat('x', 200) from range({COUNT}) {ending}")
        assert db.table("t").scan().to_table() == ROWS


@pytest.mark.parametrize("by_flight_sql", [False, True])
def test_an_update_that_makes_rows_large_may_exceed_an_entry(url: str, by_flight_sql: bool) -> None:
    text = "update t set v = repeat(v, 200) where k >= 0"
    with marble.connect(url, timeout_s=WAIT_S) as db, adbc.connect(url, autocommit=True) as other:
        db.table("t").write(pa.table({"k": range(COUNT), "v": ["x"] * COUNT}))
        if by_flight_sql:
            with other.cursor() as cursor:
                cursor.execute(text)
        else:
            db.sql(text)
        assert db.table("t").scan().to_table() == ROWS


def test_rows_that_share_their_texts_are_ingested(url: str) -> None:
    with adbc.connect(url, autocommit=True) as connection, connection.cursor() as cursor:
        assert cursor.adbc_ingest("t", ROWS.set_column(1, "v", ROWS["v"].dictionary_encode()), mode="append") == COUNT


def test_a_table_is_restored(url: str, tmp_path: Path) -> None:
    with marble.connect(url, timeout_s=WAIT_S) as db, marble.open(tmp_path / "db") as source:
        source.create_table("saved", ROWS.schema, ["k"], partitions=db.table("t").partitions or None).write(ROWS)
        source.checkpoint(tmp_path / "backup")
        assert main(["restore", str(tmp_path / "backup"), url, "--table", "saved"]) == 0
        assert db.table("saved").scan().to_table() == ROWS


def test_a_worker_that_asks_no_other_node_cuts_its_writes(tmp_path: Path) -> None:
    config = marble.RaftClusterConfig("alone", free_endpoints(1), max_entry_size=LIMIT)
    with marble.serve(config, tmp_path) as db:
        db.create_table("t", ROWS.schema, ["k"])
    with marble.serve(config, tmp_path) as db:
        eventually(lambda: db._router.host.leader(0), "the lead")
        table = db.table("t")
        table.write(ROWS)
        assert table.count_rows() == COUNT


def test_results_of_flight_sql_come_in_messages_that_drivers_take(cluster: Cluster) -> None:
    with (
        adbc.connect(f"grpc://{cluster.config.endpoints[1]}", autocommit=True) as connection,
        connection.cursor() as cursor,
    ):
        cursor.execute("select range as n, repeat('x', 1000) as text from range(30000)")
        assert cursor.fetch_arrow_table()["n"].to_pylist() == list(range(30000))
