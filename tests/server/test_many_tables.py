"""A cluster has more tables than the first releases allowed, and none of them costs a thread."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pyarrow as pa
import pytest
from server.cluster import PATIENT, Cluster

import marble
from marble.lsm.snapshot import GATHERED_FROM
from marble.model.schema import COLUMNS_MAX, nearest

SCHEMA = pa.schema([("id", pa.int64()), ("name", pa.string())])
NAMES = [f"t{number}" for number in range(3 * GATHERED_FROM)]


@pytest.fixture(autouse=True)
def few(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("lsm.catalog", "replica.feature_gate"):
        monkeypatch.setattr(f"marble.{module}.FEW_TABLES_MAX", len(NAMES) - 20)


def test_one_client_writes_into_all_of_them_without_a_thread_for_each(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, **PATIENT)
    try:
        with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values())) as db:
            before = threading.active_count()
            with ThreadPoolExecutor(4) as threads:
                tables = list(threads.map(lambda name: db.create_table(name, SCHEMA, ["id"]), NAMES))
                list(threads.map(lambda table: table.write({"id": 1, "name": table.name}), tables))
            assert [table.get(1) for table in tables] == [{"id": 1, "name": name} for name in NAMES]
            assert threading.active_count() - before < len(NAMES) // 4
    finally:
        cluster.stop()


def test_a_catalog_that_is_as_it_was_is_not_written_or_read_again(
    shared: Cluster, table: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with marble.connect(f"grpc://{shared.config.endpoints[shared.leader()]}") as db:
        before = db.tables()
        with monkeypatch.context() as patch:
            patch.delattr("marble.transport.wire.tables.table_to_json")
            patch.delattr("marble.transport.wire.tables.table_from_json")
            assert db.tables() == before
        db.create_index(table, ["name"])
        assert [info.indexes for info in db._backend.tables() if info.name == table] == [(("name",),)]
        db.table(table).alter(add={"more": pa.int8()})
        assert "more" in db.sql(f"select * from {table}").schema.names


def test_snapshots_have_all_of_them_as_they_are_now(tmp_path: Path) -> None:
    with marble.open(tmp_path / "db") as db:
        for name in NAMES:
            db.create_table(name, SCHEMA, ["id"]).write({"id": 1, "name": name})
        db.checkpoint(tmp_path / "first")
        db.table("t1").alter(add={"note": pa.string()})
        db.drop_table("t2")
        db.create_table("t2", SCHEMA, ["name"])
        db.checkpoint(tmp_path / "second")
    with marble.open(tmp_path / "second") as db:
        assert [db.table(name).get(1) for name in NAMES[3:]] == [{"id": 1, "name": name} for name in NAMES[3:]]
        assert db.table("t1").get(1) == {"id": 1, "name": "t1", "note": None}
        assert db.table("t2").get("t2") is None


def test_a_name_is_suggested_among_thousands() -> None:
    names = [f"table_{number}" for number in range(10 * COLUMNS_MAX)]
    assert nearest("orderz", [*names, "orders"]) == "; did you mean 'orders'?"
