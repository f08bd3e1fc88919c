"""What a client leaves to a node that does not read, or that it does not read from: no loop stands still, and no socket stays."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from aio.running import next_turn, run
from process.test_descriptors import limited
from server.cluster import eventually

import marble
import marble.aio
from marble.client import watchdog

SCHEMA = pa.schema([("id", pa.string()), ("value", pa.binary())])
CALLS = 24


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[int, str]]:
    """Its process and its URL."""
    with limited(tmp_path_factory.mktemp("loops"), 1, "1024") as (nodes, url):
        yield nodes.processes[1].pid, url


def rows(number: int, count: int = 900) -> pa.RecordBatch:
    return pa.record_batch([[f"{number} {each}".ljust(900) for each in range(count)], [b""] * count], schema=SCHEMA)


@pytest.mark.parametrize("kind", ["plain", "alone", "partitions", "reads"])
def test_a_loop_goes_on_while_its_node_reads_nothing(
    node: tuple[int, str], kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the loop lets the node go on, so calls would fail if it waited for the connection."""
    pid, url = node
    monkeypatch.setattr(watchdog, "SILENCE_MAX_S", 600.0)
    monkeypatch.setattr("marble.client.watchdog.SILENCE_MAX_S", 600.0)
    monkeypatch.setattr("marble.client.watchdog.StreamWatchdog._questions", lambda *_: [])
    if kind == "alone":
        monkeypatch.setattr("marble.client.call_streams.CallStreams.at", lambda *_, **__: None)
    batches = [rows(number) for number in range(CALLS)]

    async def main() -> None:
        async with marble.aio.connect(url, timeout_s=20) as db:
            table = await db.create_table(kind, SCHEMA, ["id"], partitions=4 if kind == "partitions" else None)
            for _ in range(2):
                await table.write(batches[0])
            os.kill(pid, signal.SIGSTOP)
            try:
                tasks: list[asyncio.Task[Any]] = []
                for batch in batches:
                    tasks.append(asyncio.create_task(table.write(batch)))
                    if kind == "reads":
                        tasks.append(asyncio.create_task(table.get_many(batch["id"].to_pylist())))
                    await next_turn()
            finally:
                os.kill(pid, signal.SIGCONT)
            indexes = await asyncio.gather(*tasks)
            assert kind not in ("plain", "alone") or indexes == sorted(indexes)
            assert await table.count_rows() == sum(map(len, batches))

    run(main)


def sockets() -> set[str]:
    found = set()
    for path in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            found.add(str(path.readlink()))
    return {each for each in found if each.startswith("socket:")}


def test_scans_that_were_read_in_part_end_with_their_client(node: tuple[int, str]) -> None:
    with marble.connect(node[1]) as db:
        table = db.create_table("scanned", SCHEMA, ["id"])
        table.write(rows(0, 40_000))
        before = sockets()
        scans = [iter(table.scan()) for _ in range(3)]
        assert all(next(each).num_rows for each in scans)
        theirs = sockets() - before
        assert theirs
    eventually(lambda: not theirs & sockets(), "their sockets to be closed", 20)
    with pytest.raises(marble.UsageError, match="closed"):
        list(scans[0])
