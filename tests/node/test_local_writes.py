"""Small writes of a process that embeds the node."""

from __future__ import annotations

import asyncio
import itertools
import random
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path

import polars
import pyarrow as pa
import pytest

import marble
import marble.aio
from marble._core.router import Sequencer
from marble.database import Consistency, Database, Table
from marble.errors import MarbleError, OutcomeUnknownError, UsageError
from marble.router.tasks import is_calling_back

SCHEMA = pa.schema([pa.field("id", pa.int64(), nullable=False), pa.field("v", pa.int64())])
WAIT_S = 30.0


def row(key: int, value: int) -> pa.RecordBatch:
    return pa.record_batch([pa.array([key], pa.int64()), pa.array([value], pa.int64())], schema=SCHEMA)


@pytest.fixture
def db(tmp_path: Path) -> Iterator[Database]:
    with marble.open(tmp_path) as database:
        yield database


both_groups = pytest.mark.parametrize("replicated", [True, False])


@both_groups
def test_a_write_is_there_for_every_read_after_it(db: Database, replicated: bool) -> None:
    table = db.create_table("t", SCHEMA, ["id"], replicated=replicated)
    for i in range(200):
        table.write(row(i % 5, i))
        match i % 9:
            case 0:
                assert table.get(i % 5) == {"id": i % 5, "v": i}
            case 1:
                assert table.get(i % 5, consistency="local") == {"id": i % 5, "v": i}
            case 2:
                assert table.get_many([i % 5])["v"].to_pylist() == [i]
            case 3:
                assert i in table.scan().to_table()["v"].to_pylist()
            case 4:
                assert i in table.scan(consistency="local").to_table()["v"].to_pylist()
            case 5:
                assert db.sql("select max(v) as v from t")["v"].to_pylist() == [i]
            case 6:
                assert asyncio.run(found_by_task(db, i % 5)) == {"id": i % 5, "v": i}
            case 7:
                with table.changes() as changes:
                    table.write(row(0, -1))
                    assert next(changes)["v"].to_pylist() == [-1]


async def found_by_task(db: Database, key: int) -> object:
    table = await marble.aio.Database(db).table("t")
    return await table.get(key)


def move(db: Database, source: Table, target: Table, rows: pa.RecordBatch) -> int:
    """The index of a transaction that takes `rows` from one table to the other."""
    with db.transaction() as transaction:
        transaction.delete(source, rows.select(["id"]))
        transaction.write(target, rows)
    assert transaction.index is not None
    return transaction.index


@pytest.mark.parametrize("consistency", ["linearizable", "local"])
@both_groups
def test_each_part_of_a_transaction_is_there_for_every_read_after_it(
    db: Database, consistency: Consistency, replicated: bool
) -> None:
    source, target = (db.create_table(name, SCHEMA, ["id"], replicated=replicated) for name in ("one", "two"))
    for i in range(200):
        source, target = target, source
        move(db, source, target, row(1, i))
        match i % 3:
            case 0:
                assert source.get(1, consistency=consistency) is None
            case 1:
                assert target.get(1, consistency=consistency) == {"id": 1, "v": i}
            case 2:
                assert source.scan(consistency=consistency).to_table().num_rows == 0


def test_no_read_passes_a_part_of_a_transaction_that_has_many_rows(db: Database) -> None:
    one, many = (db.create_table(name, SCHEMA, ["id"]) for name in ("one", "many"))
    for i in range(60):
        with db.transaction() as transaction:
            transaction.write(one, row(1, i))
            transaction.write(many, pa.record_batch([range(300), [i] * 300], schema=SCHEMA))
        assert many.get(299) == {"id": 299, "v": i}


def test_a_transaction_in_former_columns_leaves_the_present_ones(db: Database) -> None:
    one, two = (db.create_table(name, SCHEMA, ["id"]) for name in ("one", "two"))
    db.table("two").alter(rename={"v": "w"}, add={"note": pa.string()})
    for i in range(40):
        move(db, one, two, row(i, -i))
    assert db.table("two").scan().to_table().to_pylist() == [{"id": i, "w": -i, "note": None} for i in range(40)]


def test_a_transaction_that_cannot_be_made_leaves_nothing(db: Database) -> None:
    one, gone = (db.create_table(name, SCHEMA, ["id"]) for name in ("one", "gone"))
    sums = db.create_table("sums", SCHEMA, ["id"], merge={"v": "sum"})
    for i in range(5):
        for other in (gone, sums):
            move(db, other, one, row(1, i))
    sums.write(row(1, 2**63 - 1))
    db.drop_table("gone")
    with pytest.raises(UsageError, match="no table"):
        move(db, one, gone, row(1, 1))
    with pytest.raises(UsageError, match="sum"):
        move(db, one, sums, row(1, 1))
    assert one.get(1) == {"id": 1, "v": 4}


@pytest.mark.parametrize("count", [2, 64, 65, 200])
def test_the_parts_of_a_transaction_take_effect_in_their_order_and_survive(tmp_path: Path, count: int) -> None:
    with marble.open(tmp_path) as db:
        tables = [db.create_table(name, SCHEMA, ["id"]) for name in ("one", "two")]
        for key in range(10):
            with db.transaction() as transaction:
                for part in range(count):
                    if part % 3 == 2:
                        transaction.delete(tables[part % 2], [key])
                    else:
                        transaction.write(tables[part % 2], row(key, part))
    with marble.open(tmp_path) as db:
        for last in (count - 2, count - 1):
            found = db.table(tables[last % 2].name).scan().to_table()["v"].to_pylist()
            assert found == ([] if last % 3 == 2 else [last] * 10)


@both_groups
def test_writes_that_nobody_waits_for_share_entries_and_keep_their_order(db: Database, replicated: bool) -> None:
    one, two = db.create_table("one", SCHEMA, ["id"], replicated=replicated), db.create_table("two", SCHEMA, ["id"])
    futures, others = [], []
    for i in range(3000):
        futures.append(one.write_async(row(i % 7, i)))
        if i % 10 == 0:
            (futures if replicated else others).append(two.write_async(row(0, i)))
    for each in (others, futures):
        indexes = [future.result(WAIT_S) for future in each]
        assert indexes == sorted(indexes)
    assert len(set(indexes)) < len(indexes)
    assert one.scan().to_table()["v"].to_pylist() == [max(i for i in range(3000) if i % 7 == key) for key in range(7)]
    assert two.get(0) == {"id": 0, "v": 2990}


def test_so_do_those_of_rows_that_are_stamped(db: Database) -> None:
    schema = SCHEMA.append(pa.field("at", pa.timestamp("us")))
    table = db.create_table("t", schema, ["id"], ttl=3600, ttl_column="at", ttl_stamped=True)
    indexes = [each.result(WAIT_S) for each in [table.write_async({"id": i % 7, "v": i}) for i in range(700)]]
    assert len(set(indexes)) < len(indexes)
    found = table.scan().to_table().to_pylist()
    assert [(each["v"], each["at"].year > 2025) for each in found] == [(i, True) for i in range(693, 700)]


def test_a_flood_of_writes_arrives_whole(db: Database) -> None:
    table = db.create_table("t", SCHEMA, ["id"])
    batches = [row(i, i) for i in range(20_000)]
    for _ in range(3):
        for future in [table.write_async(batch) for batch in batches]:
            assert future.result(WAIT_S)
    assert table.scan().to_table()["v"].to_pylist() == list(range(20_000))


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("seed", range(3))
@both_groups
def test_what_a_thread_does_takes_effect_in_its_order_whatever_it_calls(
    db: Database, seed: int, replicated: bool
) -> None:
    table = db.create_table("t", SCHEMA, ["id"], replicated=replicated)
    failures: list[BaseException] = []

    def work(key: int) -> None:
        rng = random.Random(seed * 100 + key)
        try:
            for i in range(300):
                expected: int | None = i
                match rng.randrange(6):
                    case 0:
                        table.write(row(key, i))
                    case 1:
                        table.delete([key])
                        expected = None
                    case 2:
                        with db.transaction() as transaction:
                            transaction.write(table, row(key, -1))
                            transaction.delete(table, [key])
                            transaction.write(table, row(key, i))
                    case _:
                        last = table.write_async(row(key, i))
                        if rng.random() < 0.7:
                            continue
                        last.result(WAIT_S)
                found = table.get(key)
                assert (found and found["v"]) == expected
        except BaseException as error:
            failures.append(error)

    threads = [threading.Thread(target=work, args=(key,)) for key in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not failures


def test_a_delete_comes_after_the_merges_before_it(db: Database) -> None:
    table = db.create_table("sums", pa.schema([("id", pa.int64()), ("n", pa.int64())]), ["id"], merge={"n": "sum"})
    for count in range(60):
        under_way = [table.write_async({"id": 1, "n": 1}) for _ in range(count % 4)]
        deleted = table.delete(1)
        assert all(each.result() < deleted for each in under_way)
        table.write({"id": 1, "n": 5})
        assert table.get(1) == {"id": 1, "n": 5}


def test_threads_that_wait_share_syncs_and_none_starves(db: Database) -> None:
    table = db.create_table("t", SCHEMA, ["id"])
    table.write(row(0, 0))
    before = db.status()["metrics"]["log_sync_seconds"]["count"]  # type: ignore[index]
    done = [0] * 6

    def work(key: int) -> None:
        for i in range(200):
            table.write(row(key, i))
            done[key] += 1

    threads = [threading.Thread(target=work, args=(key,)) for key in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(WAIT_S)
    assert done == [200] * 6
    assert db.status()["metrics"]["log_sync_seconds"]["count"] - before < 1200  # type: ignore[index]
    assert table.scan().to_table()["v"].to_pylist() == [199] * 6


@both_groups
def test_a_copy_has_what_was_answered(db: Database, tmp_path_factory: pytest.TempPathFactory, replicated: bool) -> None:
    table, path = db.create_table("t", SCHEMA, ["id"], replicated=replicated), tmp_path_factory.mktemp("t") / "copy"
    for i in range(20):
        table.write(row(i, i))
    db.checkpoint(path)
    with marble.open(path) as copy:
        assert copy.table("t").count_rows() == 20


@both_groups
def test_what_was_written_survives(tmp_path: Path, replicated: bool) -> None:
    with marble.open(tmp_path) as db:
        table = db.create_table("t", SCHEMA, ["id"], replicated=replicated)
        last = None
        for i in range(100):
            table.write(row(i, i))
            last = table.write_async(row(1000 + i, i))
        assert last is not None
        last.result(WAIT_S)
    with marble.open(tmp_path) as db:
        assert db.table("t").count_rows() == 200


@pytest.mark.parametrize(
    "form",
    [
        lambda batch: pa.Table.from_batches([batch]),
        lambda batch: batch.select(batch.schema.names[::-1]),
        pa.RecordBatch.to_pandas,
        polars.from_arrow,
    ],
    ids=["table", "other order", "pandas", "polars"],
)
def test_one_batch_is_written_in_any_form(db: Database, form: Callable[[pa.RecordBatch], object]) -> None:
    table = db.create_table("t", SCHEMA, ["id"])
    for key in range(40):
        table.write(form(row(key, key)))
        assert table.get(key) == {"id": key, "v": key}


def test_a_write_that_does_not_fit_is_refused_at_once(db: Database) -> None:
    table = db.create_table("t", SCHEMA, ["id"])
    loose = pa.schema([("id", pa.int64()), ("v", pa.int64())])
    for wrong in (
        pa.RecordBatch.from_pylist([{"id": None, "v": 1}], loose),
        pa.RecordBatch.from_pylist([{"id": 1, "w": 1}]),
    ):
        with pytest.raises(UsageError, match="table 't'"):
            table.write(wrong)
        with pytest.raises(UsageError, match="table 't'"):
            table.write_async(wrong)
    assert table.count_rows() == 0


def test_a_dropped_table_takes_nothing(db: Database) -> None:
    table = db.create_table("t", SCHEMA, ["id"])
    table.write(row(1, 1))
    db.drop_table("t")
    with pytest.raises(UsageError, match="no table"):
        table.write(row(1, 2))
    with pytest.raises(UsageError, match="no table"):
        table.write_async(row(1, 2)).result(WAIT_S)


@pytest.mark.parametrize("partitions", [None, 4])
def test_a_callback_writes_and_waits(db: Database, partitions: int | None) -> None:
    table = db.create_table("t", SCHEMA, ["id"], partitions=partitions)

    def write_more() -> int:
        for i in range(100):
            table.write_async(row(i, i))
        return table.write(row(100, 100))

    assert found_in_callback(table, write_more) > 0
    assert table.scan().to_table()["id"].to_pylist() == [*range(101)]


PLACES = {"replicated": {}, "own": {"replicated": False}, "partitions": {"partitions": 2}}


def found_in_callback(written: Table, read: Callable[[], object]) -> object:
    """What `read` gives on the thread of callbacks."""
    found: Future[object] = Future()

    def call_back(_: Future[int]) -> None:
        try:
            found.set_result(read() if is_calling_back() else found)
        except BaseException as error:
            found.set_exception(error)

    written.write_async(row(0, 0)).add_done_callback(call_back)
    return found_in_callback(written, read) if found.result(WAIT_S) is found else found.result()


@pytest.mark.slow(sample=2)
@pytest.mark.parametrize(("read", "written"), [*itertools.product(PLACES, repeat=2)])
def test_a_callback_reads_what_was_acknowledged(db: Database, read: str, written: str) -> None:
    table, other = (db.create_table(name, SCHEMA, ["id"], **PLACES[at]) for name, at in (("t", read), ("u", written)))
    with ThreadPoolExecutor(1) as threads:
        beside = threads.submit(lambda: [table.write(row(1, count)) for count in range(200)])
        for count in range(20):
            table.write(row(2 + count % 3, count))
            assert found_in_callback(other, partial(table.get, 2 + count % 3))["v"] == count
        beside.result(WAIT_S)


def test_what_waits_when_the_database_closes_has_an_answer(tmp_path: Path) -> None:
    db = marble.open(tmp_path)
    table: Table = db.create_table("t", SCHEMA, ["id"])
    futures = [table.write_async(row(i, i)) for i in range(500)]
    db.close()
    written = 0
    for future in futures:
        try:
            future.result(WAIT_S)
            written += 1
        except MarbleError:
            pass
    for call in (table.write, table.write_async):
        with pytest.raises(UsageError, match="closed"):
            call(row(1, 1))
    with marble.open(tmp_path) as db:
        assert db.table("t").count_rows() >= written


def test_each_of_many_threads_hears_what_came_of_its_own_sum(db: Database) -> None:
    table = db.create_table("t", SCHEMA, ["id"], merge={"v": "sum"})

    def add(key: int) -> list[int]:
        indexes = []
        for _ in range(50):
            indexes.append(table.write(row(key, 1)))
            with pytest.raises(UsageError, match="too large for int64"):
                table.write(row(key, 2**63 - 1))
        return indexes

    with ThreadPoolExecutor(4) as threads:
        indexes = [index for each in threads.map(add, range(4)) for index in each]
    assert table.scan().to_table()["v"].to_pylist() == [50] * 4
    assert len({*indexes}) == 200


def test_a_write_waits_no_longer_than_its_time_for_an_engine_that_hangs(db: Database) -> None:
    table = db.create_table("t", SCHEMA, ["id"], merge={"v": "sum"})
    table.write(row(1, 1))
    hangs, goes_on = threading.Event(), threading.Event()
    db._router.host.catalog.node._engine.call(lambda: (hangs.set(), goes_on.wait(WAIT_S)))
    assert hangs.wait(WAIT_S)
    with pytest.raises(OutcomeUnknownError, match="may still take effect"):
        Sequencer(0.01).run(table._write_of(row(1, 2**63 - 1)))  # Only the engine can put the refusal into words.
    goes_on.set()
    table.write(row(1, 2))
    assert table.get(1) == {"id": 1, "v": 3}
