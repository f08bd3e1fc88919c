"""Writes take effect although a clock that was ahead has expired their session."""

from __future__ import annotations

from collections.abc import Callable

from server.cluster import SCHEMA, Cluster, rows
from server.test_clocks import connect, set_clock

AHEAD_S = 2 * 3600


def test_a_write_takes_effect_after_the_clock_was_ahead_for_a_moment(
    make_cluster: Callable[..., Cluster],
) -> None:
    cluster = make_cluster(1)
    with connect(cluster) as db:
        table = db.create_table("t", SCHEMA, ["id"])
        for key in range(5):
            table.write(rows(key, key + 1))
        set_clock(cluster, 1, AHEAD_S)
        cluster.put(1, ["t"], [rows(5, 6)])  # Without a session, so none ends yet.
        set_clock(cluster, 1, 0)
        cluster.put(1, ["t"], [rows(6, 7)])
        for key in range(7, 12):
            table.write(rows(key, key + 1))
        assert table.count_rows() == 12


def test_a_line_is_not_opened_for_a_session_that_its_next_entry_ends(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(1)
    with connect(cluster) as db:
        table = db.create_table("t", SCHEMA, ["id"])
        table.write(rows(0, 1))
        set_clock(cluster, 1, AHEAD_S)
        cluster.put(1, ["t"], [rows(1, 2)])
        cluster.stop_node(1)
        cluster.start_node(1)  # With the right time.
        cluster.leader()
        assert table.count_rows() == 2
        table.write(rows(2, 3))
        assert table.count_rows() == 3
