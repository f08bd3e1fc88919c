"""Writes of one batch each take effect in the order of their calls, whatever their sizes."""

from __future__ import annotations

import asyncio
import random

import pyarrow as pa
import pytest
from aio.conftest import Connect
from aio.running import next_turn, noting, run, sending_calls

import marble
from marble._core.router import Pending
from marble.aio.calls import AT_ONCE_BYTES_MAX, COMMITS_MAX

SCHEMA = pa.schema([("id", pa.int64()), ("number", pa.int64()), ("text", pa.string())])


@pytest.mark.slow(sample=4)
@pytest.mark.parametrize("partitions", [None, 3])
@pytest.mark.parametrize("first", ["small", "large"])
def test_the_later_write_stays(connect: Connect, first: str, partitions: int | None) -> None:
    async def main() -> None:
        async with connect() as db:
            table = await db.create_table("ordered", SCHEMA, ["id"], partitions=partitions)
            text = "x" * (AT_ONCE_BYTES_MAX if first == "large" else 1)
            for id_ in range(5):
                await asyncio.gather(
                    table.write({"id": id_, "number": 1, "text": text}),
                    table.write({"id": id_, "number": 2, "text": ""}),
                )
            assert (await table.scan(["number"]).to_table())["number"].to_pylist() == [2] * 5
            await db.drop_table("ordered")

    run(main)


@pytest.mark.slow(sample=2)
@pytest.mark.parametrize("by", [None, marble.ranges], ids=["hashes", "ranges"])
@pytest.mark.parametrize("first", ["delete_range", "if_absent"])
def test_a_write_overtakes_no_other_kind_of_change(connect: Connect, first: str, by: object) -> None:
    """More of them are in flight than distributed transactions may be."""
    ids = range(3 * COMMITS_MAX)

    async def main() -> None:
        async with connect() as db:
            table = await db.create_table("kinds", SCHEMA, ["id"], partitions=2, partition_by=by)
            earlier = [
                table.delete_range(prefix=id_)
                if first == "delete_range"
                else table.write({"id": id_, "number": 1}, if_absent=True)
                for id_ in ids
            ]
            try:
                await asyncio.gather(*earlier, *(table.write({"id": id_, "number": 2}) for id_ in ids))
                assert (await table.scan(["number"]).to_table())["number"].to_pylist() == [2] * len(ids)
            finally:
                await db.drop_table("kinds")

    run(main)


@pytest.mark.parametrize("seed", range(10))
def test_whenever_they_come_and_whoever_is_cancelled(seed: int) -> None:
    chance, sent = random.Random(seed), []

    async def main() -> None:
        own = sending_calls()

        async def write(number: int, size: int) -> None:
            await own.send(lambda: noting(lambda: sent.append(number)), size)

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
        assert not own.has_cancelled
        await own.close(lambda: None)

    run(main)
    assert sent == sorted({*sent})


@pytest.mark.parametrize("size", [1, AT_ONCE_BYTES_MAX + 1])
def test_one_that_hangs_does_not_hold_up_a_write_into_another_group(size: int) -> None:
    async def main() -> None:
        own, unanswered = sending_calls(), Pending()
        unanswered.key = "another group"
        hangs = asyncio.create_task(own.send(lambda: unanswered, size))
        await next_turn()
        assert await own.send(lambda: noting(int), 1) == 1
        assert not hangs.done()
        unanswered.finish(2)
        assert await hangs == 2
        await own.close(lambda: None)

    run(main)
