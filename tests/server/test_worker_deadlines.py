"""``timeout_s`` of a worker holds at its own node, too."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack

import pyarrow as pa
import pytest
from server.cluster import SCHEMA, free_endpoints, rows

import marble
from marble.errors import OutcomeUnknownError, UnavailableError
from marble.node import local_replica
from marble.node.pending_requests import PendingRequests
from marble.raft.core import Raft

TIMEOUT_S = 3.0
DEADLINE_S = 60.0


@pytest.fixture
def workers(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> Iterator[list[marble.Database]]:
    """Three, of which the first leads. Their nodes give nothing up by themselves."""
    config = marble.RaftClusterConfig("timed", free_endpoints(3), election_timeout_ms=1000, heartbeat_interval_ms=100)
    directory = tmp_path_factory.mktemp("workers")
    with ExitStack() as stack:
        three = [stack.enter_context(marble.serve(config, directory, timeout_s=TIMEOUT_S)) for _ in range(3)]
        with marble.connect("grpc://" + ",".join(config.endpoints.values())) as patient:
            patient.create_table("t", SCHEMA, ["id"]).write(rows(0, 1))
            monkeypatch.setattr(PendingRequests, "tick", lambda self, now: False)
            monkeypatch.setattr(local_replica, "ANSWER_MARGIN_S", 2 * DEADLINE_S)
            monkeypatch.setattr(Raft, "tick", lambda *_: None)
            leader = three.pop(patient.status()["leader_id"] - 1)
        yield [leader, *three]
        monkeypatch.undo()


@pytest.mark.slow
def test_calls_of_a_leader_without_a_majority_end(workers: list[marble.Database]) -> None:
    db, *others = workers
    table = db.table("t")
    table.write(rows(0, 1))
    for other in others:
        other.close()

    def transact() -> None:
        with db.transaction() as t:
            t.require(table, 0)
            t.write(table, rows(1, 2))

    def lease() -> None:
        with db.lease("one", ttl_s=600):
            pass

    first: list[Callable[[], object]] = [
        transact,
        lease,
        lambda: table.write(rows(2, 3)),
        lambda: table.delete_range(between=(7, 8)),
    ]
    streams = [lambda: table.write_async(rows(3, 4)).result(), lambda: table.write(pa.Table.from_batches([rows(4, 5)]))]
    reads = [lambda: table.get(0), table.count_rows, lambda: db.table("t")]
    threads = ThreadPoolExecutor(8)
    try:
        # A write that still waits behind unanswered ones has done nothing.
        for calls, error in (
            (first, OutcomeUnknownError | UnavailableError),
            (streams, OutcomeUnknownError | UnavailableError),
            (reads, UnavailableError),
        ):
            for call in [*map(threads.submit, calls)]:
                assert isinstance(call.exception(DEADLINE_S), error)
    finally:
        db.close()
        threads.shutdown()


@pytest.mark.slow
def test_others_answer_a_read_that_the_own_node_does_not(
    workers: list[marble.Database], monkeypatch: pytest.MonkeyPatch
) -> None:
    db = workers[1]
    table, own = db.table("t"), db._router.host.catalog.node  # type: ignore[attr-defined]
    monkeypatch.setattr(own, "confirm_each", lambda *_: {})
    never: Future[int] = Future()
    monkeypatch.setattr(own, "read_index", lambda *_, **__: never)
    with ThreadPoolExecutor(1) as thread:
        try:
            assert thread.submit(table.count_rows).result(DEADLINE_S) == 1
        finally:
            never.set_result(0)
