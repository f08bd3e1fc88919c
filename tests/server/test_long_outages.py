"""A write waits for a majority for all of its ``timeout_s``, whatever shorter limits lie on its way."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pyarrow as pa
import pytest
from server.cluster import SCHEMA, WAIT_S, eventually, free_endpoints, rows
from server.test_serving import leads

import marble
from marble.node import options, partition_groups

SHORT_S = 1.0


@pytest.mark.slow
def test_writes_outlast_the_loss_of_a_majority(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("marble.router.router.EMBEDDED_TIMEOUT_S", SHORT_S)
    monkeypatch.setattr(options, "NodeOptions", partial(options.NodeOptions, propose_timeout_s=SHORT_S))
    for module in options, partition_groups:
        monkeypatch.setattr(module, "DECIDE_TIMEOUT_S", SHORT_S)
    config = marble.RaftClusterConfig("outage", free_endpoints(2))
    url, names = "grpc://" + ",".join(config.endpoints.values()), {"t": None, "parts": 2}
    serve = partial(marble.serve, config, tmp_path, timeout_s=WAIT_S)

    async def opened(name: str) -> tuple[marble.aio.Database, marble.aio.Table]:
        db = await marble.aio.connect(url, timeout_s=WAIT_S)
        return db, await db.table(name)

    with ThreadPoolExecutor(32) as threads, ExitStack() as stack:
        workers = [stack.enter_context(serve()) for _ in range(2)]
        client = stack.enter_context(marble.connect(url, timeout_s=WAIT_S))
        for name, partitions in names.items():
            client.create_table(name, SCHEMA, ["id"], partitions=partitions).write(rows(-2, 0))
        runner = stack.enter_context(asyncio.Runner())
        on_loop, awaited = runner.run(opened("t"))
        stack.callback(lambda: runner.run(on_loop.close()))
        eventually(lambda: any(map(leads, workers)), "a leader")
        follower, leader = sorted(workers, key=leads)
        writes = [lambda: runner.run(awaited.write(rows(0, 1)))]
        for number, db in enumerate([leader, client]):
            for table in map(db.table, names):
                first = 10 * number
                writes += [
                    partial(table.write, rows(first, first + 1)),
                    partial(table.write, pa.Table.from_batches([rows(first + 1, first + 10)] * 2)),
                    partial(table.delete, [-1 - number]),
                ]
        follower.close()
        calls = [*map(threads.submit, writes)]
        ended = wait(calls, 3 * SHORT_S).done
        stack.enter_context(serve())
        assert [call.exception(WAIT_S) for call in calls] == [None] * len(calls)
        assert not ended
        for table in map(client.table, names):
            assert table.scan().to_table()["id"].to_pylist() == [*range(20)]
