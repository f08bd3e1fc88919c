"""A read sees every acknowledged write."""

from __future__ import annotations

import contextlib
import datetime
import random
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pyarrow as pa
import pytest
from server.cluster import PATIENT, Cluster
from server.test_calls import connect

import marble
from marble.database import Database
from marble.node import engine
from marble.node.local_replica import LocalReplica

Place = tuple[Database, LocalReplica]
"""A database, and the node that leads."""


@pytest.fixture(params=["client", "leader", "alone"])
def place(request: pytest.FixtureRequest, make_cluster: Callable[..., Cluster], tmp_path: Path) -> Iterator[Place]:
    if request.param == "alone":
        with marble.open(tmp_path) as db:
            yield db, db._router.host.catalog
        return
    cluster = make_cluster(**PATIENT)
    server = cluster.servers[cluster.leader()]
    with connect(cluster) as db:
        yield db if request.param == "client" else server.database, server.backend


@contextlib.contextmanager
def applying_on_demand(backend: LocalReplica, patience_s: float) -> Iterator[threading.Event]:
    """Nothing is applied until somebody asks for it, or for so long. The event says that one of the two has happened."""
    backend.confirm()
    asked, apply, applying = threading.Event(), backend.machine.apply, backend.node.applying

    def late(batch: pa.RecordBatch) -> object:
        asked.wait(patience_s)
        asked.set()
        return apply(batch)

    def ask(group: int, index: int) -> object:
        if index > backend.machine.applied_index:
            asked.set()
        return applying(group, index)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(engine, "QUICK_APPLY_BYTES_MAX", -1)
        patch.setattr(backend.machine, "apply", late)
        patch.setattr(backend.node, "applying", ask)
        try:
            yield asked
        finally:
            asked.set()


@pytest.mark.slow
def test_a_read_finds_every_write_that_was_answered(place: Place) -> None:
    db, backend = place
    chance = random.Random(1)
    # The key is not the first column, and so lies elsewhere in a delete.
    schema = pa.schema([("value", pa.int64()), ("id", pa.string())])
    tables = [(db.create_table(name, schema, ["id"]), {}) for name in "ab"]
    formers = {table.name: db.table(table.name) for table, _ in tables}

    def change(value: int) -> int:
        (table, model), key = chance.choice(tables), str(chance.randrange(4))
        how = chance.choice([*["row", "delete", "batch", "both"] * 2, "range", "former"])
        if how in ("delete", "range"):
            model.pop(key, None)
            return table.delete(key) if how == "delete" else table.delete_range(between=(key, key))
        model[key], row = value, dict.fromkeys(table.schema.names) | {"id": key, "value": value}
        if how == "former":
            return formers[table.name].write({"id": key, "value": value})
        if how != "both":
            return table.write([row] * (300 if how == "batch" else 1))
        with db.transaction() as t:
            for table, model in tables:
                t.write(table, dict.fromkeys(table.schema.names) | {"id": key, "value": value})
                model[key] = value
        return t.index

    for turn in range(300):
        if turn == 200:
            tables[0][0].alter(add={"more": pa.int8()})
        with applying_on_demand(backend, 0.01):
            index = max(change(3 * turn + step) for step in range(chance.randint(1, 3)))
            (table, model), key = chance.choice(tables), str(chance.randrange(4))
            if turn % 4 == 0:
                scan = table.scan(limit=9)
                assert {row["id"]: row["value"] for row in scan.to_table().to_pylist()} == model
                assert scan.index >= index
            else:
                assert (table.get(key) or {}).get("value") == model.get(key)


def test_a_write_of_another_row_lets_rows_expire(place: Place) -> None:
    """The time of the log is that of its last entry."""
    db, backend = place
    schema = pa.schema([("id", pa.int64()), ("at", pa.timestamp("us", "UTC"))])
    table = db.create_table("t", schema, ["id"], ttl=datetime.timedelta(hours=1), ttl_column="at")
    for _ in range(10):
        with applying_on_demand(backend, 0.2):
            index = table.write({"id": 1, "at": None})
            assert table.get(0) is None
            assert backend.machine.applied_index >= index
