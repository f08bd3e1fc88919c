"""Small writes that share an entry: the index that `write` returns is that of a state with its rows."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pyarrow as pa
import pytest
from aio.running import run
from server.cluster import WAIT_S, Cluster

import marble
import marble.aio
from marble._core.rows import PlainTable
from marble.database.window import WriteWindow, at_batch, nothing_done
from marble.errors import ConditionError, NotLeaderError

SCHEMA = pa.schema([("name", pa.string()), ("n", pa.int64()), ("v", pa.int64())])
KEY = ["n", "name"]
NAMES = (f"shared{number}" for number in itertools.count())
DIVISIONS = {
    "plain": {},
    "hash": {"partitions": 2, "partition_by": ["n"]},
    "ranges": {"partitions": 2, "partition_by": marble.ranges},
}


def row(key: int, value: int) -> dict[str, object]:
    return {"name": "x" * key, "n": 0, "v": value}


@pytest.fixture(params=["open", "client", "leader", "follower"])
def db(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[marble.Database]:
    if request.param == "open":
        with marble.open(tmp_path) as found:
            yield found
        return
    cluster: Cluster = request.getfixturevalue("shared")
    if request.param == "client":
        with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values())) as found:
            yield found
    else:
        yield cluster.servers[getattr(cluster, request.param)()].database


@pytest.fixture(params=DIVISIONS)
def table(request: pytest.FixtureRequest, db: marble.Database) -> Iterator[marble.Table]:
    made = db.create_table(next(NAMES), SCHEMA, KEY, **DIVISIONS[request.param])
    yield made
    db.drop_table(made.name)


def check_only_the_last_passes(db: marble.Database, table: marble.Table, indexes: list[int]) -> None:
    """`indexes`: of the writes of 0, 1, 2, ... into three rows in turn."""
    for key in range(3):
        passed = []
        for value in range(key, len(indexes), 3):
            try:
                with db.transaction() as t:
                    t.require(table, (0, "x" * key), unchanged_since=indexes[value])
                passed.append(value)
            except ConditionError:
                pass
        assert passed == [table.get((0, "x" * key))["v"]]


@pytest.mark.slow(sample=2)
def test_of_threads_that_write_one_row_only_the_last_finds_it_unchanged(
    db: marble.Database, table: marble.Table
) -> None:
    with ThreadPoolExecutor(16) as pool:
        indexes = list(pool.map(lambda value: table.write(row(value % 3, value)), range(48)))
    check_only_the_last_passes(db, table, indexes)


@pytest.mark.slow(sample=2)
def test_so_it_is_with_tasks_also_beside_writes_that_nobody_awaits(db: marble.Database, table: marble.Table) -> None:
    async def write(found: marble.aio.Table, value: int) -> int:
        if value < 27:
            return await found.write(row(value % 3, value))
        return await asyncio.wrap_future(table.write_async(row(value % 3, value)))

    async def main() -> list[int]:
        async with marble.aio.Database(db) as tasks:
            found = await tasks.table(table.name)
            return await asyncio.gather(*(write(found, value) for value in range(30)))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(marble.Database, "close", lambda _: None)  # It is the fixture's.
        indexes = run(main)
    check_only_the_last_passes(db, table, indexes)


@pytest.mark.slow(sample=2)
def test_so_it_is_with_write_async(db: marble.Database, table: marble.Table) -> None:
    futures = [table.write_async(row(value % 3, value)) for value in range(30)]
    check_only_the_last_passes(db, table, [future.result(WAIT_S) for future in futures])


@pytest.mark.slow(sample=3)
def test_writes_of_different_rows_do_share(table: marble.Table) -> None:
    futures = [table.write_async(row(key, key)) for key in range(500)]
    assert len({future.result(WAIT_S) for future in futures}) < len(futures)


def test_who_shares_an_error_has_notes_of_his_own() -> None:
    failed: Future[int] = Future()
    failed.set_exception(NotLeaderError("it leads no more", "there"))

    def write(batches: int) -> None:
        with WriteWindow("t") as window:
            for future in [*[nothing_done(1)] * (batches - 1), failed]:
                window.add(future, 1, 1)
            window.finish()

    for batches in (7, 2):
        with pytest.raises(NotLeaderError, match="leads no more") as raised:
            write(batches)
        assert (raised.value.leader, raised.value.__notes__) == ("there", [at_batch(batches, "t")])


@pytest.mark.parametrize("seed", range(20))
def test_an_entry_ends_just_before_a_key_that_a_write_in_it_has(seed: int) -> None:
    choose = random.Random(seed)
    keys = choose.choice([5, 300, 100_000])
    writes = [[choose.randrange(keys) for _ in range(choose.choice([1, 1, 40]))] for _ in range(100)]
    expected, taken = [0], set()
    for own in writes:
        if taken.intersection(own):
            expected.append(0)
            taken = set()
        expected[-1] += 1
        taken.update(own)
    rows = pa.RecordBatch.from_pylist([{"name": str(key // 2), "n": key % 2} for own in writes for key in own], SCHEMA)
    assert PlainTable(1, SCHEMA, [1, 0]).writes_per_entry(rows, [len(own) for own in writes]) == expected
