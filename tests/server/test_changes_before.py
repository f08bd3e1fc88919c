"""Changes that say what was there before, from afar: over every node, over its end, and with partitions that move."""

from __future__ import annotations

import time
from collections.abc import Callable
from random import Random
from typing import Any

import pyarrow as pa
import pytest
from node.changes import Ledger
from server.cluster import WAIT_S, Cluster, eventually
from server.ranged import SCHEMA as RANGED
from server.ranged import ranges

import marble
from marble.database import Database, Table
from marble.errors import UsageError
from marble.model.changes import BEFORE

SCHEMA = pa.schema([("id", pa.int64()), ("n", pa.int64())])


def some(random: Random, keys: int = 20) -> pa.RecordBatch:
    ids = [random.randrange(keys) for _ in range(random.randrange(1, 5))]
    return pa.record_batch([ids, [random.randrange(100) for _ in ids]], schema=SCHEMA)


def disturb(table: Table, random: Random, times: int) -> None:
    for _ in range(times):
        match random.randrange(5):
            case 0:
                table.delete([random.randrange(20)])
            case 1:
                table.delete_range(between=(random.randrange(20), random.randrange(10, 30)))
            case _:
                table.write(some(random))


def follow(table: Table, ledger: Ledger, since: Any) -> Any:
    with table.changes(since, timeout_s=0, before=True) as changes:
        for batch in changes:
            ledger.take(batch)
    return changes.index


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("division", [{}, {"partitions": 3}])
def test_a_total_is_kept_by_taking_back_what_was_there(db: Database, division: dict[str, Any]) -> None:
    name, random, ledger = f"kept{len(division)}", Random(3), Ledger("n")
    if any(each.name == name for each in db.tables()):
        db.drop_table(name)
    table = db.create_table(name, SCHEMA, ["id"], keep_before=True, **division)
    since: Any = dict.fromkeys(range(3), 0) if division else table.write(some(random)) - 1
    for turn in range(5):
        disturb(table, random, 15)
        if turn == 2 and not division:
            table.alter(add={"more": pa.int64()})
            disturb(table, random, 5)
        since = follow(table, ledger, since)
        ledger.check(table)


@pytest.mark.slow
def test_every_node_says_the_same_also_one_that_came_later(make_cluster: Callable[..., Cluster]) -> None:
    cluster, random = make_cluster(snapshot_distance=30, changes_bytes_max=2**20), Random(1)
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()), timeout_s=WAIT_S) as db:
        table = db.create_table("t", SCHEMA, ["id"], keep_before=True)
        ledger, since = Ledger("n"), 0
        for node in (1, 2, 3):
            disturb(table, random, 20)
            cluster.stop_node(node)
            disturb(table, random, 20)
            cluster.start_node(node)
            since = follow(table, ledger, since)
            ledger.check(table)
        last = table.write(some(random))
        found = []
        for server in cluster.servers.values():
            own = server.database.table("t").changes(last - 25, until=last, before=True)
            found.append([row for batch in own for row in batch.to_pylist()])
        assert found[0] == found[1] == found[2]
        assert any(row[BEFORE] for row in found[0])


@pytest.mark.slow
def test_a_node_that_came_by_a_snapshot_says_the_same_from_there_on(make_cluster: Callable[..., Cluster]) -> None:
    cluster, random = make_cluster(snapshot_distance=40, changes_bytes_max=40_000), Random(4)
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()), timeout_s=WAIT_S) as db:
        table = db.create_table("t", SCHEMA, ["id"], keep_before=True)
        disturb(table, random, 200)
        leader = cluster.servers[cluster.leader()]
        cluster.join_node(9)
        leader.add_node(9, cluster.joined[9], learner=True)
        disturb(table, random, 5)
        ledger, since = Ledger("n"), table.write(some(random))
        eventually(lambda: cluster.servers[9].database.status()["applied_index"] >= since, "the new node", WAIT_S)
        own = cluster.servers[9].database.table("t")
        with pytest.raises(UsageError, match="are not kept any more"):
            own.changes(since - 60, before=True)
        with own.changes(snapshot=True, timeout_s=0, before=True) as changes:
            for batch in changes:
                ledger.take(batch)
        begun = changes.index
        disturb(table, random, 60)
        follow(own, ledger, begun)
        ledger.check(own)
        last = table.write(some(random))
        found = [
            [row for batch in each.changes(begun, until=last, before=True) for row in batch.to_pylist()]
            for each in (own, table)
        ]
        assert found[0] == found[1] != []


@pytest.mark.long
def test_a_range_that_splits_takes_what_was_there_along(make_cluster: Callable[..., Cluster]) -> None:
    cluster, random = make_cluster(3, range_bytes_max=16 * 1024, changes_bytes_max=2**24), Random(2)
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()), timeout_s=WAIT_S) as db:
        table = db.create_table("events", RANGED, ["id"], partition_by=marble.ranges, partitions=6, keep_before=True)
        ledger, since, turn = Ledger("n"), dict.fromkeys(range(6), 0), 0
        deadline = time.monotonic() + WAIT_S
        while len(ranges(db).owners) < 4 and time.monotonic() < deadline:
            turn += 1
            ids = [random.randrange(2000) for _ in range(20)]
            batch = pa.record_batch([ids, [turn] * 20, ["x" * 60] * 20], schema=RANGED)
            table.write(batch)
            if turn % 20 == 0:
                since = follow(table, ledger, since)
        assert len(ranges(db).owners) >= 4
        table.write(batch)
        since = follow(table, ledger, since)
        ledger.check(table)
