"""Queries that read a table with partitions several times: each partition in one state, and no more partitions than they need."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any, cast

import pytest
from server.cluster import SCHEMA, Cluster, rows

import marble
from marble.client.remote_reads import RemoteReads
from marble.errors import UnavailableError
from marble.model.requests import ScanRequest
from marble.model.schema import TableInfo
from marble.router.held_states import HeldStates
from marble.router.snapshots import Snapshots

PARTITIONS = 8


@pytest.fixture
def db(make_cluster: Callable[..., Cluster]) -> Iterator[marble.Database]:
    cluster = make_cluster(1)
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values())) as found:
        found.create_table("events", SCHEMA, ["id"], partitions=PARTITIONS).write(rows(0, 100))
        yield found


@pytest.fixture
def held(monkeypatch: pytest.MonkeyPatch) -> list[RemoteReads]:
    """Whose state was held, each time."""
    asked: list[RemoteReads] = []
    hold = RemoteReads.hold

    def noted(remote: RemoteReads, tables: Sequence[Any], *rest: Any) -> Any:
        asked.append(remote)
        return hold(remote, tables, *rest)

    monkeypatch.setattr(RemoteReads, "hold", noted)
    return asked


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize(
    ("text", "partitions"),
    [
        ("select events.name from events where events.id = 5", 0),
        ("with found as (select name from events where id = 5) select name from found", 0),
        ("select a.name from events a, events b where a.id = 5 and b.id = 5", 1),
        ("with found as (from events where id = 5) select a.name from found a, found b", 1),
        ("select a.name from events a join events b using (id) where id = 5 or b.name = 'x5'", PARTITIONS),
    ],
)
def test_only_what_is_read_twice_is_held(
    db: marble.Database, held: list[RemoteReads], text: str, partitions: int
) -> None:
    assert db.sql(text).to_pylist() == [{"name": "x5"}]
    assert len(held) == len({*held}) == partitions


def test_partitions_are_held_side_by_side(db: marble.Database, monkeypatch: pytest.MonkeyPatch) -> None:
    together = threading.Barrier(PARTITIONS)
    hold = RemoteReads.hold

    def met(remote: RemoteReads, tables: Sequence[Any], *rest: Any) -> Any:
        together.wait(30)
        return hold(remote, tables, *rest)

    monkeypatch.setattr(RemoteReads, "hold", met)
    assert db.sql("select count(*) as n from events a join events b using (id)").to_pylist() == [{"n": 100}]


def test_a_partition_is_asked_again_if_it_could_not_be_held() -> None:
    class Hasty:
        asked = number = 0

        def read(self, read: Callable[[Any], object]) -> object:
            return read(self)

        def hold(self, tables: Sequence[TableInfo], *rest: Any) -> Callable[..., Any]:
            self.asked += 1
            if self.asked == 1:
                raise UnavailableError("nobody leads")
            return lambda table, request: SimpleNamespace(index=self.asked)

    table = TableInfo(1, "events", SCHEMA, ("id",))
    route = cast(Any, SimpleNamespace(group=Hasty(), table=table))
    states = HeldStates([table], lambda _: route, lambda _: route, ExitStack(), Snapshots().begin())
    with pytest.raises(UnavailableError):
        states.scan(table, ScanRequest())
    assert [states.scan(table, ScanRequest()).index for _ in range(3)] == [2] * 3
