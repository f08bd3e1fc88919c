"""Ranges of keys split while a node is away, and what survivors have of them fits together."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from server.cluster import Cluster, eventually
from server.ranged import SCHEMA, WAIT_S, ranges, some_rows

import marble
from marble.backup import survivors
from marble.backup.operations import restore
from marble.commands.cli import main
from marble.model.joint_changes import JointStep, StepKind
from marble.model.requests import TableChange
from marble.router.two_phase import GroupPart
from marble.types import EntryKind

KEYS = [*range(400)]


def url_of(cluster: Cluster) -> str:
    return "grpc://" + ",".join(cluster.config.endpoints.values())


@pytest.mark.long
@pytest.mark.parametrize(("away", "is_planned"), [(0, True), (1, True), (0, False)])
def test_a_split_ends_though_its_target_cannot_get_to_a_node_of_the_source(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch, away: int, is_planned: bool
) -> None:
    if is_planned:  # As by a leader of an earlier version.
        monkeypatch.setattr("marble.placement.plan._beside", lambda source, *_: source)
    cluster = make_cluster(5, election_timeout_ms=2000, range_bytes_max=16 * 1024)
    with marble.connect(url_of(cluster), timeout_s=WAIT_S) as db:
        table = db.create_table("events", SCHEMA, ["id"], partition_by=marble.ranges, partitions=2)
        table.write(some_rows([0], 0))
        source, target = table.info.partitioning.voters
        cluster.stop_node(gone := [node for node in source if node not in target][away])
        eventually(lambda: all(each.backend.node.misses(gone) for each in cluster.servers.values()), "its end")
        table.write(some_rows(KEYS, 1))
        eventually(lambda: len(ranges(db).starts) == 2, "the end of the split", WAIT_S)
        assert table.scan().to_table()["id"].to_pylist() == KEYS


@pytest.mark.long
@pytest.mark.parametrize("stale", ["without partitions", "partition 0", "partition 1"])
def test_a_copy_from_before_a_split_goes_with_others_from_after_it(
    make_cluster: Callable[..., Cluster],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    stale: str,
) -> None:
    cluster = make_cluster(3, range_bytes_max=16 * 1024, snapshot_distance=10)
    with marble.connect(url_of(cluster), timeout_s=WAIT_S) as db:
        table = db.create_table("events", SCHEMA, ["id"], partition_by=marble.ranges, partitions=2)
        first = db.create_table("first", SCHEMA, ["id"], partitions=1)
        db.create_table("second", SCHEMA, ["id"], together_with=first).write(some_rows([0], 0))
        for key in KEYS[::20]:
            table.write(some_rows([key], 0))
        part = table.partition(0)._route
        held = TableChange(EntryKind.WRITE, part.table, some_rows([1], 0))
        index = db._router.run(
            GroupPart(part.group, None, [held]).step(JointStep(StepKind.HOLD, 7, first.info.group(0)))
        )
        machines = cluster.servers[3].backend.node.machines
        eventually(lambda: machines[table.info.group(0)].applied_index >= index, "the rows at node 3")
        eventually(lambda: machines[table.info.group(1)].tables(), "the empty partition")
        cluster.stop_node(3)
        table.write(some_rows(KEYS, 1))
        eventually(lambda: len(ranges(db).starts) == 2, "the end of the split", WAIT_S)
        cut = table.partition(0).count_rows()
    for node in (1, 2):
        cluster.stop_node(node)
    # They are to be no majority, as two of five would be.
    monkeypatch.setattr("marble.raft.core.Raft.step", lambda *_: None)
    for node in (1, 3):
        cluster.start_node(node)

    def remains_of(name: str, copies: list[survivors.Copy]) -> survivors.Remains:
        return survivors.remains_of(name, [copy for copy in copies if (copy.node == 3) == (stale in name)])

    monkeypatch.setattr("marble.commands.survivors.remains_of", remains_of)
    command = ["backup", url_of(cluster), str(tmp_path / "saved"), "--survivors"]
    if stale == "partition 1":
        assert main(command) == 2
        assert "no node that answers has a copy of partition 1 of table 'events'" in capsys.readouterr().err
        command.append("--without-lost")
    assert main(command) == 0
    told = capsys.readouterr().out
    assert "partition 0 of table 'first' and 'second'" in told
    assert ("everything" in told) == (stale == "partition 1")
    cluster.stop()
    monkeypatch.undo()

    restore(tmp_path / "saved", tmp_path / "new", "embedded")
    left = {"partition 0": KEYS[:cut:20] + KEYS[cut:], "partition 1": KEYS[:cut]}.get(stale, KEYS)
    with marble.open(tmp_path / "new") as db:
        eventually(lambda: len(ranges(db).starts) == 2, "both ranges", WAIT_S)
        table = db.table("events")
        assert table.scan().to_table()["id"].to_pylist() == left
        assert sum(table.partition(number).count_rows() for number in range(2)) == len(left)
        table.write(some_rows(KEYS, 2))
        assert table.scan().to_table()["n"].to_pylist() == [2] * len(KEYS)
