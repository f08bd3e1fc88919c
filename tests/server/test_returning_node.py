"""A node is back and has yet to apply what it missed: it says so, and nobody waits for it who has a choice."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import pytest
from raft.test_backlog import BACKLOG_MIN
from server.cluster import SCHEMA, WAIT_S, Cluster, eventually, rows

import marble
from marble.client.endpoints import EndpointTracker
from marble.database import Table
from marble.errors import UnavailableError
from marble.replica import driver
from marble.replica.driver import Driver
from marble.replica.jobs import ApplyJob, MachineJob
from marble.web import observer

MISSED = 5 * BACKLOG_MIN
"""The first few may have waited for the node in a queue, and are applied before it hears of the rest."""


class Return(NamedTuple):
    """`node` applies nothing of what it missed until `goes_on` is set; `steps` has the number of entries of each job then."""

    cluster: Cluster
    node: int
    goes_on: threading.Event
    steps: list[int]


@pytest.fixture(params=[None, 1], ids=["whole", "partition"])
def back(
    request: pytest.FixtureRequest, make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch
) -> Return:
    cluster = make_cluster()
    table = cluster.servers[cluster.leader()].database.create_table("t", SCHEMA, ["id"], partitions=request.param)
    node = table.info.partitioning.voters[0][0] if request.param else 1
    table.write(rows(0, 1))
    assert cluster.servers[node].database.table("t").count_rows() == 1
    cluster.stop_node(node)
    table = cluster.servers[cluster.leader()].database.table("t")
    for key in range(MISSED):
        table.write(rows(key, key + 1))
    made, take_apply = Return(cluster, node, threading.Event(), []), Driver.take_apply

    def held_up(self: Driver) -> MachineJob | None:
        if self.raft.id != node or not self.raft.backlog:
            return take_apply(self)
        job = take_apply(self) if made.goes_on.is_set() else None
        if isinstance(job, ApplyJob):
            made.steps.append(job.end - job.first)
        return job

    monkeypatch.setattr(Driver, "take_apply", held_up)
    monkeypatch.setattr(observer, "CAUGHT_UP_LOOKS", 1000)
    server = cluster.start_node(node)
    eventually(lambda: server.get_cluster_status()["unapplied"] >= BACKLOG_MIN, "its backlog")
    return made


@pytest.mark.slow(sample=1)
def test_it_is_ready_when_it_has_caught_up_step_by_step(back: Return, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(driver, "BACKLOG_STEP", 7)
    health = back.cluster.servers[back.node].get_health_details
    eventually(lambda: "catches up after its start" in health()["apply"].detail, "its health to tell")
    assert not health()["apply"].healthy
    back.goes_on.set()
    eventually(lambda: health()["apply"].healthy, "it to catch up")
    assert max(back.steps) == 7


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize(
    "read", [Table.count_rows, lambda table: table.scan().to_table().num_rows], ids=["count", "scan"]
)
def test_a_new_client_reads_at_the_others(
    back: Return, read: Callable[[Table], int], monkeypatch: pytest.MonkeyPatch
) -> None:
    endpoints, node = back.cluster.config.endpoints, back.cluster.servers[back.node].backend.node
    confirm, behind = node.confirm_quickly, []

    def watched(group: int, lease: bool) -> bool:
        behind.append(node.requests(group).driver.raft.backlog)
        return confirm(group, lease)

    monkeypatch.setattr(node, "confirm_quickly", watched)
    monkeypatch.setattr(EndpointTracker, "refused", lambda *_: None)  # So that each call comes there first.
    url = "grpc://" + ",".join(dict.fromkeys([endpoints[back.node], *endpoints.values()]))
    with marble.connect(url, timeout_s=WAIT_S) as db:
        assert read(db.table("t")) == MISSED
    assert not any(behind)


@pytest.mark.slow
def test_its_own_process_waits_for_it_once_and_then_reads_at_the_others(
    back: Return, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = back.cluster.servers[back.node]
    db, node = server.database, server.backend.node
    assert db.table("t").count_rows() == MISSED
    confirm, behind = node.confirm_each, []

    def watched(groups: Sequence[int], lease: bool) -> Mapping[int, int]:
        behind.extend(map(node.is_behind, groups))
        return confirm(groups, lease)

    monkeypatch.setattr(node, "confirm_each", watched)
    db.create_table("own", SCHEMA, ["id"], replicated=False).write(rows(0, 1))
    db.create_table("new", SCHEMA, ["id"]).write(rows(0, 2))
    assert {each.name: db.table(each.name).count_rows() for each in db.tables()} == {"new": 2, "own": 1, "t": MISSED}
    table = db.table("t")
    assert table.get(MISSED - 1) == rows(MISSED - 1, MISSED).to_pylist()[0]
    assert table.get_many([0, MISSED - 1])["id"].to_pylist() == [0, MISSED - 1]
    assert table.scan().to_table().num_rows == db.sql("SELECT id FROM t").num_rows == MISSED
    with db.table("new").changes() as changes:
        db.table("new").write(rows(2, 3))
        assert next(changes)["id"].to_pylist() == [2]
    with db.lease("a", ttl_s=600), pytest.raises(marble.UnavailableError, match="held by another"):
        db.lease("a", timeout_s=1).__enter__()
    eventually(lambda: db.table("new").get(1, consistency="local"), "a replica to have the row")
    assert not any(behind)
    back.goes_on.set()
    eventually(lambda: not server.get_cluster_status()["unapplied"], "it to catch up")
    behind.clear()
    assert table.count_rows() == MISSED
    assert behind, "it is read again"


@pytest.mark.parametrize("back", [None], indirect=True)
def test_a_transfer_to_it_is_put_off(back: Return) -> None:
    leader = back.cluster.servers[back.cluster.leader()]
    follower = leader.backend.node.requests()._follower
    eventually(lambda: follower(back.node).backlog, "the leader to hear of it")
    with pytest.raises(UnavailableError, match=r"still leads: try again when it has applied \d+ more entries"):
        leader.transfer_leadership(back.node)
    back.goes_on.set()
    eventually(lambda: not follower(back.node).backlog, "it to catch up")
    leader.transfer_leadership(back.node)
    assert back.cluster.leader() == back.node
