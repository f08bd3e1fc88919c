"""Who follows many tables in which nothing happens has no thread for each, whatever becomes of other tables or of the leader."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from aio.running import run, wait_until
from server.cluster import PATIENT, SCHEMA, WAIT_S, Cluster, rows

import marble
import marble.aio
from marble.client.changes import RemoteSource
from marble.errors import UnavailableError
from marble.model.changes import OPERATION
from marble.router.subscription import Subscription

TABLES = 40

Begun = list[int]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    made = Cluster(tmp_path, **PATIENT)
    yield made
    made.stop()


@pytest.fixture
def begun(monkeypatch: pytest.MonkeyPatch) -> Begun:
    """The table of each fetch that was sent."""
    found: Begun = []
    send = RemoteSource._send

    def noted(source: RemoteSource, fetch: Any, *more: Any) -> None:
        found.append(fetch.request.tables[0].id)
        send(source, fetch, *more)

    monkeypatch.setattr(RemoteSource, "_send", noted)
    return found


def url_of(cluster: Cluster) -> str:
    return "grpc://" + ",".join(cluster.config.endpoints.values())


@contextlib.asynccontextmanager
async def following(cluster: Cluster, timeout_s: float = WAIT_S) -> AsyncIterator[list[asyncio.Future[pa.RecordBatch]]]:
    """The next change of each of the tables ``t0``, ``t1``, …, for which calls wait."""
    async with marble.aio.connect(url_of(cluster), timeout_s=timeout_s) as db:
        with marble.connect(url_of(cluster), timeout_s=WAIT_S) as patient:
            names = [patient.create_table(f"t{number}", SCHEMA, ["id"]).name for number in range(TABLES)]
        changes = [await (await db.table(name)).changes(timeout_s=3600).__aenter__() for name in names]
        streams = [each._stream.changes._stream for each in changes]
        steps = [asyncio.ensure_future(anext(each)) for each in changes]
        await wait_until(lambda: all(map(waits, streams)), "calls that wait")
        try:
            yield steps
        finally:
            for step in steps:
                step.cancel()
            await asyncio.gather(*steps, return_exceptions=True)


def waits(subscription: Subscription) -> bool:
    return subscription._fetch.deadline is None


@pytest.mark.slow
def test_what_becomes_of_other_tables_is_no_news(cluster: Cluster, begun: Begun) -> None:
    def change_others(db: marble.Database) -> None:
        other = db.create_table("other", SCHEMA, ["id"], keep_before=True)
        other.alter(add={"more": pa.int64()})
        db.create_index("other", ["name"])
        db.drop_table("other")
        db.create_table("other", SCHEMA, ["id"], partitions=2, partition_by=marble.ranges).alter(drop=["name"])
        db.drop_table("other")

    async def main() -> None:
        async with following(cluster) as steps:
            with marble.connect(url_of(cluster), timeout_s=WAIT_S) as db:
                begun.clear()
                change_others(db)
                for number in range(2, TABLES):
                    db.table(f"t{number}").write({"id": number, "name": "x"})
                found = await asyncio.gather(*steps[2:])
                assert [batch["id"].to_pylist() for batch in found] == [[number] for number in range(2, TABLES)]
                assert len(begun) == TABLES - 2  # Each of these has asked for its next step.
                db.drop_table("t0")
                db.table("t1").alter(drop=["name"])
                dropped, altered = await asyncio.gather(*steps[:2])
                assert dropped[OPERATION].to_pylist() == ["drop"]
                assert "name" not in altered.schema.names

    run(main)


@pytest.mark.slow
@pytest.mark.parametrize("event", ["transfer", "stop"])
def test_they_go_on_at_the_next_leader_without_a_thread_each(cluster: Cluster, event: str) -> None:
    async def main() -> None:
        async with following(cluster) as steps:
            threads = threading.active_count()
            leader = cluster.leader()
            if event == "stop":
                cluster.stop_node(leader)
            else:
                cluster.servers[leader].transfer_leadership(leader % 3 + 1)
            with marble.connect(url_of(cluster), timeout_s=WAIT_S) as db:
                for number in range(TABLES):
                    db.table(f"t{number}").write({"id": number, "name": "x"}, if_absent=bool(number % 2))
            found = await asyncio.gather(*steps)
            assert [batch["id"].to_pylist() for batch in found] == [[number] for number in range(TABLES)]
            await wait_until(lambda: threading.active_count() < threads + TABLES // 2, "few threads")

    run(main)


@pytest.mark.slow
def test_without_a_cluster_their_time_runs_at_the_same_time(cluster: Cluster) -> None:
    timeout_s = 2.0

    async def main() -> None:
        async with following(cluster, timeout_s) as steps:
            cluster.stop()
            stopped = time.monotonic()
            errors = await asyncio.gather(*steps, return_exceptions=True)
            assert {type(error) for error in errors} == {UnavailableError}
            assert time.monotonic() - stopped < timeout_s * TABLES / 4

    run(main)


@pytest.mark.parametrize("returns", [True, False], ids=["a leader comes", "none comes"])
def test_writes_into_many_wait_for_a_leader_with_few_threads(tmp_path: Path, returns: bool) -> None:
    cluster = Cluster(tmp_path, 1)
    try:
        with marble.connect(url_of(cluster)) as db:
            names = [db.create_table(f"t{number}", SCHEMA, ["id"]).name for number in range(TABLES)]
        with marble.connect(url_of(cluster), timeout_s=WAIT_S if returns else 2) as db:
            tables = [db.table(name) for name in names]
            cluster.stop_node(1)
            threads = threading.active_count()
            written = [table.write_async(rows(0, 1)) for table in tables]
            assert threading.active_count() < threads + TABLES // 4
            if returns:
                cluster.start_node(1)
                assert all(each.result(WAIT_S) for each in written)
            else:
                assert all(isinstance(each.exception(WAIT_S), UnavailableError) for each in written)
    finally:
        cluster.stop()
