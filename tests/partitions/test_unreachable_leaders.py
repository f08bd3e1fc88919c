"""Writes into partitions whose leaders cannot be reached: how they end, and that they hold up no other partition."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest
from aio.running import run
from server.cluster import PATIENT, SCHEMA, WAIT_S, Cluster, rows
from server.test_without_threads import lacking

import marble
import marble.aio
from marble.errors import OutcomeUnknownError, UnavailableError
from marble.router.tasks import CALLS_MAX


def url_of(cluster: Cluster) -> str:
    return "grpc://" + ",".join(cluster.config.endpoints.values())


@pytest.mark.slow
def test_more_lost_partitions_than_threads_hold_up_no_first_write(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(3, **PATIENT)
    with marble.connect(url_of(cluster), timeout_s=WAIT_S) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=3 * (CALLS_MAX + 2), replicas=1)
        away, places = cluster.follower(), db.partitions("t")
        keys = {table.partition_of(key): key for key in range(1000)}
        lost = [key for number, key in keys.items() if away in places[number].nodes]
        there = next(key for key in keys.values() if key not in lost)
    assert len(lost) > CALLS_MAX
    cluster.stop_node(away)

    async def main() -> None:
        async with marble.aio.connect(url_of(cluster), timeout_s=WAIT_S) as db:
            table = await db.table("t")
            stuck = [asyncio.ensure_future(table.write(rows(key, key + 1))) for key in lost]
            assert await asyncio.ensure_future(table.write(rows(there, there + 1)))
            assert not any(each.done() for each in stuck)
            cluster.start_node(away)
            assert all(await asyncio.gather(*stuck))

    run(main)


@pytest.mark.slow
def test_a_pending_write_fails_when_its_server_stops(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(3)
    table = cluster.servers[1].database.create_table("t", SCHEMA, ["id"], partitions=1)
    table.write(rows(0, 1))
    for node in (2, 3):
        cluster.stop_node(node)
    pending = table.write_async(rows(1, 2))
    cluster.stop_node(1)
    assert type(pending.exception(0)) in (UnavailableError, OutcomeUnknownError)
    with pytest.raises(UnavailableError):
        table.write(rows(2, 3))


def test_a_write_without_a_thread_to_find_its_leader_holds_up_no_later_one(
    make_cluster: Callable[..., Cluster],
) -> None:
    with marble.connect(url_of(make_cluster(1))) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=1)
        with lacking("marble-connect"), pytest.raises(UnavailableError, match="nothing was written"):
            table.write(rows(0, 1))
        table.write(rows(1, 2))
        assert table.scan().to_table()["id"].to_pylist() == [1]
