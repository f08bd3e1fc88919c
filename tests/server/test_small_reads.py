"""Scans of few rows, local reads and definitions as small calls: they find what the calls of Flight find."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import json
import random
import struct
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.flight as fl
import pytest
from server.cluster import PATIENT, SCHEMA, WAIT_S, Cluster, eventually, rows
from server.test_calls import ANSWER, CALL, connect

import marble.aio
from marble.client.client import ClusterClient
from marble.client.small_reads import SmallReads
from marble.errors import UnavailableError, UsageError
from marble.lsm.indexes import entries_for, shapes_of
from marble.model.requests import ScanRequest
from marble.node.local_replica import scan_view
from marble.runtime.deadlines import within
from marble.server import service
from marble.transport.wire import tables as wire
from marble.transport.wire.tickets import encode_ticket

EVENTS = pa.schema(
    [
        pa.field("user", pa.string(), nullable=False),
        pa.field("number", pa.int32()),
        pa.field("tags", pa.list_(pa.string()), metadata={"about": "any"}),
        pa.field("at", pa.timestamp("us", "UTC")),
    ]
)
SCAN = struct.Struct("<QIIII")


class OtherWayError(Exception):
    pass


def by_call[T](read: Callable[[], T]) -> T:
    """What `read` gives, as soon as it needs no call of Flight."""

    def refuse(*_: object, **__: object) -> None:
        raise OtherWayError

    def attempt() -> list[T]:
        with pytest.MonkeyPatch.context() as patch, contextlib.suppress(OtherWayError):
            patch.setattr(ClusterClient, "_call", refuse)
            return [read()]
        read()
        return []

    return eventually(attempt, "a read by a small call")[0]


def by_stream(scan: marble.database.Scan) -> pa.Table:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SmallReads, "scan_call", lambda *_, **__: None)
        return scan.to_table()


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("small_reads"), range_bytes_max=2048, **PATIENT)
    yield cluster
    cluster.stop()


def some_scan(table: marble.Table, chance: random.Random) -> marble.database.Scan:
    user, number = f"u{chance.randrange(12)}", chance.randrange(20)
    where = [{}, {"prefix": user}, {"prefix": user, "between": (number, 12)}, {"between": (None, (user, number))}]
    return table.scan(
        chance.choice([None, chance.sample(EVENTS.names, chance.randint(1, 4))]),
        chance.choice(
            [None, None, pc.field("number") > number, pc.field("user") == user, pc.field("number") == number]
        ),
        reverse=chance.random() < 0.5,
        limit=chance.choice([None, None, 0, 1, 7, 10**9]),
        **chance.choice(where),
    )


KINDS: dict[str, dict[str, Any]] = {
    "plain": {},
    "expiring": {"ttl": datetime.timedelta(hours=1), "ttl_column": "at"},
    "indexed": {"index": ["number"]},
    "indexed_expiring": {"index": ["number"], "ttl": datetime.timedelta(hours=1), "ttl_column": "at"},
    "hashed": {"partitions": 3},
    "indexed_ranged": {"index": ["number"], "partitions": 3, "partition_by": marble.ranges},
    "ranged": {"partitions": 3, "partition_by": marble.ranges},
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_a_small_scan_finds_what_a_stream_finds(shared: Cluster, kind: str) -> None:
    chance, now = random.Random(kind), datetime.datetime.now(datetime.UTC)
    times, seen = [None, now, now - datetime.timedelta(days=1)], 0
    with connect(shared) as db:
        table = db.create_table(kind, EVENTS, ["user", "number"], **KINDS[kind])
        for _ in range(3):
            keys = [(f"u{chance.randrange(10)}", chance.randrange(20)) for _ in range(100)]
            table.write([{"user": u, "number": n, "tags": [u] * (n % 3), "at": chance.choice(times)} for u, n in keys])
            table.delete(keys[:20])
            for _ in range(45):
                scan = some_scan(table, chance)
                # A scan of everything looks for no leader.
                found = by_call(lambda scan=scan: (table.scan(limit=1).to_table(), scan.to_table())[1])
                assert found.equals(by_stream(scan), check_metadata=True), scan
                seen += found.num_rows
            for server in shared.servers.values():
                server.take_snapshot()
    assert seen > 500


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("kind", KINDS)
def test_keys_that_a_filter_names_need_no_stream_of_all_between_them(shared: Cluster, kind: str) -> None:
    users, numbers = ["u0", "u1", "u2", "u3", "none"], [7, 19_000, 20_001, 7]
    named = pc.field("user").isin(users) & pc.field("number").isin(numbers)
    keys = {"user": [user for user in users[:4] for _ in range(20_000)], "number": [*range(20_000)] * 4}
    with connect(shared) as db:
        table = db.create_table(f"named_{kind}", EVENTS, ["user", "number"], **KINDS[kind] | {"index": ()})
        table.write(pa.table(keys | {"tags": pa.nulls(80_000), "at": pa.nulls(80_000)}))
        whole = table.scan().to_table()
        for scan, expected in (
            (table.scan(filter=named), whole.filter(named)),
            (table.scan(["tags", "number"], named, prefix="u1"), whole[20_000:40_000].filter(named)),
            (table.scan(filter=named, reverse=True, limit=3), whole.filter(named).take([7, 6, 5])),
        ):
            assert by_call(scan.to_table).equals(expected.select(scan.schema.names))
        db.drop_table(table.name)


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("kind", KINDS)
def test_a_node_sends_no_rows_between_the_listed_beginnings_of_keys(
    shared: Cluster, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    def counted(view: Any, request: ScanRequest, *more: Any) -> Any:
        sent.append(len(scan_view(view, request, *more).read_all()))
        return scan_view(view, request, *more)

    sent: list[int] = []
    monkeypatch.setattr(service, "scan_view", counted)
    users = [f"u{number:03}" for number in range(600)]
    keys = {"user": [user for user in users for _ in range(100)], "number": [*range(100)] * 600}
    listed = pc.field("user").isin([users[-1], users[0], "none"]) & (pc.field("number") >= 90)
    with connect(shared) as db:
        table = db.create_table(f"listed_{kind}", EVENTS, ["user", "number"], **KINDS[kind] | {"index": ()})
        table.write(pa.table(keys | {"tags": pa.nulls(60_000), "at": pa.nulls(60_000)}))
        whole = table.scan().to_table()
        sent.clear()
        assert by_stream(table.scan(filter=listed)).equals(whole.filter(listed))
        assert sum(sent) == 20
        assert by_stream(table.scan(filter=listed, reverse=True, limit=1)).equals(whole[-1:])
        too_many = pc.field("user").isin(users[::2])
        assert table.scan(filter=too_many).to_table().equals(whole.filter(too_many))
        db.drop_table(table.name)


def test_a_small_scan_says_which_state_it_has_read(shared: Cluster, table: str) -> None:
    with connect(shared) as db:
        found = db.table(table)
        index, scan = found.write(rows(0, 3)), found.scan(limit=5)
        assert by_call(scan.to_table).num_rows == 3
        assert index <= scan.index < found.write(rows(3, 4))


@pytest.mark.parametrize("why", ["many rows", "a long row", "many deleted rows"])
def test_what_would_hold_other_calls_up_comes_whole_by_a_stream(
    shared: Cluster, table: str, why: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with connect(shared) as db:
        found = db.table(table)
        expected = rows(0, 1, "x" * 300_000) if why == "a long row" else rows(0, 100_000)
        found.write(expected)
        if why == "many deleted rows":
            shared.servers[shared.leader()].take_snapshot()
            found.delete(list(range(99_999)))
            expected = expected.slice(99_999)
        by_call(found.scan(between=(-9, -1)).to_table)
        streams, begin = [], ClusterClient._begin_scan
        monkeypatch.setattr(ClusterClient, "_begin_scan", lambda *args: streams.append(args) or begin(*args))
        assert found.scan(between=(0, None)).to_table().to_pydict() == expected.to_pydict()
        assert len(streams) == 1


@pytest.mark.parametrize("why", ["many rows", "long rows", "no index"])
def test_what_an_index_does_not_find_at_once_comes_whole_by_a_stream(
    shared: Cluster, why: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    schema = pa.schema([("id", pa.int64()), ("group", pa.int8()), ("text", pa.string())])
    count, text = {"many rows": (1025, ""), "long rows": (30, "x" * 10_000), "no index": (2, "")}[why]
    with connect(shared) as db, connect(shared) as other:
        table = db.create_table(why.replace(" ", "_"), schema, ["id"], index=["group"])
        table.write([{"id": id_, "group": min(id_, 1), "text": text} for id_ in range(count + 1)])
        assert by_call(table.scan(filter=pc.field("group") == 0).to_table).num_rows == 1
        if why == "no index":
            other.drop_index(table.name, ["group"])
        streams, begin = [], ClusterClient._begin_scan
        monkeypatch.setattr(ClusterClient, "_begin_scan", lambda *args: streams.append(args) or begin(*args))
        assert table.scan(filter=pc.field("group") == 1).to_table()["id"].to_pylist() == list(range(1, count + 1))
        assert len(streams) == 1


def test_an_index_has_what_others_were_told_is_written(shared: Cluster) -> None:
    with connect(shared) as db, connect(shared) as other:
        table = db.create_table("named", SCHEMA, ["id"], index=["name"])
        writer = other.table("named")
        for number in range(30):
            writer.write({"id": number % 3, "name": f"n{number}"})
            scan = table.scan(filter=pc.field("name") == f"n{number}")
            assert by_call(scan.to_table)["id"].to_pylist() == [number % 3]


def test_local_reads_follow_their_replica_and_need_no_other(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster()
    follower = cluster.follower()
    with connect(cluster) as db, marble.connect(f"grpc://{cluster.config.endpoints[follower]}") as near:
        written = db.create_table("t", SCHEMA, ["id"])
        table = near.table("t")
        for name in "abc":
            written.write({"id": 1, "name": name})
            cluster.servers[follower].backend.confirm()
            assert by_call(lambda: table.get(1, consistency="local")) == {"id": 1, "name": name}
        for node in cluster.servers.keys() - {follower}:
            cluster.stop_node(node)
        assert by_call(lambda: table.get_many([2, 1], consistency="local"))["name"].to_pylist() == [None, "c"]
        assert by_call(table.scan(consistency="local").to_table).num_rows == 1


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("read", ["scan", "index", "table", "tables"])
def test_a_leader_without_the_others_answers_no_read(make_cluster: Callable[..., Cluster], read: str) -> None:
    cluster = make_cluster(**PATIENT)
    cluster.create_table("t")
    with connect(cluster) as db:
        db.create_index("t", ["name"])
        table = db.table("t")
        asked = {
            "scan": table.scan(limit=1).to_table,
            "index": table.scan(filter=pc.field("name") == "x").to_table,
            "table": lambda: db.table("t"),
            "tables": db.tables,
        }[read]
        by_call(lambda: (table.get(1), asked()))
        for node in cluster.servers.keys() - {cluster.leader()}:
            cluster.stop_node(node)
        with pytest.raises(UnavailableError), within(1.0):
            asked()


@pytest.mark.parametrize("consistency", ["linearizable", "local"])
def test_who_knew_former_columns_comes_back_to_small_calls(shared: Cluster, table: str, consistency: Any) -> None:
    with connect(shared) as db, connect(shared) as other:
        old = db.table(table)
        old.write(rows(1, 2))
        by_call(lambda: old.get(1, consistency=consistency))
        other.table(table).alter(add={"more": pa.int8()}, drop=["name"])
        for server in shared.servers.values():
            server.backend.confirm()
        assert by_call(lambda: old.get(1, consistency=consistency)) == {"id": 1, "more": None}
        assert by_call(old.scan(limit=1, consistency=consistency).to_table).to_pylist() == [{"id": 1, "more": None}]
        with pytest.raises(UsageError, match="name"):
            old.scan(["name"], limit=1, consistency=consistency).to_table()


def test_a_name_means_the_table_as_it_is_now(shared: Cluster, table: str) -> None:
    with connect(shared) as db, connect(shared) as other:
        busy = db.create_table("busy", SCHEMA, ["id"])
        for change in (
            lambda: other.create_index(table, ["name"]),
            lambda: other.table(table).alter(add={"more": pa.int8()}),
            lambda: (other.drop_table(table), other.create_table(table, SCHEMA, ["name"])),
        ):
            by_call(lambda: (busy.get(0), db.table(table), db.tables()))
            change()
            busy.write(rows(0, 1))
            found = [db.table(table).info, next(each for each in db.tables() if each.name == table)]
            now = shared.servers[1].database.table(table).info
            assert [(each, each.indexes) for each in found] == [(now, now.indexes)] * 2
        other.drop_table(table)
        with pytest.raises(UsageError, match="there is no table"):
            db.table(table)


def test_a_changed_catalog_costs_only_the_tables_that_have_changed(
    shared: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with connect(shared) as db:
        for name in ("stays", "gets_an_index", "goes"):
            db.create_table(name, SCHEMA, ["id"])
        db.tables()
        db.create_index("gets_an_index", ["name"])
        db.drop_table("goes")
        encoded, decoded, encode, decode = [], [], wire.encode_table_info, wire.decode_table_info
        monkeypatch.setattr(wire, "encode_table_info", lambda info: encoded.append(info.name) or encode(info))
        monkeypatch.setattr(
            wire, "decode_table_info", lambda said: decoded.append(json.loads(said)["name"]) or decode(said)
        )
        found = {info.name: info for info in db.tables()}
    assert found.keys() & {"stays", "goes"} == {"stays"}
    assert len(found["gets_an_index"].indexes) == 1
    assert "gets_an_index" in {*encoded} & {*decoded}
    assert "stays" not in encoded + decoded


@pytest.mark.slow
def test_threads_that_share_questions_for_names_each_find_what_they_did_before(shared: Cluster) -> None:
    names = ["shared_by_some", "shared_by_others"]
    with connect(shared) as db, ThreadPoolExecutor(8) as threads:
        for name in names:
            db.create_table(name, SCHEMA, ["id"]).get(0)
        turns = {name: threading.Lock() for name in names}

        def alter_and_ask(number: int) -> None:
            name, column = names[number % 2], f"c{number}"
            with turns[name]:
                db.table(name).alter(add={column: pa.int8()})
            for _ in range(20):
                found = db.table(name)
                assert (found.name, column in found.schema.names) == (name, True)

        list(threads.map(alter_and_ask, range(40)))


def test_a_transaction_asks_for_a_name_once(monkeypatch: pytest.MonkeyPatch) -> None:
    with marble.open(":memory:") as db:
        table = db.create_table("t", SCHEMA, ["id"])
        asked, find = [], db.table
        monkeypatch.setattr(db, "table", lambda name: asked.append(name) or find(name))
        with db.transaction() as t:
            t.write("t", rows(0, 1))
            t.write("t", rows(1, 2))
            assert asked == ["t"]
        assert table.count_rows() == 2


@pytest.mark.parametrize("ask", [lambda db, _: db.tables(), marble.Database.table], ids=["all", "one"])
def test_who_asks_group_0_for_nothing_but_names_comes_to_small_calls(
    shared: Cluster, table: str, ask: Callable[[marble.Database, str], object]
) -> None:
    """As transactions do that are all in partitions."""
    with connect(shared) as db:
        assert table in repr(by_call(lambda: ask(db, table)))


def test_a_local_count_fetches_no_rows_and_asks_no_leader(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = make_cluster()
    node = cluster.follower()
    with marble.connect(f"grpc://{cluster.config.endpoints[node]}") as db:
        table = db.create_table("t", SCHEMA, ["id"])
        table.write(rows(0, 100))
        assert cluster.servers[node].database.table("t").count_rows() == 100
        for other in {1, 2, 3} - {node}:
            cluster.stop_node(other)
        monkeypatch.setattr(ClusterClient, "scan", None)
        assert table.count_rows(consistency="local") == 100


def test_transactions_of_tasks_neither_fetch_nor_open_all_tables(
    shared: Cluster, table: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    shared.create_table("beside_the_one_of_tasks")
    opened, make = set(), marble.Table.__init__
    monkeypatch.setattr(marble.Table, "__init__", lambda *args: opened.add(args[2].name) or make(*args))

    async def write(db: marble.aio.Database) -> int | None:
        async with db.transaction() as t:
            t.write(table, rows(0, 1))
        return t.index

    async def main() -> int | None:
        loop = asyncio.get_running_loop()
        async with marble.aio.connect("grpc://" + ",".join(shared.config.endpoints.values())) as db:
            return await asyncio.to_thread(by_call, lambda: asyncio.run_coroutine_threadsafe(write(db), loop).result())

    assert asyncio.run(main())
    assert opened == {table}


@pytest.mark.parametrize("kind", ["plain", "expiring", "indexed"])
def test_any_payload_gets_an_answer(shared: Cluster, kind: str, caplog: pytest.LogCaptureFixture) -> None:
    """Sound scans with bytes changed or cut off, as any kind of read."""
    chance = random.Random(kind)
    with connect(shared) as db:
        table = db.create_table(f"fuzzed_{kind}", EVENTS, ["user", "number"], **KINDS[kind])
        table.write([{"user": f"u{number}", "number": number, "tags": [], "at": None} for number in range(50)])
        shared.servers[shared.leader()].take_snapshot()
        table.delete(("u1", 1))
    entries = next(iter(entries_for(pc.field("number") > 3, table.info, shapes_of(table.info))), None)
    ticket = encode_ticket(table.name, ScanRequest(("tags", "user"), lower=b"u2", limit=9, entries=entries))
    calls, numbers = [], range(1, 4001)
    for number in numbers:
        payload = bytearray(SCAN.pack(9, 2, 3, 2, 2) + struct.pack("<3I", 2, 0, 1) + b"u1u4")
        read, id_ = chance.choice([128, 130, 130, 130, 131, 132]), chance.choice([*[table.info.id] * 4, 0, 10**6])
        if read == 132:
            payload = bytearray(ticket + bytes(-len(ticket) % 8))
        for _ in range(chance.randrange(4)):
            payload[chance.randrange(len(payload))] = chance.choice([0, 1, 3, 4, 65, 127, 128, 255])
        payload = payload[: chance.choice([None, None, None, 32, 24, 8, 0])]
        calls.append(CALL.pack(number, 0, 0, 0, id_, read, len(payload), 0) + payload)
    outcomes = {}
    with fl.connect(f"grpc://{shared.config.endpoints[shared.leader()]}") as client:
        writer, reader = client.do_exchange(
            fl.FlightDescriptor.for_path(*wire.CALLS), fl.FlightCallOptions(timeout=WAIT_S)
        )
        writer.begin(pa.schema([]))
        reader.read_chunk()
        writer.write_metadata(b"".join(calls))
        while len(outcomes) < len(numbers):
            said = reader.read_chunk().app_metadata.to_pybytes()
            while said:
                number, _, outcome, size, _ = ANSWER.unpack_from(said)
                outcomes[number], said = outcome, said[ANSWER.size + size :]
        writer.close()
    assert {0, 1} <= set(outcomes.values()) <= {0, 1, 5}
    assert "failed in a stream of calls" not in caplog.text


def test_a_look_up_of_large_rows_leaves_the_stream_to_others(shared: Cluster) -> None:
    with connect(shared) as db:
        table = db.create_table("large_rows", SCHEMA, ["id"])
        table.write({"id": 1, "name": "x" * (1 << 20)})
        assert by_call(lambda: table.get_many([1] * 8)).num_rows == 8
        keys = pa.record_batch([[1] * 20], schema=table.info.key_schema)
        assert db._router.cluster._small_reads.get_many(table.info, keys, "linearizable") is None
        assert table.get_many(keys)["name"].to_pylist() == ["x" * (1 << 20)] * 20


def test_the_index_of_a_column_is_not_asked_for_another_that_has_its_name_now(shared: Cluster, table: str) -> None:
    given = pa.table({"k": range(5000), "a": range(5000), "b": range(1, 5001)})
    with connect(shared) as db, connect(shared) as other:
        name = f"{table}_swapped"
        db.create_table(name, given.schema, ["k"], index=["a"]).write(given)
        former = db.table(name)
        other.table(name).alter(rename={"a": "b", "b": "a"})
        by_call(lambda: former.scan(between=(1, 2)).to_table())
        assert former.scan(filter=pc.field("a") == 7).to_table()["k"].to_pylist() == [6]
