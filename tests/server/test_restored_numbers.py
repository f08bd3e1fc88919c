"""What a cluster gave out before a restore, positions, tokens and indexes, is refused afterwards, or leads to the right state."""

from __future__ import annotations

from pathlib import Path

import pyarrow as pa
import pytest

import marble
from marble.backup.operations import backup, restore
from marble.errors import ConditionError, UsageError

SCHEMA = pa.schema([("k", pa.int64()), ("v", pa.string())])


def rows(first: int, end: int, value: str = "x") -> pa.Table:
    return pa.table({"k": range(first, end), "v": [value] * (end - first)})


def follow(table: marble.Table, position: object, known: set[tuple[object, int]]) -> object:
    """Bring `known`, partitions and keys, up to date; the next position."""
    with table.changes(since=position, timeout_s=0, snapshot=True) as changes:
        for batch in changes:
            for row in batch.to_pylist():
                partition = row.get("_marble_partition")
                if row["_marble_operation"] == "write":
                    known.add((partition, row["k"]))
                else:
                    known -= {each for each in known if each[0] == partition}
        return changes.index


@pytest.fixture(params=[{}, {"partitions": 3}], ids=["plain", "spread"])
def restored(
    request: pytest.FixtureRequest, tmp_path: Path
) -> tuple[Path, tuple[object, set[tuple[object, int]]], int, int]:
    """A database that was restored after it had gone on; a follower's position, a lease's token and a row's index from before."""
    with marble.open(tmp_path / "db") as db:
        table = db.create_table("t", SCHEMA, ["k"], **request.param)
        table.write(rows(0, 10))
    backup(tmp_path / "db", tmp_path / "backup")
    with marble.open(tmp_path / "db") as db:
        table = db.table("t")
        for number in range(10, 30):
            table.write(rows(number, number + 1))
        known: set[tuple[object, int]] = set()
        position = follow(table, None, known)
        with db.lease("l", ttl_s=60) as lease:
            token = lease.token
        index = table.write(rows(3, 4, "later"))
    restore(tmp_path / "backup", tmp_path / "restored")
    return tmp_path / "restored", (position, known), token, index


def test_a_follower_begins_with_the_state(
    restored: tuple[Path, tuple[object, set[tuple[object, int]]], int, int],
) -> None:
    place, (position, known), _, _ = restored
    with marble.open(place) as db:
        table = db.table("t")
        for number in range(100, 140):
            table.write(rows(number, number + 1))
        with pytest.raises(UsageError, match="kept"):
            list(table.changes(since=position, timeout_s=0))
        assert {key for _, key in known} == set(range(30))
        follow(table, position, known)
        assert {key for _, key in known} == {*range(10), *range(100, 140)}


def replace(db: marble.Database, table: marble.Table, index: int) -> None:
    with db.transaction() as transaction:
        transaction.require(table, 3, unchanged_since=index)
        transaction.write(table, rows(3, 4, "new"))


def test_tokens_and_indexes_only_rise(restored: tuple[Path, tuple[object, set[tuple[object, int]]], int, int]) -> None:
    place, _, token, index = restored
    with marble.open(place) as db:
        with db.lease("l", ttl_s=60) as lease:
            assert lease.token > token
        table = db.table("t")
        with pytest.raises(ConditionError, match="read it again"):
            replace(db, table, index)
        row, now = table.get(3, with_index=True)
        assert row["v"] == "x"
        replace(db, table, now)
        assert table.get(3)["v"] == "new"
