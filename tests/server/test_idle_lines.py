"""A line of writes that was idle for a while does not count on what it knew of its session before."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from time import monotonic, time

import pyarrow as pa
import pyarrow.flight as fl
import pytest
from server.cluster import PATIENT, SCHEMA, WAIT_S, Cluster, eventually, options, rows
from server.test_calls import CALL
from server.test_clocks import connect, set_clock
from server.test_raw_calls import answer_to, encode_parts

from marble.client.leader_client import open_session
from marble.errors import ConditionError
from marble.lsm import payload
from marble.model import sessions
from marble.transport.wire.acks import Stamp
from marble.transport.wire.tables import CALLS
from marble.types import EntryKind, Role


@contextlib.contextmanager
def line(client: fl.FlightClient, table: int, session: int) -> Iterator[Callable[[int, pa.RecordBatch], int]]:
    """Writes rows under a number, and gives the index that is answered."""
    writer, reader = client.do_exchange(fl.FlightDescriptor.for_path(*CALLS), fl.FlightCallOptions(timeout=WAIT_S))
    writer.begin(pa.schema([]))
    reader.read_chunk()

    def write(sequence: int, batch: pa.RecordBatch) -> int:
        body = bytes(payload.encode_rows(batch))
        head = CALL.pack(1, session, sequence, 0, table, EntryKind.WRITE, len(body), sequence == 1)
        writer.write_metadata(head + body)
        return answer_to(1, reader)[0]

    with contextlib.closing(writer):
        yield write


def test_late_writes_that_another_leader_has_made_are_repeats(make_cluster: Callable[..., Cluster]) -> None:
    """They were held up on their way. They must not overwrite later changes."""
    cluster = make_cluster(3, **PATIENT)
    first, second = cluster.leader(), cluster.follower()
    table = cluster.servers[first].database.create_table("t", SCHEMA, ["id"])
    session = open_session(cluster.client(first), monotonic() + WAIT_S)
    with line(cluster.client(first), table.info.id, session) as write:
        write(1, rows(1, 2))
        cluster.servers[first].transfer_leadership(second)
        stamps = [Stamp(session, 2), Stamp(session, 3)]
        acks = cluster.put(second, ["t"], [rows(2, 3), rows(3, 4)], stamps)
        cluster.servers[second].transfer_leadership(first)
        table.write(rows(3, 4, "later"))
        assert [write(2, rows(2, 3)), write(3, rows(3, 4))] == [ack.index for ack in acks]


def test_a_write_takes_effect_after_its_session_had_to_make_room(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Room comes back without an entry that ends a session: what is kept of failed conditions shrinks."""
    monkeypatch.setattr(sessions, "ANSWERS_MAX", 1000)
    cluster = make_cluster(1, **PATIENT)
    server = cluster.servers[1]
    with connect(cluster) as db, connect(cluster) as other:
        table = db.create_table("t", SCHEMA, ["id"])
        table.write(rows(0, 1, "x" * 450))
        busy = other.table("t")
        for _ in range(sessions.CONDITIONS_TOLD_MAX):
            with pytest.raises(ConditionError):
                busy.write(rows(0, 1), if_absent=True)
        assert server.backend.machine.session_count == 1
        for key in range(2, 2 + sessions.CONDITIONS_TOLD_MAX):
            busy.write(rows(key, key + 1), if_absent=True)
        table.write(rows(1, 2))
        eventually(lambda: server.failure or server.backend.machine.read("t").get_row(("id", "name"), (1,)), "the row")
        assert server.failure is None


@pytest.mark.slow
def test_an_entry_that_another_leader_has_discarded_keeps_no_session_alive(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sessions, "SESSION_TTL_US", 15 * 60_000_000)
    cluster = make_cluster(3, election_timeout_ms=2000)
    first = cluster.leader()
    server, others = cluster.servers[first], [node for node in cluster.servers if node != first]
    with connect(cluster) as db:
        one, another = (db.create_table(name, SCHEMA, ["id"]).info.id for name in "tu")
        db.table("t").write(rows(0, 1))
    session, node = open_session(cluster.client(first), monotonic() + WAIT_S), server.backend.node
    writer, reader = cluster.client(first).do_exchange(fl.FlightDescriptor.for_path(*CALLS), options())
    writer.begin(pa.schema([]))
    reader.read_chunk()

    def transact(number: int, *tables: int) -> None:
        body = encode_parts(
            [payload.Operation(EntryKind.WRITE, each, payload.encode_rows(rows(1, 2))) for each in tables]
        )
        writer.write_metadata(CALL.pack(number, session, number, 0, 0, EntryKind.TRANSACTION, len(body), 1) + body)

    def move_clocks(minutes: int) -> None:
        for each in cluster.servers:
            set_clock(cluster, each, 60 * minutes)
        driver = node._groups._drivers[0]
        eventually(
            lambda: node._engine.ask(driver.time_us) > (time() + 60 * minutes - 5) * 1e6, "the time at the leader"
        )
        node._engine.ask(lambda: node._groups.use(0))

    transact(1, one)
    answer_to(1, reader)
    move_clocks(9)
    for each in others:
        cluster.stop_node(each)
    with monkeypatch.context() as silent:
        silent.setattr(node._groups, "_send", lambda peer, envelopes: False)
        last = cluster.last_index()
        transact(2, one)
        eventually(lambda: cluster.last_index() > last, "an entry that only the leader has")
        started = [cluster.start_node(each) for each in others]
        eventually(lambda: any(each.get_role() is Role.LEADER for each in started), "another leader")
    cluster.servers[cluster.leader()].transfer_leadership(first)
    with connect(cluster) as db:
        db.table("t").write(rows(0, 1))
    transact(3, another, 1000)  # The node looks at the session anew, and refuses this.
    answer_to(3, reader)
    move_clocks(18)
    transact(4, another)
    _, outcome = answer_to(4, reader)
    writer.close()
    assert outcome != 0, "it was acknowledged, and its session has ended"
