"""Members, leadership and snapshots over real nodes: a cluster that changes under its clients."""

from __future__ import annotations

import contextlib
import dataclasses
import shutil
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.flight as flight
import pytest
from server.cluster import SCHEMA, WAIT_S, Cluster, Writer, eventually, free_endpoints, refused, rows

import marble
from marble.client import watchdog
from marble.client.admin import ClusterAdmin
from marble.commands.cli import main
from marble.errors import NotLeaderError, UnavailableError, UsageError
from marble.node.local import open as marble_open
from marble.server import actions as actions_module
from marble.server.membership import check_endpoints
from marble.server.server import create_raft_server
from marble.transport.wire.errors import from_flight_error
from marble.types import Change, ChangeKind, Members, Role, Transition

MakeCluster = Callable[..., Cluster]


def admin(cluster: Cluster) -> ClusterAdmin:
    return ClusterAdmin("grpc://" + ",".join(cluster.config.endpoints.values()), timeout_s=WAIT_S)


class Load(Writer):
    """A client of its own that writes all the time."""

    def __init__(self, cluster: Cluster) -> None:
        self._database = marble.connect(cluster.url, timeout_s=WAIT_S)
        super().__init__(self._database.table("t"))

    def __exit__(self, *error: object) -> None:
        with self._database:
            super().__exit__(*error)

    def knows(self, endpoints: Collection[str]) -> bool:
        """Whether the client has learnt of all these nodes."""
        return set(endpoints) <= set(self._database._router.cluster._tracker.learnt)


def settled(cluster: Cluster, voters: Sequence[int], learners: tuple[int, ...] = ()) -> None:
    """Wait until each of these members that runs knows them."""
    wanted = Members(tuple(voters), learners=learners)
    for node in {*voters, *learners} & set(cluster.servers):
        server = cluster.servers[node]
        try:
            eventually(lambda server=server: server.get_members() == wanted, f"node {node} to know {wanted}")
        except AssertionError:
            cluster.print_state()
            raise


def same_everywhere(cluster: Cluster, count: int) -> None:
    for node, server in cluster.servers.items():
        table = eventually(lambda server=server: _table(server), f"the table at node {node}")
        eventually(lambda table=table: table.count_rows(consistency="local") == count, f"{count} rows at node {node}")


def _table(server: Any) -> Any:
    with contextlib.suppress(UsageError, UnavailableError):
        return server.database.table("t")
    return None


@pytest.mark.slow
def test_a_cluster_grows_to_five_and_shrinks_to_two_under_load(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watchdog, "REFRESH_S", 0.1)
    cluster = make_cluster()
    cluster.create_table("t")
    with admin(cluster) as operator, Load(cluster) as load:
        for node in (4, 5):
            cluster.join_node(node)
        operator.change_membership([Change(ChangeKind.ADD_VOTER, 4), Change(ChangeKind.ADD_VOTER, 5)], cluster.joined)
        settled(cluster, [1, 2, 3, 4, 5])
        load.wait_for_more()
        found = operator.members()
        assert found.members == Members((1, 2, 3, 4, 5))
        assert found.endpoints == {**cluster.config.endpoints, **cluster.joined}
        operator.change_membership([Change(ChangeKind.REMOVE, 1), Change(ChangeKind.REMOVE, 2)])
        operator.change_membership([Change(ChangeKind.REMOVE, 3)])
        settled(cluster, [4, 5])
        eventually(lambda: load.knows(cluster.joined.values()), "the client to learn of the new nodes")
        for node in (1, 2, 3):
            cluster.stop_node(node)
        load.wait_for_more()
    same_everywhere(cluster, load.written)


def test_who_only_looked_for_tables_finds_them_and_their_partitions_when_its_first_node_has_gone(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watchdog, "REFRESH_S", 0.1)
    cluster = make_cluster()
    spread = cluster.servers[cluster.leader()].database.create_table("spread", SCHEMA, ["id"], partitions=2)
    spread.write(rows(0, 10))
    with marble.connect(f"grpc://{cluster.config.endpoints[1]}", timeout_s=WAIT_S) as db:
        db.table("spread")
        eventually(lambda: len(db._router.cluster._tracker.candidates()) == 3, "the client to learn of the other nodes")
        cluster.stop_node(1)
        assert db.table("spread").count_rows() == 10


def test_nodes_of_which_only_partitions_have_told_serve_the_whole_client(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watchdog, "REFRESH_S", 10 * WAIT_S)
    cluster = make_cluster()
    cluster.servers[cluster.leader()].database.create_table("spread", SCHEMA, ["id"], partitions=2)
    with marble.connect(f"grpc://{cluster.config.endpoints[1]}", timeout_s=WAIT_S) as db:
        db.table("spread").write(rows(0, 10))
        db._router.cluster._tracker.learn_all([])  # As if the others had joined since it last asked.
        db._router.cluster._tracker.leader = None
        cluster.stop_node(1)
        assert [info.name for info in db.tables()] == ["spread"]


def test_a_node_is_replaced_by_an_empty_one(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    cluster.create_table("t")
    cluster.put(1, ["t"], [rows(0, 100)])
    lost = cluster.follower()
    cluster.stop_node(lost)
    shutil.rmtree(cluster.directory / str(lost))
    cluster.join_node(4)
    with admin(cluster) as operator:
        operator.change_membership([Change(ChangeKind.ADD_VOTER, 4), Change(ChangeKind.REMOVE, lost)], cluster.joined)
        staying = sorted({1, 2, 3, 4} - {lost})
        settled(cluster, staying)
        assert operator.members().parts == dict.fromkeys(staying, "voter")
    same_everywhere(cluster, 100)
    # The new one counts: without it and with one of the others gone there is no majority.
    cluster.stop_node(next(node for node in staying if node not in (4, cluster.leader())))
    (ack,) = cluster.put(4, ["t"], [rows(100, 101)])
    assert ack.error_code is None


def test_a_learner_follows_and_is_promoted(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    cluster.create_table("t")
    cluster.put(1, ["t"], [rows(0, 10)])
    leader = cluster.servers[cluster.leader()]
    cluster.join_node(9)
    eventually(lambda: _accepted(lambda: leader.add_node(9, cluster.joined[9], learner=True)), "the learner")
    settled(cluster, [1, 2, 3], (9,))
    same_everywhere(cluster, 10)
    with pytest.raises(UsageError):
        leader.transfer_leadership(9)
    eventually(lambda: _accepted(lambda: leader.change_membership([Change(ChangeKind.ADD_VOTER, 9)])), "promotion")
    settled(cluster, [1, 2, 3, 9])


def test_who_follows_changes_leaves_a_node_that_was_drained_and_removed(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a vote it never stands for election, which is how others find out that nobody leads them."""
    monkeypatch.setattr("marble.server.change_streams.LEADERLESS_S", 0.2)
    cluster = make_cluster(5)
    leader = cluster.leader()
    first, second = [node for node in cluster.servers if node != leader][:2]
    url = f"grpc://{cluster.config.endpoints[leader]}"
    with marble.connect(url) as db, marble.connect(f"grpc://{cluster.config.endpoints[first]},{url[7:]}") as other:
        table = db.create_table("t", SCHEMA, ["id"])
        with other.table("t").changes(until=2**40, timeout_s=WAIT_S) as changes:
            words = [f"--{what}={node}" for what in ("drain", "remove") for node in (first, second)]
            assert main(["members", url, *words]) == 0
            assert not {first, second} & {*cluster.servers[leader].get_members().all}
            eventually(lambda: cluster.servers[first].get_leader_endpoint() is None, "that it misses its leader")
            table.write(rows(0, 1))
            assert next(changes).num_rows == 1


def test_a_program_hears_that_its_own_node_was_removed(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    removed = cluster.leader()  # A follower may not be told.
    table = cluster.servers[removed].database.create_table("t", SCHEMA, ["id"])
    why = f"node {removed} is no member"
    with ThreadPoolExecutor(1) as pool, table.changes() as changes:
        waiting = pool.submit(next, changes)
        cluster.servers[removed].remove_node(removed)
        with pytest.raises(UnavailableError, match=why):
            waiting.result(WAIT_S)
    with pytest.raises(UnavailableError, match=why):
        table.get(1)


def test_a_removed_node_that_runs_on_keeps_no_client_from_the_others(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    removed = cluster.follower()
    left, *others = (
        f"grpc://{cluster.config.endpoints[node]}" for node in [removed, *cluster.servers.keys() - {removed}]
    )
    with marble.connect(others[0], timeout_s=10) as db, marble.connect(others[1]) as other:
        table = db.create_table("t", SCHEMA, ["id"], partitions=2)
        table.write(rows(0, 20))
        assert main(["members", others[0], f"--drain={removed}", f"--remove={removed}"]) == 0
        with marble.connect(left, timeout_s=WAIT_S) as late:
            assert [each.name for each in late.tables()] == ["t"]
        other.drop_table("t")
        for node in cluster.servers.keys() - {removed}:
            eventually(lambda node=node: cluster.servers[node].get_cluster_status()["partitions"] == 0, "their end")
        with pytest.raises(UsageError, match="has been dropped"):
            table.write(rows(0, 20))


def test_a_removed_node_that_asks_for_votes_is_not_taken_for_a_partition_that_cannot_move(
    lonely: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    group = lonely.servers[1].database.create_table("t", SCHEMA, ["id"], partitions=1).info.group(0)
    node = lonely.servers[1].backend.node
    driver = node.requests(group).driver
    node.call(lambda raft: (raft.wake(), driver.strangers.add(9)), group).result(WAIT_S)
    eventually(lambda: not node.call(lambda raft: raft.wake() or driver.strangers, group).result(WAIT_S), "a look")
    assert not [text for text in caplog.messages if "cannot move" in text]


def test_changes_that_are_too_old_say_so_though_a_node_says_neither(make_cluster: MakeCluster) -> None:
    """As one does that has given a partition up."""
    cluster = make_cluster(1, snapshot_distance=20, changes_bytes_max=0)
    cluster.join_node(2)
    with marble.connect(f"grpc://{cluster.config.endpoints[1]},{cluster.joined[2]}", timeout_s=WAIT_S) as db:
        table = db.create_table("t", SCHEMA, ["id"])
        first = table.write(rows(0, 1))
        for _ in range(60):
            table.write(rows(0, 1))
        cluster.act(1, "snapshot")
        with pytest.raises(UsageError, match="are not kept any more"):
            table.changes(first, timeout_s=0)


def _accepted(change: Callable[[], int]) -> int:
    """The index of the change; 0 while another one is under way."""
    with contextlib.suppress(UnavailableError):
        return change()
    return 0


def test_the_leader_is_removed_and_steps_down(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    cluster.create_table("t")
    with admin(cluster) as operator, Load(cluster) as load:
        leader = cluster.leader()
        operator.change_membership([Change(ChangeKind.REMOVE, leader)])
        eventually(lambda: cluster.servers[leader].get_role() is not Role.LEADER, "the removed leader to step down")
        cluster.stop_node(leader)
        load.wait_for_more()
        assert cluster.leader() != leader
    same_everywhere(cluster, load.written)


def test_a_member_that_moved_is_found_at_its_new_address(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    cluster.create_table("t")
    moved = cluster.follower()
    cluster.stop_node(moved)
    cluster.joined[moved] = free_endpoints(1)[0]
    with admin(cluster) as operator:
        with pytest.raises(UsageError, match="is a voter already"):
            operator.change_membership([Change(ChangeKind.ADD_VOTER, moved)])
        operator.change_membership([Change(ChangeKind.ADD_VOTER, moved)], cluster.joined)
        assert operator.members().endpoints == {**cluster.config.endpoints, **cluster.joined}
        assert operator.members().members == Members((1, 2, 3))
    old = dict(cluster.config.endpoints)
    cluster.config = dataclasses.replace(
        cluster.config, node_endpoints=[cluster.joined.pop(moved) if node == moved else old[node] for node in old]
    )
    cluster.start_node(moved)
    # It counts: without one of the others there is a majority only with it.
    cluster.stop_node(next(node for node in cluster.servers if node not in (moved, cluster.leader())))
    (ack,) = cluster.put(moved, ["t"], [rows(0, 1)])
    assert ack.error_code is None


@pytest.mark.parametrize("kind", [ChangeKind.ADD_VOTER, ChangeKind.ADD_LEARNER])
def test_a_member_that_runs_is_not_moved_to_where_nobody_answers(shared: Cluster, node: int, kind: ChangeKind) -> None:
    places, (slip,) = shared.config.endpoints, free_endpoints(1)
    with admin(shared) as operator:
        with pytest.raises(UsageError, match=f"node {node} runs at {places[node]}.*{slip}.*stop it first"):
            operator.change_membership([Change(kind, node)], {node: slip})
        assert operator.members().endpoints == places


def test_nor_is_the_only_node(lonely: Cluster) -> None:
    (slip,) = free_endpoints(1)
    with pytest.raises(UsageError, match="node 1 runs at"):
        lonely.servers[1].add_node(1, slip)
    lonely.stop_node(1)
    lonely.config = dataclasses.replace(lonely.config, node_endpoints=[slip])
    lonely.start_node(1)
    with admin(lonely) as operator:
        operator.change_membership([Change(ChangeKind.ADD_VOTER, 1)], {1: slip})


def test_a_transfer_to_a_node_that_is_gone_is_not_tried_again(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    gone = cluster.follower()
    cluster.stop_node(gone)
    with admin(cluster) as operator, pytest.raises(UnavailableError, match=f"node {gone} does not answer.*start it"):
        operator.transfer_leadership(gone)


@pytest.mark.slow
def test_a_node_that_moved_and_leads_is_followed_by_one_that_has_not_heard_of_the_move(
    make_cluster: MakeCluster,
) -> None:
    cluster = make_cluster()
    cluster.create_table("t")
    before, (place,) = cluster.config, free_endpoints(1)
    for node in (3, 2, 1):
        cluster.stop_node(node)
    # The members have never changed, so that each has only its configuration.
    cluster.config = dataclasses.replace(before, node_endpoints=[place, before.endpoints[2], before.endpoints[3]])
    moved = cluster.start_node(1)
    cluster.start_node(2)
    cluster.config = before
    with ClusterAdmin(f"grpc://{place}", timeout_s=WAIT_S) as operator:
        if moved.wait_for_leader(WAIT_S) != place:
            operator.transfer_leadership(1)
        operator.change_membership([Change(ChangeKind.ADD_VOTER, 1)], {1: place})
    away = cluster.start_node(3)
    eventually(lambda: away.get_cluster_status()["nodes"]["1"] == place, "node 3 to hear of the move")


@pytest.mark.slow
@pytest.mark.parametrize("where", ["elsewhere", "to each other's addresses"])
def test_a_cluster_that_moved_as_a_whole_finds_a_leader_and_says_what_is_to_be_told(
    make_cluster: MakeCluster, caplog: pytest.LogCaptureFixture, where: str
) -> None:
    cluster = make_cluster()
    cluster.create_table("t")
    cluster.servers[1].database.create_table("divided", SCHEMA, ["id"], partitions=3).write(rows(0, 20))
    with admin(cluster) as operator:
        # From the first change on, the log says where the members are.
        operator.change_membership([Change(ChangeKind.ADD_LEARNER, 4)], {4: free_endpoints(1)[0]})
        operator.change_membership([Change(ChangeKind.REMOVE, 4)])
    last = cluster.last_index()
    for server in cluster.servers.values():
        eventually(lambda server=server: server.get_cluster_status()["applied_index"] >= last, "all to know it")
    first, *others = cluster.config.endpoints.values()
    # While the nodes run, so that none of these is one of theirs.
    places = free_endpoints(3) if where == "elsewhere" else [*others, first]
    for node in (1, 2, 3):
        cluster.stop_node(node)
    cluster.config = dataclasses.replace(cluster.config, node_endpoints=places)
    for node in (1, 2, 3):
        cluster.start_node(node)
    eventually(lambda: any(each.get_role() is Role.LEADER for each in cluster.servers.values()), "a leader")
    [advised] = {text.split("`")[1] for text in caplog.messages if "after a move" in text}
    assert main(advised.replace("URL", "grpc://" + ",".join(places)).split()[1:]) == 0
    with admin(cluster) as operator:
        assert operator.members().endpoints == cluster.config.endpoints
    for node in cluster.servers:
        (ack,) = cluster.put(node, ["t"], [rows(node, node + 1)])
        assert ack.error_code is None
    with marble.connect(f"grpc://{places[0]}", timeout_s=WAIT_S) as db:
        db.table("divided").write(rows(20, 40))
        assert db.table("divided").count_rows() == 40


def test_a_removed_leader_sends_writers_elsewhere_at_once(make_cluster: MakeCluster) -> None:
    def is_left_alone() -> bool:
        """Seldom its heir is elected before it has applied the removal, and tells it who leads. Then it relays, which is right, too."""
        cluster = make_cluster()
        cluster.create_table("t")
        before = cluster.leader()
        server = cluster.servers[before]
        server.remove_node(before)
        eventually(lambda: server.get_leader_endpoint() != server.endpoint, "it to lead no more")
        (ack,) = cluster.put(before, ["t"], [rows(0, 1)])
        error = None
        try:
            cluster.act(before, "drop_table", {"name": "t"})
        except (pa.ArrowException, flight.FlightError) as refusal:
            error = from_flight_error(refusal)
        if server.get_leader_endpoint() is not None:
            return False
        assert ack.error_code == "not_leader", "it waited for a leader that nobody will tell it of"
        assert isinstance(error, NotLeaderError)
        return True

    assert any(is_left_alone() for _ in range(4))


def test_an_explicit_transition_waits_to_be_left(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    cluster.join_node(4)
    with admin(cluster) as operator:
        changes = [Change(ChangeKind.ADD_VOTER, 4), Change(ChangeKind.REMOVE, 3)]
        operator.change_membership(changes, cluster.joined, Transition.EXPLICIT)
        found = operator.members()
        assert found.members == Members((1, 2, 4), (1, 2, 3))
        assert found.parts == {1: "voter", 2: "voter", 3: "leaving", 4: "joining"}
        operator.change_membership([])
        assert operator.members().members == Members((1, 2, 4))


def test_leadership_is_handed_over_under_load(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    cluster.create_table("t")
    with admin(cluster) as operator, Load(cluster) as load:
        for _ in range(3):
            to = cluster.follower()
            operator.transfer_leadership(to)
            # The others know at once; what a node says of itself is as of its engine's last turn.
            eventually(lambda to=to: cluster.servers[to].get_role() is Role.LEADER, "the one that was asked to lead")
            load.wait_for_more(2)
    same_everywhere(cluster, load.written)


def test_a_follower_that_was_away_too_long_gets_a_snapshot(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(snapshot_distance=20, segment_bytes_max=16 * 1024)
    cluster.create_table("t")
    away = cluster.follower()
    cluster.stop_node(away)
    cluster.put(cluster.leader(), ["t"], [rows(number, number + 1) for number in range(200)])
    last = cluster.servers[cluster.leader()].get_cluster_status()["last_index"]
    before = 20  # What it has at most.
    eventually(
        lambda: cluster.servers[cluster.leader()].get_cluster_status()["purged_index"] > before, "the log to be purged"
    )
    server = cluster.start_node(away)
    eventually(lambda: server.get_cluster_status()["applied_index"] >= last, "the node that was away to catch up")
    assert server.get_cluster_status()["purged_index"] > before
    same_everywhere(cluster, 200)


def test_a_new_node_gets_a_snapshot_and_restarts_from_it(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(nodes=1, snapshot_distance=20, segment_bytes_max=16 * 1024)
    cluster.create_table("t")
    cluster.put(1, ["t"], [rows(number, number + 1) for number in range(100)])
    with admin(cluster) as operator:
        index = operator.take_snapshots()[cluster.config.endpoints[1]]
        assert index >= 100
        cluster.join_node(2)
        operator.change_membership([Change(ChangeKind.ADD_VOTER, 2)], cluster.joined)
    settled(cluster, [1, 2])
    same_everywhere(cluster, 100)
    for node in (1, 2):
        cluster.stop_node(node)
    cluster.start_node(1)
    cluster.join_node(2)
    settled(cluster, [1, 2])
    same_everywhere(cluster, 100)
    assert cluster.servers[2].get_cluster_status()["snapshot_index"] > 0
    (ack,) = cluster.put(2, ["t"], [rows(100, 101)])
    assert ack.error_code is None


def test_an_embedded_database_forgets_its_log_and_keeps_its_rows(tmp_path: Path) -> None:
    with marble_open(tmp_path, snapshot_distance=10, changes_bytes_max=0) as database:
        table = database.create_table("t", rows(0, 1).schema, ["id"])
        for number in range(50):
            table.write(rows(number, number + 1))
        eventually(lambda: database.status()["purged_index"] > 0, "a purge")
    with marble_open(tmp_path, snapshot_distance=10) as database:
        assert database.table("t").count_rows() == 50


def test_calls_that_make_no_sense_are_refused_with_what_to_do(shared: Cluster, node: int) -> None:
    leader = shared.servers[shared.leader()]
    follower = shared.servers[shared.follower()]
    with pytest.raises(NotLeaderError):
        follower.remove_node(1)
    with pytest.raises(UsageError, match="there is no node 9, only 1, 2, 3: if it is to be added, say where"):
        leader.change_membership([Change(ChangeKind.ADD_VOTER, 9)])
    with pytest.raises(UsageError, match=r"node 9 cannot be at .*: node 1 is there"):
        leader.add_node(9, shared.config.endpoints[1])
    with pytest.raises(UsageError, match="no port"):
        leader.add_node(9, "somewhere")
    before = shared.last_index()
    for body, words in [
        (b"x", "not JSON"),
        ({"changes": 5}, "Expected `array`, got `int` at `$.changes`"),
        ({"changes": [{"node": 1}]}, "missing required field `kind`"),
        ({"changes": [{"kind": "promote", "node": 1}]}, "must be one of 'add-voter'"),
        ({"changes": [{"kind": "remove", "node": 0}]}, ">= 1 at `$.changes[0].node`"),
        ({"changes": [{"kind": "remove", "node": 2**32}]}, "<= 4294967295"),
        ({"changes": [{"kind": "remove", "node": 77}]}, "77"),
        ({"changes": [{"kind": "add-voter", "node": 9}]}, "say where it is found"),
        ({"changes": [{"kind": "add-voter", "node": 9, "endpoint": "h"}]}, "no port"),
        ({"changes": [], "transition": "slow"}, "transition must be one of"),
        ({"changes": [{"kind": "remove", "node": each} for each in shared.servers]}, "voter"),
    ]:
        with refused(UsageError, words):
            shared.act(node, "change_membership", body)
    with refused(UsageError, "Expected `int`"):
        shared.act(node, "transfer_leadership", {"to": "2"})
    with refused(UsageError):
        shared.act(node, "transfer_leadership", {"to": 77})
    assert shared.last_index() == before


def test_members_are_told_by_every_node(shared: Cluster, node: int) -> None:
    for body in (b"", {"consistency": "local"}):
        told = shared.act(node, "members", body)
        assert told["voters"] == [1, 2, 3]
        assert told["endpoints"] == {str(each): place for each, place in shared.config.endpoints.items()}


def test_a_server_that_is_to_join_says_what_it_lacks(lonely: Cluster, tmp_path: Path) -> None:
    server = create_raft_server(data_dir=tmp_path / "2", join="127.0.0.1:1")
    with pytest.raises(UsageError, match="pass a node_id to join with"):
        server.initialize(lonely.config)
    server = create_raft_server(data_dir=tmp_path / "2", node_id=2, join=lonely.config.endpoints[1])
    with pytest.raises(UsageError, match=r"2 is to join at .* node 1 is at"):
        server.initialize(lonely.config)


@pytest.fixture
def lonely(tmp_path: Path) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path, 1)
    yield cluster
    cluster.stop()


def test_a_node_that_was_not_added_waits_and_knows_nobody(lonely: Cluster) -> None:
    server = lonely.join_node(2)
    assert server.get_role() is Role.FOLLOWER
    assert server.get_members() == Members()
    with pytest.raises(UnavailableError):
        server.wait_for_leader(0.3)
    assert lonely.act(2, "members", {"consistency": "local"})["voters"] == []


def test_a_node_that_was_away_is_called_by_a_leader_that_it_never_heard_of(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    cluster.create_table("t")
    away = cluster.follower()
    cluster.stop_node(away)
    cluster.join_node(4)
    cluster.join_node(5)
    with admin(cluster) as operator:
        operator.change_membership([Change(ChangeKind.ADD_VOTER, 4), Change(ChangeKind.ADD_VOTER, 5)], cluster.joined)
        operator.transfer_leadership(4)
    settled(cluster, (1, 2, 3, 4, 5))
    # Those that the other one knows are gone now, and its config has never heard of who is left.
    for node in {1, 2, 3} - {away}:
        cluster.stop_node(node)
    server = cluster.start_node(away)
    eventually(lambda: server.get_members() == Members((1, 2, 3, 4, 5)), "the node to learn who takes part")
    (ack,) = cluster.put(away, ["t"], [rows(0, 3)])
    assert ack.error_code is None
    same_everywhere(cluster, 3)


def test_a_lost_answer_to_an_action_is_fetched(shared: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    name = "created_once"
    lost: list[str] = []
    do = actions_module.Actions.do

    def lose_first(self: actions_module.Actions, context: Any, action: flight.Action) -> bytes:
        answer = do(self, context, action)
        if action.type in ("create_table", "drop_table") and lost.count(action.type) == 0:
            lost.append(action.type)
            raise OSError("the connection broke")
        return answer

    monkeypatch.setattr(actions_module.Actions, "do", lose_first)
    with marble.connect(shared.url, timeout_s=WAIT_S) as database:
        database.create_table(name, SCHEMA, ["id"])
        # Dropping what an earlier attempt has dropped would be an error: this is the answer to that attempt.
        assert 0 < database.drop_table(name) < shared.last_index()
    assert lost == ["create_table", "drop_table"]


def test_an_action_whose_session_ended_has_another(shared: Cluster) -> None:
    with marble.connect(shared.url, timeout_s=WAIT_S) as database:
        database.create_table("ended", SCHEMA, ["id"])
        ended = database._router.cluster._leader_client.session
        shared.act(1, "close_session", {"session": ended})
        database.drop_table("ended")
        assert database._router.cluster._leader_client.session not in (0, ended)


def test_snapshot_says_which_nodes_did_and_which_did_not(
    make_cluster: Callable[..., Cluster], capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = make_cluster()
    endpoints = cluster.config.endpoints
    gone = cluster.follower()
    cluster.stop_node(gone)
    assert main(["snapshot", "grpc://" + ",".join(endpoints.values())]) == 1
    out, err = capsys.readouterr()
    assert [line.split()[0] for line in out.splitlines()[1:]] == [endpoints[node] for node in endpoints if node != gone]
    assert err.count(endpoints[gone]) == 1


def test_nodes_swap_addresses_in_one_step_and_share_none() -> None:
    both, known = [Change(ChangeKind.ADD_VOTER, node) for node in (1, 2)], {1: "a:1", 2: "b:1"}
    check_endpoints(both, {1: "b:1", 2: "a:1"}, known)
    with pytest.raises(UsageError, match="node 2 is there; if that has moved, too, give both"):
        check_endpoints(both[:1], {1: "b:1"}, known)
    with pytest.raises(UsageError, match="node 1 cannot be at c:1"):
        check_endpoints(both, {1: "c:1", 2: "c:1"}, known)
