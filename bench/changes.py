"""The change feed with one subscriber and with hundreds: latency from a write to the last subscriber, and the rate of catching up.

    python bench/changes.py [--subscribers 300] [--seconds 2] [--embedded]

One node runs in another process, or with ``--embedded`` in this one. Rows have 1 KiB. CPU time is that of both processes, with the write.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pyarrow as pa

import marble
import marble.aio

SCHEMA = pa.schema([("id", pa.int64()), ("value", pa.binary())])
VALUE = bytes(1024)
HISTORY = 2000
NODE = "import marble, sys\nwith marble.serve(marble.RaftClusterConfig('b', [sys.argv[1]]), sys.argv[2]): print(flush=True); input()"

node_pids: list[int] = []


def cpu_s() -> float:
    """Of this process and its node. The clock id is what ``clock_getcpuclockid`` returns on Linux."""
    return time.process_time() + sum(time.clock_gettime(~pid << 3 | 2) for pid in node_pids)


async def measure(name: str, step: Callable[[], Awaitable[Any]], seconds: float) -> None:
    await step()
    times: list[float] = []
    cpu, end = cpu_s(), time.monotonic() + seconds
    while (begun := time.monotonic()) < end:
        await step()
        times.append(time.monotonic() - begun)
    print(f"{name:48} {1000 * statistics.median(times):9.2f} ms {1000 * (cpu_s() - cpu) / len(times):9.2f} ms of CPU")


async def live(db: marble.aio.Database, tables: int, tasks: int, seconds: float) -> None:
    """Only the first table is written."""
    made = [await db.create_table(f"live_{tables}_{tasks}_{number}", SCHEMA, ["id"]) for number in range(tables)]
    async with contextlib.AsyncExitStack() as stack:
        busy = [await stack.enter_async_context(made[0].changes()) for _ in range(tasks)]
        quiet = [await stack.enter_async_context(table.changes()) for table in made[1:]]
        idle = asyncio.gather(*(anext(each, None) for each in quiet))

        async def step() -> None:
            await asyncio.gather(*map(anext, busy), made[0].write({"id": 1, "value": VALUE}))

        await measure(f"a change reaches {tasks} tasks, {tables - 1} others are idle", step, seconds)
    await idle


async def live_threads(table: marble.Table, threads: int, seconds: float) -> None:
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(threads) as pool:
        subscribers = [stack.enter_context(table.changes()) for _ in range(threads)]

        async def step() -> None:
            batches = pool.map(next, subscribers)
            table.write({"id": 1, "value": VALUE})
            list(batches)

        await measure(f"a change reaches {threads} threads", step, seconds)


async def history(db: marble.aio.Database, counts: list[int], seconds: float) -> None:
    table = await db.create_table("history", SCHEMA, ["id"])
    since = await table.write({"id": 0, "value": VALUE})
    for id_ in range(HISTORY):
        last = await table.write({"id": id_, "value": VALUE})

    async def catch_up() -> None:
        assert sum([batch.num_rows async for batch in table.changes(since, until=last)]) == HISTORY

    for count in counts:
        name = f"{count} tasks catch up with {HISTORY:,} writes"
        await measure(name, lambda count=count: asyncio.gather(*(catch_up() for _ in range(count))), seconds)


async def run(url: str | None, directory: str, many: int, seconds: float) -> None:
    with marble.connect(url) if url else marble.open(f"{directory}/threads") as plain:
        for threads in 1, many:
            await live_threads(plain.create_table(f"threads_{threads}", SCHEMA, ["id"]), threads, seconds)
    async with marble.aio.connect(url) if url else marble.aio.open(f"{directory}/tasks") as db:
        for tables, tasks in (1, 1), (1, many), (many + 1, 1):
            await live(db, tables, tasks, seconds)
        await history(db, [1, many], seconds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--subscribers", type=int, default=300)
    parser.add_argument("--seconds", type=float, default=2.0)
    parser.add_argument("--embedded", action="store_true")
    asked = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        url = None
        if not asked.embedded:
            with socket.create_server(("127.0.0.1", 0)) as free:
                endpoint = f"127.0.0.1:{free.getsockname()[1]}"
            command = [sys.executable, "-P", "-c", NODE, endpoint, f"{directory}/node"]
            node = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            stack.callback(node.communicate, b"\n")
            node_pids.append(node.pid)
            assert node.stdout is not None
            node.stdout.readline()
            url = f"grpc://{endpoint}"
        asyncio.run(run(url, directory, asked.subscribers, asked.seconds))


if __name__ == "__main__":
    main()
