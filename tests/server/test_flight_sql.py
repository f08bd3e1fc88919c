"""Flight SQL as the ADBC driver speaks it: queries, changes, prepared statements, ingestion, what there is, and limits."""

from __future__ import annotations

import contextlib
import datetime as dt
import itertools
import math
import random
import struct
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import adbc_driver_flightsql.dbapi as adbc
import pyarrow as pa
import pyarrow.flight as flight
import pytest
from server.cluster import Cluster, eventually

import marble
import marble.database.sql as sql
import marble.database.sql_changes as sql_changes
import marble.server.flight_sql as flight_sql
import marble.transport.wire.flight_sql as wire
from marble.config import SqlConfig
from marble.errors import ProtocolError, UsageError
from marble.model.schema import TableInfo
from marble.server import sql_transactions
from marble.server.ingestion import checked_whole, fitted
from marble.transport.wire.errors import Unsupported

SCHEMA = pa.schema([("id", pa.int64()), ("name", pa.string())])
ROWS = pa.table([[1, 2, 3], ["a", None, "ç"]], schema=SCHEMA)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    class WithSql(Cluster):
        sql = SqlConfig(timeout_ms=20_000, result_bytes_max=1 << 20)

    made = WithSql(tmp_path_factory.mktemp("sql"))
    yield made
    made.stop()


@pytest.fixture(params=["leader", "follower"])
def connection(request: pytest.FixtureRequest, cluster: Cluster) -> Iterator[adbc.Connection]:
    """To either node, with a table of three rows."""
    endpoints = cluster.config.endpoints
    with marble.connect("grpc://" + ",".join(endpoints.values())) as db:
        for info in db.tables():
            db.drop_table(info.name)
        db.create_table("people", SCHEMA, key=["id"]).write(ROWS)
    node = cluster.leader() if request.param == "leader" else cluster.follower()
    with adbc.connect(f"grpc://{endpoints[node]}", autocommit=True) as made:
        yield made


def test_queries(connection: adbc.Connection) -> None:
    with connection.cursor() as cursor:
        cursor.execute("select name, id * 2 as twice from people order by id")
        assert cursor.fetchall() == [("a", 2), (None, 4), ("ç", 6)]
        cursor.execute("select id from people where name = ?", ["ç"])
        assert cursor.fetch_arrow_table().to_pylist() == [{"id": 3}]
        with pytest.raises(adbc.Error, match="nothere does not exist; there is 'people'"):
            cursor.execute("select * from nothere")
        with pytest.raises(adbc.Error):
            cursor.execute("select * from read_text('/etc/hostname')")


def test_a_reader_leaves_nothing_behind_for_others(connection: adbc.Connection) -> None:
    with connection.cursor() as cursor:
        for text in ("explain analyze create table kept as select 1", "create table kept (a int)"):
            with pytest.raises(adbc.Error, match="create is not a statement for marble"):
                cursor.execute(text)
        with pytest.raises(adbc.Error, match="kept does not exist"):
            cursor.execute("select * from kept")


def test_commands_that_are_damaged_are_refused() -> None:
    random_ = random.Random(3)
    sound = [
        wire.pack(wire.make("CommandStatementQuery", query="select 1")),
        wire.pack(wire.make("CommandGetTables", table_types=["TABLE"], include_schema=True)),
    ]
    refused = 0
    for _ in range(3000):
        data = bytearray(random_.choice(sound))
        for _ in range(random_.randrange(1, 4)):
            data[random_.randrange(len(data))] = random_.randrange(256)
        try:
            wire.unpack(bytes(data))
        except ProtocolError, Unsupported:
            refused += 1
    assert 0 < refused < 3000


def test_changes(connection: adbc.Connection) -> None:
    with connection.cursor() as cursor:
        cursor.execute("insert into people values (4, 'd')")
        cursor.executemany("insert into people values (?, ?)", [(5, "e"), (6, "f")])
        cursor.execute("delete from people where id = ?", [1])
        cursor.execute("select id from people order by id")
        assert [row[0] for row in cursor.fetchall()] == [2, 3, 4, 5, 6]


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("partitions", [None, 3])
def test_a_duplicate_key_changes_nothing(connection: adbc.Connection, cluster: Cluster, partitions: int | None) -> None:
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values())) as db, connection.cursor() as cursor:
        table = db.create_table("t", SCHEMA, ["id"], partitions=partitions)
        table.write(ROWS)
        for last in (1, 4):
            given = pa.table({"id": [4, 5, 6, 7, last], "name": ["x"] * 5})
            text = f"insert into t (id) values (4), (5), (6), (7), ({last})"
            with pytest.raises(marble.ConditionError, match=f"duplicate key: table 't', key {last}"):
                db.sql(text)
            with pytest.raises(adbc.Error, match="duplicate key"):
                cursor.execute(text)
            with pytest.raises(adbc.Error, match="duplicate key"):
                cursor.executemany("insert into t values (?, ?)", given)
            with pytest.raises(adbc.Error, match="duplicate key"):
                cursor.adbc_ingest("t", given, mode="append")
        assert table.scan().to_table() == ROWS
        with pytest.raises(adbc.Error, match="duplicate key"):  # These run row by row.
            cursor.executemany("insert into t values (? + 0, ?)", [(4, "first"), (4, "second")])
        assert table.get(4) is None


def test_ingested_rows_are_merged_in_a_table_with_merge_operators(
    connection: adbc.Connection, cluster: Cluster
) -> None:
    given = pa.table({"id": [1, 1], "n": [1, 2]})
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values())) as db, connection.cursor() as cursor:
        table = db.create_table("totals", given.schema, ["id"], merge={"n": "sum"})
        assert [cursor.adbc_ingest("totals", given, mode="append") for _ in range(2)] == [2, 2]
        assert table.get(1)["n"] == 6


def test_a_transaction_reads_and_leaves_nothing_to_roll_back(connection: adbc.Connection, cluster: Cluster) -> None:
    """Without `autocommit=True`, a DB-API connection is always in a transaction."""
    with adbc.connect(f"grpc://{cluster.config.endpoints[1]}") as default, default.cursor() as cursor:
        for change in (
            lambda: cursor.execute("insert into people values (4, 'd')"),
            lambda: cursor.execute("update people set name = ? returning id", ["x"]),
            lambda: cursor.executemany("delete from people where id = ?", [(1,)]),
            lambda: (cursor.adbc_statement.set_sql_query("delete from people"), cursor.adbc_statement.execute_update()),
        ):
            with pytest.raises(adbc.Error, match="connect with autocommit=True"):
                change()
            default.rollback()
            with default.cursor() as reader:
                assert ask(reader, "from people") == [(1, "a"), (2, None), (3, "ç")]
            default.commit()


@pytest.mark.parametrize("mode", ["append", "replace"])
@pytest.mark.parametrize("connection", ["leader"], indirect=True)
def test_a_rollback_fails_after_an_ingestion(connection: adbc.Connection, cluster: Cluster, mode: str) -> None:
    """The driver does not say that an ingestion belongs to a transaction, so the node cannot refuse it."""
    url = f"grpc://{cluster.config.endpoints[1]}"
    with adbc.connect(url) as default, adbc.connect(url) as other, default.cursor() as cursor:
        with pytest.raises(adbc.Error, match="duplicate key"):
            cursor.adbc_ingest("people", pa.table({"id": [4, 4], "name": ["d", "e"]}), mode=mode)
        default.rollback()
        cursor.adbc_ingest("people", pa.table({"id": [4], "name": ["d"]}), mode=mode)
        with pytest.raises(adbc.Error, match="cannot roll back: ingested rows"):
            default.rollback()
        other.rollback()
    with adbc.connect(url) as default, default.cursor() as cursor:
        cursor.adbc_ingest("people", pa.table({"id": [5], "name": ["e"]}), mode="append")
        default.commit()
        default.rollback()
        assert ask(cursor, "select name from people where id > 3") == [("d",), ("e",)]


def test_a_rollback_fails_if_the_node_cannot_vouch_for_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sql_transactions, "CONNECTIONS_MAX", 1)
    node = sql_transactions.Transactions()
    begun = node.begin("a")
    with pytest.raises(UsageError, match="does not know the transaction"):
        sql_transactions.Transactions().check_rollback(begun, "a")
    node.ingested("a")
    with pytest.raises(UsageError, match="ingested rows"):
        node.check_rollback(begun, "a, reconnected")
    node.ingested("b")
    with pytest.raises(UsageError, match="does not know the transaction"):
        node.check_rollback(begun, "a")


def test_updates_by_key(connection: adbc.Connection) -> None:
    with connection.cursor() as cursor:
        cursor.execute("update people set name = 'x' where id = 2")
        cursor.execute("update people set name = name || ? where id = ?", ["!", 1])
        cursor.executemany("update people set name = ? || id where id = ?", [("y", 3), ("z", 9)])
        cursor.execute("select id, name from people order by id")
        assert cursor.fetchall() == [(1, "a!"), (2, "x"), (3, "y3")]
        cursor.executemany("update people set name = name || ? where id = ?", [("1", 3), ("2", 3)])
        assert ask(cursor, "select name from people where id = 3") == [("y312",)]


FOLLOWING = [
    "update {t} set n = n + $1 - 2 where id = $2 and n + $1 - 2 >= 0",
    "update {t} set n = $1 where n = $2",
    "update {t} set n = n + 1 where id between $1 and $2",
    "delete from {t} where id = $1 and n <> $2",
    "delete from {t} where n = $1 or id = $2",
    "insert into {t} values ($1, $2) on conflict do update set n = n + excluded.n",
    "insert into {t} values ($1 + 1, $2) on conflict do nothing",
    "insert into {t} select max(id) + 1, count(*) + $1 from {t} where id >= 0 * $2",
    "insert or replace into {t} values ($1, $2)",
    "insert or replace into {t} select b.id + 1, a.n + b.n from {t} a, {t} b where a.id = $1 and b.id = $2",
]


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("text", FOLLOWING)
@pytest.mark.parametrize("partitions", [None, 2])
@pytest.mark.parametrize("connection", ["leader"], indirect=True)
def test_each_row_of_parameters_finds_what_those_before_it_have_changed(
    connection: adbc.Connection, cluster: Cluster, text: str, partitions: int | None
) -> None:
    """As one statement after the other does."""
    chance = random.Random(text)
    given = [(chance.randrange(6), chance.randrange(6)) for _ in range(16)]
    first = pa.table({"id": range(4), "n": [0, 1, 0, 2]})
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values())) as db, connection.cursor() as cursor:
        together = db.create_table("together", first.schema, key=["id"], partitions=partitions)
        apart = db.create_table("apart", first.schema, key=["id"])
        since = together.write(first)
        apart.write(first)
        cursor.executemany(text.format(t="together"), given)
        changed = [db.sql(f"{text.format(t='apart')} returning id", row).num_rows for row in given]
        assert together.scan().to_table() == apart.scan().to_table() != first
        assert cursor.rowcount == sum(changed)
        if partitions is None:
            with together.changes(since=since, timeout_s=0) as changes:
                assert len({index for batch in changes for index in batch["_marble_index"].to_pylist()}) == 1


def test_inserts_with_conflicts(connection: adbc.Connection) -> None:
    with connection.cursor() as cursor:
        cursor.executemany("insert into people values (?, ?) on conflict do nothing", [(1, "x"), (4, "d"), (5, None)])
        text = "insert into people values (?, ?) on conflict (id) do update set name = name || excluded.name || ?"
        cursor.executemany(text, [(1, "b", "!"), (6, "f", "?"), (3, "d", ".")])
        expected = [(1, "ab!"), (2, None), (3, "çd."), (4, "d"), (5, None), (6, "f")]
        assert ask(cursor, "select * from people order by id") == expected


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("conflict", ["", "on conflict do update set name = excluded.name", "on conflict do nothing"])
def test_rows_of_parameters_are_inserted_together(
    connection: adbc.Connection, cluster: Cluster, monkeypatch: pytest.MonkeyPatch, conflict: str
) -> None:
    """At one index, and without a query for each."""
    asked: list[str] = []
    query = flight_sql.limited_query
    monkeypatch.setattr(flight_sql, "limited_query", lambda text, *rest: asked.append(text) or query(text, *rest))
    rows = [("x" * 100, n) for n in range(3 if conflict else 4, 10_003)]
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values())) as db, connection.cursor() as cursor:
        people = db.table("people")
        since = people.write(ROWS)
        with pytest.raises(adbc.Error, match="null"):
            cursor.executemany(f"insert into people values ($2, $1) {conflict}", [*rows, ("y", None)])
        assert people.count_rows() == 3
        cursor.executemany(f"insert into people values ($2, $1) {conflict}", rows)
        assert len(asked) <= 2
        assert cursor.rowcount == len(rows) - ("nothing" in conflict)
        assert people.get(3)["name"] == ("x" * 100 if "update" in conflict else "ç")
        assert people.count_rows() == 10_002
        with people.changes(since=since, timeout_s=0) as changes:
            assert len({index for batch in changes for index in batch["_marble_index"].to_pylist()}) == 1


def test_parameters_fit_by_their_values_where_their_types_do_not(connection: adbc.Connection, cluster: Cluster) -> None:
    mixed = pa.UnionArray.from_dense(
        pa.array([0, 1], pa.int8()), pa.array([0, 0], pa.int32()), [pa.array([1]), pa.array(["2"])]
    )
    cases = [
        (pa.binary(), pa.array([b"ab", b"cd"], pa.binary(2)), [b"ab", b"cd"]),
        (pa.int64(), pa.array(["1", "2"]).dictionary_encode(), [1, 2]),
        (pa.int64(), pa.RunEndEncodedArray.from_arrays([2], [7]), [7, 7]),
        (pa.int64(), mixed, [1, 2]),
    ]
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values())) as db, connection.cursor() as cursor:
        for type_, given, expected in cases:
            table = db.create_table("bound", pa.schema([("id", pa.int64()), ("v", type_)]), key=["id"])
            cursor.executemany("insert into bound values (?, ?)", pa.record_batch({"id": [1, 2], "v": given}))
            assert table.scan().to_table()["v"].to_pylist() == expected
            db.drop_table("bound")


@pytest.mark.slow
def test_parameters_keep_their_nanoseconds(connection: adbc.Connection, cluster: Cluster) -> None:
    moments = pa.record_batch({"at": pa.array([1_700_000_000_123_456_789, -1], pa.timestamp("ns", "UTC"))})
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values())) as db, connection.cursor() as cursor:
        table = db.create_table("moments", moments.schema, key=["at"])
        cursor.executemany("insert into moments values (?)", moments)
        cursor.executemany("delete from moments where at = ?", moments.slice(1))
        assert table.scan().to_table() == pa.table(moments.slice(0, 1))
        cursor.execute("select count(*) from moments where at = ?", moments.slice(0, 1))
        assert cursor.fetchall() == [(1,)]
        with pytest.raises(adbc.Error, match="pass it as text"):
            cursor.execute("select ?", pa.record_batch({"day": pa.array([4_000_000], pa.date32())}))


@pytest.mark.slow
@pytest.mark.parametrize("connection", ["leader"], indirect=True)
def test_parameters_of_every_type_reach_the_query(connection: adbc.Connection) -> None:
    moment = dt.datetime(2026, 3, 29, 2, 30, 0, 1, tzinfo=dt.UTC)
    values = [True, -(2**63), 0.1, math.inf, "ç\0", b"\0\xff", Decimal("1.50"), moment, moment.date(), moment.time()]
    values += [moment.replace(tzinfo=None), dt.timedelta(days=1, microseconds=1), uuid.UUID(int=1), None]
    values += [[moment, None], {"tuple": [1], "b": b""}]
    columns = [pa.array([value]) for value in values]
    columns += [pa.array([moment], pa.timestamp("ns", "Europe/Oslo")), pa.array([1000], pa.duration("ns"))]
    columns += [pa.array([2**64 - 1], pa.uint64()), pa.array([1], pa.timestamp("ns"))]
    text = "select " + ", ".join(f"typeof(${n}) || ' ' || ${n}::text as v{n}" for n in range(1, len(columns) + 1))
    with marble.open(":memory:") as db, connection.cursor() as cursor:
        cursor.execute(text, pa.record_batch(columns, [str(n) for n in range(len(columns))]))
        assert cursor.fetch_arrow_table().to_pylist() == db.sql(text, [column[0] for column in columns]).to_pylist()


def test_returning(connection: adbc.Connection) -> None:
    with connection.cursor() as cursor:
        assert ask(cursor, "update people set name = 'x' where name is null returning name, id") == [("x", 2)]
        cursor.execute("delete from people where id > ? returning *", [1])
        assert sorted(cursor.fetchall()) == [(2, "x"), (3, "ç")]
        assert ask(cursor, "delete from people where id > 1 returning id") == []
        assert ask(cursor, "insert into people values (7, 'g') returning id * 2 as twice") == [(14,)]
        assert ask(cursor, "select * from people order by id") == [(1, "a"), (7, "g")]
        with pytest.raises(adbc.Error, match=r"more than .* bytes|at most"):
            cursor.execute("update people set name = repeat('x', 900000) returning name, name, name, name")
        assert ask(cursor, "select * from people order by id") == [(1, "a"), (7, "g")]


def test_changes_by_any_column(connection: adbc.Connection, cluster: Cluster) -> None:
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values())) as db, connection.cursor() as cursor:
        people = db.table("people")
        since = people.write(ROWS)
        cursor.execute("update people set name = coalesce(name, '') || ? where name is null or id > 2", ["!"])
        assert cursor.rowcount in (-1, 2)
        assert ask(cursor, "select name from people order by id") == [("a",), ("!",), ("ç!",)]
        cursor.execute("delete from people where name like '%!'")
        assert people.scan().to_table().to_pylist() == [{"id": 1, "name": "a"}]
        with people.changes(since=since, timeout_s=0) as changes:
            found = [change["_marble_index"] for batch in changes for change in batch.to_pylist()]
        assert (len(found), len(set(found))) == (4, 2)


@pytest.mark.long
def test_updates_of_several_writers_all_count(cluster: Cluster, connection: adbc.Connection) -> None:
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values())) as db:
        numbers = db.create_table("numbers", pa.schema([("id", pa.int64()), ("n", pa.int64())]), key=["id"])
        numbers.write(pa.table({"id": [1, 2], "n": [0, 0]}))

        def count() -> None:
            for _ in range(10):
                with (
                    adbc.connect(f"grpc://{cluster.config.endpoints[1]}", autocommit=True) as own,
                    own.cursor() as cursor,
                ):
                    cursor.executemany("update numbers set n = n + ? where id = ?", [(1, 1), (10, 2)])

        threads = [threading.Thread(target=count) for _ in range(3)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert numbers.scan().to_table().to_pylist() == [{"id": 1, "n": 30}, {"id": 2, "n": 300}]


@pytest.mark.slow
def test_connections_that_change_one_row_take_turns(
    cluster: Cluster, connection: adbc.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    def append(_: int) -> None:
        with adbc.connect(f"grpc://{cluster.config.endpoints[1]}", autocommit=True) as own, own.cursor() as cursor:
            for _ in range(4):
                cursor.executemany("update people set name = name || ? where id = ?", [("a", 1)])

    read, attempts = sql_changes.Asking.read, []
    monkeypatch.setattr(sql_changes.Asking, "read", lambda *args: attempts.append(1) or read(*args))
    with ThreadPoolExecutor(20) as pool, connection.cursor() as cursor:
        list(pool.map(append, range(20)))
        cursor.execute("select length(name) from people where id = 1")
        assert cursor.fetchone() == (81,)
    assert 80 <= len(attempts) < 2.5 * 80


def test_ingestion(connection: adbc.Connection) -> None:
    rows = pa.table({"id": range(10, 20_010), "name": ["x" * 50] * 20_000})
    with connection.cursor() as cursor:
        assert cursor.adbc_ingest("people", rows, mode="append") == 20_000
        cursor.execute("select count(*) from people")
        assert cursor.fetchone() == (20_003,)
        with pytest.raises(adbc.Error, match="needs a primary key"):
            cursor.adbc_ingest("others", rows, mode="create")
        with pytest.raises(adbc.Error, match="exists already"):
            cursor.adbc_ingest("people", rows, mode="create")


@pytest.mark.parametrize("failure", [marble.UnavailableError("no leader"), UsageError("no such rows")])
def test_an_ingestion_that_breaks_off_writes_nothing(
    connection: adbc.Connection, monkeypatch: pytest.MonkeyPatch, failure: Exception
) -> None:
    def one_batch(*given: object) -> Iterator[pa.RecordBatch]:
        yield next(fitted(*given))
        raise failure

    monkeypatch.setattr(flight_sql, "fitted", one_batch)
    with connection.cursor() as cursor:
        with pytest.raises(adbc.Error, match=str(failure)):
            cursor.adbc_ingest("people", pa.table({"id": [7], "name": ["g"]}), mode="append")
        assert ask(cursor, "select name from people where id = 7") == []


def test_a_replacement_that_breaks_off_says_that_the_table_is_gone(
    connection: adbc.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_leader(_: bytes) -> TableInfo:
        raise marble.UnavailableError("no leader")

    monkeypatch.setattr(flight_sql, "tables_wire", SimpleNamespace(decode_table_info=no_leader))
    with connection.cursor() as cursor, pytest.raises(adbc.Error, match=r"'people' was dropped.*create it.*no leader"):
        cursor.adbc_ingest("people", ROWS.rename_columns(["id", "other"]), mode="replace")


NULL_KEY = pa.table({"id": pa.array([1, None], pa.int64()), "name": ["x", "y"]})


@pytest.mark.long(sample=4)
@pytest.mark.parametrize(
    ("rows", "says"),
    [
        (pa.table({"Id": [1], "name": ["x"]}), "'id' is not in the schema.*is as it was"),
        (pa.table({"id": [[1]], "name": ["x"]}), "'id' of type .* cannot be in the key"),
        (pa.table({"id": [1], "_marble_x": ["x"]}), "cannot be the name of a column"),
        (pa.table({"id": [1], "name": pa.nulls(1)}), "give the column a type"),
        (pa.table({"id": [1, 1], "name": ["x", "y"]}), "duplicate key"),
        (NULL_KEY, "'id' is in the key and is null"),
        (pa.table({"id": [1], "name": ["x" * (17 << 20)]}), "larger than max"),  # The driver gives up.
    ],
)
def test_a_replacement_that_is_refused_leaves_the_table(connection: adbc.Connection, rows: pa.Table, says: str) -> None:
    with connection.cursor() as cursor:
        with pytest.raises(adbc.Error, match=says):
            cursor.adbc_ingest("people", rows, mode="replace")
        assert ask(cursor, "select id from people order by id") == [(1,), (2,), (3,)]


def test_a_row_that_fits_no_entry_is_refused_before_a_table_goes() -> None:
    people = TableInfo(1, "people", SCHEMA, ("id",))
    rows = pa.table([[1, 2], ["x" * 3000, "x" * 5000]], schema=SCHEMA)
    with pytest.raises(UsageError, match=r"a row has 5,0.. bytes, more than fit in max_entry_size"):
        checked_whole(fitted([SimpleNamespace(data=batch) for batch in rows.to_batches()], people, 4096), people, None)


def test_a_replacement_keeps_the_options_that_fit(cluster: Cluster, connection: adbc.Connection) -> None:
    schema = pa.schema([("id", pa.int64()), ("at", pa.timestamp("us")), ("n", pa.int64()), ("low", pa.int64())])
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values())) as db, connection.cursor() as cursor:
        merge = {"n": "sum", "low": "min"}
        made = db.create_table(
            "counts", schema, ["id"], merge=merge, ttl=60, ttl_column="at", ttl_stamped=True, compression="zstd"
        )
        made.write(pa.table({"id": [1], "n": [1], "low": [1]}))
        for lacking in ("at", "n"):
            rows = pa.table([[5]] * 4, names=["id", "low", "n", "at"]).drop_columns([lacking])
            with pytest.raises(adbc.Error, match=f"for column '{lacking}', which the new rows do not have"):
                cursor.adbc_ingest("counts", rows, mode="replace")
        text = pa.table({"id": [1], "low": [1], "n": ["x"], "at": [1]})
        with pytest.raises(adbc.Error, match="'sum' cannot merge string"):
            cursor.adbc_ingest("counts", text, mode="replace")
        assert db.table("counts").info == made.info
        assert cursor.adbc_ingest("counts", pa.table({"id": [1], "low": [4], "n": [5], "at": [0]}), mode="replace") == 1
        found = db.table("counts")
        assert found.info.options == replace(made.info.options, merge=(("low", "min"), ("n", "sum")))
        found.write(pa.table({"id": [1], "n": [1], "low": [9]}))
        assert ask(cursor, "select id, low, n from counts") == [(1, 4, 6)]


def test_a_table_is_made_for_rows_that_it_can_have(cluster: Cluster) -> None:
    """With a key among the options of the command, which the ADBC driver has no word for."""
    command = wire.make("CommandStatementIngest", table="made")
    command.table_definition_options.if_not_exist = 1
    command.options.add(key="key", value="id")
    descriptor = flight.FlightDescriptor.for_command(wire.pack(command))
    endpoint = cluster.config.endpoints[1]
    with marble.connect(f"grpc://{endpoint}") as db, flight.connect(f"grpc://{endpoint}") as client:
        for rows, fails in ((NULL_KEY, True), (ROWS, False)):
            writer, _ = client.do_put(descriptor, rows.schema)
            with pytest.raises(flight.FlightError) if fails else contextlib.nullcontext():
                writer.write_table(rows)
                writer.close()
            assert ("made" in [info.name for info in db.tables()]) is not fails
        assert db.table("made").count_rows() == 3
        db.drop_table("made")


@pytest.mark.parametrize("ingested", [False, True])
def test_lists_that_end_beyond_their_items_are_refused(cluster: Cluster, ingested: bool) -> None:
    ends = bytearray(struct.pack("<2i", 0, 2))
    lists = pa.Array.from_buffers(pa.list_(pa.string()), 1, [None, pa.py_buffer(ends)], children=[pa.array(["a", "b"])])
    damaged = pa.record_batch({"id": [1], "value": lists})
    ends[4:] = struct.pack("<i", 2**30)
    if ingested:
        command = wire.make("CommandStatementIngest", table="damaged")
        command.table_definition_options.if_not_exist = 1
        command.options.add(key="key", value="id")
    else:
        handle = b'{"query": "select ?, ?", "parameters": ""}'
        command = wire.make("CommandPreparedStatementQuery", prepared_statement_handle=handle)
    with flight.connect(f"grpc://{cluster.config.endpoints[1]}") as client:
        writer, _ = client.do_put(flight.FlightDescriptor.for_command(wire.pack(command)), damaged.schema)
        writer.write_batch(damaged)
        with pytest.raises(flight.FlightError, match="not valid Arrow data"):
            writer.close()


def test_what_there_is(connection: adbc.Connection) -> None:
    (catalog,) = connection.adbc_get_objects(depth="all").read_all().to_pylist()
    (schema,) = catalog["catalog_db_schemas"]
    (table,) = schema["db_schema_tables"]
    assert table["table_name"] == "people"
    assert [column["column_name"] for column in table["table_columns"]] == ["id", "name"]
    assert connection.adbc_get_table_schema("people").names == SCHEMA.names
    assert connection.adbc_get_table_types() == ["TABLE"]
    assert connection.adbc_get_info()["vendor_name"] == "marble"
    with connection.cursor() as cursor:
        for text in ("show tables", "select table_name from information_schema.tables"):
            assert ask(cursor, text) == [("people",)]


def ask(cursor: adbc.Cursor, text: str) -> list[tuple[object, ...]]:
    cursor.execute(text)
    found: list[tuple[object, ...]] = cursor.fetchall()
    return found


def test_answers_have_limits(connection: adbc.Connection) -> None:
    with connection.cursor() as cursor, pytest.raises(adbc.Error, match="ask for fewer rows"):
        ask(cursor, "select * from range(1_000_000)")


def test_what_marble_has_not_is_unimplemented(cluster: Cluster, connection: adbc.Connection, tmp_path: Path) -> None:
    endpoint = next(iter(cluster.config.endpoints.values()))
    with flight.connect(f"grpc://{endpoint}") as client:
        unknown = wire.pack(wire.make("CommandGetCatalogs")).replace(b"GetCatalogs", b"GetXdbcType")
        with pytest.raises(pa.ArrowNotImplementedError, match="no CommandGetXdbcType"):
            client.get_flight_info(flight.FlightDescriptor.for_command(unknown))
        keys = wire.pack(wire.make("CommandGetPrimaryKeys", table="people"))
        assert client.do_get(flight.Ticket(keys)).read_all()["column_name"].to_pylist() == ["id"]
        damaged = wire.pack(wire.make("TicketStatementQuery", statement_handle=b"{}"))
        with pytest.raises(flight.FlightServerError):
            client.do_get(flight.Ticket(damaged)).read_all()


def test_a_node_without_it_says_so(shared: Cluster) -> None:
    endpoint = next(iter(shared.config.endpoints.values()))
    with adbc.connect(f"grpc://{endpoint}", autocommit=True) as connection, connection.cursor() as cursor:
        with pytest.raises(adbc.Error, match=r"add \[node\.sql\] to its config"):
            cursor.execute("select 1")


@pytest.mark.parametrize("wrong", [{"timeout_ms": 0}, {"memory_bytes_max": 1}, {"result_bytes_max": True}])
def test_wrong_limits_are_refused(wrong: dict[str, int]) -> None:
    with pytest.raises(UsageError, match=rf"\[node\.sql\] {next(iter(wrong))}"):
        SqlConfig(**wrong)


def test_rows_of_parameters_see_each_other_in_a_table_with_stamps(
    connection: adbc.Connection, cluster: Cluster
) -> None:
    schema = pa.schema([("k", pa.int64()), ("n", pa.int64()), ("seen", pa.timestamp("us", "UTC"))])
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values())) as db, connection.cursor() as cursor:
        table = db.create_table("counts", schema, ["k"], ttl=3600, ttl_column="seen", ttl_stamped=True)
        text = "insert into counts (k, n) values (?, ?) on conflict do update set n = counts.n + excluded.n"
        cursor.executemany(text, [(6, 1), (6, 2), (6, 4)])
        assert table.get(6)["n"] == 7


def test_no_rows_of_parameters_change_nothing(connection: adbc.Connection, cluster: Cluster) -> None:
    one = pa.table({"k": [1], "n": [0]})
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values())) as db, connection.cursor() as cursor:
        table = db.create_table("counts", one.schema, ["k"])
        table.write(one)
        text = "update counts set n = n + ? where k = ? returning n"
        cursor.execute(text, (10, 1))
        cursor.fetchall()
        cursor.executemany(text, one.schema.empty_table())
        assert table.get(1)["n"] == 10


@pytest.mark.slow(sample=2)
@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("select * from people a join people b using (name)", ["id", "name", "id"]),
        ("select id, id as ID, name as id_1 from people limit 2", ["id", "ID", "id_1"]),
        ("-- Who?\nselect id, ';' as mark from people -- All.\n; -- That is all;\n;", ["id", "mark"]),
        ("(select id from people) /* ; */;", ["id"]),
    ],
)
def test_a_query_is_described_as_it_is_answered(connection: adbc.Connection, text: str, names: list[str]) -> None:
    with connection.cursor() as cursor:
        cursor.execute(text)
        found = cursor.fetch_arrow_table()
    assert found.schema.names == names
    assert found.num_rows >= 2


@pytest.mark.parametrize("spelled", [pa.string_view(), pa.dictionary(pa.uint32(), pa.string())])
def test_a_replacement_takes_text_as_polars_spells_it(connection: adbc.Connection, spelled: pa.DataType) -> None:
    with connection.cursor() as cursor:
        cursor.adbc_ingest("people", pa.table({"id": [7], "city": pa.array(["Oslo"], spelled)}), mode="replace")
        assert ask(cursor, "from people") == [(7, "Oslo")]


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("partitions", [None, 2])
@pytest.mark.parametrize(
    "text", ["update counts set n = n + ? where k = 1", "update counts set n = n * 1 + ? where k = 1", "select ?"]
)
def test_rows_of_parameters_are_left_alone_once_they_are_cancelled(
    cluster: Cluster, connection: adbc.Connection, monkeypatch: pytest.MonkeyPatch, text: str, partitions: int | None
) -> None:
    contexts: list[flight.ServerCallContext] = []
    runs, ended = itertools.count(1), threading.Event()
    method = "run" if text.startswith("select") else "_change"
    run, run_counting = getattr(sql.Statements, method), flight_sql.FlightSql._run_counting

    def run_and_cancel(*args: Any) -> pa.Table:
        found = run(*args)
        if next(runs) == 3:
            cursor.adbc_cancel()
            eventually(contexts[0].is_cancelled, "the node hears of it")
        return found

    def run_to_end(self: flight_sql.FlightSql, context: Any, *args: Any) -> tuple[pa.Table, int]:
        contexts.append(context)
        try:
            return run_counting(self, context, *args)
        finally:
            ended.set()

    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values())) as db, connection.cursor() as cursor:
        table = db.create_table("counts", pa.schema({"k": pa.int64(), "n": pa.int64()}), ["k"], partitions=partitions)
        table.write({"k": 1, "n": 0})
        monkeypatch.setattr(sql.Statements, method, run_and_cancel)
        monkeypatch.setattr(flight_sql.FlightSql, "_run_counting", run_to_end)
        with pytest.raises(adbc.Error, match=r"(?i)cancel"):
            cursor.executemany(text, [(1,)] * 50)
        assert ended.wait(30)
        assert next(runs) == 4
        assert table.get(1)["n"] == 0


@pytest.mark.parametrize(
    ("pattern", "fits"),
    [
        ("%", True),
        ("a%a_", True),
        ("_" * 41, True),
        ("_" * 42, False),
        ("A%", False),
        ("*", False),
        ("?%", False),
        ("[a]%", False),
        ("%a" * 20 + "b", True),
        # To try all ways in which these could fit would take Python's lock from the node for days.
        ("%a" * 20 + "c", False),
        ("%" * 40 + "c", False),
    ],
)
def test_tables_are_listed_by_a_pattern(pattern: str, fits: bool) -> None:
    asked = wire.make("CommandGetTables", table_name_filter_pattern=pattern)
    assert flight_sql._like(asked, "table_name_filter_pattern")("a" * 40 + "b") == fits


@pytest.mark.slow
def test_too_many_rows_of_parameters_are_refused_before_their_end() -> None:
    class Reader:
        schema = pa.schema([("id", pa.int64())])

        def __iter__(self) -> Iterator[SimpleNamespace]:
            yield from [SimpleNamespace(data=pa.record_batch([range(flight_sql.PARAMETER_ROWS_MAX)], self.schema))] * 2
            pytest.fail("it reads on")

    with pytest.raises(UsageError, match="ingest rows instead"):
        flight_sql._parameters(Reader())
