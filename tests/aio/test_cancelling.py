"""What is cancelled took effect or did not, and the next call works; what is closed ends at once, and leaves no thread."""

from __future__ import annotations

import asyncio
import gc
import itertools
import threading
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pyarrow as pa
import pytest
from aio.conftest import Connect
from aio.running import cancelled_at, next_turn, noting, own_threads, run, sending_calls, standing, wait_until
from server.cluster import SCHEMA, WAIT_S, rows

import marble.aio
from marble._core.router import Pending
from marble.aio.calls import LONG_THREADS, Calls
from marble.errors import MarbleError, UsageError
from marble.runtime.later import later

Work = Callable[[marble.aio.Database, marble.aio.Table, int], Coroutine[Any, Any, Any]]
"""Writes rows ``first`` and ``first + 1`` together, or nothing."""


async def write(db: marble.aio.Database, table: marble.aio.Table, first: int) -> None:
    await table.write(rows(first, first + 2))


async def write_if_absent(db: marble.aio.Database, table: marble.aio.Table, first: int) -> None:
    await table.write(rows(first, first + 2), if_absent=True)


async def transact(db: marble.aio.Database, table: marble.aio.Table, first: int) -> None:
    async with db.lease("cancelled", ttl_s=5) as lease, db.transaction() as t:
        t.require(lease)
        t.write(table, rows(first, first + 1))
        t.write("cancelled", rows(first + 1, first + 2))


async def read(db: marble.aio.Database, table: marble.aio.Table, first: int) -> None:
    await table.get(0, consistency="local")
    await table.get_many([0])
    async for _ in table.scan():
        await db.tables()
    async with table.changes(0, timeout_s=0) as changes:
        async for _ in changes:
            await db.status()


@pytest.mark.slow(sample=4)
@pytest.mark.parametrize("work", [write, write_if_absent, transact, read], ids=lambda work: work.__name__)
def test_a_call_is_cancelled_wherever_it_waits(connect: Connect, work: Work) -> None:
    async def main() -> None:
        async with connect() as db:
            table = await db.create_table("cancelled", SCHEMA, ["id"])
            await table.write(rows(0, 2))
            for place in itertools.count():
                first = 2 * place + 2
                was_cancelled = await cancelled_at(place, work(db, table, first))
                # What is under way still may end before this or after it.
                await table.write(rows(0, 1))
                found = (await table.get_many([first, first + 1]))["id"].to_pylist()
                assert found in ([first, first + 1], [None, None])
                if not was_cancelled:
                    break
            assert place > 0
            async with db.lease("cancelled", ttl_s=5):
                pass  # Nobody kept it.
            await db.drop_table("cancelled")

    run(main)


@pytest.mark.parametrize("if_absent", [False, True])
def test_a_stream_whose_write_is_cancelled_ends_there(connect: Connect, if_absent: bool) -> None:
    given, flows = itertools.count(), threading.Event()

    def batches() -> Iterator[pa.RecordBatch]:
        for number in given:
            assert number < 100_000, "it goes on"
            if number == 100:
                flows.set()
            yield rows(number, number + 1)

    async def main() -> None:
        async with connect() as db:
            table = await db.create_table("endless", SCHEMA, ["id"])
            stream = pa.RecordBatchReader.from_batches(SCHEMA, batches())
            writing = asyncio.create_task(table.write(stream, if_absent=if_absent))
            await asyncio.to_thread(flows.wait, WAIT_S)
            writing.cancel()
            await asyncio.wait([writing])
            assert writing.cancelled()
            await table.write(rows(0, 1))
            found = (await table.scan(["id"]).to_table())["id"].to_pylist()
            # What was sent is written, without a gap; one more batch had been read.
            assert found == list(range(len(found)))
            assert found == [0] if if_absent else next(given) == len(found) + 1
            assert next(given) < 100_000
            await db.drop_table("endless")

    run(main)


@pytest.mark.slow
def test_a_large_frame_or_many_keys_whose_call_is_cancelled_end_there(tmp_path: Path) -> None:
    async def main() -> None:
        async with marble.aio.open(tmp_path / "db", max_entry_size=1 << 16) as db:
            table = await db.create_table("large", SCHEMA, ["id"])
            many = rows(0, 1_000_000)

            async def cancelled_on_the_way(call: Coroutine[Any, Any, int]) -> int:
                before, task = await table.count_rows(), asyncio.create_task(call)
                while await table.count_rows(consistency="local") == before:
                    assert not task.done()
                task.cancel()
                await asyncio.wait([task])
                await table.write(rows(0, 1))
                return await table.count_rows()

            written = await cancelled_on_the_way(table.write(many))
            assert 0 < written < 1_000_000
            left = await cancelled_on_the_way(table.delete(many.select(["id"])))
            assert 0 < left < written

    run(main)


@pytest.mark.parametrize("call", ["write", "delete", "sql"])
def test_a_write_right_after_cancelling_waits_for_what_was_cancelled(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    """The cancelled task has not had its turn yet."""
    at_work, go_on = threading.Event(), threading.Event()

    def slow(*_: object) -> None:
        at_work.set()
        go_on.wait(WAIT_S)

    async def main() -> None:
        async with connect() as db:
            table = await db.create_table("late", SCHEMA, ["id"])
            calls, sent = db._calls, list[bool]()
            begin = {
                "write": lambda: calls.send(lambda: db._plain._router.tasks.call(slow), 1),
                "delete": lambda: calls.change(slow),
                "sql": lambda: calls.run_long(lambda: False, slow),
            }
            task = asyncio.create_task(begin[call]())
            await asyncio.to_thread(at_work.wait, WAIT_S)
            monkeypatch.setattr(table._plain, "_write_of", lambda _: noting(lambda: sent.append(go_on.is_set())))
            asyncio.get_running_loop().call_soon(go_on.set)
            task.cancel()
            await table.write(rows(0, 1))
            assert sent == [True]
            await db.drop_table("late")

    run(main)


def test_a_change_that_came_while_its_wait_was_cancelled_is_not_lost(connect: Connect) -> None:
    async def main() -> None:
        async with connect() as db:
            table = await db.create_table("waited", SCHEMA, ["id"])
            async with table.changes() as changes:
                for number in range(5):
                    assert await cancelled_at(0, anext(changes))  # type: ignore[arg-type]
                    await table.write(rows(number, number + 1))
                    assert (await anext(changes))["id"].to_pylist() == [number]
            await db.drop_table("waited")

    run(main)


def test_an_iterator_that_nobody_has_any_more_ends_its_stream(connect: Connect) -> None:
    async def follow(table: marble.aio.Table, begun: asyncio.Event) -> None:
        async for _ in table.changes(0):
            begun.set()

    async def main() -> None:
        async with connect() as db:
            table = await db.create_table("dropped", SCHEMA, ["id"])
            await table.write(rows(0, 1))
            begun = asyncio.Event()
            task = asyncio.create_task(follow(table, begun))
            await begun.wait()
            [subscriber] = db._calls._endings
            task.cancel()
            await asyncio.wait([task])
            assert task.cancelled()
            del task
            gc.collect()  # An error's traceback may hold what it passed through.
            await wait_until(lambda: not db._calls._endings and subscriber.changes._closed, "the end of the stream")
            await db.drop_table("dropped")

    run(main)


def test_who_waits_for_a_lease_can_give_up(connect: Connect) -> None:
    async def wait(db: marble.aio.Database) -> None:
        async with db.lease("held", ttl_s=5):
            raise AssertionError("it is held by another")

    async def main() -> None:
        async with connect() as db:
            async with db.lease("held", ttl_s=5) as held:
                task = asyncio.create_task(wait(db))
                await wait_until(lambda: standing(db), "the wait")
                task.cancel()
                await asyncio.wait([task])
                assert task.cancelled()
            async with db.lease("held", ttl_s=5) as next_one:
                assert next_one.token > held.token

    run(main)


def test_a_lease_that_was_not_got_can_be_waited_for_again(connect: Connect) -> None:
    async def main() -> None:
        async with connect() as db:
            wanted = db.lease("again", ttl_s=5, timeout_s=0.05)
            async with db.lease("again", ttl_s=5):
                for _ in range(2):
                    with pytest.raises(MarbleError) as refusal:
                        await wanted.__aenter__()
                    assert not isinstance(refusal.value, UsageError)
            async with wanted:
                assert wanted.is_held

    run(main)


def test_a_lease_that_was_granted_too_late_can_be_waited_for_again(connect: Connect) -> None:
    async def main() -> None:
        async with connect() as db:
            wanted = db.lease("late", ttl_s=5)
            assert await cancelled_at(0, wanted.__aenter__())
            async with wanted:
                assert wanted.is_held

    run(main)


def test_closing_gives_leases_back(connect: Connect) -> None:
    async def main() -> None:
        async with connect() as db:
            async with db.lease("left", ttl_s=60) as lease:
                task = asyncio.create_task(db.lease("left", ttl_s=60).__aenter__())
                await wait_until(lambda: standing(db), "the wait")
                await db.close()
                assert not lease.is_held
                await wait_until(lease.lost.is_set, "its holder knows")
                with pytest.raises(MarbleError):
                    await task
            assert not later.cancel(lease._plain._look), "it would be renewed"
        async with connect() as db, db.lease("left", ttl_s=60, timeout_s=5):
            pass  # Nobody has to wait for its end.

    run(main)


def test_all_who_wait_for_a_lease_give_up_together_when_the_database_is_closed(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("marble.aio.lease.WAIT_S", 0.05)

    async def main() -> None:
        async with connect() as db, db.lease("wanted", ttl_s=60):
            first, second = (asyncio.create_task(db.lease("wanted").__aenter__()) for _ in range(2))
            await wait_until(lambda: standing(db) == 2, "the waits")
            both_ended, endings = threading.Event(), db._calls._endings
            # Closing comes to none of them before that.
            db._calls._endings = {"first": lambda: both_ended.wait(30), **endings}
            closing = asyncio.create_task(db.close())
            ended, _ = await asyncio.wait([first, second], timeout=10)
            both_ended.set()
            await closing
            assert [type(each.exception()) for each in ended] == [UsageError] * 2

    run(main)


def test_closing_ends_everything_that_is_under_way(connect: Connect) -> None:
    async def keep(work: Callable[[], Coroutine[Any, Any, Any]], begun: asyncio.Event) -> None:
        while True:
            await work()
            begun.set()

    async def main() -> None:
        async with connect() as db:
            table = await db.create_table("busy", SCHEMA, ["id"], exist_ok=True)
            await table.write(rows(0, 2))

            async def follow() -> None:
                async for _ in table.changes(0):
                    begun[-1].set()
                raise MarbleError("it has ended")

            works = [lambda: table.write(rows(0, 2)), table.count_rows, lambda: table.get_many([1]), follow]
            begun = [asyncio.Event() for _ in works]
            tasks = [asyncio.create_task(keep(*each)) for each in zip(works, begun, strict=True)]
            for event in begun:
                await event.wait()
            assert await cancelled_at(0, db.close())  # It goes on.
            await db.close()
            assert own_threads() == []
            done = await asyncio.gather(*tasks, return_exceptions=True)
            assert [each for each in done if not isinstance(each, MarbleError)] == []

    run(main)


def test_a_directory_that_was_opened_for_nobody_is_free_again(tmp_path: Path) -> None:
    async def main() -> None:
        assert await cancelled_at(0, marble.aio.open(tmp_path / "db").__aenter__())
        db = await marble.aio.open(tmp_path / "db", timeout_s=30)
        await db.close()
        await wait_until(lambda: own_threads() == [], "the end of the threads")

    run(main)


def test_a_change_waits_for_all_that_were_cancelled() -> None:
    async def main() -> None:
        own, sent = sending_calls(), [Pending() for _ in range(100)]
        tasks = [asyncio.create_task(own.send(lambda each=each: each, 1)) for each in sent]
        await next_turn()
        for task in tasks:
            task.cancel()
        later = asyncio.create_task(own.change(lambda: all(each.done for each in sent)))
        for each in sent:
            await next_turn()
            each.finish(1)
        assert await later
        assert not own.has_cancelled
        await own.close(lambda: None)

    run(main)


@pytest.mark.parametrize("how", ["entering is cancelled", "closed"])
def test_changes_that_nobody_wants_any_more_do_not_begin(how: str) -> None:
    async def main() -> None:
        own, go_on, begun = Calls(), threading.Event(), []
        busy = [own.submit_long(go_on.wait, WAIT_S) for _ in range(LONG_THREADS)]
        changes = marble.aio.Changes(own, lambda: begun.append(1) or mock.Mock(index=7), None)
        first = asyncio.ensure_future(anext(changes) if how == "closed" else changes.__aenter__())
        await next_turn()
        first.cancel()
        await asyncio.wait([first])
        if how == "closed":
            await changes.close()
        go_on.set()
        await asyncio.gather(*map(own.wait, [*busy, own.submit_long(int)]))
        if how != "closed":
            async with changes:
                assert changes.index == 7
        await own.close(lambda: None)
        assert len(begun) == (how != "closed")

    run(main)
