"""Many tasks at once: few threads, and answers that come together."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pyarrow as pa
import pytest
from aio.conftest import Connect
from aio.running import next_turn, own_threads, run, sending_calls, wait_until
from server.cluster import SCHEMA, Cluster, rows

import marble.aio
from marble._core.router import Pending
from marble.aio import answers, calls
from marble.aio.calls import Calls
from marble.aio.table import AT_ONCE_KEYS_MAX
from marble.client.remote_reads import RemoteReads
from marble.database import Consistency
from marble.errors import ConditionError, OutcomeUnknownError, UnavailableError, UsageError
from marble.runtime.deadlines import left_s


def test_look_ups_that_get_no_answer_hold_up_no_other_call_and_end_in_their_time() -> None:
    async def main() -> None:
        own, go_on, begun = Calls(), threading.Event(), []

        def read() -> float:
            begun.append(left_s(600))
            go_on.wait(60)
            return 0

        stuck = [asyncio.ensure_future(own.look_up(read, time.monotonic() + 300)) for _ in range(calls.THREADS)]
        late = asyncio.ensure_future(own.look_up(read, time.monotonic()))
        await wait_until(lambda: len(begun) == calls.THREADS, "all threads taken")
        assert await asyncio.wait_for(own.run(lambda: 7), 30) == 7
        go_on.set()
        await asyncio.gather(*stuck)
        with pytest.raises(UnavailableError, match="no answer in time"):
            await late
        assert len(begun) == calls.THREADS
        assert max(begun) <= 300
        await own.close(lambda: None)

    run(main)


def test_a_value_that_python_does_not_have_troubles_nobody_else(
    connect: Connect, caplog: pytest.LogCaptureFixture
) -> None:
    both = pa.table({"k": [1, 2], "until": pa.array([0, 2**63 - 1], pa.timestamp("us"))})

    async def main() -> None:
        async with connect() as db:
            table = await db.create_table("endless", both.schema, ["k"], exist_ok=True)
            await table.write(both)
            for _ in range(10):
                good, bad = await asyncio.gather(table.get(1), table.get(2), return_exceptions=True)
                assert good == both.slice(0, 1).to_pylist()[0]
                assert isinstance(bad, UsageError)

    run(main)
    assert "a stream that many share failed" not in caplog.text


def test_conditions_are_counted_as_the_task_gave_them(connect: Connect) -> None:
    async def change(db: marble.aio.Database) -> None:
        async with db.transaction() as t:
            t.require("counted", 1, at_least={"n": 0}, at_most={"n": 9})
            t.require("counted", 2)

    async def main() -> None:
        async with connect() as db:
            one = pa.table({"k": [1], "n": [1]})
            await (await db.create_table("counted", one.schema, ["k"], exist_ok=True)).write(one)
            with pytest.raises(ConditionError) as caught:
                await change(db)
            assert caught.value.condition == 1

    run(main)


def test_thousands_of_tasks_write_at_once(connect: Connect) -> None:
    tasks = 2500

    async def main() -> None:
        async with connect() as db:
            table = await db.create_table("many", SCHEMA, ["id"])
            indexes = await asyncio.gather(*(table.write(rows(id_, id_ + 1)) for id_ in range(tasks)))
            assert min(indexes) > 0
            assert await table.count_rows() == tasks
            assert len(own_threads()) <= calls.THREADS + 1  # and one that reads
            await db.drop_table("many")

    run(main)


def test_large_batches_take_turns(tmp_path: Path) -> None:
    schema = pa.schema([("id", pa.int64()), ("blob", pa.binary())])
    size = 4 << 20

    async def main() -> None:
        async with marble.aio.open(tmp_path / "db") as db:
            table = await db.create_table("large", schema, ["id"])
            batches = [pa.record_batch([[id_], [bytes(size)]], schema=schema) for id_ in range(12)]
            await asyncio.gather(*map(table.write, batches))
            assert await table.count_rows() == 12

    run(main)


def test_a_look_up_that_needs_no_waiting_answers_at_once(tmp_path: Path) -> None:
    async def main() -> None:
        async with marble.aio.open(tmp_path / "db") as db:
            table = await db.create_table("near", SCHEMA, ["id"])
            await table.write(rows(0, 1))
            with pytest.raises(StopIteration) as answered:
                table.get(0).send(None)
            assert answered.value.value == {"id": 0, "name": "x0"}

    run(main)


async def without_a_thread(db: marble.aio.Database, calls: Callable[[], Iterable[Awaitable[Any]]]) -> list[Any]:
    """What `calls` give, as soon as they need none: the first ones find the way."""
    while True:
        with mock.patch.object(db._calls, "submit", wraps=db._calls.submit) as submit:
            found = await asyncio.gather(*calls())
        if not submit.called:
            return found


DIVISIONS: dict[str, dict[str, Any]] = {
    "whole": {},
    "hashed": {"partitions": 3},
    "ranged": {"partitions": 3, "partition_by": marble.ranges},
}


@pytest.mark.parametrize("division", DIVISIONS)
@pytest.mark.parametrize("consistency", ["linearizable", "local"])
def test_look_ups_from_afar_need_no_thread(cluster: Cluster, consistency: Consistency, division: str) -> None:
    async def main() -> None:
        async with marble.aio.connect(f"grpc://{cluster.config.endpoints[1]}") as db:
            table = await db.create_table(f"afar_{consistency}_{division}", SCHEMA, ["id"], **DIVISIONS[division])
            await table.write(rows(10, 40))
            indexes = [await table.write(rows(id_, id_ + 1)) for id_ in range(2)]
            get, wanted = partial(table.get, consistency=consistency), [*rows(0, 2).to_pylist(), None]
            assert await without_a_thread(db, lambda: map(get, range(3))) == wanted
            indexed = await without_a_thread(db, lambda: (get(id_, with_index=True) for id_ in range(3)))
            assert [row for row, _ in indexed] == wanted
            assert all(at >= index for (_, at), index in zip(indexed, indexes, strict=False))
            forms = [2, 1], pa.array([2, 1]), pa.record_batch({"id": [2, 1]})
            for found in await without_a_thread(
                db, lambda: (table.get_many(keys, consistency=consistency) for keys in forms)
            ):
                assert found.to_pylist() == [{"id": None, "name": None}, wanted[1]]
            ids = [*range(39, 9, -1), 20]
            [found] = await without_a_thread(db, lambda: [table.get_many(ids, consistency=consistency)])
            assert found.to_pylist() == [{"id": id_, "name": f"x{id_}"} for id_ in ids]

    run(main)


@pytest.mark.parametrize("division", DIVISIONS)
def test_deletes_from_afar_need_no_thread_and_share_entries(cluster: Cluster, division: str) -> None:
    async def main() -> None:
        async with marble.aio.connect(f"grpc://{cluster.config.endpoints[1]}") as db:
            table = await db.create_table(f"deleted_{division}", SCHEMA, ["id"], **DIVISIONS[division])
            await table.write(rows(0, 301))
            indexes = await without_a_thread(
                db, lambda: (table.delete([id_] if id_ % 2 else id_) for id_ in range(300))
            )
            assert 0 < len(set(indexes)) < 300
            assert (await table.scan().to_table()).to_pylist() == rows(300, 301).to_pylist()

    run(main)


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("division", DIVISIONS)
def test_a_delete_comes_after_the_writes_that_were_begun_before(connect: Connect, division: str) -> None:
    async def main() -> None:
        async with connect() as db:
            table = await db.create_table("ordered", SCHEMA, ["id"], **DIVISIONS[division])
            for first in range(0, 200, 20):
                ids = range(first, first + 20)
                await asyncio.gather(
                    *(table.write(rows(id_, id_ + 1)) for id_ in ids), *map(table.delete, reversed(ids))
                )
            assert await table.count_rows() == 0
            await db.drop_table("ordered")

    run(main)


@pytest.mark.parametrize("division", DIVISIONS)
def test_keys_that_do_not_fit_are_refused_in_either_way(connect: Connect, division: str) -> None:
    async def main() -> None:
        async with connect() as db:
            table = await db.create_table("refusing", SCHEMA, ["id"], **DIVISIONS[division])
            await table.write(rows(0, 1))
            for keys in (["a"], [None], [0] * AT_ONCE_KEYS_MAX + ["a"]):
                for call in (table.delete, table.get_many):
                    with pytest.raises(UsageError, match="table 'refusing'"):
                        await call(keys)
            assert await table.delete([]) == 0
            assert (await table.get_many([])).num_rows == 0
            assert await table.count_rows() == 1
            await db.drop_table("refusing")

    run(main)


def test_a_look_up_that_gets_no_answer_is_asked_for_again(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The watch over a client ends only streams to nodes that do not even say that they are there."""
    monkeypatch.setattr(answers, "READ_PATIENCE_S", 0.01)

    async def main() -> None:
        async with marble.aio.connect(f"grpc://{cluster.config.endpoints[1]}") as db:
            table = await db.create_table("unanswered", SCHEMA, ["id"])
            await table.write(rows(0, 1))
            with mock.patch.object(db._plain._router.cluster, "ask_each", return_value=[([0], Future())]) as asked:
                assert await table.get(0) == {"id": 0, "name": "x0"}
            assert asked.called
            with mock.patch.object(db._plain._router.cluster, "ask_rows", return_value=Future()) as asked:
                assert await table.get_many([0]) == rows(0, 1)
                assert (await table.get(0, with_index=True))[0] == {"id": 0, "name": "x0"}
            assert asked.call_count == 2

    run(main)


@pytest.mark.parametrize("partitions", [None, 4])
def test_look_ups_of_one_turn_are_asked_for_together_and_each_task_gets_its_own(
    cluster: Cluster, partitions: int | None
) -> None:
    count = 3 * answers.KEYS_TOGETHER
    schema = pa.schema([("id", pa.int64()), ("day", pa.date32())])
    days = pa.array([2**31 - 1 if key == 7 else key for key in range(count)], pa.int32()).cast(pa.date32())

    async def main() -> None:
        async with marble.aio.connect(f"grpc://{cluster.config.endpoints[1]}") as db:
            table = await db.create_table(f"together{partitions}", schema, ["id"], partitions=partitions)
            await table.write(pa.record_batch([pa.array(range(count)), days], schema=schema))
            async with asyncio.timeout(60):
                with mock.patch.object(table._calls, "look_up", wraps=table._calls.look_up) as on_threads:
                    while not on_threads.call_count or on_threads.call_count > 1:
                        on_threads.reset_mock()
                        await asyncio.gather(*map(table.get, range(64)), return_exceptions=True)
            route = table._plain._route
            keys = [0, 1, "no number", -1, (2, 3), {"id": 4}, *range(5, count)]
            with mock.patch.object(route, "ask_each", wraps=route.ask_each) as asked:
                tasks = [asyncio.create_task(table.get(key)) for key in keys]
                await next_turn()
                tasks[-1].cancel()
                found = await asyncio.gather(*tasks, return_exceptions=True)
            assert asked.call_count <= 5
            failed = {at: type(row) for at, row in enumerate(found) if isinstance(row, BaseException)}
            assert failed.keys() == {2, 4, 8, len(keys) - 1}
            assert failed[2] is failed[4] is marble.UsageError
            assert found[3] is None
            right = [row for row in found if isinstance(row, dict)]
            assert [row["id"] for row in right] == [0, 1, 4, 5, 6, *range(8, count - 1)]
            assert all(row["day"] == days[row["id"]].as_py() for row in right)
            assert not table._calls.here._reads.owed

    run(main)


@pytest.mark.parametrize("fault", ["altered", "no stream"])
def test_look_ups_that_get_no_answer_together_stay_together(
    cluster: Cluster, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        url = f"grpc://{cluster.config.endpoints[1]}"
        async with marble.aio.connect(url) as db, marble.aio.connect(url) as other:
            table = await db.create_table(f"burst {fault}".replace(" ", "_"), SCHEMA, ["id"])
            await table.write(rows(0, 500))
            assert await table.get(0)
            more = {"note": None} if fault == "altered" else {}

            monkeypatch.setattr(answers, "READ_PATIENCE_S", 60.0)
            if more:
                await (await other.table(table.name)).alter(add={"note": pa.string()})
            else:
                monkeypatch.setattr(db._plain._router.cluster, "ask_each", lambda *_: [])
            with mock.patch.object(table._calls, "look_up", wraps=table._calls.look_up) as alone:
                found = await asyncio.gather(*map(table.get, range(600)))
            assert found == [{"id": key, "name": f"x{key}"} | more for key in range(500)] + [None] * 100
            assert alone.call_count <= 1

    run(main)


def test_look_ups_that_share_a_thread_wait_for_no_other_partition_and_hear_why_theirs_is_away(cluster: Cluster) -> None:
    back, get_many = threading.Event(), marble.Table.get_many

    def away(table: marble.Table, keys: list[tuple[int]], **options: Any) -> pa.RecordBatch:
        if any(table.partition_of(key) == 0 for (key,) in keys):
            back.wait(60)
            raise UnavailableError("partition 0 is away")
        return get_many(table, keys, **options)

    async def main() -> None:
        async with marble.aio.connect(f"grpc://{cluster.config.endpoints[1]}") as db:
            table = await db.create_table("half_away", SCHEMA, ["id"], partitions=2)
            keys = sorted(range(100), key=table.partition_of, reverse=True)
            with (
                mock.patch.object(RemoteReads, "ask_each", return_value=[]),
                mock.patch.object(marble.Table, "get_many", away),
            ):
                tasks = [asyncio.create_task(table.get(key)) for key in keys]
                count = sum(map(table.partition_of, keys))
                assert await asyncio.gather(*tasks[:count]) == [None] * count
                back.set()
                errors = await asyncio.gather(*tasks[count:], return_exceptions=True)
            assert {repr(error) for error in errors} == {repr(UnavailableError("partition 0 is away"))}

    run(main)


def test_look_ups_that_have_gathered_end_with_the_database(cluster: Cluster) -> None:
    async def main() -> None:
        db = await marble.aio.connect(f"grpc://{cluster.config.endpoints[1]}")
        table = await db.create_table("gathered", SCHEMA, ["id"])
        assert await table.get(0) is None
        with mock.patch.object(
            db._plain._router.cluster, "ask_each", side_effect=[[([0], Future())], answers.closed()]
        ):
            first, *gathered = [asyncio.create_task(table.get(key)) for key in range(5)]
            await asyncio.create_task(db.close())
            found = await asyncio.gather(*gathered, return_exceptions=True)
        first.cancel()
        assert [str(each) for each in found] == ["the database is closed"] * 4

    run(main)


def test_answers_that_come_together_wake_the_loop_once(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()
        own = Calls()
        sources: list[Future[int]] = [Future() for _ in range(100)]
        waiting = [asyncio.ensure_future(own.wait(source)) for source in sources]
        begun = loop.create_future()
        loop.call_soon(begun.set_result, None)
        await begun
        wakes = []
        wake = loop.call_soon_threadsafe
        monkeypatch.setattr(loop, "call_soon_threadsafe", lambda *args: (wakes.append(args), wake(*args)))

        def answer() -> None:
            for number, source in enumerate(sources):
                source.set_result(number)

        thread = threading.Thread(target=answer)
        thread.start()
        thread.join()  # The loop stands still meanwhile.
        assert await asyncio.gather(*waiting) == list(range(100))
        assert len(wakes) == 1
        monkeypatch.undo()
        await own.close(lambda: None)

    run(main)


def test_a_cancelled_change_takes_effect_before_the_next_or_never() -> None:
    async def main() -> None:
        own, begun, go_on, done = Calls(), asyncio.Event(), threading.Event(), []
        here = own.here

        def slow() -> None:
            here.tell(begun.set)
            assert go_on.wait(30)
            done.append("cancelled")

        task = asyncio.create_task(own.change(slow))
        await begun.wait()
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()
        after = [asyncio.create_task(own.change(done.append, "next")), asyncio.create_task(own.run(lambda: None))]
        await after[1]  # What changes nothing does not wait.
        assert done == []
        go_on.set()
        await after[0]
        assert done == ["cancelled", "next"]
        await own.close(lambda: None)

    run(main)


@pytest.mark.parametrize("size", [1, calls.AT_ONCE_BYTES_MAX + 1])
def test_a_cancelled_write_that_is_in_flight_holds_up_the_next_change(size: int) -> None:
    async def main() -> None:
        own, sending, done = sending_calls(), asyncio.Event(), []
        here = own.here
        sent = Pending(lambda _: here.tell(sending.set))
        task = asyncio.create_task(own.send(lambda: sent, size))
        await sending.wait()
        task.cancel()
        await asyncio.wait([task])
        following = asyncio.create_task(own.change(done.append, "next"))
        await own.run(lambda: None)
        assert done == []
        sent.finish(1)
        await following
        assert done == ["next"]
        await own.close(lambda: None)

    run(main)


def test_what_a_cancelled_change_failed_with_is_nobody_else_s() -> None:
    async def main() -> None:
        own, begun, go_on = Calls(), asyncio.Event(), threading.Event()
        here = own.here

        def fail() -> None:
            here.tell(begun.set)
            assert go_on.wait(30)
            raise ZeroDivisionError

        task = asyncio.create_task(own.change(fail))
        await begun.wait()
        task.cancel()
        await asyncio.wait([task])
        go_on.set()
        assert [await own.change(int), await own.change(int)] == [0, 0]
        await own.close(lambda: None)

    run(main)


def test_a_disk_that_hangs_leaves_the_outcome_open(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("marble.router.router.EMBEDDED_TIMEOUT_S", 2.0)

    async def main() -> None:
        async with marble.aio.open(tmp_path / "db") as db:
            table = await db.create_table("hanging", SCHEMA, ["id"])
            await table.write(rows(0, 1))
            with (
                db._plain._router.host.catalog.node._log.appender,
                pytest.raises(OutcomeUnknownError, match="may still take effect"),
            ):
                await table.write(rows(1, 2))
            assert await table.write(rows(2, 3))
            assert await table.count_rows() == 3

    run(main)


@pytest.mark.slow
def test_it_is_imported_when_it_is_asked_for() -> None:
    program = "import sys, marble; assert 'marble.aio' not in sys.modules; marble.aio.open; assert 'marble.aio' in sys.modules"
    subprocess.run([sys.executable, "-P", "-c", program], check=True, timeout=60)


def test_without_a_loop_there_is_a_clear_error() -> None:
    with pytest.raises(UsageError, match="needs a running asyncio loop"):
        Calls()
