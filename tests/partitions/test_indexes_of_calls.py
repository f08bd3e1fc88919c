"""Whatever call gave an index, ``unchanged_since`` holds by it for the rows of that call until they are written, in any partition."""

from __future__ import annotations

import asyncio
import json
import pickle
from collections.abc import Callable, Iterator
from pathlib import Path

import pyarrow as pa
import pytest
from aio.running import run
from server.cluster import SCHEMA, Cluster, eventually, rows

import marble
import marble.aio
from marble.errors import ConditionError, UsageError

KEYS = 12
ALL = rows(0, KEYS)


@pytest.fixture
def db(make_cluster: Callable[..., Cluster]) -> Iterator[marble.Database]:
    with make_cluster(1, range_bytes_max=16 * 1024).servers[1].database as found:
        yield found


@pytest.fixture(params=["hashes", "ranges"])
def table(request: pytest.FixtureRequest, db: marble.Database) -> marble.Table:
    """Its partitions have logs of very different lengths."""
    by = {} if request.param == "hashes" else {"partition_by": marble.ranges}
    table = db.create_table("t", SCHEMA, ["id"], partitions=2, **by)
    table.write(rows(0, KEYS, "x" * 3000))
    if by:
        eventually(lambda: db.table("t").partition_of(KEYS - 1), "the split")
        table = db.table("t")
    for _ in range(60):
        table.write(rows(0, 1))
    return table


def scanned(table: marble.Table, **bounds: object) -> int | None:
    scan = table.scan(**bounds)
    scan.to_table()
    return scan.index


def transacted(db: marble.Database, table: marble.Table, data: pa.RecordBatch) -> int | None:
    with db.transaction() as together:
        together.require(table, data["id"][0].as_py())
        together.write(table, data)
    return together.index


def own(table: marble.Table, key: int) -> marble.Table:
    return table.partition(table.partition_of(key))


CALLS: dict[str, Callable[[marble.Database, marble.Table, int], int | None]] = {
    "get": lambda db, table, key: table.get(key, with_index=True)[1],
    "scan of one": lambda db, table, key: scanned(table, prefix=key),
    "scan of all": lambda db, table, key: scanned(table),
    "write of one": lambda db, table, key: table.write(rows(key, key + 1)),
    "write of all": lambda db, table, key: table.write(ALL),
    "stream": lambda db, table, key: table.write(pa.Table.from_batches([ALL, rows(0, 1)])),
    "get of a partition": lambda db, table, key: own(table, key).get(key, with_index=True)[1],
    "scan of a partition": lambda db, table, key: scanned(own(table, key)),
    "write of a partition": lambda db, table, key: own(table, key).write(rows(key, key + 1)),
    "transaction of one": lambda db, table, key: transacted(db, table, rows(key, key + 1)),
    "transaction of all": lambda db, table, key: transacted(db, table, ALL),
}


def require(db: marble.Database, table: marble.Table | str, key: int, index: int | None) -> None:
    with db.transaction() as together:
        together.require(table, key, unchanged_since=index)


@pytest.mark.slow(sample=1)
def test_it_holds_until_the_row_is_written(db: marble.Database, table: marble.Table) -> None:
    assert len({table.partition_of(key) for key in range(KEYS)}) > 1
    for name, call in CALLS.items():
        for key in range(KEYS):
            index = pickle.loads(pickle.dumps(call(db, table, key)))
            assert isinstance(index, int), name
            require(db, table, key, index)
            table.write(rows(key, key + 1))
            with pytest.raises(ConditionError, match="it was written at index"):
                require(db, table, key, index)


def test_it_says_nothing_of_another_partition_however_that_is_named(db: marble.Database, table: marble.Table) -> None:
    """As of one to which a split has moved the row."""
    other = next(key for key in range(KEYS) if table.partition_of(key) != table.partition_of(0))
    for name, call in CALLS.items():
        if "all" not in name and name != "stream":
            for named in (table, own(table, other)):
                with pytest.raises(ConditionError):
                    require(db, named, other, call(db, table, 0))


def test_nor_of_the_next_table_of_its_name(db: marble.Database, table: marble.Table) -> None:
    indexes = [call(db, table, 0) for call in CALLS.values()]
    db.drop_table("t")
    db.create_table("t", SCHEMA, ["id"], partitions=2).write(ALL)
    for index in indexes:
        with pytest.raises(ConditionError):
            require(db, "t", 0, index)


def test_that_of_a_look_up_may_be_kept_as_a_plain_number(db: marble.Database, table: marble.Table) -> None:
    for key in range(KEYS):
        for read, named in ((table, table), (table, own(table, key)), (own(table, key), own(table, key))):
            index = json.loads(json.dumps(read.get(key, with_index=True)[1]))
            require(db, named, key, index)
            table.write(rows(key, key + 1))
            with pytest.raises(ConditionError):
                require(db, named, key, index)


def test_tasks_get_such_indexes_of_a_partition_too(db: marble.Database, table: marble.Table) -> None:
    async def main() -> None:
        async with marble.aio.Database(db) as tasks:
            part = await (await tasks.table("t")).partition(table.partition_of(KEYS - 1))
            written = await part.write(rows(KEYS - 1, KEYS))
            await (scan := part.scan()).to_table()
            async with part.changes(written) as changes:
                assert changes.index == int(written)
            for index in (written, scan.index, (await part.get(KEYS - 1, with_index=True))[1]):
                await asyncio.to_thread(require, db, table, KEYS - 1, index)
                with pytest.raises(ConditionError):
                    await asyncio.to_thread(require, db, table, other, index)

    other = next(key for key in range(KEYS) if table.partition_of(key) != table.partition_of(KEYS - 1))
    run(main)


def test_also_for_a_table_without_partitions_that_took_part(db: marble.Database, table: marble.Table) -> None:
    plain = db.create_table("plain", SCHEMA, ["id"])
    with db.transaction() as together:
        together.write(plain, rows(0, 1))
        together.write(table, rows(0, 1))
    require(db, plain, 0, together.index)
    plain.write(rows(0, 1))
    with pytest.raises(ConditionError):
        require(db, plain, 0, together.index)


def test_and_for_its_reads_and_changes(db: marble.Database, table: marble.Table) -> None:
    plain = db.create_table("plain", SCHEMA, ["id"])
    with db.transaction() as together:
        together.write(plain, rows(0, 1, "then"))
        together.write(table, rows(0, 1))
    index, last = together.index, plain.write(rows(0, 1))
    assert index > last
    assert plain.get(0, at_index=index)["name"] == "then0"
    assert [batch["_marble_index"].to_pylist() for batch in plain.changes(index, timeout_s=0)] == [[last]]
    assert [each["plain"].num_rows for each in db.changes([plain], index, timeout_s=0)] == [1]


def test_a_position_takes_each_partitions_own_of_a_write(table: marble.Table) -> None:
    index = table.write(ALL)
    table.write(ALL)
    assert sum(batch.num_rows for batch in table.changes({0: index, 1: index}, timeout_s=0)) == KEYS


def test_one_that_was_not_there_is_refused(db: marble.Database, table: marble.Table) -> None:
    plain, part = db.create_table("plain", SCHEMA, ["id"]), table.partition(1 - table.partition_of(0))
    index = table.write(rows(0, 1))
    for call in (
        lambda: plain.changes(index),
        lambda: db.changes([plain], until=index),
        lambda: part.scan(at_index=index),
        lambda: table.changes({0: index, 1: index}),
        lambda: part.changes(table.alter(add={"more": pa.int8()})),
    ):
        with pytest.raises(UsageError, match="had nothing in this partition or table"):
            call()


def test_a_partition_is_read_in_the_columns_of_then(table: marble.Table) -> None:
    index = table.write(rows(0, 1, "then"))
    table.alter(rename={"name": "title"})
    assert own(table, 0).scan(["name"], prefix=0, at_index=index).to_table().to_pylist() == [{"name": "then0"}]


def test_that_of_a_write_is_one_of_its_partition(table: marble.Table) -> None:
    index = table.write(rows(0, 1, "new"))
    assert table.partition(table.partition_of(0)).get(0, at_index=index) == {"id": 0, "name": "new0"}


def test_a_partition_takes_its_own_of_those_of_a_write(db: marble.Database, table: marble.Table) -> None:
    part, index = table.partition(table.partition_of(KEYS - 1)), table.write(ALL)
    table.write(rows(KEYS - 1, KEYS, "later"))
    assert [batch.num_rows for batch in part.changes(index, timeout_s=0)] == [1]
    assert part.get(KEYS - 1, at_index=index) == ALL.to_pylist()[-1]
    keys = [*range(-4, 0), *range(100, 104)]
    index = table.write(pa.Table.from_batches(rows(key, key + 1) for key in keys), if_absent=True)
    for key in keys:
        require(db, table, key, index)


def test_a_partition_of_a_dropped_table_says_so(tmp_path: Path) -> None:
    with marble.open(tmp_path / "data") as db:
        part = db.create_table("t", SCHEMA, ["id"], partitions=1).partition(0)
        db.drop_table("t")
        for call in (lambda: part.get(0), lambda: part.write(rows(0, 1)), part.count_rows):
            with pytest.raises(UsageError, match="has been dropped"):
                call()
