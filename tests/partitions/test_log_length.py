"""`marble snapshot` at nodes with partitions: all that they have is in snapshots, and the log is as short as the tables allow."""

from __future__ import annotations

from collections.abc import Callable

import pyarrow as pa
import pytest
from server.cluster import SCHEMA, WAIT_S, Cluster, eventually, rows

import marble
from marble.commands.cli import main
from marble.logstore.log import Log
from marble.lsm import payload
from marble.replica import log_length
from marble.types import EntryKind


@pytest.mark.long
def test_marble_snapshot_covers_partitions_and_shortens_the_log(
    make_cluster: Callable[..., Cluster], capsys: pytest.CaptureFixture[str]
) -> None:
    # Segments are small enough to become superfluous.
    cluster = make_cluster(3, segment_bytes_max=64 * 1024)
    url = "grpc://" + ",".join(cluster.config.endpoints.values())
    with marble.connect(url) as db:
        plain = db.create_table("plain", SCHEMA, ["id"])
        spread = db.create_table("spread", SCHEMA, ["id"], partitions=6)
        for _ in range(40):  # The same rows again and again.
            for table in (plain, spread):
                table.write(rows(0, 300))
        nodes = [server._started("a test").node for server in cluster.servers.values()]
        last = {group: nodes[0].status(group)["last_index"] for group in nodes[0].machines if group != 1}
        assert len(last) == 7
        for node in nodes:
            eventually(lambda node=node: all(node.status(each)["applied_index"] >= last[each] for each in last), "all")
        before = [node.log.nbytes for node in nodes]
        assert main(["snapshot", url]) == 0
        assert capsys.readouterr().out.count("127.0.0.1") == 3
        for node, nbytes in zip(nodes, before, strict=True):
            assert all(node.status(group)["snapshot_index"] >= index for group, index in last.items())
            assert node.log.nbytes < nbytes / 4
        cluster.stop_node(2)
        cluster.start_node(2)
        eventually(lambda: plain.count_rows() == spread.count_rows() == 300, "all rows")


@pytest.mark.slow
def test_partitions_that_have_left_a_node_keep_nothing_of_its_log(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(4)
    url = "grpc://" + ",".join(cluster.config.endpoints.values())
    leaving = next(node for node in cluster.servers if node != cluster.leader())
    log = cluster.servers[leaving]._started("a test").node.log
    with marble.connect(url) as db:
        spread = db.create_table("spread", SCHEMA, ["id"], partitions=8, replicas=3)
        spread.write(rows(0, 300))
        assert len(log.holders(1)) > 2, "it has partitions"
        assert main(["members", url, "--drain", str(leaving)]) == 0
        # What is left are the groups that every node has.
        eventually(lambda: (log.sync(), log.holders(1).keys() <= {0, 1})[1], "an empty log")
        assert spread.count_rows() == 300


@pytest.fixture
def short_logs(make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch) -> Cluster:
    monkeypatch.setattr(log_length, "LOG_BYTES_MIN", 256 * 1024)
    monkeypatch.setattr(log_length, "GROUP_BYTES_MIN", 0)
    return make_cluster(3, segment_bytes_max=64 * 1024, changes_bytes_max=0)


def write_behind_undecided(cluster: Cluster, db: marble.Database, nbytes: int) -> tuple[int, int, Log]:
    """Table ``pair`` loses its follower and takes a row, and another one gets 4 MB. Returns both nodes, and the leader's log."""
    plain = db.create_table("plain", SCHEMA, ["id"])
    pair = db.create_table("pair", SCHEMA, ["id"], partitions=1, replicas=2)
    pair.write(rows(0, 10))
    [place] = db.partitions("pair")
    [follower] = {*place.nodes} - {place.leader}
    backend = cluster.servers[place.leader].backend
    replica = backend.replica_of(pair.info.group(0))
    [info] = replica.tables()
    cluster.stop_node(follower)
    row = pa.record_batch({"id": [10], "name": ["u" * nbytes]}, info.schema)
    replica.propose(EntryKind.WRITE, info.id, payload.encode_rows(row))
    for _ in range(200):
        plain.write({"id": 0, "name": "x" * 20_000})
    return place.leader, follower, backend.node.log


@pytest.mark.slow
@pytest.mark.parametrize("nbytes", [1, 600_000], ids=["a row", "more than the log may have"])
def test_a_partition_without_a_majority_does_not_keep_what_others_write(short_logs: Cluster, nbytes: int) -> None:
    with marble.connect("grpc://" + ",".join(short_logs.config.endpoints.values()), timeout_s=WAIT_S) as db:
        leader, follower, log = write_behind_undecided(short_logs, db, nbytes)
        eventually(lambda: log.nbytes < 2_500_000, "a short log")
        assert log.sealed()[-1][0] < 150, "it is not rewritten over and over"
        group = db.table("pair").info.group(0)
        # A leader that had stepped down by then has refused the row.
        left = log.replay(group, log.first_index(group), log.last_index(group) + 1)
        taken = any(EntryKind.WRITE in batch["kind"].to_pylist() for batch in left)
        short_logs.stop_node(leader)
        for each in (leader, follower):
            short_logs.start_node(each)
        assert db.table("pair").count_rows() == 10 + taken


@pytest.mark.slow
def test_one_that_has_too_much_to_be_rewritten_lets_go_when_it_is_dropped(
    short_logs: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Log, "frame_bytes_max", 0)
    with marble.connect("grpc://" + ",".join(short_logs.config.endpoints.values()), timeout_s=WAIT_S) as db:
        *_, log = write_behind_undecided(short_logs, db, 1)
        db.drop_table("pair")
        eventually(lambda: log.nbytes < 2_500_000, "a short log")
