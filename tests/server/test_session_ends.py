"""Nothing is answered at its commit whose session the time of the log has ended, whatever the clocks say by then."""

from __future__ import annotations

from collections.abc import Callable

import pyarrow as pa
import pyarrow.flight as flight
import pytest
from server.cluster import SCHEMA, WAIT_S, Cluster, rows
from server.test_clocks import connect, set_clock

from marble.errors import SessionExpiredError
from marble.server.plain_writes import PlainWrites
from marble.transport.wire import acks
from marble.transport.wire.acks import Stamp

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
        cluster.start_node(1)  # With the right time, and another loan of its log.
        cluster.leader()
        assert table.count_rows() == 2
        table.write(rows(2, 3))
        assert table.count_rows() == 3


def test_a_node_stops_that_has_acknowledged_a_write_whose_session_had_ended(
    make_cluster: Callable[..., Cluster],
) -> None:
    cluster = make_cluster(1)
    with connect(cluster) as db:
        table = db.create_table("t", SCHEMA, ["id"])
        cluster.await_fast_path(lambda: table.write(rows(0, 1)))
        assert table.count_rows() == 1
        open_sessions = cluster.servers[1].backend.machine._working.sessions
        for row in pa.Table.from_batches(open_sessions.state()).to_pylist():
            open_sessions.close(row["session"])  # The planted bug: the fast path counts on an hour.
        table.write(rows(1, 2))
        assert cluster.servers[1].wait(WAIT_S)
    assert "was acknowledged, and then refused: session" in str(cluster.servers[1].failure)


def test_a_stream_is_not_taken_over_as_if_its_session_had_just_been_used(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, take = make_cluster(1), PlainWrites.take
    with connect(cluster) as db:
        db.create_table("t", SCHEMA, ["id"])
    session = int(cluster.act(1, "open_session")["session"])

    def take_late(self: PlainWrites, stamp: Stamp, definition: int | None = None) -> object:
        set_clock(cluster, 1, AHEAD_S)
        cluster.put(1, ["t"], [rows(2, 3)])
        return take(self, stamp, definition)

    monkeypatch.setattr(PlainWrites, "take", take_late)
    writer, reader = cluster.client(1).do_exchange(flight.FlightDescriptor.for_path("t", "upsert"))
    writer.begin(SCHEMA)
    errors = []
    for sequence in (1, 2):
        writer.write_with_metadata(rows(1, 2), pa.py_buffer(acks.encode_stamp(Stamp(session, sequence))))
        (ack,) = acks.decode_acks(reader.read_chunk().app_metadata.to_pybytes())
        errors.append(ack.error_code)
    writer.close()
    assert errors == [None, SessionExpiredError.code]
