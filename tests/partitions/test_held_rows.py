"""Who waits for rows that a transaction holds keeps that transaction from nothing, and nobody overtakes him."""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Any

import pyarrow as pa
import pytest
from server.cluster import Cluster, eventually

import marble
from marble._core.raft import Proposal
from marble._core.router import Pending
from marble.client import call_streams, leader_client, small_reads, watchdog
from marble.errors import UnavailableError
from marble.lsm import payload
from marble.model.joint_changes import Steps
from marble.node import joint_changes as finishing
from marble.node.node import Node
from marble.replica.futures import Offer, OfferStream, promise
from marble.router import two_phase
from marble.router.tasks import Tasks
from marble.types import EntryKind

ACCOUNTS = pa.schema([("owner", pa.int64()), ("money", pa.int64())])
NEVER_S = 600.0
DEADLINE_S = 20.0


@dataclass
class Bank:
    """A client, its node, and that one's `own` database. `held` and `free` are owners in `group`, `other` is one in another."""

    db: marble.Database
    node: Node
    own: marble.Database
    group: int
    held: int
    free: int
    other: int
    monkeypatch: pytest.MonkeyPatch

    def pay(self, meanwhile: Callable[[], None]) -> None:
        """Give 10 to `held` and to `other`; `meanwhile` runs while the first one's row is held."""

        take = two_phase._take

        def interrupted(parts: Mapping[int, Any], steps: Steps, tasks: Tasks) -> Generator[Pending, None, Any]:
            self.monkeypatch.setattr(two_phase, "_take", take)
            taken = yield from take(parts, steps, tasks)
            yield (called := tasks.call(meanwhile))  # The thread that delivers answers must not block.
            called.result()
            return taken

        self.monkeypatch.setattr(two_phase, "_take", interrupted)
        with self.db.transaction() as t:
            for owner in (self.held, self.other):
                t.add("accounts", owner, {"money": 10})


@pytest.fixture
def bank(make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch) -> Iterator[Bank]:
    monkeypatch.setattr(finishing, "WAIT_S", NEVER_S)
    cluster = make_cluster(1)
    running = cluster.servers[1]._running
    assert running is not None
    with marble.connect("grpc://" + cluster.config.endpoints[1]) as db:
        accounts = db.create_table("accounts", ACCOUNTS, ["owner"], partitions=2)
        first, second = ([each for each in range(99) if accounts.partition_of(each) == part] for part in (0, 1))
        for owner in (first[0], first[1], second[0]):
            accounts.write({"owner": owner, "money": 0})
        # Each of these would end a wait after a while.
        monkeypatch.setattr(call_streams, "SILENT_S", NEVER_S)
        monkeypatch.setattr(leader_client, "FIRST_ATTEMPT_S", NEVER_S)
        monkeypatch.setattr(leader_client, "ATTEMPT_TIMEOUT_S", NEVER_S)
        monkeypatch.setattr(watchdog, "SILENCE_MAX_S", NEVER_S)
        own = cluster.servers[1].database
        yield Bank(db, running.node, own, accounts.info.group(0), first[0], first[1], second[0], monkeypatch)


def add(bank: Bank) -> None:
    with bank.db.transaction() as t:
        t.add("accounts", bank.held, {"money": 1})


def write(bank: Bank) -> None:
    bank.db.table("accounts").write({"owner": bank.held, "money": 7})


@pytest.mark.parametrize(("change", "callers", "money"), [(add, 3, 13), (write, 1, 7)])
def test_steps_pass_what_their_client_has_waiting(
    bank: Bank, change: Callable[[Bank], None], callers: int, money: int
) -> None:
    offers = bank.node.requests(bank.group)._held
    calls: list[Future[None]] = []

    def call() -> None:
        for _ in range(callers):
            calls.append(pool.submit(change, bank))
            # The client holds further changes back while two messages are unanswered.
            eventually(lambda: len(offers.waiting) >= min(2, len(calls)), "a change that waits")

    with ThreadPoolExecutor(callers) as pool:
        bank.pay(call)
    assert [each.result() for each in calls] == [None] * callers
    assert bank.db.table("accounts").get(bank.held) == {"owner": bank.held, "money": money}


@pytest.mark.parametrize("deletes", [False, True], ids=["write", "delete"])
def test_the_node_s_own_process_waits_for_held_rows_too(bank: Bank, deletes: bool) -> None:
    table, offers = bank.own.table("accounts"), bank.node.requests(bank.group)._held
    calls: list[Future[int]] = []

    def write_others() -> None:
        for _ in range(3):
            table.write({"owner": bank.free, "money": 1})

    def call() -> None:
        write_others()
        change = partial(table.delete, bank.held) if deletes else partial(table.write, {"owner": bank.held, "money": 7})
        calls.append(pool.submit(change))
        eventually(lambda: offers.waiting or calls[0].done(), "a change that waits")

    write_others()
    with ThreadPoolExecutor(1) as pool:
        bank.pay(call)
    assert calls[0].result() > 0
    assert table.get(bank.held) == (None if deletes else {"owner": bank.held, "money": 7})


@pytest.mark.parametrize("own", [False, True], ids=["client", "own"])
def test_a_look_up_in_several_partitions_waits_for_held_rows(bank: Bank, own: bool) -> None:
    table, keys = (bank.own if own else bank.db).table("accounts"), [bank.held, bank.other]
    calls: list[Future[pa.RecordBatch]] = []

    def call() -> None:
        assert table.get_many([bank.free, bank.other])["money"].to_pylist() == [0, 0]
        calls.append(pool.submit(table.get_many, keys))
        eventually(lambda: bank.node.replicator(bank.group).watchers or calls[0].done(), "a read that waits")

    table.get_many(keys)
    with ThreadPoolExecutor(1) as pool:
        bank.pay(call)
    assert calls[0].result()["money"][0].as_py() == 10


@pytest.mark.parametrize("own", [False, True], ids=["client", "own"])
def test_so_does_a_small_scan(bank: Bank, own: bool) -> None:
    table = (bank.own if own else bank.db).table("accounts")
    calls: list[Future[pa.Table]] = []

    def call() -> None:
        calls.append(pool.submit(table.scan(limit=9).to_table))
        eventually(lambda: bank.node.replicator(bank.group).watchers or calls[0].done(), "a read that waits")

    table.scan(limit=9).to_table()
    with ThreadPoolExecutor(1) as pool:
        bank.pay(call)
    assert {"owner": bank.held, "money": 10} in calls[0].result().to_pylist()


def test_a_held_row_takes_no_other_look_up_away_from_the_leader(bank: Bank) -> None:
    """Nor itself: another node may have seconds of the log to catch up on."""
    table = bank.db.table("accounts")
    calls: list[Future[Any]] = []
    refused: list[object] = []

    def call() -> None:
        bank.monkeypatch.setattr(small_reads.SmallReads, "_refused", refused.append)
        calls.append(pool.submit(table.get, bank.held))
        eventually(lambda: bank.node.replicator(bank.group).watchers or calls[0].done(), "a read that waits")

    table.get(bank.held)
    with ThreadPoolExecutor(1) as pool:
        bank.pay(call)
    assert (calls[0].result()["money"], refused) == (10, [])


def test_what_follows_a_write_that_waited_in_vain_is_refused(bank: Bank) -> None:
    table, lane = bank.db.table("accounts"), OfferStream()

    def offer(owner: int, came: float) -> Offer:
        rows = payload.encode_rows(pa.record_batch([[owner], [7]], schema=ACCOUNTS))
        partition = bank.node.machines[bank.group].table("accounts")
        return Offer(Proposal(EntryKind.WRITE, partition.id, rows), promise(), None, lane, came)

    def write_both() -> None:
        offers = [offer(bank.held, time.monotonic() - NEVER_S), offer(bank.free, time.monotonic())]
        bank.node._engine.call(lambda: [bank.node._engine._offer(bank.group, each) for each in offers])
        for each in offers:
            assert isinstance(each.future.exception(DEADLINE_S), UnavailableError)

    bank.pay(write_both)
    assert table.get(bank.free) == {"owner": bank.free, "money": 0}


def test_nothing_is_held_anew_that_somebody_waits_for(bank: Bank) -> None:
    """Else transactions that follow each other without a gap keep a table from being altered."""
    offers = bank.node.requests(bank.group)._held
    calls: list[Future[Any]] = []
    accounts = bank.db.table("accounts")

    def pay_others() -> None:
        with bank.db.transaction() as t:
            for owner in (bank.free, bank.other):
                t.add(accounts, owner, {"money": 1})

    def call() -> None:
        for each in (lambda: bank.db.table("accounts").alter(add={"note": pa.string()}), pay_others):
            calls.append(pool.submit(each))
            # The client holds further changes back while two messages are unanswered.
            eventually(lambda: len(offers.waiting) >= min(2, len(calls)), "a change that waits")

    with ThreadPoolExecutor(2) as pool:
        bank.pay(call)
    for each in calls:
        each.result()
    assert bank.db.table("accounts").get(bank.other) == {"owner": bank.other, "money": 11, "note": None}


def test_a_hold_that_comes_again_does_not_wait_for_itself(bank: Bank) -> None:
    def again() -> None:
        [part] = bank.node.machines[bank.group].joint.held.values()
        held = bank.node.propose(Proposal(EntryKind.JOINT, 0, part.part), group=bank.group)
        assert held.result(DEADLINE_S).value == part.time_us

    bank.pay(again)
