"""Transactions over several partitions: all of it, or nothing, whoever is gone meanwhile."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from aio.running import run
from server.cluster import Cluster

import marble
import marble.aio
from marble.errors import ConditionError, UsageError
from marble.model.joint_changes import Answer, JointStep, StepKind, Steps, carried_out
from marble.router import two_phase
from marble.runtime.deadlines import within

ACCOUNTS = pa.schema([("owner", pa.int64()), ("money", pa.int64())])
OWNERS = range(20)
MONEY = 100
TRANSFERS = 40


@pytest.fixture(params=["embedded", "cluster"])
def db(
    request: pytest.FixtureRequest, tmp_path: Path, make_cluster: Callable[..., Cluster]
) -> Iterator[marble.Database]:
    if request.param == "embedded":
        opened = marble.open(tmp_path / "data")
    else:
        opened = marble.connect("grpc://" + ",".join(make_cluster(3).config.endpoints.values()))
    with opened:
        yield opened


@pytest.fixture(params=["hashes", "ranges"])
def accounts(request: pytest.FixtureRequest, db: marble.Database) -> marble.Table:
    by = {} if request.param == "hashes" else {"partition_by": marble.ranges}
    table = db.create_table("accounts", ACCOUNTS, ["owner"], partitions=5, **by)
    table.write([{"owner": owner, "money": MONEY} for owner in OWNERS])
    return table


def pay(db: marble.Database, giver: int, taker: int, amount: int) -> None:
    with db.transaction() as t:
        t.require("accounts", giver, at_least={"money": amount})
        t.add("accounts", giver, {"money": -amount})
        t.add("accounts", taker, {"money": amount})


def take(table: marble.Table, step: JointStep) -> None:
    """Send `step` to partition 0."""
    table._router.run(two_phase.GroupPart(table.partition(0)._route.group, None).step(step))


def money(table: marble.Table, at: str | None = "now") -> list[int]:
    found: list[int] = table.scan(["money"], at=at).to_table()["money"].to_pylist()
    return found


@pytest.mark.slow(sample=1)
def test_all_partitions_do_it_or_none(db: marble.Database, accounts: marble.Table) -> None:
    log = db.create_table("log", pa.schema([("n", pa.int64()), ("what", pa.string())]), ["n"])
    for owner in OWNERS[1:]:
        pay(db, owner, 0, owner)
    assert accounts.get(0) == {"owner": 0, "money": MONEY + sum(OWNERS)}
    assert accounts.get(19) == {"owner": 19, "money": MONEY - 19}
    everybody = [{"owner": owner, "money": 0} for owner in OWNERS]

    def take_all() -> None:
        with db.transaction() as t:
            t.write(log, [{"n": 1, "what": "all is gone"}])
            t.require(accounts, 2, at_least={"money": 98})
            t.require(accounts, 3, at_least={"money": 98})
            t.write(accounts, everybody)

    with pytest.raises(ConditionError, match="key 3: money is 97, not at least 98") as failed:
        take_all()
    assert (failed.value.condition, failed.value.row) == (1, {"owner": 3, "money": 97})
    assert sum(money(accounts)) == MONEY * len(OWNERS)
    assert log.count_rows() == 0
    with pytest.raises(ConditionError, match="there is a row"):
        accounts.write([*everybody, {"owner": 99, "money": 1}], if_absent=True)
    assert accounts.get(99) is None
    with db.transaction() as t:
        t.require(log, 1, absent=True)
        t.write(log, [{"n": 1, "what": "all is gone"}])
        t.delete_range(accounts, between=(None, 10))
        t.write(accounts, everybody[10:])
    assert t.index is not None
    assert t.index > 0
    assert money(accounts) == [0] * 10
    assert log.get(1) == {"n": 1, "what": "all is gone"}


@pytest.mark.slow(sample=1)
def test_a_row_is_added_to_that_the_same_transaction_makes(db: marble.Database, accounts: marble.Table) -> None:
    plain, new = db.create_table("plain", ACCOUNTS, ["owner"]), range(1000, 1008)
    for table, owners in ((plain, new), (accounts, new[:1]), (accounts, new[1:])):
        with db.transaction() as together:
            for owner in owners:
                together.write(table, {"owner": owner, "money": 1})
                together.add(table, owner, {"money": 2})
        assert table.get_many([*owners])["money"].to_pylist() == [3] * len(owners)

    def add_to_another() -> None:
        with db.transaction() as together:
            together.write(plain, {"owner": 1, "money": 1})
            together.add(plain, 2, {"money": 2})

    with pytest.raises(marble.ConditionError, match="there is no row"):
        add_to_another()


@pytest.mark.slow
def test_payments_under_way_at_once_lose_nothing(db: marble.Database, accounts: marble.Table) -> None:
    """Whoever reads all accounts at one moment finds all money."""
    done = threading.Event()
    sums: list[int] = []

    def look() -> None:
        while not done.is_set():
            sums.append(sum(money(accounts)))

    def work(number: int) -> int:
        refused = 0
        for at in range(TRANSFERS):
            try:
                pay(db, (7 * number + at) % len(OWNERS), (3 * at + number + 1) % len(OWNERS), 30)
            except ConditionError:
                refused += 1
            accounts.write([{"owner": 100 + number, "money": 0}])
        return refused

    with ThreadPoolExecutor(5) as threads:
        looking = threads.submit(look)
        working = [threads.submit(work, number) for number in range(4)]
        wait(working)
        done.set()
        looking.result()
        assert sum(each.result() for each in working) < 4 * TRANSFERS
    assert {*sums} == {MONEY * len(OWNERS)}
    assert min(money(accounts)) >= 0


@pytest.mark.slow(sample=1)
def test_what_changed_is_told_once(db: marble.Database, accounts: marble.Table) -> None:
    with accounts.changes(snapshot=True, timeout_s=0) as changes:
        rows = [row for batch in changes for row in batch.to_pylist()]
        position = changes.index
    assert len([row for row in rows if row["_marble_operation"] == "write"]) == len(OWNERS)
    for owner in OWNERS[1:5]:
        pay(db, owner, 0, 1)
    told = [row for batch in accounts.changes(since=position, timeout_s=0) for row in batch.to_pylist()]
    assert sorted((row["owner"], row["money"]) for row in told) == [
        *((0, MONEY + each) for each in range(1, 5)), *((owner, MONEY - 1) for owner in OWNERS[1:5]),
    ]  # fmt: skip


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("accounts", ["hashes"], indirect=True)
@pytest.mark.parametrize(("steps", "altered"), [(0, False), (1, False), (2, False), (3, False), (1, True), (2, True)])
def test_what_somebody_left_is_finished(
    db: marble.Database, accounts: marble.Table, monkeypatch: pytest.MonkeyPatch, steps: int, altered: bool
) -> None:
    """Whoever pays is gone after some steps. Who wants the same rows waits for a moment, and then finds all of it or nothing."""
    first = next(owner for owner in OWNERS if accounts.partition_of(owner) != accounts.partition_of(19))

    class Gone(Exception):
        pass

    def leave(transaction: int, groups: Mapping[int, object]) -> Iterator[Steps]:
        carried = carried_out(transaction, groups)
        orders = next(carried)
        for _ in range(steps):
            answers = yield orders
            try:
                orders = carried.send(answers)
            except StopIteration:
                break
        raise Gone

    with monkeypatch.context() as patched:
        patched.setattr(two_phase, "carried_out", leave)
        with pytest.raises(Gone):
            pay(db, first, 19, 10)
    begun = time.monotonic()
    if altered:
        accounts.alter(add={"note": pa.string()})
    there = accounts.get(first), accounts.get(19)
    made = [each["money"] for each in there if each is not None]
    assert made == ([MONEY - 10, MONEY + 10] if steps >= 2 else [MONEY, MONEY])
    pay(db, 19, first, 1)
    assert time.monotonic() - begun < 20
    assert sum(money(accounts)) == MONEY * len(OWNERS)


@pytest.mark.parametrize("accounts", ["hashes"], indirect=True)
def test_a_lease_is_required_wherever_it_is_kept(db: marble.Database, accounts: marble.Table) -> None:
    other = next(owner for owner in OWNERS if accounts.partition_of(owner) != accounts.partition_of(1))

    def write(*leases: marble.Lease) -> None:
        with db.transaction() as t:
            for lease in leases:
                t.require(lease)
            t.write(accounts, [{"owner": 1, "money": 7}, {"owner": other, "money": 8}])

    with db.lease("worker") as one, db.lease("worker", table=accounts, partition=accounts.partition_of(1)) as two:
        write(one, two)
    assert (accounts.get(1), accounts.get(other)) == ({"owner": 1, "money": 7}, {"owner": other, "money": 8})
    for lease in (one, two):
        with pytest.raises(ConditionError, match="it is over"):
            write(lease)


@pytest.mark.slow(sample=1)
def test_sql_changes_all_partitions_at_one_moment(db: marble.Database, accounts: marble.Table) -> None:
    done = threading.Event()

    def look() -> list[list[int]]:
        found = []
        while not done.is_set():
            found.append(money(accounts))
        return found

    with ThreadPoolExecutor(1) as threads:
        looking = threads.submit(look)
        try:
            for amount in range(10):
                db.sql("update accounts set money = ?", [amount])
            db.sql("insert into accounts select owner, 0 from accounts on conflict do update set money = 77")
        finally:
            done.set()
        assert all(len({*seen}) == 1 for seen in looking.result())
    assert money(accounts) == [77] * len(OWNERS)


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("how", ["range", "sql"])
def test_what_only_deletes_does_so_in_all_partitions_or_none(make_cluster: Callable[..., Cluster], how: str) -> None:
    cluster = make_cluster(3)
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values())) as db:
        table = db.create_table("accounts", ACCOUNTS, ["owner"], partitions=3, replicas=1)
        table.write([{"owner": owner, "money": MONEY} for owner in OWNERS])
        away = next(place for place in db.partitions("accounts") if place.nodes == (cluster.follower(),))
        left = [owner for owner in OWNERS if table.partition_of(owner) != away.number]
        cluster.stop_node(away.nodes[0])

        def delete() -> None:
            if how == "sql":
                db.sql(f"delete from accounts where owner in {tuple(OWNERS)}")
                return
            with db.transaction() as together:
                together.delete_range(table, between=(None, None))

        with pytest.raises((marble.UnavailableError, marble.OutcomeUnknownError)), within(1.0):
            delete()
        assert table.get_many(left)["money"].to_pylist() == [MONEY] * len(left)


def test_asyncio_has_them_too(tmp_path: Path) -> None:
    async def pay_two() -> list[Any]:
        async with marble.aio.open(tmp_path / "data") as db:
            accounts = await db.create_table("accounts", ACCOUNTS, ["owner"], partitions=5)
            await accounts.write([{"owner": owner, "money": MONEY} for owner in OWNERS])
            async with db.transaction() as t:
                t.require(accounts, 0, at_least={"money": 1})
                for owner in OWNERS:
                    t.add(accounts, owner, {"money": owner})

            async def take_all() -> None:
                async with db.transaction() as t:
                    t.require(accounts, 0, at_least={"money": 1000})
                    t.write(accounts, [{"owner": owner, "money": 0} for owner in OWNERS])

            with pytest.raises(ConditionError):
                await take_all()
            return [await accounts.get(owner) for owner in (1, 19)]

    assert run(pay_two) == [{"owner": 1, "money": 101}, {"owner": 19, "money": 119}]


@pytest.mark.parametrize("db", ["cluster"], indirect=True)
@pytest.mark.parametrize("accounts", ["hashes"], indirect=True)
def test_clients_do_not_take_the_steps_of_leaders(accounts: marble.Table) -> None:
    for step in (StepKind.ASK, StepKind.FORGET, StepKind.TELL):
        with pytest.raises(UsageError, match="one that leaders take"):
            take(accounts, JointStep(step, 7))


@pytest.mark.parametrize("db", ["cluster"], indirect=True)
@pytest.mark.parametrize("accounts", ["hashes"], indirect=True)
def test_a_step_without_its_times_or_with_no_groups_is_refused(accounts: marble.Table) -> None:
    for step in (
        JointStep(StepKind.DECIDE, 7, numbers=(3,)),
        JointStep(StepKind.DECIDE, 7, times=(2**62, 0), numbers=(2**32,)),
        JointStep(StepKind.MAKE, 7),
    ):
        with pytest.raises(UsageError, match=r"takes (two times|one time)"):
            take(accounts, step)


@pytest.mark.slow(sample=1)
def test_a_commit_is_reported_although_the_caller_cannot_tell_the_other_partitions(
    db: marble.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    def closing(
        transaction: int, groups: Mapping[int, two_phase.GroupPart]
    ) -> Generator[Steps, Sequence[Answer], bool]:
        carried = carried_out(transaction, groups)
        orders = next(carried)
        while orders[0][1].kind is not StepKind.MAKE:
            orders = carried.send((yield orders))
        for part in groups.values():
            part.group.refuse(UsageError("the database is closed"))
        with pytest.raises(StopIteration) as end:
            carried.send((yield orders))
        return end.value.value

    table = db.create_table("accounts", ACCOUNTS, ["owner"], partitions=3)
    monkeypatch.setattr(two_phase, "carried_out", closing)
    table.write([{"owner": owner, "money": 1} for owner in OWNERS], if_absent=True)
    assert money(table) == [1] * len(OWNERS)


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("dropped", ["first", "second"])
def test_no_drop_takes_a_decision_away(db: marble.Database, monkeypatch: pytest.MonkeyPatch, dropped: str) -> None:
    """Partitions that have not heard of it ask whoever has decided, and a partition goes with its table."""

    def unheard(transaction: int, groups: Mapping[int, object]) -> Generator[Steps, Sequence[Answer], bool]:
        carried = carried_out(transaction, groups)
        orders = next(carried)
        while orders[0][1].kind is not StepKind.MAKE:
            orders = carried.send((yield orders))
        return True

    tables = {name: db.create_table(name, ACCOUNTS, ["owner"], partitions=2) for name in ("first", "second")}
    monkeypatch.setattr(two_phase, "carried_out", unheard)
    with db.transaction() as t:
        for table in tables.values():
            t.write(table, [{"owner": owner, "money": 1} for owner in OWNERS])
    db.drop_table(dropped)
    [kept] = tables.keys() - {dropped}
    assert money(tables[kept]) == [1] * len(OWNERS)
