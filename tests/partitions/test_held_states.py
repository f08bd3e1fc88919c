"""Queries that read a table with partitions several times: each partition in one state, and no more partitions than they need."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from typing import Any, cast

import pytest
from server.cluster import SCHEMA, Cluster, rows

import marble
from marble.client.remote_reads import RemoteReads
from marble.errors import UnavailableError
from marble.model.requests import ScanRequest
from marble.model.schema import TableInfo
from marble.router.held_states import HeldStates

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

    def noted(remote: RemoteReads, tables: Sequence[Any], query: ExitStack) -> Any:
        asked.append(remote)
        return hold(remote, tables, query)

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

    def met(remote: RemoteReads, tables: Sequence[Any], query: ExitStack) -> Any:
        together.wait(30)
        return hold(remote, tables, query)

    monkeypatch.setattr(RemoteReads, "hold", met)
    assert db.sql("select count(*) as n from events a join events b using (id)").to_pylist() == [{"n": 100}]


def test_a_partition_is_asked_again_if_it_could_not_be_held() -> None:
    class Hasty:
        asked = 0

        def read(self, read: Callable[[Any], object]) -> object:
            return read(self)

        def hold(self, tables: Sequence[TableInfo], query: ExitStack) -> Callable[..., str]:
            self.asked += 1
            if self.asked == 1:
                raise UnavailableError("nobody leads")
            return lambda table, request: f"state {self.asked}"

    group, states, table = cast(Any, Hasty()), HeldStates(ExitStack()), TableInfo(1, "events", SCHEMA, ("id",))
    with pytest.raises(UnavailableError):
        states.scan(group, table, ScanRequest(), lambda: [table])
    assert [states.scan(group, table, ScanRequest(), lambda: [table]) for _ in range(3)] == ["state 2"] * 3
