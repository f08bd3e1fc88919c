"""A callback of a write may write, also while so much is under way that others wait for room."""

from __future__ import annotations

import queue
import threading
from concurrent.futures import Future

import pyarrow as pa
import pytest
from server.cluster import WAIT_S, Cluster

import marble

SUMS = pa.schema([("id", pa.int64()), ("sum", pa.int64())])
FLOOD = 6000


@pytest.mark.parametrize("partitions", [None, 2])
@pytest.mark.parametrize("writer", ["client", "follower"])
def test_a_callback_writes_while_there_is_no_room(shared: Cluster, writer: str, partitions: int | None) -> None:
    url = "grpc://" + ",".join(shared.config.endpoints.values())
    with marble.connect(url) if writer == "client" else shared.servers[shared.follower()].database as db:
        table = db.create_table(
            f"sums_{writer}_{partitions}", SUMS, ["id"], merge={"sum": "sum"}, partitions=partitions
        )
        one = pa.record_batch([[1], [1]], schema=SUMS)
        table.write(one)
        caller, full = threading.current_thread(), threading.Event()
        later: queue.SimpleQueue[Future[int] | Exception] = queue.SimpleQueue()

        def write_more(_: Future[int]) -> None:
            if threading.current_thread() is not caller:
                full.wait(0.5)  # No answer is told meanwhile.
            try:
                for _ in range(100):
                    sent = table.write_async(one)
                later.put(sent)
            except Exception as error:
                later.put(error)

        table.write_async(one).add_done_callback(write_more)
        flood = [table.write_async(one) for _ in range(FLOOD)]
        last = later.get(timeout=WAIT_S)
        assert isinstance(last, Future), last
        assert all(each.result(WAIT_S) for each in (*flood, last))
        assert table.get(1) == {"id": 1, "sum": FLOOD + 102}
