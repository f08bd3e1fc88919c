"""While many partitions have much to apply, nobody waits for more of it than is his own."""

from __future__ import annotations

import threading
from collections.abc import Callable

import pyarrow as pa
import pytest
from server.cluster import Cluster, eventually

import marble
from marble.node.pending_requests import PendingRequests
from marble.replica.jobs import ApplyJob

SCHEMA = pa.schema([("id", pa.int64())])
PARTITIONS = 24
WAIT_S = 60.0


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("wanted", ["a partition", "the catalog"])
def test_what_somebody_waits_for_is_applied_first(
    wanted: str, make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = make_cluster(1)
    node = cluster.servers[1]._started("").node
    applier, go, order = node._engine._applier, threading.Event(), []
    run = ApplyJob.run

    def held(job: ApplyJob) -> None:
        assert go.wait(WAIT_S)
        order.append(job.group)
        run(job)

    with marble.connect(f"grpc://{cluster.config.endpoints[1]}") as db:
        table = db.create_table("events", SCHEMA, ["id"], partitions=PARTITIONS)
        plain = db.create_table("plain", SCHEMA, ["id"])
        rows = pa.table({"id": range(1000)})
        table.write(rows), plain.write(rows)
        assert (table.count_rows(), plain.count_rows()) == (1000, 1000)
        monkeypatch.setattr(type(applier), "quick", False)
        monkeypatch.setattr(ApplyJob, "run", held)
        # As at a follower, where no writer waits.
        monkeypatch.setattr(PendingRequests, "owes", property(lambda requests: requests.pending.any))
        large = pa.table({"id": range(50_000 * PARTITIONS)})  # Too much for the committing thread to apply.
        try:
            table.write_async(large)
            eventually(lambda: applier.outstanding >= PARTITIONS, "a backlog")
            if wanted == "the catalog":
                group = 0
                # This thread's write would wait for its earlier one.
                threading.Thread(target=plain.write_async, args=(large.slice(0, 50_000),)).start()
                eventually(lambda: applier.outstanding > PARTITIONS, "its job")
            else:
                group = next(reversed(applier._others)).group
            applied = node.applying(group, node.machines[group].applied_index + 1)
            for _ in range(2):
                node.status()  # A whole turn of the engine lies between the two.
        finally:
            go.set()
        applied.result(WAIT_S)
    assert order.index(group) == 1
