"""The time of a group's log: no single clock moves it."""

from __future__ import annotations

import random
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path

import pyarrow as pa
import pytest
from server.cluster import Cluster

from marble.raft.messages import Message, MessageKind
from marble.replica.cluster_clock import SLACK_US, ClusterClock, NodeClocks

SECOND, YEAR = 1_000_000, 365 * 24 * 3600 * 1_000_000
TIMED = pa.schema([("id", pa.int64()), ("at", pa.timestamp("us"))])
NOW = 1_800_000_000 * SECOND


def clock(own: int, *others: int, passed: Sequence[int] = ()) -> ClusterClock:
    """Node 1's, which has heard from nodes 2 and up. `passed`: the times that it has waited, to be added to."""
    made = NodeClocks(1, lambda: own, lambda: sum(passed))
    for node, wall_us in enumerate(others, start=2):
        made.hear(Message(MessageKind.HEARTBEAT_RESPONSE, node, 1, 1, log_index=wall_us))
    return ClusterClock(made)


@pytest.mark.parametrize("off", [YEAR, -YEAR])
def test_one_wrong_clock_moves_nothing(off: int) -> None:
    for clocks in ((NOW + off, NOW, NOW), (NOW, NOW + off, NOW), (NOW, NOW, NOW + off)):
        assert abs(clock(*clocks).time_us((1, 2, 3)) - NOW) <= SLACK_US


def test_clocks_go_on_between_heartbeats() -> None:
    passed = [5 * SECOND]
    made = clock(NOW + YEAR, NOW, NOW, passed=passed)
    passed.append(90 * SECOND)
    assert made.time_us((1, 2, 3)) == NOW + 90 * SECOND + SLACK_US


def test_a_process_that_stood_still_counts_no_time_twice() -> None:
    passed = [0]
    made = clock(NOW + YEAR, NOW, NOW, passed=passed)
    passed.append(3600 * SECOND)
    for node in (2, 3):
        made._clocks.hear(Message(MessageKind.HEARTBEAT_RESPONSE, node, 1, 1, log_index=NOW + 3600 * SECOND))
    assert made.time_us((1, 2, 3)) == NOW + 3600 * SECOND + SLACK_US


def test_nodes_that_tell_no_time_leave_it_to_the_leader() -> None:
    assert clock(NOW + 5 * SECOND, 0, 0).time_us((1, 2, 3)) == NOW + 5 * SECOND
    assert clock(NOW + 5 * SECOND).time_us((1,)) == NOW + 5 * SECOND


def test_members_that_have_just_come_leave_time_as_it_was() -> None:
    passed = [0]
    made = clock(NOW + YEAR, NOW, NOW, passed=passed)
    assert made.time_us((1, 2, 3)) == NOW + SLACK_US
    passed.append(5 * SECOND)
    assert made.time_us((1, 4, 5)) == NOW + 5 * SECOND + SLACK_US


def test_nor_do_they_make_a_pause_count_twice() -> None:
    """The process stood still for an hour, and the clocks that it has heard since tell that already."""
    made = clock(NOW + YEAR, NOW, NOW, passed=[3600 * SECOND])
    assert made.time_us((1, 2, 3)) == NOW + SLACK_US
    assert made.time_us((1, 4, 5)) == NOW + SLACK_US


def test_time_is_never_far_from_what_a_majority_has_reached() -> None:
    dice = random.Random(9)
    for _ in range(2000):
        clocks = [NOW + dice.randrange(-YEAR, YEAR) for _ in range(dice.randrange(1, 8))]
        time_us = clock(*clocks).time_us(range(1, len(clocks) + 1))
        assert sum(each >= time_us - SLACK_US for each in clocks) > len(clocks) // 2


def test_rows_live_on_while_the_leader_s_clock_is_a_year_ahead(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    leader = cluster.leader()
    node = cluster.servers[leader]._started("a test").node
    with cluster.servers[leader].database as db:
        table = db.create_table("t", TIMED, ["id"], ttl=timedelta(hours=1), ttl_column="at", ttl_stamped=True)
        table.write(pa.table({"id": [1]}))
        own = node._clocks
        before = own._wall_us
        own._wall_us = lambda: before() + YEAR
        table.write(pa.table({"id": [2]}))
        assert table.scan(["id"]).to_table()["id"].to_pylist() == [1, 2]
        own._wall_us = before
        table.write(pa.table({"id": [3]}))
        assert table.scan(["id"]).to_table()["id"].to_pylist() == [1, 2, 3]
    cluster.stop()
