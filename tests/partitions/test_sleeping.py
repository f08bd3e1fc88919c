"""A partition that sleeps gets no ticks: nothing that it is asked for may be left to the next one."""

from __future__ import annotations

from collections.abc import Callable

import pyarrow as pa
from server.cluster import Cluster, eventually

SCHEMA = pa.schema([("id", pa.int64())])
WAIT_S = 10.0


def test_it_writes_the_snapshot_that_it_is_asked_for(make_cluster: Callable[..., Cluster]) -> None:
    server = make_cluster(1).servers[1]
    node = server._started("").node
    with server.database as db:
        table = db.create_table("events", SCHEMA, ["id"], partitions=2)
        table.write(pa.table({"id": range(20)}))
        for group in (table.info.group(0), table.info.group(1)):
            eventually(lambda group=group: node.call(lambda raft: raft.quiesced, group).result(), "sleep")
            # That look was its first turn since the last tick; a busy group may put off what comes in a second one.
            assert node.snapshot(group).result(WAIT_S) == node.machines[group].applied_index
