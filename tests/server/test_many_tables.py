"""A cluster has more tables than the first releases allowed, and none of them costs a thread."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from math import nan
from pathlib import Path
from unittest import mock

import pyarrow as pa
import pytest
from server.cluster import PATIENT, WAIT_S, Cluster

import marble
from marble.errors import UsageError
from marble.lsm import payload
from marble.lsm.snapshot import GATHERED_FROM
from marble.model.schema import COLUMNS_MAX, nearest

SCHEMA = pa.schema([("id", pa.int64()), ("name", pa.string())])
NAMES = [f"t{number}" for number in range(3 * GATHERED_FROM)]


@pytest.fixture(autouse=True)
def few(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("lsm.catalog", "model.features"):
        monkeypatch.setattr(f"marble.{module}.FEW_TABLES_MAX", len(NAMES) - 20)


@pytest.mark.slow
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


@pytest.mark.parametrize(
    ("wrong", "said"), [({"at": nan, "vector": [1]}, "is NaN"), ({"at": 2.0, "vector": [None]}, "must not be null")]
)
def test_floats_in_the_key_and_items_that_are_required_are_checked(
    shared: Cluster, table: str, wrong: dict[str, object], said: str
) -> None:
    schema = pa.schema([("at", pa.float64()), ("vector", pa.list_(pa.field("item", pa.int8(), nullable=False)))])
    row = {"at": 0.5, "vector": [1, 2]}

    with marble.connect("grpc://" + ",".join(shared.config.endpoints.values())) as db:
        points = db.create_table(f"{table}_points", schema, ["at"])
        points.write(row)
        for rows in (wrong, pa.RecordBatch.from_pylist([row, wrong], schema)):
            with pytest.raises(UsageError, match=said):
                points.write(rows)
        assert points.scan().to_table().to_pylist() == [row]


def test_a_catalog_that_is_as_it_was_is_not_written_or_read_again(
    shared: Cluster, table: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with marble.connect(f"grpc://{shared.config.endpoints[shared.leader()]}") as db:
        before = db.tables()
        with monkeypatch.context() as patch:
            patch.delattr("marble.transport.wire.tables.encode_table_info")
            patch.delattr("marble.transport.wire.tables.decode_table_info")
            assert db.tables() == before
        db.create_index(table, ["name"])
        assert [info.indexes for info in db._router.tables() if info.name == table] == [(("name",),)]
        db.table(table).alter(add={"more": pa.int8()})
        assert "more" in db.sql(f"select * from {table}").schema.names


def copy_of_a_snapshot(db: marble.Database, path: Path) -> None:
    """A checkpoint alone would have the log."""
    db._router.host.catalog.node.snapshot().result(WAIT_S)  # type: ignore[attr-defined]
    db.checkpoint(path)


@pytest.mark.slow
def test_snapshots_have_all_of_them_as_they_are_now(tmp_path: Path) -> None:
    with marble.open(tmp_path / "db") as db:
        for name in NAMES:
            db.create_table(name, SCHEMA, ["id"]).write({"id": 1, "name": name})
        copy_of_a_snapshot(db, tmp_path / "first")
        db.table("t1").alter(add={"note": pa.string()})
        db.drop_table("t2")
        db.create_table("t2", SCHEMA, ["name"])
        copy_of_a_snapshot(db, tmp_path / "second")
    with marble.open(tmp_path / "second") as db:
        assert [db.table(name).get(1) for name in NAMES[3:]] == [{"id": 1, "name": name} for name in NAMES[3:]]
        assert db.table("t1").get(1) == {"id": 1, "name": "t1", "note": None}
        assert db.table("t2").get("t2") is None


@pytest.mark.slow
def test_a_snapshot_encodes_only_the_tables_that_have_changed(tmp_path: Path) -> None:
    def contents(db: marble.Database) -> dict[str, object]:
        tables = map(db.table, NAMES)
        return {each.name: (each.info.indexes, each.scan().to_table().to_pylist()) for each in tables}

    with marble.open(tmp_path / "db") as db:
        for name in NAMES:
            db.create_table(name, SCHEMA, ["id"]).write([{"id": id_, "name": name} for id_ in range(2)])
        db.table("t1").write({"id": 2, "name": "into a file" * 10_000})
        for name in ("with a file", "settled"):
            db.table("t0").write({"id": 2, "name": name})
            copy_of_a_snapshot(db, tmp_path / name)
        db.table("t1").delete(0)
        db.table("t2").write({"id": 0, "name": "anew"})
        db.table("t3").delete_range(between=(1, 1))
        db.create_index("t4", ["name"])
        with mock.patch.object(payload, "encode_create_table", wraps=payload.encode_create_table) as encoded:
            copy_of_a_snapshot(db, tmp_path / "copy")
        assert {call.args[0] for call in encoded.call_args_list} == {"t1", "t2", "t3", "t4"}
        wanted = contents(db)
    with marble.open(tmp_path / "copy") as db:
        assert contents(db) == wanted


def test_a_name_is_suggested_among_thousands() -> None:
    names = [f"table_{number}" for number in range(10 * COLUMNS_MAX)]
    assert nearest("orderz", [*names, "orders"]) == "; did you mean 'orders'?"
