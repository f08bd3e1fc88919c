"""Small calls that the leader's threads answer by themselves, although their tables or ranges are not the plainest."""

from __future__ import annotations

import datetime
from collections.abc import Callable, Iterator
from typing import Any

import pyarrow as pa
import pytest
from server.cluster import PATIENT, SCHEMA, Cluster, eventually, rows
from server.test_calls import connect
from server.test_small_reads import by_call

import marble
from marble.database import Database
from marble.server.call_changes import CallChanges
from marble.server.call_reads import CallReads

TIMED = pa.schema([("id", pa.int64()), ("at", pa.timestamp("us", "UTC"))])


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    made = Cluster(tmp_path_factory.mktemp("cluster"), **PATIENT)
    yield made
    made.stop()


@pytest.fixture
def db(cluster: Cluster) -> Iterator[Database]:
    with connect(cluster) as connected:
        yield connected


def unaided[T](call: Callable[[], T]) -> T:
    """What `call` gives, as soon as no node's Python looks at it."""
    looks: list[object] = []

    def noted(method: Callable[..., Any]) -> Callable[..., Any]:
        return lambda *given: (looks.append(given), method(*given))[1]

    def attempt() -> list[T]:
        found = by_call(lambda: (looks.clear(), call())[1])
        return [] if looks else [found]

    with pytest.MonkeyPatch.context() as patch:
        for owner, name in ((CallReads, "find"), (CallReads, "scan"), (CallChanges, "check_call")):
            patch.setattr(owner, name, noted(getattr(owner, name)))
        return eventually(attempt, "a call without Python")[0]


def test_rows_that_may_expire(db: Database) -> None:
    hour, now = datetime.timedelta(hours=1), datetime.datetime.now(datetime.UTC)
    table = db.create_table("expiring", TIMED, ["id"], ttl=hour, ttl_column="at")
    living = [{"id": 1, "at": now}, {"id": 2, "at": None}]
    table.write([*living, {"id": 5, "at": now - 2 * hour}])
    assert unaided(lambda: table.get_many([1, 2, 3]).to_pylist()) == [*living, {"id": None, "at": None}]
    assert unaided(lambda: table.scan(between=(0, 4)).to_table().to_pylist()) == living
    assert by_call(lambda: table.get(5)) is None
    assert by_call(lambda: table.scan(limit=2, reverse=True).to_table().to_pylist()) == living[::-1]
    assert by_call(lambda: table.scan(["id"], between=(0, 9)).to_table()["id"].to_pylist()) == [1, 2]


def test_a_write_into_another_table_lets_a_row_expire_that_was_just_read(cluster: Cluster, db: Database) -> None:
    brief = datetime.timedelta(milliseconds=300)
    table = db.create_table("brief", TIMED, ["id"], ttl=brief, ttl_column="at")
    other = db.create_table("other", SCHEMA, ["id"])
    machine = cluster.servers[cluster.leader()].backend.machine
    for _ in range(3):
        now = datetime.datetime.now(datetime.UTC)
        table.write({"id": 1, "at": now})
        while machine.time_us <= (now + brief).timestamp() * 1e6 + 1:
            table.get(1)
            other.write(rows(0, 1))
        assert table.get(1) is None


def test_rows_in_a_range_of_keys(db: Database) -> None:
    table = db.create_table("ranged", SCHEMA, ["id"], partitions=2, partition_by=marble.ranges)
    table.write(rows(0, 9))
    assert unaided(lambda: table.get(3)) == {"id": 3, "name": "x3"}
    assert unaided(lambda: table.scan(between=(2, 4)).to_table().to_pylist()) == rows(2, 5).to_pylist()


@pytest.mark.parametrize("partitions", [None, 3])
def test_a_range_that_is_deleted(db: Database, partitions: int | None) -> None:
    table = db.create_table(f"deleted{partitions}", SCHEMA, ["id"], partitions=partitions)
    table.write(rows(0, 9))
    unaided(lambda: table.delete_range(between=(2, 6)))
    assert table.scan().to_table()["id"].to_pylist() == [0, 1, 7, 8]
