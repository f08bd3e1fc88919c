"""Partitions of a restored cluster: each has one set of members, and the catalog names it."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pyarrow as pa
import pytest
from backup.refounded import Rows, check_refounded

import marble
from marble.backup.operations import backup, restore
from marble.backup.refounding import founders
from marble.runtime.env import SystemFiles

SCHEMA = pa.schema([pa.field("k", pa.int64(), nullable=False), pa.field("v", pa.string())])


def rows(first: int, end: int) -> pa.RecordBatch:
    return pa.record_batch({"k": list(range(first, end)), "v": [f"value {key}" for key in range(first, end)]}, SCHEMA)


def test_directories_of_several_versions_agree() -> None:
    """Never change this: half of a cluster may have been restored by an older marble."""
    assert founders(3, 6, 3, [9, 2, 5, 7]) == (
        (9, 2, 5),
        (7, 2, 5),
        (5, 7, 9),
        (2, 7, 9),
        (2, 5, 7),
        (9, 5, 7),
    )
    assert founders(1, 2, 3, [4]) == ((4,), (4,))


@pytest.mark.parametrize("nodes", range(1, 8))
def test_shares_are_even(nodes: int) -> None:
    for replicas in range(1, 6):
        for count in (1, 2, 7, 8, 64):
            found = founders(count, count, replicas, range(1, nodes + 1))
            assert all(len(set(voters)) == min(replicas, nodes) for voters in found)
            held = Counter(dict.fromkeys(range(1, nodes + 1), 0))
            held.update(node for voters in found for node in voters)
            assert max(held.values()) - min(held.values()) <= 1
            leads = Counter(voters[0] for voters in found)
            assert max(leads.values()) <= count // nodes + 2


@pytest.fixture
def database(tmp_path: Path) -> Path:
    """One with partitions: from before the last snapshot and behind it, dropped, and empty ones."""
    with marble.open(tmp_path / "data", snapshot_distance=20) as db:
        db.create_table("plain", SCHEMA, ["k"]).write(rows(0, 50))
        db.create_table("gone", SCHEMA, ["k"], partitions=3).write(rows(0, 50))
        orders = db.create_table("orders", SCHEMA, ["k"], partitions=7)
        for first in range(0, 300, 10):
            orders.write(rows(first, first + 10))
        orders.alter(add={"before": pa.string()})
        db._router.host.catalog.node.snapshot().result(60)  # type: ignore[attr-defined]
        orders.alter(add={"behind": pa.string()})
        db.drop_table("gone")
        db.create_table("gone", SCHEMA, ["k"], partitions=2, replicas=2).write(rows(0, 50))
        db.drop_table("gone")
        db.create_table("late", SCHEMA, ["k"], partitions=2, replicas=2, keep_before=True).write(rows(0, 40))
        db.create_table("none", SCHEMA, ["k"], partitions=2)
        orders.write(pa.table({"k": range(300, 310), "v": ["x"] * 10, "behind": ["y"] * 10}))
    return tmp_path / "data"


def check_rows(found: Rows) -> None:
    counts = {name: (len(each), len({row["k"] for row in each})) for name, each in found.items()}
    assert counts == {"plain": (50, 50), "orders": (310, 310), "late": (40, 40), "none": (0, 0)}


@pytest.mark.long(sample=1)
@pytest.mark.parametrize("nodes", [(1,), (4,), (1, 2, 3), (2, 3, 5, 7, 11)])
def test_a_database_becomes_a_cluster(nodes: tuple[int, ...], database: Path, tmp_path: Path) -> None:
    backup(database, tmp_path / "backup")
    places = {node: f"host{node}:1" for node in nodes}
    for node in nodes:
        restore(tmp_path / "backup", tmp_path / str(node), "new", places, node)
    check_rows(check_refounded({node: SystemFiles(tmp_path / str(node)) for node in nodes}))


def test_a_database_stays_one(database: Path, tmp_path: Path) -> None:
    restore(database, tmp_path / "new")
    with marble.open(tmp_path / "new") as db:
        assert {info.name for info in db.tables()} == {"plain", "orders", "late", "none"}
        assert db.table("orders").scan(["k"]).to_table()["k"].to_pylist() == list(range(310))
        assert db.table("orders").get(309) == {"k": 309, "v": "x", "before": None, "behind": "y"}
        db.table("none").write(rows(0, 30))
        assert db.table("none").count_rows() == 30
