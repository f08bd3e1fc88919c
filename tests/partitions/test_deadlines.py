"""Whatever is asked of a partition that nobody leads or has, the caller's deadline holds, from the first call on."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from aio.running import run
from server.cluster import SCHEMA, WAIT_S, Cluster, eventually, rows

import marble
import marble.aio
from marble.database.partition_leases import PartitionLeases
from marble.errors import MarbleError, OutcomeUnknownError, UnavailableError

TIMEOUT_S = 1.0
LATE_S = 10.0
"""No call may take longer, on a busy machine. What is not held to its deadline takes a minute."""

PARTITIONS = 6

Lost = tuple[str, int, int]
"""A cluster, a key in a partition that is gone, and one in a partition that is there."""


@pytest.fixture(scope="module")
def lost(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lost]:
    cluster = Cluster(tmp_path_factory.mktemp("lost"))
    try:
        url = "grpc://" + ",".join(cluster.config.endpoints.values())
        with marble.connect(url, timeout_s=WAIT_S) as db:
            table = db.create_table("t", SCHEMA, ["id"], partitions=PARTITIONS, replicas=1)
            table.write(rows(0, 100))
            away = cluster.follower()
            gone = {place.number for place in db.partitions("t") if away in place.nodes}
            where = {
                row["id"]: n for n in range(PARTITIONS) for row in table.partition(n).scan().to_table().to_pylist()
            }
        cluster.stop_node(away)
        eventually(lambda: cluster.servers[cluster.leader()].is_running(), "a leader of the others")
        yield url, next(k for k, n in where.items() if n in gone), next(k for k, n in where.items() if n not in gone)
    finally:
        cluster.stop()


CALLS: dict[str, Callable[[marble.Table, int], object]] = {
    "get": lambda table, key: table.get(key),
    "get_many": lambda table, key: table.get_many([key]),
    "write": lambda table, key: table.write(rows(key, key + 1)),
    "write_async": lambda table, key: table.write_async(rows(key, key + 1)).result(WAIT_S),
    "write if absent": lambda table, key: table.write(rows(key, key + 1), if_absent=True),
    "delete": lambda table, key: table.delete(key),
    "delete_range": lambda table, key: table.delete_range(between=(None, None)),
    "scan": lambda table, key: table.scan().to_table(),
    "count_rows": lambda table, key: table.count_rows(),
    "partition": lambda table, key: table.partition(table.partition_of(key)),
    "changes": lambda table, key: list(table.changes(timeout_s=0)),
}


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("call", CALLS)
def test_the_first_call_ends_in_time(lost: Lost, call: str) -> None:
    url, key, _ = lost
    with marble.connect(url, timeout_s=TIMEOUT_S) as db:
        table = db.table("t")
        begun = time.monotonic()
        with pytest.raises((UnavailableError, OutcomeUnknownError)):
            CALLS[call](table, key)
        assert time.monotonic() - begun < LATE_S


@pytest.mark.slow
def test_nobody_waits_for_another_ones_partition(lost: Lost) -> None:
    url, gone, there = lost
    with marble.connect(url, timeout_s=LATE_S / 2) as db:  # So long it waits for the hopeless one when it is closed.
        table = db.table("t")
        hopeless = table.write_async(rows(gone, gone + 1))
        table.write(rows(there, there + 1, "after"))
        row = table.get(there)
        assert row is not None
        assert row["name"] == f"after{there}"
        assert not hopeless.done()


@pytest.mark.slow
def test_nor_does_a_delete_for_what_another_thread_writes_there_and_elsewhere(lost: Lost) -> None:
    url, gone, there = lost
    with marble.connect(url, timeout_s=LATE_S / 2) as db, ThreadPoolExecutor(1) as other:
        table = db.table("t")
        hopeless = other.submit(table.write, [{"id": key, "name": "both"} for key in (gone, there)])
        eventually(lambda: table.get(there) == {"id": there, "name": "both"}, "the part that can be written")
        table.delete(there)
        assert not hopeless.done()
        table.write(rows(there, there + 1))


def test_a_loop_goes_on_meanwhile(lost: Lost) -> None:
    url, gone, there = lost

    async def main() -> list[object]:
        async with marble.aio.connect(url, timeout_s=TIMEOUT_S) as db:
            table = await db.table("t")
            hopeless = asyncio.gather(table.write(rows(gone, gone + 1)), table.get(gone), return_exceptions=True)
            await table.write(rows(there, there + 1))
            assert not hopeless.done()
            return await asyncio.wait_for(hopeless, LATE_S)

    assert all(isinstance(each, MarbleError) for each in asyncio.run(main()))


def test_no_lease_waits_while_another_one_looks_its_table_up(tmp_path: Path) -> None:
    both = threading.Barrier(2, timeout=LATE_S)
    with marble.open(tmp_path) as db, ThreadPoolExecutor(2) as threads:
        info = db.create_table("t", SCHEMA, ["id"], partitions=2).info
        keepers = [
            PartitionLeases(db._router, info.name, lambda: (both.wait(), info)[1], number) for number in range(2)
        ]
        assert list(threads.map(lambda keeper: keeper.place, keepers)) == [(info.home, 0), (info.home, 1)]


@pytest.mark.parametrize("by_tasks", [False, True])
def test_leases_that_cannot_be_given_back_hold_nobody_up(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch, by_tasks: bool
) -> None:
    """The client's timeout bounds one; `ENDINGS_S` all of a database that is closed."""
    monkeypatch.setattr("marble.database.lease.ANSWER_S", 2 * LATE_S)
    monkeypatch.setattr("marble.aio.calls.ENDINGS_S", TIMEOUT_S)
    cluster = make_cluster(1)
    url = f"grpc://{cluster.config.endpoints[1]}"

    async def close() -> float:
        async with marble.aio.connect(url, timeout_s=WAIT_S) as db:
            for name in "ab":
                await db.lease(name, ttl_s=600).__aenter__()
            cluster.stop_node(1)
            return time.monotonic()

    def release() -> float:
        with marble.connect(url, timeout_s=TIMEOUT_S) as db, db.lease("a", ttl_s=600):
            cluster.stop_node(1)
            return time.monotonic()

    begun = run(close) if by_tasks else release()
    assert time.monotonic() - begun < LATE_S
