"""Single rows and small batches in tables with partitions: where they go, and in which order."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pyarrow as pa
import pytest
from server.cluster import PATIENT, WAIT_S, Cluster, eventually

import marble
import marble.aio
from marble.errors import NotLeaderError, OutcomeUnknownError, UsageError
from marble.node import host
from marble.router.partitioned import PartitionedRoute

SCHEMA = pa.schema([("shop", pa.string()), ("id", pa.int32()), ("count", pa.int64())])
KEYS = [(shop, number) for shop in ("a", "bü", "") for number in range(-4, 8)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("single_rows"), **PATIENT)
    yield cluster
    cluster.stop()


def url_of(cluster: Cluster) -> str:
    return "grpc://" + ",".join(cluster.config.endpoints.values())


@pytest.fixture(params=["embedded", "remote", "serving"])
def db(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[marble.Database]:
    if request.param == "embedded":
        found = marble.open(tmp_path / "db")
    else:
        cluster: Cluster = request.getfixturevalue("cluster")
        found = marble.connect(url_of(cluster)) if request.param == "remote" else cluster.servers[1].database
    with found:
        yield found
        for info in found.tables():
            found.drop_table(info.name)


def row(key: tuple[str, int], count: int) -> dict[str, object]:
    return {"shop": key[0], "id": key[1], "count": count}


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("by", [["shop"], ["id"], ["id", "shop"]], ids="+".join)
def test_single_keys_and_batches_find_the_same_partition(db: marble.Database, by: list[str]) -> None:
    table = db.create_table("t", SCHEMA, ["shop", "id"], partitions=3, partition_by=by)
    table.write([row(key, 1) for key in KEYS])
    assert [table.get(key) for key in KEYS] == [row(key, 1) for key in KEYS]
    for key in KEYS[::2]:
        table.write(row(key, 2))
    for key in KEYS[1::2]:
        table.delete(key)
    assert table.get_many(KEYS[::2]).to_pylist() == [row(key, 2) for key in KEYS[::2]]
    assert table.count_rows() == len(KEYS) // 2
    assert table.get(KEYS[1]) is None
    for wrong in ("a", ("a", 1, 1), ("a", 2**40), (1, "a"), ("a", None)):
        with pytest.raises(UsageError):
            table.get(wrong)


@pytest.mark.slow(sample=1)
def test_what_is_waited_for_overtakes_nothing(db: marble.Database) -> None:
    table = db.create_table("t", SCHEMA, ["shop", "id"], partitions=3, partition_by=["id"])

    def work(key: tuple[str, int]) -> None:
        for count in range(0, 40, 4):
            sent = [table.write_async(row(key, count + more)) for more in range(3)]
            if count % 8:
                table.write(row(key, count + 3))
            else:
                table.delete(key)
            for each in sent:
                each.result(WAIT_S)
            assert table.get(key) == (row(key, count + 3) if count % 8 else None)

    work(KEYS[0])
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(work, KEYS[:8]))


def all_rows(count: int) -> list[dict[str, object]]:
    return [row(key, count) for key in KEYS]


def spread_table(db: marble.Database) -> marble.Table:
    """One with `all_rows(0)` in 6 partitions."""
    table = db.create_table("t", SCHEMA, ["shop", "id"], partitions=6, partition_by=["id"])
    write_all(table, 0)
    return table


def write_all(table: marble.Table, count: int) -> int:
    return table.write(pa.RecordBatch.from_pylist(all_rows(count), SCHEMA))


@pytest.mark.slow(sample=1)
def test_a_small_batch_is_in_all_its_partitions_at_its_index(db: marble.Database) -> None:
    table = spread_table(db)
    for count in range(1, 10):
        index = write_all(table, count)
        assert table.get_many(KEYS).to_pylist() == all_rows(count)
        with db.transaction() as checked:
            for key in KEYS:
                checked.require(table, key, unchanged_since=index)


@pytest.mark.slow(sample=1)
def test_a_small_batch_overtakes_nothing(db: marble.Database) -> None:
    table = spread_table(db)
    for count in range(0, 60, 2):
        sent = [table.write_async(row(key, count)) for key in KEYS[count % 5 :: 5]]
        table.delete(KEYS) if count % 4 else write_all(table, count + 1)
        for each in sent:
            each.result(WAIT_S)
        assert table.scan().to_table().column("count").to_pylist() == ([] if count % 4 else [count + 1] * len(KEYS))


@pytest.mark.slow(sample=1)
def test_no_partition_takes_its_part_of_a_batch_that_is_wrong(db: marble.Database) -> None:
    table = spread_table(db)
    with pytest.raises(UsageError, match="shop"):
        table.write(pa.RecordBatch.from_pylist([*all_rows(1), {"shop": None, "id": 1, "count": 1}], SCHEMA))
    assert table.get_many(KEYS).to_pylist() == all_rows(0)


@pytest.mark.slow(sample=1)
def test_small_batches_of_many_threads_are_merged_once_each(db: marble.Database) -> None:
    table = db.create_table("t", SCHEMA, ["shop", "id"], partitions=6, partition_by=["id"], merge={"count": "sum"})
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda _: write_all(table, 1), range(40)))
    assert table.get_many(KEYS).to_pylist() == all_rows(40)


@pytest.mark.slow
@pytest.mark.parametrize("by", [None, marble.ranges], ids=["hash", "ranges"])
def test_merges_that_nobody_waits_for_keep_their_order_and_fail_alone(db: marble.Database, by: object) -> None:
    schema = pa.schema([("id", pa.int64()), ("sum", pa.int8()), ("order", pa.list_(pa.int64()))])
    table = db.create_table("t", schema, ["id"], partitions=4, partition_by=by, merge={"sum": "sum", "order": "append"})
    table.write([{"id": key, "sum": 100, "order": []} for key in range(10)])
    written = [table.write_async({"id": at % 10, "sum": 100 * (at % 97 == 0), "order": [at]}) for at in range(600)]
    errors = {at: type(error) for at, each in enumerate(written) if (error := each.exception(WAIT_S))}
    assert errors == dict.fromkeys(range(0, 600, 97), UsageError)
    found = table.scan().to_table()["order"].to_pylist()
    assert found == [[at for at in range(key, 600, 10) if at % 97] for key in range(10)]


def test_the_parts_of_a_small_batch_survive(tmp_path: Path) -> None:
    with marble.open(tmp_path / "db") as db:
        write_all(spread_table(db), 1)
    with marble.open(tmp_path / "db") as db:
        assert db.table("t").get_many(KEYS).to_pylist() == all_rows(1)


@pytest.mark.parametrize("error", [NotLeaderError("another node leads"), OutcomeUnknownError("not decided")])
def test_a_part_that_failed_goes_again_only_if_it_was_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    errors, check = [error], host._check_write

    def fail_once(*given: Any) -> int:
        if errors:
            raise errors.pop()
        return check(*given)

    with marble.open(tmp_path / "db") as db:
        spread_table(db)
    monkeypatch.setattr(host, "_check_write", fail_once)
    with marble.open(tmp_path / "db") as db:
        table = db.table("t")
        if isinstance(error, NotLeaderError):
            write_all(table, 1)
            assert not errors
            assert table.get_many(KEYS).to_pylist() == all_rows(1)
            return
        with pytest.raises(OutcomeUnknownError, match="5 of 6 partitions have done their part"):
            write_all(table, 1)
        assert set(table.get_many(KEYS).column("count").to_pylist()) == {0, 1}


def test_a_table_that_was_altered_or_dropped_is_not_taken_for_the_former(db: marble.Database) -> None:
    former = db.create_table("t", SCHEMA, ["shop", "id"], partitions=2)
    for count in range(3):
        former.write(row(KEYS[0], count))
    db.table("t").alter(add={"note": pa.string()})
    former.write(row(KEYS[0], 3))
    assert former.get(KEYS[0]) == row(KEYS[0], 3) | {"note": None}
    db.drop_table("t")
    for call in (lambda: former.write(row(KEYS[0], 4)), lambda: former.get(KEYS[0])):
        with pytest.raises(UsageError, match="dropped"):
            call()


def test_tasks_look_up_and_count_without_a_scan(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(PartitionedRoute, "scan")

    async def run() -> None:
        async with marble.aio.connect(url_of(cluster)) as db:
            table = await db.create_table("of_tasks", SCHEMA, ["shop", "id"], partitions=3)
            await table.write([row(key, 1) for key in KEYS])
            for _ in range(2):
                assert await asyncio.gather(*map(table.get, KEYS)) == [row(key, 1) for key in KEYS]
            assert await table.count_rows() == len(KEYS)

    asyncio.run(run())


def test_a_task_finds_a_row_of_its_own_process_at_once_and_never_an_old_one(tmp_path: Path) -> None:
    async def run() -> None:
        async with marble.aio.open(tmp_path) as db:
            table = await db.create_table("t", SCHEMA, ["shop", "id"], partitions=3)
            for count in range(30):
                await table.write(row(KEYS[0], count))
                assert await table.get(KEYS[0]) == row(KEYS[0], count)
                await table.delete(KEYS[0])
                assert await table.get(KEYS[0]) is None
            await table.write(all_rows(1))
            assert await table.count_rows() == len(KEYS)
            with mock.patch.object(marble.Table, "get", side_effect=AssertionError("on a thread")):
                assert [await table.get(key) for key in KEYS] == all_rows(1)
            await (await db.table("t")).alter(add={"note": pa.string()})
            assert await table.get(KEYS[0]) == row(KEYS[0], 1) | {"note": None}
            await db.drop_table("t")
            with pytest.raises(UsageError, match="dropped"):
                await table.get(KEYS[0])

    asyncio.run(run())


OUTLIVES = """
import sys, threading, marble, pyarrow as pa

def work():
    threading.main_thread().join()
    table.write([{"id": number} for number in range(20)])
    print(table.get_many(range(20)).num_rows, table.count_rows())

table = marble.connect(sys.argv[1]).create_table("outlives", pa.schema([("id", "int64")]), ["id"], partitions=3)
threading.Thread(target=work).start()
"""


@pytest.mark.slow
def test_a_thread_goes_on_when_the_main_thread_has_ended(cluster: Cluster) -> None:
    command = [sys.executable, "-P", "-c", OUTLIVES, url_of(cluster)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S)
    assert done.stdout == "20 20\n", done.stderr


@pytest.mark.slow
def test_look_ups_leave_partitions_asleep_and_a_write_wakes_all_their_replicas(cluster: Cluster) -> None:
    with marble.connect(url_of(cluster)) as db:
        table = db.create_table("asleep", SCHEMA, ["shop", "id"], partitions=1)
        nodes = [server.backend.node for server in cluster.servers.values()]
        group = table.info.group(0)

        def all_sleep() -> bool:
            return all(node.status(group)["quiesced"] for node in nodes)

        def read_asleep(count: int) -> bool:
            eventually(all_sleep, "sleep")
            assert [table.get(KEYS[0]) for _ in range(5)] == [row(KEYS[0], count)] * 5
            return all_sleep()

        for count in range(3):
            index = table.write(row(KEYS[0], count))
            # Asking the engines would wake them: a tick has to.
            eventually(
                lambda index=index: all(node.machines[group].applied_index >= index for node in nodes), "the row"
            )
            eventually(lambda count=count: read_asleep(count), "look-ups that wake nobody")
