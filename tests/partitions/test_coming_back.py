"""A partition comes back to a node that has left it, and has kept its log but not its files."""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from server.cluster import SCHEMA, WAIT_S, Cluster, eventually, rows

import marble
from marble.node import partition_groups
from marble.replica.repair import Repair
from marble.replica.snapshot_transfer import SnapshotTransfer

ROWS = 20_000
"""More than a snapshot has in itself."""

TIME_S = 6.0
"""In which the lead is handed over, and who had it leaves."""


@pytest.mark.long
@pytest.mark.parametrize("restarts", [False, True], ids=["", "restarts"])
def test_the_only_copy_stays_until_its_files_are_fetched(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch, restarts: bool
) -> None:
    monkeypatch.setattr(partition_groups, "SILENT_TICKS", 1 << 30)  # It is still a member when it comes back.
    cluster = make_cluster(3, heartbeat_interval_ms=50)
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()), timeout_s=WAIT_S) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=1, replicas=1)
        table.write(rows(0, ROWS))
        group, [first] = table.info.group(0), db.partitions("t")[0].nodes
        other = first % 3 + 1

        def node(number: int) -> Any:
            return cluster.servers[number]._started("a test").node

        def has_files(number: int) -> bool:
            return any((cluster.directory / str(number) / "tables").glob(f"{group:08x}-*.arrow"))

        node(first).snapshot(group).result(WAIT_S)
        assert has_files(first)
        cluster.servers[other].database.partitions("t", prefer=[0])
        eventually(lambda: has_files(other) and not has_files(first), "the move")

        fetches, fetch = threading.Event(), Repair._fetch_damaged
        monkeypatch.setattr(Repair, "_fetch_damaged", lambda *given: fetches.is_set() and fetch(*given))
        cluster.servers[first].database.partitions("t", prefer=[0])
        eventually(lambda: first in node(other).requests(group).members.voters, "its vote")
        if restarts:
            cluster.stop_node(first)
            cluster.start_node(first)
        fetches.wait(TIME_S)
        assert has_files(other)
        if not restarts:  # Else it may lead, and others know no better who has the files.
            with marble.connect(f"grpc://{cluster.servers[first].endpoint}") as anew:
                for asked in (anew, cluster.servers[first].database):
                    assert asked.table("t").get(7) == {"id": 7, "name": "x7"}
                    assert asked.table("t").scan().count_rows() == ROWS
        fetches.set()
        eventually(lambda: has_files(first) and not has_files(other), "the move back")
        assert table.scan().count_rows() == ROWS


@pytest.mark.long
@pytest.mark.parametrize("purges", [False, True], ids=["", "the log is purged"])
def test_writes_go_on_while_a_node_that_was_removed_fetches_its_files(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch, purges: bool
) -> None:
    # To notice that it has stopped takes longer than to fall asleep.
    short_log = {"snapshot_distance": 20, "changes_bytes_max": 0} if purges else {}
    cluster = make_cluster(3, heartbeat_interval_ms=50, election_timeout_ms=1500, **short_log)
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()), timeout_s=WAIT_S) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=1, replicas=1)
        table.write(rows(0, ROWS))
        group, [first] = table.info.group(0), db.partitions("t")[0].nodes
        other = first % 3 + 1

        def members() -> Any:
            requests = cluster.servers[other]._started("a test").node.requests
            return requests(group).members

        cluster.servers[first]._started("a test").node.snapshot(group).result(WAIT_S)
        cluster.servers[other].database.partitions("t", prefer=[0])
        eventually(lambda: any((cluster.directory / str(other) / "tables").glob(f"{group:08x}-*.arrow")), "the move")
        eventually(lambda: list(members().all) == [other], "its removal")

        fetches, fetch = threading.Event(), Repair._fetch_damaged
        monkeypatch.setattr(Repair, "_fetch_damaged", lambda *given: fetches.is_set() and fetch(*given))
        offered = SnapshotTransfer.offered
        monkeypatch.setattr(SnapshotTransfer, "offered", lambda *given: offered(*given) if fetches.is_set() else None)
        cluster.servers[first].database.partitions("t", prefer=[0])
        eventually(lambda: first in members().all, "its return")
        if purges:
            log = cluster.servers[other].backend.node.requests(group).driver.raft.log
            taken_in = log.last_index
            eventually(lambda: table.write(rows(0, 1)) and log.first_index > taken_in, "the purge")
        fetches.wait(TIME_S / 3)
        assert first not in members().voters
        assert cluster.servers[first].get_health_details()["storage"].healthy, "nothing is wrong with its disk"
        table.write(rows(ROWS, ROWS + 1))
        fetches.set()
        eventually(lambda: first in members().voters, "its vote")
        assert table.scan().count_rows() == ROWS + 1


def test_a_node_tells_of_the_files_that_a_partition_lacks(tmp_path: Path) -> None:
    with marble.open(tmp_path, snapshot_distance=1) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=1)
        table.write(rows(0, ROWS))
        db._router.host.catalog.node.snapshot(table.info.group(0)).result(WAIT_S)
        assert db.status()["damaged_files"] == 0
    file = max((tmp_path / "tables").glob("*.arrow"), key=lambda each: each.stat().st_size)
    with file.open("r+b") as opened:
        opened.seek(file.stat().st_size // 2)
        opened.write(b"damage" * 100)
    with marble.open(tmp_path) as db:
        with pytest.raises(marble.CorruptionError):
            db.table("t").scan().to_table()
        assert db.status()["damaged_files"] == 1
