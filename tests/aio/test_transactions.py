"""Transactions of tasks need no thread, and take effect once whatever becomes of their first attempt."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pyarrow as pa
import pytest
from aio.conftest import Connect
from aio.running import next_turn, run, wait_until
from relay import Line, Relay
from server.cluster import WAIT_S, Cluster

import marble.aio
from marble.aio.calls import THREADS, Calls
from marble.errors import ConditionError, OutcomeUnknownError
from marble.transport.security.files import Credentials

SCHEMA = pa.schema([("id", pa.int64()), ("count", pa.int64())])
TASKS = 100


class Counters:
    """A row for each task, to which it adds: what takes effect twice shows."""

    def __init__(self, db: marble.aio.Database, table: marble.aio.Table) -> None:
        self.db, self.table = db, table

    async def add(self, task: int) -> None:
        async with self.db.transaction() as t:
            t.add(self.table, task, {"count": 1})

    async def add_to_all(self) -> None:
        await asyncio.gather(*map(self.add, range(TASKS)))

    async def begun(self, count: int, then: Callable[[], object]) -> list[asyncio.Task[None]]:
        """Tasks that add, all inside their blocks when `then` is called."""
        inside = asyncio.Barrier(count + 1)

        async def add(task: int) -> None:
            async with self.db.transaction() as t:
                t.add(self.table, task, {"count": 1})
                await inside.wait()
                await inside.wait()

        tasks = [asyncio.create_task(add(task)) for task in range(count)]
        await inside.wait()
        then()
        await inside.wait()
        return tasks

    async def counts(self) -> list[int]:
        found: list[int] = (await self.table.scan().to_table())["count"].to_pylist()
        return found


@contextlib.asynccontextmanager
async def counting(opening: Any, name: str, partitions: int | None) -> AsyncIterator[Counters]:
    """Each row counts 1, and the database knows its way."""
    async with opening as db:
        made = Counters(db, await db.create_table(name, SCHEMA, ["id"], partitions=partitions))
        await made.table.write([{"id": task, "count": 0} for task in range(TASKS)])
        await made.add_to_all()
        yield made


@pytest.fixture
def name(request: pytest.FixtureRequest) -> str:
    return "".join(each if each.isalnum() else "_" for each in request.node.name)


@pytest.fixture(params=[None, 2])
def partitions(request: pytest.FixtureRequest) -> int | None:
    count: int | None = request.param
    return count


@pytest.fixture
def relay(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Relay]:
    """Who connects to it has no other way to the node, whose own address he hears of, too."""
    connect, outside = Credentials.client, list[Credentials]()

    def through(credentials: Credentials, endpoint: str, options: Any) -> Any:
        if endpoint == made.endpoint:
            outside.append(credentials)
        return connect(
            credentials, made.endpoint if any(each is credentials for each in outside) else endpoint, options
        )

    with Relay(cluster.config.endpoints[1]) as made:
        monkeypatch.setattr(Credentials, "client", through)
        yield made


def applied(cluster: Cluster, name: str) -> int:
    return int(sum(cluster.servers[1].database.table(name).scan().to_table()["count"].to_pylist()))


def test_they_are_sent_and_answered_without_a_thread(connect: Connect, name: str, partitions: int | None) -> None:
    async def main() -> None:
        async with counting(connect(), name, partitions) as counters:
            rounds = 1
            while True:  # What a busy machine makes late needs one.
                with mock.patch.object(counters.db._calls, "submit", wraps=counters.db._calls.submit) as submit:
                    await asyncio.gather(*await counters.begun(TASKS, submit.reset_mock))
                rounds += 1
                if not submit.called:
                    break
            assert await counters.counts() == [rounds] * TASKS

    run(main)


def test_of_tasks_that_write_a_row_if_it_is_absent_one_does(
    connect: Connect, name: str, partitions: int | None
) -> None:
    async def main() -> None:
        async with counting(connect(), name, partitions) as counters:
            for new in itertools.count(TASKS):
                with mock.patch.object(counters.db._calls, "submit", wraps=counters.db._calls.submit) as submit:
                    writes = (counters.table.write({"count": task, "id": new}, if_absent=True) for task in range(TASKS))
                    told = await asyncio.gather(*writes, return_exceptions=True)
                [winner] = [task for task, each in enumerate(told) if not isinstance(each, ConditionError)]
                assert await counters.table.get(new) == {"id": new, "count": winner}
                if not submit.called:
                    break

    run(main)


def test_a_condition_that_fails_is_told_to_its_task_alone(connect: Connect, name: str, partitions: int | None) -> None:
    async def main() -> None:
        async with counting(connect(), name, partitions) as counters:

            async def add(task: int) -> object:
                try:
                    async with counters.db.transaction() as t:
                        t.require(name, task, equals={"count": task % 2})
                        t.add(name, task, {"count": 1})
                except ConditionError as error:
                    return error.row
                return None

            told = await asyncio.gather(*map(add, range(TASKS)))
            assert told == [None if task % 2 else {"id": task, "count": 1} for task in range(TASKS)]
            assert await counters.counts() == [1 + task % 2 for task in range(TASKS)]

    run(main)


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("lost", ["answers", "calls"])
def test_what_is_lost_with_a_connection_takes_effect_once(
    cluster: Cluster, relay: Relay, name: str, partitions: int | None, lost: str
) -> None:
    async def main() -> None:
        async with counting(
            marble.aio.connect(f"grpc://{relay.endpoint}", timeout_s=WAIT_S), name, partitions
        ) as counters:
            silent = {"back" if lost == "answers" else "there": Line(silent=True)}
            tasks = await counters.begun(TASKS, lambda: relay.set(**silent))
            await wait_until(lambda: applied(cluster, name) > TASKS or lost == "calls", "a transaction at the node")
            relay.reset()
            relay.set(there=Line(), back=Line())
            await asyncio.gather(*tasks)
            assert await counters.counts() == [2] * TASKS

    run(main)


def test_an_attempt_that_is_late_is_repeated_and_takes_effect_once(
    cluster: Cluster, relay: Relay, name: str, partitions: int | None
) -> None:
    async def main() -> None:
        async with counting(
            marble.aio.connect(f"grpc://{relay.endpoint}", timeout_s=WAIT_S), name, partitions
        ) as counters:
            tasks = await counters.begun(TASKS, lambda: relay.set(back=Line(delay_s=0.5)))
            await wait_until(lambda: applied(cluster, name) > TASKS, "a transaction at the node")
            # As the watchdog ends a stream whose answers are late.
            for place in counters.db._plain._router.cluster._call_streams._places.values():
                place.stream.cancel()
            relay.set(back=Line())
            await asyncio.gather(*tasks)
            assert await counters.counts() == [2] * TASKS

    run(main)


def test_a_cancelled_one_whose_call_is_lost_is_not_overtaken_by_a_later_write(
    relay: Relay, name: str, partitions: int | None
) -> None:
    async def main() -> None:
        async with counting(
            marble.aio.connect(f"grpc://{relay.endpoint}", timeout_s=WAIT_S), name, partitions
        ) as counters:
            [task] = await counters.begun(1, lambda: relay.set(there=Line(silent=True)))
            await next_turn()  # It is sent.
            task.cancel()
            await asyncio.wait([task])
            relay.reset()
            relay.set(there=Line())
            await counters.table.write({"id": 0, "count": 7})
            zero = await counters.table.partition(counters.table.partition_of(0)) if partitions else counters.table
            changed = [row async for batch in zero.changes(0, timeout_s=0) for row in batch.to_pylist()]
            assert [row["count"] for row in changed if row["id"] == 0] == [0, 1, 2, 7]

    run(main)


@pytest.mark.slow(sample=1)
def test_closing_does_not_say_that_nothing_was_done_of_what_was_sent(
    cluster: Cluster, relay: Relay, name: str, partitions: int | None
) -> None:
    async def main() -> None:
        async with counting(marble.aio.connect(f"grpc://{relay.endpoint}"), name, partitions) as counters:
            [task] = await counters.begun(1, lambda: relay.set(back=Line(silent=True)))
            await wait_until(lambda: applied(cluster, name) > TASKS, "the transaction at the node")
        with pytest.raises(OutcomeUnknownError):
            await task

    run(main)


def test_a_session_that_has_ended_costs_no_error(cluster: Cluster, name: str, partitions: int | None) -> None:
    async def main() -> None:
        async with counting(marble.aio.connect(f"grpc://{cluster.config.endpoints[1]}"), name, partitions) as counters:
            for group in counters.db._plain._router._groups.values():
                if group.changes.session:
                    group.remote.close_session(group.changes.session)
            await counters.add_to_all()
            assert await counters.counts() == [2] * TASKS

    run(main)


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("way", ["client", "node"])
def test_each_takes_effect_once_while_the_lead_goes_round(tmp_path: Path, way: str) -> None:
    cluster = Cluster(tmp_path, 3, election_timeout_ms=3000)
    url = "grpc://" + ",".join(cluster.config.endpoints.values())

    def go_round() -> None:
        for _ in range(4):
            leader = cluster.leader()
            cluster.servers[leader].transfer_leadership(leader % 3 + 1)

    async def main() -> None:
        node = cluster.servers[1]
        opening = marble.aio.connect(url, timeout_s=WAIT_S) if way == "client" else marble.aio.Database(node.database)
        async with counting(opening, "counters", None) as counters:
            going, rounds = asyncio.ensure_future(asyncio.to_thread(go_round)), 1
            while not going.done():
                await counters.add_to_all()
                rounds += 1
            await going
            assert await counters.counts() == [rounds] * TASKS

    try:
        run(main)
    finally:
        cluster.stop()


def test_a_read_is_shared_only_with_who_came_before_it_began() -> None:
    """A transaction must know each table that was made before its block."""
    begun, go_on, busy = threading.Event(), threading.Event(), threading.Event()
    reads: list[int] = []

    def read() -> int:
        reads.append(number := len(reads))
        begun.set()
        assert go_on.wait(WAIT_S)
        return number

    async def main() -> None:
        calls = Calls()
        for _ in range(THREADS):
            calls.submit(busy.wait, WAIT_S)
        early = [asyncio.create_task(calls.run_for_all(read)) for _ in range(10)]
        await next_turn()
        early.pop(0).cancel()  # That is nothing to the others.
        busy.set()
        await wait_until(begun.is_set, "the first read")
        late = asyncio.create_task(calls.run_for_all(read))
        await next_turn()
        go_on.set()
        assert await asyncio.gather(*early, late) == [0] * 9 + [1]
        await calls.close(lambda: None)

    run(main)
