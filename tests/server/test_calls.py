"""Small calls of clients to nodes: all on one stream, answered as the other ways answer."""

from __future__ import annotations

import contextlib
import datetime
import decimal
import gc
import itertools
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.flight as fl
import pytest
from server.cluster import SCHEMA, WAIT_S, Cluster, eventually, refused, rows

import marble
from marble._core.client import CallTable, RemoteLink
from marble._core.node import REFUSED
from marble._core.router import Request, Sequencer, WriteQueue
from marble.client.call_streams import CallStreams
from marble.client.client import ClusterClient
from marble.client.small_reads import _Place
from marble.database import Database
from marble.errors import ConditionError, ForbiddenError, OutcomeUnknownError, UsageError
from marble.lsm import payload
from marble.model.partitioning import LOCAL_GROUP
from marble.model.requests import TableChange
from marble.node.node import Node
from marble.runtime.deadlines import within
from marble.transport.security.files import PLAIN
from marble.transport.wire.calls import GROUP_HEADER
from marble.transport.wire.tables import CALLS
from marble.types import EntryKind

CALL, ANSWER = struct.Struct("<QQQIIIIQ16x"), struct.Struct("<QQIIq")


def connect(cluster: Cluster, timeout_s: float = 30.0) -> Database:
    return marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()), timeout_s=timeout_s)


def answered(db: Database) -> int:
    """Over how many streams of calls this client has one now."""
    backend = db._router.cluster
    streams = [place.stream for place in backend._call_streams._places.values()]
    return sum(stream is not None and not stream.ended for stream in streams)


def test_rows_are_found_as_the_other_way_finds_them(shared: Cluster) -> None:
    schema = pa.schema(
        [
            pa.field("id", pa.int64()),
            pa.field("name", pa.string()),
            pa.field("text", pa.large_string()),
            pa.field("data", pa.binary()),
            pa.field("flag", pa.bool_()),
            pa.field("price", pa.decimal128(12, 3)),
            pa.field("at", pa.timestamp("us", "UTC")),
            pa.field("list", pa.list_(pa.int32())),
            pa.field("part", pa.struct([("a", pa.int8()), ("b", pa.string())])),
        ]
    )
    now = datetime.datetime(2026, 1, 2, 3, 4, 5, tzinfo=datetime.UTC)
    first = (-5, "x\0y", "ü", b"\0", True, decimal.Decimal("-1.250"), now, [1, None], {"a": 1, "b": None})
    bare = (2**62, "", *[None] * 7)
    all_rows = [dict(zip(schema.names, values, strict=True)) for values in (first, bare)]
    with connect(shared) as db:
        table = db.create_table("kinds", schema, key=["id", "name"])
        table.write(pa.Table.from_pylist(all_rows, schema))
        for row in all_rows:
            key = row["id"], row["name"]
            assert table.get(key) == row == table.get(key, consistency="local") or table.get(key) == row
            assert table.get({"id": row["id"], "name": row["name"]}) == row
        assert table.get((1, "none")) is None
        keys = [(-5, "x\0y"), (7, "none"), (2**62, "")]
        found = table.get_many(keys)
        assert found.equals(table.get_many(keys, at_index=table.get(keys[0], with_index=True)[1]))
        assert found.to_pylist() == [all_rows[0], dict.fromkeys(schema.names), all_rows[1]]
        assert answered(db) == 1


def test_a_read_sees_what_anybody_was_told(shared: Cluster) -> None:
    """Several threads write and read the same rows over connections of their own."""
    with connect(shared) as db:
        db.create_table("counters", SCHEMA, key=["id"])
    failures: list[str] = []
    told = [0] * 4

    def work(number: int) -> None:
        with connect(shared) as mine:
            table = mine.table("counters")
            for count in range(1, 60):
                table.write(pa.record_batch({"id": [number], "name": [str(count)]}, schema=SCHEMA))
                told[number] = count
                for other in range(4):
                    least, row = told[other], table.get(other)
                    if int(row["name"]) < least if row else least:
                        failures.append(f"{number} reads {row} of {other}, which had written {least}")

    threads = [threading.Thread(target=work, args=(number,)) for number in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not failures


def test_threads_share_a_stream_and_get_each_his_own_row(shared: Cluster) -> None:
    with connect(shared) as db:
        table = db.create_table("shared", SCHEMA, key=["id"])
        table.write(rows(0, 500))
        wrong: list[object] = []

        def look(first: int) -> None:
            for key in range(first, 600, 7):
                expected = None if key >= 500 else {"id": key, "name": f"x{key}"}
                found = table.get(key)
                if found != expected:
                    wrong.append((key, found))

        threads = [threading.Thread(target=look, args=(first,)) for first in range(24)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert not wrong
        assert answered(db) == 1


def test_who_looks_many_keys_up_gets_no_rows_of_others(shared: Cluster) -> None:
    """Whoever asks for one key meanwhile may share an answer, but not that one."""
    with connect(shared) as db:
        table = db.create_table("many", SCHEMA, key=["id"])
        table.write(rows(0, 100))
        wrong: list[object] = []

        def look(number: int) -> None:
            for first in range(60):
                keys = [first, first + 1, 1000]
                found = table.get(first) if number % 2 else table.get_many(keys)["id"].to_pylist()
                if found != ({"id": first, "name": f"x{first}"} if number % 2 else [first, first + 1, None]):
                    wrong.append((number, first, found))

        threads = [threading.Thread(target=look, args=(number,)) for number in range(40)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert not wrong


def test_a_time_to_live_holds_for_look_ups(shared: Cluster) -> None:
    schema = pa.schema([pa.field("id", pa.int64()), pa.field("since", pa.timestamp("us", "UTC"))])
    now = datetime.datetime.now(datetime.UTC)
    with connect(shared) as db:
        table = db.create_table("passing", schema, key=["id"], ttl=3600, ttl_column="since")
        table.write(pa.record_batch({"id": [1, 2], "since": [now - datetime.timedelta(hours=2), now]}, schema=schema))
        assert (table.get(1), table.get(2)) == (None, {"id": 2, "since": now})


def test_who_knew_former_columns_reads_the_present_ones(shared: Cluster) -> None:
    with connect(shared) as db, connect(shared) as other:
        table = db.create_table("altered", SCHEMA, key=["id"])
        table.write(rows(0, 3))
        old = other.table("altered")
        assert old.get(1) == {"id": 1, "name": "x1"}
        table.alter(add={"more": pa.int8()})
        assert table.get(1) == {"id": 1, "name": "x1", "more": None} == old.get(1)
        db.drop_table("altered")
        with pytest.raises(UsageError, match="altered"):
            old.get(1)


def test_a_leader_that_goes_is_followed(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster()
    with connect(cluster) as db:
        table = db.create_table("t", SCHEMA, key=["id"])
        table.write(rows(0, 10))
        assert table.get(3) == {"id": 3, "name": "x3"}
        cluster.stop_node(cluster.leader())
        for key in range(10):
            assert table.get(key) == {"id": key, "name": f"x{key}"}
            with db.transaction() as t:
                t.require(table, key, equals={"name": f"x{key}"})
                t.write(table, rows(key, key + 1, "y"))
        assert table.get(9) == {"id": 9, "name": "y9"}
        assert answered(db) == 1


@pytest.mark.long(sample=1)
@pytest.mark.parametrize("conditional", [False, True], ids=["certain", "conditional"])
def test_what_is_in_the_log_of_a_leader_that_has_lost_the_others_may_take_effect(
    make_cluster: Callable[..., Cluster], conditional: bool
) -> None:
    """Its caller must not be told that nothing was done."""
    cluster = make_cluster(2, election_timeout_ms=30_000)

    def transact(tag: str, timeout_s: float = WAIT_S) -> None:
        with within(timeout_s), db.transaction() as t:
            if conditional:
                t.require(table, 99, absent=True)
            t.write(table, rows(0, 1, tag))
            t.write(table, rows(1, 2, tag))

    with connect(cluster) as db, ThreadPoolExecutor(1) as pool:
        table = db.create_table("t", SCHEMA, key=["id"])
        for _ in range(5):
            transact("before")
        leader, follower = cluster.leader(), cluster.follower()
        node = cluster.servers[leader]._started("a test").node
        cluster.stop_node(follower)
        last = node.status()["last_index"]
        called = pool.submit(transact, "after", 4.0)
        eventually(lambda: node.status()["last_index"] > last, "its entry")
        node.stop()
        cluster.stop_node(leader)
        assert isinstance(called.exception(WAIT_S), OutcomeUnknownError)


def test_conditions_are_told_as_ever(shared: Cluster) -> None:
    with connect(shared) as db:
        table = db.create_table("conditions", SCHEMA, key=["id"])
        table.write(rows(0, 2))
        t = db.transaction()
        with t:
            t.require(table, 1, equals={"name": "x1"})
        t = db.transaction().__enter__()
        t.require(table, 1, equals={"name": "other"})
        t.write(table, rows(1, 2, "y"))
        with pytest.raises(ConditionError, match='name is "x1", not "other"'):
            t.__exit__(None, None, None)
        assert table.get(1) == {"id": 1, "name": "x1"}
        assert table.delete([0, 5]) > 0
        assert (table.get(0), table.count_rows()) == (None, 1)
        with db.lease("only", ttl_s=5) as lease:
            assert lease.token > 0


@pytest.mark.parametrize(
    "message", [b"short", bytes(64), b"\xff" * 64, bytes(40) + b"\xf8\xff\xff\xff" + bytes(20), bytes(1000)]
)
def test_what_is_no_call_ends_its_stream_alone(shared: Cluster, message: bytes) -> None:
    client = fl.connect(f"grpc://{shared.config.endpoints[shared.leader()]}")
    writer, reader = client.do_exchange(fl.FlightDescriptor.for_path(*CALLS))
    writer.begin(pa.schema([]))
    reader.read_chunk()
    writer.write_metadata(message)
    writer.done_writing()
    with contextlib.suppress(fl.FlightError, pa.ArrowException, StopIteration, OSError):
        while True:
            assert reader.read_chunk().app_metadata.to_pybytes()[16] in (1, 2)  # Nothing was done.
    with connect(shared) as db:
        assert db.tables() is not None


def test_one_message_may_have_more_look_ups_than_a_node_keeps_open(shared: Cluster) -> None:
    """As when tasks read thousands of tables at once."""
    with connect(shared) as db:
        table = db.create_table("looked_at", SCHEMA, key=["id"]).info
    keys = struct.pack("<II", 1, 8) + bytes(8)
    numbers = range(1, 3001)
    with fl.connect(f"grpc://{shared.config.endpoints[shared.leader()]}") as client:
        options = fl.FlightCallOptions(timeout=WAIT_S)
        writer, reader = client.do_exchange(fl.FlightDescriptor.for_path(*CALLS), options)
        writer.begin(pa.schema([]))
        reader.read_chunk()
        writer.write_metadata(b"".join(CALL.pack(each, 0, 0, 0, table.id, 128, 16, 0) + keys for each in numbers))
        outcomes = {}
        while len(outcomes) < len(numbers):
            said = reader.read_chunk().app_metadata.to_pybytes()
            while said:
                number, _, outcome, size, _ = ANSWER.unpack_from(said)
                outcomes[number], said = outcome, said[ANSWER.size + size :]
        writer.close()
    assert outcomes == dict.fromkeys(numbers, 0)


def test_rights_count_for_look_ups(tmp_path: Any) -> None:
    from server.test_lost_rights import ADMIN, LEAVER, LEAVES, STAYS, Files, free_endpoints

    files = Files(tmp_path)
    security = marble.SecurityConfig(
        tokens=files.tokens(STAYS + LEAVES + 'tables = ["mine"]\n'), secret_file=files.secret()
    )
    server = marble.create_raft_server(data_dir=tmp_path / "node", node_id=1, security=security)
    server.initialize(marble.RaftClusterConfig("rights", free_endpoints(1)))
    with server:
        server.start()
        with marble.connect(f"grpc://{server.endpoint}", token=ADMIN) as ops:
            ops.create_table("mine", SCHEMA, key=["id"]).write(rows(0, 2))
            ops.create_table("yours", SCHEMA, key=["id"]).write(rows(0, 2))
            yours = ops.table("yours")
            with marble.connect(f"grpc://{server.endpoint}", token=LEAVER) as db:
                assert db.table("mine").get(1) == {"id": 1, "name": "x1"}
                stolen = type(yours)(db._router, yours.info)
                with pytest.raises(ForbiddenError):
                    stolen.get(1)
                for forbidden in (
                    lambda: stolen.delete(1),
                    lambda: stolen.get(1, consistency="local"),
                    lambda: stolen.scan(limit=1).to_table(),
                ):
                    assert db.table("mine").get(1) is not None
                    db._router.cluster._small_reads._places.clear()  # Else the last refusal keeps it from asking by a call.
                    with pytest.raises(ForbiddenError):
                        forbidden()
                assert db.table("mine").get(1) is not None
                with pytest.raises(UsageError, match="there is no table 'yours'"):
                    db.table("yours")
                assert yours.get(1) is not None


@pytest.mark.long
def test_a_look_up_wakes_no_other_client_at_the_node(shared: Cluster, table: str) -> None:
    def wakings() -> dict[str, int]:
        """Of each thread that serves a stream."""
        found = {}
        for task in Path("/proc/self/task").iterdir():
            with contextlib.suppress(OSError):
                status = dict(line.split(":\t", 1) for line in (task / "status").read_text().splitlines())
                if status["Name"] == "marble-socket":
                    found[task.name] = int(status["voluntary_ctxt_switches"])
        return found

    with contextlib.ExitStack() as stack:
        busy, *others = (stack.enter_context(connect(shared)).table(table) for _ in range(21))
        for each in (busy, *others, *others):
            each.get(1)
        before, begun = wakings(), time.monotonic()
        for _ in range(300):
            busy.get(1)
        after, seconds = wakings(), time.monotonic() - begun
    woken = [task for task in before.keys() & after.keys() if after[task] - before[task] > 100 + 3 * seconds]
    assert len(before) > len(others) > len(woken) > 0


def test_a_client_asks_who_leads_without_hearing_of_every_table(
    shared: Cluster, table: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    told: list[dict[str, Any]] = []
    status = Node.status

    def noted(*arguments: Any, **more: Any) -> dict[str, Any]:
        told.append(answer := status(*arguments, **more))
        return answer

    monkeypatch.setattr(Node, "status", noted)
    with connect(shared) as db:
        db.table(table).write(rows(0, 1))
        db._router.cluster._refresh()
        assert told
        assert not any("table_bytes" in each or "metrics" in each for each in told)
        assert {"table_bytes", "metrics"} <= db.status().keys()
        assert "metrics" in db._router.cluster.ask("status", b"whatever")


@pytest.mark.slow
def test_hundreds_of_tables_take_no_thread_each_and_hold_up_nobody(shared: Cluster) -> None:
    with connect(shared) as db, connect(shared) as other:
        many = [db.create_table(f"many{number}", SCHEMA, key=["id"]) for number in range(300)]
        before = threading.active_count()
        for table in many:
            table.write(rows(0, 1))
        assert threading.active_count() < before + 30
        with db.table("many0").changes() as quiet:
            assert other.table("many299").get(0) == {"id": 0, "name": "x0"}
            assert other.table("many7").write(rows(1, 2)) > 0
            assert quiet is not None


@pytest.mark.slow
@pytest.mark.parametrize("partitions", [None, 1])
def test_who_reads_at_the_former_leader_between_his_writes_finds_the_next_one(
    make_cluster: Callable[..., Cluster], partitions: int | None
) -> None:
    cluster = make_cluster()
    with connect(cluster) as db:
        table = db.create_table("t", SCHEMA, key=["id"], partitions=partitions)
        table.write(rows(0, 1))
        if partitions is None:
            backend, former = db._router.cluster, cluster.leader()
        else:
            backend, former = table.partition(0)._route.group.remote, db.partitions("t")[0].leader
        heir = former % 3 + 1
        if partitions is None:
            cluster.act(former, "transfer_leadership", {"to": heir})
        else:
            cluster.servers[heir].database.partitions("t", prefer=[0])

        def is_found() -> bool:
            db.table("t").write(rows(0, 1))
            return table.count_rows() == 1 and backend._tracker.leader == cluster.config.endpoints[heir]

        eventually(is_found, "the next leader")


SOCKETS_LEFT = """
import contextlib, os, sys, threading, marble, pyarrow as pa

def sockets():
    found = 0
    for each in os.listdir("/proc/self/fd"):
        with contextlib.suppress(FileNotFoundError):  # It is being closed.
            found += os.readlink(f"/proc/self/fd/{each}").startswith("socket")
    return found

%s
left = 1000  # gRPC ends connections on threads of its own.
while sockets() and left:
    left -= 1
    threading.Event().wait(0.02)
print(sockets())
"""

CLOSED = """
import gc
gc.disable()
with marble.connect(sys.argv[1]) as db:
    table = db.create_table("left", pa.schema([("id", "int64")]), key=["id"], exist_ok=True)
    table.write({"id": 1})
    table.delete(1)
    assert table.get(1) is None
    try:
        with db.transaction() as refused:
            refused.require(table, 1)
            refused.delete(table, 1)
    except marble.ConditionError as error:
        kept = error  # With its traceback.
    with table.changes() as closed:
        left_open = table.changes()
    unread, ended = table.changes(snapshot=True), table.changes(timeout_s=0)
    assert not [*ended]
    try:
        table.changes(10**9)
    except marble.UsageError as error:
        refusal = error
    assert sockets() > 0
assert kept and [thread.name for thread in threading.enumerate() if "calls" in thread.name] == []
"""

STOPPED = """
import pathlib
sys.path.append(sys.argv[2])
from server.cluster import SCHEMA, Cluster, rows

cluster = Cluster(pathlib.Path(sys.argv[1]))
kept = [*cluster.servers.values()]
with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values())) as db:
    table = db.create_table("t", SCHEMA, ["id"])
    table.write(rows(0, 1))
cluster.stop()
"""


def after_a_look_up(db: marble.Database, table: str) -> tuple[ClusterClient, _Place]:
    found, backend = db.table(table), db._router.cluster
    assert found.get(1) is None
    assert isinstance(backend, ClusterClient)
    return backend, _Place(0, found.info, local=False)


def test_no_look_up_is_left_waiting_by_a_stream_that_ends(shared: Cluster, table: str) -> None:
    with connect(shared) as db:
        backend, place = after_a_look_up(db, table)
        for _ in range(20):
            stream = eventually(lambda: backend._small_reads._to_leader(WAIT_S), "a stream")
            asked = [stream.get_each_async(place.table, [(1,)])]
            stream.cancel()
            while not stream.ended:
                asked.append(stream.get_each_async(place.table, [(1,)]))
            assert stream.get_each_async(place.table, [(1,)]) is None
            assert all(each.result(WAIT_S) in ([None], False) for each in asked if each is not None)


@pytest.mark.parametrize("collection", range(1, 7))
def test_nor_by_one_that_ends_while_garbage_is_collected(shared: Cluster, table: str, collection: int) -> None:
    """Python 3.11 collects where an object is made, in Cython too, and other threads may run then."""
    with connect(shared) as db:
        backend, place = after_a_look_up(db, table)
        stream = eventually(lambda: backend._small_reads._to_leader(WAIT_S), "a stream")
        asker, key, left = threading.get_ident(), (1,), collection

        def end_in_time(phase: str, _: object) -> None:
            nonlocal left
            if phase == "stop" and threading.get_ident() == asker:
                left -= 1
                if left == 0:
                    backend._call_streams.close()
                # So that the very next object begins a collection.
                kept.extend([set(), set()])

        # Pairs that were freed are used again without a collection: none may be left.
        kept: list[object] = [(number, number) for number in range(5000)]
        thresholds = gc.get_threshold()
        gc.callbacks.append(end_in_time)
        gc.set_threshold(1)
        try:
            asked = stream.get_each_async(place.table, [key])
        finally:
            gc.set_threshold(*thresholds)
            gc.callbacks.remove(end_in_time)
        assert asked is None or asked.result(WAIT_S) in ([None], False)


def test_a_transaction_after_a_pause_asks_nobody_who_leads_and_finds_the_next_one(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, keys, asked, ask = make_cluster(), itertools.count(), [], ClusterClient._ask_who_leads
    monkeypatch.setattr("marble.client.endpoints.FRESH_S", 0.0)
    monkeypatch.setattr(ClusterClient, "_ask_who_leads", lambda *args: asked.append(args) or ask(*args))
    with connect(cluster) as db:
        table = db.create_table("t", SCHEMA, ["id"])

        def asks_nobody() -> bool:
            asked.clear()
            table.write({"id": next(keys), "name": ""}, if_absent=True)
            return not asked

        eventually(asks_nobody, "a transaction that is one call")
        cluster.servers[cluster.leader()].transfer_leadership(cluster.follower())
        eventually(asks_nobody, "the same with the next leader")
        assert table.count_rows() == next(keys)


@pytest.mark.parametrize("kind", [200, 256 + EntryKind.LEASE, 2**31])
def test_a_call_of_an_unknown_kind_is_told_so(shared: Cluster, kind: int, caplog: pytest.LogCaptureFixture) -> None:
    writer, reader = shared.client(shared.leader()).do_exchange(fl.FlightDescriptor.for_path(*CALLS))
    with writer:
        reader.read_chunk()
        writer.write_metadata(CALL.pack(1, 3, 4, 0, 0, kind, 64, 1) + bytes(64))
        assert b"there is no call of kind %d" % kind in reader.read_chunk().app_metadata.to_pybytes()
    assert "Traceback" not in caplog.text


def test_no_client_reaches_the_tables_of_a_node_by_their_group(shared: Cluster) -> None:
    node = shared.leader()
    own = shared.servers[node].database.create_table("unseen", SCHEMA, ["id"], replicated=False)
    own.write(rows(0, 2))
    options = fl.FlightCallOptions(timeout=WAIT_S, headers=[(GROUP_HEADER.encode(), b"%d" % LOCAL_GROUP)])
    with refused(UsageError, f"tables of node {node} alone"):
        list(shared.client(node).list_flights(options=options))
    deleted = payload.encode_rows(rows(0, 1).select(["id"]))
    together = payload.encode_together([TableChange(EntryKind.WRITE, own.info, rows(5, 6))], [])[1]
    bodies = {
        128: struct.pack("<II", 1, 8) + bytes(8),
        129: struct.pack("<QII", 0, own.info.id, own.info.id),
        EntryKind.DELETE: deleted.to_pybytes(),
        EntryKind.TRANSACTION: together.to_pybytes(),
    }
    writer, reader = shared.client(node).do_exchange(fl.FlightDescriptor.for_path(*CALLS))
    with writer:
        reader.read_chunk()
        for number, (kind, body) in enumerate(bodies.items(), 1):
            writer.write_metadata(CALL.pack(number, 0, 0, LOCAL_GROUP, own.info.id, kind, len(body), 1) + body)
            _, index, outcome, _, _ = ANSWER.unpack_from(reader.read_chunk().app_metadata.to_pybytes())
            assert (index, outcome) in ((0, 1), (0, 2), (REFUSED, 3)), kind
    assert own.scan().to_table()["id"].to_pylist() == [0, 1]


class Leaving(fl.FlightServerBase):
    """Takes a stream of calls, and says at its first message that it takes no more. The end is left to the client."""

    def heard(self, message: bytes) -> None:
        pass

    def do_exchange(self, context: Any, descriptor: Any, reader: Any, writer: Any) -> None:
        writer.write_metadata(ANSWER.pack(0, 0, 0, 0, 0))
        self.heard(reader.read_chunk().app_metadata.to_pybytes())
        writer.write_metadata(ANSWER.pack(0, 0, 1, 0, 0))
        with contextlib.suppress(fl.FlightError, pa.ArrowException):
            reader.read_all()


def test_a_change_has_zeros_in_the_fields_that_it_does_not_use() -> None:
    heads = []

    class Listening(Leaving):
        def heard(self, message: bytes) -> None:
            heads.append(message[: CALL.size])

    with Listening("grpc://127.0.0.1:0") as node, fl.connect(f"grpc://127.0.0.1:{node.port}") as client:
        with contextlib.closing(CallStreams(lambda _: client, lambda: PLAIN, list)) as streams:
            queue = WriteQueue(lambda *_: None, lambda _: None, WAIT_S, ordered=False)
            queue.open_session(3, 3)
            queue.attach(RemoteLink(streams.open(f"127.0.0.1:{node.port}"), 2, False), (), 1 << 20)
            with pytest.raises(OutcomeUnknownError):
                Sequencer(WAIT_S).run(Request(queue, 9, 0, pa.py_buffer(bytes(64))))
    assert [head[8:] for head in heads] == [CALL.pack(0, 3, 4, 2, 0, 9, 64, 1)[8:]]


def test_a_stream_ends_when_its_node_says_so_while_a_task_looks_something_up() -> None:
    with Leaving("grpc://127.0.0.1:0") as node, fl.connect(f"grpc://127.0.0.1:{node.port}") as client:
        with contextlib.closing(CallStreams(lambda _: client, lambda: PLAIN, list)) as streams:
            stream = streams.at(f"127.0.0.1:{node.port}")
            assert stream is not None
            asked = stream.get_each_async(CallTable(0, 1, pa.schema([SCHEMA.field("id")]), SCHEMA), [(1,)])
            assert asked is not None
            assert asked.result(WAIT_S) is False
            assert stream.ended


def test_nothing_is_left_of_a_connection_that_was_closed(shared: Cluster) -> None:
    command = [sys.executable, "-P", "-c", SOCKETS_LEFT % CLOSED, "grpc://" + shared.config.endpoints[shared.leader()]]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.stdout == "0\n", done.stderr


@pytest.mark.slow
def test_no_socket_is_left_of_nodes_that_have_stopped(tmp_path: Path) -> None:
    command = [sys.executable, "-P", "-c", SOCKETS_LEFT % STOPPED, tmp_path, Path(__file__).parents[1]]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.stdout == "0\n", done.stderr


FORGOTTEN = """
import gc, os, sys, threading, marble, pyarrow as pa
def used():
    gc.collect()
    return len(os.listdir("/proc/self/fd")), threading.active_count()
def wait_until(holds):
    for _ in range(400):
        if holds() or threading.Event().wait(0.05):
            return
    sys.exit(f"{used()} are in use: {threading.enumerate()}")
url, name, partitions = sys.argv[1], sys.argv[2], int(sys.argv[3]) or None
with marble.connect(url) as db:
    db.create_table(name, pa.schema([("k", pa.int64())]), ["k"], partitions=partitions).write({"k": 0})
before = used()
kept = marble.connect(url).table(name)
kept.write({"k": 0})
with_one = used()
for k in range(1, 9):
    marble.connect(url).table(name).write_async({"k": k})
    assert marble.connect(url).table(name).get(0)
    gc.collect()
wait_until(lambda: used()[1] <= with_one[1] + 4 and kept.count_rows() == 9)
kept.write({"k": 9})
print(kept.count_rows())
del kept
wait_until(lambda: used() <= (before[0], 1) and threading.active_count() == 1)
"""


@pytest.mark.slow
@pytest.mark.parametrize("partitions", [0, 2])
def test_a_connection_that_nobody_closes_ends_with_its_last_table_and_write(shared: Cluster, partitions: int) -> None:
    url = "grpc://" + shared.config.endpoints[shared.leader()]
    command = [sys.executable, "-P", "-c", FORGOTTEN, url, f"forgotten_{partitions}", str(partitions)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=90)
    assert (done.stdout, done.stderr) == ("10\n", "")
