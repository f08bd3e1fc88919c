"""A partition that is away stops the calls that need it, and no others."""

from __future__ import annotations

import asyncio
import datetime
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

import pytest
from aio.running import run
from server.cluster import SCHEMA, WAIT_S, Cluster, eventually, rows

import marble
import marble.aio
from marble.aio.calls import LONG_THREADS, THREADS
from marble.commands.cli import main
from marble.errors import UnavailableError
from marble.router.partitions import TablePartitions
from marble.router.router import Router
from marble.router.two_phase import GroupPart
from marble.runtime.deadlines import within

DIVISION = {"partitions": 6, "replicas": 1}
HEALTHY = ("plain", "spread")


@dataclass
class Outage:
    """Table ``half`` has lost its last partition, with the key ``gone``. ``used`` has known all of them."""

    url: str
    gone: int
    there: list[int]
    used: marble.Database
    cluster: Cluster
    away: int


@pytest.fixture(scope="module")
def outage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Outage]:
    cluster = Cluster(tmp_path_factory.mktemp("outage"))
    url = "grpc://" + ",".join(cluster.config.endpoints.values())
    try:
        with marble.connect(url, timeout_s=WAIT_S) as db:
            half = db.create_table("half", SCHEMA, ["id"], **DIVISION)
            healthy = db.create_table("plain", SCHEMA, ["id"]), db.create_table("spread", SCHEMA, ["id"], partitions=3)
            half.write(rows(0, 100))
            places = db.partitions("half")
            place_of = {key: places[half.partition_of(key)] for key in range(100)}
            cluster.stop_node(*places[-1].nodes)
            for table in healthy:
                table.write(rows(0, 100))
            gone = next(key for key, place in place_of.items() if place is places[-1])
            yield Outage(
                url,
                gone,
                [key for key, place in place_of.items() if place.nodes != places[-1].nodes],
                db,
                cluster,
                *places[-1].nodes,
            )
    finally:
        cluster.stop()


def test_nothing_is_held_for_it_to_decide_on(outage: Outage) -> None:
    """It would stay held until the partition is back, if the caller went or its decision might have been sent."""
    table = outage.used.table("half")
    with mock.patch.object(GroupPart, "step", side_effect=AssertionError("a step was taken")):
        with pytest.raises(UnavailableError), within(1.0), outage.used.transaction() as t:
            t.delete(table, [outage.there[0], outage.gone])


def test_a_worker_that_starts_finds_its_table(outage: Outage) -> None:
    with marble.connect(outage.url, timeout_s=WAIT_S) as db:
        assert db.create_table("half", SCHEMA, ["id"], exist_ok=True, **DIVISION).get(outage.there[0])


@pytest.mark.parametrize("where", ["id in ({}, {})", "id = {} or id = {}", "id in ({}, {}) and name <> ''"])
def test_a_query_for_other_keys_is_answered(outage: Outage, where: str) -> None:
    keys = [outage.there[0], outage.there[-1]]
    assert outage.used.sql(f"select id from half where {where.format(*keys)} order by id")["id"].to_pylist() == keys


@pytest.mark.parametrize("name", HEALTHY)
@pytest.mark.parametrize("of_the_past", [False, True])
def test_another_table_is_restored(outage: Outage, tmp_path: Path, name: str, of_the_past: bool) -> None:
    marble.open(tmp_path).close()
    at = ["--at", datetime.datetime.now(datetime.UTC).isoformat()] * of_the_past
    assert main(["restore", outage.url, str(tmp_path), "--table", name, *at]) == 0
    with marble.open(tmp_path) as db:
        assert db.table(name).count_rows() == 100


async def transact(db: marble.aio.Database, table: marble.aio.Table, key: int) -> None:
    async with db.transaction() as t:
        t.write(table, rows(key, key + 1))


Call = Callable[[marble.aio.Database, marble.aio.Table, int], Awaitable[object]]
CROWDS: list[tuple[Call, int]] = [
    (transact, THREADS),
    (lambda db, table, key: table.get_many([key]), THREADS),
    (lambda db, table, key: table.scan(between=(key, key)).to_table(), LONG_THREADS),
    (lambda db, table, key: table.write(rows(key, key + 1)), 2000),
]


@pytest.mark.slow
def test_tasks_that_wait_for_it_hold_up_no_other_table(outage: Outage) -> None:
    async def crowd() -> None:
        async with marble.aio.connect(outage.url, timeout_s=WAIT_S) as db:
            half, stuck = await db.table("half"), []
            for call, count in CROWDS:
                stuck += [asyncio.ensure_future(call(db, half, outage.gone)) for _ in range(count)]
                for name in HEALTHY * 2:
                    await call(db, await db.table(name), 1)
            stuck.pop().cancel()
            assert (await db.sql("select count(*) as n from plain")).to_pylist() == [{"n": 100}]
            assert not any(each.done() for each in stuck)
            outage.cluster.start_node(outage.away)
            await asyncio.gather(*stuck)

    run(crowd)
    outage.cluster.stop_node(outage.away)


@pytest.mark.slow
def test_a_node_that_cannot_be_drained_is_not_called_lost(
    make_cluster: Callable[..., Cluster], capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = make_cluster(4)
    url = "grpc://" + ",".join(cluster.config.endpoints.values())
    with marble.connect(url, timeout_s=WAIT_S) as db:
        db.create_table("pairs", SCHEMA, ["id"], partitions=8, replicas=2)
        db.create_table("beside", SCHEMA, ["id"], together_with="pairs")
        leader = cluster.leader()
        away, leaving = next(place.nodes for place in db.partitions("pairs") if leader not in place.nodes)
        cluster.stop_node(away)
        assert main(["members", url, "--demote", str(leaving)]) == 0
        eventually(lambda: all(leaving not in each for each in db.table("pairs").info.partitioning.voters), "a plan")
    assert main(["members", url, "--remove", str(leaving)]) == 2
    told = capsys.readouterr().err
    assert f"node {leaving} is still needed for" in told
    assert f"may need node {away} to be started" in told
    assert "of table 'beside'" in told
    assert "of table 'pairs'" in told


@pytest.mark.slow
def test_a_new_table_and_a_drain_do_without_a_node_that_is_away(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(4)
    url = "grpc://" + ",".join(cluster.config.endpoints.values())
    leader = cluster.leader()
    away, leaving, _ = sorted(cluster.servers.keys() - {leader})
    cluster.stop_node(away)
    eventually(lambda: not any(each.backend.node.is_there(away) for each in cluster.servers.values()), "its end")
    with marble.connect(url, timeout_s=WAIT_S) as db:
        table = db.create_table("new", SCHEMA, ["id"], **DIVISION)
        table.write(rows(0, 100))
        assert main(["members", url, "--drain", str(leaving)]) == 0
        cluster.start_node(away)
        eventually(lambda: sum(place.leader == away for place in db.partitions("new")) == 2, "its share")
        assert table.count_rows() == 100


def test_a_new_partition_is_waited_for_through_an_election_in_group_0(monkeypatch: pytest.MonkeyPatch) -> None:
    def electing(*_: object) -> None:
        monkeypatch.undo()
        raise UnavailableError("no leader confirmed the read")

    monkeypatch.setattr(TablePartitions, "_known_to", lambda *_: None)
    monkeypatch.setattr(Router, "present", electing)
    with marble.open(":memory:") as db:
        assert db.create_table("t", SCHEMA, ["id"], partitions=1).count_rows() == 0
