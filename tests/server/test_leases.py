"""Leases, through each of the ways to a database: one holder at a time, fenced off when it has lost it, and no polling."""

from __future__ import annotations

import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from server.cluster import WAIT_S, Cluster, eventually

import marble
from marble.client.client import ClientOptions
from marble.database import Database, Lease
from marble.errors import ConditionError, UnavailableError, UsageError
from marble.lsm import lease_lines
from marble.model.leases import LeaseAction, LeaseRequest
from marble.runtime.later import later

ROWS = pa.schema([("k", pa.int64()), ("v", pa.int64())])


@pytest.fixture(params=["embedded", "remote", "serving", "follower"])
def way(request: pytest.FixtureRequest) -> str:
    """A lease is asked for at any node."""
    return str(request.param)


def silence(lease: Lease) -> None:
    """Let the holder stand still: it renews nothing, and does not know that it lost the lease."""
    lease._stop.set()


def test_one_holder_at_a_time_with_growing_tokens(db: Database) -> None:
    held, tokens = threading.Lock(), []

    def work(_: int) -> None:
        for _ in range(3):
            with db.lease("one", ttl_s=5) as lease:
                assert held.acquire(blocking=False), "two hold it"
                assert lease.is_held
                tokens.append(lease.token)
                held.release()

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(4)))
    assert len(tokens) == 12
    assert tokens == sorted(set(tokens))
    assert not [due for due in [*later._numbers] if getattr(getattr(due, "__self__", None), "name", "") == "one"]


INTERRUPTED = """
import sys, marble, marble.client.client
marble.client.remote_group.LEASE_WAIT_S = 30
with marble.connect(sys.argv[1]) as db:
    if sys.argv[2] == "by an action":
        db._router.cluster._call_streams.at = lambda *_: None
    try:
        db.lease(sys.argv[2], ttl_s=600).__enter__()
    except KeyboardInterrupt:
        print("interrupted", flush=True)
        sys.stdin.read()  # Closing the database would end the wait at the node.
"""


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("name", ["by a small call", "by an action"])
def test_ctrl_c_ends_the_wait_for_a_node(shared: Cluster, name: str) -> None:
    url = "grpc://" + ",".join(shared.config.endpoints.values())
    command = [sys.executable, "-P", "-c", INTERRUPTED, url, name]
    with marble.connect(url) as db, db.lease(name, ttl_s=600):
        program = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )
        eventually(lambda: waiting(name), "the program")
        program.send_signal(signal.SIGINT)
        assert program.stdout.readline() == "interrupted\n"
        assert waiting(name), "the program has waited for the node"
    assert (*program.communicate(timeout=WAIT_S), program.returncode) == ("", "", 0)


def test_who_waits_asks_once_and_is_woken(db: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[LeaseAction] = []
    backend = db._router.catalog
    plain = type(backend).lease

    def lease(self: object, request: LeaseRequest, timeout_s: float | None) -> int:
        asked.append(request.action)
        return plain(backend, request, timeout_s)  # type: ignore[arg-type]

    monkeypatch.setattr(type(backend), "lease", lease)
    entered = threading.Event()

    def wait() -> None:
        with db.lease("woken", ttl_s=60):
            entered.set()

    thread = threading.Thread(target=wait, name="waiter")
    with db.lease("woken", ttl_s=60):
        thread.start()
        eventually(lambda: len(asked) == 2, "the other's question")
        assert not entered.wait(0.7)
    begun = time.monotonic()
    assert entered.wait(WAIT_S)
    assert time.monotonic() - begun < 20, "it was woken, and did not wait for the end of the lease"
    thread.join()
    assert asked.count(LeaseAction.TAKE) == 3, "once each, and once more when it was free"


@pytest.mark.slow(sample=1)
def test_of_many_who_wait_one_asks_at_a_time(db: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    answers, plain, waiters = [], type(db._router.catalog).lease, 30

    def lease(*arguments: Any) -> int:
        answers.append(answer := plain(*arguments))
        return answer

    def wait() -> None:
        with db.lease("wanted", ttl_s=600):
            pass

    monkeypatch.setattr(type(db._router.catalog), "lease", lease)
    monkeypatch.setattr(lease_lines, "HEAD_START_S", WAIT_S)
    with ThreadPoolExecutor(waiters) as pool, db.lease("wanted", ttl_s=600):
        waits = [pool.submit(wait) for _ in range(waiters)]
        eventually(lambda: len(answers) > waiters, "the questions of all")
    assert [each.result() for each in waits] == [None] * waiters
    assert sum(answer < 0 for answer in answers) < 3 * waiters


def waiting(name: str) -> int:
    """How many wait for that lease at the nodes of this process."""
    ends = [each for each in later._numbers.copy() if isinstance(each, partial)]
    return sum(getattr(each.args[0], "name", None) == name for each in ends)


def test_those_who_wait_get_it_in_their_order(db: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    order: list[int] = []

    def wait(number: int) -> None:
        with db.lease("in order", ttl_s=600):
            order.append(number)

    monkeypatch.setattr(lease_lines, "HEAD_START_S", WAIT_S)
    monkeypatch.setattr("marble.client.remote_group.LEASE_WAIT_S", WAIT_S)
    with ThreadPoolExecutor(8) as pool, db.lease("in order", ttl_s=600):
        for number in range(8):
            pool.submit(wait, number)
            eventually(lambda count=number + 1: waiting("in order") == count, "one more in line")
    assert order == [*range(8)]


def test_who_waits_costs_the_node_no_call_and_holds_up_no_other(make_cluster: Callable[..., Cluster]) -> None:
    def wait() -> None:
        with db.lease("quiet", ttl_s=600):
            pass

    cluster = make_cluster()
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values())) as db, ThreadPoolExecutor(40) as pool:
        with db.lease("quiet", ttl_s=600):
            waits = [pool.submit(wait) for _ in range(40)]
            port = cluster.servers[cluster.leader()]._running.flight
            eventually(lambda: waiting("quiet") == 40 and port._calls < 10, "all in line, on one stream")
            assert db._router.cluster._call_streams.at(db._router.cluster._tracker.leader).silent_s == 0
        assert [each.result(WAIT_S) for each in waits] == [None] * 40


def test_who_only_waits_finds_the_leader_and_hears_of_close(shared: Cluster) -> None:
    url = f"grpc://{shared.config.endpoints[shared.follower()]}"
    with marble.connect(url) as holder, holder.lease("sought", ttl_s=600), ThreadPoolExecutor(1) as pool:
        with marble.connect(url) as db:
            wait = pool.submit(lambda: any(db._router.catalog.await_lease("sought", 600, 600) for _ in range(100)))
            lines = shared.servers[shared.leader()]._machine.lease_lines
            eventually(lambda: "sought" in lines._lines, "a place in the leader's line")
        assert "closed" in str(wait.exception(WAIT_S))


@pytest.mark.slow
@pytest.mark.parametrize("lost", [1, 3])
def test_who_waits_outlasts_a_leader_and_hears_of_the_clusters_end(
    make_cluster: Callable[..., Cluster], lost: int
) -> None:
    cluster = make_cluster()
    url = "grpc://" + ",".join(cluster.config.endpoints.values())
    with ThreadPoolExecutor(1) as pool, marble.connect(url, timeout_s=WAIT_S if lost == 1 else 5) as db:
        held = db.lease(f"lost {lost}", ttl_s=600).__enter__()
        taken = pool.submit(db.lease(held.name).__enter__)
        eventually(lambda: waiting(held.name), "the waiter")
        for node in [cluster.leader()] if lost == 1 else [*cluster.servers]:
            cluster.servers[node].stop()
        if lost == 1:
            held.release()
            assert taken.result(WAIT_S).token > held.token
        else:
            assert isinstance(taken.exception(WAIT_S), UnavailableError | marble.OutcomeUnknownError)


@pytest.mark.slow(sample=1)
def test_who_waits_counts_the_time_of_the_holder_of_now(db: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    """Not that of the one before, although nothing moves the log's time on, and each call ends before the lease does."""
    plain = type(db._router.catalog).await_lease

    def await_lease(backend: Any, name: str, free_s: float, timeout_s: float, *rest: Any) -> bool:
        if first.is_held:
            first.release()
            silence(db.lease(name, ttl_s=1).__enter__())
        return plain(backend, name, free_s, min(timeout_s, 0.2), *rest)

    monkeypatch.setattr(type(db._router.catalog), "await_lease", await_lease)
    with db.lease("handed on", ttl_s=600) as first, db.lease("handed on", timeout_s=WAIT_S) as third:
        assert third.token > first.token


@pytest.mark.slow(sample=1)
def test_a_holder_that_stood_still_is_fenced_off(db: Database, request: pytest.FixtureRequest) -> None:
    leads = "follower" not in request.node.name
    table = db.create_table("fenced", ROWS, ["k"]) if leads else None
    with db.lease("fenced", ttl_s=1) as old:
        if table is not None:
            with db.transaction() as t:
                t.require(old)
                t.write(table, pa.table({"k": [1], "v": [1]}))
        silence(old)
        with db.lease("fenced", ttl_s=60) as new:  # nobody writes meanwhile: asking moves the log's time on
            assert new.token > old.token
            assert not old.is_held
            if table is not None:
                with pytest.raises(ConditionError, match="has it") as caught, db.transaction() as t:
                    t.require(old)
                assert caught.value.row == {"name": "fenced", "token": new.token}
                with db.transaction() as t:
                    t.require(new)
    if table is not None:
        with pytest.raises(ConditionError, match="it is over"), db.transaction() as t:
            t.require(new)
        db.drop_table("fenced")


@pytest.mark.slow(sample=1)
def test_it_is_renewed_by_itself_and_tells_when_it_is_lost(db: Database) -> None:
    lost = threading.Event()
    with db.lease("kept", ttl_s=1, on_lost=lost.set) as lease:
        assert not lease.lost.wait(2.5), "it lasts longer than its time"
        assert lease.is_held
        with pytest.raises(UnavailableError, match="held by another"), db.lease("kept", timeout_s=0.1):
            pass
        # As if another had taken it after a pause.
        request = lease._request
        db._router.catalog.lease(LeaseRequest(LeaseAction.RELEASE, "kept", request.holder), None)
        assert lost.wait(WAIT_S)
        assert lease.lost.is_set()
        assert not lease.is_held


def test_mistakes_are_refused(db: Database) -> None:
    for words, ask in {
        "needs a name": lambda: db.lease(""),
        "without control characters": lambda: db.lease("a\n"),
        "ttl_s must be from 1 to": lambda: db.lease("a", ttl_s=0.5),
        "ttl_s must be a number": lambda: db.lease("a", ttl_s="10"),  # type: ignore[arg-type]
    }.items():
        with pytest.raises(UsageError, match=words):
            ask()
    with pytest.raises(UsageError, match="is not held yet"), db.transaction() as t:
        t.require(db.lease("a"))


def test_leases_survive_restarts_and_snapshots(tmp_path: Path) -> None:
    with marble.open(tmp_path / "db") as db:
        old = db.lease("kept", ttl_s=60)
        old.__enter__()
        db.create_table("leases", ROWS, ["k"])  # the name of a user's table has nothing to do with them
        silence(old)
        db._router.host.catalog.node.snapshot().result(WAIT_S)  # type: ignore[attr-defined]
    with marble.open(tmp_path / "db") as db:
        with pytest.raises(UnavailableError, match="held by another"), db.lease("kept", timeout_s=0.1):
            pass
        with db.transaction() as t:
            t.require(old)


def test_close_tells_who_still_works_under_a_lease_and_leaves_it_its_time(
    shared: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    url = "grpc://" + ",".join(shared.config.endpoints.values())
    with marble.connect(url) as db, marble.connect(url) as other, db.lease("closed", ttl_s=600) as lease:
        db.close()
        assert lease.lost.is_set()
        assert not lease.is_held
        with pytest.raises(UnavailableError, match="held by another"), other.lease("closed", timeout_s=0):
            pass
    assert "lease" not in caplog.text


def test_waiting_for_what_nobody_has_ends_at_once_and_leaves_nothing(shared: Cluster) -> None:
    body = b'{"name": "nobody", "free_s": 1%s, "wait_s": 1%s}' % (b"0" * 300, b"0" * 300)
    assert shared.act(shared.leader(), "await_lease", body) == {"free": True}
    machines = [server._machine for server in shared.servers.values()]
    assert not any("nobody" in machine.lease_lines._lines for machine in machines)


def test_who_renews_over_the_leader_hears_of_a_loss_in_time(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster()
    number = cluster.follower()
    with cluster.servers[number].database.lease("kept", ttl_s=2) as lease:
        for other in [*cluster.servers.keys() - {number}]:
            cluster.stop_node(other)
        assert lease.lost.wait(ClientOptions().timeout_s / 2)
