"""Writes of one batch each take effect in the order of their calls, whichever way each of them goes."""

from __future__ import annotations

import asyncio
import random
import threading
from concurrent.futures import Future

import pyarrow as pa
import pytest
from aio.conftest import Connect
from aio.running import next_turn, run

from marble.aio import calls, window
from marble.aio.calls import ALONE_AFTER, AT_ONCE_BYTES_MAX, Calls
from marble.database.window import nothing_done

SCHEMA = pa.schema([("id", pa.int64()), ("number", pa.int64()), ("text", pa.string())])


@pytest.mark.slow(sample=4)
@pytest.mark.parametrize("partitions", [None, 3])
@pytest.mark.parametrize("first", ["alone", "large"])
def test_the_later_write_stays(
    connect: Connect, first: str, partitions: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(calls, "ORDER_S", 60.0)

    async def main() -> None:
        async with connect() as db:
            table = await db.create_table("ordered", SCHEMA, ["id"], partitions=partitions)
            text = "x" * (AT_ONCE_BYTES_MAX if first == "large" else 1)
            for id_ in range(5):
                for _ in range(ALONE_AFTER + 1 if first == "alone" else 0):
                    await table.write({"id": id_, "number": 0, "text": ""})
                await asyncio.gather(
                    table.write({"id": id_, "number": 1, "text": text}),
                    table.write({"id": id_, "number": 2, "text": ""}),
                )
            assert (await table.scan(["number"]).to_table())["number"].to_pylist() == [2] * 5
            await db.drop_table("ordered")

    run(main)


@pytest.mark.parametrize("seed", range(10))
def test_whenever_they_come_and_whoever_is_cancelled(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(window, "WRITES_MAX", 4)
    monkeypatch.setattr(calls, "ALONE_AFTER", 0)
    chance, sent = random.Random(seed), []

    async def main() -> None:
        own = Calls()

        async def write(number: int, size: int) -> None:
            def alone() -> int:
                sent.append(number)
                return 1

            await own.write(size, lambda: nothing_done(alone()), alone)

        tasks: list[asyncio.Task[None]] = []
        cancelled = set()
        for number in range(300):
            tasks.append(asyncio.create_task(write(number, chance.choice([1, 1, 1, AT_ONCE_BYTES_MAX + 1]))))
            for _ in range(chance.choice([0, 0, 1, 1, 2, 5])):
                await next_turn()
            if chance.random() < 0.1:
                cancelled.add(other := chance.randint(max(0, number - 5), number))
                tasks[other].cancel()
            if chance.random() < 0.05:
                await asyncio.wait(tasks)
        await asyncio.wait(tasks)
        assert {*range(300)} - cancelled <= {*sent}
        await own.change(lambda: None)
        assert not own.here.order.must_wait(None)
        await own.close(lambda: None)

    run(main)
    assert sent == sorted({*sent})


@pytest.mark.parametrize(("subject", "table"), [("partitions", "same"), (None, "another")])
def test_one_that_hangs_does_not_hold_up_what_may_be_for_another_log(
    subject: str | None, table: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(calls, "ALONE_AFTER", 0)
    monkeypatch.setattr(calls, "ORDER_S", 0.01)

    async def main() -> None:
        own, go_on = Calls().about(subject), threading.Event()
        hangs = asyncio.create_task(own.write(1, Future, lambda: int(go_on.wait(60)), "same"))
        await next_turn()
        assert await own.write(1, lambda: nothing_done(2), None, table) == 2
        assert not hangs.done()
        go_on.set()
        assert await hangs == 1
        await own.close(lambda: None)

    run(main)
