"""Changes of tables from afar: over any node, over its end, and for clients that are not marble's."""

from __future__ import annotations

import contextlib
import json
import re
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace

import pyarrow as pa
import pyarrow.flight as flight
import pytest
from server.cluster import SCHEMA, WAIT_S, Cluster, eventually, options, refused, rows

import marble
from marble.client.client import ClusterClient
from marble.database import Database
from marble.errors import UsageError
from marble.model.changes import INDEX, OPERATION
from marble.node.changes import READ_BYTES_MAX
from marble.raft import follower
from marble.raft.messages import Message, MessageKind
from marble.raft.state import State
from marble.transport.wire.changes import decode_changes_ticket

STALLED_BYTES_MAX = 2 * (READ_BYTES_MAX + 4096)
"""What a client that takes nothing was given: a step that is on its way, and perhaps one that waits for it. The last of its rows may reach
beyond the limit by what their keys take."""


@pytest.fixture
def db(shared: Cluster) -> Iterator[Database]:
    with marble.connect("grpc://" + ",".join(shared.config.endpoints.values()), timeout_s=WAIT_S) as db:
        yield db


def test_every_node_gives_the_same_changes_whole_and_from_every_index(
    shared: Cluster, db: Database, table: str, node: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    orders, other = db.table(table), db.create_table(f"{table}_other", SCHEMA, key=["id"])
    before = orders.write(rows(0, 3))
    with db.transaction() as t:
        t.write(orders, rows(3, 5))
        t.delete(orders, 0)
        t.write(other, rows(7, 8))
    with pytest.raises(marble.ConditionError):
        orders.write(rows(4, 6), if_absent=True)
    last = orders.delete_range(between=(1, 1))
    # As if nobody told who leads: the node that was named is asked.
    monkeypatch.setattr(ClusterClient, "_seek_leader", lambda *_: (None, []))
    with marble.connect(f"grpc://{shared.config.endpoints[node]}", timeout_s=WAIT_S) as near:
        (batch,) = near.table(table).changes(before - 1, timeout_s=0)
        assert batch[OPERATION].to_pylist() == [*5 * ["write"], "delete", "delete_range"]
        assert batch[INDEX].to_pylist() == [*3 * [before], *3 * [t.index], last]
        assert batch["id"].to_pylist() == [0, 1, 2, 3, 4, 0, None]
        assert [each["id"].to_pylist() for each in near.table(table).changes(t.index, until=last)] == [[None]]
        with near.changes([table, f"{table}_other"], before, until=t.index) as changes:
            (found,) = changes
        assert changes.index == t.index
        assert {name: each["id"].to_pylist() for name, each in found.items()} == {
            table: [3, 4, 0],
            f"{table}_other": [7],
        }
        with near.table(table).changes(snapshot=True, timeout_s=0) as changes:
            state = pa.Table.from_batches(changes, changes.schema)
        assert state[OPERATION].to_pylist() == ["delete_range", "write", "write", "write"]
        assert state["id"].to_pylist() == [None, 2, 3, 4]
        with pytest.raises(UsageError, match="no entry 100000 yet"):
            near.table(table).changes(100_000)


def test_a_follower_of_changes_goes_on_at_another_node_when_its_own_goes(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster()
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()), timeout_s=WAIT_S) as db:
        table = db.create_table("t", SCHEMA, key=["id"])
        changes = table.changes()
        found: list[int] = []
        news = threading.Condition()

        def follow() -> None:
            for batch in changes:
                with news:
                    found.extend(batch["id"].to_pylist())
                    news.notify_all()

        reader = threading.Thread(target=follow)
        reader.start()
        for first in (0, 10):
            for key in range(first, first + 10):
                table.write(rows(key, key + 1))
            with news:
                assert news.wait_for(lambda wanted=first + 10: len(found) >= wanted, WAIT_S)
            if not first:
                cluster.stop_node(cluster.leader())
        changes.close()
        reader.join(WAIT_S)
        assert not reader.is_alive()
        assert found == list(range(20))


def test_who_has_not_met_the_leader_follows_it_all_the_same(shared: Cluster, table: str) -> None:
    endpoints = shared.config.endpoints

    def follows_leader() -> bool:
        with marble.connect(f"grpc://{endpoints[shared.follower()]}", timeout_s=WAIT_S) as db:
            with db.table(table).changes() as changes:
                return changes._stream._fetch.endpoint == endpoints[shared.leader()]

    eventually(follows_leader, "a call at the leader")  # which may change meanwhile


def test_a_lone_change_comes_from_a_follower_without_a_heartbeat(
    shared: Cluster, db: Database, table: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def hear(state: State, message: Message, rows: object, step: Callable[..., None] = follower.step) -> None:
        """As if heartbeats said nothing of what is committed."""
        step(state, replace(message, commit=0) if message.kind is MessageKind.HEARTBEAT else message, rows)

    orders = db.table(table)
    orders.write(rows(0, 1))
    ticket = flight.Ticket(json.dumps({"changes": [table], "since": orders.write(rows(0, 1))}).encode())
    changes = shared.client(shared.follower()).do_get(ticket, options())
    changes.read_chunk()  # where it begins
    monkeypatch.setattr(follower, "step", hear)
    for key in range(1, 21):
        orders.write(rows(key, key + 1))
        while not (chunk := changes.read_chunk()).data.num_rows:
            pass  # Every second there is a sign of life.
        assert chunk.data["id"].to_pylist() == [key]
    changes.cancel()


def test_closing_ends_it_also_while_no_node_is_there(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(1)
    with marble.connect(f"grpc://{cluster.config.endpoints[1]}", timeout_s=10 * WAIT_S) as db:
        changes = db.create_table("t", SCHEMA, key=["id"]).changes()
        ended: list[list[pa.RecordBatch]] = []
        reader = threading.Thread(target=lambda: ended.append(list(changes)))
        reader.start()
        cluster.stop()
        eventually(lambda: changes._stream._fetch.stream is None, "the end of the stream")
        changes.close()
        reader.join(WAIT_S)
        assert ended == [[]]


def test_any_flight_client_can_follow(shared: Cluster, db: Database, table: str) -> None:
    index = db.table(table).write(rows(1, 3))
    ticket = flight.Ticket(json.dumps({"changes": [table], "since": index - 1, "until": index}).encode())
    reader = shared.client(shared.follower()).do_get(ticket, options())
    chunks = list(reader)
    assert [chunk.app_metadata.to_pybytes() for chunk in chunks][:1] == [str(index - 1).encode()]
    assert int(chunks[-1].app_metadata.to_pybytes()) == index
    assert [key for chunk in chunks for key in chunk.data["id"].to_pylist()] == [1, 2]


@pytest.mark.parametrize(
    ("asked", "words"),
    [
        ({"changes": []}, "length >= 1 at `$.changes`"),
        ({"changes": ["a/b"]}, "cannot be the name"),
        ({"changes": ["t"], "sinse": 1}, "unknown field `sinse`"),
        ({"changes": ["t"], "since": -1}, ">= 0 at `$.since`"),
        ({"changes": ["t"], "ids": [1, 2]}, "one for each"),
        ({"changes": ["t", "t"]}, "twice"),
        ({"changes": ["t"], "snapshot": 1}, "Expected `bool`, got `int` at `$.snapshot`"),
        ({"changes": ["nobody"]}, "no table 'nobody'"),
    ],
)
def test_a_wrong_ticket_is_refused(shared: Cluster, asked: dict[str, object], words: str) -> None:
    with refused(UsageError, words):
        shared.client(1).do_get(flight.Ticket(json.dumps(asked).encode()), options()).read_all()


def test_a_stream_ends_right_before_other_columns(shared: Cluster, db: Database, table: str) -> None:
    followed, other = db.table(table), db.create_table(f"{table}_other", SCHEMA, key=["id"])
    since = followed.write(rows(0, 1))
    other.write(rows(0, 1))
    followed.alter(add={"more": pa.int8()})
    last = followed.write(rows(1, 2))
    operations = []
    for _ in range(2):
        ticket = flight.Ticket(json.dumps({"changes": [table], "since": since, "until": last}).encode())
        with contextlib.suppress(flight.FlightUnavailableError):
            for chunk in shared.client(shared.leader()).do_get(ticket, options()):
                operations += chunk.data[OPERATION].to_pylist()
                since = int(chunk.app_metadata.to_pybytes())
    assert (operations, since) == (["alter", "write"], last)


def test_a_scan_of_a_table_called_changes_is_a_scan() -> None:
    assert decode_changes_ticket(b'{"table":"changes"}') is None
    assert decode_changes_ticket(b"changes") is None


def test_a_state_comes_whole_however_long_it_takes(
    shared: Cluster, db: Database, table: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("marble.node.changes.READ_BYTES_MAX", 64)
    db.table(table).write(rows(0, 100))
    with db.table(table).changes(snapshot=True, timeout_s=0) as changes:
        assert [key for batch in changes for key in batch["id"].to_pylist()] == [None, *range(100)]


@pytest.mark.slow
def test_a_client_that_stops_taking_costs_no_more_than_it_was_given_last(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(1)

    def given() -> int:
        """Bytes of changes that the server has read out of its log for clients."""
        text = cluster.servers[1].get_metrics_text()
        return int(float(re.search(r"(?m)^marble_changes_bytes_given_total (\S+)", text)[1]))

    url = f"grpc://{cluster.config.endpoints[1]}"
    # gRPC gives each stream the more, the more its connection has carried: who takes all has another one.
    with marble.connect(url, timeout_s=WAIT_S) as db, marble.connect(url, timeout_s=WAIT_S) as other:
        table = db.create_table("t", pa.schema({"id": pa.int64(), "data": pa.binary()}), key=["id"])
        stalled = table.changes(since=0)
        entry = 1 << 20
        written = [table.write(pa.table({"id": [n], "data": [bytes(entry)]}, table.schema)) for n in range(16)]
        # Who takes all of it shows that the server had the time to give the other more.
        everything = sum(batch.nbytes for batch in other.table("t").changes(since=0, until=written[-1]))
        assert given() - everything <= STALLED_BYTES_MAX < everything / 4
        found: list[int] = []
        while len(found) < len(written):
            found += next(stalled)["id"].to_pylist()
        assert found == list(range(len(written)))
        stalled.close()
