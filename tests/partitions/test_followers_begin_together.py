"""Followers who come together share the question where partitions are, and none is given an answer from before he came."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest
from server.cluster import SCHEMA, WAIT_S, Cluster, eventually, rows

import marble
from marble._core.threads import acquired
from marble.database import beginnings
from marble.errors import UnavailableError, UsageError
from marble.model.changes import ChangesRequest
from marble.router.router import Router
from marble.router.subscription import Subscription
from marble.runtime.deadlines import left_s

FOLLOWERS = 8


@pytest.fixture
def come(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Has an item for each follower who has come."""
    locks: list[object] = []
    monkeypatch.setattr(beginnings, "acquired", lambda lock, wait_s: locks.append(lock) or acquired(lock, wait_s))
    return locks


def keys_until(changes: marble.Changes, count: int) -> list[int]:
    keys: list[int] = []
    while len(keys) < count:
        keys += next(changes)["id"].to_pylist()
    return sorted(keys)


@pytest.mark.parametrize("resumes", [False, True])
@pytest.mark.parametrize("partition_by", [None, marble.ranges], ids=["hashes", "ranges"])
def test_who_comes_while_partitions_are_asked_shares_the_next_question(
    make_cluster: Callable[..., Cluster],
    monkeypatch: pytest.MonkeyPatch,
    come: list[object],
    partition_by: Any,
    resumes: bool,
) -> None:
    url = "grpc://" + make_cluster(1).config.endpoints[1]
    with marble.connect(url, timeout_s=WAIT_S) as db, ThreadPoolExecutor(1 + FOLLOWERS) as threads:
        table = db.create_table("orders", SCHEMA, ["id"], partitions=3, partition_by=partition_by)
        table.write(rows(0, 10))
        with table.changes() as changes:
            since = changes.index if resumes else None
        come.clear()
        answered, goes_on, asked = threading.Event(), threading.Event(), []
        begin, ask = Router.subscribe, Subscription._begin

        def held(*args: Any) -> Any:
            streams = begin(*args)
            answered.set()
            assert goes_on.wait(WAIT_S)
            return streams

        def counted(subscription: Subscription) -> Any:
            asked.append(subscription)
            return ask(subscription)

        monkeypatch.setattr(Router, "subscribe", held)
        first = threads.submit(table.changes, since)
        assert answered.wait(WAIT_S)
        table.write(rows(10, 20))
        monkeypatch.setattr(Subscription, "_begin", counted)
        later = [threads.submit(table.changes, since) for _ in range(FOLLOWERS)]
        eventually(lambda: len(come) == 1 + FOLLOWERS, "all have come")
        goes_on.set()
        early, *others = (each.result(WAIT_S) for each in (first, *later))
        assert len(asked) == (3 if partition_by is None else 1)

        table.write(rows(20, 30))
        assert keys_until(early, 20) == [*range(10, 30)]
        wanted = [*range(10 if resumes else 20, 30)]
        for changes in others:
            assert keys_until(changes, len(wanted)) == wanted


class Away:
    """Partitions that do not answer. The first who asks them finds that out when it `fails`."""

    timeout_s = WAIT_S

    def __init__(self) -> None:
        self.fails = threading.Event()
        self.times_s: list[float] = []

    def subscribe(self, _: object, __: Mapping[int, ChangesRequest]) -> None:
        self.times_s.append(left_s(math.inf))
        assert self.fails.wait(WAIT_S)
        raise UnavailableError("away")


def test_who_has_waited_for_a_failure_has_only_the_rest_of_his_time(come: list[object]) -> None:
    away: Any = Away()
    table: Any = SimpleNamespace(id=1)
    with ThreadPoolExecutor(3) as threads:
        begun = [threads.submit(beginnings.begin_together, away, table, {0: ChangesRequest((table,))}) for _ in "abc"]
        eventually(lambda: len(come) == len(begun), "all have come")
        away.fails.set()
        assert [type(each.exception(WAIT_S)) for each in begun] == [UnavailableError] * 3
    assert [time_s < WAIT_S for time_s in away.times_s] == [False, True, True]


def test_who_has_shared_a_beginning_keeps_his_place_before_his_first_step(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another table of the same partitions fills their log, of which a node without others keeps nothing."""
    url = "grpc://" + make_cluster(1, snapshot_distance=20, segment_bytes_max=4096).config.endpoints[1]
    with marble.connect(url, timeout_s=WAIT_S) as db:
        table = db.create_table("orders", SCHEMA, ["id"], partitions=2)
        busy = db.create_table("busy", SCHEMA, ["id"], together_with=table)
        crowd = beginnings._Crowd()
        monkeypatch.setattr(beginnings, "_Crowd", lambda: crowd)
        own = table.changes()
        crowd.latest = math.inf, crowd.latest[1]
        shared = table.changes()
        monkeypatch.undo()
        crowd.latest = -math.inf, {}
        begun = own.index
        fetches = [each._fetch for each in shared._streams._subscriptions.values()]
        eventually(lambda: all(each.deadline is None for each in fetches), "parked fetches")
        table.write(rows(0, 10))
        for _ in range(8):
            busy.write(rows(0, 50_000))

        def is_forgotten() -> bool:
            busy.write(rows(0, 10))
            try:
                table.changes(since=begun).close()
            except UsageError as error:
                return "not kept any more" in str(error)
            return False

        eventually(is_forgotten, "a log without that place")
        assert keys_until(own, 10) == [*range(10)]
        assert keys_until(shared, 10) == [*range(10)]
