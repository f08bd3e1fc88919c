"""Partitions into which most is written come to be led by different nodes."""

from __future__ import annotations

import threading
from collections.abc import Callable

import pyarrow as pa
import pytest
from server.cluster import Cluster, eventually

import marble
from marble.node import partition_groups
from marble.placement import loads as partition_loads

SCHEMA = pa.schema([("id", pa.int64()), ("more", pa.string())])
PARTITIONS = 6
WAIT_S = 60.0


@pytest.mark.slow
def test_what_is_written_most_is_spread(make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (partition_groups, partition_loads):
        monkeypatch.setattr(module, "SAMPLE_S", 0.2)
    monkeypatch.setattr(partition_loads, "LOAD_MIN", 256)
    cluster = make_cluster(3)
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()), timeout_s=WAIT_S) as db:
        table = db.create_table("orders", SCHEMA, ["id"], partitions=PARTITIONS)

        def leaders() -> list[int | None]:
            return [place.leader for place in db.partitions("orders")]

        def spread() -> list[int | None] | None:
            found = leaders()
            return found if None not in found and len({*found}) == 3 else None

        led = eventually(spread, "a leader on each node", WAIT_S)
        table.write(pa.record_batch({"id": [*range(200)], "more": ["x"] * 200}, SCHEMA))
        # Six partitions and three nodes: one of them leads two or more, whichever elections came first.
        most = max(set(led), key=led.count)
        busy = [number for number, leader in enumerate(led) if leader == most][:2]
        keys = [table.partition(number).scan(["id"], limit=5).to_table().column("id").to_pylist() for number in busy]
        rows = pa.record_batch({"id": [key for some in keys for key in some], "more": ["x" * 2000] * 10}, SCHEMA)
        stop = threading.Event()

        def write() -> None:
            while not stop.wait(0.01):
                table.write(rows)

        writer = threading.Thread(target=write, name="writer")
        writer.start()
        try:
            eventually(lambda: leaders()[busy[0]] != leaders()[busy[1]], "another leader for one of them", WAIT_S)
        finally:
            stop.set()
            writer.join(WAIT_S)
