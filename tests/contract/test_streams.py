"""Explicit partitions, tables without a key, and their consumers."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pytest
from server.cluster import eventually

import marble
from contract.support import PARTITIONS, WAIT_S, elsewhere, follow, position, rows

SCHEMA = pa.schema([("shard", pa.int32()), ("n", pa.int64())])
BY_SHARD = {"partitions": PARTITIONS, "partition_by": marble.explicit("shard")}
QUOTA = 1 << 16


def numbered(numbers: range | list[int], shard: int = 0) -> pa.Table:
    return pa.table([pa.repeat(pa.scalar(shard, pa.int32()), len(numbers)), numbers], schema=SCHEMA)


def numbers(table: marble.Table) -> list[int]:
    return table.scan(["n"]).to_table()["n"].to_pylist()


def consume(db: marble.Database, table: marble.Table, name: str, **options: Any) -> list[int]:
    found = []
    for batch in db.consumer(table, name, timeout_s=0, **options):
        with batch.transaction():
            found += batch.rows["n"].to_pylist()
    return found


@pytest.fixture
def layout(kind: str) -> dict[str, Any]:
    return BY_SHARD if kind == "partitioned" else {}


@pytest.fixture
def stream(db: marble.Database, name: str, layout: dict[str, Any]) -> marble.Table:
    return db.create_table(name, SCHEMA, None, **layout)


@pytest.fixture
def queue(db: marble.Database, name: str, layout: dict[str, Any]) -> marble.Table:
    return db.create_table(name, SCHEMA, None, queue_bytes_max=QUOTA, **layout)


def test_a_row_lies_in_the_partition_that_it_names(db: marble.Database, name: str) -> None:
    table = db.create_table(name, SCHEMA, ["n", "shard"], **BY_SHARD)
    table.write(pa.concat_tables([numbered([1, 2], 1), numbered([3], 0)]))
    assert [numbers(table.partition(number)) for number in (0, 1)] == [[3], [1, 2]]
    assert table.partitions_of(pa.table({"shard": [1, 0]})).to_pylist() == [1, 0]
    assert (table.get((2, 1))["n"], table.get((2, 7))) == (2, None)
    assert [len(rows(table, None, pc.field("shard") == shard)) for shard in (-1, 0, 1, 2)] == [0, 1, 2, 0]
    beside = db.create_table(
        name + "beside", SCHEMA.set(0, pa.field("shard", pa.int64())), ["n", "shard"], together_with=table
    )
    beside.write({"shard": 1, "n": 5})
    assert numbers(beside.partition(1)) == [5]
    for target in (table, table.partition(1)):
        for shard in (-1, 2):
            with pytest.raises(marble.UsageError, match=f"names partition {shard}"):
                target.write(pa.concat_tables([numbered([8], 1), numbered([9], shard)]))
    with pytest.raises(marble.UsageError, match="names partition 2"):
        db.sql(f"insert into {name} values (2, 9)")
    assert numbers(table) == [1, 2, 3]


def test_rows_stay_in_the_order_of_their_commits(db: marble.Database, stream: marble.Table) -> None:
    since = position(stream)
    stream.write(numbered([3, 3, 1]))
    with db.transaction() as t:
        t.write(stream, {"shard": 0, "n": 2})
        t.write(stream, [{"shard": 0, "n": 2}, {"shard": 0, "n": 0}])
        assert numbers(stream) == [3, 3, 1, 2, 2, 0]
    db.sql(f"insert into {stream.name} values (0, 9), (0, 9)")
    stored = rows(stream)
    assert [(row["n"], row["_row"]) for row in stored] == [
        *zip([3, 3, 1, 2, 2, 0, 9, 9], [0, 1, 2, 0, 1, 2, 0, 1], strict=True)
    ]
    changes = follow(stream, since)[0]
    assert [{name: row[name] for name in stream.schema.names} for row in changes] == stored
    assert all(row["_index"] == row["_marble_index"] for row in changes)


def test_rows_cannot_be_changed(db: marble.Database, stream: marble.Table) -> None:
    stream.write(numbered([1]))
    for change in (
        lambda: stream.update(rows(stream)),
        lambda: stream.write(numbered([1]), if_absent=True),
        lambda: db.sql(f"update {stream.name} set n = 2"),
        lambda: db.sql(f"insert or replace into {stream.name} values (0, 2)"),
    ):
        with pytest.raises(marble.UsageError, match=r"append-only|no key"):
            change()
    assert numbers(stream) == [1]


def test_each_consumer_reads_each_row_once(db: marble.Database, stream: marble.Table) -> None:
    stream.write(numbered(range(5)))
    stream.write(numbered(range(5, 7), shard=1))
    assert sorted(consume(db, stream, "a", batch_rows_max=2)) == [*range(7)]
    stream.write(numbered([7]))
    assert (consume(db, stream, "a"), consume(db, stream, "a")) == ([7], [])
    assert sorted(consume(db, stream, "b")) == sorted(numbers(stream)) == [*range(8)]


def test_a_batch_commits_with_its_results_or_comes_again(db: marble.Database, stream: marble.Table, name: str) -> None:
    totals = db.create_table(name + "totals", SCHEMA, ["shard"], merge={"n": "sum"})
    stream.write(numbered([1, 2]))
    batch = next(iter(db.consumer(stream, "sum")))
    with pytest.raises(ZeroDivisionError), batch.transaction() as t:
        t.write(totals, batch.rows) or 1 / 0
    batch = next(iter(db.consumer(stream, "sum")))
    with pytest.raises(marble.ConditionError), batch.transaction() as t:
        t.require(totals, 0)
    batch = next(iter(db.consumer(stream, "sum")))
    with batch.transaction() as t:
        t.write(totals, batch.rows)
        assert elsewhere(consume, db, stream, "sum") == [1, 2]
    assert (batch.is_committed, numbers(totals)) == (False, [])


def test_a_consumer_waits_for_rows(db: marble.Database, stream: marble.Table) -> None:
    assert [*db.consumer(stream, "a", timeout_s=0.05)] == []
    with ThreadPoolExecutor(1) as thread:
        first = thread.submit(lambda: next(iter(db.consumer(stream, "a", timeout_s=WAIT_S))))
        assert consume(db, stream, "b") == []
        stream.write(numbered([4], shard=1))
        assert first.result().rows.to_pylist() == [{"shard": 1, "n": 4}]


def test_a_queue_keeps_what_its_slowest_consumer_has_not_read(db: marble.Database, queue: marble.Table) -> None:
    slow = db.consumer(queue, "slow", batch_rows_max=3)
    queue.write(numbered(range(10)))
    assert consume(db, queue, "quick") == [*range(10)]
    with next(iter(slow)).transaction():
        pass
    eventually(lambda: numbers(queue) == [*range(3, 10)], "the purge")
    assert consume(db, queue, "new") == [*range(3, 10)]
    slow.drop()
    eventually(lambda: not numbers(queue), "the next purge")


def test_a_consumer_beyond_the_quota_is_told_that_it_missed_rows(db: marble.Database, queue: marble.Table) -> None:
    late = db.consumer(queue, "late", timeout_s=0)
    queue.write(numbered(range(10_000)))
    eventually(lambda: queue.count_rows() < 10_000, "the purge")
    with pytest.raises(marble.UsageError, match="'late' has missed rows"):
        next(iter(late))
    late.drop()
    left = consume(db, queue, "late")
    assert left == [*range(10_000 - len(left), 10_000)]
    assert QUOTA * 0.9 < len(left) * 28 <= QUOTA


def test_positions_go_with_their_table(db: marble.Database, queue: marble.Table) -> None:
    assert [table.name for table in db.tables() if table.name.startswith(queue.name)] == [queue.name]
    consume(db, queue, "a")
    assert db.sql(f'select consumer from "{queue.name}.consumers"')["consumer"].to_pylist()[-1] == "a"
    db.drop_table(queue.name)
    assert not [table for table in db.tables() if table.name.startswith(queue.name)]


def test_mistakes_are_named(db: marble.Database, name: str) -> None:
    for key, options, message in [
        (None, {"partitions": 2}, r"marble\.explicit"),
        (None, {"merge": {"n": "sum"}}, "has no key"),
        (None, {"queue_bytes_max": 5}, "from 65,536 on"),
        (None, {"partition_by": marble.explicit("shard")}, "say how many"),
        (["n"], {"queue_bytes_max": QUOTA}, "key=None"),
        (["n"], BY_SHARD, "columns of the key"),
    ]:
        with pytest.raises(marble.UsageError, match=message):
            db.create_table(name, SCHEMA, key, **options)
    with pytest.raises(marble.UsageError, match=r"follow it with changes"):
        db.consumer(db.create_table(name, SCHEMA, ["n"]), "a")
    with pytest.raises(marble.UsageError, match="may expire unread"):
        db.consumer(db.create_table(name + "ttl", SCHEMA, None, ttl=5, ttl_column="n"), "a")
