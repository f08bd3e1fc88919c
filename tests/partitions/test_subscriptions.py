"""Many partitions are followed without a thread each, and none of them holds up the others."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from server.cluster import SCHEMA, WAIT_S, Cluster, eventually, rows

import marble
from marble.model.changes import OPERATION, WRITE

PARTITIONS = 24
ROWS = 500


@pytest.fixture(params=["embedded", "remote"])
def table(
    request: pytest.FixtureRequest, tmp_path: Path, make_cluster: Callable[..., Cluster]
) -> Iterator[marble.Table]:
    if request.param == "embedded":
        opened = marble.open(tmp_path / "data")
    else:
        opened = marble.connect("grpc://" + ",".join(make_cluster(3).config.endpoints.values()), timeout_s=WAIT_S)
    with opened as db:
        yield db.create_table("orders", SCHEMA, ["id"], partitions=PARTITIONS)
    eventually(lambda: not followers(), "the end of all threads")


def followers() -> int:
    return sum(thread.name == "marble-partition-changes" for thread in threading.enumerate())


def position(table: marble.Table) -> Any:
    with table.changes() as changes:
        return changes.index


def written(changes: marble.Changes) -> tuple[list[int], int]:
    """The first `ROWS` keys that were written, and how many threads there were at most."""
    keys: list[int] = []
    threads = followers()
    while len(keys) < ROWS:
        keys += [change["id"] for change in next(changes).to_pylist() if change[OPERATION] == WRITE]
        threads = max(threads, followers())
    return sorted(keys), threads


@pytest.mark.slow
def test_those_that_are_behind_need_no_thread(table: marble.Table) -> None:
    table.write(rows(0, ROWS))
    begin = dict.fromkeys(range(PARTITIONS), 0)
    for asked in (
        {"since": begin},
        {"since": begin, "until": position(table)},
        {"since": begin, "timeout_s": 0},
        {"since": begin, "timeout_s": 3600},
        {"snapshot": True},
    ):
        with table.changes(**asked) as changes:
            keys, threads = written(changes)
        assert keys == [*range(ROWS)], asked
        assert threads == 0, asked
        eventually(lambda: not followers(), "the end of the threads")


@pytest.mark.slow(sample=1)
def test_those_that_wait_for_news_need_none_either(table: marble.Table) -> None:
    with table.changes(until=dict.fromkeys(range(PARTITIONS), 10**6)) as changes, ThreadPoolExecutor(1) as taker:
        try:
            taken = taker.submit(written, changes)
            eventually(lambda: not followers(), "that all wait")
            table.write(rows(0, ROWS))
            assert taken.result(WAIT_S)[0] == [*range(ROWS)]
            eventually(lambda: not followers(), "that all wait again")
        finally:
            changes.close()


@pytest.mark.slow
def test_those_that_rest_end_at_the_deadline(table: marble.Table) -> None:
    begun = time.monotonic()
    with table.changes(timeout_s=3) as changes:
        table.write(rows(0, ROWS))
        in_time = time.monotonic() - begun < 3
        keys = [key for batch in changes for key in batch["id"].to_pylist()]
    assert time.monotonic() - begun >= 3
    assert not in_time or sorted(keys) == [*range(ROWS)]


def keys_of(changes: marble.Changes, count: int) -> list[int]:
    keys: list[int] = []
    while len(keys) < count:
        keys += next(changes)["id"].to_pylist()
    return sorted(keys)


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("event", ["transaction", "lost node"])
def test_many_subscribers_miss_nothing(make_cluster: Callable[..., Cluster], event: str) -> None:
    cluster = make_cluster(3)
    with (
        marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()), timeout_s=WAIT_S) as db,
        ThreadPoolExecutor(30) as takers,
        contextlib.ExitStack() as open_,
    ):
        table = db.create_table("orders", SCHEMA, ["id"], partitions=3)
        table.write(rows(100, 150))
        taken = [takers.submit(keys_of, open_.enter_context(table.changes()), 100) for _ in range(30)]
        if event == "lost node":
            cluster.stop_node(db.partitions("orders")[0].leader)
        table.write(rows(0, 50), if_absent=event == "transaction")
        table.write(rows(50, 100))
        assert [each.result(WAIT_S) for each in taken] == [[*range(100)]] * 30


@pytest.mark.slow
def test_the_step_after_an_outage_goes_on(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(1)
    url = "grpc://" + cluster.config.endpoints[1]
    with marble.connect(url, timeout_s=WAIT_S) as db, marble.connect(url, timeout_s=3) as brief:
        table = db.create_table("orders", SCHEMA, ["id"], partitions=2)
        table.write(rows(100, 150))
        followed = brief.table("orders")
        with followed.changes() as asks, followed.changes(until={0: 10**6, 1: 10**6}) as idle:
            table.write(rows(0, 20))
            assert keys_of(asks, 20) == keys_of(idle, 20) == [*range(20)]
            cluster.stop_node(1)
            with pytest.raises(marble.UnavailableError):
                next(asks)
            cluster.start_node(1)
            table.write(rows(20, 40))
            assert keys_of(asks, 20) == keys_of(idle, 20) == [*range(20, 40)]
