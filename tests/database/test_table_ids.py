"""Ids of tables are counted by each database, by its local tables and by each partition: none is taken for another."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pytest

import marble
from marble.errors import UsageError

SCHEMA = pa.schema([("id", pa.int64()), ("n", pa.int64())])


@pytest.fixture
def db(tmp_path: Path) -> Iterator[marble.Database]:
    with marble.open(tmp_path / "db") as db:
        yield db


def ids(table: marble.Table) -> list[int]:
    return table.scan().to_table()["id"].to_pylist()


@pytest.mark.parametrize("partitions", [None, 2])
def test_sql_tells_a_local_table_from_a_replicated_one(db: marble.Database, partitions: int | None) -> None:
    shared = db.create_table("shared", SCHEMA, ["id"], partitions=partitions)
    own = db.create_table("own", SCHEMA, ["id"], replicated=False)
    assert shared.info.id == own.info.id
    shared.write([{"id": 1, "n": 1}, {"id": 2, "n": 1}])
    own.write({"id": 1, "n": 2})
    assert db.sql("select id from shared where id not in (select id from own)")["id"].to_pylist() == [2]
    db.sql("delete from own where id = 1")
    assert (ids(shared), ids(own)) == ([1, 2], [])


@pytest.mark.parametrize("replicated", [False, True])
def test_a_dropped_table_does_not_alter_the_next_of_its_name(db: marble.Database, replicated: bool) -> None:
    old = db.create_table("t", SCHEMA, ["id"], replicated=replicated)
    db.drop_table("t")
    db.create_table("t", SCHEMA, ["id"], replicated=not replicated)
    with pytest.raises(UsageError, match="has been dropped"):
        old.alter(drop=["n"])
    assert db.table("t").schema == SCHEMA


def test_a_table_of_another_database_is_refused(db: marble.Database, tmp_path: Path) -> None:
    mine = db.create_table("mine", SCHEMA, ["id"], partitions=2)
    mine.write({"id": 1, "n": 1})
    with marble.open(tmp_path / "other") as other:
        theirs = other.create_table("theirs", SCHEMA, ["id"], partitions=2)
        for refusal in ("there is no table 'theirs'", "one of another database"):
            with pytest.raises(UsageError, match=refusal), db.transaction() as t:
                t.delete_range(theirs, between=(None, None))
            with pytest.raises(UsageError, match=refusal):
                db.changes([theirs])
            with pytest.raises(UsageError, match=refusal), db.lease("kept", table=theirs):
                pass
            with pytest.raises(UsageError, match=refusal):
                db.create_table("beside", SCHEMA, ["id"], together_with=theirs)
            db.create_table("theirs", SCHEMA, ["id"], exist_ok=True)
    assert ids(mine) == [1]


def test_two_ways_to_one_database_share_their_tables(db: marble.Database) -> None:
    table = db.create_table("t", SCHEMA, ["id"])
    table._database = object()  # As of another connection.
    with db.transaction() as t:
        t.write(table, {"id": 1, "n": 1})
    assert ids(table) == [1]


@pytest.mark.parametrize("alone", [False, True])
@pytest.mark.parametrize("partition_by", [None, marble.ranges])
def test_a_transaction_deletes_a_range_of_one_partition_there_alone(
    db: marble.Database, partition_by: object, alone: bool
) -> None:
    table = db.create_table("t", SCHEMA, ["id"], partitions=2, partition_by=partition_by)
    table.write(pa.table({"id": range(20), "n": range(20)}))
    first = ids(table.partition(0))
    for number, left in ((1, first), (0, [])):
        with db.transaction() as t:
            t.delete_range(table.partition(number), between=(None, None))
            if not alone:
                t.delete(table, [99])
        assert ids(table) == left


def test_one_partition_is_not_altered(db: marble.Database) -> None:
    """It would take the id of the table's next definition for its own."""
    table = db.create_table("t", SCHEMA, ["id"], partitions=2)
    with pytest.raises(UsageError, match="alter the whole table"):
        table.partition(0).alter(add={"a": pa.int8()})
