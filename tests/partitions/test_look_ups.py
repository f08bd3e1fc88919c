"""`get_many` asks all partitions at once, without a thread. Each key is as linearizable as if it were asked for alone."""

from __future__ import annotations

import datetime as dt
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random
from typing import Any

import pyarrow as pa
import pytest
from server.cluster import PATIENT, SCHEMA, WAIT_S, Cluster, eventually, rows

import marble
from marble.client.remote_reads import RemoteReads
from marble.errors import UnavailableError, UsageError
from marble.router.tasks import Tasks
from marble.server import client_streams

PARTITIONS = 6
KEYS = range(60)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("look_ups"), **PATIENT)
    yield cluster
    cluster.stop()


def connect(cluster: Cluster) -> marble.Database:
    return marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()), timeout_s=WAIT_S)


@pytest.fixture(params=["embedded", "remote", "serving"])
def db(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[marble.Database]:
    if request.param == "embedded":
        found = marble.open(tmp_path / "db")
    else:
        cluster: Cluster = request.getfixturevalue("cluster")
        found = connect(cluster) if request.param == "remote" else cluster.servers[1].database
    with found:
        yield found
        for info in found.tables():
            found.drop_table(info.name)


Shortly = Callable[..., list[dict[str, Any]]]


@pytest.fixture
def shortly(monkeypatch: pytest.MonkeyPatch) -> Shortly:
    """Gives what a look-up finds that asks no partition by itself. The first ones have no streams yet."""
    alone: list[object] = []
    each = Tasks.each
    monkeypatch.setattr(
        Tasks, "each", lambda self, act, some, *more: alone.extend(some) or each(self, act, some, *more)
    )

    def look_up(table: marble.Table, keys: object, **options: Any) -> list[dict[str, Any]]:
        def attempt() -> list[dict[str, Any]] | None:
            alone.clear()
            found = table.get_many(keys, **options).to_pylist()
            return None if alone else found

        return eventually(attempt, "a look-up that takes the short way")

    return look_up


def filled(db: marble.Database, name: str = "t", **options: Any) -> marble.Table:
    table = db.create_table(name, SCHEMA, ["id"], partitions=PARTITIONS, **options)
    table.write(rows(0, len(KEYS)))
    return table


def test_each_key_gets_its_row_or_nulls(db: marble.Database, shortly: Shortly) -> None:
    table, random = filled(db), Random(1)
    table.delete(KEYS[::7])
    there = {row["id"]: row for row in rows(0, len(KEYS)).to_pylist() if row["id"] % 7}
    for count in (5, 30, 3000):
        keys = random.choices(range(-10, 80), k=count)
        assert shortly(table, keys) == [there.get(key, dict.fromkeys(SCHEMA.names)) for key in keys]


def test_rows_that_have_expired_are_not_found(db: marble.Database, shortly: Shortly) -> None:
    schema, now = pa.schema([("id", pa.int64()), ("at", pa.timestamp("s", "UTC"))]), dt.datetime.now(dt.UTC)
    table = db.create_table("t", schema, ["id"], partitions=PARTITIONS, ttl=3600, ttl_column="at")
    table.write([{"id": key, "at": (now - dt.timedelta(days=key % 2)).replace(microsecond=0)} for key in KEYS])
    assert [row["id"] for row in shortly(table, KEYS)] == [None if key % 2 else key for key in KEYS]


def test_a_table_that_was_altered_or_dropped_is_not_taken_for_the_former(db: marble.Database, shortly: Shortly) -> None:
    former = filled(db)
    before = shortly(former, KEYS)
    db.table("t").alter(add={"note": pa.string()})
    assert former.get_many(KEYS).to_pylist() == [row | {"note": None} for row in before]
    db.drop_table("t")
    with pytest.raises(UsageError, match="dropped"):
        former.get_many(KEYS)


def test_everybody_has_all_that_a_client_was_told(cluster: Cluster, shortly: Shortly) -> None:
    """Such a write is answered before any node has applied it, and before followers know that it is committed."""
    with connect(cluster) as db, connect(cluster) as other:
        written = filled(db, "told")
        tables = [other.table("told"), *(server.database.table("told") for server in cluster.servers.values())]
        for table in tables:
            shortly(table, KEYS)
        for turn in range(40):
            latest = rows(0, len(KEYS), f"turn{turn}")
            written.write(latest)
            assert tables[turn % len(tables)].get_many(KEYS).to_pylist() == latest.to_pylist()
        db.drop_table("told")


def test_a_node_that_holds_some_partitions_asks_for_the_others(cluster: Cluster, shortly: Shortly) -> None:
    db = cluster.servers[1].database
    assert shortly(filled(db, "apart", replicas=1), KEYS) == rows(0, len(KEYS)).to_pylist()
    db.drop_table("apart")


def test_a_node_that_is_left_alone_gives_rows_only_to_who_asks_for_its_own(
    make_cluster: Callable[..., Cluster], shortly: Shortly, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = make_cluster()
    table = filled(cluster.servers[1].database)
    found = shortly(table, KEYS)
    for other in (2, 3):
        cluster.stop_node(other)
    assert shortly(table, KEYS, consistency="local") == found
    # It would look for other nodes for as long as a call may take.
    monkeypatch.setattr(RemoteReads, "get_many", refuse)
    with pytest.raises(UnavailableError):
        table.get_many(KEYS)


def refuse(*_: object) -> None:
    raise UnavailableError("nobody is there")


def test_what_a_node_has_led_is_found_elsewhere_when_it_stops(
    make_cluster: Callable[..., Cluster], shortly: Shortly
) -> None:
    cluster = make_cluster()
    with connect(cluster) as db:
        table = filled(db)
        found = shortly(table, KEYS)
        cluster.stop_node(db.partitions("t")[0].leader)
        assert table.get_many(KEYS).to_pylist() == found
        assert shortly(table, KEYS) == found


def test_a_stream_that_gives_no_answer_is_not_waited_for(
    cluster: Cluster, shortly: Shortly, monkeypatch: pytest.MonkeyPatch
) -> None:
    with connect(cluster) as db, ExitStack() as stack:
        table = filled(db, "silent")
        shortly(table, KEYS)
        latest, goes_on, present = rows(0, len(KEYS), "new"), threading.Event(), client_streams._Calls.present
        table.write(latest)
        stack.callback(goes_on.set)
        monkeypatch.setattr(client_streams._Calls, "present", lambda *args: goes_on.wait(WAIT_S * 2) and present(*args))
        assert table.get_many(KEYS).to_pylist() == latest.to_pylist()
        goes_on.set()
        db.drop_table("silent")
