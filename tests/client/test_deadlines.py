"""A client's ``timeout_s`` is that of a whole call, whichever of its steps gets no answer."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from server.cluster import SCHEMA, WAIT_S, Cluster, eventually, free_endpoints, rows

import marble
from marble.client.client import ClusterClient
from marble.client.endpoints import EndpointTracker
from marble.client.small_reads import SmallReads
from marble.client.timeouts import PROBE_AFTER_S
from marble.client.watchdog import StreamWatchdog
from marble.config import TransportConfig
from marble.errors import UnavailableError, UsageError
from marble.node.feed import ChangeFeed
from marble.runtime.deadlines import until
from marble.server.group_services import GroupServices
from marble.server.service import TablesService

STREAMS: dict[str, Callable[[marble.Table], int]] = {
    "scan": lambda table: table.scan().to_table().num_rows,
    "changes": lambda table: sum(len(batch["id"].drop_null()) for batch in table.changes(snapshot=True, timeout_s=0)),
}


@pytest.fixture(scope="module", params=["auto", "off"])
def url(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    cluster = Cluster(tmp_path_factory.mktemp("timed"), transport=TransportConfig(sockets=request.param))
    try:
        found = "grpc://" + ",".join(cluster.config.endpoints.values())
        with marble.connect(found) as db:
            db.create_table("t", SCHEMA, ["id"]).write(rows(0, 3))
        yield found
    finally:
        cluster.stop()


class Stall:
    """So many streams get no first answer until this is closed."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, streams: int) -> None:
        self.begun, over, left, answer = (
            threading.Event(),
            threading.Event(),
            threading.Semaphore(streams),
            GroupServices.do_get,
        )
        self.close = over.set

        def stalled(call: Callable[..., Any], *args: Any) -> Any:
            if left.acquire(blocking=False):
                self.begun.set()
                over.wait(2 * WAIT_S)
            return call(*args)

        confirm = ChangeFeed._confirm
        monkeypatch.setattr(GroupServices, "do_get", lambda *args: stalled(answer, *args))
        monkeypatch.setattr(ChangeFeed, "_confirm", lambda *args: stalled(confirm, *args))
        monkeypatch.setattr("marble.server.change_calls.READING_MAX_S", 3.0)
        monkeypatch.setattr(SmallReads, "scan_call", lambda *_, **__: None)


@pytest.mark.slow
def test_streams_that_never_begin_end(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with marble.connect(url, timeout_s=2) as db, ThreadPoolExecutor() as threads, closing(Stall(monkeypatch, 1000)):
        for call in [threads.submit(read, db.table("t")) for read in STREAMS.values()]:
            with pytest.raises(UnavailableError, match="no answer in time"):
                call.result(WAIT_S / 3)


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("stream", STREAMS)
def test_another_node_answers_when_one_falls_silent_as_a_stream_begins(
    url: str, monkeypatch: pytest.MonkeyPatch, stream: str
) -> None:
    stall, asked, do_get = Stall(monkeypatch, 1), [], StreamWatchdog.do_get

    def ping(watchdog: StreamWatchdog, endpoint: str, timeout_s: float) -> None:
        if stall.begun.is_set() and endpoint in asked[:1]:
            raise UnavailableError(f"{endpoint} is silent")

    monkeypatch.setattr(StreamWatchdog, "ping", ping)
    monkeypatch.setattr(StreamWatchdog, "do_get", lambda *args: asked.append(args[1]) or do_get(*args))
    with marble.connect(url, timeout_s=math.inf) as db, ThreadPoolExecutor() as threads, closing(stall):
        assert threads.submit(STREAMS[stream], db.table("t")).result(WAIT_S / 3) == 3
        assert stall.begun.is_set()


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("node", ["silent", "slow"])
def test_a_call_that_is_no_stream_is_cut_short_once(url: str, monkeypatch: pytest.MonkeyPatch, node: str) -> None:
    asked: list[tuple[str, float]] = []

    def answer(endpoint: str, left_s: float) -> str:
        asked.append((endpoint, left_s))
        if left_s <= PROBE_AFTER_S and endpoint in asked[:1][0]:
            threading.Event().wait(left_s)
            raise UnavailableError("no answer in time")
        return endpoint

    def ping(watchdog: StreamWatchdog, endpoint: str, timeout_s: float) -> None:
        if node == "silent" and endpoint == first:
            raise UnavailableError(f"{endpoint} is silent")

    monkeypatch.setattr(StreamWatchdog, "ping", ping)
    with marble.connect(url, timeout_s=WAIT_S) as db:
        first, second, _ = db._router.cluster._tracker.candidates()
        db._router.cluster._tracker.answered(first)
        for _ in range(2):
            assert db._router.cluster._call(answer) == (first if node == "slow" else second)
    short = [left_s <= PROBE_AFTER_S for endpoint, left_s in asked if endpoint == first]
    assert short == ([True, False, False] if node == "slow" else [True])


def test_a_silent_node_is_asked_once_for_all_who_wait_for_it() -> None:
    watchdog = StreamWatchdog(EndpointTracker(["a:1"]), Mock(), threading.Event(), lambda: None, None, list)
    watchdog.ping = Mock(side_effect=UnavailableError("it is silent"))
    readers = [Mock() for _ in range(20)]
    with ExitStack() as waits:
        for reader in readers:
            waits.enter_context(watchdog.watched(reader, math.inf, "a:1"))
        for question in watchdog._questions(time.monotonic() + 2 * PROBE_AFTER_S, watchdog._waits):
            question()
    assert watchdog.ping.call_count == 1
    assert all(reader.cancel.called for reader in readers)


def test_closing_ends_a_scan_that_gets_no_more_rows(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    over = threading.Event()

    def one_batch(_: object, batches: Iterator[object]) -> Iterator[object]:
        yield next(batches)
        over.wait(2 * WAIT_S)

    monkeypatch.setattr(TablesService, "_rows", one_batch)
    monkeypatch.setattr(SmallReads, "scan_call", lambda *_, **__: None)
    with marble.connect(url, timeout_s=math.inf) as db, ThreadPoolExecutor() as threads:
        try:
            batches = iter(db.table("t").scan())
            next(batches)
            waiting = threads.submit(next, batches)
            eventually(lambda: db._router.cluster._watchdog._waits, "the wait for more rows")
            db.close()
            with pytest.raises(UsageError, match="closed"):
                waiting.result(WAIT_S / 3)
        finally:
            over.set()


def test_the_second_step_has_what_the_first_has_left(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    ends: list[float] = []
    go_on = SmallReads.get_many

    def in_vain(*_: object, **__: object) -> bool:
        threading.Event().wait(0.2)
        ends.append(time.monotonic() + WAIT_S)
        return False

    with marble.connect(url, timeout_s=WAIT_S) as db:
        table = db.table("t")
        monkeypatch.setattr(ClusterClient, "get_row", in_vain)
        monkeypatch.setattr(SmallReads, "get_many", lambda *args: ends.append(until(WAIT_S)) or go_on(*args))
        table.get(7)
    afresh, given = ends
    assert given < afresh


@pytest.mark.parametrize("timeout_s", [None, "30", -1, math.nan])
def test_what_is_no_time_is_refused_at_once(tmp_path: Path, timeout_s: Any) -> None:
    [endpoint] = free_endpoints(1)
    with pytest.raises(UsageError, match="timeout_s must be"):
        marble.connect(f"grpc://{endpoint}", timeout_s=timeout_s)
    with pytest.raises(UsageError, match="timeout_s must be"):
        marble.serve(marble.RaftClusterConfig("timed", [endpoint]), tmp_path, timeout_s=timeout_s)
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize("timeout_s", [math.inf, np.int64(60)])
def test_any_number_is_a_time(tmp_path: Path, timeout_s: float) -> None:
    [endpoint] = free_endpoints(1)
    with (
        marble.serve(marble.RaftClusterConfig("timed", [endpoint]), tmp_path, timeout_s=timeout_s) as worker,
        marble.connect(f"grpc://{endpoint}", timeout_s=timeout_s) as client,
    ):
        for name, db in (("a", worker), ("b", client)):
            table = db.create_table(name, SCHEMA, ["id"], partitions=2)
            with db.lease(name) as lease, db.transaction() as t:
                t.require(lease)
                t.write(table, rows(0, 2))
            table.write(rows(2, 3))
            assert [read(table) for read in STREAMS.values()] == [3, 3]
