"""Who follows a table with partitions gets all that was written before it was dropped, and then a `drop` of each."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from server.cluster import PATIENT, SCHEMA, Cluster, eventually, rows

import marble
from marble.errors import UsageError
from marble.model.changes import ChangesRequest
from marble.node import partition_groups
from marble.node.local_replica import LocalReplica
from marble.node.node import Node
from marble.router.subscription import Subscription

PARTITIONS = 3


def told(batches: Iterable[pa.RecordBatch]) -> tuple[list[int], list[int]]:
    """Which ids were written, and which partitions have ended with a `drop`."""
    changes = [change for batch in batches for change in batch.to_pylist()]
    last = {change["_marble_partition"]: change["_marble_operation"] for change in changes}
    written = sorted(change["id"] for change in changes if change["_marble_operation"] == "write")
    return written, sorted(number for number, operation in last.items() if operation == "drop")


def write_and_drop(table: marble.Table, db: marble.Database, nodes: Sequence[Node]) -> None:
    """Return when no node runs its partitions, or has their rows."""
    groups = {table.info.group(number) for number in range(table.partitions)}
    machines = [node.machines[group] for node in nodes for group in groups & node.machines.keys()]
    for first in range(0, 100, 10):
        table.write(rows(first, first + 10))
    db.drop_table(table.name)
    eventually(lambda: all(groups.isdisjoint(node.machines) for node in nodes), "the end of its partitions")
    eventually(lambda: all(machine.is_blank for machine in machines), "machines without tables")


@pytest.fixture(autouse=True)
def _rows_go_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(partition_groups, "SPENT_S", 0.0)


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("dropper", ["itself", "another"])
def test_a_slow_follower_gets_all_beside_a_quick_one(make_cluster: Callable[..., Cluster], dropper: str) -> None:
    cluster = make_cluster(3, **PATIENT)
    url = "grpc://" + ",".join(cluster.config.endpoints.values())
    nodes = [server.backend.node for server in cluster.servers.values()]
    everything = [*range(100)], [*range(PARTITIONS)]
    with marble.connect(url) as db, marble.connect(url) as other, marble.connect(url) as late:
        table = db.create_table("t", SCHEMA, ["id"], partitions=PARTITIONS, replicas=2)
        unused, at_node = late.table("t"), cluster.servers[1].database.table("t")
        with table.changes() as quick, table.changes() as slow, at_node.changes() as embedded:
            position = slow.index
            table.write(rows(0, 1))
            assert told([next(quick)]) == ([0], [])
            write_and_drop(table, db if dropper == "itself" else other, nodes)
            assert told(quick) == everything
            assert told(slow) == told(embedded) == ([0, *range(100)], [*range(PARTITIONS)])
            assert told(table.changes(since=slow.index)) == ([], [])
        # The log of group 0 need not tell of the table any more.
        for node in nodes:
            node.snapshot().result(60)
        eventually(lambda: not any(node.dropped_index(table.info.group(0)) for node in nodes), "copies without it")
        for each in (table, unused, at_node):
            assert told(each.changes(since=position, timeout_s=0)) == ([0, *range(100)], [*range(PARTITIONS)])
            with pytest.raises(UsageError, match="dropped"):
                each.changes()


@pytest.mark.parametrize("end", ["time", "asked"])
def test_so_does_one_without_a_cluster_until_the_time_is_over_or_the_space_is_asked_for(
    tmp_path: Path, end: str
) -> None:
    with marble.open(tmp_path) as db:
        node = db._router.host.catalog.node
        table = db.create_table("t", SCHEMA, ["id"], partitions=PARTITIONS, keep_before=True)
        with table.changes(before=True) as slow:
            position = slow.index
            write_and_drop(table, db, [node])
            assert told(slow) == ([*range(100)], [*range(PARTITIONS)])
        assert told(table.changes(since=position)) == ([*range(100)], [*range(PARTITIONS)])
        if end == "time":
            node._engine.partitions._dropped_ticks = 0
        else:
            node.shorten_log(60)

        def is_refused() -> bool:
            with contextlib.suppress(UsageError):
                told(table.changes(since=position))
                return False
            return True

        eventually(is_refused, "the end of what was kept")


@pytest.mark.parametrize("found", ["running", "ended"])
def test_one_who_begins_while_the_last_changes_go_is_told_of_the_drop_and_not_to_ask_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, found: str
) -> None:
    with marble.open(tmp_path) as db:
        node = db._router.host.catalog.node
        table = db.create_table("t", SCHEMA, ["id"], partitions=1)
        with table.changes() as first:
            position = first.index
        if found == "ended":
            write_and_drop(table, db, [node])

        def begin_late(backend: LocalReplica, request: ChangesRequest, failover: Any) -> Subscription:
            monkeypatch.undo()
            if found == "running":
                write_and_drop(table, db, [node])
            node._engine.partitions._dropped_ticks = 0
            eventually(lambda: node.dropped_machine(backend.group) is None, "the end of what was kept")
            return backend.changes(request, failover)

        monkeypatch.setattr(LocalReplica, "changes", begin_late)
        with pytest.raises(UsageError, match="dropped"):
            table.changes(since=position)


def test_so_does_one_of_tables_that_lie_together(tmp_path: Path) -> None:
    with marble.open(tmp_path) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=PARTITIONS)
        beside = db.create_table("beside", SCHEMA, ["id"], together_with=table)
        with db.changes([table, beside]) as slow:
            position = slow.index
            beside.write(rows(0, 10))
            beside.alter(add={"more": pa.int64()})
            altered = db.table("beside")
            db.drop_table("beside")
            write_and_drop(table, db, [db._router.host.catalog.node])
            steps = [*slow]
        assert told(step["t"] for step in steps if "t" in step) == ([*range(100)], [*range(PARTITIONS)])
        for batches in ((step["beside"] for step in steps if "beside" in step), altered.changes(since=position)):
            assert told(batches) == ([*range(10)], [*range(PARTITIONS)])


def test_rows_that_moved_before_the_drop_are_no_changes(make_cluster: Callable[..., Cluster]) -> None:
    server = make_cluster(1, range_bytes_max=64 << 10).servers[1]
    with marble.connect(f"grpc://{server.endpoint}") as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=2, partition_by=marble.ranges)
        with table.changes() as slow:
            position = slow.index
            table.write(rows(100, 400, "x" * 1000))
            eventually(lambda: len(db.table("t").info.partitioning.ranges.owners) == 2, "a split")
            write_and_drop(table, db, [server.backend.node])
            assert told(slow) == told(table.changes(since=position, snapshot=True)) == ([*range(400)], [0, 1])


@pytest.mark.parametrize("followed", [False, True])
def test_one_snapshot_frees_the_log_of_dropped_partitions(tmp_path: Path, followed: bool) -> None:
    with marble.open(tmp_path, changes_bytes_max=0) as db:
        node = db._router.host.catalog.node
        table = db.create_table("t", SCHEMA, ["id"], partitions=PARTITIONS)
        table.write(rows(0, 50_000))
        if followed:
            table.changes().close()
        write_and_drop(table, db, [node])
        eventually(lambda: node.log.nbytes > 400_000, "the log to hear of what was written")
        node.shorten_log(60)
        assert node.log.nbytes < 100_000
